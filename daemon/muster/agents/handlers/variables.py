"""The control method that summarizes the results of variables, from their saved states."""

from __future__ import annotations

import msgspec

from muster.agents.handlers.ports import AgentHandlerContext
from muster.control.requests import Caller, Handlers
from muster.store.handlers.stored_records import StoredRecords
from muster_protocol.agents.search import SearchState
from muster_protocol.agents.state import SAVED_STATES
from muster_protocol.agents.trials import split
from muster_protocol.control import variables as v
from muster_protocol.programs.agent_names import full_name
from muster_protocol.programs.records import DECODERS, PROGRAMS, STATES
from muster_protocol.types import NodeId


class _State(msgspec.Struct, frozen=True):
    """An agent whose state has these fields is a variable. Its declaration does not say that."""

    is_kept: bool
    known: SearchState


class VariableHandlers(Handlers[AgentHandlerContext]):
    """Answers requests about variables, on one node."""

    _other_agents: frozenset[tuple[str, str]] = frozenset()
    """The names and the code of agents that are no variables. An open status page asks every few
    seconds, and need not read their states again."""

    async def variables_list(self, params: v.VariablesParams, _caller: Caller) -> v.VariablesResult:
        records = StoredRecords(self._node)
        rows: list[v.VariableRow] = []
        others = []
        for entry in await records.list_prefix(PROGRAMS + params.name):
            name = entry.key.removeprefix(PROGRAMS)
            program = DECODERS[PROGRAMS].decode(entry.value)
            code = program.task.agent
            if code is None or program.keyed or params.name not in ("", name):
                continue
            if (name, code.identity) in self._other_agents:
                others.append((name, code.identity))
                continue
            if program.has_many_agents:
                states = await records.list_prefix(f"{STATES}{name}/")
            else:
                state = await records.read(STATES + full_name(program, name, {}))
                states = [] if state is None else [state]
            for state in states:
                saved = SAVED_STATES.decode(state.value)
                instance = state.key.removeprefix(STATES).partition("/")[2]
                instance = self._node.names().get(NodeId(instance), instance)
                if row := _row(name, instance, saved.state, is_whole=bool(params.name)):
                    rows.append(row)
                elif saved.state and saved.code == code.identity:
                    others.append((name, code.identity))
        if not params.name:
            self._other_agents = frozenset(others)
        return v.VariablesResult(variables=rows)


def _row(name: str, instance: str, saved: bytes, *, is_whole: bool) -> v.VariableRow | None:
    """None if this is not the state of a variable."""
    try:
        state = msgspec.msgpack.decode(saved, type=_State)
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
