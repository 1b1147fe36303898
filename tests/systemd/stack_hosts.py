"""Three hosts that can run stacks: Podman with netavark, images, a volume and an address."""

from __future__ import annotations

import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from systemd import debian_images
from systemd.cluster import each, install, set_up
from systemd.containers import Container, Failed, join_bridge
from systemd.images import CONTAINERS_CONF
from systemd.journey import CONFIG, READY_S
from systemd.report import Report
from systemd.worker import ADDRESS

PACKAGES: Final = (
    "podman",
    "runc",
    "busybox-static",
    "netavark",
    "aardvark-dns",
    "catatonit",
    "iptables",
)

ALLOWED: Final = f"""\
images = ["{debian_images.REGISTRY}/*"]
data = ["/srv"]
addresses = ["{ADDRESS}/24"]
"""
"""The last section of the installed configuration is [worker]."""

LEFTOVERS: Final = """
podman ps --all --format 'container {{.Names}}'
podman network ls --filter label=muster.program --format 'network {{.Name}}'
podman volume ls --format 'volume {{.Name}}'
ip -brief link | grep -E '^(podman|veth)'
grep -x aardvark-dns /proc/[0-9]*/comm
iptables-save | grep -e '-j DNAT'
grep -o '/run/muster-worker/files/[^ ]*' /proc/mounts
find /sys/fs/cgroup/system.slice/muster-worker.service -name 'copy-shop-*'
"""
"""Prints a line for each thing that a stack has on a host."""


def set_up_hosts(
    report: Report,
    hosts: Sequence[Container],
    package: Path,
    images: Sequence[debian_images.Image],
    *,
    allowed: str = ALLOWED,
) -> None:
    """Boot the hosts, and make a cluster of them. This process can then reach them, as a client
    from outside. `allowed`: the settings of [worker]. Errors: Failed."""
    step = report.step
    work = package.parent
    join_bridge()
    each(hosts, add_podman_disk)
    step("boot three hosts with Podman", lambda: each(hosts, boot))
    step("install the package on each", lambda: each(hosts, lambda host: install(host, package)))
    step("muster init on one, muster join on the others", lambda: set_up(hosts))
    step("allow what the stack needs", lambda: each(hosts, lambda host: allow(host, allowed)))
    for image in images:
        step(f"make {image.name}", lambda image=image: debian_images.load(hosts, image, work))


def add_podman_disk(host: Container) -> None:
    """Podman cannot keep layers on the overlay that is a host's disk."""
    host.share(Path(tempfile.mkdtemp(dir=host.upper.parent)), "/var/lib/containers")


def boot(host: Container) -> None:
    """Boot a host, whose /run has `noexec` as on a real one."""
    host.boot()
    host.run("mount -o remount,noexec /run")


def allow(host: Container, allowed: str) -> None:
    host.write("/etc/containers/containers.conf", CONTAINERS_CONF)
    installed = host.read(CONFIG)
    if "users = " in allowed:
        installed = installed.replace("\nusers = ", "\n# users = ")
    host.write(CONFIG, installed + allowed)
    host.run("systemctl enable --now muster-worker")


def leftovers(host: Container) -> list[str]:
    """All that a stack has on this host, besides its volume."""
    lines = host.run(LEFTOVERS, code=None).splitlines()
    return [line for line in lines if "No such file" not in line]


def wait_until_clean(host: Container) -> None:
    """Errors: Failed if something of a stack stays on this host."""
    try:
        host.until(lambda: not leftovers(host), READY_S, "it is not clean")
    except Failed as error:
        raise Failed(f"{error}: {leftovers(host)}") from error
