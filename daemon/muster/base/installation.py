"""Which installation of muster is on the disk.

An upgrade replaces the files below running processes. Each process reads the stamp at its start.
If the disk has another one later, that process is outdated.

The version would not do as a stamp, because builds from Git share it. So the stamp is the
modification time of `version.py`. pip and uv set that when they unpack a wheel, and the Debian
package derives it from its commit and revision. In an editable installation, it changes with the
version.
"""

from __future__ import annotations

from pathlib import Path
from typing import Final

from muster import version

GONE: Final = -1
"""The stamp of files that were removed, such as by an upgrade to another version of Python."""


def read_stamp() -> int:
    """The stamp of the files that are installed now. Blocks."""
    try:
        return Path(version.__file__).stat().st_mtime_ns
    except OSError:
        return GONE


class Installation:
    """`running`: the stamp at the start of this process. `installed`: the one read last."""

    def __init__(self) -> None:
        self.running = read_stamp()
        self.installed = self.running
