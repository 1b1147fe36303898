"""What tests need to know about the file system of their temporary directory."""

from __future__ import annotations

import contextlib
import errno
import os
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

PROBE_BYTES = 2**20


@contextlib.contextmanager
def public_directory() -> Iterator[str]:
    """A temporary directory that every user can enter, with a path that is short enough for a
    socket and needs no quotes. TMPDIR promises none of that, and `tmp_path` is private."""
    with tempfile.TemporaryDirectory(dir=os.path.realpath("/tmp")) as directory:
        os.chmod(directory, 0o755)
        yield directory


def let_stamps_age(directory: Path) -> None:
    """Wait until the file system's clock has passed the stamps of all files. Its tick lasts between
    a nanosecond and a second. The directory itself does not change."""
    with tempfile.TemporaryFile(dir=directory.parent) as probe:
        before = os.fstat(probe.fileno()).st_ctime_ns
        while os.fstat(probe.fileno()).st_ctime_ns == before:
            time.sleep(0.001)
            os.utime(probe.fileno())


def try_attribute(path: Path, name: str | bytes, value: bytes) -> bool:
    """Set an extended attribute or an ACL. Returns False if the file system does not have them, as
    tmpfs has no user attributes before Linux 6.6."""
    try:
        os.setxattr(path, name, value)
    except OSError as error:
        if error.errno != errno.ENOTSUP:
            raise
        return False
    return True


def set_attribute_or_skip(path: Path, name: str | bytes, value: bytes) -> None:
    if not try_attribute(path, name, value):
        kind = "user attributes" if os.fsencode(name).startswith(b"user.") else "ACLs"
        pytest.skip(f"needs a temporary directory on a file system with {kind}")


def counts_blocks(directory: Path) -> bool:
    """Whether `st_blocks` includes new data at once, and leaves out holes. ZFS counts late."""
    with tempfile.TemporaryFile(dir=directory, buffering=0) as probe:
        probe.write(os.urandom(PROBE_BYTES))
        probe.truncate(4 * PROBE_BYTES)
        return PROBE_BYTES <= os.fstat(probe.fileno()).st_blocks * 512 < 2 * PROBE_BYTES
