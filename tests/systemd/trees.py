"""Debian trees for the containers. debootstrap makes a tree once, and containers write to a layer
above it."""

from __future__ import annotations

import hashlib
import os
import shutil
import subprocess
from pathlib import Path
from typing import Final

SUITE: Final = "bookworm"
PACKAGES: Final = ("systemd", "systemd-sysv", "dbus", "python3", "iproute2", "libgcc-s1")
"""The packages that a boot needs, and the dependencies of muster's package, so that its
installation needs no network."""

RECIPE: Final = 1
"""Increase this number if trees are made differently, unless `SUITE` or `PACKAGES` changes too."""

BUILD_S: Final = 600.0

ALONE: Final = ("unshare", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc")
"""Runs debootstrap in its own namespaces. So its mounts and processes end with it, even if it is
killed."""

APT_INSTALL: Final = """
mount -t proc proc /proc
printf '#!/bin/sh\\nexit 101\\n' >/usr/sbin/policy-rc.d && chmod +x /usr/sbin/policy-rc.d
export DEBIAN_FRONTEND=noninteractive
apt-get update -qq
apt-get install -qq --no-install-recommends -o Dpkg::Options::=--force-unsafe-io "$@"
apt-get clean
rm /usr/sbin/policy-rc.d
"""
"""Installs packages in a tree without starting their services."""


def cache_directory() -> Path:
    """$MUSTER_CACHE, or ~/.cache/muster."""
    return Path(os.environ.get("MUSTER_CACHE") or Path.home() / ".cache/muster")


def debian_tree(cache: Path, *more: str, suite: str = SUITE) -> Path:
    """The path of the tree, which is made if the cache does not have it. `more`: packages.

    Errors: CalledProcessError with debootstrap's last lines in `stderr`.
    """
    packages = (*PACKAGES, *more)
    recipe = f"{RECIPE} {suite} {os.uname().machine} {' '.join(packages)}"
    tree = cache / f"debian-{suite}-{hashlib.sha256(recipe.encode()).hexdigest()[:12]}"
    if tree.is_dir():
        return tree
    cache.mkdir(parents=True, exist_ok=True)
    partial = Path(f"{tree}.partial-{os.getpid()}")
    try:
        subprocess.run(
            [*ALONE, "debootstrap", "--variant=minbase", f"--include={','.join(packages)}",
             suite, partial],
            check=True, capture_output=True, text=True, timeout=BUILD_S,
        )  # fmt: skip
        subprocess.run(["chroot", partial, "apt-get", "clean"], check=True, capture_output=True)
        partial.rename(tree)
    finally:
        shutil.rmtree(partial, ignore_errors=True)
    return tree


def extended_tree(base: Path, *packages: str) -> Path:
    """A cached copy of a tree in which apt has installed packages. debootstrap cannot install one
    that depends on a virtual package, as firewalld does. Errors: CalledProcessError."""
    tree = Path(f"{base}-{hashlib.sha256(' '.join(packages).encode()).hexdigest()[:12]}")
    if tree.is_dir():
        return tree
    partial = Path(f"{tree}.partial-{os.getpid()}")
    try:
        subprocess.run(["cp", "--archive", base, partial], check=True)
        shutil.copy("/etc/hosts", partial / "etc")  # it may name the mirror
        install = [*ALONE, "chroot", partial, "sh", "-ec", APT_INSTALL, "sh", *packages]
        subprocess.run(install, check=True, stdout=subprocess.DEVNULL, timeout=BUILD_S)
        (partial / "etc/hosts").write_text("127.0.0.1 localhost\n")
        partial.rename(tree)
    finally:
        shutil.rmtree(partial, ignore_errors=True)
    return tree
