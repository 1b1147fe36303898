"""The checks before a query over states (`muster_protocol.control.queries`)."""

from __future__ import annotations

from muster.agents.stored.access import AgentStore
from muster.agents.stored.tasks import finish_import
from muster_protocol.errors import Refused
from muster_protocol.store.deletions import TASKS


async def code_of_whole_class(store: AgentStore, name: str) -> str:
    """The identity of a keyed class's code. Errors: Refused, also while its states are replaced."""
    program, _ = await store.keyed_class(name)
    if not await finish_import(store, name) and await store.read(TASKS + name) is not None:
        raise Refused("conflict", f"a reset or rollback of {name} is under way: muster state list")
    assert program.task.agent is not None, "it has keys"
    return program.task.agent.identity
