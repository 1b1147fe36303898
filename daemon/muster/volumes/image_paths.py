"""Follows the links of a mounted image, as its container would."""

from __future__ import annotations

import errno
import os
from pathlib import Path
from typing import Final

LINKS_MAX: Final = 40
"""Links in one path, as the kernel allows."""


def resolve(root: Path, path: str) -> Path:
    """A path of the image, without links. No link leads out of `root`. Errors: OSError."""
    done: list[str] = []
    pending = path.split("/")
    links = 0
    while pending:
        name = pending.pop(0)
        here = root.joinpath(*done, name)
        if name in ("", "."):
            continue
        if name == "..":
            done = done[:-1]
        elif not here.is_symlink():
            done.append(name)
        elif (links := links + 1) > LINKS_MAX:
            raise OSError(errno.ELOOP, os.strerror(errno.ELOOP), path)
        else:
            target = str(here.readlink())
            done = [] if target.startswith("/") else done
            pending = [*target.split("/"), *pending]
    return root.joinpath(*done)
