"""Replaces a file atomically: a reader finds the old content or the new one, never a mix.

A node's state directory is written through `files.Files` instead, which the simulator replaces.
"""

from __future__ import annotations

import contextlib
import functools
import os
from collections.abc import Iterator
from pathlib import Path
from typing import BinaryIO


@contextlib.contextmanager
def replacing(
    path: Path,
    *,
    mode: int = 0o600,
    owner: tuple[int, int] | None = None,
    temporary: Path | None = None,
    sync: bool = True,
) -> Iterator[BinaryIO]:
    """Open a new file, which replaces `path` when the block ends without an error. Blocks.

    - `owner`: its user and group. -1 keeps that of this process.
    - `temporary`: its name meanwhile. With a fixed name, killed processes leave one file at most,
      but only one process may write at a time. The default is a random name.
    - `sync`: whether the file has to survive a power cut.

    Errors: OSError, which names `path`.
    """
    # No process id in the name: containers repeat it, and a killed process leaves its file.
    temporary = temporary or path.with_name(f".{path.name[:50]}.{os.urandom(4).hex()}.tmp")
    try:
        temporary.unlink(missing_ok=True)
        with open(temporary, "xb", opener=functools.partial(os.open, mode=0o600)) as file:
            if owner is not None:
                os.fchown(file.fileno(), *owner)
            if mode != 0o600:  # file systems such as FAT refuse the call
                os.fchmod(file.fileno(), mode)
            yield file
            if sync:
                file.flush()
                os.fsync(file.fileno())
        temporary.replace(path)
        if sync:
            sync_directory(path.parent)
    except BaseException as error:
        with contextlib.suppress(OSError):  # the first error says more
            temporary.unlink()
        if isinstance(error, OSError) and error.errno and error.filename in (None, str(temporary)):
            raise OSError(error.errno, error.strerror, str(path)) from error
        raise


def sync_directory(path: str | Path) -> None:
    """Make the names in this directory survive a power failure. Blocks. Errors: OSError."""
    fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(fd)
    finally:
        os.close(fd)
