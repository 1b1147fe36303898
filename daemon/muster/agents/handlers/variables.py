"""The control method that summarizes the results of variables, from their saved states."""

from __future__ import annotations

import functools

import msgspec

from muster.agents.handlers.agent_kinds import AgentsOfKind
from muster.agents.handlers.ports import AgentHandlerContext
from muster.control.requests import Caller, Handlers
from muster_protocol.agents.search import SearchState
from muster_protocol.agents.trials import split
from muster_protocol.control import variables as v


class _State(msgspec.Struct, frozen=True):
    """An agent whose state has these fields is a variable. Its declaration does not say that."""

    is_kept: bool
    known: SearchState


class VariableHandlers(Handlers[AgentHandlerContext]):
    """Answers requests about variables, on one node."""

    @functools.cached_property
    def _variables(self) -> AgentsOfKind[_State]:
        return AgentsOfKind(_State)

    async def variables_list(self, params: v.VariablesParams, _caller: Caller) -> v.VariablesResult:
        found = await self._variables.find(self._node, params.name)
        rows = (_row(*each, is_whole=bool(params.name)) for each in found)
        return v.VariablesResult(variables=list(filter(None, rows)))


def _row(name: str, instance: str, state: _State, *, is_whole: bool) -> v.VariableRow | None:
    """None if this only resembles the state of a variable."""
    try:
        history = split(state.known)[1].history
    except msgspec.DecodeError:
        return None
    return v.VariableRow(
        name=name,
        instance=instance,
        is_pinned=state.is_kept,
        minimize=history.minimize,
        trials=history.asked,
        points=[v.ResultsPoint(wall=p.wall, count=p.count, mean=p.mean) for p in history.points],
        values=[
            v.ValueRow(
                label=row.label,
                results=row.weight,
                share=row.weight / (history.weight or 1.0),
                mean=row.mean,
            )
            for row in history.rows[: None if is_whole else 1]
        ],
    )
