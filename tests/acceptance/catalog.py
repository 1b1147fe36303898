"""The acceptance tests, the options of their short forms, and what they need of the machine."""

from __future__ import annotations

import functools
import os
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Final, NamedTuple

from hostkit.control_groups import MOUNTS
from hostkit.network import can_make_namespaces
from testkit import wall_clock
from testkit.memory_limits import parent_group

CANNOT_RUN: Final = 77
"""The exit code if this machine lacks something, as in Automake. 1 is a violation."""


class Acceptance(NamedTuple):
    """`short`: the options of the short form; the full form has none. `packages`: Debian's.
    `is_by_name`: it runs only if it is named, because `make test-slow` has its short form, or
    because it downloads much. `needs_quiet`: other load on the machine would fail it, so only
    `make check-release` runs it, in the full form."""

    short: str = ""
    needs_root: bool = False
    packages: tuple[str, ...] = ()
    is_by_name: bool = False
    needs_quiet: bool = False


TESTS: Final = {
    "noise": Acceptance(),
    "compose": Acceptance("--seeds 100", is_by_name=True),
    "api": Acceptance("--examples 10", packages=("npm", "curl", "jq"), is_by_name=True),
    "embeddings": Acceptance(is_by_name=True),
    "weights": Acceptance("--mib 20", is_by_name=True),
    "install": Acceptance(packages=("git",), is_by_name=True),
    "overload": Acceptance("--seconds 30", is_by_name=True, needs_quiet=True),
    "conversations": Acceptance(
        "--conversations 6000 --rounds 1 --seconds 3", True, is_by_name=True, needs_quiet=True
    ),
    "pages": Acceptance(
        "--cuts 10 --bits 150", True, ("e2fsprogs", "mount"), is_by_name=True, needs_quiet=True
    ),
    "chat": Acceptance(),
    "bandit": Acceptance("--seeds 5"),
    "orders": Acceptance("--orders 30 --kills 3"),
    "jobs": Acceptance("--jobs 1500 --faults 2"),
    "map": Acceptance("--tiny 10000 --slow 0"),
    "gpus": Acceptance("--faults 2"),
    "shared": Acceptance("--minutes 0.25 --idle 0", True, ("iproute2", "libfaketime")),
    "data": Acceptance(
        "--runs 1 --mib 2 --only moves,killed,worker,power",
        True,
        ("iproute2", "e2fsprogs", "mount", "postgresql", "redis-server"),
    ),
    "cuts": Acceptance(
        "--files 2000 --cuts 6 --image-mib 2048 --replicas 2",
        True,
        ("iproute2", "e2fsprogs", "mount", "postgresql", "btrfs-progs"),
    ),
    "rollouts": Acceptance(
        "--only one/daemon/migrates,three/daemon/migrates",
        True,
        ("iproute2", "e2fsprogs", "mount", "haproxy"),
    ),
    "failover": Acceptance("--times 2 --loss 20 --busy 20", True, ("iproute2", "nftables")),
    "remote": Acceptance("--only silent", True, ("iproute2", "nftables")),
    "group": Acceptance("--faults 3", True, ("iproute2", "debootstrap", "systemd-container")),
    "stacks": Acceptance(
        "--events 6", True, ("iproute2", "debootstrap", "systemd-container", "pebble", "openssl")
    ),
    "ingress": Acceptance(
        "--spellings 100 --renewals 0",
        True,
        ("iproute2", "debootstrap", "systemd-container", "pebble", "haproxy", "curl", "chromium"),
        needs_quiet=True,
    ),
    "site": Acceptance(
        "--files 2000 --store-mib 8 --only deploy,power,restore,sick+partition,daemons",
        True,
        ("iproute2", "debootstrap", "systemd-container", "e2fsprogs", "mount"),
    ),
    "project": Acceptance(
        needs_root=True,
        packages=("iproute2", "debootstrap", "systemd-container", "e2fsprogs", "mount"),
        is_by_name=True,
        needs_quiet=True,
    ),
    "tutorial": Acceptance(
        needs_root=True,
        packages=("iproute2", "debootstrap", "systemd-container"),
        is_by_name=True,
        needs_quiet=True,
    ),
    "postgres": Acceptance(
        "--short --only faults,daemons,clients,backup",
        True,
        ("iproute2", "debootstrap", "systemd-container", "e2fsprogs", "mount"),
        is_by_name=True,
        needs_quiet=True,
    ),
    "outages": Acceptance(
        "--short --clusters 1",
        True,
        ("iproute2", "debootstrap", "systemd-container", "e2fsprogs", "mount"),
        is_by_name=True,
        needs_quiet=True,
    ),
    "health": Acceptance(
        "--fast --only clock,packets,cpu",
        True,
        ("iproute2", "nftables", "libfaketime", "stress-ng"),
    ),
    "alerts": Acceptance(
        "--only killed,worker,reload,check",
        True,
        ("iproute2", "nftables", "libfaketime", "e2fsprogs", "openssl"),
    ),
}

PROGRAMS: Final = {
    "iproute2": "ip",
    "nftables": "nft",
    "e2fsprogs": "mkfs.ext4",
    "btrfs-progs": "btrfs",
    "mount": "losetup",
    "postgresql": "initdb",
    "systemd-container": "systemd-nspawn",
}
"""The program that shows that a package is installed, if it has another name."""


def search_path() -> str:
    """PATH, and the directory in which Debian keeps the programs of PostgreSQL."""
    newest = sorted(Path("/usr/lib/postgresql").glob("*/bin"))[-1:]
    return os.pathsep.join([os.environ.get("PATH", os.defpath), *map(str, newest)])


@functools.cache
def docker_compose() -> str | None:
    """Compose in version 2 or later. Debian 12 has only version 1, so `.ci/install` installs
    another."""
    path = os.pathsep.join(["/usr/local/libexec/muster-tests", search_path()])
    program = shutil.which("docker-compose", path=path)
    if program is None:
        return None
    version = subprocess.run([program, "version", "--short"], capture_output=True, text=True)
    return None if version.stdout.startswith("1.") else program


def is_installed(package: str) -> bool:
    if package == wall_clock.PACKAGE:
        return wall_clock.library() is not None
    return shutil.which(PROGRAMS.get(package, package), path=search_path()) is not None


def lacking(name: str) -> str:
    """What this machine lacks for a test; "" if nothing."""
    test = TESTS[name]
    if test.needs_root and os.geteuid() != 0:
        return "needs root"
    if absent := [package for package in test.packages if not is_installed(package)]:
        return f"needs `apt-get install {' '.join(absent)}`"
    if test.needs_root and not can_make_namespaces():
        return "needs network namespaces and bridges"
    if name == "compose" and docker_compose() is None:
        return "needs docker-compose in version 2 or later, such as conda-forge's"
    if name == "health" and not any(os.access(f"{top}/cgroup.procs", os.W_OK) for top in MOUNTS):
        return "needs control groups of version 2"
    if name == "conversations" and parent_group() is None:
        return "needs control groups with the memory controller"
    return ""


def require(name: str) -> None:
    """End this process if the test cannot run here. Otherwise, let it find its programs."""
    if why := lacking(name):
        print(f"{name}: {why}", file=sys.stderr)
        sys.exit(CANNOT_RUN)
    os.environ["PATH"] = search_path()
