"""Takes the snapshots of a volume from another host.

Another member may send only what this host's administrator accepts: files of certain users, within
this one volume.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import stat
import time
from collections.abc import Callable, Collection, Container, Iterable, Iterator, Sequence
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from muster.base.files import NO_SPACE
from muster.base.mounts import mounts
from muster.volumes import channel as wire
from muster.volumes import foreign, precopy, replica
from muster.volumes.channel import Channel, End, Record
from muster.volumes.files import TOP, Volume, acl_value
from muster.volumes.manifest import Contents, Manifest
from muster.volumes.messages import HEARTBEAT_INTERVAL_S, Report, printable, reason
from muster.volumes.metadata import VolumeMetadata, VolumeState
from muster.volumes.replica import check_is_newer, owner_of, replay_journal, store_snapshot, write
from muster.volumes.scrub import Scrub
from muster.volumes.seal import Seal
from muster.volumes.snapshot import set_priority, trusted_stamps
from muster_protocol.errors import LocalError, RemoteError, StorageCorrupt, UsageError
from muster_protocol.programs.reasons import Code, TaggedError, cause_of, reason_of
from muster_protocol.programs.records import LIVE
from muster_protocol.programs.wording import say
from muster_protocol.volumes.start_rules import arrival

ENTRIES_MAX: Final = 5_000
"""Entries of a manifest in one message."""


class Receiver:
    """One connection. Errors of all methods: MusterError, OSError. The replica stays consistent."""

    def __init__(
        self,
        metadata: VolumeMetadata,
        channel: Channel,
        offer: wire.Offer,
        users: Collection[str],
        on_report: Callable[[Report], None],
    ) -> None:
        self._metadata = metadata
        self._channel = channel
        self._users = users
        self._on_report = on_report
        self._offer = offer
        self._volume = Volume(*metadata.directories, is_numeric=self._offer.is_numeric)
        self.turn: Iterator[Record] = iter(())
        """The unread records of the sender's turn."""
        self._latest = Report()
        self._heartbeat_at = time.monotonic()
        self._last_ctime: int | None = None
        """The newest ctime after the last snapshot. None after the final one: a check follows."""
        self._scrub: Scrub | None = None
        self._checked: Manifest | None = None
        """The manifest since the last snapshot."""
        self._precopy: Sequence[Path] = ()
        """The directories of a pre-copy that is under way."""
        self._read_ahead: Contents = {}
        self._foreign = dict[bytes, os.stat_result]()
        self._doomed = set[bytes]()
        """The foreign paths that the next snapshot destroys."""

    def run(self) -> None:
        precopy.discard_locked(self._metadata, self._heartbeat)
        self._check_no_mounts()
        self._admit()
        self._last_ctime = self._last_change()[0]
        self._report(self._metadata.inspect(on_progress=self._heartbeat))
        for record in self._volume.describe(holes=not self._offer.verifies):
            self._put(record)
        state = self._metadata.read()
        is_new = self._offer.verifies
        self._channel.put(End(state.mark, self._latest.wall, verifies=is_new, takes_precopy=is_new))
        while self._wait():
            request = self._channel.request()
            self._heartbeat_at = time.monotonic()
            if request is None:
                with self._refusing_at_once():
                    self._take_snapshot(is_last=False)
            elif isinstance(request, wire.Last):
                self._take_snapshot(is_last=True)
            else:
                self._handle(request)
                self._reply()

    def _reply(self) -> None:
        latest = self._latest
        self._channel.put(End(latest.mark, latest.wall, takes_precopy=bool(self._precopy)))

    @contextlib.contextmanager
    def _refusing_at_once(self) -> Iterator[None]:
        """After a pre-copy, the sender's turn ends only when the program is down already."""
        try:
            yield
        except (LocalError, OSError) as error:
            with contextlib.suppress(RemoteError):  # the first error says more
                self._channel.put(wire.Refused(reason(error), cause_of(reason_of(error))))
            raise

    def _wait(self) -> bool:
        """Scrub until the sender sends something. False if it has closed the connection."""
        if self._scrub is not None:
            self._scrub.run_until_readable([self._channel.socket.fileno()])
        return self._channel.has_more()

    def _report(self, report: Report) -> None:
        self._latest = report
        self._on_report(report)

    def _heartbeat(self) -> None:
        """A sender whose program has ended gives up on an unresponsive host."""
        if self._offer.verifies and time.monotonic() - self._heartbeat_at > HEARTBEAT_INTERVAL_S:
            self._heartbeat_at = time.monotonic()
            self._channel.put(wire.Entries())

    def _put(self, record: Record) -> None:
        self._channel.put(record)
        self._heartbeat()

    # --- snapshots ----------------------------------------------------------------------------

    def _admit(self) -> None:
        """Prepare for snapshots of this term. Errors: LocalError if the rules do not allow them."""
        metadata = self._metadata
        offer = self._offer
        try:
            if (metadata.path / "journal").exists():  # afterwards, no path would look foreign
                found = foreign.find(metadata, self._heartbeat)
                files = {path for path, each in found.items() if not stat.S_ISDIR(each.st_mode)}
                files -= replica.journal_paths(metadata, self._heartbeat)
                foreign.keep(metadata, files, self._heartbeat)
            replay_journal(metadata, self._heartbeat)
        except (OSError, RemoteError, StorageCorrupt) as error:
            if isinstance(error, OSError) and error.errno in NO_SPACE:
                raise
            # Somebody has changed the replica. It is incomplete until the sender has repaired it.
            metadata.write(VolumeState(is_complete=False))
            (metadata.path / "journal").unlink()
        present = metadata.present()
        verdict = arrival(present.mark if present else None, offer.term, offer.lost)
        if verdict == "refuse":
            raise LocalError(f"{metadata.directory} has the data of a later start")
        if present is not None and verdict == "take" and self._may_overwrite(present):
            if metadata.seal() is None:  # otherwise, the seal has shown that nothing is foreign
                self._foreign = foreign.find(metadata, self._heartbeat)
            self._allow_writes()
            return
        free_bytes = metadata.free_bytes()
        if not present:  # the files of an incomplete replica are reused
            free_bytes += metadata.inspect(on_progress=self._heartbeat).size_bytes
        if offer.size_bytes > free_bytes:
            needed_mb = offer.size_bytes // 10**6
            free_mb = free_bytes // 10**6
            raise LocalError(
                f"a replica needs {needed_mb:,} MB, and this host has {free_mb:,} MB free"
            )
        if present:
            metadata.set_aside()
        metadata.write(VolumeState(is_complete=False))
        for directory in metadata.directories:
            directory.mkdir(mode=0o700, exist_ok=True)

    def _check_no_mounts(self) -> None:
        """A bind mount has the device of the replica, but its files belong to somebody else, and a
        snapshot would delete them. Errors: LocalError."""
        if self._metadata.is_hidden():  # the next connection examines that disk
            raise TaggedError(say(Code.REPLICA_CHANGED, path=self._volume.display_path(TOP)))
        below = tuple(f"{os.path.realpath(each)}/" for each in self._metadata.directories)
        for path in (each.path for each in mounts() if each.path.startswith(below)):
            name = printable(os.fsencode(path))
            raise LocalError(f"{name} is a mount point in the replica: unmount it there")

    def _may_overwrite(self, present: VolumeState) -> bool:
        """Whether this volume has nothing that its version does not stand for."""
        if present.more != self._metadata.more:
            return False
        seal = self._metadata.seal()
        base = self._offer.base
        if seal is None:  # an older release has sent its final snapshot, or the disk was full
            is_final = present.has_run and base.mark == present.mark and base.wall
            return not is_final or self._last_change()[0] <= base.wall * 10**9
        if base.lacks(seal.mark, seal.edits):
            return False
        is_edited = base.mark == seal.mark and base.edits > seal.edits
        if (
            is_edited
            and 2 * self._offer.size_bytes
            < self._metadata.inspect(on_progress=self._heartbeat).size_bytes
        ):
            return False  # somebody has deleted most of the original, perhaps by mistake
        return seal.holds(self._metadata.directories, self._heartbeat)

    def _allow_writes(self) -> None:
        """Without root, a snapshot needs the right to write what the program has left read-only."""
        if os.geteuid() == 0:
            return
        for path, status, _ in self._volume.walk():
            if not stat.S_ISLNK(status.st_mode) and ~status.st_mode & 0o600:
                os.chmod(self._volume.host_path(path), status.st_mode | 0o600)  # noqa: PTH101 (bytes)

    def _take_snapshot(self, *, is_last: bool) -> None:
        metadata = self._metadata
        channel = self._channel
        self.turn = channel.turn()
        self._checked = None
        if is_last:
            set_priority(is_awaited=True)
        self._check_no_mounts()
        if self._last_ctime is not None:
            changed, path = self._last_change()
            if changed != self._last_ctime:
                raise TaggedError(say(Code.REPLICA_CHANGED, path=self._volume.display_path(path)))
        records = self._accepted(self.turn)
        in_place = self._precopy or (() if metadata.read().is_complete else metadata.directories)
        if in_place:
            write(in_place[0], records, in_place[1:], self._heartbeat)
        else:
            store_snapshot(metadata, records, lambda: channel.end, self._heartbeat)
        end = channel.end
        if end.is_precopy:
            self._reply()
            return
        self._check_no_mounts()  # the transfer may have taken long
        self._foreign, self._doomed = {}, set()
        is_final = end.mark.number >= LIVE - 1
        if is_final:  # an export may hold the files
            self._on_report(replace(self._latest, is_awaited=True))
            set_priority(is_awaited=True)  # no `Last` comes after a pre-copy
        state = VolumeState(mark=end.mark, wall=end.wall)
        if in_place == metadata.directories:
            metadata.write(state)
        elif in_place:
            check_is_newer(metadata, end)
            precopy.swap(metadata, in_place, state)
        channel.put(end)
        replay_journal(metadata, self._heartbeat)
        if self._precopy and not is_final:  # the volume is within the limits again
            self._read_ahead = {}
            precopy.discard_locked(metadata, self._heartbeat)
        self._precopy = ()
        self._last_ctime = None if is_final else self._last_change()[0]
        report = Report(end.mark, end.wall, True, end.size_bytes, aside=metadata.aside())
        self._report(replace(report, verified=0.0 if is_final else self._latest.verified))

    def _last_change(self) -> tuple[int, bytes]:
        """The newest change of any file or name, with its path. Nobody can set this time."""
        newest = 0, b""
        for path, status, _ in self._volume.walk():
            newest = max(newest, (status.st_ctime_ns, path))
            self._heartbeat()
        return newest

    def _accepted(self, records: Iterable[Record]) -> Iterator[Record]:
        """The same records. After the last one, the foreign files that they destroy are kept
        aside. Errors: LocalError if this host does not take one."""
        for record in records:
            old = self._foreign.get(record.path)
            has_old_size = old and isinstance(record, wire.File) and record.size == old.st_size
            if old and not (has_old_size or isinstance(record, wire.Directory)):
                self._doomed.add(record.path)
            if os.geteuid() == 0 and (meta := getattr(record, "meta", None)):
                # Packages leave the top directory to root.
                is_top = record.path in self._volume.tops and meta.user == "root"
                if self._users and meta.user not in self._users and not is_top:
                    path = self._volume.display_path(record.path)
                    first_user = next(iter(self._users))
                    reason = f"the other host takes no files of user {meta.user}, who owns {path}"
                    fix = f"chown it to {first_user} where the program runs"
                    raise LocalError(f"{reason}: {fix}, or add {meta.user} to [worker] users")
                try:
                    owner_of(meta)
                    for entries in meta.acls.values():
                        acl_value(entries)
                except UsageError as error:
                    path = self._volume.display_path(record.path)
                    reason = str(error).replace("this host", "the other host")
                    raise LocalError(f"{reason}, which {path} needs: create it") from error
            yield record
        foreign.keep(self._metadata, self._doomed, self._heartbeat)

    # --- requests -----------------------------------------------------------------------------

    def _handle(self, request: wire.Request) -> None:
        directories = self._metadata.directories
        is_numeric = self._offer.is_numeric
        match request:
            case wire.BeginScrub(bytes_per_s=rate) if rate > 0:
                manifest = Manifest(directories, is_numeric=is_numeric, from_disk=True)
                self._scrub = Scrub(manifest, rate)
            case wire.EndScrub() if self._scrub is not None:
                self._scrub.finish(self._heartbeat)
                self._send_entries(self._scrub.manifest)
                self._scrub.manifest.entries.clear()
            case wire.Check(may_reuse=may_reuse):
                known = self._read_ahead or (self._scrub.reusable() if self._scrub else {})
                reuse = known if may_reuse else {}
                self._checked = Manifest(directories, is_numeric=is_numeric, reuse=reuse)
                self._send_entries(self._checked.read(self._heartbeat))
            case wire.Precopy(size_bytes=size_bytes):
                self._begin_precopy(size_bytes)
            case wire.ReadAhead() if self._precopy:
                keeps = trusted_stamps(self._volume, self._metadata.paths, None)
                manifest = Manifest(
                    self._precopy, is_numeric=is_numeric, reuse=self._read_ahead, keeps=keeps
                )
                self._read_ahead = manifest.read(self._heartbeat).contents
            case wire.Describe(paths=paths):
                self._describe(paths)
            case wire.Agreed(end=end) if self._checked and end.mark >= self._latest.mark:
                self._seal(request, self._checked)
            case _:
                raise RemoteError("garbage", "the other host sent a request out of turn")

    def _begin_precopy(self, size_bytes: int) -> None:
        """Describe the files to which the next records apply."""
        metadata = self._metadata
        if not metadata.read().is_complete:
            self._precopy = metadata.directories
        elif not self._precopy:  # otherwise, a move was cancelled, and this one catches up
            needed_bytes = max(size_bytes, self._latest.size_bytes)
            self._precopy = precopy.copy_replica(metadata, needed_bytes, self._heartbeat)
        if self._precopy:  # the final check finds an edit, without this scan during the downtime
            self._last_ctime = None
        directories = self._precopy or metadata.directories
        for record in Volume(*directories, is_numeric=self._offer.is_numeric).describe():
            self._put(record)

    def _send_entries(self, manifest: Manifest) -> None:
        entries = iter(manifest.entries.items())
        while part := dict(itertools.islice(entries, ENTRIES_MAX)):
            self._channel.put(wire.Entries(part))

    def _describe(self, paths: Container[bytes] | None) -> None:
        """Describe the replica again. If somebody has changed it, all files are read."""
        self._foreign = foreign.find(self._metadata, self._heartbeat)
        before = self._last_ctime
        if before is not None:
            self._last_ctime = self._last_change()[0]
        if paths is not None and self._last_ctime != before:
            paths = {path for path, _, _ in self._volume.walk()}
        for record in self._volume.describe(paths):
            self._put(record)

    def _seal(self, agreed: wire.Agreed, manifest: Manifest) -> None:
        end = agreed.end
        seal = Seal(
            mark=end.mark,
            digest=manifest.digest(),
            stamps=manifest.stamps,
            is_numeric=manifest.is_numeric,
            is_original=agreed.is_original,
            edits=agreed.edits,
            verified=end.wall,
        )
        self._metadata.write_seal(seal)
        self._metadata.write(VolumeState(mark=end.mark, wall=0.0 if seal.is_original else end.wall))
        report = replace(self._latest, mark=end.mark, verified=seal.verified)
        self._report(replace(report, edits=seal.edits, is_original=seal.is_original))
