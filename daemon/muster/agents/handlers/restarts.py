"""Changes the records of agents while no host runs them."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Final

from msgspec.structs import replace

from muster.store.access import StoreAccess
from muster.store.handlers.stored_records import StoredRecords
from muster_protocol.errors import Refused
from muster_protocol.programs.records import (
    ALLOCATIONS,
    DECODERS,
    PROGRAMS,
    Program,
    allocation_key,
    record_bytes,
)
from muster_protocol.programs.workloads import is_agent
from muster_protocol.scheduler.stored import no_program

STOPPED_POLL_INTERVAL_S: Final = 0.1
RESTART_TIMEOUT_S: Final = 25.0
"""A host that has died holds its agents for 12 s, and the command waits for 30 s. Both sides add
the time in which the agent stops."""


async def records_for_restart(node: StoreAccess, agent_name: str) -> StoredRecords:
    """The store, with enough time to stop this agent and to start it again."""
    entry = await StoredRecords(node).read(PROGRAMS + agent_name.partition("/")[0])
    stop_s = DECODERS[PROGRAMS].decode(entry.value).task.stop_within_s if entry is not None else 0.0
    return StoredRecords(node, timeout_s=RESTART_TIMEOUT_S + stop_s)


async def while_stopped(
    node: StoreAccess,
    records: StoredRecords,
    name: str,
    change: Callable[[Program], Awaitable[Program]],
    *,
    is_wanted: bool = True,
) -> None:
    """Stop the agents of a program, change it while no host runs them, and start them again if
    `is_wanted`. If this is interrupted, they stay stopped."""
    stopped = replace(await agent_program(records, name), is_wanted=False)
    await records.write(PROGRAMS + name, record_bytes(stopped))
    while any(
        DECODERS[ALLOCATIONS].decode(allocation.value).session
        for allocation in await records.list_prefix(allocation_key(name, ""))
    ):
        await node.clock.sleep(STOPPED_POLL_INTERVAL_S)
    after = await change(stopped)
    after = replace(after, is_wanted=is_wanted, version=stopped.version + 1)
    await records.write(PROGRAMS + name, record_bytes(after))


async def agent_program(records: StoredRecords, agent_name: str) -> Program:
    """The program of the agent with this name, as users give it. Errors: Refused("not-found")."""
    name = agent_name.partition("/")[0]
    entry = await records.read(PROGRAMS + name)
    if entry is None:
        raise no_program(name)
    program: Program = DECODERS[PROGRAMS].decode(entry.value)
    if not is_agent(program.task):
        raise Refused("not-found", f"{name} is a program, and muster does not keep its state")
    return program
