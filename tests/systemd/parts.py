"""The parts of `make test-systemd`, and what each one needs."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from systemd import btrfs, firewalls, images, playbook, release, stack_hosts, upgrade
from systemd.api import api
from systemd.builds import released_package, wheelhouse
from systemd.cluster import cluster
from systemd.containers import Container
from systemd.data import data
from systemd.debian_images import programs_tree
from systemd.deps import deps
from systemd.digests import digests
from systemd.failover import failover
from systemd.journey import journey
from systemd.page import HOST_NAMES, page
from systemd.report import Report
from systemd.restore import restore
from systemd.stack import stack
from systemd.trees import SUITE, cache_directory, debian_tree, extended_tree
from systemd.worker import worker


class Part(NamedTuple):
    """`run` gets the report, the hosts, and the paths of `revisions` packages of this tree."""

    run: Callable[..., None]
    numbers: Sequence[int] = (2, 3, 4)
    names: Sequence[str] = ()
    revisions: int = 1
    suite: str = SUITE
    packages: Sequence[str] = ()
    """What the hosts need of Debian."""
    fill_cache: Callable[[], Path] | None = None
    """Runs while there is still a network."""
    added: Sequence[str] = ()
    """More packages, which apt installs in a copy of the tree."""

    def tree(self) -> Path:
        tree = debian_tree(cache_directory(), *self.packages, suite=self.suite)
        return extended_tree(tree, *self.added) if self.added else tree

    def hosts(self, work: Path) -> list[Container]:
        options = images.OPTIONS if "podman" in self.packages else ()
        names = self.names or [f"n{number}" for number in self.numbers]
        return [
            Container(number, tree=self.tree(), work=work, options=options, name=name)
            for number, name in zip(self.numbers, names, strict=True)
        ]


def _one_host(run: Callable[[Report, Container, Path, Path], None], number: int) -> Part:
    return Part(lambda report, hosts, *debs: run(report, *hosts, *debs), (number,), revisions=2)


def _release(suite: str, *, python: str) -> Part:
    return Part(
        lambda report, hosts: release.release(report, hosts, wheelhouse(python)),
        numbers=(5, 2, 3, 4),
        revisions=0,
        suite=suite,
        packages=release.PACKAGES,
        fill_cache=lambda: wheelhouse(python),
    )


def _upgrade(version: str) -> Part:
    def run(report: Report, hosts: Sequence[Container], package: Path) -> None:
        upgrade.upgrade(report, hosts, version, old=released_package(version), new=package)

    return Part(
        run,
        numbers=range(2, 8 if version in upgrade.WITH_BACKUP else 5),
        packages=release.PACKAGES,
        fill_cache=lambda: released_package(version),
    )


DEFAULT: Final = {
    "journey": _one_host(journey, 1),
    "worker": _one_host(worker, 5),
    "deps": _one_host(deps, 9),
    "api": _one_host(api, 8),
    "data": Part(data, numbers=(6, 7), revisions=2),
    "btrfs": Part(btrfs.btrfs, numbers=(6, 7), packages=btrfs.PACKAGES),
    "cluster": Part(cluster),
    "debian12": _release("bookworm", python="3.11"),
    "debian13": _release("trixie", python="3.13"),
    **{f"upgrade-{version}": _upgrade(version) for version in upgrade.PROGRAMS},
}
PARTS: Final = {
    **DEFAULT,
    "ansible": Part(playbook.playbook, (2, 3, 4, 5), revisions=2, packages=playbook.PACKAGES),
    "images": Part(images.images, packages=images.PACKAGES),
    "failover": Part(failover, packages=images.PACKAGES),
    "firewalls12": Part(
        firewalls.firewalls, (2, 3), packages=release.PACKAGES, added=firewalls.PACKAGES
    ),
    "firewalls13": Part(
        lambda report, hosts: firewalls.with_own_package(report, hosts, wheelhouse("3.13")),
        numbers=(5, 2, 3),
        revisions=0,
        suite="trixie",
        packages=release.PACKAGES,
        added=firewalls.PACKAGES,
        fill_cache=lambda: wheelhouse("3.13"),
    ),
    "digests": Part(digests, (2, 3, 4, 5), packages=stack_hosts.PACKAGES),
    "stack": Part(stack, packages=stack_hosts.PACKAGES, fill_cache=programs_tree),
    "restore": Part(restore, range(2, 8), packages=stack_hosts.PACKAGES, fill_cache=programs_tree),
    "page": Part(page, names=HOST_NAMES, packages=stack_hosts.PACKAGES, fill_cache=programs_tree),
}
