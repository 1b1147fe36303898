"""Hosts with a volume of either engine, through the interface that the worker uses.

To run many seeds of random file operations on btrfs, as root:

    PYTHONPATH=tests .venv/bin/python -m testkit.engines 0 1000
"""

from __future__ import annotations

import contextlib
import sys
import tempfile
from pathlib import Path
from random import Random

import pytest

from muster.volumes import engines
from muster.volumes.btrfs import mounting
from muster.volumes.btrfs.image import why_no_image
from muster.volumes.messages import Begin, Report
from muster.volumes.metadata import VolumeMetadata
from muster_protocol.programs.records import NO_MARK, DataRules
from testkit.volumes import Connection, Program, differences, never_frozen, tree

IMAGE_BYTES = 256 * 2**20

_WHY_NO_BTRFS = why_no_image(Path(tempfile.gettempdir(), "db"), 3 * IMAGE_BYTES)
needs_btrfs = pytest.mark.skipif(bool(_WHY_NO_BTRFS), reason=_WHY_NO_BTRFS)


class Host:
    """A volume of two directories. `data` is the first one."""

    def __init__(self, folder: Path, engine: str) -> None:
        self.folder = folder
        self.data = folder / "db"
        self.directories = [self.data, folder / "uploads"]
        self.engine = engine
        self.rules = DataRules(size_bytes=IMAGE_BYTES if engine else 0)

    def begin(self, **fields) -> Begin:
        more = tuple(map(str, self.directories[1:]))
        below = str(self.folder)
        return Begin(more=more, below=below, engine=self.engine, rules=self.rules, **fields)

    def prepare(self, term: int, **fields) -> Report:
        return engines.prepare(self.data, self.begin(term=term, **fields))

    def look(self) -> Report:
        return engines.look(self.data, self.begin())

    def stored(self):
        return engines.stored(VolumeMetadata(*self.directories), self.begin())

    def to(self, other: Host, term: int, **fields) -> Connection:
        fields |= {"term": term, "engine": self.engine, "rules": self.rules}
        return Connection(self.directories, other.directories, **fields)

    def files(self) -> dict:
        """The files as the program sees them."""
        return tree(*self.directories)

    def exported(self) -> dict:
        with self.stored() as engine, engine.reading(NO_MARK, None) as (directories, _):
            return tree(*directories)

    def kept_aside(self, name: str) -> list[str]:
        """The contents of all files with this name."""
        folders = [Path(each.path) for each in self.look().aside]
        return [file.read_text() for folder in folders for file in folder.rglob(name)]

    def reboot(self) -> None:
        mounting.release_all(str(self.folder))


@contextlib.contextmanager
def three_hosts(folder: Path, engine: str):
    if engine and (reason := why_no_image(folder / "db", 3 * IMAGE_BYTES)):
        pytest.skip(reason)
    hosts = [Host(folder / name, engine) for name in "abc"]
    try:
        with never_frozen():
            yield hosts
    finally:
        for host in hosts:
            host.reboot()


def move_at_random(hosts: list[Host], seed: int) -> list[str]:
    """Move a volume three times, with snapshots between changes. Returns what was repaired."""
    random = Random(seed)
    here = hosts[0]
    # The default engine misses some stores into mappings until it verifies the replica.
    program = Program(random, maps=bool(here.engine))
    repairs = []
    here.prepare(1)
    for term in (1, 2, 3):
        there = random.choice([each for each in hosts if each is not here])
        program.tops = here.directories
        program.change(30)
        with here.to(there, term) as connection:
            for _ in range(random.randint(1, 3)):
                assert not connection.snapshot().why_not
                assert not differences(here.files(), there.exported())
                program.change(random.randint(1, 12))
            program.end()
            report = connection.finish()
        assert not report.why_not
        there.prepare(term + 1, base=report.mark)
        assert not differences(here.files(), there.files())
        assert not there.look().aside
        repairs += [report.repaired] * report.repairs
        here = there
    return repairs


def main(first: str, end: str) -> None:
    for seed in range(int(first), int(end)):
        print(f"seed {seed}:", end=" ", flush=True)
        with tempfile.TemporaryDirectory() as work, three_hosts(Path(work), "btrfs") as hosts:
            print(*move_at_random(hosts, seed) or ["equal"])


if __name__ == "__main__":
    main(*sys.argv[1:])
