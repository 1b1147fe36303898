"""Checks in the middle of an action that its state and its plans can still be saved.

Users change a state in place, so nothing notices when it grows too large. `plan` and the `yield` of
a turn are the first places at which the runtime can tell the action.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from typing import Any, Final

from muster.runtime.directives import Invoke
from muster_protocol.agents import values
from muster_protocol.agents.entries import TooLarge
from muster_protocol.agents.planned import plan
from muster_protocol.agents.state import STATE_BYTES_MAX
from muster_protocol.base.wire.framing import CannotEncode, encode, encoded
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


def enforce_capacity(agent: Any, usage: PlannedUsage) -> None:
    """Apply `check_capacity` to this agent. Agents that nobody saves have no limits."""
    vars(agent)[_USAGE] = usage


def check_capacity(agent: Any, planned: Invoke | None = None) -> None:
    """Check what the running action has changed so far, and count its new plan if that fits, too.

    Errors: TooLarge.
    """
    usage: PlannedUsage | None = vars(agent).get(_USAGE)
    effects: ActionEffects | None = vars(agent).get("_effects")
    if usage is None or effects is None:
        return
    free, size = usage(agent.current.call_id)
    with contextlib.suppress(CannotEncode):  # the end of the action reports that
        more_bytes = 0
        if planned is not None:
            if effects.planned >= free:
                raise TooLarge(f"agent {agent.name} has as many planned actions as fit")
            params = values.plain(dict(planned.params), "the plan")
            more_bytes = plan(agent.name, planned.action, params, 0.0, ()).size
        state_bytes = len(encoded(agent.state, "the state"))
        check_size(agent.state, state_bytes, size + effects.planned_bytes + more_bytes)
        effects.planned += planned is not None
        effects.planned_bytes += more_bytes


def check_size(state: Any, state_bytes: int, planned_bytes: int) -> None:
    """Errors: TooLarge if state and timers do not fit the store."""
    size = state_bytes + planned_bytes
    if size <= STATE_BYTES_MAX:
        return
    parts = {repr(name): len(encode(getattr(state, name))) for name in state.__struct_fields__}
    parts["what is planned"] = planned_bytes
    largest = max(parts, key=lambda name: parts[name])
    reason = (
        f"the state would have {size} bytes, and {STATE_BYTES_MAX} fit: most of it is {largest}"
    )
    raise TooLarge(reason)
