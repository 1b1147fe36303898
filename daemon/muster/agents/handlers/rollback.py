"""The rollback of an agent's code, with the states that the earlier code has saved last.

The store has the states of one earlier version only (`UNDO`, `BEFORE`). With any other one, an
agent keeps its newest state, which the hosts check as for a new version.
"""

from __future__ import annotations

from msgspec.structs import replace

from muster.agents.handlers.restarts import RESTART_TIMEOUT_S, agent_program, while_stopped
from muster.agents.handlers.stored_tasks import has_tasks, restart
from muster.agents.stored.access import AgentStore, has_revision
from muster.agents.stored.tasks import earlier_states, end_import
from muster.store.access import StoreAccess
from muster.store.handlers.stored_records import StoredRecords
from muster_protocol.agents.state import SAVED_STATES
from muster_protocol.base.wire.framing import encode
from muster_protocol.errors import Refused
from muster_protocol.programs.plans import check_basis
from muster_protocol.programs.records import (
    ALLOCATIONS,
    DECODERS,
    PROGRAMS,
    STATES,
    UNDO,
    WITHDRAWN,
    PlanBasis,
    Program,
    allocation_key,
    record_bytes,
)
from muster_protocol.store.commands import Put, Transaction


async def retain(
    records: StoredRecords, name: str, before: Program, *, is_withdrawn: bool = False
) -> None:
    """Retain the record of an agent whose code changes, if that code has ever run.
    `is_withdrawn`: a rollback leaves it, so no further one returns to it."""
    saved = await records.read(STATES + name)
    code = before.task.agent
    has_run = saved and code and SAVED_STATES.decode(saved.value).code == code.identity
    if before.has_many_agents:  # not each has a state, and some have that of earlier code
        entries = await records.list_prefix(allocation_key(name, ""))
        allocations = [DECODERS[ALLOCATIONS].decode(entry.value) for entry in entries]
        has_run = any(each.version == before.version and not each.failures for each in allocations)
    if has_run and is_withdrawn:
        await records.write(WITHDRAWN + name, encode(before.version))
    if has_run:
        await records.write(UNDO + name, record_bytes(before))


async def with_state(
    records: StoredRecords, name: str, program: Program, target: Program | None, *, chosen: bool
) -> Program | None:
    """The declaration to which a rollback returns together with its states; None if the states
    stay. `target`: the one that the history offers, or that a user has `chosen`.

    Errors: Refused if older code would get the newest state, and no user has asked for that.
    """
    code = program.task.agent
    if code is None or (target is not None and target.task.agent in (code, None)):
        return None
    undo = await _retained(records, name)
    if target is None:
        return undo
    if undo is not None and undo.task.agent == target.task.agent:
        return target
    if chosen:
        return None
    if undo is not None and undo.task.agent != code:  # the versions between have saved nothing
        return undo
    if await records.read(STATES + name) or program.has_many_agents:
        reason = f"there is no earlier version of {name} with its state"
        raise Refused("not-found", f"{reason}: --to {target.number} keeps the newest state")
    return None


async def roll_back(
    node: StoreAccess,
    records: StoredRecords,
    name: str,
    before: Program,
    expected: PlanBasis | None = None,
) -> str:
    """Return to what `with_state` has found. Returns the message for the user."""
    if before.keyed:
        return await _replace_by(records, name, before, expected)
    store = AgentStore(records.execute)
    before = replace(before, alike_since=0)

    async def change(_program: Program) -> Program:
        for agent, value in await earlier_states(store, name, before):
            await records.write(STATES + agent, value)
        await records.write(UNDO + name, None)
        return before

    message = f"{name} runs its earlier version again"
    if await earlier_states(store, name, before):
        message += ", with the state that it had then"
    if not has_tasks(node):
        await while_stopped(node, records, name, change)
        return message
    stop_s = (await agent_program(records, name)).task.stop_within_s
    await restart(node, name, before, within_s=RESTART_TIMEOUT_S + stop_s, expected=expected)
    if (await agent_program(records, name)).task.agent != before.task.agent:
        raise Refused("conflict", f"somebody has changed {name} during its rollback")
    return message


async def _retained(records: StoredRecords, name: str) -> Program | None:
    """The version in `UNDO`, unless a rollback has left it."""
    undo = await records.read(UNDO + name)
    withdrawn = await records.read(WITHDRAWN + name)
    if undo is None:
        return None
    before: Program = DECODERS[PROGRAMS].decode(undo.value)
    return before if withdrawn is None or withdrawn.value != encode(before.version) else None


async def _replace_by(
    records: StoredRecords, name: str, before: Program, expected: PlanBasis | None
) -> str:
    """Return to the version `before` of a class with keys, which keeps its states. If they do not
    fit that version, its hosts refuse it, and the present one goes on. So that stays in
    `UNDO`, where the leader finds it, but no further rollback."""
    entry = await records.read(PROGRAMS + name)
    present = await agent_program(records, name)
    check_basis(name, expected, present)
    if not present.is_wanted:
        await end_import(AgentStore(records.execute), name)
    after = replace(before, version=present.version + 1, is_wanted=True)
    changes = (
        Put(WITHDRAWN + name, encode(present.version)),
        Put(UNDO + name, record_bytes(present)),
        Put(PROGRAMS + name, record_bytes(after)),
    )
    is_unchanged = has_revision(PROGRAMS + name, entry.revision if entry else 0)
    if not await AgentStore(records.execute).commit(Transaction((is_unchanged,), changes)):
        raise Refused("conflict", f"somebody has changed {name} during its rollback")
    return f"{name} returns to its earlier version, with the newest states"
