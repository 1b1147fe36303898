"""Volumes in tests: random changes, what they look like, and snapshots of them."""

from __future__ import annotations

import contextlib
import os
import shutil
from pathlib import Path
from random import Random

from muster.volumes.channel import BLOCK, Data, File, Gone, Hashes, Record
from muster.volumes.files import Volume
from testkit.file_systems import try_attribute

View = dict[tuple[bytes, bool], Record]
"""The records of a directory, by path and whether it is the one with the hashes."""


def view(directory: Path) -> View:
    records = Volume(directory).describe(holes=True)
    return {(record.path, isinstance(record, Hashes)): record for record in records}


def picture(before: View, directory: Path) -> list[Record]:
    """How another directory, which looks like `before`, becomes the same as this one."""
    after = view(directory)
    records = []
    old, new = ({path: of[path, False] for path, _ in of} for of in (before, after))
    for path in sorted(old, reverse=True):
        if type(old[path]) is not type(new.get(path)):
            records.append(Gone(path))
    for path, record in new.items():
        if isinstance(record, File):
            has = type(old.get(path)) is File
            known = before[path, True].data if has and (path, True) in before else b""
            hashes = after[path, True].data if (path, True) in after else b""
            contents = (directory / os.fsdecode(path)).read_bytes()
            for offset in range(0, record.size, BLOCK):
                place = slice(offset // BLOCK * 16, offset // BLOCK * 16 + 16)
                if known[place] != hashes[place]:
                    data = contents[offset : offset + BLOCK]
                    records.append(Data(path, offset, data))
        if record != old.get(path) or (records and records[-1].path == path):
            records.append(record)
    return records


def change(directory: Path, random: Random, times: int = 10) -> None:
    """Change files and folders, as programs do."""
    for _ in range(times):
        with contextlib.suppress(OSError):  # not everything fits what is there
            random.choice(CHANGES)(_some(directory, random), _some(directory, random), random)


def _some(directory: Path, random: Random) -> Path:
    folder = directory / random.choice(("", "", "x", "x/y", "z"))
    return folder / random.choice("abcdefxyz")


def _write(path: Path, _other: Path, random: Random) -> None:
    path.parent.mkdir(exist_ok=True)
    path.write_bytes(random.randbytes(random.choice((0, 9, BLOCK, 100_000, 400_000))))


def _overwrite(path: Path, _other: Path, random: Random) -> None:
    with path.open("r+b") as file:
        for _ in range(3):
            file.seek(random.randrange(500_000))
            file.write(random.choice((random.randbytes(50), bytes(2 * BLOCK))))


def _cut(path: Path, _other: Path, random: Random) -> None:
    os.truncate(path, random.randrange(600_000))


def _link(path: Path, other: Path, _random: Random) -> None:
    path.unlink(missing_ok=True)
    path.hardlink_to(other)


def _point(path: Path, other: Path, _random: Random) -> None:
    path.symlink_to(other.name)


def _remove(path: Path, _other: Path, _random: Random) -> None:
    if path.is_dir() and not path.is_symlink():
        shutil.rmtree(path)
    else:
        path.unlink()


def _allow(path: Path, _other: Path, random: Random) -> None:
    path.chmod(random.choice((0o600, 0o644, 0o755, 0o700)))
    os.chown(path, random.randrange(3), random.randrange(3))


def _note(path: Path, _other: Path, random: Random) -> None:
    try_attribute(path, f"user.{random.randrange(2)}", random.randbytes(5))


def _rename(path: Path, other: Path, _random: Random) -> None:
    path.rename(other)


def _make(path: Path, _other: Path, _random: Random) -> None:
    path.mkdir()


CHANGES = (_write, _write, _overwrite, _overwrite, _cut, _link, _link, _point, _remove, _allow,
           _note, _rename, _make)  # fmt: skip
