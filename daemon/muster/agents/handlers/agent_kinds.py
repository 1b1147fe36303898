"""Finds variables and queues by the shape of their saved states. A declaration does not say which
base class an agent has."""

from __future__ import annotations

from typing import Generic, TypeVar

import msgspec

from muster.store.access import StoreAccess
from muster.store.handlers.stored_records import StoredRecords
from muster_protocol.agents.state import SAVED_STATES
from muster_protocol.programs.agent_names import full_name
from muster_protocol.programs.records import DECODERS, PROGRAMS, STATES
from muster_protocol.types import NodeId

State = TypeVar("State")


class AgentsOfKind(Generic[State]):
    """The agents without keys whose state has this type."""

    def __init__(self, kind: type[State]) -> None:
        self._decoder = msgspec.msgpack.Decoder(kind)
        self._others: frozenset[tuple[str, str]] = frozenset()
        """The names and the code of other agents. An open status page asks every few seconds, and
        need not read their states again."""

    async def find(self, node: StoreAccess, only: str = "") -> list[tuple[str, str, State]]:
        """Each with its program, and its instance if there are several. Errors: Refused."""
        records = StoredRecords(node)
        found = []
        others = []
        for entry in await records.list_prefix(PROGRAMS + only):
            name = entry.key.removeprefix(PROGRAMS)
            program = DECODERS[PROGRAMS].decode(entry.value)
            code = program.task.agent
            if code is None or program.keyed or only not in ("", name):
                continue
            if (name, code.identity) in self._others:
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
                instance = node.names().get(NodeId(instance), instance)
                try:
                    found.append((name, instance, self._decoder.decode(saved.state)))
                except msgspec.DecodeError:
                    if saved.state and saved.code == code.identity:
                        others.append((name, code.identity))
        if not only:
            self._others = frozenset(others)
        return found
