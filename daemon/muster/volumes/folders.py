"""Opens the folders of a volume for root. No link is followed, because a container may have made
it. All functions block."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator
from pathlib import Path, PurePosixPath
from typing import Final

OPEN_FOLDER: Final = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC

IMAGE: Final = "btrfs.img"
"""The image of the btrfs engine, in the metadata folder of the first directory."""

SPARE: Final = "spare"
"""In each metadata folder: a pre-copy, or the replica that it has replaced. See `precopy`."""


def folder_of(directory: Path) -> Path:
    """The metadata folder beside a directory."""
    return directory.with_name(f".{directory.name}.muster")


@contextlib.contextmanager
def opened(directory: Path, folder: PurePosixPath, *, creates: bool = False) -> Iterator[int]:
    """A descriptor of a folder in a directory. `creates`: what is missing is made.

    Errors: OSError; NotADirectoryError if a link or a file is on the way.
    """
    descriptor = os.open(directory, OPEN_FOLDER)
    try:
        for name in folder.parts:
            if creates:
                with contextlib.suppress(FileExistsError):
                    os.mkdir(name, 0o755, dir_fd=descriptor)
            above = descriptor
            descriptor = os.open(name, OPEN_FOLDER, dir_fd=above)
            os.close(above)
        yield descriptor
    finally:
        os.close(descriptor)


def is_empty(descriptor: int) -> bool:
    """Whether this folder has no entry."""
    with os.scandir(descriptor) as entries:
        return next(entries, None) is None


def is_unused(directory: Path, folder: PurePosixPath) -> bool:
    """Whether a folder is missing or empty. Errors: OSError."""
    try:
        with opened(directory, folder) as descriptor:
            return is_empty(descriptor)
    except FileNotFoundError:
        return True
    except NotADirectoryError:
        return False
