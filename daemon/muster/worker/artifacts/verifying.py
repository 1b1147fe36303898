"""Compares the unpacked files of a blob with the blob, and replaces those that differ. All
functions block.

The first check reads the blob, and leaves the checksums of its members beside the files, so that a
deployment does not pay for them. Files are replaced one by one, because containers have mounted
their directory. A file that somebody has added stays.
"""

from __future__ import annotations

import hashlib
import io
import json
import os
import shutil
import stat
import tarfile
import zipfile
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import IO, Final

from msgspec.structs import replace

from muster.worker.artifacts.members import ArchiveMember
from muster.worker.artifacts.orders import Exit, Order
from muster.worker.artifacts.unpacking import CHUNK_BYTES, unpack
from muster.worker.host.blob_files import CHECKSUMS, FILES, owned
from muster_protocol.errors import MusterError

Download = Callable[[Callable[[IO[bytes]], None]], None]
"""Lets a function read the blob, again if a copy fails. Returns once the content is verified."""

_DIRECTORY: Final = "directory"
_ZIP: Final = b"PK\x03\x04"

FAILURES: Final = (MusterError, OSError, tarfile.TarError, zipfile.BadZipFile)
"""The errors of downloading and unpacking."""


def verify(order: Order, download: Download) -> tuple[Exit, str]:
    """Check and repair a directory. Returns the outcome with its text. Errors: `FAILURES` if it is
    not known whether a file is damaged."""
    stored = Path(order.target, CHECKSUMS)
    with owned(Path(order.target, FILES)) as files:
        expected = _stored_checksums(stored)
        found = {name: _of_path(files, name) for name in expected}
        damaged = [name for name in expected if found[name] != expected[name]]
        try:
            if damaged or not expected:  # the checksums themselves may be damaged
                expected = _checksums_of_blob(order, download)
                found = {name: found.get(name) or _of_path(files, name) for name in expected}
                damaged = sorted(name for name in expected if found[name] != expected[name])
            if damaged:
                _repair(order, files, damaged, download)
        except FAILURES as error:
            if not damaged:
                raise
            os.utime(stored, (0, 0), follow_symlinks=False)  # it stays due, also after a reboot
            return Exit.DAMAGED, f"cannot replace {_named(damaged)}: {error}"
    os.utime(stored, follow_symlinks=False)
    return (Exit.REPAIRED, f"replaced {_named(damaged)}") if damaged else (Exit.OK, "")


def _named(damaged: list[str]) -> str:
    more = f" and {len(damaged) - 1} more" if len(damaged) > 1 else ""
    return f"the damaged file {damaged[0]!r}{more}"


def _unpack(order: Order, only: Callable[[ArchiveMember], bool], blob: IO[bytes]) -> None:
    """No order names the blobs of earlier versions, so only its first bytes say what one is."""
    assert isinstance(blob, io.BufferedReader), "a download is buffered"
    unpack(replace(order, is_code=blob.peek(len(_ZIP)).startswith(_ZIP)), blob, only=only)


def _repair(order: Order, files: Path, names: list[str], download: Download) -> None:
    """Unpack these members again, and move them into place. `names` has parents first."""
    wanted = set(names)
    download(partial(_unpack, order, lambda member: member.name in wanted))
    for name in names:
        new, old = Path(order.stage, FILES, name), files / name
        if stat.S_ISDIR(new.lstat().st_mode):
            old.unlink(missing_ok=True)
            old.mkdir()
            continue
        if old.is_dir() and not old.is_symlink():
            shutil.rmtree(old)
        old.parent.mkdir(parents=True, exist_ok=True)
        new.replace(old)


def _stored_checksums(path: Path) -> dict[str, str]:
    try:
        with owned(path) as file:
            return dict(json.loads(file.read_bytes()))
    except (OSError, ValueError):  # the blob has them, too
        return {}


def _checksums_of_blob(order: Order, download: Download) -> dict[str, str]:
    checksums: dict[str, str] = {}

    def note(member: ArchiveMember) -> bool:
        checksums[member.name] = _of_member(member)
        return False

    def read(blob: IO[bytes]) -> None:
        checksums.clear()
        _unpack(order, note, blob)

    download(read)
    new = Path(order.stage, CHECKSUMS)
    new.write_text(json.dumps(checksums))  # unlike msgspec, it takes names that are not UTF-8
    new.replace(Path(order.target, CHECKSUMS))
    return checksums


def _of_member(member: ArchiveMember) -> str:
    if member.content is None:
        return f"link {member.link}" if member.link else _DIRECTORY
    digest = hashlib.sha256()
    while chunk := member.content.read(CHUNK_BYTES):
        digest.update(chunk)
    return f"{'executable' if member.mode & stat.S_IXUSR else 'file'} {digest.hexdigest()}"


def _of_path(files: Path, name: str) -> str:
    """The checksum of what is in a member's place; "" if that is missing or unreadable."""
    path = files / name
    try:
        if any((files / parent).is_symlink() for parent in Path(name).parents[:-1]):
            return ""
        mode = path.stat(follow_symlinks=path == files).st_mode
        if stat.S_ISLNK(mode):
            return _of_member(ArchiveMember(name, link=str(path.readlink())))
        if not stat.S_ISREG(mode):
            return _DIRECTORY if stat.S_ISDIR(mode) else ""
        with path.open("rb") as file:
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)  # read the disk
            return _of_member(ArchiveMember(name, file, mode))
    except OSError:
        return ""
