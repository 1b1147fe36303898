"""Check that the machine has all that tests on real hosts need, as after `.ci/install`."""

from __future__ import annotations

import functools
import os
import shutil
import subprocess
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from hostkit import control_groups
from hostkit.network import can_make_namespaces
from testkit import wall_clock

FOR_ALL: Final = ("iproute2", "nftables", "e2fsprogs")
PROGRAMS: Final = {
    "iproute2": "ip",
    "nftables": "nft",
    "e2fsprogs": "mkfs.ext4",
    "btrfs-progs": "btrfs",
    "postgresql": "initdb",
    "systemd-container": "systemd-nspawn",
    "user-mode-linux": "linux.uml",
}
"""The program that shows that a package is installed, if it has another name."""


def search_path() -> str:
    """PATH, and the directory in which Debian keeps the programs of PostgreSQL."""
    newest = sorted(Path("/usr/lib/postgresql").glob("*/bin"))[-1:]
    return os.pathsep.join([os.environ.get("PATH", os.defpath), *map(str, newest)])


def lacking(packages: Iterable[str]) -> str:
    """A reason to skip a test that needs these Debian packages; "" if there is none."""
    absent = [package for package in packages if not _is_installed(package)]
    return f"needs `apt-get install {' '.join(absent)}`" if absent else ""


def _is_installed(package: str) -> bool:
    if package == wall_clock.PACKAGE:
        return wall_clock.library() is not None
    return shutil.which(PROGRAMS.get(package, package), path=search_path()) is not None


@functools.cache
def why_no_lab() -> str:
    if os.geteuid() != 0:
        return "needs root"
    if reason := lacking(FOR_ALL):
        return reason
    can_mount = not subprocess.run(["unshare", "--mount", "true"], capture_output=True).returncode
    if not (can_mount and can_make_namespaces() and control_groups.is_possible()):
        return "needs namespaces, bridges, and control groups of version 2"
    return ""
