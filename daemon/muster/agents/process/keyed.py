"""An agent with a key, while it is awake.

It runs as any other agent (`lifecycle`), but has no tasks of its own. Its shard (`shard`) passes
each event to it at once, and notifies it when something is due. So tens of thousands of agents can
wake and sleep on one host: this takes a quarter of the time, and half of the memory.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable

import trio
from msgspec.structs import replace

from muster.agents.process.lifecycle import AgentRun, DurableAgentHost, Ports
from muster.agents.process.open_calls import Respond
from muster.runtime.actions import Action
from muster.runtime.agent import Agent
from muster.runtime.directives import Cause, RunAction, Started
from muster.runtime.host import HostState
from muster_protocol.agents.gate import Gate
from muster_protocol.agents.link import (
    CALL_S_MAX,
    PARAMS,
    AgentCall,
    AgentOpened,
    CallOutcome,
    CallReply,
    NotHere,
    OpenAgent,
    SignalForAgent,
    ToAgent,
)
from muster_protocol.agents.ownership import SUPERSEDED
from muster_protocol.agents.planned import MIGRATE, RELOAD, RESET, planned_in
from muster_protocol.agents.process_control import StartAgent
from muster_protocol.agents.state import CLOCK_CHANGE_S, SAVED_STATES, SavedState
from muster_protocol.base.wire.framing import encode
from muster_protocol.effects import DeadlineReached

Delivery = tuple[AgentCall, Respond] | SignalForAgent
"""A call or a signal for one agent."""


def is_reset(delivery: Delivery) -> bool:
    """Whether an operator wants the agent to begin with a new state."""
    return not isinstance(delivery, SignalForAgent) and delivery[0].action == RESET


class KeyedHost(DurableAgentHost):
    """Handles each event at once. Only `async` actions run in tasks, those of the shard."""

    acted: Callable[[], None]
    """Is called after each of them."""

    def begin(self, nursery: trio.Nursery) -> None:
        """Start the agent."""
        self._nursery = nursery
        self.running: dict[Hashable, bool] = {}
        """Its `async` actions, as `Drain` takes them."""
        self.state = HostState.RUNNING
        self.tell(Started())

    def post(self, event: object) -> bool:
        return self.tell(event)

    def close(self) -> None:
        """Handle no more events. A turn that ends now must not be saved: its call is not open any
        more, so nothing would record it, and a retry would run it again."""
        self._driver.close()

    @property
    def is_acting(self) -> bool:
        """An `async` action runs."""
        return self._actions_running > 0

    async def _act(
        self, declared: Action, effect: RunAction, cause: Cause | None, has_slot: bool
    ) -> None:
        self.running[action := object()] = declared.durable
        try:
            await super()._act(declared, effect, cause, has_slot)
        finally:
            del self.running[action]
        self.acted()


class KeyedRun(AgentRun):
    """One agent with a key, from its waking until it sleeps."""

    _host_kind = KeyedHost
    _host: KeyedHost | None
    repeated_s = CALL_S_MAX
    """Callers may retry a call for so long. Only simulations change this."""

    def __init__(
        self,
        start: StartAgent,
        agent: Agent,
        ports: Ports,
        *,
        nursery: trio.Nursery,
        acted: Callable[[], None],
        has_failed: bool,
        quiet_since: float,
    ) -> None:
        """`acted`: is called when an `async` action has ended. `has_failed`: it could not wake the
        last time, so a reset must not need its saved state. `quiet_since`: the last call or signal
        came no later. The rest is as in `AgentRun`."""
        super().__init__(start, agent, ports)
        self._nursery = nursery
        self._acted = acted
        self._has_failed = has_failed
        self._begins_anew = False
        self._waiting: list[Delivery] = []
        """Calls and signals that have come before the saved state."""
        self._rests = False
        self.quiet_since = quiet_since
        """By the clock that nobody can set: a repeated call must not find that the agent was
        deleted meanwhile."""
        self.expires_at_revision = 0
        """It is deleted if its saved state has this revision, unless a call comes before that."""
        self._has_expired = False
        self.marked = 0
        """If its state has no later revision, the next use saves it (`agents.expiry`)."""
        self.has_ended_process = False
        """It has planned the action in which the last process with this shard has ended."""

    def _make_gate(self, saved: SavedState, opened: AgentOpened) -> Gate:
        # Its times were corrected if the clock was ahead. Without a save, that would come again.
        was_ahead = opened.saved_wall - self._clock.wall() >= CLOCK_CHANGE_S
        # The state of another version is saved anew, so that `migrate` can be dropped one day.
        before = SAVED_STATES.decode(opened.value) if opened.value and saved.state else saved
        is_imported = opened.value and not before.epoch and before.forgotten
        if self._has_expired or is_imported:  # its replies have gone, too
            saved = replace(saved, forgotten=opened.revision)
        return Gate(
            saved,
            revision=opened.revision,
            entries=self._agent.own_entries.encoded,
            must_save=self._begins_anew or was_ahead or before.code != saved.code,
        )

    def _ended_in(self, saved: SavedState) -> str:
        ids = {planned.id for planned in planned_in(self._agent.name, saved)}
        self.has_ended_process = self.start.ended_in in ids
        return self.start.ended_in if self.has_ended_process else ""

    def connected(self) -> None:
        """Read the saved state, also again: the store may have taken the last save, although no
        reply came."""
        if self._ownership is None or self._ownership.is_saving:
            is_first = self._ownership is None
            self._send(OpenAgent(self.start.agent, self.start.epoch, with_entries=is_first))

    def receive(self, message: ToAgent) -> None:
        """Take a message about this agent. Errors: LocalError if its state does not fit; any other
        one of `migrate`."""
        is_first = self._ownership is None and isinstance(message, AgentOpened)
        super().receive(message)
        if is_first and self._ownership is not None:
            assert isinstance(message, AgentOpened)
            if 0 < self.expires_at_revision == message.revision and not self._waiting:
                self._has_expired = self._begins_anew = True
            if self._has_failed and any(map(is_reset, self._waiting)):
                self._begins_anew = True
                self._waiting.sort(key=is_reset, reverse=True)  # it would undo the calls before it
            entries = self._agent.own_entries.encoded
            keeps_receipts = self._has_expired and bool(entries.hidden)
            if self._begins_anew:
                blank = encode(SavedState(self.start.epoch, self.start.code, b""))
                value = blank if keeps_receipts else None  # without a state, all entries go
                message = AgentOpened(message.agent, message.epoch, message.revision, value)
            self._prepare(message, self._ownership)
            if keeps_receipts:
                entries.forget_visible()
            assert self._host is not None
            self._host.acted = self._acted
            self._host.begin(self._nursery)
            waiting = self._waiting
            self._waiting = []
            for delivery in waiting:
                self.deliver(delivery)

    def deliver(self, delivery: Delivery) -> None:
        """Let the agent handle this, as soon as it has its state."""
        self.quiet_since = self._clock.now()
        if self._host is None:
            self._waiting.append(delivery)
            return
        if not isinstance(delivery, SignalForAgent) and delivery[0].action == RELOAD:
            self._reload(*delivery)
            return
        if self.marked and (isinstance(delivery, SignalForAgent) or delivery[0].action != MIGRATE):
            self._record_use()
        if isinstance(delivery, SignalForAgent):
            self.receive(delivery)
        else:
            self.receive_call(*delivery)

    def _reload(self, call: AgentCall, caller: Respond) -> None:
        """With an older state, this run ends, and the caller's retry wakes the next one."""
        assert self._ownership is not None
        revision = PARAMS.decode(call.params).get("revision")
        if isinstance(revision, int) and self._ownership.revision < revision:
            if not self._ownership.is_saving:  # or the next run could get that save's replies
                self._do(SUPERSEDED)
            caller(NotHere(0))
        else:
            caller(CallReply(0, encode(CallOutcome())))

    def _record_use(self) -> None:
        """Give the state a revision after the newest mark, even if the agent only reads."""
        ownership = self._ownership
        assert ownership is not None
        assert self._mailbox is not None
        if 0 < ownership.revision <= self.marked and not self._stopping.is_set():
            for save in self._mailbox.gate.save_anew(wall=self._clock.wall()):
                self._do(ownership.save(save))

    def deadline_reached(self) -> None:
        """Something is due."""
        if self._host is not None:
            self._host.tell(DeadlineReached())

    @property
    def entries_bytes(self) -> int:
        """The size of the entries that it has in memory."""
        return self._agent.own_entries.encoded.size

    @property
    def running(self) -> dict[Hashable, bool]:
        """Its `async` actions, as `Drain` takes them."""
        return {} if self._host is None else self._host.running

    @property
    def has_open_turn(self) -> bool:
        """A durable turn runs, or waits for its next attempt."""
        return self._mailbox is not None and self._mailbox.plans.open_turn is not None

    @property
    def parked_problem(self) -> str:
        """The problem that it leaves when it goes to sleep: that of a parked turn."""
        return "" if self._mailbox is None or self._lost else self._mailbox.plans.problem

    @property
    def has_begun(self) -> bool:
        """It has its state, and runs."""
        return self._host is not None

    @property
    def deadline(self) -> float | None:
        """When to call `deadline_reached`. An agent that stops begins no further planned action:
        one after the other, they would use up all of `--stop-after`."""
        if self._mailbox is None or self._stopping.is_set():
            return None
        if self.is_paused is not None and self.is_paused():
            return None
        return self._mailbox.deadline

    @property
    def wakes_at(self) -> float | None:
        """The wall time at which this agent must be awake again, if it sleeps now. If somebody has
        changed its state, that is at once: only the store knows what is planned."""
        if self._lost:
            return 0.0
        if self._mailbox is None:
            return None
        if not self.is_blank:
            return self._mailbox.due_wall
        return self._clock.wall() + self.quiet_since + self.repeated_s - self._clock.now()

    @property
    def is_blank(self) -> bool:
        """Only its replies are left in the store."""
        return self._mailbox is not None and self._mailbox.gate.is_blank

    @property
    def is_idle(self) -> bool:
        """It can go to sleep."""
        host = self._host
        mailbox = self._mailbox
        if host is None or mailbox is None or host.is_acting:
            return False
        return mailbox.is_idle

    def has_ended(self, *, is_late: bool) -> bool:
        """Whether it has ended after a `stop`, with all saved. `is_late`: its `async` actions have
        had enough time."""
        if not self._stopping.is_set():
            return False
        host = self._host
        mailbox = self._mailbox
        if self._lost or host is None or mailbox is None:
            return True
        if not mailbox.gate.is_settled or (host.is_acting and not is_late):
            return False
        if not self._rests and mailbox.is_idle:
            self._rests = True
            is_over = self._clock.now() - self.quiet_since >= self.repeated_s
            wall = self._clock.wall()
            expiry_s = self._agent.own_expiry_s
            for save in mailbox.gate.rest(wall=wall, is_over=is_over, expiry_s=expiry_s):
                assert self._ownership is not None
                self._do(self._ownership.save(save))
        return mailbox.gate.is_settled

    def end(self) -> list[Delivery]:
        """Forget everything. Callers without a reply retry their calls. Returns what the agent
        has never got."""
        if self._mailbox is not None:
            self._mailbox.end()
        if self._host is not None:
            self._host.close()
        return self._waiting
