"""The copies on one host: it reports them, fetches more, scrubs them, and deletes garbage."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Final

import msgspec
import trio

from muster.base.polling import next_poll
from muster.blobs.durable.unpacked import ask_worker, verify_unpacked
from muster_protocol.backoff import ExponentialBackoff
from muster_protocol.base import features
from muster_protocol.blobs.durable.collection import is_held, orphans
from muster_protocol.blobs.durable.copies import SCRUB_INTERVAL_S, Fetch, HostReport, HostRequest
from muster_protocol.blobs.durable.records import ALL_OWNERS, BLOBS, BlobFile
from muster_protocol.effects import Notify
from muster_protocol.errors import MusterError
from muster_protocol.programs.records import CLUSTER
from muster_protocol.types import Severity
from muster_protocol.worker.messages import FilesVerified, VerifyFiles

if TYPE_CHECKING:
    from muster.blobs.durable.ports import Copies, DurableContext

POLL_INTERVAL_S: Final = 60.0
"""How often a host lists its files unasked. The leader asks for a sweep after each collection."""

FETCHES_MAX: Final = 3
"""Concurrent fetches. They share one disk, but a small blob should not wait for a large one."""

FETCH_BACKOFF: Final = ExponentialBackoff(first_s=5.0, max_s=600.0)

WORKER_BACKOFF: Final = ExponentialBackoff(first_s=5.0, max_s=3_600.0, factor=8.0)
"""A worker of an earlier release refuses each question about damaged files, and logs that."""


class _Failure(msgspec.Struct, frozen=True):
    reason: str
    attempt: int
    retry_at: float


class _Chore(msgspec.Struct):
    """Work that runs at each poll, and when `is_due` is set."""

    name: str
    work: Callable[[], Awaitable[None]]
    is_due: trio.Event = msgspec.field(default_factory=trio.Event)


class BlobHost:
    """One host's part. Its tasks run in `nursery`."""

    def __init__(self, node: DurableContext, copies: Copies, nursery: trio.Nursery) -> None:
        self._node = node
        self._copies = copies
        self._nursery = nursery
        self._fetch_slots = trio.Semaphore(FETCHES_MAX)
        self._fetching: dict[BlobFile, int] = {}
        """The bytes that have arrived."""
        self._failures: dict[BlobFile, _Failure] = {}
        self._unverified: dict[BlobFile, None] = {}
        self._unsound: dict[str, None] = {}
        self._unverified_owners: set[str] = set()
        """The worker checks their unpacked files."""
        self._unsound_unpacked: dict[str, None] = {}
        self._sweeping = _Chore("sweep", self._sweep)
        self._scrubbing = _Chore("scrub", self._scrub)
        for chore in (self._sweeping, self._scrubbing):
            nursery.start_soon(self._repeat, chore)
        self._damage = FilesVerified(())
        self._has_reported = trio.Event()
        nursery.start_soon(self._follow_damage)

    async def report(self, request: HostRequest) -> HostReport:
        """Begin the requested work, and report. Errors: those of `Copies`."""
        for fetch in request.fetch:
            if fetch.file not in self._fetching:
                self._fetching[fetch.file] = 0
                self._nursery.start_soon(self._fetch, fetch)
        if request.sweep:
            self._sweeping.is_due.set()
        # Work that ends during this report must show either as under way or with its result.
        verifying = len(self._unverified) + len(self._unverified_owners)
        fetching = {file.name: done for file, done in self._fetching.items()}
        free_bytes = await self._copies.free_bytes()
        intact = await self._copies.intact()
        if request.verify is not None:
            self._unsound.clear()
            chosen = (file for file in intact if request.verify in (ALL_OWNERS, file.owner))
            self._unverified.update(dict.fromkeys(chosen))
            self._scrubbing.is_due.set()
            if request.verify not in self._unverified_owners:
                self._unsound_unpacked.clear()
                self._unverified_owners.add(request.verify)
                self._nursery.start_soon(self._scrub_unpacked, request.verify)
        stored = dict.fromkeys(file.name for file in intact)
        failures = self._recent_failures()
        unsound = tuple(self._unsound | self._unsound_unpacked)
        self._has_reported.set()
        damage = self._damage.damaged, self._damage.exposed
        return HostReport(free_bytes, stored, fetching, failures, verifying, unsound, *damage)

    async def _follow_damage(self) -> None:
        """Ask the worker for its findings after each report, so that no report waits for it."""
        refusals = 0
        while True:
            await self._has_reported.wait()
            self._has_reported = trio.Event()
            if not features.DAMAGED_FILES.in_cluster(self._node.cluster_version()):
                continue
            try:
                self._damage = await ask_worker(self._node, VerifyFiles(None))
                refusals = 0
            except MusterError as error:
                self._damage = FilesVerified(())
                self._log("scrub.postponed", Severity.INFO, reason=str(error))
                await self._node.clock.sleep(WORKER_BACKOFF.delay_s(refusals))
                refusals += 1

    def _recent_failures(self) -> dict[str, str]:
        now = self._node.clock.now()
        self._failures = {
            file: failure
            for file, failure in self._failures.items()
            if now < failure.retry_at + FETCH_BACKOFF.max_s
        }
        return {
            file.name: each.reason for file, each in self._failures.items() if now < each.retry_at
        }

    async def _fetch(self, fetch: Fetch) -> None:
        file = fetch.file
        earlier = self._failures.pop(file, None)
        attempt = earlier.attempt + 1 if earlier is not None else 0
        async with self._fetch_slots:
            reason = await self._try_sources(fetch)
        del self._fetching[file]
        if reason:
            retry_at = self._node.clock.now() + FETCH_BACKOFF.delay_s(attempt)
            self._failures[file] = _Failure(reason, attempt, retry_at)
            self._log("fetch.failed", Severity.WARNING, blob=str(file), reason=reason)
        else:
            self._log("fetched", Severity.INFO, blob=str(file))
            self._sweeping.is_due.set()  # its record may have been collected meanwhile

    async def _try_sources(self, fetch: Fetch) -> str:
        """Returns why the last source has failed; "" after a success."""

        def progress(done: int) -> None:
            self._fetching[fetch.file] = done

        reason = "no host has a copy"
        for source in fetch.sources:
            try:
                await self._copies.fetch(fetch.file, source, progress)
            except MusterError as error:
                reason = str(error)
            else:
                return ""
        return reason

    async def _repeat(self, chore: _Chore) -> None:
        clock = self._node.clock
        while True:
            with clock.move_on_at(next_poll(clock.now(), POLL_INTERVAL_S)):
                await chore.is_due.wait()
            chore.is_due = trio.Event()
            try:
                await chore.work()
            except MusterError as error:
                self._log(f"{chore.name}.postponed", Severity.WARNING, reason=str(error))

    async def _sweep(self) -> None:
        """Delete the files without a record. `collection` explains the order of the steps."""
        files = [*await self._copies.intact(), *await self._copies.damaged()]
        if not files:
            return
        records = self._node.stored_records()
        if is_held(await records.read(CLUSTER), self._node.cluster_identity.cluster):
            return
        entries = await records.list_prefix(BLOBS)
        for file in orphans(files, entries):
            await self._copies.remove(file)
            self._unsound.pop(file.name, None)
            self._log("removed", Severity.INFO, blob=str(file))

    async def _scrub(self) -> None:
        for file, verified in (await self._copies.intact()).items():
            if abs(self._node.clock.wall() - verified) >= SCRUB_INTERVAL_S:
                self._unverified[file] = None
        for file in list(self._unverified):
            self._unsound.pop(file.name, None)
            try:
                await self._copies.verify(file)
            except MusterError as error:
                self._unsound[file.name] = None
                self._log("scrub.failed", Severity.ERROR, blob=str(file), reason=str(error))
            del self._unverified[file]

    async def _scrub_unpacked(self, owner: str) -> None:
        try:
            for file in await verify_unpacked(self._node, owner):
                self._unsound_unpacked[file.name] = None
                reason = "its unpacked files have failed their check: see the log of muster-worker"
                self._log("scrub.failed", Severity.ERROR, blob=str(file), reason=reason)
        except MusterError as error:
            self._log("scrub.postponed", Severity.WARNING, reason=str(error))
        self._unverified_owners.remove(owner)

    def _log(self, event: str, severity: Severity, **fields: str) -> None:
        self._node.log("blobs", Notify(f"blob.{event}", severity, fields))
