"""The planned actions of an agent, until their outcomes are saved.

    planned ── due ─▶ it runs ─▶ its outcome is saved, and nothing is left of it here
                ▲        │
                │        ├─▶ it failed, or its host died, and it may be repeated
                └backoff─┤
                         ├─▶ its `retries` are used up: it has failed; an operator decides
                         └─▶ it may not be repeated: its outcome is unknown; an operator decides

**Steps.** An `async` action is a step if the agent names another one for its failure. A try of it
is saved before it begins, and also counts if it was interrupted. So a step ends after `tries`,
whatever happens, and then the other action takes its place. The tries of any other action with
`retries` are counted in the same way, but after the last one, it stays here.

**Turns.** A durable turn counts its tries like a step. From its first try until its end it is
*open*, and nothing else changes the agent. One that gives up is *parked*: it stays here with its
journal. A called turn with `retries` that is not durable is recorded while it runs, so that it is
parked if it is interrupted. Its caller's resend takes the record over.

**Ids.** Each planned action has an id, by which another service recognises a repetition. It follows
from the time for which the action was planned, which no two actions of an agent share. So the id
needs no space, and is the same on each host, after a rollback, and in a restored backup.

**How it is saved.** An action that was never tried is saved as the first release did it: a
`SavedTimer` with its time, name and parameters. Once it was tried, there is more to know of it. If
that stood in new fields, a host with an earlier release would drop them when it saves the state,
and would try the action again. So such an action is wrapped in a timer that is never due. Earlier
releases keep that as it is.
"""

from __future__ import annotations

import hashlib
import math
from collections.abc import Container, Iterable, Iterator, Mapping, MutableMapping
from typing import Any, Final

import msgspec
from msgspec.structs import asdict, replace

from muster_protocol.agents.state import CLOCK_CHANGE_S, NEVER, SavedState, SavedTimer
from muster_protocol.agents.traces import ID_CHARS
from muster_protocol.backoff import ExponentialBackoff
from muster_protocol.base.wire.framing import encode
from muster_protocol.errors import OutcomeUnknown

TRIED: Final = "muster.tried"
"""The action of a timer that wraps one."""

RETRY: Final = "muster.retry"
FORGET: Final = "muster.forget"
"""Calls that every agent answers: an operator has decided about the planned actions with these
`ids`.
"""

RESET: Final = "muster.reset"
"""A call that every agent answers: an operator lets it begin with a new state."""

RELOAD: Final = "muster.reload"
"""A call that an agent with a key answers once it has a state of the given `revision` or a later
one. An import has written that state."""

MIGRATE: Final = "muster.migrate"
"""A call that every agent answers if it runs the given `code`: it converts some of its entries with
keys `after` the given one. It returns the key after which to go on, or None."""

DURABLE: Final = "durable"
CALLED: Final = "called"
"""The values of `PlannedAction.turn`. They need `features.DURABLE_TURNS`."""

BACKOFF_FIRST_S: Final = 1.0
BACKOFF_MAX_S: Final = 3_600.0
"""The backoff after the first failure. It doubles with each further one, up to an hour: by then, an
operator has to help, and each try writes to the log and to the store."""

CRASHED_BACKOFF_S: Final = 128.0
"""The first backoff of one that has ended the agent's process. Whatever else is planned goes on
after half of that time, and has to be saved before this one may end the process again."""

LATEST: Final = NEVER - 86_400.0
"""The time of an action with an endless delay. An agent wakes at once for a timer at `NEVER`."""

REASON_LENGTH_MAX: Final = 200
"""Characters of an error that are saved."""

FAILURES_FOR_PROBLEM: Final = 3
"""From so many failures on, it is reported as a problem. The first backoffs take seconds."""

LABEL_MAX: Final = 60
"""With longer parameters, a problem names its id instead."""

INTERRUPTED: Final = "it was interrupted"
ENDED: Final = "it has ended the agent's process, or never returned: muster logs has more"
"""Never reword these two values of `PlannedAction.why`. The saved states of all releases have no
other record of how an action was interrupted."""


class Interrupted(OutcomeUnknown):
    """The agent has ended during a try, through no fault of the action. So it needs no backoff."""


class PlannedAction(msgspec.Struct, frozen=True):
    """One planned action. `timer`: as it was planned. `why`: the newest error. `next_wall`: when it
    is tried again. `has_begun`: it may have been done, and may not be repeated. `gives_up`: after
    its `retries` it is not tried again, because it follows from a signal or a schedule. `tries`:
    how many it has, once the first one has begun; 0 for no limit. `follows`: it stands in
    `outcomes` or `failures`, and has the id of the action before it. It is not over if it
    refuses. `turn`: `DURABLE` or `CALLED`, once such a turn has begun."""

    id: str
    timer: SavedTimer
    failures: int = 0
    why: str = ""
    next_wall: float = 0.0
    has_begun: bool = False
    gives_up: bool = False
    tries: int = 0
    follows: bool = False
    turn: str = ""

    @property
    def own_id(self) -> str:
        """An id that no other action has. All actions of a chain have the same `id`."""
        return f"{self.id}/{self.timer.action}/{self.timer.due_wall}" if self.follows else self.id

    @property
    def is_open(self) -> bool:
        """Whether this is a durable turn that runs, or waits for its next try."""
        return self.turn == DURABLE and self.tries > 0 and not self.is_used_up

    @property
    def is_parked(self) -> bool:
        """Whether this is a turn that waits for an operator."""
        return bool(self.turn) and self.is_used_up

    @property
    def due_wall(self) -> float:
        """When it runs next."""
        return self.next_wall or self.timer.due_wall

    @property
    def is_unknown(self) -> bool:
        """Whether it was begun, has ended, and nobody knows whether it was done."""
        return self.has_begun and bool(self.why) and not self.tries

    @property
    def is_used_up(self) -> bool:
        """Whether its last try has failed. Earlier releases go on to retry it."""
        return not self.has_begun and 0 < self.tries <= self.failures

    def limited_to(self, tries: int) -> PlannedAction:
        """It has so many tries, but at least the present one, which an operator may have added."""
        return replace(self, tries=max(tries, self.failures + 1))

    def interruption(self) -> OutcomeUnknown:
        """The error of a try that has begun, and whose end was never saved."""
        return Interrupted(self.why) if self.why == INTERRUPTED else OutcomeUnknown(self.why)

    def saved(self) -> SavedTimer:
        """How it is saved."""
        if self.failures or self.has_begun or self.next_wall:
            fields = asdict(self)
            if not self.turn:  # all that an earlier release has saved must still fit
                del fields["turn"]
            return SavedTimer(NEVER, TRIED, fields)
        return self.timer

    def in_trace(self, trace_id: str, context: str = "") -> PlannedAction:
        """The same action, with the same id, as a part of this trace."""
        return replace(self, timer=replace(self.timer, trace_id=trace_id, trace_context=context))

    @property
    def size(self) -> int:
        """Its bytes in the saved state. The fields for the trace do not count, not even the one
        byte of an empty one: all that an earlier release has saved must still fit."""
        saved = self.in_trace("").saved()
        return len(encode(saved)) - (4 if saved.action == TRIED else 2)

    @property
    def context_size(self) -> int:
        """The bytes that its W3C context adds. A long text needs two more for its length."""
        return len(self.timer.trace_context) + 2 if self.timer.trace_context else 0

    def begun(self) -> PlannedAction:
        """It begins now, and may not be repeated."""
        return replace(self, has_begun=True, why="")

    def step_begun(self, tries: int, params: dict[str, Any]) -> PlannedAction:
        """A try of a step begins now. `params`: as they are saved, with all defaults."""
        timer = replace(self.timer, params=params)
        return replace(self, has_begun=True, tries=tries, timer=timer)

    def failed(self, reason: str, *, wall: float, backoff_s: float | None = None) -> PlannedAction:
        """It has failed, and is retried after a backoff. `backoff_s`: the declared one."""
        if backoff_s is None or reason == ENDED:
            first_s = CRASHED_BACKOFF_S if reason == ENDED else BACKOFF_FIRST_S
            backoff_s = ExponentialBackoff(first_s, BACKOFF_MAX_S).delay_s(self.failures)
        return replace(
            self,
            failures=self.failures + 1,
            why=reason[:REASON_LENGTH_MAX],
            next_wall=wall + backoff_s,
            has_begun=False,
        )

    def unknown(self, reason: str) -> PlannedAction:
        """It has ended, and nobody knows whether it was done."""
        return replace(self, why=reason[:REASON_LENGTH_MAX], has_begun=True, tries=0)

    def again(self, at: float) -> PlannedAction:
        """It may run at this wall time; 0 for the time for which it was planned."""
        tries = self.failures + 1 if self.is_used_up else self.tries
        return replace(self, has_begun=False, next_wall=at, tries=tries)

    def parked(self, reason: str) -> PlannedAction:
        """This turn has failed once more, and gets no further try by itself."""
        failures = self.failures + 1
        why = reason[:REASON_LENGTH_MAX]
        return replace(self, failures=failures, tries=failures, why=why, has_begun=False)

    def retried(self, wall: float) -> PlannedAction:
        """An operator lets it run now. A parked turn waits for the open one, with all its tries."""
        if not self.is_parked:
            return self.again(wall)
        turn = DURABLE if self.turn == DURABLE else ""
        return PlannedAction(self.id, self.timer, next_wall=wall, follows=self.follows, turn=turn)


class PlannedActions(MutableMapping[str, PlannedAction]):
    """All planned actions of one agent, by id. There may be thousands, so the cost of a change does
    not depend on their number."""

    def __init__(self) -> None:
        self._all: dict[str, PlannedAction] = {}
        self._saved: dict[str, SavedTimer] = {}
        self._without_contexts: dict[str, SavedTimer] = {}
        self._untraced: dict[str, SavedTimer] = {}
        self._undo_log: list[tuple[str, PlannedAction | None]] = []
        self.size = 0
        """The sum of their sizes."""
        self._context_size = 0
        self.open_turn: PlannedAction | None = None

    def __getitem__(self, id_: str) -> PlannedAction:
        return self._all[id_]

    def __contains__(self, id_: object) -> bool:
        return id_ in self._all

    def __setitem__(self, id_: str, planned: PlannedAction) -> None:
        former = self._all.get(id_)
        self._undo_log.append((id_, former))
        self.size += planned.size - (former.size if former is not None else 0)
        self._context_size += planned.context_size - (former.context_size if former else 0)
        self._all[id_] = planned
        if planned.turn and planned.is_open:
            self.open_turn = planned
        elif former is self.open_turn:
            self.open_turn = None
        self._saved[id_] = self._without_contexts[id_] = planned.saved()
        if planned.context_size:
            self._without_contexts[id_] = planned.in_trace(planned.timer.trace_id).saved()
        self._untraced[id_] = planned.in_trace("").saved()

    def __delitem__(self, id_: str) -> None:
        if self._all[id_] is self.open_turn:
            self.open_turn = None
        self.size -= self._all[id_].size
        self._context_size -= self._all[id_].context_size
        self._undo_log.append((id_, self._all.pop(id_)))
        del self._saved[id_], self._without_contexts[id_], self._untraced[id_]

    def __iter__(self) -> Iterator[str]:
        return iter(self._all)

    def __len__(self) -> int:
        return len(self._all)

    def saved(self, *, free_bytes: float = math.inf) -> Iterable[SavedTimer]:
        """How they are saved. `free_bytes`: the space for their traces. If that is too little, the
        W3C contexts are left out, and then the trace ids."""
        free_bytes -= ID_CHARS * len(self._all)
        if free_bytes < 0:
            return self._untraced.values()
        return (
            self._saved if self._context_size <= free_bytes else self._without_contexts
        ).values()

    def begin(self) -> None:
        """`undo` rolls back what changes from now on."""
        self._undo_log.clear()

    def undo(self) -> None:
        """Roll back all changes since `begin`."""
        for id_, planned in reversed(self._undo_log[:]):
            if planned is not None:
                self[id_] = planned
            else:
                del self[id_]


def plan(
    agent: str, action: str, params: Mapping[str, Any], due_wall: float, taken: Container[str]
) -> PlannedAction:
    """Plan an action of this agent. `taken`: the ids of all that it has planned."""
    if not -LATEST < due_wall < LATEST:  # JSON has no infinity, and no time follows it
        due_wall = LATEST if due_wall > 0 else 0.0
    while True:
        planned = opened(agent, SavedTimer(due_wall, action, dict(params)))
        if planned.id not in taken:
            return planned
        due_wall = math.nextafter(due_wall, math.inf)


def opened(agent: str, timer: SavedTimer) -> PlannedAction:
    """A planned action as it was saved."""
    if timer.action == TRIED:
        return msgspec.convert(timer.params, PlannedAction)
    named = encode((agent, timer.due_wall, timer.action, timer.params))
    return PlannedAction(hashlib.blake2b(named, digest_size=10).hexdigest(), timer)


def after_clock_change(
    agent: str,
    timers: tuple[SavedTimer, ...],
    *,
    was: float,
    wall: float,
    begun: Container[SavedTimer] = (),
) -> tuple[SavedTimer, ...]:
    """The timers of an agent after the wall clock was set from `was` to `wall`. Each stays due
    after the same time. A small change is only a correction. `begun`: those that may have begun
    although they were not due at `was`. They keep their ids, like all that were."""
    if abs(wall - was) < CLOCK_CHANGE_S:
        return timers
    return tuple(
        _moved(agent, timer, wall - was, keeps_id=timer.due_wall <= was or timer in begun)
        for timer in timers
    )


def _moved(agent: str, timer: SavedTimer, by_s: float, *, keeps_id: bool) -> SavedTimer:
    if timer.action == TRIED or (keeps_id and not timer.period_s):
        planned = opened(agent, timer)  # others may know its id
        return replace(planned, next_wall=planned.due_wall + by_s).saved()
    return replace(timer, due_wall=timer.due_wall + by_s)


def planned_in(agent: str, saved: SavedState) -> list[PlannedAction]:
    """All planned actions of a saved state, without the agent's `schedules`."""
    return [opened(agent, timer) for timer in saved.timers if not timer.period_s]


def without(agent: str, saved: SavedState, ids: Container[str]) -> SavedState:
    """The saved state without these planned actions."""
    timers = (
        timer for timer in saved.timers if timer.period_s or opened(agent, timer).id not in ids
    )
    return replace(saved, timers=tuple(timers))


def rolled_back(agent: str, then: SavedState, now: SavedState) -> SavedState:
    """The earlier state `then`, to go on from it instead of `now`. What was planned then and is not
    any more has run since. So it may not begin again, unless it may be repeated.

    Durable turns stay as they are now, like their journals: their steps may have had effects.
    One that has ended has no saved steps any more, so a retry would run all of them again."""
    planned_now = planned_in(agent, now)
    still_planned = {planned.id for planned in planned_now}
    durable = {planned.id: planned.saved() for planned in planned_now if planned.turn == DURABLE}
    reason = "it ran after the state to which the agent was rolled back"
    timers = []
    for timer in then.timers:
        planned = None if timer.period_s else opened(agent, timer)
        if planned is None:
            timers.append(timer)
        elif planned.id in still_planned:
            timers.append(durable.pop(planned.id, timer))
        elif planned.turn != DURABLE:
            ran = planned.parked(reason) if planned.turn else planned.unknown(reason)
            timers.append(ran.saved())
    return replace(then, timers=(*timers, *durable.values()))


def problem(planned: Iterable[PlannedAction]) -> str:
    """The worst problem of planned actions, for operators; "" if all is well."""
    stuck = [
        action
        for action in planned
        if action.is_unknown
        or action.is_used_up
        or action.why == ENDED
        or action.failures >= FAILURES_FOR_PROBLEM
    ]
    if not stuck:
        return ""
    worst = max(stuck, key=lambda action: (action.is_unknown, action.is_used_up, action.failures))
    params = (f"{name}={value}" for name, value in worst.timer.params.items())
    label = " ".join((worst.timer.action, *params))
    if len(label) > LABEL_MAX:
        label = f"{worst.timer.action} {worst.id}"
    times = f" {worst.failures} times" if worst.failures > 1 else ""
    end = ", and has no retries left" if worst.is_used_up else ""
    text = f"its planned {label} has failed{times}{end}: {worst.why}"
    if worst.is_parked:
        text = f"its turn {label} is parked: {worst.why}"
    elif worst.is_unknown:
        text = f"nobody knows whether its planned {label} was done: {worst.why}"
    text = " ".join(text.split())  # an error or an argument may have several lines
    return f"{text} (and {len(stuck) - 1} more)" if len(stuck) > 1 else text
