"""How control methods reach the replicated store: reads, changes, errors, and waiting for locks."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import aclosing, contextmanager
from typing import TYPE_CHECKING, Final

import trio

from muster.store.cluster_version import RAISED_WITHIN_S
from muster_protocol.base import features
from muster_protocol.errors import (
    OutcomeForgotten,
    OutcomeUnknown,
    Refused,
    RemoteError,
    UsageError,
)
from muster_protocol.store import commands
from muster_protocol.store.history import Compacted, Page, WatchKeys
from muster_protocol.store.leases import LOCKS, LockQueues
from muster_protocol.store.listing import items
from muster_protocol.store.versions import upgrade_blockers

if TYPE_CHECKING:
    from muster.store.access import StoreAccess
    from muster.store.component import ConsistencyManager

REQUEST_TIMEOUT_S: Final = 10.0
"""How long a request may wait for the quorum: several failovers (1.3 s each)."""

VERSION_POLL_INTERVAL_S: Final = 0.1
"""How often a request checks whether the cluster has a newer version."""

NEW: Final = 0
"""The revision of a key that does not exist."""

_WRITTEN: Final = (commands.Done, commands.Deleted, commands.Transacted)


def consistency_of(node: StoreAccess) -> ConsistencyManager:
    """The component that runs the store. Errors: Refused where it is switched off."""
    consistency = node.store()
    if consistency is None:
        raise Refused("unsupported", "the component `consistency` is switched off on this node")
    return consistency


class StoredRecords:
    """The store as one control request uses it. All its reads and writes share one deadline.

    Errors of all methods: as `ConsistencyManager.submit`. After a write, OutcomeUnknown takes the
    place of the refusals that promise that nothing has changed.
    """

    def __init__(self, node: StoreAccess, *, timeout_s: float = REQUEST_TIMEOUT_S) -> None:
        self._node = node
        self._clock = node.clock
        self._deadline = self._clock.now() + timeout_s
        self.revision = 0
        """The store's revision at the newest answer."""
        self._has_written = False

    async def read(self, key: str) -> commands.KeyValue | None:
        """The entry of a key."""
        result = await self.execute(commands.Get(key))
        return result.entry if isinstance(result, commands.Done) else None

    async def list_prefix(self, prefix: str) -> list[commands.KeyValue]:
        """All entries whose keys begin with `prefix`."""
        entries: list[commands.KeyValue] = []
        while True:
            page = await self.execute(commands.List(prefix, entries[-1].key if entries else ""))
            assert isinstance(page, commands.Done), "a listing always succeeds"
            entries += page.entries
            if not page.more:
                return entries

    async def list_again(self, prefix: str) -> list[commands.KeyValue]:
        """`list_prefix` after another read. If this node's replica is as new as that reply, it has
        all writes that were acknowledged before the request, and the leader is not asked."""
        replica = consistency_of(self._node).applied
        if replica is None or not 0 < self.revision <= replica.revision:
            return await self.list_prefix(prefix)
        self.revision = replica.revision
        return list(items(replica.read, prefix))

    async def write(self, key: str, value: bytes | None, *, expected: int | None = None) -> bool:
        """Write a key; None deletes it. False if its revision is not the expected one."""
        operation = (
            commands.Delete(key, expected) if value is None else commands.Put(key, value, expected)
        )
        result = await self.execute(operation)
        if isinstance(result, commands.Conflict | commands.NotFound):
            return False
        if not isinstance(result, commands.Done):
            raise as_error(result, key)
        return True

    async def write_if_absent(self, key: str, value: bytes) -> None:
        """Write a key unless it exists. A read first costs less than a change without effect."""
        if await self.read(key) is None:
            await self.write(key, value, expected=NEW)

    async def delete_prefix(self, prefix: str) -> None:
        """Delete all keys that begin with `prefix`."""
        more = True
        while more:
            result = await self.execute(commands.DeletePrefix(prefix))
            if not isinstance(result, commands.Deleted):
                raise as_error(result, prefix)
            more = result.more

    async def execute(self, operation: commands.Operation) -> commands.StoreResult:
        """Execute any other operation of the store."""
        consistency = consistency_of(self._node)
        command = commands.Command(
            session=self._node.entropy.token_bytes(16).hex(),
            request=0 if commands.is_read(operation) else 1,
            since=consistency.revision(),
            wall=self._clock.wall(),
            operation=operation,
        )
        try:
            result = await consistency.submit(command, is_first=True, deadline=self._deadline)
        except Refused as error:
            if self._has_written and error.reason in ("timed-out", "not-quorate"):
                reason = "the cluster stopped answering halfway, so only a part of this may be done"
                raise OutcomeUnknown(reason) from error
            raise
        self._has_written |= isinstance(result, _WRITTEN) and not commands.is_read(operation)
        self.revision = result.revision
        return result

    async def revision_of_quorum(self) -> int:
        """A revision that includes every write acknowledged so far."""
        # A listing would need the first page of agents' data, which may be damaged.
        return (await self.execute(commands.Get("any"))).revision


async def until_cluster_version(node: StoreAccess, feature: features.Feature) -> None:
    """Wait until the cluster has this feature, which takes seconds in a new or upgraded one.

    Just after a start, this node may not know the cluster version. So it refuses only if there is
    an older release, which could not even read the request. All else is up to the leader.

    Errors: Refused if there is an older release, or after `RAISED_WITHIN_S`.
    """
    deadline = node.clock.now() + RAISED_WITHIN_S
    while not feature.in_cluster(current := node.cluster_version()):
        speakers = node.speakers(consistency_of(node).configuration)
        seen = [speaker for speaker in speakers if speaker.newest is not None]
        reason = next(iter(upgrade_blockers(feature.cluster_version, seen)), "")
        if not reason and (len(seen) < len(speakers) or not node.config.cluster.auto_upgrade):
            return
        if reason or node.clock.now() >= deadline:
            reason = reason or "a new leader raises it within seconds: try again"
            raise Refused("unsupported", f"{feature.refusal(current)}: {reason}")
        await node.clock.sleep(VERSION_POLL_INTERVAL_S)


async def require_feature(node: StoreAccess, feature: features.Feature, use: str = "this") -> None:
    """Wait for a feature. Errors: Refused if it is missing, also if the version is held back."""
    await until_cluster_version(node, feature)
    if not feature.in_cluster(current := node.cluster_version()):
        raise Refused("unsupported", f"{feature.refusal(current, use)}: see muster upgrade")


def as_error(result: commands.StoreResult, key: str) -> Exception:
    """The error for a result that is no success."""
    if isinstance(result, commands.NotFound):
        details = {"revision": result.revision}
        return Refused("not-found", f"there is no key {key!r}", details)
    if isinstance(result, commands.Conflict):
        state = "it does not exist"
        entry = 0
        if result.entry is not None:
            state = f"it has revision {result.entry.revision}"
            entry = result.entry.revision
        details = {"revision": result.revision, "entry": entry}
        return Refused("conflict", f"key {key!r} was not changed: {state}", details)
    if isinstance(result, commands.Expired):
        return OutcomeForgotten("this request is too old: the cluster no longer knows its outcome")
    assert isinstance(result, commands.Rejected)
    if result.is_unknown:
        return OutcomeForgotten(
            f"{result.reason}: the cluster no longer knows the outcome of this one"
        )
    if result.is_full:
        return Refused("full", result.reason)
    return UsageError(result.reason)


# --- lock waiters ---------------------------------------------------------------------------------
# Notifies clients on this node when they have acquired a lock.
#
# One task watches the claims (queue entries) of all locks, while anybody waits. It wakes only those
# whose claim has changed, or whose turn has come.

RETRY_INTERVAL_S: Final = 0.2
"""The delay before the claims are read again, after the watch has ended."""


class LockWaiters:
    """Lets clients wait for their locks. `nursery` runs the task that watches the claims."""

    def __init__(self, node: StoreAccess, nursery: trio.Nursery) -> None:
        self._node = node
        self._nursery = nursery
        self._watch: ClaimWatch | None = None

    @contextmanager
    def watching(self) -> Iterator[ClaimWatch]:
        """Watch the claims, at least for this block."""
        if self._watch is None:
            self._watch = ClaimWatch(self._node)
            self._nursery.start_soon(self._watch.run)
        watch = self._watch
        watch.waiting += 1
        try:
            yield watch
        finally:
            watch.waiting -= 1
            if not watch.waiting:
                watch.scope.cancel()
                self._watch = None


class ClaimWatch:
    """The claims to all locks, kept up to date by a watch."""

    def __init__(self, node: StoreAccess) -> None:
        self.scope = trio.CancelScope()
        self.waiting = 0
        self._node = node
        self._queues = LockQueues()
        self._revision = -1
        """`_queues` include all changes up to this revision."""
        self._changed: dict[str, trio.Event] = {}

    @property
    def revision(self) -> int:
        """A revision that includes all changes that this task has seen."""
        return max(self._revision, consistency_of(self._node).revision())

    async def until_queued(self, key: str, claimed_at: int) -> bool:
        """Wait until this node knows the claim that was made at this revision. An older claim at
        the same `key` does not count, because its client has released it. False if the claim is
        gone."""
        while self._queues.claimed_at(key) < claimed_at and self._revision < claimed_at:
            await self._until_changed(key)
        return self._queues.claimed_at(key) >= claimed_at

    async def until_acquired(self, key: str) -> int:
        """Wait until a claim has its lock. Returns the fencing token; 0 if the claim is
        withdrawn."""
        while key in self._queues:
            if token := self._queues.token(key):
                return token
            await self._until_changed(key)
        return 0

    async def _until_changed(self, key: str) -> None:
        await self._changed.setdefault(key, trio.Event()).wait()

    def _wake(self, key: str) -> None:
        if (event := self._changed.pop(key, None)) is not None:
            event.set()

    async def run(self) -> None:
        """Watch the claims until `scope` is cancelled."""
        with self.scope:
            while True:
                try:
                    await self._follow()
                except Compacted:
                    continue
                except (Refused, RemoteError):  # no quorum, or a claim that cannot be decoded
                    await self._node.clock.sleep(RETRY_INTERVAL_S)

    async def _follow(self) -> None:
        """Errors: Compacted or Refused when the watch ends."""
        records = StoredRecords(self._node)
        await records.read(LOCKS)
        # Take the revision from before the listing: its pages may be of several later revisions.
        revision = records.revision
        self._queues = LockQueues(await records.list_prefix(LOCKS))
        self._revision = revision
        for key in list(self._changed):
            self._wake(key)
        pages = consistency_of(self._node).watch(WatchKeys(LOCKS, revision))
        async with aclosing(pages):
            async for page in pages:
                self.update(page)

    def update(self, page: Page) -> None:
        """Update the queues with the next changes, and wake the clients whose claims changed or
        whose turn has come."""
        self._revision = page.revision
        for change in page.changes:
            self._queues.update(change)
            self._wake(change.key)
            for entry in self._queues.holders(change.key):
                self._wake(entry.key)
