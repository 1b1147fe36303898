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
