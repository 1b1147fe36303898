"""Reads a snapshot in the background, so that two hosts can compare it while the program runs.

A process of its own writes the manifest to a temporary file, one line for each path. So neither
the memory nor the pauses of the sender grow with the number of files.
"""

from __future__ import annotations

import contextlib
import os
import stat
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import IO, Final

import msgspec

from muster.base.linux import memfd_create
from muster.volumes.btrfs import owners, tools
from muster.volumes.btrfs.store import Store
from muster.volumes.files import Volume
from muster.volumes.links import outside
from muster.volumes.manifest import Manifest
from muster.volumes.messages import Begin, reason
from muster.volumes.scrub import SLICE_S
from muster_protocol.errors import LocalError

_NESTED_INODE: Final = 2
"""A snapshot shows a nested subvolume as an empty folder with this number. A stream omits it."""


class _Order(msgspec.Struct, frozen=True):
    directories: list[str]
    declared: list[str]
    begin: Begin
    bytes_per_s: float
    findings: str


class Findings(msgspec.Struct, frozen=True):
    """`damage`: a file that cannot be read. `outside`: as in `Report`."""

    damage: str = ""
    outside: str = ""
    owners: owners.Owners = ()


class Reading:
    """One host's side of a verification. Errors of all methods: LocalError, OSError."""

    def __init__(self, store: Store, uuid: str, begin: Begin, bytes_per_s: float) -> None:
        """`bytes_per_s`: 0 means no limit."""
        with contextlib.ExitStack() as stack:
            with store.edited() as catalog:
                if (snapshot := catalog.find(uuid)) is None:
                    raise LocalError("the snapshot to verify was deleted")
                path = stack.enter_context(store.reading(snapshot))
            self.snapshot = snapshot
            self.listing = stack.enter_context(tempfile.TemporaryFile(dir=f"{store.folder}/."))
            self._findings = stack.enter_context(os.fdopen(memfd_create("findings"), "rb"))
            order = _Order(
                list(map(str, store.directories(path))),
                list(map(str, store.metadata.directories)),
                msgspec.structs.replace(begin, key=b""),  # all users can see arguments
                bytes_per_s,
                f"/proc/{os.getpid()}/fd/{self._findings.fileno()}",
            )
            argv = sys.executable, "-Im", __name__, msgspec.json.encode(order).decode()
            self._child = stack.enter_context(tools.started(*argv, stdout=self.listing.fileno()))
            self._stack = stack.pop_all()

    def close(self) -> None:
        self._stack.close()

    def is_done(self) -> bool:
        return self._child.process.poll() is not None

    def findings(self) -> Findings:
        """Wait for the end, and rewind `listing`."""
        if failure := self._child.wait():
            raise LocalError(f"cannot verify a snapshot: {failure}")
        self.listing.seek(0)
        return msgspec.json.decode(self._findings.read(), type=Findings)


def first_difference(mine: IO[bytes], theirs: Iterator[bytes]) -> bytes | None:
    """The first path at which two listings differ. This consumes all lines of `theirs`."""
    differing = b""
    for line in theirs:
        if (own := mine.readline()) != line:
            differing = differing or own or line
    differing = differing or mine.readline()
    return differing[:-1].partition(b" ")[2].replace(b"\0", b"\n") if differing else None


def _read(order: _Order, output: IO[bytes]) -> Findings:
    declared = Volume(*map(Path, order.declared))
    ids = set[tuple[int, int]]()
    links: list[bytes] = []
    nested = set[bytes]()
    current = b"."

    def note(path: bytes, status: os.stat_result) -> None:
        nonlocal current
        current = path
        ids.add((status.st_uid, status.st_gid))
        if status.st_ino == _NESTED_INODE:
            nested.add(path)
        if stat.S_ISLNK(status.st_mode):
            links.append(declared.host_path(path))

    # A directory that was added to the volume later is missing from older snapshots.
    directories = [each for each in map(Path, order.directories) if each.exists()]
    manifest = Manifest(directories, is_numeric=True, from_disk=True, on_path=note)
    steps = manifest.steps(is_live=False)
    due = time.monotonic()
    while True:
        try:
            count = next(steps, None)
        except OSError as error:
            return Findings(f"{declared.display_path(current)} cannot be read ({error.strerror})")
        if count is None:
            break
        for path, entry in manifest.entries.items():
            if path not in nested:
                output.write(b"%b %b\n" % (entry.hex().encode(), path.replace(b"\n", b"\0")))
        manifest.entries.clear()
        manifest.contents.clear()
        due += count / order.bytes_per_s if order.bytes_per_s else 0.0
        if (ahead_s := due - time.monotonic()) > SLICE_S:
            time.sleep(ahead_s)  # this limits the rate
    output.flush()
    link = outside(list(map(Path, order.declared)), links, order.begin)
    return Findings("", link, () if order.begin.is_numeric else owners.named(ids))


def main(argument: str) -> None:
    os.setpriority(os.PRIO_PROCESS, 0, 19)  # programs and snapshots come first
    order = msgspec.json.decode(argument, type=_Order)
    try:
        Path(order.findings).write_bytes(msgspec.json.encode(_read(order, sys.stdout.buffer)))
    except OSError as error:
        sys.exit(reason(error))


if __name__ == "__main__":
    main(*sys.argv[1:])
