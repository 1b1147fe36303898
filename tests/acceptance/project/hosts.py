"""Three booted hosts without any image, and a laptop that reaches them through the API."""

from __future__ import annotations

import json
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final

from acceptance.site.hosts import INGRESS, PACKAGES, Host
from systemd import images
from systemd.cluster import each, install
from systemd.debian_images import programs_tree
from systemd.parts import Part

WORKER: Final = f"--worker --allow-address {INGRESS}/24 --allow-data /srv --allow-pushed-image '*'"
TIMEOUT_S: Final = 600.0


class ProjectPart(Part):
    def hosts(self, work: Path) -> list[Host]:
        return [Host(number, tree=self.tree(), work=work) for number in self.numbers]


def part_of(run: Callable[..., None]) -> Part:
    """The last of its hosts is the laptop."""
    added = ("python3-django", "python3-gunicorn", "openssh-server")
    return ProjectPart(run, (2, 3, 4, 9), packages=PACKAGES, added=added, fill_cache=programs_tree)


def provision(hosts: Sequence[Host], package: Path) -> None:
    def one(host: Host) -> None:
        host.write("/etc/containers/containers.conf", images.CONTAINERS_CONF)
        host.write("/etc/resolv.conf", "nameserver 127.0.0.1\n")
        host.start()
        install(host, package)
        host.run("systemctl disable --now caddy haproxy && sync -f /srv")

    each(hosts, one)


def create_cluster(hosts: Sequence[Host], laptop: Host) -> None:
    """On the laptop, `. /root/login` then gives a shell the role `deploy`."""
    first, *others = hosts
    result = json.loads(first.run(f"muster init {WORKER} --json"))
    for host in others:
        host.run(f"echo {result['secret']} | {result['join']}")
    first.run("systemctl enable --now muster-api")
    create = "muster token create laptop --role deploy 2>/dev/null"
    token = first.until(lambda: first.run(create, code=None).strip(), TIMEOUT_S, "no token")
    login = f"export MUSTER_ADDRESS=https://{first.address} MUSTER_TOKEN={token} HOME=/root"
    laptop.write("/root/login", f"{login} BUILDAH_ISOLATION=chroot\n")
    until_succeeds(laptop, ". /root/login; muster ps")


def until_succeeds(host: Host, command: str) -> None:
    """Errors: Failed."""
    attempt = f"({command}) >/dev/null 2>&1 && echo yes || sleep 1"
    host.until(lambda: host.run(attempt), TIMEOUT_S / 2, f"{command!r} does not succeed")
