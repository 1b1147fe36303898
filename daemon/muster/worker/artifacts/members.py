"""Reads the members of a blob: a tar archive for an artifact, a zip archive for code.

Any deployer may have made the archive, so no name and no link may leave it. A link is stored as a
copy of its target, with the target's name in `linkname`. Earlier releases unpack that copy.
"""

from __future__ import annotations

import posixpath
import tarfile
import zipfile
from collections.abc import Iterator
from pathlib import PurePosixPath
from typing import IO, Final

import msgspec

from muster_protocol.programs.artifacts import CODE_BYTES_MAX

BUFFER_BYTES: Final = 2**17


class ArchiveMember(msgspec.Struct, frozen=True):
    """A file with `content`, which is readable until the next member; a `link`; or a directory."""

    name: str
    content: IO[bytes] | None = None
    mode: int = 0
    link: str = ""


def of_tar(blob: IO[bytes]) -> Iterator[ArchiveMember]:
    """No member lies below an earlier link. Errors: TarError, and those of `blob`."""
    links: set[PurePosixPath] = set()
    with tarfile.open(fileobj=blob, mode="r|", bufsize=BUFFER_BYTES) as archive:
        for member in archive:
            if member.issparse() or not (member.isfile() or member.isdir()):
                raise tarfile.TarError(f"{member.name!r} is neither a regular file nor a directory")
            path = _inside(member.name)
            if links and not links.isdisjoint(path.parents):
                continue
            if member.linkname:
                links.add(path)
                link = posixpath.relpath("/" / _inside(member.linkname), "/" / path.parent)
                yield ArchiveMember(str(path), link=link)
            else:
                mode = 0o555 if member.mode & 0o100 else 0o444
                yield ArchiveMember(str(path), archive.extractfile(member), mode)


def size_of_zip(archive: zipfile.ZipFile) -> int:
    """The bytes of all files. Errors: BadZipFile if they are too many."""
    size = sum(member.file_size for member in archive.infolist())
    if size > CODE_BYTES_MAX:
        raise zipfile.BadZipFile(f"its files have more than {CODE_BYTES_MAX} bytes")
    return size


def of_zip(archive: zipfile.ZipFile) -> Iterator[ArchiveMember]:
    """Files and directories. Errors: BadZipFile, TarError."""
    for member in archive.infolist():
        name = str(_inside(member.filename))
        mode = 0o755 if member.external_attr >> 16 & 0o100 else 0o644
        with archive.open(member) as file:
            yield ArchiveMember(name, None if member.is_dir() else file, mode)


def _inside(name: str) -> PurePosixPath:
    if name.startswith("/") or ".." in name.split("/"):
        raise tarfile.TarError(f"{name!r} leaves its directory")
    return PurePosixPath(name)
