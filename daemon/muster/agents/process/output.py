"""The output of a process of agents: what they print, and what they log."""

from __future__ import annotations

import io
import logging
import os
import sys
from typing import Final

from muster.agents.process.lifecycle import EPOCH, KEY

EPOCH_TAG: Final = "\x1e"
"""Begins a line of output, before the epoch of its agent and a space."""


class TaggedOutput(io.TextIOBase):
    """Standard output, where a tag in each line names the agent that has written it."""

    encoding = "utf-8"
    errors = "replace"

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor
        self._partial_lines: dict[int, str] = {}
        self.buffer = io.FileIO(descriptor, "w", closefd=False)
        """For bytes, which get no tag."""

    def write(self, text: str) -> int:
        epoch = EPOCH.get()
        begun = self._partial_lines.pop(epoch, "")
        if begun.startswith("\r") and text.startswith("\r") and not text.startswith("\r\n"):
            begun = ""  # a progress bar redraws itself: only its last state is logged
        *lines, rest = (begun + text).split("\n")
        if rest:
            self._partial_lines[epoch] = rest
        for line in lines:
            shown = line.removeprefix("\r")
            os.write(self._descriptor, f"{EPOCH_TAG}{epoch} {shown}\n".encode(errors="replace"))
        return len(text)

    def reconfigure(self, **_options: object) -> None:
        """Libraries call this on `sys.stdout`. The log stays line-buffered UTF-8."""

    def writable(self) -> bool:
        return True

    def fileno(self) -> int:
        """For a program that writes there, too: `subprocess.run(..., stdout=sys.stderr)`."""
        return self._descriptor


class KeyFormatter(logging.Formatter):
    """Formats a record as `info: key=anna message`. All agents of a keyed class share one log."""

    def format(self, record: logging.LogRecord) -> str:
        key = f"key={KEY.get()} " if KEY.get() else ""
        lines = super().format(record).split("\n")
        return "\n".join(f"{record.levelname.lower()}: {key}{line}" for line in lines)


def capture() -> None:
    """Tag all output, and show log records from INFO on.

    The handler is the one of last resort. One on the root logger would turn the agent's own
    `logging.basicConfig` into a no-op.
    """
    sys.stdout = TaggedOutput(1)
    sys.stderr = TaggedOutput(2)
    logging.lastResort = logging.StreamHandler(sys.stderr)
    logging.lastResort.setFormatter(KeyFormatter())
    logging.getLogger().setLevel(logging.INFO)
