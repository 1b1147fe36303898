"""Test the Debian package on Debian's own kernel: `make test-kernel` (as root).

One host of three boots user-mode Linux, and the others are containers. The guest needs most of a
core, or it loses its lease. The exit code is 0 if all checks pass, 1 if not, and 77 if this
machine lacks something.
"""

from __future__ import annotations

import argparse
import functools
import os
import shutil
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from acceptance.catalog import CANNOT_RUN
from acceptance.site.hosts import PACKAGES
from kernel import volumes
from kernel.guest import KERNEL, Guest
from kernel.memory import memory
from systemd import btrfs, stack_hosts
from systemd.cluster import each, install, set_up
from systemd.containers import Container, Failed, join_bridge
from systemd.parts import Part
from systemd.report import Report
from systemd.runner import NAMESPACES, build_and_run, run_inside

FAULTS: Final = {"shutdown": volumes.shutdown, "power": volumes.power}
TRIALS: Final = (*FAULTS, "memory")
TOOLS: Final = {
    KERNEL: "user-mode-linux",
    "debootstrap": "debootstrap",
    "systemd-nspawn": "systemd-container",
    "mkfs.ext4": "e2fsprogs",
    "ip": "iproute2",
}
"""The needed programs, with their Debian packages."""
UNUSED: Final = "caddy haproxy podman podman-auto-update podman-restart e2scrub_reap"
"""The tree is that of the acceptance test `site`, and these services would slow each boot down."""


def main() -> int:
    parser = argparse.ArgumentParser(prog="make test-kernel", description=__doc__)
    parser.add_argument("--only", type=_trials, default=TRIALS, metavar=",".join(TRIALS))
    parser.add_argument("--inside", nargs=2, type=Path, help=argparse.SUPPRESS)
    args = parser.parse_args()
    part = Part(functools.partial(run_trials, only=args.only), packages=PACKAGES)
    if args.inside:
        return run_inside(part, *args.inside)
    if reason := lacking():
        print(f"kernel: {reason}", file=sys.stderr)
        return CANNOT_RUN
    return build_and_run(part, "kernel")


def _trials(text: str) -> list[str]:
    names = text.split(",")
    if not set(names) <= set(TRIALS):
        raise argparse.ArgumentTypeError(f"choose from {', '.join(TRIALS)}")
    return names


def lacking() -> str:
    """What this machine lacks; "" if nothing."""
    if os.geteuid() != 0:
        return "needs root"
    if absent := [package for tool, package in TOOLS.items() if shutil.which(tool) is None]:
        return f"needs `apt-get install {' '.join(absent)}`"
    probe = ["unshare", *NAMESPACES, "ip", "tuntap", "add", "mode", "tap"]
    if subprocess.run(probe, capture_output=True, check=False).returncode:
        return "needs tap devices, and namespaces for mounts, network and processes"
    if (
        "btrfs" not in Path("/proc/filesystems").read_text()
        or not Path("/dev/loop-control").exists()
    ):
        return "needs btrfs and loop devices: `modprobe -a btrfs loop`"
    return ""


def make_cluster(report: Report, hosts: Sequence[Container], package: Path) -> Guest:
    """The last host becomes the guest, which has not booted yet."""
    *peers, template = hosts
    join_bridge()
    for host in peers:
        btrfs.disk_of(host).mkdir()
        host.share(btrfs.disk_of(host), "/srv")
        host.write("/etc/tmpfiles.d/loop.conf", btrfs.DEVICES)
    # Without udev, nothing else loads this module.
    template.write("/etc/modules-load.d/loop.conf", "loop\n")

    def provision(host: Container) -> None:
        host.write(f"/opt/{volumes.WRITER.name}", volumes.WRITER.read_text())
        host.boot()
        host.run("rm /usr/bin/podman")  # Each start of a worker would wait for it.
        host.run(f"systemctl mask --now {UNUSED} && systemctl reset-failed")
        install(host, package)

    report.step("install the package on three hosts", lambda: each(hosts, provision))
    report.step("muster init on one, muster join on the others", lambda: set_up(hosts))
    each(hosts, lambda host: stack_hosts.allow(host, 'data = ["/srv"]\n'))
    work = template.upper.with_name("guest")
    guest = report.step(f"make a disk of {template.name}", lambda: Guest(template, work))
    assert isinstance(guest, Guest)
    return guest


def run_trials(
    report: Report, hosts: Sequence[Container], package: Path, only: Sequence[str]
) -> None:
    """Errors: Failed."""
    guest = make_cluster(report, hosts, package)
    peer = hosts[0]
    try:
        report.step("boot Debian's kernel from it", guest.boot)
        if faults := [fault for name, fault in FAULTS.items() if name in only]:
            writers = volumes.Writers(guest, peer)
            report.step("start a writer for each volume engine", writers.start)
            for fault in faults:
                fault(report, guest, writers)
            report.step("remove the writers", writers.remove)
        if "memory" in only:
            memory(report, guest, peer)
    except (Failed, OSError, subprocess.SubprocessError):
        print(peer.run("muster ps; muster data; muster events", code=None), file=sys.stderr)
        print(f"--- the guest: its last lines\n{guest.last_lines()}", file=sys.stderr)
        raise
    print("ok: all checks passed")


if __name__ == "__main__":
    sys.exit(main())
