"""What the store must always do for its clients: keep writes, notify watchers, and lock.

**Writes.** Check that no acknowledged write is lost, and that replicas with the same log are equal.

This is weaker than linearizability, but names the lost write at once and needs no search. Every
acknowledgement contains the write's revision, revisions only grow, and only a later write of the
same key may hide an earlier one.

**Watches.** Compare the pages that watchers of the store received with the changes of the committed
log.

Every page must hold all changes after the watcher's last revision, up to the revision of the
page. Then a watcher gets each change once and in order, and all changes of one revision together.
It may go on from any page, on any node.

**Local reads.** A node that answers from its local replica must have all that its client has seen
before, also on other nodes and from others. The reply must be what the log made at its revision.

**Locks.** Check that a lock has one holder at a time, according to what the clients believe.

A client believes that it has the lock from the reply of its daemon until its lease is over on
its own clock, or until it releases the lock. The lease begins when the client sends a renewal
that succeeds.
"""

from __future__ import annotations

import bisect
import collections
import operator
from collections.abc import Callable, Mapping, Sequence
from itertools import pairwise
from typing import Final

import msgspec

from muster_protocol.control.store import KvWatchItem
from muster_protocol.store import commands
from muster_protocol.store.history import Page
from muster_protocol.store.leases import LEASE_S, LEASED, LEASES
from muster_simulator.checkers.violated import Violated

# --- store model ----------------------------------------------------------------------------------
# A model of the store: a dictionary with the state that the committed log must produce.
#
# The production registry remembers results, forgets sessions, and is captured and restored. This
# model does none of that. It applies the committed batches in order and gives the expected final
# state. So a difference reveals a retry that took effect twice, a snapshot that lost a session, or
# a comparison with the wrong revision.
#
# The model remembers every session. So use it only for runs with at most `SESSIONS_MAX` sessions.


class StoreModel:
    """Keys with revision and value."""

    def __init__(self) -> None:
        self.revision = 0
        self.entries: dict[str, tuple[int, bytes]] = {}
        self.changes: list[tuple[int, str, bytes | None]] = []
        """Revision, key and value of every change, in order; None for a deletion."""
        self._newest_request: dict[str, int] = {}

    def apply(self, command: commands.Command) -> None:
        """Apply the next command of the log."""
        operation = command.operation
        if commands.is_read(operation):
            return
        if command.request <= self._newest_request.get(command.session, -1):
            return
        self._newest_request[command.session] = command.request
        if isinstance(operation, commands.DeletePrefix):
            self._delete_prefix(operation)
        elif isinstance(operation, commands.Transaction):
            self._transact(operation)
        elif isinstance(operation, commands.EndLease):
            self._end_lease(operation)
        elif not isinstance(operation, commands.Raise):
            assert isinstance(operation, commands.Put | commands.Delete), "no workload sends others"
            self._change(operation)

    def _delete_prefix(self, operation: commands.DeletePrefix) -> None:
        keys = sorted(key for key in self.entries if key.startswith(operation.prefix))
        if keys:
            self.revision += 1
        for key in keys[: operation.limit]:
            self._delete(key)

    def _end_lease(self, operation: commands.EndLease) -> None:
        entries = self.entries
        prefix = f"{LEASED}{operation.lease}/"
        if LEASES + operation.lease not in entries:
            return
        self.revision += 1
        for marker in [key for key in entries if key.startswith(prefix)]:
            key = marker.removeprefix(prefix)
            if entries.get(key, (0, b""))[0] == entries[marker][0]:
                self._delete(key)
            self._delete(marker)
        self._delete(LEASES + operation.lease)

    def _transact(self, operation: commands.Transaction) -> None:
        """Make the changes of a transaction one by one, all at the same revision."""
        succeeded = all(map(self._holds, operation.conditions))
        before = newest = self.revision
        for change in operation.then if succeeded else operation.otherwise:
            self.revision = before
            self._change(change)
            newest = max(newest, self.revision)
        self.revision = newest

    def _holds(self, condition: commands.Condition) -> bool:
        """Simulated clients compare revisions and values only."""
        revision, value = self.entries.get(condition.key, (0, None))
        present = {"revision": revision, "value": value}[condition.field]
        return present is not None and commands.RELATIONS[condition.relation](
            present, condition.operand
        )

    def _change(self, operation: commands.Put | commands.Delete) -> None:
        held_revision = self.entries.get(operation.key, (0, b""))[0]
        if operation.expected is not None and operation.expected != held_revision:
            return
        if isinstance(operation, commands.Put):
            self.revision += 1
            self.entries[operation.key] = (self.revision, operation.value)
            self.changes.append((self.revision, operation.key, operation.value))
        elif held_revision:
            self.revision += 1
            self._delete(operation.key)

    def _delete(self, key: str) -> None:
        del self.entries[key]
        self.changes.append((self.revision, key, None))

    def compare(self, where: str, revision: int, entries: Mapping[str, tuple[int, bytes]]) -> None:
        """Compare with a replica that applied the same log. Errors: Violated."""
        if revision != self.revision:
            raise Violated(
                "store model", f"{where} is at revision {revision}, its log makes {self.revision}"
            )
        for key in sorted(self.entries.keys() | entries.keys()):
            if self.entries.get(key) != entries.get(key):
                raise Violated(
                    "store model",
                    f"{where} holds {key!r} as {entries.get(key)}, its log makes "
                    f"{self.entries.get(key)}",
                )


# --- store rules ----------------------------------------------------------------------------------


class AcknowledgedWrites:
    """The newest acknowledged change of each key."""

    def __init__(self) -> None:
        self._newest: dict[str, tuple[int, bytes | None]] = {}
        self._maybe_deleted: dict[str, None] = {}
        self.count = 0

    def acknowledged(self, key: str, revision: int, value: bytes | None) -> None:
        """A change of `key` was acknowledged. `value` None: it was deleted."""
        self.count += 1
        if revision > self._newest.get(key, (0, None))[0]:
            self._newest[key] = (revision, value)

    @property
    def revision(self) -> int:
        """The newest revision that any client knows of."""
        return max((revision for revision, _ in self._newest.values()), default=0)

    def maybe_deleted(self, key: str) -> None:
        """A deletion of `key` has an unknown outcome, which may explain a missing key."""
        self._maybe_deleted[key] = None

    def final(self, where: str, revision: int, entries: Mapping[str, tuple[int, bytes]]) -> None:
        """Check a replica after the run: its revision, and (revision, value) by key. Errors:
        Violated."""
        for key, (acknowledged, value) in self._newest.items():
            stored = entries.get(key)
            if revision < acknowledged:
                problem = f"ends at revision {revision}"
            elif stored is None:
                if value is None or key in self._maybe_deleted:
                    continue
                problem = f"does not hold {key!r}"
            elif stored[0] > acknowledged or stored == (acknowledged, value):
                continue
            else:
                problem = f"holds {key!r} as of revision {stored[0]}"
            raise Violated(
                "acknowledged writes",
                f"{where} {problem}; revision {acknowledged} was acknowledged",
            )


def same_state(digests: Mapping[str, str]) -> None:
    """Compare replicas, by name, that have applied the same log. Errors: Violated."""
    if len(frozenset(digests.values())) > 1:
        details = ", ".join(f"{name} {digest[:12]}" for name, digest in digests.items())
        raise Violated("equal replicas", f"the same log gave different states: {details}")


class EqualReplicas:
    """Each log index has one state, on every replica and however the replica got there."""

    def __init__(self) -> None:
        self._digests: dict[int, tuple[str, bytes]] = {}

    def holds(self, where: str, index: int, digest: bytes) -> None:
        """A replica that has applied the log up to `index` has this state. Errors: Violated."""
        first, known = self._digests.setdefault(index, (where, digest))
        if digest != known:
            raise Violated(
                "equal replicas", f"{where} has another state at index {index} than {first}"
            )


USERS: Final = "\1"
"""Keys of the cluster itself come before."""

Changed = tuple[int, str, bytes | None]
"""Revision, key and value; None for a deletion."""


class WatchedKeys:
    """One watcher of the keys that begin with `prefix`."""

    def __init__(self, name: str, prefix: str) -> None:
        self.name = name
        self.prefix = prefix
        self.after = 0
        """The watcher goes on from this revision."""
        self._pages: list[_ReceivedPage] = []

    def received(self, page: Page | KvWatchItem) -> None:
        """The next page has come. Errors: Violated."""
        changes = tuple(
            (change.revision, change.key, change.entry.value if change.entry is not None else None)
            for change in page.changes
            if change.key >= USERS
        )
        self._pages.append(_ReceivedPage(self.after, page.revision, changes))
        self._advance(page.revision)

    def forgotten(self, revision: int) -> None:
        """Changes up to this revision are gone. Errors: Violated."""
        if revision <= self.after:
            raise Violated("watches", f"{self.name} was refused what it had not asked for")
        self._advance(revision)

    def _advance(self, revision: int) -> None:
        if revision < self.after:
            raise Violated("watches", f"{self.name} went back from {self.after} to {revision}")
        self.after = revision

    def missing(self, committed: Sequence[Changed]) -> list[Changed]:
        """The changes that it has not seen yet. `committed`: all changes of the store, in order."""
        return self._between(committed, self.after, committed[-1][0] if committed else 0)

    def check(self, committed: Sequence[Changed]) -> None:
        """Errors: Violated if a page had other changes than the store."""
        for page in self._pages:
            wanted = self._between(committed, page.after, page.until)
            is_in_order = all(one[0] <= other[0] for one, other in pairwise(page.changes))
            if not is_in_order or sorted(page.changes, key=_place) != sorted(wanted, key=_place):
                raise Violated(
                    "watches",
                    f"{self.name} received {_shown(page.changes)} after revision {page.after}, up "
                    f"to {page.until}; the store made {_shown(wanted)}",
                )

    def _between(self, committed: Sequence[Changed], after: int, until: int) -> list[Changed]:
        first = bisect.bisect_right(committed, after, key=_revision)
        last = bisect.bisect_right(committed, until, key=_revision)
        return [
            change
            for change in committed[first:last]
            if change[1].startswith(self.prefix) and change[1] >= USERS
        ]


class LocalReads:
    """The replies to one client that reads from the nodes' local replicas."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.seen = 0
        self._replies: list[tuple[int, str, int]] = []

    def received(self, key: str, revision: int, entry: int) -> None:
        """A node has answered from the store's `revision`. `entry`: that of the key; 0 if there is
        none. Errors: Violated."""
        if revision < self.seen:
            reason = f"{self.name} has seen {self.seen}, and then read {key!r} as of {revision}"
            raise Violated("local reads", reason)
        self.seen = revision
        self._replies.append((revision, key, entry))

    def check(self, committed: Sequence[Changed]) -> None:
        """Errors: Violated if the store never was as a reply said."""
        left = collections.deque(committed)
        held = dict[str, int]()
        for revision, key, entry in self._replies:  # their revisions only grow
            while left and left[0][0] <= revision:
                changed, its_key, value = left.popleft()
                held[its_key] = changed if value is not None else 0
            if held.get(key, 0) != entry:
                reason = (
                    f"{self.name} found {key!r} at {entry} in revision {revision}; the log has "
                )
                raise Violated("local reads", f"{reason}{held.get(key, 0)}")


class _ReceivedPage(msgspec.Struct, frozen=True):
    after: int
    until: int
    changes: tuple[Changed, ...]


_revision = operator.itemgetter(0)
_place = operator.itemgetter(0, 1)


def _shown(changes: Sequence[Changed]) -> str:
    return ", ".join(f"{revision} {key}" for revision, key, _ in changes) or "nothing"


class HeldLease:
    """A client's lease, as the client knows it."""

    def __init__(self, name: str, now: Callable[[], float]) -> None:
        """The client opens it now. `now()`: its clock."""
        self.id = name
        self.now = now
        self.sent_at = now()
        """When the last renewal that succeeded was sent."""
        self.is_over = False
        """The client has ended it."""
        self.token = 0
        """That of the lock that the client has."""

    def lasts(self) -> bool:
        """Whether the client may still rely on the lease, and on locks that it took with it."""
        return not self.is_over and self.now() < self.sent_at + LEASE_S

    def has(self, token: int) -> bool:
        """Whether the client believes that it has the lock with this token."""
        return self.lasts() and self.token == token

    def ended(self, client: str) -> None:
        """The client learns that its lease has ended. Errors: Violated if it renews in time."""
        if self.lasts():
            raise Violated("locks", f"{client} renews its lease in time, and learns that it ended")


class LockHolders:
    """The holders of all locks of one run."""

    def __init__(self) -> None:
        self._holders: dict[str, list[_Holder]] = {}
        self._newest: dict[str, int] = {}
        self.taken: dict[str, int] = {}
        """How often somebody got each lock."""

    def takes(
        self, lock: str, client: str, token: int, *, places: int, holds: Callable[[int], bool]
    ) -> None:
        """A client's daemon answers that the client has the lock. `holds(token)`: whether the
        client still believes so. Errors: Violated."""
        known = [holder for holder in self._holders.get(lock, ()) if holder.holds(holder.token)]
        others = [
            holder for holder in known if holder.client != client
        ]  # it may hear of its lock again
        if len(others) >= places:
            details = ", ".join(f"{holder.client} with token {holder.token}" for holder in others)
            raise Violated("locks", f"{client} got {lock} with token {token}; so has {details}")
        if places == 1 and token < self._newest.get(lock, 0):
            newest = self._newest[lock]
            raise Violated("locks", f"{client} got {lock} with token {token}, after {newest}")
        self._newest[lock] = token
        self._holders[lock] = [*others, _Holder(client, token, holds)]
        self.taken[lock] = self.taken.get(lock, 0) + 1


class _Holder(msgspec.Struct, frozen=True):
    client: str
    token: int
    holds: Callable[[int], bool]
