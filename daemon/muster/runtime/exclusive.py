"""Turns: `async` actions with `exclusive=True`, which may change the agent across `await`.

A turn works on a copy of the state and the entries, and collects its plans and signals. Its end is
one event, which applies all of that and answers the caller. So the gate and the store see an
ordinary event, and a turn that fails or dies leaves nothing.

That event replaces the whole state. So from the event that asks for a turn until its end, the
mailbox holds back each event that could change the agent (`conflicts`).

Rejected: letting other events run, and failing the turn on a conflict. Its work may have been paid
for.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from muster.runtime.agent import Agent
from muster.runtime.directives import (
    ActionFailed,
    ActionSucceeded,
    Asked,
    Caused,
    Invoke,
    RunAction,
)
from muster_protocol.effects import Effect
from muster_protocol.errors import UsageError


def started_turn(agent: Agent, effects: Iterable[Effect]) -> RunAction | None:
    """The turn that these effects of one event start. Errors: UsageError if there are several."""
    if not agent.exclusive_actions:
        return None
    bare = (effect.effect if isinstance(effect, Caused) else effect for effect in effects)
    runs = (effect for effect in bare if isinstance(effect, RunAction))
    turns = [run for run in runs if run.action in agent.exclusive_actions]
    if len(turns) > 1:
        raise UsageError(f"an action can start only one turn: plan {turns[1].action}")
    return turns[0] if turns else None


def ends_turn(agent: Agent, event: Any) -> bool:
    """Whether this event is the end of the open turn."""
    is_end = isinstance(event, ActionSucceeded | ActionFailed)
    return is_end and event.action in agent.exclusive_actions


def conflicts(agent: Agent, event: Any) -> bool:
    """Whether this event has to wait for the end of the open turn."""
    if ends_turn(agent, event):
        return False
    if isinstance(event, ActionSucceeded):
        return agent.outcome_of(event.action) is not None
    if isinstance(event, ActionFailed):
        handles_failures = type(agent).handle_failure is not Agent.handle_failure
        return handles_failures or agent.is_step(event.action)
    if isinstance(event, Asked) and isinstance(event.command, Invoke):
        return may_write(agent, event.command.action)
    return True


def may_write(agent: Agent, action: str) -> bool:
    """Whether the agent has this action, and it is not `read_only`."""
    try:
        return not agent.action(action).read_only
    except UsageError:  # running it reports that
        return False
