"""Markers for tests that need more rights than root has in an ordinary container."""

from __future__ import annotations

import os
import shutil
import subprocess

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
