"""Sends snapshots of one volume to one host, and verifies that replica: see `messages`.

**The final snapshot** arrives with the number `LIVE - 1`. Then both hosts compute the manifest.
Only if the two are equal do they seal their volumes, and the replica gets `LIVE`, without which no
planned move starts the program there. After a difference, the sender forgets what it knows of the
replica, repairs it once, and counts that. Metadata that still differ are a warning: hosts may
differ in users and file systems, and that must not refuse a move for ever.

**A pre-copy** prepares the move of a volume that is too large for a snapshot: see `precopy`. If the
receiver has no space for it, or is of an older release, the records are only the beginning of the
next snapshot. They then wait in its journal, and are applied while the program is down.

**A scrub** compares manifests while the program runs. Both hosts then read the files that differ
again. The replica was damaged if such a file is not as it was sent. A change was missed if the file
has changed under its stamp. The next snapshot repairs both.
"""

from __future__ import annotations

import itertools
import select
import time
from collections.abc import Callable, Sequence
from typing import Final

from msgspec.structs import replace

from muster.base.process_tree import Source
from muster.volumes import channel as wire
from muster.volumes import snapshot
from muster.volumes.channel import Channel, End, Offer
from muster.volumes.files import UNWRITABLE, Volume
from muster.volumes.links import outside
from muster.volumes.manifest import ENTRY_COST_BYTES, Contents, Manifest, difference, unmapped
from muster.volumes.messages import (
    HEARTBEAT_INTERVAL_S,
    Begin,
    Report,
    TakeSnapshot,
    next_order,
    reason,
    source_of,
)
from muster.volumes.metadata import VolumeMetadata
from muster.volumes.replica import replay_journal
from muster.volumes.reservation import PATH_BYTES
from muster.volumes.scrub import Scrub
from muster.volumes.seal import Seal
from muster.volumes.snapshot import CONVERT, OverLimit, Snapshots, trusted_stamps
from muster_protocol.errors import LocalError, Refused, RemoteError, UsageError
from muster_protocol.programs.exchange import FinalStep
from muster_protocol.programs.reasons import Code
from muster_protocol.programs.records import LIVE, NO_MARK, VolumeVersion

FIRST_SCRUB_DELAY_S: Final = 60.0
"""The first scrub of a connection begins after this time, when the program has started up."""

PRECOPY_PASSES: Final = 2
"""The second pass catches up with the changes that were made during the long first one."""

REFUSAL_TIMEOUT_S: Final = 0.5
"""How long to listen after a pre-copy into a journal. A later refusal fails the final snapshot."""

_END_OF_PASS: Final = End(NO_MARK, 0.0, is_precopy=True)


class Sender:
    """One connection. Errors of all methods: RemoteError, OSError."""

    def __init__(
        self,
        metadata: VolumeMetadata,
        channel: Channel,
        begin: Begin,
        on_report: Callable[[Report], None],
    ) -> None:
        self._metadata = metadata
        self._channel = channel
        self._begin = begin
        self._on_report = on_report
        self._volume = Volume(*metadata.directories, is_numeric=begin.is_numeric)
        self._snapshots = Snapshots(self._volume, channel.put, self._heartbeat)
        self._latest = Report(is_busy=True)
        self._reported_at = time.monotonic()
        self._verifies = False
        """Whether the receiver's release can."""
        self._takes_precopy = False
        """Whether it knows `Precopy`."""
        self._read_ahead: Contents = {}
        self._is_in_turn = False
        """Whether a snapshot was aborted. The receiver takes no request before the next one."""
        self._scrub: Scrub | None = None
        self._last_scrub: Scrub | None = None
        self._scrub_at = time.monotonic() + min(FIRST_SCRUB_DELAY_S, begin.scrub_every_s)

    def run(self, orders: int) -> None:
        begin = self._begin
        channel = self._channel
        try:
            self._check_not_hidden()
        except UsageError as error:  # end now, or the open folder keeps the wrong disk mounted
            self._on_report(Report(why_not=reason(error), is_lasting=True))
            return
        local = self._metadata.inspect(on_progress=self._heartbeat)
        if begin.hands_over:
            self._check_seal(local)
        self._snapshots.left_bytes = local.size_bytes
        channel.put(Offer.of(begin, local))
        self._snapshots.reset_index(channel.turn(self._heartbeat))
        self._verifies = channel.end.verifies
        self._takes_precopy = channel.end.takes_precopy
        end = channel.end
        # To the worker, `LIVE` is the acknowledgement of the final snapshot.
        mark = VolumeVersion(end.mark.term, min(end.mark.number, LIVE - 1))
        self._latest = Report(mark, end.wall)
        self._report()
        while order := self._next_order(orders):
            try:
                if order.number == LIVE:
                    self._finish()
                elif begin.copies_replica:
                    self._copy_replica()
                else:
                    self._snapshot_or_precopy(order)
            except (UsageError, OSError) as error:
                if not isinstance(error, OverLimit):
                    self._reset_progress()
                self._on_report(replace(self._latest, why_not=reason(error), is_lasting=True))

    def _check_seal(self, local: Report) -> None:
        """Damage must not replace another host's files as an edit would. Errors: UsageError."""
        if local.mark != self._begin.sent_mark:
            raise UsageError("the volume has changed since the move began")
        seal = self._metadata.seal()
        if (
            seal
            and seal.edits == local.edits
            and not seal.holds(self._metadata.directories, self._heartbeat)
        ):
            reason = (
                f"{self._metadata.directory} has changed without a time stamp, so it may be damaged"
            )
            raise UsageError(f"{reason}: check that disk, and choose a host with muster data use")

    def refused(self, error: Refused) -> None:
        """The receiver has ended the connection."""
        self._reset_progress()
        if error.reason == Code.REPLICA_CHANGED:  # the next connection repairs it
            self._count_repair(str(error))
        is_lasting = error.reason not in (Code.REPLICA_CHANGED, Code.OTHER_DIRECTORIES)
        report = replace(self._latest, why_not=str(error), is_lasting=is_lasting, is_remote=True)
        self._on_report(report)

    def _next_order(self, orders: int) -> TakeSnapshot | None:
        """Scrub until the worker wants a snapshot. None: it or the connection has ended."""
        inputs = [orders, self._channel.socket.fileno()]
        while True:
            if self._scrub is not None:
                self._scrub.run_until_readable(inputs)
            if inputs[1] not in select.select(inputs, [], [])[0]:
                break
            if not self._channel.read_heartbeat():
                return None
        return next_order(orders)

    # --- reports ------------------------------------------------------------------------------

    def _report(self, pause_s: float = 0.0) -> None:
        latest = self._latest
        shows_progress = latest.mark == NO_MARK or latest.is_over_limit or latest.final_step
        missing = self._snapshots.left_bytes if shows_progress else 0
        size = self._snapshots.size_bytes
        self._reported_at = time.monotonic()
        self._on_report(
            replace(self._latest, size_bytes=size, pause_s=pause_s, missing_bytes=missing)
        )

    def _reset_progress(self) -> None:
        self._latest = replace(
            self._latest, is_over_limit=False, is_precopied=False, final_step=None
        )

    def _heartbeat(self) -> None:
        if time.monotonic() - self._reported_at > HEARTBEAT_INTERVAL_S:
            self._report()

    def _confirm(self, pause_s: float = 0.0) -> None:
        """Report the newest snapshot that the receiver has acknowledged."""
        end = self._channel.end
        self._latest = replace(self._latest, mark=end.mark, wall=end.wall)
        self._reset_progress()
        self._report(pause_s)

    def _count_repair(self, what: str) -> None:
        self._latest = replace(self._latest, repairs=self._latest.repairs + 1, repaired=what)

    def _describe_paths(self, paths: Sequence[bytes]) -> str:
        first = self._volume.display_path(paths[0])
        return f"{first} and {len(paths) - 1:,} more" if len(paths) > 1 else first

    # --- snapshots ----------------------------------------------------------------------------

    def _request(self, message: wire.Request | End) -> None:
        """Send this, and wait for a reply without records."""
        self._channel.put(message)
        self._await_reply()

    def _await_reply(self) -> None:
        for _ in self._channel.turn(self._heartbeat):
            pass

    def _send(self, mark: VolumeVersion, source: str | int = "") -> float:
        """Send a snapshot. Returns its pause. Errors: also UsageError."""
        self._check_not_hidden()
        self._is_in_turn = True
        wall, pause_s = self._snapshots.take(source_of(source), self._metadata.paths)
        self._check_not_hidden()
        self._request(End(mark, wall, self._snapshots.size_bytes))
        self._is_in_turn = False
        return pause_s

    def _check_not_hidden(self) -> None:
        """Other files must not replace the replica. Errors: UsageError."""
        begin = self._begin
        try:
            self._metadata.check_not_hidden(
                NO_MARK if begin.hands_over else VolumeVersion(begin.term, 0)
            )
        except LocalError as error:
            raise UsageError(str(error)) from error

    def _snapshot_or_precopy(self, order: TakeSnapshot) -> None:
        """Errors: also UsageError. OverLimit is raised even after a successful pre-copy."""
        if not order.precopy:  # the move was cancelled, and a later one has to catch up
            self._latest = replace(self._latest, is_precopied=False)
            self._read_ahead = {}
        try:
            self._snapshot(order)
        except OverLimit:
            size = self._snapshots.size_bytes
            self._latest = replace(self._latest, is_over_limit=True, size_bytes=size)
            if order.precopy and order.processes and not self._latest.is_precopied:
                self._precopy(order.processes)
                self._latest = replace(self._latest, is_precopied=True)
            raise

    def _precopy(self, source: Source) -> None:
        """The turn is open before and afterwards, so that no scrub meets the pre-copy."""
        snapshots = self._snapshots
        is_taken = self._takes_precopy
        if is_taken:
            self._request(_END_OF_PASS)
            self._channel.put(wire.Precopy(snapshots.size_bytes + snapshots.files * PATH_BYTES))
            snapshots.reset_index(self._channel.turn(self._heartbeat))
            is_taken = self._channel.end.takes_precopy
        for _ in range(PRECOPY_PASSES):
            snapshots.precopy(source)
            if is_taken:
                self._request(_END_OF_PASS)
                self._verify_ahead(source)
        if not is_taken:
            self._check_receiver()

    def _verify_ahead(self, source: Source) -> None:
        manifest = Manifest(
            self._metadata.directories,
            is_numeric=self._begin.is_numeric,
            reuse=self._read_ahead,
            keeps=trusted_stamps(self._volume, self._metadata.paths, source),
        )
        self._channel.put(wire.ReadAhead())
        self._read_ahead = self._read_beside_receiver(manifest, is_live=True).contents

    def _check_receiver(self) -> None:
        """Do not let the program stop for a host that has refused the pre-copy. Errors: Refused."""
        if self._verifies:
            self._channel.put(wire.Entries())  # this flushes the records
        while select.select([self._channel.socket], [], [], REFUSAL_TIMEOUT_S)[0]:
            if not self._channel.read_heartbeat():
                raise RemoteError("closed", "the other host closed the connection")

    def _snapshot(self, order: TakeSnapshot) -> None:
        """Send a snapshot of the running program, with the repairs of a scrub that has ended."""
        mark = VolumeVersion(self._begin.term, order.number)
        snapshots = self._snapshots
        if order.verify and self._verifies:
            if self._is_in_turn or self._channel.end.mark.term != mark.term:
                self._send(mark, order.source)
            self._begin_scrub()
        is_scrubbed = self._scrub is not None and (self._scrub.is_done or order.verify)
        is_scrubbed &= not self._is_in_turn
        if is_scrubbed:
            self._end_scrub()
        pause_s = self._send(mark, order.source)
        if snapshots.missed:
            what = self._describe_paths(snapshots.missed)
            self._count_repair(f"on the program's host, {what} had changed without a time stamp")
            snapshots.missed.clear()
        if is_scrubbed:
            self._latest = replace(self._latest, verified=time.time())
        if self._verifies and self._scrub is None and time.monotonic() >= self._scrub_at:
            self._begin_scrub()
        link = outside(self._metadata.directories, snapshots.links(), self._begin)
        self._latest = replace(self._latest, warning=self._files_warning(), outside=link)
        self._confirm(pause_s)

    def _copy_replica(self) -> None:
        """Pass on the snapshot that this host has received, with its own version and time. Errors:
        also UsageError."""
        with self._metadata.locked():  # no further snapshot may arrive meanwhile
            replay_journal(self._metadata, self._heartbeat)
            state = self._metadata.read()
            if state.mark != self._begin.base:
                raise UsageError("the replica has changed since the copy began")
            self._snapshots.take(None, self._metadata.paths)
            self._request(End(state.mark, state.wall, self._snapshots.size_bytes))
        self._confirm()

    def _files_warning(self) -> str:
        files = self._snapshots.files
        limit = snapshot.FILES_MAX
        if files < snapshot.FILES_WARNING_FRACTION * limit:
            return ""
        has = f"it has {files:,} files{self._snapshots.busiest_folder()}"
        fix = f"remove files, or {CONVERT}"
        return f"{has}; above {limit:,}, it is not replicated while it runs: {fix}"

    # --- scrubs -------------------------------------------------------------------------------

    def _begin_scrub(self) -> None:
        rate = self._begin.scrub_bytes_per_s
        self._request(wire.BeginScrub(rate))
        manifest = Manifest(self._metadata.directories, is_numeric=self._begin.is_numeric)
        self._scrub = Scrub(manifest, rate)

    def _end_scrub(self) -> None:
        """Compare the manifests, and let both hosts read again what differs."""
        scrub = self._scrub
        self._scrub = None
        assert scrub is not None
        self._scrub_at = time.monotonic() + self._begin.scrub_every_s
        self._channel.put(wire.EndScrub())
        scrub.finish(self._heartbeat)
        self._await_reply()
        self._last_scrub = scrub
        differing = difference(scrub.manifest.entries, self._channel.entries)
        scrub.manifest.entries.clear()
        suspects = frozenset((*differing.data, *differing.metadata))
        self._channel.put(wire.Describe(suspects))
        if damaged := self._snapshots.compare(self._channel.turn(self._heartbeat), suspects):
            self._count_repair(f"{self._describe_paths(damaged)} differed from what was sent")

    # --- the final snapshot -------------------------------------------------------------------

    def _finish(self) -> None:
        """Send the final snapshot. Errors: also UsageError if the replica stays different."""
        live = VolumeVersion(self._begin.term, LIVE)
        self._latest = replace(self._latest, verified=0.0, warning="", final_step=FinalStep.SEND)
        if not self._verifies:
            self._seal(self._manifest(may_reuse=True).read(self._heartbeat), verified=0.0)
            self._send(live)
            self._confirm()
            return
        if not self._is_in_turn:
            self._channel.put(wire.Last())
        for is_first in (True, False):
            self._send(VolumeVersion(live.term, LIVE - 1))
            self._channel.put(wire.Check(may_reuse=is_first))
            self._latest = replace(self._latest, final_step=FinalStep.VERIFY)
            manifest = self._read_beside_receiver(self._manifest(may_reuse=is_first), is_live=False)
            differing = difference(manifest.entries, self._channel.entries)
            if not is_first or not (differing.data or differing.metadata):
                break
            self._count_repair(
                f"{self._describe_paths(differing.data or differing.metadata)} differed at the end"
            )
            self._channel.put(wire.Describe())
            self._snapshots.reset_index(self._channel.turn(self._heartbeat))
        if differing.data:
            what = self._describe_paths(differing.data)
            raise UsageError(f"verification failed: {what} still differs after a repair")
        if differing.metadata:
            what = (
                f"the owner, mode, time or attributes of {self._describe_paths(differing.metadata)}"
            )
            self._latest = replace(self._latest, warning=f"the other host cannot store {what}")
        end = replace(self._channel.end, mark=live)
        seal = self._seal(manifest, verified=end.wall)
        self._request(wire.Agreed(end, seal.edits, is_original=self._begin.hands_over))
        if self._begin.hands_over:
            self._store(replace(seal, is_original=False))
        self._latest = replace(self._latest, verified=end.wall)
        self._confirm()

    def _manifest(self, *, may_reuse: bool) -> Manifest:
        reuse: Contents = {}
        if may_reuse:
            known = self._read_ahead or (self._last_scrub.reusable() if self._last_scrub else {})
            reuse = unmapped(known, self._snapshots.mapped)
        return Manifest(self._metadata.directories, is_numeric=self._begin.is_numeric, reuse=reuse)

    def _read_beside_receiver(self, manifest: Manifest, *, is_live: bool) -> Manifest:
        snapshots = self._snapshots
        total = snapshots.size_bytes + snapshots.files * ENTRY_COST_BYTES
        try:
            for done in itertools.accumulate(manifest.steps(is_live=is_live)):
                snapshots.left_bytes = snapshots.size_bytes * max(0, total - done) // total
                self._heartbeat()
            return manifest
        finally:
            snapshots.left_bytes = 0
            self._await_reply()

    def _seal(self, manifest: Manifest, *, verified: float) -> Seal:
        """Seal this host's volume."""
        previous = self._metadata.seal()
        digest = manifest.digest()
        edits = 0
        if previous is not None:
            edits = previous.edits if previous.digest == digest else previous.edits + 1
        seal = Seal(
            mark=VolumeVersion(self._begin.term, LIVE),
            digest=digest,
            stamps=manifest.stamps,
            is_numeric=manifest.is_numeric,
            is_original=previous is None or previous.is_original,
            edits=edits,
            verified=verified,
        )
        self._store(seal)
        return seal

    def _store(self, seal: Seal) -> None:
        try:
            self._metadata.write_seal(seal)
        except OSError as error:
            if error.errno not in UNWRITABLE:
                raise
            reason = "its last host could not write a seal, so edits there are only kept aside"
            self._latest = replace(self._latest, warning=reason)
