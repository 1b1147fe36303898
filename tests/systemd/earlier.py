"""A cluster of an earlier release that runs the `workload`, and the steps of its upgrade, as
docs/operating/upgrade.md has them. No command has a terminal."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import Final

from hostkit import packages
from hostkit.booted import CONFIG, BootedHost
from hostkit.cluster import Cluster, each
from hostkit.lab import Lab
from hostkit.systems import MINIMAL
from hostkit.waiting import until
from systemd import workload
from systemd.admin import ADDRESS, await_healthy, installed, journal
from testkit.releases import since

SYSTEM: Final = MINIMAL.having("unattended-upgrades")

WITH_PACKAGE: Final = since("0.3.0-early")
WITH_VOLUMES_AND_QUEUES: Final = since("0.3.0")
WITH_BACKUP: Final = since("0.4.0")


def programs_of(release: str) -> list[str]:
    return ["service", "tally", *(["backlog"] if release in WITH_VOLUMES_AND_QUEUES else [])]


def kinds_of(release: str) -> list[str]:
    """The kinds of requests."""
    return ["store", *(workload.KINDS[name] for name in programs_of(release))]


def cluster_of(lab: Lab, release: str) -> Cluster[BootedHost]:
    """The service is on the first host, and each other program on another one."""
    cluster = lab.booted(system=SYSTEM, package=packages.released(release))
    cluster.form()
    has_volume = release in WITH_VOLUMES_AND_QUEUES
    for host in cluster:
        await_healthy(host, voters=3)
        host.configure("worker", addresses=[f"{ADDRESS}/24"])
        if has_volume:
            host.configure("worker", data=["/srv"])
    cluster.run_everywhere("systemctl enable --now muster-worker")
    each(cluster, workload.start_gateway)
    workload.run_service(cluster[0], has_volume=has_volume, has_secret=release in WITH_BACKUP)
    for host, name in zip(cluster[1:], programs_of(release)[1:], strict=False):
        host.run(f"muster run /opt/{name}.py --prefer {host.name}")
    return cluster


@contextlib.contextmanager
def changing_package(host: BootedHost) -> Iterator[None]:
    """The block installs another release. That restarts the daemon, and changes nothing else."""

    def kept() -> tuple[str, str]:
        return host.read(CONFIG), host.shown("muster-worker", "MainPID")

    version, daemon, before = installed(host), host.shown("musterd", "MainPID"), kept()
    host.run("muster safe-to-stop --wait 60")
    yield
    assert installed(host) != version, f"{host} has the same package"
    assert not host.run("dpkg --audit"), f"the package of {host} is not configured"
    assert host.shown("musterd", "MainPID") != daemon, f"the daemon of {host} runs on"
    assert kept() == before, f"{host} has other settings, or another worker"
    await_healthy(host, voters=3)


def await_newest_version(host: BootedHost) -> None:
    def has_risen() -> bool:
        versions = host.json("muster upgrade")
        return versions["version"] == versions["newest"]

    until(has_risen, "the cluster version does not rise")


def restart_worker(host: BootedHost) -> None:
    host.run("systemctl restart muster-worker")
    _, found, rest = journal(host, "muster*").partition("Traceback")
    assert not found, f"the log of {host} has a traceback{rest[:3000]}"
