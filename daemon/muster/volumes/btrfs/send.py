"""Sends the snapshots of one volume to one host with `btrfs send`, and verifies that replica.

An increment counts only after both hosts have read its `changes`. They also read a whole snapshot
for verification, while further ones are sent. This happens after a full copy, regularly, on
request, and for the final snapshot of a move once the program runs again. A replica that differs is
repaired by a full copy, and so is one on which an increment fails.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import pwd
import select
import shutil
import subprocess
import time
from collections.abc import Callable, Iterator
from io import BytesIO

from msgspec.structs import replace

from muster.volumes.btrfs import changes, owners, tools, wire
from muster.volumes.btrfs.catalog import OUTDATED_AFTER_S, Catalog, Pin, Snapshot
from muster.volumes.btrfs.private_copy import private_copy
from muster.volumes.btrfs.store import AWAITED_NICE, Store, priority
from muster.volumes.btrfs.stream import with_reopened_files
from muster.volumes.btrfs.upkeep import has_disk_errors
from muster.volumes.btrfs.verification import Reading, first_difference
from muster.volumes.channel import Channel, Offer, Refused
from muster.volumes.files import Volume
from muster.volumes.messages import (
    HEARTBEAT_INTERVAL_S,
    Begin,
    Report,
    TakeSnapshot,
    next_order,
    reason,
)
from muster.volumes.progress import with_progress
from muster_protocol.errors import LocalError, UsageError
from muster_protocol.programs.records import LIVE, VolumeVersion


class Sender:
    """One connection. Errors of all methods: MusterError, OSError."""

    def __init__(
        self, store: Store, channel: Channel, begin: Begin, on_report: Callable[[Report], None]
    ) -> None:
        self._store = store
        self._channel = channel
        self._begin = begin
        self._on_report = on_report
        self._theirs: wire.Holdings
        self._latest = Report(is_busy=True)
        self._reported_at = time.monotonic()
        self._reading: Reading | None = None
        self._is_requested = False
        """Whether a user waits for the present verification."""
        self._compared_wall = 0.0
        self._needs_repair = False
        self._was_repaired = False
        """No verification has succeeded since the last repair."""
        self._failure = ""
        """Why this replica is given up."""

    def close(self) -> None:
        if self._reading is not None:
            self._reading.close()
            self._reading = None

    def run(self, orders: int) -> None:
        """Returns when the connection or `orders` is closed."""
        store = self._store
        offer = Offer.of(self._begin, store.report(store.catalog()))
        self._channel.put(replace(offer, engine="btrfs", rules=store.rules))
        self._await_reply()
        # To the worker, `LIVE` is the acknowledgement of the final snapshot.
        mark = VolumeVersion(self._theirs.mark.term, min(self._theirs.mark.number, LIVE - 1))
        self._latest = Report(mark, self._theirs.wall, is_verifying=not self._theirs.verified)
        self._report()
        self._verify_last_move()
        while select.select([orders, self._channel.socket.fileno()], [], [])[0] == [orders]:
            if (order := next_order(orders)) is None:
                return
            store.rules = order.rules or store.rules
            try:
                with priority(0 if order.source else AWAITED_NICE):
                    self._follow(order)
            except (LocalError, OSError) as error:
                self._on_report(replace(self._latest, why_not=reason(error), is_lasting=True))

    def _follow(self, order: TakeSnapshot) -> None:
        if self._failure:
            raise UsageError(self._failure)
        is_new_request = order.verify and not self._is_requested
        if is_new_request or not order.source:
            self.close()
        elif self._reading and self._reading.is_done() and self._theirs.has_read:
            self._compare(self._reading)
        head, pause_s = self._replicate(order)
        if order.source and self._reading is None:
            self._is_requested |= is_new_request
            self._verify_if_due(head)
        theirs = self._theirs
        self._latest = replace(
            self._latest,
            mark=theirs.mark,
            wall=theirs.wall,
            verified=theirs.verified,
            warning=theirs.warning,
            is_verifying=self._reading is not None and (self._is_requested or not theirs.verified),
        )
        self._report(pause_s)

    # --- messages -----------------------------------------------------------------------------

    def _report(self, pause_s: float = 0.0) -> None:
        self._reported_at = time.monotonic()
        self._on_report(replace(self._latest, pause_s=pause_s))

    def _heartbeat(self) -> None:
        if time.monotonic() - self._reported_at > HEARTBEAT_INTERVAL_S:
            self._report()

    def _next(self) -> wire.Reply:
        message = self._channel.get(wire.REPLIES)
        if isinstance(message, Refused):
            raise message.as_error()
        self._heartbeat()
        return message

    def _reply_lines(self) -> Iterator[bytes]:
        while not isinstance(message := self._next(), wire.Holdings):
            if isinstance(message, wire.Chunk):
                yield from BytesIO(message.data)
        self._theirs = message

    def _await_reply(self) -> None:
        for _ in self._reply_lines():
            pass

    def _request(self, message: wire.Request) -> None:
        self._channel.put(message)
        self._await_reply()

    def _count_repair(self, what: str) -> None:
        self._latest = replace(self._latest, repairs=self._latest.repairs + 1, repaired=what)

    # --- snapshots ----------------------------------------------------------------------------

    def _replicate(self, order: TakeSnapshot) -> tuple[Snapshot, float]:
        """Bring the replica up to date. Returns the snapshot, and its pause."""
        store = self._store
        host = self._theirs.host
        hands_over = self._begin.hands_over and order.number == LIVE
        with contextlib.ExitStack() as stack:
            with store.edited() as catalog:
                head, wall, pause_s = self._take(catalog, order)
                chain = catalog.transfers(head, self._theirs.uuids)
                chain = [None, head] if self._needs_repair else chain
                for each in filter(None, chain):
                    stack.enter_context(store.reading(each))
                may_discard = self._needs_repair or self._has_newer_replica(catalog)
                uuids = tuple(each.uuid for each in (chain[0], head) if each)
                catalog.pin(host, Pin(uuids, time.time()))
            stream = wire.Stream(
                snapshot=head,
                parent="",
                rules=store.rules,
                owners=self._owners(head),
                size_bytes=shutil.disk_usage(store.top).used,
                may_discard=may_discard,
                is_awaited=not order.source,
            )
            self._send_chain(chain, stream)
        self._needs_repair = False
        commit = wire.Commit(
            head=head.uuid,
            mark=VolumeVersion(self._begin.term, order.number),
            wall=wall,
            rules=store.rules,
            owners=stream.owners,
            sender=catalog.host,
            pins=catalog.pins,
            retained=frozenset(each.uuid for each in catalog.snapshots if each.is_retained),
            retained_wall=catalog.retained_wall,
            edits=catalog.edits,
            is_original=hands_over,
            occasions={each.uuid: each.occasions for each in catalog.snapshots if each.occasions},
            task_digest=catalog.task_digest,
        )
        self._request(commit)
        if hands_over:
            with store.edited() as catalog:
                store.demote(catalog)
        return head, pause_s

    def _take(self, catalog: Catalog, order: TakeSnapshot) -> tuple[Snapshot, float, float]:
        store = self._store
        local = store.report(catalog)
        if local.mark != self._begin.sent_mark:
            raise UsageError("the volume has changed since the transfer began")
        is_final = order.number == LIVE and catalog.has_live
        if is_final and (problem := store.why_incomplete()):
            raise UsageError(problem)
        if self._needs_repair:  # the receiver cannot have two snapshots with one uuid
            catalog.unchanged = None
        taken = store.take(catalog, order.processes, self._heartbeat)
        if is_final:
            catalog.edits = local.edits
            catalog.sealed = catalog.unchanged
        return taken

    def _has_newer_replica(self, catalog: Catalog) -> bool:
        """Whether a third host has lately had a snapshot that is newer than the receiver's."""
        since = max(self._theirs.wall, time.time() - OUTDATED_AFTER_S)
        others = [pin for host, pin in catalog.pins.items() if host != self._theirs.host]
        return any(pin.wall > since and len(pin.uuids) > 1 for pin in others)

    def _owners(self, snapshot: Snapshot) -> owners.Owners:
        """The program's user, and the owners of its directories. It cannot run without these."""
        if self._begin.is_numeric:
            return ()
        directories = self._store.directories(self._store.path_of(snapshot))
        statuses = [each.lstat() for each in directories if each.exists()]
        ids = [(each.st_uid, each.st_gid) for each in statuses]
        for name in self._begin.users[:1]:
            with contextlib.suppress(KeyError):  # it is a number
                user = pwd.getpwnam(name)
                ids.append((user.pw_uid, user.pw_gid))
        return owners.named(ids)

    def _send_chain(self, chain: list[Snapshot | None], full: wire.Stream) -> None:
        """Send each snapshot as an increment of the one before. `full`: the last one, in full."""
        for parent, snapshot in itertools.pairwise(chain):
            assert snapshot is not None
            failure = self._send(replace(full, snapshot=snapshot), parent)
            if not failure:
                continue
            if parent is not None and not has_disk_errors(self._store):
                self._count_repair(f"an increment failed, so all was sent again: {failure}")
                failure = self._send(full, None)
            if failure:
                raise UsageError(f"cannot send a snapshot: {failure}")
            return

    def _send(self, stream: wire.Stream, parent: Snapshot | None) -> str:
        """Returns why the snapshot has not arrived whole; "" if it has."""
        store = self._store
        failure = self._send_stream(stream, parent)
        if parent is not None and not failure:
            for batch in changes.between(store.path_of(parent), store.path_of(stream.snapshot)):
                self._put_part(wire.Changes(batch))
        self._request(wire.StreamEnd(is_complete=not failure))
        self._latest = replace(self._latest, missing_bytes=0)
        return failure or self._theirs.failure

    def _send_stream(self, stream: wire.Stream, parent: Snapshot | None) -> str:
        """Returns why `btrfs send` has failed; "" if it has not."""
        store = self._store
        options = ("-p", store.path_of(parent)) if parent else ()
        missing_bytes = stream.size_bytes
        copy = private_copy(store.top, store.path_of(stream.snapshot))
        with contextlib.ExitStack() as stack:
            path = with_progress(lambda: stack.enter_context(copy), self._heartbeat)
            argv = "btrfs", "--quiet", "send", *options, path
            child = stack.enter_context(tools.started(*argv, stdout=subprocess.PIPE))
            assert child.process.stdout is not None
            self._channel.put(replace(stream, parent=parent.uuid if parent else ""))
            chunks = self._chunks(child.process.stdout.fileno())
            for data in with_reopened_files(chunks) if parent else chunks:
                if parent is None:
                    missing_bytes = max(1, missing_bytes - len(data))
                    self._latest = replace(self._latest, missing_bytes=missing_bytes)
                self._put_part(wire.Chunk(data))
            return child.wait()

    def _put_part(self, message: wire.Chunk | wire.Changes) -> None:
        self._channel.put(message)
        self._heartbeat()
        if select.select([self._channel.socket], [], [], 0)[0]:
            self._next()  # a heartbeat, or a refusal

    def _chunks(self, pipe: int) -> Iterator[bytes]:
        """The kernel writes a few bytes at a time, and may compare trees for long between them."""
        chunk = bytearray()
        while True:
            if not select.select([pipe], [], [], HEARTBEAT_INTERVAL_S)[0]:
                with_progress(lambda: select.select([pipe], [], []), self._heartbeat)
            data = os.read(pipe, wire.CHUNK_BYTES)
            chunk += data
            if not data or len(chunk) >= wire.CHUNK_BYTES:
                yield bytes(chunk)
                chunk.clear()
            if not data:
                return

    # --- verification -------------------------------------------------------------------------

    def _verify_last_move(self) -> None:
        """Verify the final snapshot with which the program came here, if both hosts have it."""
        finals = [each for each in self._store.catalog().snapshots if each.is_final]
        finals = [each for each in finals if each.uuid in self._theirs.uuids]
        if finals and self._theirs.verified and not self._begin.hands_over:
            self._verify(finals[-1], self._begin.scrub_bytes_per_s)

    def _verify_if_due(self, head: Snapshot) -> None:
        last = max(self._theirs.verified, self._compared_wall)
        if self._is_requested or not last:  # a user or a move may be waiting
            self._verify(head, 0.0)
        elif abs(time.time() - last) >= self._begin.scrub_every_s:
            self._verify(head, self._begin.scrub_bytes_per_s)

    def _verify(self, snapshot: Snapshot, bytes_per_s: float) -> None:
        self._reading = Reading(self._store, snapshot.uuid, self._begin, bytes_per_s)
        self._request(wire.Verify(snapshot.uuid, bytes_per_s))

    def _compare(self, reading: Reading) -> None:
        store = self._store
        self._compared_wall = time.time()  # after an error, the next attempt waits
        with contextlib.closing(self):
            findings = reading.findings()
            self._channel.put(wire.Compare())
            path = first_difference(reading.listing, self._reply_lines())
        what = self._theirs.failure
        if path is not None and not what:
            what = f"{Volume(*store.metadata.directories).display_path(path)} differed"
        self._request(wire.Verdict(None if findings.damage else not what, findings.owners))
        fix = "check that disk, then restore the file, or use muster move to run from a replica"
        fault = findings.damage and f"{findings.damage} on the program's host: {fix}"
        self._latest = replace(self._latest, outside=findings.outside, fault=fault)
        if fault:
            self._is_requested = False
            return
        self._compared_wall = 0.0
        with store.edited() as catalog:
            catalog.verified = self._theirs.verified or catalog.verified
            for each in catalog.snapshots:
                each.is_final = False
        if what and self._was_repaired:
            self._failure = f"verification failed even after a repair: {what}"
            raise UsageError(self._failure)
        if what:
            self._count_repair(what)
        self._needs_repair = bool(what)
        self._was_repaired = bool(what)
        self._is_requested &= bool(what)
