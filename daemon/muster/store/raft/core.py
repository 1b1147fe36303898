"""Guard, engine and journal as one deterministic machine without any I/O.

The engine is pysyncobj's Raft, the journal its log, and the electorate its configuration. The guard
(`muster_protocol.store.raft`) corrects its deviations from Raft, which docs/trust/consistency.md
lists as D1, D2 and so on.

A batch of puts comes from `proposals`. The engine appends it to the journal and sends it to the
followers through `links`. Once it is committed, the core passes it to `replica`.

For each event, `handle` does the following:

1. The guard decides.
2. Effects that concern the engine are executed at once. Messages that the engine sends meanwhile
   go back to the guard.
3. Effects that concern the outside are returned: frames to send, a snapshot to fetch, notices.

The journal only buffers what the engine writes. The caller commits it while `journal.is_dirty`, and
then posts `LogDurable`.

An exception from the engine leaves it in an undefined state. It passes through, and the caller must
make a new core from the journal.

Committed entries are applied in pieces (`APPLY_ENTRIES_MAX`, `APPLY_BYTES_MAX`). A follower that
comes back has thousands of them, and gossip must not wait until all are applied. While there are
more, `deadline` is due at once (D31).

With a single voter, the engine commits an appended entry in the next tick, whether it is synced or
not. So the core does not tick the engine while the journal is dirty, and proposals wait (D6).
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, Final

import msgspec

from muster.store.disk.journal import Journal
from muster.store.raft import rebound
from muster.store.raft.engine import Engine
from muster_protocol.base.wire.framing import encode
from muster_protocol.base.wire.raft import Configuration, Reconfiguration, is_reconfiguration
from muster_protocol.effects import DeadlineReached, Effect
from muster_protocol.errors import LocalError
from muster_protocol.store.raft import events
from muster_protocol.store.raft.guard import RaftGuard
from muster_protocol.types import NodeId, Rng

APPLY_ENTRIES_MAX: Final = 256
"""The most entries that one call applies. With small commands they take some 10 ms. Such a delay of
the event loop does no harm."""

APPLY_BYTES_MAX: Final = 64 * 1024
"""One call applies no further entry after this many bytes. An entry may hold hundreds of commands,
and 256 such entries took 130 ms. This many bytes take some 5 ms; an event causes up to three ticks,
and each tick applies all entries that the journal gives it at once. A limit on time would not do: a
replay of the flight record must come to the same decisions."""


class Propose(msgspec.Struct, frozen=True):
    """Append this batch to the log, if we lead. Refused with `ProposalRefused` if we do not."""

    data: bytes


class ProposeElectorate(msgspec.Struct, frozen=True):
    """Append this electorate to the log. Refused with `ProposalRefused` if it cannot be the next
    one (`RaftGuard.why_not_change`), or not now."""

    configuration: Configuration


class RaftCore:
    """One voter's Raft: guard, engine and journal."""

    def __init__(
        self,
        *,
        me: NodeId,
        journal: Journal,
        rng: Rng,
        now: float,
        apply: Callable[[bytes, int], None],
    ) -> None:
        """The core takes its electorate from `journal`. It calls `apply(batch, index)` for each
        committed batch, in order. `apply` must not raise."""
        self.me = me
        self.journal = journal
        self._rng = rng
        self._apply = apply
        self._now = now
        self.guard = RaftGuard(me=me, log=journal, rng=rng, now=now)
        self._outward: list[Effect] = []
        self._waiting: list[bytes] = []
        self._waiting_electorate: Configuration | None = None
        self._applied_before = 0
        """The applied index when the present call of `handle` began."""
        self._applied_bytes = 0
        """Bytes that were applied since then."""
        self._engine = self._build_engine()
        self._inward: Mapping[type[Any], Callable[[Any], None]] = {
            events.Deliver: self._deliver,
            events.OpenGate: self._open_gate,
            events.ShutGate: self._shut_gate,
            events.Campaign: self._campaign,
            events.TickEngine: lambda effect: self._tick(flush=effect.flush),
            events.ForgetFollower: lambda effect: self._engine.forget(effect.peer),
            events.Reconfigure: lambda effect: self._engine.reconfigure(effect.configuration),
        }

    # --- the machine ------------------------------------------------------------------------

    @property
    def deadline(self) -> float | None:
        return self._now if self._is_behind else self.guard.deadline

    def handle(self, event: Any, *, now: float) -> tuple[Effect, ...]:
        """Handle one event. Errors: all exceptions of the engine. After one, this core must not be
        used any more."""
        self._now = now
        self._applied_before = self.applied_index
        self._applied_bytes = 0
        with rebound.calling(now=now, rng=self._rng):
            if isinstance(event, Propose):
                self._propose([event.data])
            elif isinstance(event, ProposeElectorate):
                self._propose_electorate(event.configuration)
            else:
                if isinstance(event, events.SnapshotInstalled):
                    self._restart_behind(event)
                self._perform(self.guard.handle(event, now=now))
                if isinstance(event, events.LogDurable):
                    self._propose_waiting()
            if isinstance(event, DeadlineReached) and self._is_behind:
                self._tick(flush=False)  # applies the next piece of the log
            self._perform(self.guard.after_engine(now))
        outward = tuple(self._outward)
        self._outward = []
        return outward

    # --- reading ----------------------------------------------------------------------------

    @property
    def role(self) -> events.Role:
        return self.guard.role

    @property
    def leader(self) -> NodeId | None:
        return self.guard.leader

    @property
    def term(self) -> int:
        return self.journal.current_term

    @property
    def applied_index(self) -> int:
        applied: int = self._engine.raftLastApplied
        return applied

    # --- towards the engine -----------------------------------------------------------------

    def _build_engine(self) -> Engine:
        with rebound.calling(now=self._now, rng=self._rng):
            return Engine(
                me=self.me,
                journal=self.journal,
                on_send=self._on_engine_send,
                on_role=self._on_engine_role,
                on_apply=self._on_engine_apply,
            )

    def _restart_behind(self, event: events.SnapshotInstalled) -> None:
        """Restart log and engine after a snapshot that has replaced the state (D10)."""
        self.journal.reset_to(event.manifest)
        self._perform(self.guard.reconfigured(self._now))  # its effects still need the old engine
        self._engine = self._build_engine()
        if self.guard.role is not events.Role.FOLLOWER:
            self._on_engine_role(events.Role.FOLLOWER)

    def _perform(self, effects: tuple[Effect, ...]) -> None:
        for effect in effects:
            inward = self._inward.get(type(effect))
            if inward is None:
                self._outward.append(effect)
            else:
                inward(effect)

    def _deliver(self, effect: events.Deliver) -> None:
        self._engine.receive(effect.peer, effect.message)
        self._reconcile()
        # After a message, a tick can only commit or apply entries. A leader commits none that is
        # not on its own disk. Heartbeats have their own ticks.
        journal = self.journal
        leads = self.guard.role is events.Role.LEADER
        if self._is_behind or (leads and journal.commit_index < journal.durable_index):
            self._tick(flush=False)

    def _open_gate(self, effect: events.OpenGate) -> None:
        for peer in effect.peers:
            self._engine.open_gate(peer)

    def _shut_gate(self, effect: events.ShutGate) -> None:
        for peer in effect.peers:
            self._engine.shut_gate(peer)

    def _campaign(self, _effect: events.Campaign) -> None:
        if not self._must_wait_for_disk():
            self._engine.campaign()

    def _tick(self, *, flush: bool) -> None:
        if self._must_wait_for_disk():
            return
        if flush:
            self._engine.flush()
        self._engine.doTick(0)
        while self._is_behind and self._may_apply_more:
            applied = self.applied_index
            self._engine.doTick(0)
            if self.applied_index == applied:
                raise LocalError(f"the engine does not get past log entry {applied + 1}")
        self._reconcile()

    @property
    def _may_apply_more(self) -> bool:
        """Whether the present call may apply more entries."""
        entries = self.applied_index - self._applied_before
        return entries < APPLY_ENTRIES_MAX and self._applied_bytes < APPLY_BYTES_MAX

    def _reconcile(self) -> None:
        """A call into the engine may have appended a new electorate to the log, or truncated the
        newest one. Guard and engine then take over the one that is in the log now."""
        if self.journal.electorates.latest != self.guard.peers.configuration:
            self._perform(self.guard.reconfigured(self._now))

    @property
    def _is_behind(self) -> bool:
        """Whether there are committed entries that can be applied now."""
        has_more: bool = self._engine.raftLastApplied < self._engine.raftCommitIndex
        return has_more and not self._must_wait_for_disk()

    def _must_wait_for_disk(self) -> bool:
        is_alone = self.guard.peers.configuration.majority == 1
        return is_alone and self.journal.durable_lsn < self.journal.lsn

    def _propose(self, batches: list[bytes]) -> None:
        may_lead = self.role is events.Role.LEADER and not self.guard.suspended
        if not may_lead or self.guard.is_handing_over:
            self._outward.extend(events.ProposalRefused(data) for data in batches)
        elif self._must_wait_for_disk():
            self._waiting.extend(batches)  # until `LogDurable`
        else:
            for data in batches:
                self._engine.propose(data)
            self._reconcile()
            self._tick(flush=True)  # sends them to the followers

    def _propose_electorate(self, configuration: Configuration) -> None:
        data = encode(Reconfiguration(configuration))
        if self.guard.why_not_change(configuration):
            self._outward.append(events.ProposalRefused(data))
        elif self._must_wait_for_disk():
            self._waiting_electorate = configuration  # under load, the journal is always dirty
        else:
            self._propose([data])

    def _propose_waiting(self) -> None:
        """Propose everything that waited for the disk at once, so that it shares the next sync."""
        electorate = self._waiting_electorate
        self._waiting_electorate = None
        if electorate is not None:
            self._propose_electorate(electorate)
        waiting = self._waiting
        self._waiting = []
        if waiting:
            self._propose(waiting)

    # --- from the engine --------------------------------------------------------------------

    def _on_engine_send(self, peer: NodeId, message: Mapping[str, Any]) -> None:
        self._perform(self.guard.handle(events.EngineSent(peer, message), now=self._now))

    def _on_engine_role(self, role: events.Role) -> None:
        self._perform(self.guard.handle(events.RoleChanged(role), now=self._now))

    def _on_engine_apply(self, data: bytes) -> None:
        self._applied_bytes += len(data)
        if not is_reconfiguration(data):
            self._apply(data, self.applied_index + 1)
