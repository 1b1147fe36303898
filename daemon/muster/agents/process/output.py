"""The output of a process of agents: what they print, and what they log."""

from __future__ import annotations

import io
import logging
import os
import sys
from typing import Final

from muster.agents.process.event_traces import NOTICE_W3C_ID
from muster.agents.process.lifecycle import EPOCH, KEY
from muster.client._own_files import with_own_files
from muster.client._spans import CONTEXT
from muster.runtime.tracing import TRACE
from muster_protocol.agents.trace_context import w3c_id
from muster_protocol.agents.traces import LABEL_END, label

EPOCH_TAG: Final = "\x1e"
"""Begins a line of output, before the epoch of its agent and a space."""


class TaggedOutput(io.TextIOBase):
    """Standard output, where a tag in each line names the agent that has written it. The
    worker removes that. A label with the key and the call's ids stays in the log."""

    encoding = "utf-8"
    errors = "replace"
    adds_labels = True

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor
        self._partial_lines: dict[int, tuple[str, str]] = {}
        """The label and the text, by epoch."""
        self.buffer = io.FileIO(descriptor, "w", closefd=False)
        """For bytes, which get no tag."""

    def write(self, text: str) -> int:
        epoch = EPOCH.get()
        own_label = label(KEY.get(), TRACE.get())
        if own_label:
            own_label += NOTICE_W3C_ID.get() or w3c_id(CONTEXT.get())
        begun_label, begun = self._partial_lines.pop(epoch, (own_label, ""))
        if begun_label != own_label:  # a line belongs to one call
            self._write_line(epoch, begun_label, begun)
            begun = ""
        if begun.startswith("\r") and text.startswith("\r") and not text.startswith("\r\n"):
            begun = ""  # a progress bar redraws itself: only its last state is logged
        *lines, rest = (begun + text).split("\n")
        if rest:
            self._partial_lines[epoch] = own_label, rest
        for line in lines:
            self._write_line(epoch, own_label, line)
        return len(text)

    def _write_line(self, epoch: int, line_label: str, line: str) -> None:
        line = with_own_files(line)
        shown = (line_label + LABEL_END if line_label else "") + line.removeprefix("\r")
        os.write(self._descriptor, f"{EPOCH_TAG}{epoch} {shown}\n".encode(errors="replace"))

    def reconfigure(self, **_options: object) -> None:
        """Libraries call this on `sys.stdout`. The log stays line-buffered UTF-8."""

    def writable(self) -> bool:
        return True

    def fileno(self) -> int:
        """For a program that writes there, too: `subprocess.run(..., stdout=sys.stderr)`."""
        return self._descriptor


class LevelFormatter(logging.Formatter):
    """Formats a record as `info: message`."""

    def format(self, record: logging.LogRecord) -> str:
        lines = super().format(record).split("\n")
        return "\n".join(f"{record.levelname.lower()}: {line}" for line in lines)


def capture() -> None:
    """Tag all output, and show log records from INFO on.

    The handler is the one of last resort. One on the root logger would turn the agent's own
    `logging.basicConfig` into a no-op.
    """
    sys.stdout = TaggedOutput(1)
    sys.stderr = TaggedOutput(2)
    logging.lastResort = logging.StreamHandler(sys.stderr)
    logging.lastResort.setFormatter(LevelFormatter())
    logging.getLogger().setLevel(logging.INFO)
