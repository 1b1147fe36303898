"""Control methods of the saved states of agents."""

from __future__ import annotations

import functools
from collections.abc import AsyncGenerator
from contextlib import aclosing, suppress
from typing import Final

import msgspec

from muster.agents.caller import AgentCaller
from muster.agents.handlers.exports import VoterExport, export_of_leader
from muster.agents.handlers.lost_pages import OverLostPages
from muster.agents.handlers.ports import AgentHandlerContext
from muster.agents.handlers.restarts import (
    RESTART_TIMEOUT_S,
    agent_program,
    records_for_restart,
    while_stopped,
)
from muster.agents.handlers.stored_tasks import agent_store, has_tasks, restart
from muster.agents.stored import migration, reloads, sizes, tasks, transfer
from muster.agents.stored.access import AgentStore
from muster.control.requests import Caller, Handlers
from muster.store.handlers.stored_records import StoredRecords, consistency_of, require_feature
from muster_protocol.agents import journal, link
from muster_protocol.agents.entries import FIRST_KEY
from muster_protocol.agents.offsets import as_shown
from muster_protocol.agents.planned import DURABLE, RESET, PlannedAction, planned_in, without
from muster_protocol.agents.state import APARTS, SAVED_STATES, STATE_BYTES_MAX, SavedState
from muster_protocol.base import features
from muster_protocol.base.wire.framing import encode
from muster_protocol.control import programs as p
from muster_protocol.control import states as s
from muster_protocol.control.bases import DoneResult, NoParams
from muster_protocol.errors import Refused, UsageError
from muster_protocol.programs.agent_names import called_name, full_name, instance_of
from muster_protocol.programs.records import (
    ALLOCATIONS,
    APART,
    DECODERS,
    ENTRIES,
    STATES,
    Program,
    allocation_key,
    entries_of,
)
from muster_protocol.store.commands import Done, List, Operation, StoreResult

EXPORT_PATIENCE_S: Final = 30.0
EXPORT_RETRY_INTERVAL_S: Final = 0.5

BEFORE_FIRST_KEY: Final = "\x1f"
"""All hidden entries come before this key, and all others after it."""

STEPS_SHOWN: Final = 2_000
"""The saved steps in one reply, which has to fit a frame."""


class StateHandlers(Handlers[AgentHandlerContext]):
    """Answers requests about the saved states of agents, on one node."""

    async def programs_agents(self, params: p.AgentsParams, _caller: Caller) -> p.AgentsResult:
        await self._whole_program(params.name)
        has_summaries = features.LIFE_CYCLE.in_cluster(self._node.cluster_version())
        return await sizes.agents(agent_store(self._node), params, has_summaries=has_summaries)

    async def states_usage(self, _params: NoParams, _caller: Caller) -> s.UsageResult:
        return await sizes.usage(await self._store_for("listing the sizes of programs"))

    async def states_export(
        self, params: s.ClassParams, caller: Caller
    ) -> AsyncGenerator[s.AgentPiece]:
        await (await self._store_for("an export")).keyed_class(params.name)
        self._audit.command(caller, "state export", {"program": params.name})
        is_voter = consistency_of(self._node).voter is not None
        export = self._export_here if is_voter else self._export_through_leader
        async with aclosing(export(params.name)) as pieces:
            async for piece in pieces:
                yield piece

    def _export_here(self, name: str) -> AsyncGenerator[s.AgentPiece]:
        return VoterExport(self._node, name).pieces()

    def _export_through_leader(self, name: str) -> AsyncGenerator[s.AgentPiece]:
        salvages = features.SALVAGE.in_cluster(self._node.cluster_version())
        rest = functools.partial(export_of_leader, self._node, name) if salvages else None
        return transfer.export(AgentStore(self._read_patiently), name, rest)

    async def _read_patiently(self, operation: Operation) -> StoreResult:
        """An export may take minutes, and should outlast an election. Errors: Refused."""
        deadline = self._clock.now() + EXPORT_PATIENCE_S
        while self._clock.now() < deadline:
            with suppress(Refused):  # the last attempt reports it
                return await StoredRecords(self._node).execute(operation)
            await self._clock.sleep(EXPORT_RETRY_INTERVAL_S)  # until there is a leader
        return await StoredRecords(self._node).execute(operation)

    async def states_import(self, params: s.ImportParams, caller: Caller) -> s.PiecesResult:
        store = await self._store_for("an import")
        fields = {"program": params.name, "agents": len(params.pieces), "replace": params.replace}
        self._audit.command(caller, "state import", fields)
        version = self._node.cluster_version()
        may_stage = features.STAGED_IMPORTS.in_cluster(version)
        calling = self._node.caller() if features.LIVE_IMPORTS.in_cluster(version) else None
        reload = functools.partial(reloads.reload, self._node, calling.call) if calling else None
        pages = OverLostPages(self._node, params.name)
        if params.replace:
            store = AgentStore(pages.execute)
        result = await transfer.import_pieces(
            store, params, self._clock, cluster_version=version, may_stage=may_stage, reload=reload
        )
        return msgspec.structs.replace(result, warning="; ".join(pages.losses))

    async def states_migrate(self, params: p.AgentsParams, caller: Caller) -> s.MigrationPage:
        store = await self._store_for("a migration of all keys")
        if not params.after:
            self._audit.command(caller, "state migrate", {"program": params.name})
        return await migration.migrate(store, params, self._node, self._calling().call)

    async def _store_for(self, use: str) -> AgentStore:
        await require_feature(self._node, features.LIFE_CYCLE, use)
        return agent_store(self._node)

    async def _whole_program(self, agent_name: str) -> Program:
        """The program of an agent, once no import is halfway through replacing one."""
        program = await agent_program(StoredRecords(self._node), agent_name)
        if program.keyed:
            await tasks.finish_import(agent_store(self._node), agent_name.partition("/")[0])
        return program

    def _calling(self) -> AgentCaller:
        if (calling := self._node.caller()) is None:
            raise Refused("unsupported", "the component `calling` is switched off on this node")
        return calling

    async def programs_state(self, params: p.ProgramParams, _caller: Caller) -> p.StateResult:
        agent = _full_name(self._node, await self._whole_program(params.name), params.name)
        records = StoredRecords(self._node)
        entry = await records.read(STATES + agent)
        saved = SAVED_STATES.decode(entry.value) if entry is not None else None
        if entry is None or saved is None or _is_blank(saved):
            raise Refused("not-found", f"{params.name} has no saved state: it is as new")
        apart = await records.read(APART + agent)
        start = len(entries_of(agent))
        entries = {
            each.key[start:]: each.value for each in await records.list_prefix(entries_of(agent))
        }
        hidden = {key: entries.pop(key) for key in list(entries) if key < FIRST_KEY}
        planned = planned_in(called_name(agent), saved)
        schedules = [(t.due_wall, t.action, t.params) for t in saved.timers if t.period_s]
        schedules = [each for each in schedules if each[1] != journal.EXPIRE]
        waiting = [each for each in planned if not (each.has_begun or each.is_used_up)]
        return p.StateResult(
            name=params.name,
            state=as_shown(msgspec.msgpack.decode(saved.state)) if saved.state else {},
            wall=entry.wall,
            size=_size(saved),
            size_max=STATE_BYTES_MAX,
            timers=schedules
            + [(t.due_wall, t.timer.action, as_shown(t.timer.params)) for t in waiting],
            apart=_apart_state(apart.value) if apart is not None else None,
            planned=_planned_rows(planned, hidden),
            entries=len(entries),
            entries_size=sum(len(key.encode()) + len(value) for key, value in entries.items()),
        )

    async def programs_entries(self, params: p.EntriesParams, _caller: Caller) -> p.EntriesResult:
        name = params.name
        start = entries_of(_full_name(self._node, await self._whole_program(name), name))
        records = StoredRecords(self._node)
        after = start + max(params.after, BEFORE_FIRST_KEY)
        page = await records.execute(List(start + params.prefix, after))
        assert isinstance(page, Done), "a listing always succeeds"
        rows = [
            p.EntryRow(
                key=each.key[len(start) :], value=as_shown(msgspec.msgpack.decode(each.value))
            )
            for each in page.entries
        ]
        return p.EntriesResult(entries=rows, next=rows[-1].key if page.more else "")

    async def programs_reset(self, params: p.ProgramParams, caller: Caller) -> DoneResult:
        agent_name = params.name
        records = await records_for_restart(self._node, params.name)
        program = await self._whole_program(agent_name)
        name, _, key = agent_name.partition("/")
        agent = _full_name(self._node, program, agent_name) if key else name
        self._audit.command(caller, "state reset", {"agent": agent_name})

        async def change(program: Program) -> Program:
            await records.write(STATES + agent, None)
            if features.ENTRIES.in_cluster(self._node.cluster_version()):
                await records.delete_prefix(entries_of(agent))
            if program.has_many_agents and not key:
                for prefix in (STATES, ENTRIES):
                    await records.delete_prefix(f"{prefix}{name}/")
            return program

        if key and program.is_wanted:
            await self._reset_one(agent_name)  # the others go on
        elif not key and has_tasks(self._node):
            await restart(self._node, name, within_s=RESTART_TIMEOUT_S + program.task.stop_within_s)
        else:
            await while_stopped(self._node, records, name, change, is_wanted=not key)
        if program.has_many_agents and not key:
            return DoneResult(message=f"all agents of {name} begin with new states")
        return DoneResult(message=f"{agent_name} begins with a new state")

    async def _reset_one(self, agent_name: str) -> None:
        """Have the host of an agent reset it. Errors: Refused, OutcomeUnknown."""
        session = self._node.entropy.token_bytes(16).hex()
        call = link.AgentCall(0, agent_name, RESET, encode({}), session, 1)
        outcome = await self._calling().call(
            call, deadline=self._node.clock.now() + RESTART_TIMEOUT_S
        )
        if outcome.refusal:
            raise Refused(outcome.refusal, outcome.why)


async def forget_while_stopped(
    node: AgentHandlerContext, call: link.AgentCall
) -> p.CallResult | None:
    """Forget planned actions of an agent that does not run. It cannot do that itself, and they may
    be the reason: they crash it, or its new version does not know them. None if it runs."""
    records = StoredRecords(node, timeout_s=RESTART_TIMEOUT_S)
    program = await agent_program(records, call.agent)
    agent = _full_name(node, program, call.agent)
    allocation = await records.read(allocation_key(*instance_of(agent)))
    is_held = allocation is not None and bool(
        DECODERS[ALLOCATIONS].decode(allocation.value).session
    )
    if is_held or (program.is_wanted and program.has_many_agents):  # the others go on
        return None
    ids: list[str] = link.PARAMS.decode(call.params)["ids"]
    entry = await records.read(STATES + agent)
    agent_name = called_name(agent)
    planned = planned_in(agent_name, SAVED_STATES.decode(entry.value)) if entry is not None else ()
    if unknown := [id_ for id_ in ids if id_ not in {each.id for each in planned}]:
        return p.CallResult(refusal="not-found", why=f"nothing is planned with the id {unknown[0]}")

    async def change(stopped: Program) -> Program:
        newest = await records.read(STATES + agent)
        if newest is not None:
            saved = without(agent_name, SAVED_STATES.decode(newest.value), ids)
            await records.write(STATES + agent, encode(saved))
        return stopped

    await while_stopped(node, records, instance_of(agent)[0], change, is_wanted=program.is_wanted)
    return p.CallResult()


def _is_blank(saved: SavedState) -> bool:
    """An agent with a key is as new, and only remembers its replies for a while."""
    return not (saved.state or saved.timers)


def _size(saved: SavedState) -> int:
    """The bytes of a state, with all that is planned."""
    return len(saved.state) + len(encode(saved.timers))


def _apart_state(value: bytes) -> p.ApartState:
    apart = APARTS.decode(value)
    return p.ApartState(
        node=apart.node,
        since=apart.since_wall,
        until=apart.until_wall,
        is_merged=apart.is_merged,
        why_not=apart.why_not,
        state=as_shown(msgspec.msgpack.decode(apart.saved.state)),
    )


def _planned_rows(planned: list[PlannedAction], hidden: dict[str, bytes]) -> list[p.PlannedRow]:
    """Durable turns share the space for steps. Each shows its newest ones."""
    shown = max(1, STEPS_SHOWN // max(1, sum(each.turn == DURABLE for each in planned)))
    rows = []
    for each in planned:
        steps = journal.steps_in(hidden, journal.turn_of(each)) if each.turn == DURABLE else {}
        newest = [
            p.StepRow(name=name, state=step.state, key=step.key) for name, step in steps.items()
        ]
        row = _planned_row(each)
        rows.append(msgspec.structs.replace(row, steps=newest[-shown:], step_count=len(steps)))
    return rows


def _planned_row(planned: PlannedAction) -> p.PlannedRow:
    state = "failed" if planned.is_used_up else "waiting"
    if planned.has_begun:
        state = "unknown" if planned.is_unknown else "begun"
    return p.PlannedRow(
        id=planned.id,
        action=planned.timer.action,
        params=as_shown(planned.timer.params),
        state=state,
        due=planned.due_wall,
        failures=planned.failures,
        why=planned.why,
        tries=planned.tries,
        is_parked=planned.is_parked,
    )


def _full_name(node: AgentHandlerContext, program: Program, agent_name: str) -> str:
    """The full name of the agent with this name, as users give it. Errors: UsageError."""
    name, has_more, _ = agent_name.partition("/")
    if program.has_many_agents and not (program.keyed or has_more):
        one = f"{name}/{node.name if program.everywhere else 0}"
        raise UsageError(f"each instance of {name} has its own state: name one, such as {one}")
    return full_name(program, agent_name, node.names())
