"""Reads the files of `logs`: the newest lines of a program, or all lines of a time."""

from __future__ import annotations

import contextlib
import math
import os
from collections.abc import Generator, Iterator, Sequence
from pathlib import Path
from typing import BinaryIO, Final

from muster.worker.output.logs import NOTE, older
from muster_protocol.agents.log_labels import unlabelled
from muster_protocol.units import rounded_duration
from muster_protocol.worker.messages import LogLine, LogLines, LogsWanted, Progress, gap_note

BLOCK_BYTES: Final = 64 * 1024

DELETED: Final = "it has no earlier lines, because a host keeps only a program's newest output"
DROPPED: Final = "it has dropped lines within {}: its disk was slow or full"


def find_lines(
    directory: Path, wanted: LogsWanted, gaps: Sequence[tuple[float, float]] = ()
) -> Generator[LogLines]:
    """The replies to a search. `gaps`: as in `Logs`. Each step blocks. Errors: OSError."""
    assert wanted.search is not None
    since = wanted.since_wall
    until = wanted.search.until_wall or math.inf
    text = wanted.containing.encode()
    with contextlib.ExitStack() as files:
        newer = _open(directory / wanted.name, files)  # first, because it may be renamed meanwhile
        rotated = _open(older(directory / wanted.name), files)
        if rotated is not None:
            stat = os.fstat(rotated.fileno())
            first = next(_parsed(rotated.readline()), None)
            if (kept_from := first.wall if first else stat.st_mtime) > since:
                yield LogLines((gap_note(kept_from, DELETED),), progress=Progress.GOING)
            rotated.seek(0)
            if newer is not None and os.path.samestat(stat, os.fstat(newer.fileno())):
                newer = None
        for file in filter(None, (rotated, newer)):
            for block in blocks_of(file, BLOCK_BYTES):
                found = _lines_in(block, text, since, until)
                if lines := tuple(each for each in found if wanted.slot in ("", each.slot)):
                    yield LogLines(lines, progress=Progress.GOING)
    notes = (
        gap_note(first, DROPPED.format(rounded_duration(max(1.0, last - first))))
        for first, last in gaps
        if first <= until and last >= since
    )
    yield LogLines(tuple(notes), progress=Progress.DONE)


def _open(path: Path, files: contextlib.ExitStack) -> BinaryIO | None:
    try:
        return files.enter_context(path.open("rb"))
    except FileNotFoundError:
        return None


def blocks_of(file: BinaryIO, size: int) -> Iterator[bytes]:
    """The complete lines from here to the file's present end, about `size` bytes at a time."""
    end = os.fstat(file.fileno()).st_size
    while file.tell() < end and (block := file.read(size)):
        block += file.readline()
        if complete := block[: block.rfind(b"\n") + 1]:
            yield complete
        if len(complete) < len(block):  # its last line is being written
            return


def _lines_in(block: bytes, text: bytes, since: float, until: float) -> list[LogLine]:
    """Parsing takes most of the time, so the first and last line decide whether it is needed."""
    if text not in block:
        return []
    parts = block[:-1].split(b"\n")
    ends = [line.wall for part in (parts[0], parts[-1]) for line in _parsed(part)]
    if len(ends) == 2 and ends[0] <= ends[1] and (ends[1] < since or ends[0] > until):
        return []
    lines = (line for part in parts if text in part for line in _parsed(part))
    return [line for line in lines if since <= line.wall <= until]


class Tail:
    """Reads a program's lines, from the newest ones on. All methods block."""

    def __init__(self, directory: Path, name: str, last: int, containing: str = "") -> None:
        """Begin with the newest `last` lines that contain a text, or a little earlier."""
        self._containing = containing.encode()
        self._path = directory / name
        self._file: BinaryIO | None = None
        missing = last
        for path in (self._path, older(self._path)):
            with contextlib.suppress(FileNotFoundError):
                file = path.open("rb")
                if containing:
                    missing = _seek_matches(file, missing, self._containing)
                else:
                    missing = _seek_lines(file, missing)
                if self._file is not None:
                    self._file.close()
                self._file = file
            if not missing:
                return

    def more(self) -> list[LogLine] | None:
        """Some more lines; None at the end, for now."""
        is_rotated = self._file is None or self._has_older_name(self._file)
        lines = self._next_block()
        if lines is None and is_rotated:
            # If another file has the older name by now, nobody has read that one.
            is_late = self._file is not None and not _is_at(self._file, older(self._path))
            self.close()
            with contextlib.suppress(FileNotFoundError):
                self._file = self._path.open("rb")
            lines = self._next_block()
            if lines and is_late:
                note = "lines are missing here: they came faster than they were read"
                first = lines[0]
                lines.insert(0, LogLine(first.wall, first.slot, first.epoch, note, is_note=True))
        return lines

    def close(self) -> None:
        """Close the file."""
        if self._file is not None:
            self._file.close()
            self._file = None

    def _has_older_name(self, file: BinaryIO) -> bool:
        """Whether no more lines come to this file, because there is a newer one."""
        return self._path.exists() and not _is_at(file, self._path)

    def _next_block(self) -> list[LogLine] | None:
        if self._file is None:
            return None
        data = self._file.read(BLOCK_BYTES) + self._file.readline()  # a damaged one may be longer
        complete_bytes = data.rfind(b"\n") + 1
        self._file.seek(complete_bytes - len(data), os.SEEK_CUR)
        if not complete_bytes:
            return None
        parts = data[:complete_bytes].split(b"\n") if self._containing in data else []
        return [line for part in parts if self._containing in part for line in _parsed(part)]


def _is_at(file: BinaryIO, path: Path) -> bool:
    """Whether the file still has this name."""
    try:
        return os.path.samestat(os.fstat(file.fileno()), path.stat())
    except FileNotFoundError:
        return False


def _seek_lines(file: BinaryIO, count: int) -> int:
    """Go to where the last `count` lines begin. Returns how many lines the file has too few."""
    start = file.seek(0, os.SEEK_END)
    while start:
        size = min(start, BLOCK_BYTES)
        start = file.seek(start - size)
        block = file.read(size)
        surplus = block.count(b"\n") - count
        if surplus > 0:
            at = 0
            for _ in range(surplus):
                at = block.index(b"\n", at) + 1
            file.seek(start + at)
            return 0
        count = -surplus
    file.seek(0)
    return count


def _seek_matches(file: BinaryIO, count: int, text: bytes) -> int:
    """Go to where the last lines with this text begin. It goes back by whole blocks."""
    end = file.seek(0, os.SEEK_END)
    while end and count > 0:
        start = file.seek(max(0, end - BLOCK_BYTES))
        block = file.read(end - start)
        first = block.find(b"\n", 0, -1) + 1 if start else 0
        count -= sum(text in line for line in block[first:].split(b"\n"))
        end = file.seek(start + first)
    return max(0, count)


def _parsed(line: bytes) -> Iterator[LogLine]:
    """One line of a file. Nothing if it is damaged, as after a power failure."""
    with contextlib.suppress(ValueError):
        wall, epoch, slot, marker, text = line.split(b" ", 4)
        parsed = LogLine(
            wall=float(wall),
            slot=slot.decode(),
            epoch=int(epoch),
            text=text.decode(errors="replace"),
            is_note=marker == NOTE,
        )
        yield unlabelled(parsed)
