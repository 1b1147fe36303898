"""Takes the snapshots of a volume from another host, with `btrfs receive`.

The order protects against power cuts: sync, record the snapshot, acknowledge it, and only then
delete its parent.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import subprocess
import time
from collections.abc import Callable

from msgspec.structs import replace

from muster.volumes.btrfs import changes, subvolumes, tools, wire
from muster.volumes.btrfs.catalog import Catalog, Snapshot
from muster.volumes.btrfs.owners import Owners, why_unequal
from muster.volumes.btrfs.store import AWAITED_NICE, Store, new_id, priority
from muster.volumes.btrfs.upkeep import GROW, PRUNING_FRACTION, Upkeep
from muster.volumes.btrfs.verification import Reading
from muster.volumes.channel import Channel, Offer
from muster.volumes.messages import HEARTBEAT_INTERVAL_S, Begin, Report
from muster.volumes.metadata import VolumeMetadata, VolumeState
from muster.volumes.progress import with_progress
from muster_protocol.errors import LocalError, RemoteError
from muster_protocol.programs.records import LIVE
from muster_protocol.volumes.start_rules import arrival


class Receiver:
    """One connection. Errors of all methods: MusterError, OSError. The replica stays consistent."""

    def __init__(
        self, store: Store, channel: Channel, begin: Begin, on_report: Callable[[Report], None]
    ) -> None:
        self._store = store
        self._channel = channel
        self._begin = begin
        self._on_report = on_report
        self._upkeep = Upkeep(store, begin)
        self._reading: Reading | None = None
        self._is_damaged = False
        """Whether that reading has met a file that cannot be read."""
        self._owners: Owners = ()
        """Those of all files, from the last verification."""

    def close(self) -> None:
        self._end_reading()
        self._upkeep.close()

    def run(self, offer: Offer) -> None:
        """Returns when the sender closes the connection."""
        with_progress(lambda: self._admit(offer), self._heartbeat)
        self._report()
        self._reply()
        while self._channel.has_more():
            match request := self._channel.get(wire.REQUESTS):
                case wire.Stream():
                    with priority(AWAITED_NICE if request.is_awaited else 0):
                        self._reply(self._receive(request))
                case wire.Commit():
                    self._commit(request)
                case wire.Verify(uuid=uuid, bytes_per_s=rate):
                    self._end_reading()
                    self._reading = Reading(self._store, uuid, self._begin, rate)
                    self._reply()
                case wire.Compare() if self._reading is not None:
                    self._send_listing(self._reading)
                case wire.Verdict() if self._reading is not None:
                    self._accept_verdict(request, self._reading)
                case _:
                    raise RemoteError("garbage", "the other host sent a request out of turn")

    def _heartbeat(self) -> None:
        self._channel.put(wire.Heartbeat())

    def _report(self) -> None:
        report = self._store.report(self._store.catalog())
        self._on_report(replace(report, pruned=self._upkeep.pruned))

    def _reply(self, failure: str = "") -> None:
        catalog = self._store.catalog()
        state = catalog.state or VolumeState()
        problem = self._upkeep.warning
        if self._upkeep.fault:
            problem = "its image has checksum or I/O errors: run muster data verify to repair it"
        holdings = wire.Holdings(
            host=catalog.host,
            uuids={each.uuid for each in catalog.snapshots},
            mark=state.mark,
            wall=state.wall,
            verified=catalog.verified,
            has_read=self._reading is not None and self._reading.is_done(),
            warning=f"on the replica's host, {problem}" if problem else why_unequal(self._owners),
            failure=failure,
        )
        self._channel.put(holdings)

    def _admit(self, offer: Offer) -> None:
        """Set the volume aside if it has anything that the sender's lacks."""
        store = self._store
        with store.edited() as catalog:
            store.discard_unrecorded(catalog)
            if catalog.state is None:
                return
            mark = catalog.state.mark
            verdict = arrival(mark, offer.term, offer.lost)
            if verdict == "refuse":
                raise LocalError(f"{store.metadata.directory} has the data of a later start")
            lacks_edits = offer.base.lacks(mark, catalog.edits)
            if verdict == "aside" or lacks_edits or not store.demote(catalog):
                store.set_aside(catalog)
            for directory in store.metadata.directories:  # this disk may have been mounted late
                if directory.exists() and any(directory.iterdir()):
                    VolumeMetadata(directory).retire()

    # --- snapshots ----------------------------------------------------------------------------

    def _receive(self, stream: wire.Stream) -> str:
        """Take one snapshot. Returns why that has failed, if a full copy could succeed."""
        store = self._store
        store.rules = stream.rules
        if reason := why_unequal(stream.owners):
            raise LocalError(reason)
        with contextlib.ExitStack() as stack:
            with store.edited() as catalog:
                parent = catalog.find(stream.parent)
                if parent is not None:
                    stack.enter_context(store.reading(parent))
                elif stream.parent:  # the next connection agrees on another one
                    raise RemoteError("closed", "the common snapshot was pruned")
                elif stream.may_discard:
                    self._discard_if_in_the_way(catalog, stream.size_bytes)
            stack.callback(self._discard_unrecorded)
            if parent is not None and not parent.is_received:
                # `btrfs receive` 6.2 finds the source of a reflink only among received snapshots.
                subvolumes.snapshot_as_received(store.path_of(parent), store.snapshots / new_id())
            if failure := self._apply(stream):
                is_full = self._upkeep.used_fraction() > PRUNING_FRACTION
                # Otherwise the image would grow to hold the full copy beside these remains.
                self._discard_unrecorded()
                with_progress(self._upkeep.await_free_space, self._heartbeat)
                if is_full and not (parent and self._fits_full_copy(stream)):
                    raise LocalError(self._why_full())
                return failure
            with_progress(lambda: subvolumes.sync(store.top), self._heartbeat)
            with store.edited() as catalog:
                lineage = parent.lineage if parent else new_id()
                catalog.snapshots.append(
                    replace(stream.snapshot, lineage=lineage, is_received=True)
                )
                catalog.verified = catalog.verified if parent else 0.0
        return ""

    def _apply(self, stream: wire.Stream) -> str:
        """Feed the stream to `btrfs receive`. Returns why it has failed; "" if it has not."""
        store = self._store
        argv = "btrfs", "--quiet", "receive", "--chroot", store.snapshots
        tend_at = 0.0
        is_second_copy = not stream.parent and any(
            (*store.catalog().snapshots, *store.top.glob("aside-*"))
        )
        make_space = store.image.for_second_copy(store.rules.size_bytes)
        with tools.started(*argv, stdin=subprocess.PIPE) as child:
            assert child.process.stdin is not None
            while isinstance(message := self._channel.get(wire.REQUESTS), wire.Chunk):
                if is_second_copy:
                    make_space(len(message.data))
                if time.monotonic() >= tend_at:
                    if child.process.poll() is None:
                        with_progress(self._upkeep.make_space, self._heartbeat)
                        self._upkeep.balancer.step(self._heartbeat)
                    self._heartbeat()
                    tend_at = time.monotonic() + HEARTBEAT_INTERVAL_S
                with contextlib.suppress(BrokenPipeError):  # its exit code says why
                    child.process.stdin.write(message.data)
            child.process.stdin.close()
            failure = with_progress(child.wait, self._heartbeat)
        failure = failure.removeprefix(f"Chroot to {store.snapshots} ")  # despite --quiet
        while isinstance(message, wire.Changes):
            failure = failure or self._why_differs(stream.snapshot, message)
            self._heartbeat()
            message = self._channel.get(wire.REQUESTS)
        if failure or message != wire.StreamEnd(is_complete=True):
            return failure or "the stream is incomplete"
        if subvolumes.info(store.path_of(stream.snapshot)).uuid != stream.snapshot.uuid:
            return "the stream has another snapshot than announced"
        return ""

    def _why_differs(self, snapshot: Snapshot, expected: wire.Changes) -> str:
        path = changes.first_difference(self._store.path_of(snapshot), expected.changes)
        return "" if path is None else f"{self._store.declared_path(path)} differed"

    def _fits_full_copy(self, stream: wire.Stream) -> bool:
        """A full copy can be smaller than an increment, which sends each new hole as zeros."""
        return stream.size_bytes <= PRUNING_FRACTION * shutil.disk_usage(self._store.top).free

    def _why_full(self) -> str:
        aside = min(self._store.top.glob("aside-*"), default=None)
        fix = f"delete {aside} there, which is kept aside, or {GROW}" if aside else GROW
        return f"the replica's image is full: {fix}"

    def _discard_unrecorded(self) -> None:
        with self._store.edited() as catalog:
            self._store.discard_unrecorded(catalog)

    def _discard_if_in_the_way(self, catalog: Catalog, size_bytes: int) -> None:
        store = self._store
        usage = shutil.disk_usage(store.top)
        if catalog.snapshots and size_bytes > PRUNING_FRACTION * usage.free:
            store.delete(catalog, catalog.snapshots)
            self._report()
            with_progress(self._upkeep.await_free_space, self._heartbeat)

    def _commit(self, commit: wire.Commit) -> None:
        store = self._store
        store.rules = commit.rules
        if reason := why_unequal(commit.owners):
            raise LocalError(reason)
        with store.edited() as catalog:
            head = catalog.find(commit.head)
            if head is None or catalog.has_live:
                raise RemoteError("closed", "the replica has changed during the transfer")
            if catalog.state is not None and commit.mark < catalog.state.mark:
                raise LocalError("this host has a newer snapshot already")
            head.is_final |= commit.mark.number == LIVE
            for each in catalog.snapshots:
                each.is_retained |= each.uuid in commit.retained
                each.occasions |= commit.occasions.get(each.uuid, {})
            catalog.task_digest = commit.task_digest
            catalog.state = VolumeState(commit.mark, commit.wall, more=store.metadata.more)
            catalog.head = head.uuid
            catalog.edits = commit.edits
            catalog.retained_wall = commit.retained_wall
            catalog.merge_pins(commit.pins)
            catalog.pins[commit.sender] = commit.pins[catalog.host]
            if commit.is_original:
                store.promote(catalog)
                store.bind()
        self._report()
        self._reply()
        with store.edited() as catalog:
            store.expire(catalog)
        self._upkeep.make_space()
        self._upkeep.balancer.step()
        self._upkeep.check()

    # --- verification -------------------------------------------------------------------------

    def _send_listing(self, reading: Reading) -> None:
        damage = reading.findings().damage
        self._is_damaged = bool(damage)
        while lines := reading.listing.readlines(wire.CHUNK_BYTES):
            self._channel.put(wire.Chunk(b"".join(lines)))
        self._reply(damage)

    def _accept_verdict(self, verdict: wire.Verdict, reading: Reading) -> None:
        store = self._store
        snapshot = reading.snapshot
        self._owners = verdict.owners
        with store.edited() as catalog:
            if verdict.is_equal is not None:
                catalog.verified = time.time() if verdict.is_equal else 0.0
            if verdict.is_equal is False and not (snapshot.is_received or self._is_damaged):
                # The program has written this one here, so it is the other host's that is wrong.
                aside = store.new_aside()
                subvolumes.snapshot(store.path_of(snapshot), aside, read_only=False)
                os.utime(aside, (snapshot.wall, snapshot.wall))
        self._end_reading()
        self._reply()

    def _end_reading(self) -> None:
        if self._reading is not None:
            self._reading.close()
            self._reading = None
