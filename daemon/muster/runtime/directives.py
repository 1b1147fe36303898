"""The effects by which an agent controls itself and other agents, and the events that answer them.

Jido calls these effects "directives". `Mailbox` turns a `Schedule` into a deadline, and the
executor carries out the others. No effect starts a sensor, because an agent's sensors run as long
as the agent does. Periodic actions (`muster.Every`) use `Schedule`.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any

from muster_protocol.effects import Effect, Persist
from muster_protocol.errors import Refused, UsageError
from muster_protocol.signals.signal import Signal

RequestId = int
"""Names one waiting caller of one host."""


@dataclass(frozen=True, slots=True)
class Cause:
    """The origin of an event: the id of a signal ("" if none) and the trace that it belongs to.
    `context`: that of its parent span in OpenTelemetry, if any."""

    signal: str
    trace: str
    context: str = ""


# --- effects --------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Schedule(Effect):
    """The effect that runs an action after `delay_s` seconds. It is for actions written as
    functions; a method calls `self.plan` instead.

        muster.Schedule(muster.Invoke("GiveUp", {"job": 7}), 60.0)

    `event` must be an `Invoke`, except in the daemon's own components. The timer survives a
    failover. A method can cancel it with `muster.cancel`.
    """

    event: Any
    delay_s: float


@dataclass(frozen=True, slots=True)
class Cancel(Effect):
    """Cancel the waiting timers of `action` whose arguments, as given by name, `match`."""

    action: str
    match: Callable[[Mapping[str, Any]], bool]


@dataclass(frozen=True, slots=True)
class RunAction(Effect):
    """Run an effectful action beside the agent. `ActionSucceeded` or `ActionFailed` comes back,
    with the same `token`.

    If there is a `request`, its caller gets the outcome as the reply. `call_id`: as in
    `ActionContext`.
    """

    action: str
    params: Mapping[str, Any] = field(default_factory=dict)
    token: Any = None
    request: RequestId | None = None
    call_id: str = ""


@dataclass(frozen=True, slots=True)
class Reply(Effect):
    """Answer the caller that waits for `request`. If the caller waits no longer, nothing happens.

    An agent, unlike a component, saves its replies to deduplicate retried calls. With
    `is_kept=False`, it does not, and a retried call runs the action again."""

    request: RequestId
    value: Any = None
    is_kept: bool = True


@dataclass(frozen=True, slots=True)
class AnswerLater(Effect):
    """Let the caller of `request` wait for a `Reply` or a `Fail` that another event leads to."""

    request: RequestId


@dataclass(frozen=True, slots=True)
class Fail(Effect):
    """Raise `error` in the caller that waits for `request`."""

    request: RequestId
    error: Exception


@dataclass(frozen=True, slots=True)
class Spawn(Effect):
    """Start an agent of a kind that the supervisor knows, under its own name."""

    kind: str
    name: str
    options: Mapping[str, Any] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class StopAgent(Effect):
    """Stop another agent of the same supervisor; it is not restarted."""

    name: str


@dataclass(frozen=True, slots=True)
class Stop(Effect):
    """End this agent: its records are made durable first, and it is not restarted."""

    reason: str = ""


@dataclass(frozen=True, slots=True)
class Forget(Effect):
    """Go back to the state with which this agent began, and plan nothing any more. Components do
    not do this."""


@dataclass(frozen=True, slots=True)
class Caused(Effect):
    """An effect with its cause, as the mailbox machine hands it to the executor.

    Only the runtime makes these. The executor could not look up the cause: an effect may wait for a
    disk, and the agent handles other events meanwhile.
    """

    effect: Effect
    cause: Cause | None


# --- events ---------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Started:
    """The first event of every agent. It makes the agent call `mount` and begin its schedules."""


@dataclass(frozen=True, slots=True)
class Invoke:
    """Names an action and its arguments, for a `Schedule`. A method calls `self.plan` instead.

    `action` is the action's name, and `params` has its arguments by name. The runtime sets
    `call_id`.
    """

    action: str
    params: Mapping[str, Any] = field(default_factory=dict)
    call_id: str = ""


@dataclass(frozen=True, slots=True)
class Asked:
    """A command from a caller that waits. The reply is a `Reply` or a `Fail` to `request`."""

    request: RequestId
    command: Any
    cause: Cause | None = None


@dataclass(frozen=True, slots=True)
class Sensed:
    """A reading of the sensor called `sensor`. `value`: the parameters for the action that
    `readings` names."""

    sensor: str
    value: Any


@dataclass(frozen=True, slots=True)
class TurnResult:
    """The result of a turn (`exclusive`). `state`, `entries`: encoded; None deletes an entry.
    `ranges`: as in `Entries.apply`. `too_large`: the turn has ended by exceeding a limit."""

    answer: Any
    state: bytes
    entries: Mapping[str, bytes | None]
    effects: tuple[Effect, ...]
    ranges: tuple[tuple[str, str], ...] = ()
    too_large: Exception | None = None


@dataclass(frozen=True, slots=True)
class ActionSucceeded:
    """An effectful action ended with `result`. That of a turn is a `TurnResult`."""

    action: str
    result: Any
    token: Any = None
    request: RequestId | None = None
    cause: Cause | None = None
    attempts: int = 1
    call_id: str = ""


@dataclass(frozen=True, slots=True)
class ActionFailed:
    """An effectful action ended with an error that it declared, after all its retries. `is_last`: a
    durable agent does not retry it, because its call has ended. `steps`: the state of each step of
    a durable turn."""

    action: str
    error: Exception
    token: Any = None
    request: RequestId | None = None
    cause: Cause | None = None
    attempts: int = 1
    call_id: str = ""
    params: Mapping[str, Any] = field(default_factory=dict)
    is_last: bool = False
    steps: Mapping[str, str] = field(default_factory=dict)

    @property
    def may_be_done(self) -> bool:
        """It may have taken effect. Only a refusal of the first attempt is clear."""
        has_refused = isinstance(self.error, Refused | UsageError)
        if any(state != "refused" for state in self.steps.values()):
            return True
        return self.attempts > 1 or (self.attempts == 1 and not has_refused)


def cause_of(event: Any) -> Cause | None:
    """The cause that an event names, or None."""
    if isinstance(event, Signal):
        return Cause(event.id, event.trace)
    if isinstance(event, Asked | ActionSucceeded | ActionFailed):
        return event.cause
    return None


def call_id_of(event: Any) -> str:
    """The id of the call that has led to an event; "" if there is none."""
    if isinstance(event, Asked):
        event = event.command
    return event.call_id if isinstance(event, Invoke | ActionSucceeded | ActionFailed) else ""


def is_answer(effect: Effect, request: RequestId) -> bool:
    """Whether `effect` answers that request, now or when an action ends."""
    return isinstance(effect, Reply | Fail | RunAction | AnswerLater) and effect.request == request


def with_cause(effects: tuple[Effect, ...], cause: Cause | None) -> tuple[Effect, ...]:
    """Add the cause to each effect, for the executor. A `Persist` stays as it is, because the
    driver looks for that type."""
    return tuple(e if isinstance(e, Persist) else Caused(e, cause) for e in effects)
