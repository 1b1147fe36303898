"""Markers for tests that need more rights than root has in an ordinary container."""

from __future__ import annotations

import os
import shutil
import stat
import subprocess
import sys
from pathlib import Path

import pytest


def _can_unshare(option: str) -> bool:
    if os.geteuid() != 0 or not shutil.which("unshare"):
        return False
    return not subprocess.run(["unshare", option, "true"], capture_output=True).returncode


needs_mounts = pytest.mark.skipif(
    not _can_unshare("--mount"), reason="needs root and the right to mount"
)
needs_pid_namespaces = pytest.mark.skipif(
    not _can_unshare("--pid"), reason="needs root and PID namespaces"
)


def is_clone_public() -> bool:
    """Whether other users can reach this code and its Python, unlike in /root or with umask 077."""
    python = Path(sys.executable)
    folders = [*Path(__file__).parents, *python.parents, *python.resolve().parents]
    return all(folder.stat().st_mode & stat.S_IXOTH for folder in folders)
