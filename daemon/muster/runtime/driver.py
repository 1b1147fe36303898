"""The driver: the one place that knows in which order things happen around a machine.

1. **Input before timers.** Input that is ready is handled, at most `DRAIN_EVENTS_MAX` events or
   `DRAIN_S`, before a due deadline fires. If the loop was late, the replies to its probes are in
   the socket buffer. If the timer fired first, the peer would be blamed for the loop's own delay
   (found by kinship and, independently, in DAOS). So the driver asks the sources once more, without
   waiting. Before that it lets other tasks run, since a pump may hold an event that just came.
2. **Durable before sent.** Effects leave in the order in which the machine returned them. A
   `Persist` holds back all later effects until it is on the disk; the machine goes on meanwhile.
   When `OUTBOX_MAX` effects wait for the disk, the driver takes no more input. Without a `persist`
   function a `Persist` is an effect like any other: an error unless `perform` knows it.
3. **The loop's lag is measured.** The driver counts how late each deadline fired. A machine that
   declares a `lag_event` gets this lag as an event: a late node must doubt itself, not its peers.
4. **Input is recorded.** With a recorder, every (event, now) is written to the flight recorder
   before it is handled. A machine that is to be replayed has a tape of its own instead
   (`base.flight.tape`), which also records the machine's decisions.

If a machine raises an error, the driver ends, because the machine's state can no longer be trusted.
This also holds if it raised the error in `complete` and the caller ignored it. The agent's
supervisor then builds a new machine.
"""

from __future__ import annotations

import collections
import contextlib
import enum
import math
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final, Protocol

import trio

from muster_protocol.effects import DeadlineReached, Effect, Machine, Persist

if TYPE_CHECKING:
    from muster.base.world import Clock
    from muster.runtime.inline import InlineSteps

DRAIN_EVENTS_MAX: Final = 256
"""Events handled in one turn: more than a node of a 1,000-member cluster receives in a second."""

DRAIN_S: Final = 0.020
"""Time for one turn of input: below a tenth of the shortest probe timeout (0.2 s)."""

OUTBOX_MAX: Final = 4_096
"""Effects that may wait for one sync: a second of a busy node's output."""

PUMP_ROUNDS: Final = 2
"""Rounds of the scheduler before a deadline fires. Within a round, tasks run in random order. After
the first round, all tasks that were about to give an event to a pump have done so. After the
second, the pump has posted it."""

LAG_REPORT_S: Final = 0.1
"""A deadline that fires later than this is reported to the machine; LAN probes wait 0.5 s."""


ON_TIME_S: Final = 0.005
"""Without sources, a deadline that fires within this time counts as on time. If it fires later, the
driver first lets other tasks run, which may post input that is older than the deadline. This costs
turns of the loop."""


SOON_S: Final = 0.3
"""Each heartbeat moves the deadline of a follower. If the old one is this near, the driver
reschedules its wait while the process is awake. That costs less than waking it for nothing. The
time is a little longer than the period of heartbeats."""


class Overflow(enum.StrEnum):
    """Which event a full inbox drops when another one comes. The driver counts dropped events."""

    DROP_NEWEST = "drop-newest"
    """Refuse the new one: for input whose sender notices (requests) or repeats (packets)."""
    DROP_OLDEST = "drop-oldest"
    """Forget the oldest: for readings, where the newest is worth most."""


class Source(Protocol):
    """A source of events besides `post`, usually a socket."""

    async def next(self) -> Any:
        """Wait for the next event."""

    def next_nowait(self) -> Any | None:
        """An event that is already there, or None."""


class Recorder(Protocol):
    """The part of the flight recorder that a driver needs (`muster.base.flight.recorder`)."""

    def record(self, machine: str, event: Any, now: float) -> None:
        """Record one event. Never blocks."""


@dataclass(frozen=True, slots=True)
class DriverStatistics:
    """Counters and times of a driver since its start. Times are in seconds."""

    events_handled: int
    events_dropped: int
    deadlines_fired: int
    inbox_length: int
    outbox_length: int
    inbox_max: int
    lag_last_s: float
    lag_max_s: float
    turns: int
    """How often the driver's loop was woken."""
    has_work: bool
    """Whether input waits, or a deadline is due."""


class Driver:
    """Runs one machine. `run` in a nursery; `post` from anywhere in the same trio run."""

    def __init__(
        self,
        machine: Machine,
        *,
        name: str,
        clock: Clock,
        perform: Callable[[Effect], None],
        persist: Callable[[Persist], Awaitable[None]] | None = None,
        sources: Sequence[Source] = (),
        recorder: Recorder | None = None,
        lag_event: Callable[[float], Any] | None = None,
        inbox_max: int = 1_024,
        overflow: Overflow = Overflow.DROP_NEWEST,
    ) -> None:
        """`perform` executes one effect without waiting; `persist` makes one record durable."""
        self.machine = machine
        self.name = name
        self.steps: InlineSteps | None = None
        """Events that are posted in such a block are handled at its end."""
        self._task: trio.lowlevel.Task | None = None
        self._clock = clock
        self._perform = perform
        self._persist = persist
        self._sources = sources
        self._recorder = recorder
        self._lag_event = lag_event
        self._inbox: collections.deque[Any] = collections.deque()
        self._inbox_max = inbox_max
        self._overflow = overflow
        self._outbox: collections.deque[Effect] = collections.deque()
        self._wake = trio.Event()
        self._sleeps_until = math.inf
        """The time at which `run` wakes by itself. `complete` seldom wakes it, because that costs
        more than handling most events."""
        self._outbox_filled = trio.Event()
        self._outbox_emptied = trio.Event()
        self._resumed = trio.Event()
        self._resumed.set()
        self._has_ended = self._is_closed = False
        self._failure: BaseException | None = None
        self._handled = self._dropped = self._fired = self._turns = 0
        self._lag_last_s = self._lag_max_s = 0.0

    def post(self, event: Any) -> bool:
        """Put an event into the inbox. If the inbox is full, this event or the oldest one is
        dropped and counted, and the result is False."""
        none_dropped = True
        if len(self._inbox) >= self._inbox_max:
            self._dropped += 1
            none_dropped = False
            if self._overflow is Overflow.DROP_NEWEST:
                return False
            self._inbox.popleft()  # DROP_OLDEST: the new event takes its place
        self._inbox.append(event)
        if self.steps is None:
            self._wake.set()
        else:
            self.steps.wake(self._task, self._drain_inline, self._wake.set)
        return none_dropped

    def _drain_inline(self) -> None:
        """Handle the inbox in place of `run`, and wake that only if something is left for it."""
        if self._resumed.is_set() and not self._is_closed:
            with contextlib.suppress(BaseException):  # `_handle` keeps the error, `run` raises it
                self._drain_inbox()
        if self._inbox or self._is_closed:
            self._wake.set()
        else:
            self._follow_deadline()

    def complete(self, event: Any) -> bool:
        """Handle one event at once, ahead of the inbox. This is for events that must not be lost,
        because the machine waits for them: the end of a sync or a snapshot. All effects are
        executed before this method returns, except those held back by a `Persist`. False: the
        driver is closed, and the event was not handled."""
        if self._is_closed:
            return False
        self._handle(event)
        self._follow_deadline()
        return True

    def _follow_deadline(self) -> None:
        if self._task is None:
            return  # nothing waits for a deadline
        deadline = self.machine.deadline
        if deadline is not None and self._must_reschedule(deadline):
            self._wake.set()

    def _must_reschedule(self, deadline: float) -> bool:
        """Whether `run` would wake too late, or soon and in vain."""
        if deadline > self._sleeps_until + SOON_S:
            return self._sleeps_until < self._clock.now() + SOON_S
        return deadline < self._sleeps_until

    def close(self) -> None:
        """Handle no more events. `run` goes on until it is cancelled."""
        self._is_closed = True

    @property
    def is_closed(self) -> bool:
        """Whether the driver handles no more events: it was closed or has ended, or its machine has
        raised an error."""
        return self._is_closed

    def pause(self) -> None:
        """Handle neither input nor deadlines until `resume`. The inbox still takes events, within
        its bound, and effects that wait for the disk are still executed."""
        if self._resumed.is_set():
            self._resumed = trio.Event()

    def resume(self) -> None:
        """Continue after `pause`."""
        self._resumed.set()

    @property
    def has_ended(self) -> bool:
        """Whether `run` has ended, for any reason."""
        return self._has_ended

    async def wait_flushed(self) -> None:
        """Wait until no effect waits for the disk, or the driver has ended."""
        while self._outbox and not self._has_ended:
            await self._outbox_emptied.wait()

    def statistics(self) -> DriverStatistics:
        return DriverStatistics(
            events_handled=self._handled,
            events_dropped=self._dropped,
            deadlines_fired=self._fired,
            inbox_length=len(self._inbox),
            outbox_length=len(self._outbox),
            inbox_max=self._inbox_max,
            lag_last_s=self._lag_last_s,
            lag_max_s=self._lag_max_s,
            turns=self._turns,
            has_work=bool(self._inbox) or self._is_due(),
        )

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Drive the machine until cancelled. Raises all exceptions of the machine and of effects,
        in an ExceptionGroup."""
        self._task = trio.lowlevel.current_task()
        try:
            async with trio.open_nursery() as nursery:
                for source in self._sources:
                    nursery.start_soon(self._pump, source)
                if self._persist is not None:
                    nursery.start_soon(self._flush_outbox, self._persist)
                task_status.started()
                while True:
                    await self._wait_for_work()
                    if self._is_closed:
                        await self._stay_closed()
                    self._turns += 1
                    self._turn()
        finally:
            self._has_ended = self._is_closed = True
            self._outbox_emptied.set()

    async def _stay_closed(self) -> None:
        """Raise the machine's error, if there is one. Otherwise wait to be cancelled, because a due
        deadline that is no longer handled would keep the loop busy."""
        if self._failure is not None:
            raise self._failure
        await trio.sleep_forever()

    def _turn(self) -> None:
        """One turn: ready input first, then a deadline if one is still due."""
        self._drain_inbox()
        if not self._is_due():
            return
        if not self._inbox:  # otherwise older events of the sources still wait in the inbox
            self._drain_sources()
        deadline = self.machine.deadline
        now = self._clock.now()
        if deadline is None or deadline > now:
            return  # the input has moved the deadline: for example, the probe was answered
        self._lag_last_s = now - deadline
        self._lag_max_s = max(self._lag_max_s, self._lag_last_s)
        if self._lag_event is not None and self._lag_last_s > LAG_REPORT_S:
            self._handle(self._lag_event(self._lag_last_s))
        self._fired += 1
        self._handle(DeadlineReached())

    async def _wait_for_work(self) -> None:
        """Wait until there is input or a due deadline, the outbox has capacity, and nobody has
        paused the driver."""
        while self._is_full:
            self._turns += 1  # the watchdog must not blame this loop for a stalled disk
            await self._clock.sleep(0.01)
        if self._inbox or self._is_due():
            # There is work already, but other tasks must get their turn.
            await self._yield_to_pumps()
        else:
            self._wake = trio.Event()
            deadline = self.machine.deadline
            self._sleeps_until = math.inf if deadline is None else deadline
            if deadline is None:
                await self._wake.wait()
            else:
                with self._clock.move_on_at(deadline):
                    await self._wake.wait()
                # The deadline has passed, but the input that it waits for may have arrived just
                # now. Let the sources post it first.
                if not self._wake.is_set() and (self._sources or self._lateness() > ON_TIME_S):
                    await self._yield_to_pumps()
        while not self._resumed.is_set():
            await self._resumed.wait()

    async def _yield_to_pumps(self) -> None:
        """Let other tasks run, so that pumps post the events that they have just received."""
        for _ in range(PUMP_ROUNDS if self._is_due() else 1):
            await self._clock.sleep(0)

    async def _pump(self, source: Source) -> None:
        while True:
            self.post(await source.next())

    @property
    def _is_full(self) -> bool:
        """Whether so many effects wait for the disk that the driver must take no more input."""
        return len(self._outbox) >= OUTBOX_MAX

    def _lateness(self) -> float:
        deadline = self.machine.deadline
        return 0.0 if deadline is None else self._clock.now() - deadline

    def _is_due(self) -> bool:
        deadline = self.machine.deadline
        return deadline is not None and deadline <= self._clock.now()

    def _drain_inbox(self) -> None:
        stop_at = self._clock.now() + DRAIN_S
        for _ in range(DRAIN_EVENTS_MAX):
            if not self._inbox or self._clock.now() > stop_at or self._is_full:
                return
            self._handle(self._inbox.popleft())

    def _drain_sources(self) -> None:
        """Handle the events that the sources already have, such as packets in a socket's buffer."""
        stop_at = self._clock.now() + DRAIN_S
        for source in self._sources:
            for _ in range(DRAIN_EVENTS_MAX):
                if self._clock.now() > stop_at or self._is_full:
                    break
                if (event := source.next_nowait()) is None:
                    break
                self._handle(event)

    def _handle(self, event: Any) -> None:
        if self._is_closed:
            return
        try:
            self._handle_open(event)
        except BaseException as failure:
            self._is_closed = True
            self._failure = failure
            self._wake.set()
            raise

    def _handle_open(self, event: Any) -> None:
        now = self._clock.now()
        if self._recorder is not None:
            self._recorder.record(self.name, event, now)
        self._handled += 1
        for effect in self.machine.handle(event, now=now):
            must_sync = isinstance(effect, Persist) and self._persist is not None
            if self._outbox or must_sync:
                # A record, or an effect behind one: it leaves only after the record is durable.
                self._outbox.append(effect)
                self._outbox_filled.set()
            else:
                self._perform(effect)

    async def _flush_outbox(self, persist: Callable[[Persist], Awaitable[None]]) -> None:
        """Execute the effects of the outbox in order. An effect leaves the outbox only when it is
        done, so that `_handle_open` queues later ones behind it."""
        while True:
            await self._outbox_filled.wait()
            while self._outbox:
                effect = self._outbox[0]
                if isinstance(effect, Persist):
                    await persist(effect)
                else:
                    self._perform(effect)
                self._outbox.popleft()
            self._outbox_filled = trio.Event()
            self._outbox_emptied.set()
            self._outbox_emptied = trio.Event()
