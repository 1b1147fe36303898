"""Leases of clients, and what ends with them: locks, and keys that a client has attached.

    leases/ID              `Lease`: a client that is alive
    leased/ID/KEY          KEY belongs to this lease, while both have the same revision. If somebody
                           else changes the key, it stays
    locks/NAME?ID          `LockClaim`: this lease has the lock, or waits for it

These keys begin with a zero character, as those of programs do (`program_records`). The question
mark is one, too: the name of a lock may have slashes.

**Locks.** Claims are served in the order in which they were made, which is that of their `created`
revisions. A lock with one place (a mutex) belongs to the first claim, one with three (a semaphore)
to the first three. The revision is also the *fencing token* of the holder. It rises with each
holder, so another service can refuse an old one. A claim stays until its client releases it, or
until its lease ends. `LockQueues` finds out whose turn it is.
"""

from __future__ import annotations

import collections
from collections.abc import Iterable, Iterator, Set
from typing import Final

import msgspec

from muster_protocol.base.wire.framing import Decoder, encode
from muster_protocol.limits import EXPIRY_TIMEOUT_S as EXPIRY_TIMEOUT_S
from muster_protocol.limits import KEY_BYTES_MAX
from muster_protocol.limits import LEASE_S as LEASE_S
from muster_protocol.store.commands import (
    Condition,
    Delete,
    KeyValue,
    Put,
    StoreChange,
    Transaction,
)

LEASES: Final = "\0leases/"
LEASED: Final = "\0leased/"
LOCKS: Final = "\0locks/"

ATTACHED_BYTES_MAX: Final = KEY_BYTES_MAX - len(LEASED) - 33
"""The longest key that can be attached: the marker must hold it."""

LOCK_BYTES_MAX: Final = ATTACHED_BYTES_MAX - len(LOCKS) - 33
"""The longest name of a lock."""


class Lease(msgspec.Struct, frozen=True, omit_defaults=True):
    """A client that is alive. `node`: the host on which it runs. `who`: its process, for operators
    to read. `extension`: the id of its extension for a restart of its daemon, if it has one."""

    node: str
    who: str = ""
    extension: str = ""


class LockClaim(msgspec.Struct, frozen=True, omit_defaults=True):
    """A client that has a lock, or waits for it. `places`: how many clients may have it at a time,
    as this one knows. `value`: for others, such as the address of an elected leader."""

    node: str
    who: str = ""
    places: int = 1
    value: str = ""


CLAIMS: Final[Decoder[LockClaim]] = Decoder(LockClaim)
LEASE_RECORDS: Final[Decoder[Lease]] = Decoder(Lease)


def extended_in(entries: Iterable[KeyValue]) -> set[str]:
    """Those of these stored leases that have an extension."""
    return {
        entry.key.removeprefix(LEASES)
        for entry in entries
        if entry.value and LEASE_RECORDS.decode(entry.value).extension
    }


def claim_key(lock: str, lease: str) -> str:
    """Where a lease's claim to a lock is."""
    return f"{LOCKS}{lock}\0{lease}"


def lock_of(key: str) -> str:
    """The lock that is claimed at this key."""
    return key.removeprefix(LOCKS).partition("\0")[0]


def is_live(lease: str) -> Condition:
    """The condition that this lease has not ended."""
    return Condition(LEASES + lease, "revision", ">", 0)


def put_attached(lease: str, key: str, value: bytes) -> Transaction:
    """Set a key that is deleted when this lease ends. Nothing is set if it has ended already."""
    return Transaction((is_live(lease),), (Put(key, value), Put(f"{LEASED}{lease}/{key}", b"")))


def claim(lock: str, lease: str, claimed: LockClaim) -> Transaction:
    """Claim a lock, unless the lease has ended. A client that repeats a claim keeps its position in
    the queue, because the claim's `created` revision stays."""
    return put_attached(lease, claim_key(lock, lease), encode(claimed))


def release(lock: str, lease: str, revision: int) -> Transaction:
    """Release the claim that was last made at this revision. If this comes late, the same client
    may have claimed the lock again."""
    key = claim_key(lock, lease)
    same = Condition(key, "revision", "=", revision)
    return Transaction((same,), (Delete(key), Delete(f"{LEASED}{lease}/{key}")))


def places_warning(lock: str, places: int, others: int) -> str:
    """The warning for claims that disagree. Each is served by its own number."""
    claims = f"the lock {lock} is claimed with places={places} and with places={others}"
    return f"{claims}, so up to {max(places, others)} may hold it: use one number everywhere"


class LockQueues:
    """The claims to each lock in the order of their turns, read once and then updated by changes.

    A new claim comes last. So each queue stays in order without being sorted again, a claim only
    moves forward, and a change costs as much for a thousand claims as for one.
    """

    def __init__(self, claims: Iterable[KeyValue] = ()) -> None:
        self._queues: dict[str, collections.OrderedDict[str, KeyValue]] = {}
        for entry in sorted(claims, key=lambda entry: entry.created):
            self._queue(entry.key)[entry.key] = entry

    def update(self, change: StoreChange) -> None:
        """Update the queues with a change. It is ignored if the queues were read later."""
        queue = self._queue(change.key)
        key = change.key
        if key in queue and queue[key].revision >= change.revision:
            return
        if change.entry is not None:
            queue[key] = change.entry
            return
        queue.pop(key, None)
        if not queue:
            del self._queues[lock_of(key)]

    def claimed_at(self, key: str) -> int:
        """The revision at which the claim at `key` was made; 0 if there is none."""
        return self._queues[lock_of(key)][key].revision if key in self else 0

    def __contains__(self, key: str) -> bool:
        return key in self._queues.get(lock_of(key), ())

    def holders(self, key: str) -> Iterator[KeyValue]:
        """The claims that have the same lock as the one at `key` wants. Nobody overtakes a claim
        that waits, even if it asks for fewer places than others do."""
        queue = self._queues.get(lock_of(key))
        for ahead, entry in enumerate(queue.values() if queue is not None else ()):
            if ahead >= CLAIMS.decode(entry.value).places:
                return
            yield entry

    def token(self, key: str) -> int:
        """The fencing token of the claim at `key`; 0 while it waits."""
        return next((entry.created for entry in self.holders(key) if entry.key == key), 0)

    def _queue(self, key: str) -> collections.OrderedDict[str, KeyValue]:
        return self._queues.setdefault(lock_of(key), collections.OrderedDict())


# --- lease expiry ---------------------------------------------------------------------------------
# The leader's side of leases: which ones have expired.
#
# A holder renews its lease at the leader. It counts the lease from the moment in which it *sent*
# the renewal, and gives up by itself after `LEASE_S`. The leader ends a lease, by a change of the
# store, after `EXPIRY_TIMEOUT_S` without a reply of its own. So nobody else gets what a living
# holder still has.
#
# Three rules make that hold:
#
# * The caller answers only when a majority has confirmed this leader in a round that began after
#   the renewal arrived. So no reply of a deposed leader extends a lease that its successor does
#   not know.
# * A new leader counts the timeout from its own election at the earliest, because its predecessor
#   may have answered just before.
# * Once this leader has decided to end a lease, it never answers it again, whether the change is
#   committed or not.
#
# The sessions of workers, which run programs, are such leases (`worker_sessions`), and so are those
# of clients, who hold locks (`leases`).
#
# **A planned restart.** A daemon that stops stores an *extension* in each lease that is renewed
# meanwhile, so a holder that has died before gets none. The leader then waits `EXTENDED_EXPIRY_S`.
# The daemon also leaves a *marker* for the lease: a file, which the holder locks. For `RESTART_S`
# after its last renewal, each moment in which the holder sees that file counts as a renewal.
#
# The next daemon removes the markers once it reaches the leader. It ends an extension after
# `EXPIRY_TIMEOUT_S`, or sooner if nobody has locked its marker. A living holder ends its own, after
# an ordinary renewal. A client on another host has no marker, and relies on the whole extension.
#
# Rejected: taking a missing socket for the marker. Whoever forwards that socket can fail, while the
# daemon is back.

RESTART_S: Final = 32.0
"""For a restart of 20 s on a busy host, with the stop before it and an election after it."""

EXTENDED_EXPIRY_S: Final = (RESTART_S + LEASE_S) * EXPIRY_TIMEOUT_S / LEASE_S

ASK_TO_STOP_S: Final = 6.5
KILL_S: Final = 7.75
"""The ages of a lease at which its programs are asked to stop, and killed."""


class LeaseExpiry:
    """The leases that one leader knows, in one term."""

    def __init__(self, *, now: float) -> None:
        self._since = now
        """When this leader was elected."""
        self._answered_at: dict[str, float] = {}
        """When the leader last answered each lease. Without a reply yet: when it first knew of
        the lease."""
        self.ending: dict[str, None] = {}
        """The leases that it has decided to end."""
        self.extended: Set[str] = frozenset()
        """The leases that have an extension in the store."""

    def heard(self, lease: str, now: float) -> None:
        """A renewal has come, or the lease was opened."""
        self._answered_at.setdefault(lease, now)

    def may_answer(self, lease: str) -> bool:
        """Whether this lease may be extended: the leader has not decided to end it."""
        return lease not in self.ending

    def answered(self, lease: str, now: float) -> None:
        """A reply leaves now, and extends the lease."""
        assert self.may_answer(lease)
        self._answered_at[lease] = now

    def end(self, leases: Iterable[str]) -> None:
        """End these leases. From now on, none of them gets a reply."""
        self.ending.update(dict.fromkeys(leases))

    def unanswered_s(self, lease: str, now: float) -> float:
        """For how long no leader has replied to this lease, at least."""
        return now - self._answered_at.get(lease, self._since)

    def end_expired(self, stored: Iterable[str], now: float) -> None:
        """End the stored leases that have had no reply for too long."""
        for lease in stored:
            timeout_s = EXTENDED_EXPIRY_S if lease in self.extended else EXPIRY_TIMEOUT_S
            if self.unanswered_s(lease, now) >= timeout_s:
                self.end([lease])

    def forget(self, retained: Set[str]) -> None:
        """Forget all leases except `retained`."""
        self._answered_at = {each: at for each, at in self._answered_at.items() if each in retained}
        self.ending = {lease: None for lease in self.ending if lease in retained}
