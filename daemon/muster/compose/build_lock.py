"""Lets one user's builds of an image take turns.

Two at once both miss the cache, and give different ids for the same source. They also share a tag,
so one could deploy the image of the other.
"""

from __future__ import annotations

import contextlib
import fcntl
import hashlib
import os
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path


@contextlib.contextmanager
def only_build(
    image: str, environ: Mapping[str, str], show: Callable[[str], object]
) -> Iterator[None]:
    """Wait for the end of another command's build of this image."""
    home = environ.get("HOME")
    cache = environ.get("XDG_CACHE_HOME") or (home and f"{home}/.cache")
    with contextlib.ExitStack() as stack:
        with contextlib.suppress(OSError):  # a user without a writable home must still build
            if cache:
                folder = Path(cache, "muster-build")
                folder.mkdir(parents=True, exist_ok=True)
                name = hashlib.sha256(os.fsencode(image)).hexdigest()[:12]
                lock = stack.enter_context((folder / name).open("a"))
                try:
                    fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
                except BlockingIOError:
                    show(f"{image}: waiting for another command that builds it")
                    fcntl.flock(lock, fcntl.LOCK_EX)
        yield
