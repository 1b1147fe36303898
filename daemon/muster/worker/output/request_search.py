"""Searches the files of `access_log`.

It reads only the files of the wanted hours, and decodes only the blocks of the wanted time. If
statuses are wanted, a regular expression finds their lines first. A visitor cannot imitate a field
of a line, because JSON escapes the quotes in a text.
"""

from __future__ import annotations

import contextlib
import functools
import math
import os
import re
from collections.abc import Generator, Iterator
from pathlib import Path
from typing import Final

import msgspec

from muster.worker.output.access_log import (
    DELETED_FILE,
    AccessLog,
    Dropped,
    files_in,
    last_time,
    time_at,
)
from muster.worker.output.log_readers import blocks_of
from muster_protocol.programs.access_log import Request, Selection, status_sent
from muster_protocol.types import Address
from muster_protocol.units import rounded_duration
from muster_protocol.worker.messages import (
    Cursor,
    LogLine,
    LogLines,
    LogsWanted,
    Progress,
    gap_note,
)

BLOCK_BYTES: Final = 256 * 1024
"""The interpreter's lock is held while a block is decoded, which takes about a millisecond."""

BLOCKS_PER_REPLY: Final = 32
"""A search that finds nothing still replies after so many blocks."""

DISORDER_US: Final = 2_000_000
"""HAProxy's threads and the kernel's file times use clocks that lag a little."""

DELETED: Final = "it has deleted its earlier requests, to stay within the limits of the access log"


class _Line(msgspec.Struct, frozen=True, gc=False):
    """In the format of `haproxy_config.LOG_FORMAT`. HAProxy writes "-" for a missing text."""

    at: int
    client: str
    host: str
    method: str
    path: str
    status: int
    size: int
    ms: int
    program: str
    via: str
    end: str


_LINES: Final = msgspec.json.Decoder(_Line)
_DROPS: Final = re.compile(rb'^{"at":\d+,"dropped":\d+,"until":\d+}\n', re.MULTILINE)


def find_requests(log: AccessLog, wanted: LogsWanted) -> Generator[LogLines]:
    """The replies to a search. Each step blocks. Errors: OSError."""
    assert wanted.search is not None
    assert wanted.search.requests is not None
    until = wanted.search.until_wall or math.inf
    finder = _Finder(log.node, wanted.search.requests, wanted.since_wall * 1e6, until * 1e6)
    cursor = wanted.search.after
    files = files_in(log.directory)
    with contextlib.suppress(FileNotFoundError):
        deleted_at = (log.directory / DELETED_FILE).stat().st_mtime
        if deleted_at >= wanted.since_wall and cursor[0] not in files:
            finder.notes.append(gap_note(deleted_at, DELETED))
    for count, (block, place) in enumerate(finder.blocks(files, cursor), start=1):
        cursor = place
        finder.read(block)
        if finder.found_bytes >= BLOCK_BYTES // 2 or not count % BLOCKS_PER_REPLY:
            yield finder.reply(Progress.GOING, cursor)
    if (dropped := log.dropped) is not None:
        finder.note_drops(dropped)
    yield finder.reply(Progress.DONE, cursor)


def _backend_of(via: str) -> str:
    """The address in the name of one of HAProxy's servers; "" for any other name."""
    host, _, port = via.partition("/")[2].rpartition("-")
    return str(Address(host, int(port))) if host and port.isdecimal() else ""


class _Finder:
    """Collects the wanted requests, and notes on missing ones. Its times are in microseconds."""

    def __init__(self, node: str, selection: Selection, since: float, until: float) -> None:
        self.notes: list[LogLine] = []
        self.found_bytes = 0
        self._node = node
        self._selection = selection
        self._since = since
        self._until = until
        self._requests: list[Request] = []
        self._backend = functools.cache(_backend_of)
        statuses = "|".join(each.replace("x", r"\d") for each in selection.statuses)
        is_literal = statuses and "0" not in selection.statuses  # see `status_sent`
        self._status = re.compile(f'"status":(?:{statuses}),'.encode()) if is_literal else None

    def reply(self, progress: Progress, cursor: Cursor) -> LogLines:
        """All that was collected since the last reply."""
        reply = LogLines(tuple(self.notes), None, progress, tuple(self._requests), cursor)
        self.notes = []
        self._requests = []
        self.found_bytes = 0
        return reply

    def blocks(self, files: dict[int, Path], after: Cursor) -> Iterator[tuple[bytes, Cursor]]:
        """The lines of the files that matter, each block with the place after it."""
        for number, path in files.items():
            if number < after[0]:
                continue
            try:
                file = path.open("rb")
            except FileNotFoundError:
                self.notes.append(gap_note(number, DELETED))
                continue
            with file:
                written = os.fstat(file.fileno()).st_mtime * 1e6
                if self._is_outside(time_at(file.read(32), 0), written):
                    continue
                offset = file.seek(after[1] if number == after[0] else 0)
                for block in blocks_of(file, BLOCK_BYTES):
                    offset += len(block)
                    yield block, (number, offset)

    def _is_outside(self, first: float, last: float) -> bool:
        """Whether the lines between these times are unwanted. The clock may have gone back."""
        if not 0 < first <= last + DISORDER_US:
            return False
        return last + DISORDER_US < self._since or first - DISORDER_US > self._until

    def read(self, block: bytes) -> None:
        if b'"dropped":' in block:
            for line in _DROPS.findall(block):
                self.note_drops(msgspec.json.decode(line, type=Dropped))
            block = _DROPS.sub(b"", block)
        first = time_at(block, 0)
        if self._is_outside(first, last_time(block, len(block))):
            return
        if self._status is not None:
            places = (found.start() for found in self._status.finditer(block))
            spans = ((block.rfind(b"\n", 0, at) + 1, block.index(b"\n", at) + 1) for at in places)
            block = b"".join(block[start:end] for start, end in spans)
        has_site = self._selection.has_site
        found = [
            self._request(line)
            for line in self._decoded(block, first)
            if self._since <= line.at <= self._until
            if has_site(line.host, line.program, line.path)
        ]
        if self._selection.statuses:
            found = [each for each in found if self._selection.has_status(each.status)]
        self._requests += found
        self.found_bytes += len(block) if found else 0

    def _decoded(self, block: bytes, at: int) -> list[_Line]:
        with contextlib.suppress(msgspec.DecodeError, UnicodeDecodeError):
            return _LINES.decode_lines(block)
        lines = []
        for text in block.split(b"\n"):
            with contextlib.suppress(msgspec.DecodeError, UnicodeDecodeError):
                lines.append(_LINES.decode(text))
        wall = (lines[0].at if lines else at) / 1e6
        self.notes.append(gap_note(wall, "some of its lines are damaged, as by a power failure"))
        return lines

    def _request(self, line: _Line) -> Request:
        return Request(
            wall=line.at / 1e6,
            node=self._node,
            client=line.client,
            host=line.host,
            method=line.method,
            path=line.path,
            status=status_sent(line.status, line.end),
            size_bytes=line.size,
            duration_s=max(line.ms, 0) / 1e3,
            program="" if line.program == "-" else line.program,
            backend=self._backend(line.via),
            termination=line.end,
        )

    def note_drops(self, drops: Dropped) -> None:
        if drops.at <= self._until and drops.until >= self._since:
            span = rounded_duration(max(1.0, (drops.until - drops.at) / 1e6))
            text = (
                f"it has dropped {drops.dropped} requests within {span}: its disk was slow or full"
            )
            self.notes.append(gap_note(drops.at / 1e6, text))
