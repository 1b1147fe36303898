"""Notices the start of pdb, which pauses only one thread.

`sys.gettrace` knows only the calling thread, and coverage tools set it, too. pdb raises an auditing
event when it starts, but none when its user continues.
"""

from __future__ import annotations

import functools
import sys


class PdbStarts:
    """`count` includes ipdb and pytest's debugger."""

    def __init__(self) -> None:
        self.count = 0
        sys.addaudithook(self._on_event)

    def _on_event(self, event: str, _arguments: tuple[object, ...]) -> None:
        if event == "pdb.Pdb":
            self.count += 1


@functools.cache
def pdb_starts() -> PdbStarts:
    """All scenarios share one, since an audit hook cannot be removed."""
    return PdbStarts()
