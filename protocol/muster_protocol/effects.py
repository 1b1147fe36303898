"""Effects: the values by which a state machine asks its driver to do something.

Every state machine, of a protocol, a component or an agent, has the same shape:

    effects = machine.handle(event, now=now)   # tuple of the values below
    machine.deadline                           # when to call it next, or None

Effects are data. The driver executes them in their order. It makes a `Persist` durable before it
executes later effects, while the state machine itself continues (`runtime.driver`). An effect type
that the executor does not know is an error, never ignored. Effects of one state machine only are
defined beside it; shared ones stand here.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Protocol

from muster_protocol.types import Address, NodeId, Priority, Scope, Severity


class Effect:
    """Marks a value that an executor can carry out."""

    __slots__ = ()


@dataclass(frozen=True, slots=True)
class DeadlineReached:
    """The event that a driver posts when `machine.deadline` has passed.

    It is empty: a state machine compares `now` with its own deadlines. So stale timers cannot
    exist, and none is ever cancelled.
    """


@dataclass(frozen=True, slots=True)
class SendPacket(Effect):
    """Send messages in one sealed packet, with UDP's best effort.

    `receiver` is None only if the address comes from a join hint and its node id is unknown. The
    packet is then not bound to a receiver.
    """

    to: Address
    messages: tuple[Any, ...]
    receiver: NodeId | None


@dataclass(frozen=True, slots=True)
class Persist(Effect):
    """Store a small record durably. It replaces the record of the same name."""

    name: str
    data: bytes


@dataclass(frozen=True, slots=True)
class Notify(Effect):
    """Report something to the operator. `event` is a stable dotted name for the log."""

    event: str
    severity: Severity = Severity.INFO
    fields: Mapping[str, Any] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class Emit(Effect):
    """A signal to publish. An action calls `self.emit` instead; tests pass an `Emit` to `send`, and
    actions written as functions return it as an effect.

        muster.Emit("jobs.job.finished", {"id": 7})

    `type` is a dotted lower-case name that ends in the past tense, and `subject` optionally says
    what it is about. A signal of your agent reaches all members, whatever its `scope`. The runtime
    adds id, time, source, causation and trace.
    """

    type: str
    data: Mapping[str, Any]
    subject: str = ""
    scope: Scope = Scope.NODE
    priority: Priority = Priority.NORMAL
    metadata: Mapping[str, Any] = field(default_factory=dict)


class Machine(Protocol):
    """The interface of every state machine."""

    @property
    def deadline(self) -> float | None:
        """The time at which to post the next `DeadlineReached`, or None."""

    def handle(self, event: Any, *, now: float) -> tuple[Effect, ...]:
        """Take one event and return the effects to carry out."""


def earliest(*deadlines: float | None) -> float | None:
    """The first of several deadlines, or None if there is none."""
    first = None
    for deadline in deadlines:
        if deadline is not None and (first is None or deadline < first):
            first = deadline
    return first
