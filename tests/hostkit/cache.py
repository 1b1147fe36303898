"""Keep what is slow to build or download, for all checkouts on this machine."""

from __future__ import annotations

import fcntl
import hashlib
import os
import shutil
import subprocess
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final

from hostkit import sandbox

UNUSED_S: Final = 24 * 3600
"""An entry is removed if it has been unused for so long, and another one of its kind is made."""


def cache_directory() -> Path:
    return Path(os.environ.get("MUSTER_CACHE") or Path.home() / ".cache/muster")


def cached(kind: str, recipe: object, make: Callable[[Path], object]) -> Path:
    """The directory that `make` has filled for this recipe. `make` runs with the machine's own
    network, and a second process waits for the first."""
    entry = cache_directory() / kind / hashlib.sha256(repr(recipe).encode()).hexdigest()[:12]
    entry.parent.mkdir(parents=True, exist_ok=True)
    with entry.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not entry.is_dir():
            _remove_unused(entry.parent)
            partial = entry.with_suffix(".partial")
            shutil.rmtree(partial, ignore_errors=True)  # an interrupted build has left it
            partial.mkdir()
            with sandbox.online():
                make(partial)
            subprocess.run(["sync", "--file-system", partial], check=True)
            partial.rename(entry)
    return entry


def _remove_unused(folder: Path) -> None:
    for lock in folder.glob("*.lock"):
        if lock.stat().st_mtime < time.time() - UNUSED_S and lock.with_suffix("").is_dir():
            shutil.rmtree(lock.with_suffix("").rename(lock.with_suffix(".old")))
