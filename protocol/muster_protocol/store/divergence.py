"""Detect replicas whose state differs although they applied the same log.

Such a replica has a bug or bad memory, and Raft itself never notices. So every
`FINGERPRINT_INTERVAL` log indexes, each voter sends the fingerprint of its state to the others, and
compares those that it receives. If a majority agrees, the voters that differ are named. Otherwise
all are reported.

In etcd, the leader compares hashes now and then (its corruption check). Here every voter
compares, so this also finds a wrong leader.

**Fingerprints.** A fingerprint of the replicated state that is cheap to update.

A digest of the whole store would take time in proportion to its size. Instead, each item (a key
with its entry, or a session) has a hash of 128 bits. The fingerprint is the sum of these hashes
modulo 2^128, combined with the counters. A change subtracts one hash and adds another, in any
order. States that differ by a bug have equal sums with a probability of 2^-128. An attacker could
construct equal sums (Wagner's generalised birthday attack), but would need write access, and so
gains nothing (Clarke et al., "Incremental Multiset Hash Functions", 2003).

Hashing took a third of the time of a change. So a change only notes the items that it touched.
They are hashed when the fingerprint is needed or when they have become many. So an item that
changes often, like a busy client's session, is hashed once for many changes.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from hashlib import blake2b
from typing import Any, Final

import msgspec

from muster_protocol.base.wire.framing import encode
from muster_protocol.base.wire.raft import Voter
from muster_protocol.types import NodeId

FINGERPRINT_BYTES: Final = 16
MODULUS: Final = 1 << (8 * FINGERPRINT_BYTES)
_NAMELESS_HASH: Final = blake2b(encode(["", None])[:-1], digest_size=FINGERPRINT_BYTES)
"""It has all that `hash_of` hashes before an item without a name."""


def hash_of(item: object, name: str = "") -> int:
    """The hash of one item. `name`: for an item that does not contain its own."""
    digest = blake2b(encode([name, item]), digest_size=FINGERPRINT_BYTES).digest()
    return int.from_bytes(digest, "big")


def sum_of_hashes(items: Iterable[object]) -> int:
    """The sum of `hash_of` for items that contain their names. Copying a hash is faster than
    making one."""
    total = 0
    begin = _NAMELESS_HASH.copy
    from_bytes = int.from_bytes  # each lookup would make a new bound method
    for data in map(encode, items):
        digest = begin()
        digest.update(data)
        total += from_bytes(digest.digest())
    return total


class Hashes:
    """The hashes of one table's items, and their sum."""

    def __init__(self, table: Mapping[str, Any], *, named: bool) -> None:
        """`named`: an item does not contain its own name, so the name is hashed with it."""
        self._table = table
        self._named = named
        self._hashes: dict[str, int] = {}
        self.sum = 0

    def renew(self, names: Iterable[str]) -> None:
        """Hash these items again: they changed or were removed."""
        hashes = self._hashes
        table = self._table
        total = self.sum
        for name in names:
            total -= hashes.get(name, 0)
            item = table.get(name)
            if item is None:
                hashes.pop(name, None)
                continue
            hashed = hash_of(item, name if self._named else "")
            hashes[name] = hashed
            total += hashed
        self.sum = total % MODULUS


def fingerprint(sums: Iterable[int], counters: Iterable[int]) -> bytes:
    """The fingerprint of the tables' sums and of the state's counters."""
    total = sum(sums) % MODULUS
    state = encode([total.to_bytes(FINGERPRINT_BYTES, "big"), *counters])
    return blake2b(state, digest_size=FINGERPRINT_BYTES).digest()


FINGERPRINT_INTERVAL: Final = 64
"""Log indexes between two fingerprints: a few hundred bytes a second under full load."""

LAG_FINGERPRINTS_MAX: Final = 32
"""A voter may lag by this many fingerprints, 2,048 entries, and is still compared."""


class Diverged(msgspec.Struct, frozen=True):
    """At `index`, these voters differ from a majority. Without a majority, it lists all voters with
    a known state."""

    index: int
    who: tuple[NodeId, ...]


class Divergence:
    """This voter's knowledge of all voters' states."""

    def __init__(self, *, me: NodeId, replicas: Iterable[Voter]) -> None:
        """`replicas`: the seats that hold the state."""
        self._me = me
        self._replicas = {NodeId(seat.node): seat for seat in replicas}
        self._own_index = 0
        self._fingerprints: dict[int, dict[NodeId, bytes]] = {}
        self._evaluated_index = 0
        self._reported: dict[NodeId, frozenset[NodeId]] = {}
        """The voters that were reported, each with the voters from which it differed."""
        self.agreed_index = 0
        """The newest index at which a majority is known to have the same state."""

    @property
    def diverged(self) -> tuple[NodeId, ...]:
        """All voters that ever differed from a voter which still has its seat."""
        return tuple(self._reported)

    @property
    def indexes(self) -> int:
        """The number of indexes that are remembered."""
        return len(self._fingerprints)

    def reconfigured(self, replicas: Iterable[Voter]) -> None:
        """The seats changed. A node that lost its seat has no state any more: removing it is the
        fix, so the problem ends. A node that has a new seat with another journal has a new state.
        This node may have missed the change in between, so it compares the journals'
        generations."""
        before = self._replicas
        self._replicas = {NodeId(seat.node): seat for seat in replicas}
        staying = {node for node, seat in self._replicas.items() if before.get(node) == seat}
        self._reported = {
            node: remaining
            for node, others in self._reported.items()
            if node in staying and (remaining := others & staying)
        }
        for index, states in list(self._fingerprints.items()):
            of_staying = {node: state for node, state in states.items() if node in staying}
            if of_staying:
                self._fingerprints[index] = of_staying
            else:
                del self._fingerprints[index]

    def compare(self, node: NodeId, index: int, fingerprint: bytes) -> tuple[Diverged, ...]:
        """Compare the fingerprint of `node`, which may be this one, with those of the others at
        `index`. Returns new differences, each once. An index far ahead of ours is ignored, because
        it would displace those that we can compare."""
        if node == self._me:
            self._own_index = index
        is_far = index > self._own_index + FINGERPRINT_INTERVAL * LAG_FINGERPRINTS_MAX
        is_late = index <= self._evaluated_index or node not in self._replicas
        if index % FINGERPRINT_INTERVAL or is_late or is_far:
            return ()
        self._fingerprints.setdefault(index, {}).setdefault(node, fingerprint)
        due = [due_index for due_index in sorted(self._fingerprints) if self._is_due(due_index)]
        differences = tuple(filter(None, map(self._evaluate, due)))
        for due_index in due:
            self._evaluated_index = max(self._evaluated_index, due_index)
            del self._fingerprints[due_index]
        return differences

    def _is_due(self, index: int) -> bool:
        """Whether all voters have reported, or the missing ones had enough time."""
        is_old = index <= max(self._fingerprints) - FINGERPRINT_INTERVAL * LAG_FINGERPRINTS_MAX
        return len(self._fingerprints[index]) == len(self._replicas) or is_old

    def _evaluate(self, index: int) -> Diverged | None:
        states = self._fingerprints[index]
        fingerprints = list(states.values())
        most_common = max(fingerprints, key=fingerprints.count)
        has_majority = fingerprints.count(most_common) > len(self._replicas) // 2
        if has_majority:
            self.agreed_index = max(self.agreed_index, index)
        differs = [
            node for node, state in states.items() if state != most_common or not has_majority
        ]
        if fingerprints.count(most_common) == len(fingerprints):
            differs = []  # few have reported, and all of them agree
        newly_diverged = tuple(node for node in differs if node not in self._reported)
        for node in newly_diverged:
            self._reported[node] = frozenset(
                n for n, state in states.items() if state != states[node]
            )
        return Diverged(index, newly_diverged) if newly_diverged else None
