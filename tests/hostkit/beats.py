"""A program that writes down when it runs, and the judge of that file. It shares no code with
muster, and all hosts of a test have one clock."""

from __future__ import annotations

import itertools
import sys
from pathlib import Path
from typing import NamedTuple

BEAT_S = 0.02

PROGRAM = f"""
import os, signal, sys, time
signal.signal(signal.SIGTERM, signal.SIG_IGN)
file = os.open(sys.argv[1], os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o666)
while True:
    os.write(file, ("%s %f\\n" % (os.environ["MUSTER_EPOCH"], time.monotonic())).encode())
    time.sleep({BEAT_S})
"""
"""It ignores SIGTERM, so it lives as long as muster lets it."""


class Run(NamedTuple):
    """One instance, with the times of its first and its last line."""

    epoch: int
    first: float
    last: float


class Beats:
    """The file of one program that must never run twice."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.command = (sys.executable, "-ISc", PROGRAM, str(path))
        self._runs: dict[int, Run] = {}
        self._offset = 0
        path.touch()

    def runs(self) -> list[Run]:
        """All instances so far, in the order of their starts."""
        with self.path.open("rb") as file:
            file.seek(self._offset)
            lines, newline, _ = file.read().rpartition(b"\n")
        self._offset += len(lines + newline)
        for line in lines.splitlines():
            epoch, at = int(line.split()[0]), float(line.split()[1])
            self._runs[epoch] = self._runs.get(epoch, Run(epoch, at, at))._replace(last=at)
        return sorted(self._runs.values(), key=lambda run: run.first)

    def overlaps(self) -> list[str]:
        """A line for each instance that began before its predecessor had ended."""
        return [
            f"{self.path.name}: epochs {old.epoch} and {new.epoch} ran together"
            for old, new in itertools.pairwise(self.runs())
            if new.first <= old.last
        ]
