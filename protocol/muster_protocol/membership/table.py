"""The member table: all known members, this node included, and the tombstones of reaped ones.

**Dead members stay dead.** Another node may push an old table, after it slept or was isolated for
days. While we remember a failed or left member, its record supersedes the old `Alive`, whose
incarnation is not higher. When we reap (forget) the member, we retain its id and incarnation as a
tombstone, and ignore claims about it up to that incarnation. If the member itself makes such a
claim, we notify it; it raises its incarnation and is a member again. Without tombstones, one node
with an old table revives a dead member again and again.

**Dead members also disappear.** Records travel with their age, so all nodes reap a failed member at
about the same time, and none takes over a failed member that is due to be reaped. Otherwise two
tables hand a dead member to each other for ever.

One gap remains: a node that first hears of a dead member from an old table shows it until its own
probes fail, one suspicion later.

Each change updates the checksum, whatever the order of changes, so comparing tables costs nothing.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterable, Iterator
from typing import Final

import msgspec

from muster_protocol.base.wire.framing import encode
from muster_protocol.base.wire.membership import NOBODY, Digest, MemberState, SyncTable
from muster_protocol.limits import PUSH_PULL_MEMBERS_MAX
from muster_protocol.membership.lifeguard import ACCUSERS_MAX, Suspicion
from muster_protocol.membership.member import Accusation, Member, MemberView, record_of
from muster_protocol.types import Address, NodeId, Rng, Size

TOMBSTONES_MAX: Final = 4_096
"""Reaped members whose incarnation is retained. This covers years of departures in a LAN cluster,
in less than a megabyte. The oldest are dropped first."""

MEMBERS_MAX: Final = PUSH_PULL_MEMBERS_MAX - 1
"""The limit of other members. Together with this node they fill a push-pull."""

PICK_TRIES: Final = 4
"""Random samples for each member to pick, before `pick` examines all members. This suffices if most
members qualify, which is the usual case. Otherwise it costs a few microseconds."""


LONGER_WEIGHT: Final = 1 / 8
SHORTER_WEIGHT: Final = 1 / 2
"""The weight of a new round trip in the mean, if it took longer or shorter than that. For longer
ones it is TCP's (RFC 6298). A busy host only adds time, so a short one says more about the
network."""


class MemberEntry(msgspec.Struct):
    """Another member: its record, and what this node saw itself."""

    member: Member
    since: float
    last_seen: float | None = None
    suspicion: Suspicion | None = None
    """The present suspicion or, for a failed member, the last one."""
    round_trip_s: float | None = None
    """The weighted mean of its replies' times; None before the first answer."""
    unanswered: int = 0
    """How many of our last pings in a row the member did not answer itself. Pings to a failed
    member do not count."""
    pings: int = 0
    """All our pings to it, and how many it answered itself."""
    answers: int = 0

    def answered(self, took_s: float | None) -> None:
        """It answered a ping of ours itself. `took_s` is None if the time was not measured."""
        self.unanswered = 0
        self.answers += 1
        if took_s is not None:
            mean_s = took_s if self.round_trip_s is None else self.round_trip_s
            weight = SHORTER_WEIGHT if took_s < mean_s else LONGER_WEIGHT
            self.round_trip_s = mean_s + (took_s - mean_s) * weight

    @property
    def state(self) -> MemberState:
        return self.member.state

    @property
    def accuser(self) -> NodeId:
        """The first node that could not reach the member; NOBODY if it is not suspected."""
        return next(iter(self.suspicion.accusers)) if self.suspicion is not None else NOBODY


class Table:
    """All members. `me` is this node's own record; the entries are the others."""

    def __init__(self, me: Member, *, now: float) -> None:
        self._me = me
        self._me_since = now
        self._entries: dict[NodeId, MemberEntry] = {}
        self._suspects: dict[NodeId, MemberEntry] = {}
        self._named: dict[str, dict[NodeId, None]] = {}
        self._listed: list[MemberEntry] | None = []
        """The entries as a list, for random sampling; None until it is needed again."""
        self._counts = dict.fromkeys(MemberState, 0)
        self._tombstones: dict[NodeId, int] = {}
        self._checksum = _fingerprint(me)

    @property
    def me(self) -> Member:
        return self._me

    def set_me(self, me: Member, *, now: float) -> None:
        """Replace our own record."""
        if me.state != self._me.state:
            self._me_since = now
        self._checksum ^= _fingerprint(self._me) ^ _fingerprint(me)
        self._me = me

    def __len__(self) -> int:
        return len(self._entries) + 1

    def get(self, node: NodeId) -> MemberEntry | None:
        """Another member's entry; None for unknown nodes and for this node."""
        return self._entries.get(node)

    def entries(self) -> Iterable[MemberEntry]:
        """The others, in the order in which this node met them."""
        return self._entries.values()

    def suspects(self) -> Iterable[MemberEntry]:
        """The members that are suspected now."""
        return self._suspects.values()

    @property
    def has_suspects(self) -> bool:
        """Whether any member is suspected. This is asked after every event, so it must be cheap."""
        return bool(self._suspects)

    def count(self, state: MemberState) -> int:
        """The number of other members in a state."""
        return self._counts[state]

    @property
    def present(self) -> int:
        """Members alive or suspected, this node included: the n of every formula."""
        return 1 + self._counts[MemberState.ALIVE] + self._counts[MemberState.SUSPECT]

    @property
    def is_full(self) -> bool:
        return len(self._entries) >= MEMBERS_MAX

    def insert(self, member: Member, *, since: float) -> MemberEntry:
        """Add a new member."""
        assert member.id not in self._entries, f"{member.id} is in the table already"
        assert member.id != self._me.id, "the own record is not an entry"
        entry = MemberEntry(member, since)
        self._entries[member.id] = entry
        self._listed = None
        self._named.setdefault(member.name, {})[member.id] = None
        self._tombstones.pop(member.id, None)
        self._counts[member.state] += 1
        self._checksum ^= _fingerprint(member)
        return entry

    def change(self, entry: MemberEntry, member: Member, *, since: float) -> None:
        """Replace a member's record. `since` applies only if its state changes."""
        old = entry.member
        self._checksum ^= _fingerprint(old) ^ _fingerprint(member)
        self._counts[old.state] -= 1
        self._counts[member.state] += 1
        entry.member = member
        if old.name != member.name:
            self._remove_name(old)
            self._named.setdefault(member.name, {})[member.id] = None
        if old.state != member.state:
            entry.since = since
        if member.state is MemberState.SUSPECT:
            self._suspects[member.id] = entry
        else:
            self._suspects.pop(member.id, None)
            # A failed member keeps its accusers, for operators to read.
            if member.state is not MemberState.FAILED:
                entry.suspicion = None

    def forget(self, node: NodeId) -> None:
        """Reap a member, but retain its id and incarnation as a tombstone."""
        entry = self._entries.pop(node)
        self._listed = None
        self._remove_name(entry.member)
        self._suspects.pop(node, None)
        self._counts[entry.state] -= 1
        self._checksum ^= _fingerprint(entry.member)
        self._tombstones[node] = entry.member.incarnation
        if len(self._tombstones) > TOMBSTONES_MAX:
            del self._tombstones[next(iter(self._tombstones))]

    def tombstone(self, node: NodeId) -> int | None:
        """The incarnation up to which claims about a reaped member are ignored."""
        return self._tombstones.get(node)

    def sizes(self) -> Iterator[Size]:
        """The sizes of these collections, and their limits."""
        yield Size("members", len(self._entries), MEMBERS_MAX)
        yield Size("tombstones", len(self._tombstones), TOMBSTONES_MAX)
        for entry in self._suspects.values():
            if entry.suspicion is not None:
                accusers = len(entry.suspicion.accusers)
                yield Size(f"accusers of {entry.member.name}", accusers, ACCUSERS_MAX)

    def named(self, name: str) -> list[Member]:
        """All members of this name, this node included."""
        members = [self._entries[node].member for node in self._named.get(name, ())]
        return [*members, self._me] if self._me.name == name else members

    def _remove_name(self, member: Member) -> None:
        holders = self._named[member.name]
        del holders[member.id]
        if not holders:
            del self._named[member.name]

    def present_at(self, address: Address) -> NodeId | None:
        """The present member that claims an address."""
        for entry in self._entries.values():
            if entry.member.address == address and entry.member.is_present:
                return entry.member.id
        return None

    def pick(
        self, rng: Rng, count: int, wanted: Callable[[MemberEntry], bool]
    ) -> list[MemberEntry]:
        """Pick up to `count` different members for which `wanted` is true, at random.

        It samples from all members and discards the unwanted, so that a round of few packets need
        not examine every member. If too few samples succeed, it examines all.
        """
        if self._listed is None:
            self._listed = list(self._entries.values())
        listed = self._listed
        chosen = dict[NodeId, MemberEntry]()
        if len(listed) > PICK_TRIES * count:
            for _ in range(PICK_TRIES * count):
                entry = listed[rng.randrange(len(listed))]
                if wanted(entry):
                    chosen[entry.member.id] = entry
                if len(chosen) == count:
                    return list(chosen.values())
        candidates = [entry for entry in self._entries.values() if wanted(entry)]
        return rng.sample(candidates, min(count, len(candidates)))

    def digest(self) -> Digest:
        """A digest of the whole table, 14 bytes on the wire."""
        return Digest(len(self), self._checksum)

    def for_sync(self, *, now: float) -> SyncTable:
        """The whole table, for a push-pull."""
        mine = record_of(self._me, age_s=now - self._me_since)
        rows = (
            record_of(entry.member, age_s=now - entry.since, by=entry.accuser)
            for entry in self.entries()
        )
        return SyncTable((mine, *rows))

    def views(self) -> tuple[MemberView, ...]:
        """The whole table, for operators and other state machines; this node first."""
        others = (
            _view(entry.member, entry.since, entry.last_seen, entry.suspicion)
            for entry in self.entries()
        )
        return (_view(self._me, self._me_since, None, None), *others)


def _view(
    member: Member, since: float, last_seen: float | None, suspicion: Suspicion | None
) -> MemberView:
    accusers = suspicion.accusers if suspicion is not None else {}
    return MemberView(
        id=member.id,
        name=member.name,
        address=member.address,
        incarnation=member.incarnation,
        state=member.state,
        since=since,
        last_seen=last_seen,
        meta=member.meta,
        suspected_by=tuple(Accusation(by, reason) for by, reason in accusers.items()),
    )


def _fingerprint(member: Member) -> int:
    """63 bits of id, incarnation and state, and for present members also of name, address and
    metadata. A suspected member counts as alive."""
    if member.is_present:
        data = encode(member.claimed(MemberState.ALIVE, member.incarnation))
    else:
        data = encode((member.id, member.incarnation, int(member.state)))
    return int.from_bytes(hashlib.blake2b(data, digest_size=8).digest(), "big") >> 1
