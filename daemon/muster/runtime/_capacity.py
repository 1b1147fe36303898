"""Checks in the middle of an action that its state and its plans can still be saved.

Users change a state in place, so nothing notices when it grows too large. An action may also let it
exceed its limit, and shorten it before the end. So `plan` checks only the plans, and a turn whose
state is too large only holds its items back (`generators`).
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from typing import Any, Final

import msgspec

from muster.runtime.directives import Invoke
from muster_protocol.agents import values
from muster_protocol.agents.entries import TooLarge
from muster_protocol.agents.planned import plan
from muster_protocol.agents.state import STATE_BYTES_MAX
from muster_protocol.base.wire.framing import CannotEncode, encode
from muster_protocol.effects import Effect

PlannedUsage = Callable[[str], tuple[int, int]]
"""Returns how many more actions an agent can plan, and the bytes of its plans without the action
that has this id."""

_USAGE: Final = "_planned_usage"
"""The attribute of an agent that has its `PlannedUsage`."""


class ActionEffects(list[Effect]):
    """The effects of the running action, with the number and the bytes of its plans."""

    planned = 0
    planned_bytes = 0
    has_ended = False
    """Its turn has ended, so nothing more is carried out."""


def enforce_capacity(agent: Any, usage: PlannedUsage) -> None:
    """Apply the checks to this agent. Agents that nobody saves have no limits."""
    vars(agent)[_USAGE] = usage


def check_plan(agent: Any, planned: Invoke) -> None:
    """Count a new plan of the running action. Errors: TooLarge if no state would fit beside it."""
    if (usage := vars(agent).get(_USAGE)) is None:
        return
    effects: ActionEffects = vars(agent)["_effects"]
    free, size = usage(agent.current.call_id)
    if effects.planned >= free:
        raise TooLarge(f"agent {agent.name} has as many planned actions as fit")
    with contextlib.suppress(CannotEncode):  # the end of the action reports that
        params = values.plain(dict(planned.params), "the plan")
        more_bytes = plan(agent.name, planned.action, params, 0.0, ()).size
        if (total := size + effects.planned_bytes + more_bytes) > STATE_BYTES_MAX:
            raise TooLarge(f"what is planned would have {total} bytes, and {STATE_BYTES_MAX} fit")
        effects.planned += 1
        effects.planned_bytes += more_bytes


def state_excess(agent: Any) -> TooLarge | None:
    """The error with which the running turn would fail if it ended now, because of its size."""
    usage: PlannedUsage | None = vars(agent).get(_USAGE)
    effects: ActionEffects | None = vars(agent).get("_effects")
    if usage is None or effects is None:
        return None
    _, size = usage(agent.current.call_id)
    try:
        state_bytes = len(values.encoded(agent.state, "the state"))
        check_size(agent.state, state_bytes, size + effects.planned_bytes)
    except TooLarge as error:
        return error
    except CannotEncode:  # the end of the turn reports that
        return None
    return None


def check_size(state: Any, state_bytes: int, planned_bytes: int) -> None:
    """Errors: TooLarge if state and timers do not fit the store."""
    size = state_bytes + planned_bytes
    if size <= STATE_BYTES_MAX:
        return
    fields = (
        msgspec.structs.asdict(state)
        if isinstance(state, msgspec.Struct)
        else values.as_sent(state)
    )
    parts = {repr(name): len(encode(value)) for name, value in fields.items()}
    parts["what is planned"] = planned_bytes
    largest = max(parts, key=lambda name: parts[name])
    reason = (
        f"the state would have {size} bytes, and {STATE_BYTES_MAX} fit: most of it is {largest}"
    )
    raise TooLarge(reason)
