"""The witness: a voter without a log. With one, a site of two nodes survives the loss of either.

**What it stores.** It runs no engine. It stores its term, its vote in that term, and a high-water
**mark**: the term and index of one log entry. It votes only for nodes whose log reaches at least to
this entry. A leader that cannot commit without the witness (`WitnessCalls`) asks it to raise the
mark to the last entry on the leader's own disk. The leader counts the reply like that of a
follower that has the log up to there.

**Why this is safe.** It is Raft's voter, reduced to what safety needs (Ongaro & Ousterhout, Raft,
5.4.1). The election restriction compares only the term and index of the last entry. And whoever
acknowledges an append only promises that later leaders will have its entries. The mark never goes
down. The log of a follower can become shorter, but only if a leader of a later term replaced its
end, and an entry of that later term is a higher mark. A mark that is too high loses nothing: the
witness merely waits for a node that has the entry.

**Durability.** Term, vote and mark are its *promises* (etcd/raft's HardState). Each is on the disk
before it is sent: its `Persist` comes before the effects that depend on it. Promises survive the
loss of the seat. They still hold if the witness gets another seat in the same cluster.

Two nodes need such a voter: without it, they block when one of them stops.

Rejected: a journal of entries without their data. It grows and must be trimmed. And if the leader
reaches the witness first, the witness is ahead of the other node and gains nothing by that.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from typing import Any, Final

import msgspec

from muster_protocol.base.wire import raft as frames
from muster_protocol.base.wire.framing import Decoder, encode
from muster_protocol.effects import Effect, Notify, Persist
from muster_protocol.errors import RemoteError, StorageCorrupt
from muster_protocol.store.raft.elections import ELECTION_MIN_S
from muster_protocol.store.raft.events import (
    FrameReceived,
    LogView,
    PeerDown,
    PeerUp,
    SendFrame,
    SuspendVoting,
)
from muster_protocol.types import HexId, NodeId, OptionalHexId, Severity, UInt

WITNESS_RECORD: Final = "witness"
RECORD_FORMAT: Final = 1

Effects = tuple[Effect, ...]


class Promises(msgspec.Struct, frozen=True, array_like=True):
    """The facts that a witness must not forget. If it does, it gets a new generation, and no longer
    counts with its old seat (D23)."""

    format: int
    node: HexId
    cluster: HexId
    generation: frames.Generation
    term: UInt = 0
    vote: OptionalHexId = ""
    mark_term: UInt = 0
    mark_index: UInt = 0

    @property
    def mark(self) -> tuple[int, int]:
        """Term and index of the entry that a candidate's log must reach."""
        return (self.mark_term, self.mark_index)


_PROMISES: Decoder[Promises] = Decoder(Promises)


def load_promises(data: bytes | None, *, path: str) -> Promises | None:
    """The stored promises, None if there are none. Errors: StorageCorrupt."""
    if data is None:
        return None
    try:
        promises = _PROMISES.decode(data)
    except RemoteError as error:
        raise StorageCorrupt(f"{path}: not the record of a witness") from error
    if promises.format != RECORD_FORMAT:
        raise StorageCorrupt(
            f"{path}: a witness's record of format {promises.format}, "
            f"this version knows {RECORD_FORMAT}"
        )
    return promises


def persist(promises: Promises) -> Persist:
    """The effect that writes these promises to the disk."""
    return Persist(WITNESS_RECORD, encode(promises))


class Witness:
    """One witness, as a machine without timers."""

    def __init__(self, promises: Promises) -> None:
        self.promises = promises
        self.leader: NodeId | None = None
        self.suspended = ""
        """Why this witness has stopped answering; "" while it answers."""

        self._heard_at = float("-inf")
        self._links: dict[NodeId, int] = {}
        self._frame_handlers: dict[type[Any], Callable[[NodeId, Any, float], Effects]] = {
            frames.Mark: self._on_mark,
            frames.VoteRequest: self._on_vote_request,
            frames.PreVoteRequest: self._on_pre_vote_request,
            frames.ReadProbe: self._on_read_probe,
            frames.HigherTerm: self._on_higher_term,
        }

    @property
    def deadline(self) -> float | None:
        return None

    def handle(self, event: Any, *, now: float) -> Effects:
        if isinstance(event, PeerUp):
            self._links[event.peer] = event.epoch
            return ()
        if isinstance(event, PeerDown):
            return self._on_peer_down(event)
        if isinstance(event, SuspendVoting):
            return self._on_suspend(event)
        assert isinstance(event, FrameReceived)
        handler = self._frame_handlers.get(type(event.frame))
        is_current = self._links.get(event.peer) == event.epoch
        if handler is None or not is_current or self.suspended:
            return ()  # not for a witness, from an old connection, or the witness is suspended
        return handler(event.peer, event.frame, now)

    def hears_leader(self, now: float) -> bool:
        """Whether a leader has sent something lately, over a stream that is still open."""
        return self.leader is not None and now - self._heard_at < ELECTION_MIN_S

    def _on_peer_down(self, event: PeerDown) -> Effects:
        if self._links.get(event.peer) == event.epoch:
            del self._links[event.peer]
            if self.leader == event.peer:
                self.leader = None  # from now on, the witness votes for another leader
        return ()

    def _on_suspend(self, event: SuspendVoting) -> Effects:
        if self.suspended:
            return ()
        self.suspended = event.reason
        fields = {"reason": event.reason}
        return (Notify("raft.voting.suspended", Severity.ERROR, fields),)

    # --- from leaders -----------------------------------------------------------------------

    def _on_mark(self, peer: NodeId, frame: frames.Mark, now: float) -> Effects:
        if frame.term < self.promises.term:
            return self._reply_higher_term(peer)
        stored = self._adopt_term(frame.term)
        self.leader = peer
        self._heard_at = now
        if not frame.index:  # a heartbeat
            return (*stored, SendFrame(peer, frames.Ack(frame.term, 1, success=False, reset=False)))
        if (frame.index_term, frame.index) > self.promises.mark:
            stored = self._promise(mark_term=frame.index_term, mark_index=frame.index)
        ack = frames.Ack(frame.term, frame.index + 1, success=True, reset=False)
        return (*stored, SendFrame(peer, ack))

    def _on_read_probe(self, peer: NodeId, frame: frames.ReadProbe, _now: float) -> Effects:
        if frame.term < self.promises.term:
            return self._reply_higher_term(peer)
        return (
            *self._adopt_term(frame.term),
            SendFrame(peer, frames.ReadEcho(frame.term, frame.round)),
        )

    # --- from candidates --------------------------------------------------------------------

    def _on_pre_vote_request(
        self, peer: NodeId, frame: frames.PreVoteRequest, now: float
    ) -> Effects:
        if frame.term < self.promises.term:
            return self._reply_higher_term(peer)
        granted = (
            frame.next_term > self.promises.term
            and (frame.last_term, frame.last_index) >= self.promises.mark
            and not self.hears_leader(now)
        )
        return (SendFrame(peer, frames.PreVote(self.promises.term, frame.round, granted)),)

    def _on_vote_request(self, peer: NodeId, frame: frames.VoteRequest, _now: float) -> Effects:
        if frame.term < self.promises.term:
            return self._reply_higher_term(peer)
        stored = self._adopt_term(frame.term)
        is_behind = (frame.last_term, frame.last_index) < self.promises.mark
        if is_behind or self.promises.vote not in ("", peer):  # it gets no vote
            return stored
        if not self.promises.vote:
            stored = self._promise(vote=peer)
        return (*stored, SendFrame(peer, frames.Vote(frame.term)))

    # --- terms and promises -----------------------------------------------------------------

    def _on_higher_term(self, _peer: NodeId, frame: frames.HigherTerm, _now: float) -> Effects:
        return self._adopt_term(frame.term)

    def _reply_higher_term(self, peer: NodeId) -> Effects:
        return (SendFrame(peer, frames.HigherTerm(self.promises.term)),)

    def _adopt_term(self, term: int) -> Effects:
        """Adopt this term if it is a later one. The witness stores the term before it sends
        anything in it."""
        if term <= self.promises.term:
            return ()
        self.leader = None
        return self._promise(term=term, vote="")

    def _promise(self, **changes: Any) -> Effects:
        self.promises = msgspec.structs.replace(self.promises, **changes)
        return (persist(self.promises),)


# --- the leader's side ----------------------------------------------------------------------

STALL_TIMEOUT_S: Final = ELECTION_MIN_S
"""A follower that acknowledges nothing for so long counts as gone, like a leader that is
unresponsive for so long."""


class WitnessCalls:
    """Decides when a leader asks the witness to raise its mark, and how far.

    The witness answers at once and has no data. If it were asked for every entry, the leader and
    the witness would commit entries that the other node does not have yet. Then the loss of the
    leader alone would stop the site: the witness could not vote for the other node.

    So a leader **calls** the witness only if the voters with data cannot commit without it: too few
    of them are connected, or entries are waiting and none was committed for `STALL_TIMEOUT_S`. It
    keeps asking until enough of those voters are connected again and have what was committed one
    heartbeat ago. From then on entries wait for them as usual. It does not wait until they have
    everything that the witness was asked for: under load they never have the very last entries.

    The witness is never asked for more than the leader has on its own disk. In a power cut the
    leader may lose entries that are only in its memory. This does no harm if a follower has them.
    But the witness has no data: no node would have the marked entry, and the witness could vote for
    nobody.

    Between calls the witness gets heartbeats without a mark, and writes nothing to its disk.
    """

    def __init__(
        self,
        configuration: frames.Configuration,
        *,
        me: NodeId,
        log: LogView,
        matched: Callable[[NodeId], int],
    ) -> None:
        """`matched`: the index up to which a follower is known in this term to have the log."""
        self._me = me
        self._log = log
        self._matched = matched
        self._is_asking = False
        self._asked = 0
        """The highest index that the witness was asked for in this term."""
        self._back_from = 0
        """A voter that has the log up to this index counts as back. Entries then wait for it
        again."""
        self._commit_index = 0
        self._waits_since: float | None = None
        self.reconfigured(configuration)

    def reconfigured(self, configuration: frames.Configuration) -> None:
        """Another electorate is in force."""
        self.node = NodeId(configuration.witness) if configuration.witness else None
        self._others = [
            NodeId(voter.node) for voter in configuration.data_voters if voter.node != self._me
        ]
        self._needed = configuration.majority - 1
        if self.node is None:
            self._is_asking = False
            self._asked = 0

    def leadership_began(self) -> None:
        """Forget what happened in earlier terms."""
        self._is_asking = False
        self._asked = 0
        self._waits_since = None

    @property
    def is_called(self) -> bool:
        """Whether entries are stored on fewer disks than usual, or are about to be. This lasts from
        the first request until enough voters with data have everything that the witness was asked
        for."""
        return self._is_asking or not self._has(self._asked)

    @property
    def has_answered(self) -> bool:
        """Whether the witness has stored the last mark that it was asked for."""
        return self.node is not None and self._matched(self.node) >= self._asked

    def ask(
        self, connected: Collection[NodeId], now: float, *, is_heartbeat: bool = False
    ) -> tuple[SendFrame, ...]:
        """The message to the witness, if one is due. A new request waits for the reply to the last
        one. Each heartbeat repeats a request that may have been lost with its connection."""
        if self.node is None:
            return ()
        self._begin_or_end_call(connected, now)
        if is_heartbeat:
            self._back_from = self._log.commit_index
        if self.node not in connected:
            return ()
        index = self._log.durable_index if self._is_asking else 0
        if not is_heartbeat and (index <= self._asked or not self.has_answered):
            return ()  # nothing new to ask for, or the last request is still open
        self._asked = max(self._asked, index)
        term = self._log.term_at(index) if index else None
        mark = (index, term) if term is not None else (0, 0)
        return (SendFrame(self.node, frames.Mark(self._log.current_term, *mark)),)

    def _begin_or_end_call(self, connected: Collection[NodeId], now: float) -> None:
        log = self._log
        if log.last_index <= log.commit_index:  # no entry is waiting
            self._waits_since = None
        elif self._waits_since is None or log.commit_index > self._commit_index:
            self._waits_since = now
        self._commit_index = log.commit_index
        enough_connected = sum(node in connected for node in self._others) >= self._needed
        if self._is_asking:  # end the call when enough voters are back
            if enough_connected and self._has(self._back_from):
                self._is_asking = False
                self._waits_since = now
        elif self._waits_since is not None:  # begin one if entries cannot be committed
            is_stalled = now >= self._waits_since + STALL_TIMEOUT_S
            if is_stalled or not enough_connected:
                self._is_asking = True
                self._back_from = log.last_index

    def _has(self, index: int) -> bool:
        """Whether enough voters with data have the log up to `index` to make a majority."""
        return sum(self._matched(node) >= index for node in self._others) >= self._needed
