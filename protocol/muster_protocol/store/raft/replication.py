"""Log replication: what a leader knows of its followers, and what a follower does with an append.

The Raft engine (pysyncobj 0.3.17) writes and reads the messages. It deviates from Raft in ways that
lose data (D1, D2, D6), so these classes correct each message on its way:

* On the leader, `Progress` records how far each follower has the log. It corrects the followers'
  acknowledgements before the engine counts them.
* On a follower, `AppendWindow` limits the entries in memory, `FollowerLog` removes from an append
  what the engine would handle wrongly, and `AppendAcks` acknowledges only what is on the disk.
* On both, `EngineOutput` decides about each message that the engine wants to send.

Snapshots, for followers that need entries which the leader no longer has, are in `snapshots`.
"""

from __future__ import annotations

import collections
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final

import msgspec

from muster_protocol.base.wire.raft import (
    Ack,
    Append,
    Configuration,
    Entry,
    SnapshotOffer,
    TimeoutNow,
    Vote,
    Voter,
)
from muster_protocol.errors import RemoteError
from muster_protocol.limits import LOG_ENTRIES_MAX, UNSYNCED_BYTES_MAX
from muster_protocol.store.raft.events import (
    Claim,
    ClaimKind,
    LogView,
    ProposalRefused,
    SendFrame,
    ShutGate,
)
from muster_protocol.store.raft.translation import (
    EngineMessage,
    append_of,
    check_command,
    engine_ack,
    vote_request_of,
)
from muster_protocol.types import NodeId

if TYPE_CHECKING:
    from muster_protocol.effects import Effect
    from muster_protocol.store.raft.commit_news import CommitNews
    from muster_protocol.store.raft.elections import AwaitingSync
    from muster_protocol.store.raft.events import Drops

# --- the leader's side ----------------------------------------------------------------------

LOG_LOSS_TIMEOUT_S: Final = 0.5
"""A follower has lost its log if it asks for acknowledged entries for this long. These are two
heartbeats, and a follower that still has its log acknowledges what they send."""

SEND_WINDOW_BYTES: Final = 2 * 1024 * 1024
"""Bytes of commands that one follower has not acknowledged: 200 ms of a slow LAN. Heartbeats, and
the probes on which all leases depend, wait behind them on the same stream."""


class _Follower(msgspec.Struct):
    acknowledged: int = 0
    """The follower says that it has every entry up to this index."""
    answered_at: float | None = None
    """Its last answer in this term."""
    awaited_since: float = 0.0
    """When the leader began to wait for its first answer."""
    is_clamped: bool = False
    """Its newest acknowledgement goes beyond the leader's own disk."""
    sent_bytes: int = 0
    """The sum of the bytes in `in_flight`."""
    is_new: bool = True
    """It has acknowledged nothing over the present connection."""
    doubted_since: float | None = None
    """When it first asked, over this connection, for entries that it had acknowledged."""
    in_flight: list[tuple[int, int]] = []
    """For each append with entries that it has not acknowledged: the last index, and the bytes."""

    @property
    def is_window_full(self) -> bool:
        return self.sent_bytes > SEND_WINDOW_BYTES

    def forget_in_flight(self) -> None:
        """The appends in flight may be lost, or will be sent again."""
        self.in_flight.clear()
        self.sent_bytes = 0


class Progress:
    """How far each follower of one leader has the log. Every voter has one, used while it leads.

    * **Only synced entries count (D6).** The engine counts its own log as stored, synced or not. So
      it gets a follower's acknowledgement only up to the last entry on the leader's own disk, and
      the rest when the leader's sync has ended. No other acknowledgement is repeated, because the
      engine takes each for a new answer. An isolated leader must notice that no replies come
      (D25).
    * **No step back.** Entries that a follower has acknowledged in this term are not sent again,
      even if a late message asks for them.
    * **A follower can lose its log**, for example when its disk is restored from an older copy.
      Then it asks, over a new connection, for entries that it had acknowledged, and keeps asking
      although later entries are sent to it. The leader forgets what this follower had acknowledged
      and sends the log again. Two harmless cases look similar. On a connection over which the
      follower has already acknowledged entries, such a request is a late message. And a follower
      that restarts with conflicting entries at the end of its log asks once for more than it needs.
    * **Send window (D31).** The engine would send all that a follower lacks in one call. After
      `SEND_WINDOW_BYTES` it sends no more until the follower acknowledges some of them, or asks for
      them again. Meanwhile, the follower gets heartbeats without entries.
    * **Handover.** Only a follower that has acknowledged the whole log can take over.

    Sources: Ongaro's dissertation, 3.5 and 6.2. etcd calls such a record `Progress`, too.
    """

    def __init__(self, configuration: Configuration, *, me: NodeId, log: LogView) -> None:
        self._me = me
        self._followers: dict[NodeId, _Follower] = {}
        self._seats: dict[NodeId, Voter] = {}
        self._log = log
        self.reconfigured(configuration, 0.0)

    def reconfigured(self, configuration: Configuration, now: float) -> None:
        """Another electorate is in force. Followers that stay, with the same journal, keep their
        progress."""
        seats = {NodeId(seat.node): seat for seat in configuration.seats if seat.node != self._me}
        self._followers = {
            node: self._followers[node]
            if self._seats.get(node) == seat
            else _Follower(awaited_since=now)
            for node, seat in seats.items()
        }
        self._seats = seats
        self._voters = [node for node in seats if configuration.is_voter(node)]
        self._majority = configuration.majority
        """Includes the leader itself."""

    def reconnected(self, node: NodeId) -> None:
        """A new connection to this node is open."""
        if node in self._followers:
            self._followers[node].is_new = True
            self._followers[node].doubted_since = None
            self._followers[node].forget_in_flight()

    def leadership_began(self, now: float) -> None:
        """Forget what was known in earlier terms."""
        for follower in self._followers.values():
            follower.awaited_since = now
            follower.acknowledged = 0
            follower.answered_at = None
            follower.is_clamped = False
            follower.forget_in_flight()

    # --- the send window --------------------------------------------------------------------

    def count_sent(self, node: NodeId, entries: Sequence[Entry]) -> bool:
        """Count entries that are being sent. True if the window is full: send no more of them."""
        follower = self._followers[node]
        if entries:
            size = sum(len(entry.command) for entry in entries)
            follower.in_flight.append((entries[-1].index, size))
            follower.sent_bytes += size
        return follower.is_window_full

    def heartbeat_if_full(self, node: NodeId) -> Append | None:
        """The heartbeat for a follower whose window is full. It names the last entry in flight, so
        a follower that has dropped some asks for them. None: the engine may send."""
        follower = self._followers[node]
        if not follower.is_window_full:
            return None
        index, _ = follower.in_flight[-1]
        if (term := self._log.term_at(index)) is None:  # the follower needs a snapshot by now
            follower.forget_in_flight()
            return None
        return Append(self._log.current_term, self._log.commit_index, index, term, ())

    # --- acknowledgements -------------------------------------------------------------------

    def has_lost_log(self, node: NodeId, ack: Ack, now: float) -> bool:
        """Whether this answer proves that the follower has lost entries which it had acknowledged.
        If so, its progress starts again from nothing."""
        follower = self._followers[node]
        if not (follower.is_new and ack.reset and ack.next_index <= follower.acknowledged):
            return False  # a late message, or it asks for nothing that it had acknowledged
        if follower.doubted_since is None:
            follower.doubted_since = now
        if now - follower.doubted_since < LOG_LOSS_TIMEOUT_S:
            return False  # a follower with conflicting entries asks only once
        self._followers[node] = _Follower(awaited_since=now)
        return True

    def without_step_back(self, node: NodeId, ack: Ack) -> Ack:
        """The same answer, but it asks for no entry that the follower has acknowledged.

        A late answer would take the engine back to old entries. It would stay there, because an
        acknowledgement that reports nothing new does not move it forward. If those entries were
        trimmed meanwhile, the engine would offer a snapshot of what the follower has, for ever.
        """
        missing = self._followers[node].acknowledged + 1
        if not ack.reset or ack.next_index >= missing:
            return ack
        return Ack(ack.term, missing, success=ack.success, reset=True)

    def record(self, node: NodeId, ack: Ack, now: float) -> bool:
        """Record a reply of this term. True if the follower should be sent more at once and not
        with the next heartbeat: it asks for entries again, or its window is no longer full."""
        follower = self._followers[node]
        was_full = follower.is_window_full
        follower.answered_at = now
        if ack.success:
            follower.acknowledged = max(follower.acknowledged, ack.next_index - 1)
            follower.is_clamped = follower.acknowledged > self._log.durable_index
            follower.is_new = False
            while follower.in_flight and follower.in_flight[0][0] < ack.next_index:
                follower.sent_bytes -= follower.in_flight.pop(0)[1]
        if ack.reset:
            follower.forget_in_flight()
        was_asked_before = follower.doubted_since is not None and follower.doubted_since < now
        wants_resend = ack.reset and not (follower.is_new and was_asked_before)
        return wants_resend or (was_full and not follower.is_window_full)

    def clamped(self, ack: Ack) -> Mapping[str, Any]:
        """The reply for the engine. It acknowledges nothing beyond the leader's own disk."""
        next_index = ack.next_index
        if ack.success:
            next_index = min(next_index, self._log.durable_index + 1)
        return engine_ack(next_index=next_index, success=ack.success, reset=ack.reset)

    def acks_after_sync(self) -> tuple[tuple[NodeId, Mapping[str, Any]], ...]:
        """The acknowledgements that were clamped, for the engine after the leader's next sync."""
        clamped = [(node, state) for node, state in self._followers.items() if state.is_clamped]
        for _, state in clamped:
            state.is_clamped = state.acknowledged > self._log.durable_index
        return tuple(
            (node, self.clamped(Ack(self._log.current_term, state.acknowledged + 1, True, False)))
            for node, state in clamped
        )

    # --- reading ----------------------------------------------------------------------------

    def has_whole_log(self, node: NodeId) -> bool:
        """Whether this follower has acknowledged the leader's last entry."""
        return self._followers[node].acknowledged == self._log.last_index

    def matched(self, node: NodeId) -> int:
        """The follower has acknowledged every entry up to this index (Raft's `matchIndex`)."""
        return self._followers[node].acknowledged

    def acknowledged(self) -> Mapping[NodeId, tuple[int, float | None]]:
        """For each follower the acknowledged index, and the time of its last answer."""
        return {
            node: (follower.acknowledged, follower.answered_at)
            for node, follower in self._followers.items()
        }

    def silent_since(self) -> Mapping[NodeId, float]:
        """For each follower the time of its last answer in this term. Without one: the time since
        which the leader has been waiting for it."""
        return {
            node: follower.awaited_since if follower.answered_at is None else follower.answered_at
            for node, follower in self._followers.items()
        }

    def majority_heard_at(self) -> float | None:
        """The latest moment since which a majority, counting the leader itself, has answered.
        Infinity if the leader is the only voter, None if no majority has answered in this term."""
        needed = self._majority - 1
        if needed == 0:
            return float("inf")
        times = (self._followers[node].answered_at for node in self._voters)
        replies = sorted((time for time in times if time is not None), reverse=True)
        return replies[needed - 1] if len(replies) >= needed else None


# --- a follower's side: limiting appends ----------------------------------------------------

ENTRY_BYTES: Final = 64
"""Overhead of an entry beside its command, in memory and in the journal's buffer."""


class AppendWindow:
    """Limits the entries that a follower accepts before they are on its disk.

    It accepts no more while `UNSYNCED_BYTES_MAX` wait for a sync, while `LOG_ENTRIES_MAX` entries
    are in the log, or while the replica's backlog is full. Otherwise the leader, which commits
    without this follower, could fill its memory while its disk hangs or is full.
    """

    def __init__(self, log: LogView) -> None:
        self._log = log
        self._unsynced: collections.deque[tuple[int, int]] = collections.deque()
        """For each append that may not be on the disk: the journal's LSN before it, and its
        bytes."""
        self.unsynced_bytes = 0
        self.is_backlog_full = False
        self._refused = (0, 0)
        """Entries and bytes of the last append, if it was refused."""

    def accept(self, entries: Sequence[Entry]) -> bool:
        """Count the entries of an append as unsynced. False if there is no capacity for them."""
        size = sum(len(entry.command) + ENTRY_BYTES for entry in entries)
        if not self._has_capacity(len(entries), size):
            self._refused = (len(entries), size)
            return False
        self._refused = (0, 0)
        self._unsynced.append((self._log.lsn, size))
        self.unsynced_bytes += size
        return True

    def is_still_full(self) -> bool:
        """Whether the append that was refused last would be refused again."""
        return not self._has_capacity(*self._refused)

    def forget_synced(self) -> None:
        """Stop counting what is on the disk. An append without new entries wrote no record, so it
        counts until the whole journal is synced."""
        log = self._log
        while self._unsynced and (
            self._unsynced[0][0] < log.durable_lsn or log.durable_lsn == log.lsn
        ):
            self.unsynced_bytes -= self._unsynced.popleft()[1]

    def _has_capacity(self, entries: int, size: int) -> bool:
        self.forget_synced()
        log_entries = self._log.last_index - self._log.first_index + 1
        return not entries or (
            not self.is_backlog_full
            and log_entries + entries <= LOG_ENTRIES_MAX
            and self.unsynced_bytes + size <= UNSYNCED_BYTES_MAX
        )


# --- a follower's side: reducing appends ----------------------------------------------------


class CommittedEntryConflict(Exception):
    """A leader's append contradicts an entry that is committed here."""


class ReducedAppend(msgspec.Struct, frozen=True):
    """The part of an append that the engine gets, and the guard's own answer to the leader, if any:
    either an acknowledgement up to an index, or a request to send again from an index on. If both
    are None, the engine answers."""

    message: EngineMessage
    acknowledge: int | None = None
    resend_from: int | None = None


class FollowerLog:
    """Reduces each append to what the engine handles correctly.

    On every append the engine deletes all entries after `prevLogIdx`, even without a conflict (D2).
    It also moves its commit index over entries that were never compared with the leader's (D1).
    Therefore:

    1. Entries that this follower already has, with the same term, are removed from the append. By
       the Log Matching Property (Ongaro & Ousterhout, Raft, figure 3) all entries before them are
       the same, too.
    2. Committed entries are removed as well: every later leader has them (Leader Completeness). If
       one differs all the same, safety is violated and the node stops.
    3. If entries remain, the first one is new or conflicts with an entry here. So the engine may
       delete its own entries from there on, and append these.
    4. If the entry before them is missing here or differs, the leader must send earlier entries:
       from the end of this log, or from the first entry of the conflicting term. The engine alone
       would go back one entry per heartbeat (D28).
    5. If no entries remain and this log is longer than the append reaches, the engine would delete
       the rest. It gets a heartbeat without a position instead, and the guard acknowledges.

    `_verified` is the highest index up to which this log is known to equal that of the present
    term's leader. Only entries up to there are committed or acknowledged. The engine's own answer
    would also cover the entries after it.
    """

    def __init__(self, log: LogView) -> None:
        self._log = log
        self._term = 0
        self._verified = 0

    def verified_in(self, term: int) -> int:
        """The verified index for the leader of `term`. Committed entries are always verified."""
        if term != self._term:
            self._term = term
            self._verified = 0
        self._verified = max(self._verified, self._log.commit_index)
        return self._verified

    def has_all_committed(self, append: Append) -> bool:
        """Whether this follower has every entry that was committed when the leader sent `append`.
        Call this after `reduce`. False while the leader has committed no entry of its own term:
        until then the leader itself does not know which entries are committed."""
        is_known = self._log.term_at(append.commit_index) == append.term
        return is_known and self.verified_in(append.term) >= append.commit_index

    def verify(self, term: int, index: int) -> None:
        """A snapshot of the leader of `term` shows that both logs are the same up to `index`."""
        self._verified = max(self.verified_in(term), index)

    def reduce(self, append: Append) -> ReducedAppend:
        """Errors: RemoteError for an append that no leader sends, CommittedEntryConflict."""
        _check_consecutive(append)
        self.verified_in(append.term)
        entries = self._new_entries(append)
        end, end_term = self._before(append, entries)
        if not self._matches(end, end_term):  # rule 4
            return ReducedAppend(self._heartbeat(append), resend_from=self._resend_from(end))
        self._verified = max(self._verified, entries[-1].index if entries else end)
        if entries or self._log.last_index == end:  # rule 3, or nothing to delete
            return ReducedAppend(_engine_append(append, end, end_term, entries))
        return ReducedAppend(self._heartbeat(append), acknowledge=self._verified)  # rule 5

    def _heartbeat(self, append: Append) -> EngineMessage:
        """Reports to the engine that the leader is alive, and which verified entries are
        committed."""
        return {
            "type": "append_entries",
            "term": append.term,
            "commit_index": max(self._log.commit_index, min(append.commit_index, self._verified)),
            "serialized": None,
        }

    def _resend_from(self, index: int) -> int:
        """Where the next append should begin if the leader's entry at `index` is not in this
        log."""
        term = self._log.term_at(index)
        if term is None:  # this log ends before it
            return self._log.last_index + 1
        while index - 1 > self._verified and self._log.term_at(index - 1) == term:
            index -= 1
        return index

    def _new_entries(self, append: Append) -> tuple[Entry, ...]:
        for position, entry in enumerate(append.entries):
            local_term = self._log.term_at(entry.index)
            is_committed = entry.index <= self._log.commit_index
            if is_committed and local_term is not None and local_term != entry.term:
                raise CommittedEntryConflict(
                    f"entry {entry.index} is committed here with term {local_term}, "
                    f"the leader of term {append.term} sent it with term {entry.term}"
                )
            if not is_committed and local_term != entry.term:
                return append.entries[position:]
        return ()

    @staticmethod
    def _before(append: Append, entries: tuple[Entry, ...]) -> tuple[int, int]:
        """Index and term of the leader's entry before the first new one. Without a new one: of the
        last entry that the append names."""
        skipped = len(append.entries) - len(entries)
        if skipped == 0:
            return append.previous_index, append.previous_term
        return append.entries[skipped - 1].index, append.entries[skipped - 1].term

    def _matches(self, index: int, term: int) -> bool:
        """Whether the leader's entry at `index` is in this log. Entries before the start of the log
        were committed, so they are the same."""
        local_term = self._log.term_at(index)
        return local_term == term if local_term is not None else index < self._log.first_index


def _check_consecutive(append: Append) -> None:
    for position, entry in enumerate(append.entries, start=1):
        if entry.index != append.previous_index + position or entry.term > append.term:
            raise RemoteError("raft-append", "append with a hole or with terms from the future")
        check_command(entry.command)


def _engine_append(
    append: Append, previous_index: int, previous_term: int, entries: tuple[Entry, ...]
) -> EngineMessage:
    return {
        "type": "append_entries",
        "term": append.term,
        "commit_index": append.commit_index,
        "entries": [(entry.command, entry.index, entry.term) for entry in entries],
        "prevLogIdx": previous_index,
        "prevLogTerm": previous_term,
    }


# --- a follower's side: acknowledging appends -----------------------------------------------

ACK_DELAY_MAX_S: Final = 0.1
"""Less than a heartbeat (0.25 s): the leader hears from this follower as often as without load. It
steps down only after 1.5 s without replies."""


class AppendAcks:
    """A follower's acknowledgements. They cover only entries that are on its disk (D6).

    While a sync is running, an acknowledgement can report nothing new, and the complete one follows
    a moment later. Such early acknowledgements were half of all frames under load, and made a put
    of a single client a fifth slower. But a leader takes an unresponsive follower for dead, and a
    disk may hang. So an acknowledgement without progress waits for the sync, for at most
    `ACK_DELAY_MAX_S` after the last one.

    Rejected: no delay for heartbeats, and always one for appends with entries. Under load every
    append has entries, so the leader would get no reply while the disk hangs.
    """

    def __init__(self, log: LogView) -> None:
        self._log = log
        self._owed: tuple[NodeId, int, int] | None = None
        """Leader, index and term of the acknowledgement that is to follow after the sync."""
        # The last acknowledgement: its leader and term, its index, and when it was sent.
        self._to: tuple[NodeId | None, int] = (None, 0)
        self._durable = 0
        self._at = float("-inf")

    def leader_forgotten(self) -> None:
        """Forget the acknowledgement that is due after the sync, because its leader is gone."""
        self._owed = None

    def acknowledge(
        self, leader: NodeId, index: int, term: int, *, heard_at: float | None
    ) -> tuple[Effect, ...]:
        """Acknowledge the entries up to `index` that are on the disk, and remember to acknowledge
        the others after the sync. `heard_at`: when the leader sent the message that is being
        answered; None if that is unknown.

        Nothing counts as durable before the term itself is on the disk. That includes a term which
        the engine is about to adopt from the message that is being answered.
        """
        term_is_durable = term == self._log.current_term and self._log.term_is_durable
        durable = min(index, self._log.durable_index) if term_is_durable else 0
        self._owed = (leader, index, term) if durable < index else None
        if not self._is_due(leader, term, durable, heard_at=heard_at):
            return ()
        if durable == 0:  # nothing of this leader is on the disk yet
            return (keep_alive(leader, self._log),)
        ack = Ack(term=term, next_index=durable + 1, success=True, reset=False)
        return (Claim(ClaimKind.ACK, term, durable), SendFrame(leader, ack))

    def after_sync(self, *, heard_at: float | None) -> tuple[Effect, ...]:
        """Acknowledge what has become durable."""
        if self._owed is None or self._owed[2] != self._log.current_term:
            return ()
        return self.acknowledge(*self._owed, heard_at=heard_at)

    def _is_due(self, leader: NodeId, term: int, durable: int, *, heard_at: float | None) -> bool:
        """Whether this acknowledgement must be sent now. If so, it is recorded as sent."""
        has_progress = (leader, term) != self._to or durable > self._durable
        is_early = heard_at is not None and heard_at < self._at + ACK_DELAY_MAX_S
        if self._owed is not None and not has_progress and is_early:
            return False  # the acknowledgement after the sync will do
        self._to = (leader, term)
        self._durable = durable
        self._at = self._at if heard_at is None else heard_at
        return True


def keep_alive(leader: NodeId, log: LogView) -> SendFrame:
    """A reply that acknowledges nothing, and only shows that this follower is alive."""
    return SendFrame(leader, Ack(log.current_term, log.last_index + 1, success=False, reset=False))


# --- both sides: the engine's messages ------------------------------------------------------


class EngineOutput:
    """Decides what happens to each message that the engine wants to send.

    The engine believes that its journal is on the disk as soon as it is written. So `AppendAcks`
    reduces its acknowledgements to what is on the disk, and votes and requests for votes wait for
    the sync (`elections.AwaitingSync`). The engine would also send snapshots, and forward proposals
    to the leader. It is allowed to do neither (D9, D29).
    """

    def __init__(
        self,
        log: LogView,
        *,
        awaiting_sync: AwaitingSync,
        append_acks: AppendAcks,
        progress: Progress,
        news: CommitNews,
        drops: Drops,
    ) -> None:
        self._log = log
        self._awaiting_sync = awaiting_sync
        self._append_acks = append_acks
        self._progress = progress
        self._news = news
        self._drops = drops
        self._kinds: dict[str, Callable[[NodeId, EngineMessage], tuple[Effect, ...]]] = {
            "append_entries": self._append,
            "request_vote": self._vote_request,
            "response_vote": self._vote,
            "timeout_now": self._timeout_now,
            "apply_command": self._proposal,
        }

    def send(
        self, peer: NodeId, message: EngineMessage, *, heard_at: float | None
    ) -> tuple[Effect, ...]:
        """The engine wants to send `message` to `peer`. `heard_at`: as in
        `AppendAcks.acknowledge`."""
        if message["type"] == "next_node_idx":
            return self._ack(peer, message, heard_at=heard_at)
        return self._kinds[message["type"]](peer, message)

    def _append(self, peer: NodeId, message: EngineMessage) -> tuple[Effect, ...]:
        if "prevLogIdx" not in message:  # a piece of a snapshot
            manifest = self._log.manifest
            # The engine would send pieces in a loop until the time between two heartbeats has
            # passed, or until the gate is shut. The next heartbeat opens the gate again.
            shut = ShutGate((peer,))
            if manifest is None:
                return (shut, *self._drops.add("no-snapshot-yet"))
            return (shut, SendFrame(peer, SnapshotOffer(message["term"], manifest)))
        frame = append_of(message)
        self._news.sent(peer, frame)
        if self._progress.count_sent(peer, frame.entries):
            return (SendFrame(peer, frame), ShutGate((peer,)))
        return (SendFrame(peer, frame),)

    def _ack(
        self, peer: NodeId, message: EngineMessage, *, heard_at: float | None
    ) -> tuple[Effect, ...]:
        term = self._log.current_term
        next_index = message["next_node_idx"]
        if message["success"]:
            return self._append_acks.acknowledge(peer, next_index - 1, term, heard_at=heard_at)
        return (SendFrame(peer, Ack(term, next_index, success=False, reset=message["reset"])),)

    def _vote_request(self, peer: NodeId, message: EngineMessage) -> tuple[Effect, ...]:
        request = vote_request_of(message)
        claim = Claim(ClaimKind.VOTE_REQUEST, request.term, request.last_index)
        return self._after_sync(claim, SendFrame(peer, request))

    def _vote(self, peer: NodeId, message: EngineMessage) -> tuple[Effect, ...]:
        term = message["term"]
        return self._after_sync(Claim(ClaimKind.VOTE, term, 0), SendFrame(peer, Vote(term)))

    def _timeout_now(self, peer: NodeId, message: EngineMessage) -> tuple[Effect, ...]:
        return (SendFrame(peer, TimeoutNow(message["term"])),)

    def _proposal(self, _peer: NodeId, message: EngineMessage) -> tuple[Effect, ...]:
        return (ProposalRefused(message["command"]),)

    def _after_sync(self, *effects: Effect) -> tuple[Effect, ...]:
        """Return these effects once all that is in the journal now is on the disk."""
        if self._awaiting_sync.is_full:
            return self._drops.add("held-frames-overflow")
        return self._awaiting_sync.pass_or_hold(*effects)
