"""How hosts exchange their shared data: a machine that sends changes, and does anti-entropy.

Each host sends its own changes to all members at once, and they acknowledge them. All else is
repaired by comparing version vectors: when a stream opens, when a change comes before one that it
needs, and once in `ROUND_INTERVAL_S` with a random member.

    asker   Question  the version vector of the replica ids that were active lately, and a digest of
                      all others
    member  Answer    the changes that the asker lacks, or a repair if the log does not reach back
                      so far; `wants_all` if the digests differ: ask again, with the full vector

If the member itself lacks something, it asks in turn. A host has one question in flight at a time,
so after a partition it takes the missing changes from one member, and finds at the others that it
has them.

**A reply counts only while the asker still knows what it knew when it asked.** So a question
names the asker's replica id, which is new after each start. A host that crashed, and forgot changes
that were not on its disk yet, would otherwise take a reply that leaves them out.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Any, Final

import msgspec

from muster_protocol.effects import DeadlineReached, Effect, Emit, earliest
from muster_protocol.shared.entries import Change, ElementKey, Piece, Replica, digest_of, has
from muster_protocol.shared.values import MAP, has_conflicts, kinds_of
from muster_protocol.types import NodeId, Rng

ROUND_INTERVAL_S: Final = 30.0
"""Changes that were sent to nobody, because their writer was isolated or ended, reach all members
of a large cluster after a few rounds. A question has 40 bytes."""

REPLY_TIMEOUT_S: Final = 30.0
"""After this time without a reply, or without its next piece, ask another member. A link with 0.6
Mbit/s carries the longest answer in this time. If a member is isolated, its stream ends earlier."""

ACTIVE_WINDOW_S: Final = 600.0
"""A question names replica ids that have written within this time. All others are part of the
digest."""

CONFLICTED: Final = "shared.value.conflicted"
CONFLICT_NOTIFY_INTERVAL_S: Final = 60.0
"""How often a host notifies its agents of unresolved conflicts."""

NOTIFIED_CONFLICTS_MAX: Final = 100
"""After a long partition, agents are notified of so many conflicts at a time."""


# --- messages -------------------------------------------------------------------------------------


class Changes(msgspec.Struct, frozen=True, array_like=True, tag=3):
    """The sender has just made these changes."""

    changes: tuple[Change, ...]


class Ack(msgspec.Struct, frozen=True, array_like=True, tag=4):
    """An acknowledgement: the sender has the changes of this replica id up to this number."""

    replica_id: bytes
    number: int


class Question(msgspec.Struct, frozen=True, array_like=True, tag=5):
    """`rest_digest`: the digest of all replica ids that `version_vector` does not name; None if it
    names all."""

    replica_id: bytes
    number: int
    version_vector: dict[bytes, int]
    rest_digest: int | None


class Answer(msgspec.Struct, frozen=True, array_like=True, tag=6):
    """Repeats the question's `replica_id` and `number`. `acked`: the newest change of the asker
    that the sender has. `lacks`: the asker has something that the sender lacks."""

    replica_id: bytes
    number: int
    acked: int = 0
    lacks: bool = False
    changes: tuple[Change, ...] = ()
    piece: Piece | None = None
    wants_all: bool = False


Message = Changes | Ack | Question | Answer


# --- events and effects ---------------------------------------------------------------------------


class PeerUp(msgspec.Struct, frozen=True):
    """Event: a stream to this member is open."""

    node: NodeId


class PeerDown(msgspec.Struct, frozen=True):
    """Event: the stream to this member has ended."""

    node: NodeId


class Received(msgspec.Struct, frozen=True):
    """Event: a message of a member."""

    peer: NodeId
    message: Message


class Round(msgspec.Struct, frozen=True):
    """Event, once in `ROUND_INTERVAL_S`: compare with one of the members."""

    members: tuple[NodeId, ...]


class Send(Effect, msgspec.Struct, frozen=True):
    """Send a message to these members."""

    peers: Sequence[NodeId]
    message: Message


class Persist(Effect, msgspec.Struct, frozen=True):
    """Write these changes to the disk; None: write the whole replica."""

    changes: Sequence[Change] | None


class Touched(Effect, msgspec.Struct, frozen=True):
    """These places have changed."""

    places: frozenset[ElementKey]


# --- the machine ----------------------------------------------------------------------------------


class _Peer(msgspec.Struct):
    """`acked`: the newest of our changes that it has. `unacked`: a change that it has not
    acknowledged, and since when. `is_in_sync`: at the last comparison, it had all that we had."""

    is_up: bool = False
    acked: int = 0
    unacked: int = 0
    since: float = 0.0
    is_in_sync: bool = False


class Exchange:
    """The machine of one host, from the start of its daemon to the end."""

    def __init__(self, replica: Replica, replica_id: bytes, rng: Rng) -> None:
        self.replica = replica
        self.replica_id = replica_id
        self.conflicts: dict[ElementKey, float] = {}
        """Values with a conflict, and since when."""
        self.mixed: dict[str, float] = {}
        """Keys with several types, and since when."""
        self.confirmed = 0
        """The newest change of this replica id that a member has acknowledged."""
        self._rng = rng
        self._peers: dict[NodeId, _Peer] = {}
        self._due: dict[NodeId, None] = {}
        """The members to ask next."""
        self._active: dict[bytes, float] = {}
        """When each replica id has last written."""
        self._number = 0
        self._asked: NodeId | None = None
        self._reply_deadline: float | None = None
        self._pieces: list[Piece] = []
        self._notify_conflicts_at: float | None = None
        self._on_event: dict[type[Any], Callable[[Any, float], list[Effect]]] = {
            Received: lambda event, now: self._on_message[type(event.message)](
                event.peer, event.message, now
            ),
            PeerUp: self._on_peer_up,
            PeerDown: self._on_peer_down,
            Round: self._on_round,
            DeadlineReached: self._on_deadline,
        }
        self._on_message: dict[type[Any], Callable[[NodeId, Any, float], list[Effect]]] = {
            Changes: self._on_changes,
            Ack: self._on_ack,
            Question: self._on_question,
            Answer: self._on_answer,
        }

    @property
    def deadline(self) -> float | None:
        return earliest(self._reply_deadline, self._notify_conflicts_at)

    def handle(self, event: Any, *, now: float) -> tuple[Effect, ...]:
        effects = self._on_event[type(event)](event, now)
        return (*effects, *self._ask(now), *self._touched(now))

    def wrote(self, changes: Sequence[Change], *, now: float) -> tuple[Effect, ...]:
        """A user of this host has made these changes."""
        if not changes:
            return ()
        self._active[self.replica_id] = now
        newest = changes[-1].number
        for peer in self._peers.values():
            if not peer.unacked:
                peer.unacked = newest
                peer.since = now
        up = [node for node, peer in self._peers.items() if peer.is_up]
        sends = (Send(up, Changes(tuple(changes))),) if up else ()
        return (Persist(changes), *sends, *self._touched(now))

    def change_replica_id(self, replica_id: bytes) -> None:
        """Go on with another replica id: this process may be a clone of one that goes on
        elsewhere."""
        self.replica_id = replica_id
        self._end_question()
        self.confirmed = 0
        for node, peer in self._peers.items():
            peer.acked = 0
            peer.unacked = 0
            if peer.is_up:
                self._due[node] = None  # it may lack changes of the previous replica id

    def lags(self, now: float) -> dict[NodeId, float]:
        """For each member that lacks changes of this host, since how many seconds."""
        return {node: now - peer.since for node, peer in self._peers.items() if peer.unacked}

    def ask_all(self, *, now: float) -> tuple[Effect, ...]:
        """Find out whether others have all that this host has."""
        for node, peer in self._peers.items():
            peer.is_in_sync = False
            if peer.is_up:
                self._due[node] = None
        return tuple(self._ask(now))

    @property
    def only_here(self) -> int:
        """How many changes no host in reach has, as far as this one has heard since `ask_all`."""
        newest = self.replica.version_vector.get(self.replica_id, 0)
        peers = self._peers.values()
        unreplicated = [newest - peer.acked for peer in peers if peer.is_up and peer.is_in_sync]
        return min(unreplicated, default=sum(self.replica.version_vector.values()))

    def _touched(self, now: float) -> tuple[Effect, ...]:
        if not self.replica.touched:
            return ()
        places = frozenset(self.replica.touched)
        self.replica.touched.clear()
        for place in places:
            if not has_conflicts(self.replica, place):
                self.conflicts.pop(place, None)
            elif place not in self.conflicts:
                self.conflicts[place] = now
                self._notify_conflicts_at = now
            if len(kinds_of(self.replica, place.key)) > 1:
                self.mixed.setdefault(place.key, now)
            else:
                self.mixed.pop(place.key, None)
        return (Touched(places),)

    def _peer(self, node: NodeId) -> _Peer:
        return self._peers.setdefault(node, _Peer())

    # --- what members have ------------------------------------------------------------------------

    def _on_peer_up(self, event: PeerUp, now: float) -> list[Effect]:
        self._on_peer_down(PeerDown(event.node), now)  # a question over an older stream is lost
        peer = self._peer(event.node)
        peer.is_up = True
        peer.acked = 0  # it may have an older disk than before
        self._due[event.node] = None
        return []

    def _on_peer_down(self, event: PeerDown, _now: float) -> list[Effect]:
        self._peer(event.node).is_up = False
        self._due.pop(event.node, None)
        if self._asked == event.node:
            self._end_question()
        return []

    def _on_ack(self, node: NodeId, message: Ack, now: float) -> list[Effect]:
        if message.replica_id == self.replica_id:
            self._record_ack(node, message.number, now)
        return []

    def _record_ack(self, node: NodeId, number: int, now: float) -> None:
        peer = self._peer(node)
        newest = self.replica.version_vector.get(self.replica_id, 0)
        peer.acked = max(peer.acked, number)
        self.confirmed = max(self.confirmed, number)
        if peer.acked >= newest:
            peer.unacked = 0
        elif peer.acked >= peer.unacked:
            peer.unacked = newest
            peer.since = now

    def _on_changes(self, node: NodeId, message: Changes, now: float) -> list[Effect]:
        new = self._apply(message.changes, now)
        last = message.changes[-1]
        if not has(self.replica.version_vector, last.dot):  # something before it is missing
            self._due[node] = None
        ack = Ack(last.replica_id, self.replica.version_vector.get(last.replica_id, 0))
        reply = Send((node,), ack)
        return [Persist(new), reply] if new else [reply]

    def _apply(self, changes: Iterable[Change], now: float) -> list[Change]:
        new = [change for change in changes if self.replica.apply(change)]
        for change in new:
            self._active[change.replica_id] = now
        return new

    # --- comparing --------------------------------------------------------------------------------

    def _on_round(self, event: Round, now: float) -> list[Effect]:
        up = [node for node, peer in self._peers.items() if peer.is_up]  # also after a short outage
        self._peers = {node: self._peer(node) for node in (*event.members, *up)}
        self._active = {
            replica_id: at for replica_id, at in self._active.items() if now < at + ACTIVE_WINDOW_S
        }
        if up:
            self._due[up[self._rng.randrange(len(up))]] = None
        return []

    def _ask(self, now: float) -> list[Effect]:
        """Ask the next member, unless a question is in flight."""
        if self._asked is not None or not self._due:
            return []
        self._asked = next(iter(self._due))
        del self._due[self._asked]
        recent = {
            replica_id: self.replica.version_vector[replica_id] for replica_id in self._active
        }
        return self._send_question(recent, (self.replica.digest - digest_of(recent)) % 2**64, now)

    def _end_question(self) -> None:
        self._asked = None
        self._reply_deadline = None

    def _send_question(
        self, version_vector: dict[bytes, int], rest: int | None, now: float
    ) -> list[Effect]:
        assert self._asked is not None
        self._number += 1
        self._pieces = []
        self._reply_deadline = now + REPLY_TIMEOUT_S
        return [Send((self._asked,), Question(self.replica_id, self._number, version_vector, rest))]

    def _on_question(self, node: NodeId, question: Question, now: float) -> list[Effect]:
        mine = self.replica.version_vector
        version_vector = question.version_vector
        if question.rest_digest is not None:
            named = {
                replica_id: mine[replica_id] for replica_id in version_vector if replica_id in mine
            }
            if (self.replica.digest - digest_of(named)) % 2**64 != question.rest_digest:
                return [Send((node,), Answer(question.replica_id, question.number, wants_all=True))]
            version_vector = mine | version_vector
        lacks = any(not has(mine, dot) for dot in version_vector.items())
        if lacks:
            self._due[node] = None
        self._record_ack(node, version_vector.get(self.replica_id, 0), now)
        reply = Answer(
            question.replica_id, question.number, mine.get(question.replica_id, 0), lacks
        )
        changes = self.replica.changes_since(version_vector)
        if changes is not None:
            self._peer(node).is_in_sync = not changes
            return [Send((node,), msgspec.structs.replace(reply, changes=tuple(changes)))]
        pieces = self.replica.repair(version_vector)
        return [Send((node,), msgspec.structs.replace(reply, piece=piece)) for piece in pieces]

    def _on_answer(self, node: NodeId, reply: Answer, now: float) -> list[Effect]:
        if (node, self.replica_id, self._number) != (self._asked, reply.replica_id, reply.number):
            return []  # it came too late
        if reply.wants_all:
            return self._send_question(dict(self.replica.version_vector), None, now)
        if reply.piece is not None:
            self._pieces.append(reply.piece)
            if reply.piece.version_vector is None:
                self._reply_deadline = now + REPLY_TIMEOUT_S
                return []  # more pieces follow
        self._end_question()
        self._record_ack(node, reply.acked, now)
        self._peer(node).is_in_sync = not reply.lacks
        if self._pieces:
            self.replica.merge(self._pieces)
            self._pieces = []
            persist = Persist(None)
        elif new := self._apply(reply.changes, now):
            persist = Persist(new)
        else:
            return []
        self._due[node] = None  # the next question shows the member that this host has them
        return [persist]

    def _on_deadline(self, _event: DeadlineReached, now: float) -> list[Effect]:
        if self._reply_deadline is not None and now >= self._reply_deadline:
            self._end_question()
        if self._notify_conflicts_at is None or now < self._notify_conflicts_at:
            return []
        self._notify_conflicts_at = now + CONFLICT_NOTIFY_INTERVAL_S if self.conflicts else None
        notified = list(self.conflicts)[:NOTIFIED_CONFLICTS_MAX]
        for place in notified:  # the others come first next time
            self.conflicts[place] = self.conflicts.pop(place)
        effects: list[Effect] = []
        for kind, key, part in notified:
            data = {"key": key, "field": part} if kind == MAP else {"key": key}
            effects.append(Emit(CONFLICTED, data, subject=key))
        return effects
