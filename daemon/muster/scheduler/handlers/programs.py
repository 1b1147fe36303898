"""Control methods of the programs that users run, and of the hosts that run them.

A method changes what users want (`program_records`), each record at the revision that it has read.
The leader sees the change and does the rest. What runs where, the leader alone knows; the component
`hosting` asks it.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable, Collection
from contextlib import aclosing
from functools import partial
from typing import TYPE_CHECKING, Final

import trio
from msgspec.structs import replace

from muster.agents.handlers import stored_tasks
from muster.control.requests import Caller
from muster.scheduler.handlers.call_logs import call_logs
from muster.scheduler.handlers.database_hosts import databases_to_check, objection_of_databases
from muster.scheduler.handlers.given_secrets import refuse_used_proxy
from muster.scheduler.handlers.images import restart_with_moved_tags
from muster.scheduler.handlers.leader import OVERVIEW_TIMEOUT_S, LeaderHandlers
from muster.scheduler.handlers.member_jobs import change_job, read_job
from muster.scheduler.handlers.moves import moves_result
from muster.scheduler.handlers.program_logs import ProgramLogs
from muster.scheduler.handlers.program_rows import ProgramRows, instances_here, worker_link_of
from muster.scheduler.handlers.removed_volumes import remember_volume
from muster.scheduler.handlers.unfinished_restores import RESTORING, refuse_unfinished_restore
from muster.scheduler.handlers.versions import Versions
from muster.scheduler.handlers.volume_status import (
    allocation_of,
    refuse_new_version,
    require_volume,
)
from muster.store.handlers.stored_records import (
    NEW,
    StoredRecords,
    require_feature,
    until_cluster_version,
)
from muster_protocol.base import features
from muster_protocol.base.wire.framing import Decoder
from muster_protocol.control import programs as p
from muster_protocol.control.bases import DoneResult, NoParams
from muster_protocol.control.connection import TEMPORARY
from muster_protocol.control.visibility import within_one_reply
from muster_protocol.errors import Refused, UsageError
from muster_protocol.membership.member import resolve_member
from muster_protocol.programs import declare, fronts, members
from muster_protocol.programs.dependencies import stored_files
from muster_protocol.programs.exchange import Phase
from muster_protocol.programs.history import history_key
from muster_protocol.programs.last_lines import lines_key
from muster_protocol.programs.member_jobs import job_key
from muster_protocol.programs.overlap import starting_first
from muster_protocol.programs.plans import check_basis
from muster_protocol.programs.pools import is_pool_queue, queue_name
from muster_protocol.programs.postgres.declaration import companion_kinds
from muster_protocol.programs.reasons import Code, code_of
from muster_protocol.programs.records import (
    ALLOCATIONS,
    APART,
    BEFORE,
    DATA,
    DECODERS,
    DRAINS,
    ENTRIES,
    FENCES,
    MOVES,
    PROGRAMS,
    RESUME,
    ROLLOUTS,
    STATES,
    UNDO,
    UNDONE_DRAINS,
    WITHDRAWN,
    Allocation,
    DataRules,
    Drain,
    Fence,
    Program,
    allocation_key,
    entries_of,
    record_bytes,
    secret_key,
)
from muster_protocol.programs.wording import say
from muster_protocol.scheduler.balance import Move
from muster_protocol.scheduler.gpus import is_busy
from muster_protocol.scheduler.lease_status import (
    Contact,
    contact_of,
    overdue_leases,
    programs_under,
)
from muster_protocol.scheduler.overview import (
    DataView,
    InstanceView,
    Overview,
    choices_now,
    is_gated,
    unfenced,
)
from muster_protocol.scheduler.placement import NO_WORKER, awaited_hosts, is_refusal
from muster_protocol.scheduler.replicas import ON_TRIAL
from muster_protocol.scheduler.stored import no_program
from muster_protocol.types import NodeId
from muster_protocol.worker.messages import LogsWanted

if TYPE_CHECKING:
    from muster.control.requests import Audit
    from muster.scheduler.handlers.ports import ProgramHandlerContext

_PROGRAM: Final[Decoder[Program]] = DECODERS[PROGRAMS]


class ProgramHandlers(LeaderHandlers):
    """Answers requests about programs, on one node. `nursery` runs the tasks that follow the output
    of programs."""

    def __init__(self, node: ProgramHandlerContext, audit: Audit, nursery: trio.Nursery) -> None:
        super().__init__(node, audit)
        self._nursery = nursery

    # --- queries ----------------------------------------------------------------------------

    async def programs_list(self, params: p.ProgramsParams, caller: Caller) -> p.ProgramsResult:
        overview = instances_here(self._node) if params.here else await self._overview()
        result = ProgramRows(self._node, overview).result(params.name)
        return within_one_reply(result, caller.usable)

    async def programs_explain(self, params: p.ProgramParams, _caller: Caller) -> p.ExplainResult:
        overview = await self._explained(params.name)
        return ProgramRows(self._node, overview).explained(params.name)

    async def programs_logs(
        self, params: p.ProgramLogsParams, _caller: Caller
    ) -> AsyncGenerator[p.ProgramLogItem]:
        link = worker_link_of(self._node)
        logs = ProgramLogs(self._node, link.logs, params)
        if (params.whole or params.until or params.grep) and not params.failed:
            async with aclosing(logs.matching(link.log_replies)) as items:
                async for item in items:
                    yield item
        else:
            for item in await (logs.of_failures() if params.failed else logs.past()):
                yield item
        if params.follow:
            async for item in logs.new(self._nursery):
                yield item

    async def programs_trace(
        self, params: p.CallLogsParams, caller: Caller
    ) -> AsyncGenerator[p.ProgramLogItem]:
        read = worker_link_of(self._node).logs
        for item in await call_logs(self._node, read, params, caller.rights):
            yield item

    async def programs_output(self, params: p.OutputParams, _caller: Caller) -> p.OutputResult:
        node = resolve_member(self._node.members(), params.node)
        # An older worker sends its newest line instead.
        wanted = LogsWanted(params.name, last=1, epoch=params.epoch, at=params.at)
        output = await worker_link_of(self._node).output(node, wanted)
        return p.OutputResult(
            data=output.data, at=output.at, is_last=output.is_last, errors=list(output.errors)
        )

    # --- volumes ----------------------------------------------------------------------------

    async def programs_use(self, params: p.DataUseParams, caller: Caller) -> DoneResult:
        self._check_member(params.node)
        overview = await self._overview()
        wall = self._clock.wall()
        if (allocation := allocation_of(overview, require_volume(overview, params.name))).session:
            reason = f"{params.name} runs: muster stop {params.name}"
            if all(host.node != allocation.node for host in overview.hosts):
                names = {str(node): name for node, name in self._node.names().items()}
                host = names.get(allocation.node, allocation.node[:8])
                reason = f"{params.name} may still run on {host}, which does not answer yet"
                reason += f": repeat this once muster ps says that {params.name} waits"
            raise Refused("conflict", reason)
        kept_on = allocation.origin.kept_on if allocation.origin is not None else ()
        if params.node in (self._node.names().get(NodeId(each)) for each in kept_on):
            refuse_new_version(overview, params.name)

        def choose(before: Program) -> Program:
            rules = replace(before.data or DataRules(), use=params.node, use_wall=wall)
            return declare.restarted(replace(before, data=rules), wall=wall)

        return await self._change("use", p.ProgramParams(name=params.name), caller, choose)

    # --- programs ---------------------------------------------------------------------------

    async def programs_stop(self, params: p.ProgramParams, caller: Caller) -> DoneResult:
        for companion in await self._companions(params):
            await self.programs_stop(companion, caller)
        return await self._change("stop", params, caller, lambda old: replace(old, is_wanted=False))

    async def programs_start(self, params: p.ProgramParams, caller: Caller) -> DoneResult:
        for companion in await self._companions(params):
            await self.programs_start(companion, caller)
        allocations = await self._allocations(params.name)
        is_running = any(allocation.session for allocation in allocations)
        change = partial(declare.started, is_running=is_running, wall=self._after_runs(allocations))
        return await self._change("start", params, caller, change)

    async def programs_hold(self, params: p.HoldParams, caller: Caller) -> DoneResult:
        await until_cluster_version(self._node, features.SCHEDULING)
        change = partial(declare.held, is_held=params.is_held, wall=self._clock.wall())
        command = "hold" if params.is_held else "resume"
        state = "is held" if params.is_held else "goes on"
        await self._change(command, p.ProgramParams(name=params.name), caller, change)
        return DoneResult(message=f"the schedule of {params.name} {state}")

    async def programs_restart(self, params: p.RestartParams, caller: Caller) -> DoneResult:
        if params.member:
            return await self._restart_member(params, caller)
        name = params.name
        wall = self._after_runs(await self._allocations(name))
        if await restart_with_moved_tags(self._node, name, caller, wall=wall):
            self._audit.command(caller, "restart", {"program": name})
            done = DoneResult(message=f"{name} restarts with the image that was pulled")
        else:
            change = partial(declare.restarted, wall=wall)
            if member := await self._overlapping_member(name):
                change = partial(members.restarted, name, member=member)
            done = await self._change("restart", params, caller, change)
        _, program = await _read(StoredRecords(self._node), name)
        if program is not None and program.is_paused:
            return DoneResult(message=f"{name} is held, so no run starts: muster start {name}")
        return done

    async def _overlapping_member(self, name: str) -> str:
        """The member of a single container with `start-first`, which can restart without a pause;
        else "". A gated start has to begin with its snapshot again."""
        _, program = await _read(StoredRecords(self._node), name)
        if program is None or not program.is_wanted or len(program.task.members) != 1:
            return ""
        names = starting_first(program.task)
        return names[0] if names and not is_gated(await self._overview(), name) else ""

    async def _restart_member(self, params: p.RestartParams, caller: Caller) -> DoneResult:
        name = params.name
        await require_feature(self._node, features.MEMBERS, "restarting one member")
        overview = await self._overview()
        if is_gated(overview, name):
            raise Refused("conflict", f"{name} is on trial: wait for its verdict")
        states = (each.state for each in overview.instances if each.name == name and each.epoch)
        running = [state for state in states if state and state.phase is Phase.RUNNING]

        def restart(before: Program) -> Program:
            after = members.restarted(name, before, member=params.member)
            if any(members.outdated_members(after, state) is None for state in running):
                reason = f"{name} can only restart as a whole now, because it runs an earlier "
                reason += f"version, or an earlier release has started it: muster restart {name}"
                raise Refused("conflict", reason)
            return after

        await self._change("restart", params, caller, restart, member=params.member)
        return DoneResult(message=f"{name}/{params.member} restarts")

    async def _companions(self, params: p.ProgramParams) -> list[p.ProgramParams]:
        """The same request for the other programs of the ingress, if this one names it."""
        found = []
        for name in fronts.companions(params.name):
            _, program = await _read(StoredRecords(self._node), name)
            if program is not None and fronts.is_part(program.task):
                found.append(replace(params, name=name))
        return found

    async def _allocations(self, name: str) -> list[Allocation]:
        if "/" in name:
            _, job = await read_job(StoredRecords(self._node), name)
            return [job.allocation]
        allocations = await StoredRecords(self._node).list_prefix(allocation_key(name, ""))
        return [DECODERS[ALLOCATIONS].decode(allocation.value) for allocation in allocations]

    def _after_runs(self, allocations: list[Allocation]) -> float:
        """Now, or just after the newest run of a schedule, if our clock is behind the leader's:
        only a later time asks for another run."""
        return max(
            self._clock.wall(), *(allocation.due_wall + 0.001 for allocation in allocations), 0.0
        )

    async def _change(
        self,
        command: str,
        params: p.ProgramParams,
        caller: Caller,
        change: Callable[[Program], Program],
        **details: str,
    ) -> DoneResult:
        """Change a program's record, again if somebody else was faster. `command`: for the audit
        and the reply. Errors: Refused("not-found")."""
        name = params.name
        records = StoredRecords(self._node)
        self._audit.command(caller, command, {"program": name, **details})
        if "/" in name:
            await change_job(records, name, change)
            return DoneResult(message=f"{name} {command}s")
        while True:
            revision, before = await _read(records, name)
            if before is None:
                raise no_program(name)
            after = change(before)
            if after.is_wanted:
                await refuse_unfinished_restore(records, name, before)
            key = PROGRAMS + name
            value = record_bytes(after)
            if after == before or await records.write(key, value, expected=revision):
                return DoneResult(message=f"{name} {command}s")

    async def programs_remove(
        self, params: p.RemoveParams, caller: Caller, *, with_database: bool = False
    ) -> p.RemovedResult:
        name = params.name
        records = StoredRecords(self._node)
        if not with_database:
            await refuse_used_proxy(self._node, records, name)
        if params.expected is not None and (program := (await _read(records, name))[1]):
            check_basis(name, params.expected, program)  # before its companions go
        _, queue = await _read(records, queue_name(name))
        if queue is not None and is_pool_queue(queue.task):  # first, so that a retry finds the pool
            await self.programs_remove(p.RemoveParams(name=queue_name(name)), caller)
        for companion in await self._companions(params):
            await self.programs_remove(p.RemoveParams(name=companion.name), caller)
        for other, is_ours in companion_kinds(name).items():
            if is_ours((await _read(records, other))[1]):
                await self.programs_remove(p.RemoveParams(name=other), caller, with_database=True)
        self._audit.command(caller, "rm", {"program": name})
        versions = Versions(self._node, records, name)
        retained = await versions.retained()
        await versions.read()
        gated = versions.allocations[0] if versions.is_gated else None
        declared = [*(each.program for each in versions.history.values()), *retained[:1]]
        has_folders = features.REMOVED_FOLDERS.in_cluster(self._node.cluster_version())
        await remember_volume(records, name, gated, declared if has_folders else None)
        if not stored_tasks.has_tasks(self._node):
            done = await self._remove_at_once(records, name, versions, retained)
            return p.RemovedResult(message=done.message)
        code = {digest: None for each in retained for digest in stored_files(each.task)}
        restoring = await records.read(RESTORING + name)
        removed = await stored_tasks.remove(self._node, name, tuple(code), params.expected)
        if restoring is not None:
            await records.write(restoring.key, None, expected=restoring.revision)
        if removed is None:
            raise no_program(name)
        return removed

    async def _remove_at_once(
        self, records: StoredRecords, name: str, versions: Versions, retained: list[Program]
    ) -> DoneResult:
        """Remove a program from a cluster that stores no tasks yet."""
        was_there = await records.write(PROGRAMS + name, None)
        for prefix in (secret_key(name, ""), history_key(name), job_key(name, ""), lines_key(name)):
            for item in await records.list_prefix(prefix):
                await records.write(item.key, None)
        for prefix in (STATES, BEFORE, UNDO, WITHDRAWN, APART, DATA, ROLLOUTS, RESTORING):
            await records.write(prefix + name, None)
        if features.ENTRIES.in_cluster(self._node.cluster_version()):
            await records.delete_prefix(entries_of(name))
            for prefix in (STATES, ENTRIES, BEFORE, APART):
                await records.delete_prefix(f"{prefix}{name}/")
        if not was_there:  # an earlier request may have deleted only a part
            raise no_program(name)
        await versions.delete_unused(retained)
        for move in await records.list_prefix(f"{MOVES}{name}/"):
            await records.write(move.key, None)
        return DoneResult(message=f"{name} is removed")

    async def programs_move(self, params: p.MoveParams, caller: Caller) -> p.MoveResult:
        name = params.name
        overview = await self._explained(params.name, params.to)
        program = overview.programs[name]
        allocation = allocation_of(overview, name)
        if program.data is not None and allocation.origin is not None and not allocation.session:
            return await self._move_volume(overview, params, caller)
        if not program.is_wanted:
            raise Refused("conflict", f"{name} is stopped: muster start {name}")
        if is_gated(overview, name):
            raise Refused("conflict", f"{name} cannot move now: {ON_TRIAL}")
        if program.everywhere:
            raise Refused("conflict", f"{name} runs on every host")
        if program.keyed:
            raise Refused("conflict", f"{name} is on all its hosts: muster drain empties one")
        if program.task.once:
            raise Refused("conflict", f"{name} ends where it runs, because it is a job")
        instances = {
            instance.slot: instance for instance in overview.instances if instance.name == name
        }
        slot = params.copy or (next(iter(instances)) if len(instances) == 1 else "")
        if slot not in instances:  # the user named an unknown instance, or none of several
            raise UsageError(f"which instance of {name}? It has {', '.join(instances) or 'none'}")
        if not params.to:
            params = replace(params, to=self._best_host(overview, instances[slot]))
        if params.to in overview.starting:
            _refuse_for_now(program, [params.to])
        choices = choices_now(overview, name)
        choice = next((c for c in choices if params.to in (c.name, c.node)), None)
        if choice is None:  # the leader knows no worker on that host
            self._check_member(params.to)
            raise Refused("conflict", f"{params.to} cannot run {name}: {NO_WORKER}")
        is_there = instances[slot].epoch and instances[slot].allocation.node == choice.node
        is_refused = is_refusal(choice.why_not) and code_of(choice.why_not) is not Code.NO_REPLICA
        if (is_refused or is_busy(choice.why_not)) and not is_there:
            raise Refused("conflict", f"{choice.name} cannot run {name}: {choice.why_not}")
        self._audit.command(caller, "move", {"program": name, "to": choice.name})
        await StoredRecords(self._node).write(f"{MOVES}{name}/{slot}", record_bytes(choice.name))
        return p.MoveResult(message=f"{name} moves to {choice.name}", host=choice.name)

    async def _move_volume(
        self, overview: Overview, params: p.MoveParams, caller: Caller
    ) -> p.MoveResult:
        """Move a program with a volume that does not run. The leader reports what hinders that."""
        name = params.name
        if not params.to:
            raise UsageError(f"{name} does not run: name the host for its volume with --to")
        await until_cluster_version(self._node, features.VOLUME_MOVES)
        names = self._node.names()
        to = names.get(NodeId(params.to), params.to)
        self._check_member(to)
        if overview.is_held:
            raise Refused("conflict", "all programs are on hold: muster resume")
        self._audit.command(caller, "move", {"program": name, "to": to})
        await self._release_chosen_host(overview, name)
        await StoredRecords(self._node).write(f"{MOVES}{name}/0", record_bytes(to))
        return p.MoveResult(message=f"{name} moves to {to}", host=to)

    async def _release_chosen_host(self, overview: Overview, name: str) -> None:
        """After `muster data restore`, the next start is tied to one host, so its volume could not
        move. Drop that choice if the host's edits make its data the newest anyway."""
        records = StoredRecords(self._node)
        revision, program = await _read(records, name)
        origin = allocation_of(overview, name).origin
        if not (program and program.data and origin) or program.data.use_wall <= origin.use_wall:
            return
        hosts = overview.data.get(name, DataView()).hosts
        by_name = {self._node.names().get(node): data for node, data in hosts.items()}
        chosen = by_name.get(program.data.use)
        if chosen and chosen.edits and chosen.rank == max(each.rank for each in hosts.values()):
            after = replace(program, data=replace(program.data, use="", use_wall=0.0))
            if not await records.write(PROGRAMS + name, record_bytes(after), expected=revision):
                raise Refused("conflict", f"{name} was changed meanwhile: try again")

    def _best_host(self, overview: Overview, instance: InstanceView) -> str:
        """The host to which this instance should move. Errors: Refused if there is none."""
        history = self._node.move_history()
        slow = history.state.slow if history is not None else ()
        choices = choices_now(overview, instance.name)
        eligible = [c for c in choices if not (is_refusal(c.why_not) or is_busy(c.why_not))]
        others = [c for c in eligible if c.node != instance.allocation.node]
        if not others:
            _refuse_for_now(overview.programs[instance.name], overview.starting)
            raise Refused("conflict", f"no other host can run {instance.name} now")
        return min(others, key=lambda choice: (bool(choice.why_not), choice.name in slow)).name

    async def programs_moves(self, params: p.ProgramsParams, _caller: Caller) -> p.MovesResult:
        history = self._node.move_history()
        if history is None:
            raise Refused("unsupported", "the component `migration` is switched off on this node")
        newest = await history.ask_leader()
        waiting = history.state.waiting if newest is None else newest.programs
        return moves_result(history.state, waiting, params.name)

    async def programs_balance(self, _params: NoParams, _caller: Caller) -> p.BalanceResult:
        planned = await self._planned()
        checked: dict[str, None] = {}
        # The plan may name hosts that have not checked a program. Let them, then plan again, until
        # all programs of the plan are checked.
        while new := [move.name for move in planned if move.name not in checked]:
            for name in new:
                await self._overview(name)  # the hosts begin to check whether they can run it
            for name in new:
                await self._explained(name)
            checked.update(dict.fromkeys(new))
            planned = await self._planned()
        names = self._node.names()
        rows = [
            p.BalanceRow(
                name=move.name,
                copy=move.slot,
                node=names.get(move.node, move.node[:8]),
                to=names.get(move.to, move.to[:8]),
                gain=move.gain,
                why=move.why,
            )
            for move in planned
        ]
        return p.BalanceResult(moves=rows)

    async def _planned(self) -> tuple[Move, ...]:
        """The leader's plan, from what it knows about the hosts now."""
        deadline = self._clock.now() + OVERVIEW_TIMEOUT_S
        overview = await worker_link_of(self._node).overview(balance=True, deadline=deadline)
        if overview.moves is None:
            raise Refused("unsupported", "the leader has an older release, which makes no plans")
        return overview.moves

    async def programs_resume(self, _params: NoParams, caller: Caller) -> DoneResult:
        self._audit.command(caller, "resume", {})
        cluster = self._node.cluster_identity.cluster
        await StoredRecords(self._node).write(RESUME, cluster.encode())
        return DoneResult(message="programs start when nothing of the old cluster can still run")

    # --- hosts --------------------------------------------------------------------------------

    async def hosts_drain(self, params: p.DrainParams, caller: Caller) -> p.DrainResult:
        node = resolve_member(self._node.members(), params.node)
        name = self._node.names()[node]
        drain = Drain()
        if params.until_boot:
            drain = Drain(boot=_boot_of(await self._overview(), node, name))
        if params.vote:
            drain = replace(drain, databases=await self._check_drain(node, name))
        self._audit.command(caller, "drain", {"node": node, "until_boot": params.until_boot})
        await StoredRecords(self._node).write(DRAINS + node, record_bytes(drain))
        message = f"the programs leave {params.node}"
        return p.DrainResult(message=message, is_checked=bool(drain.databases))

    async def _check_drain(self, node: NodeId, host: str) -> tuple[str, ...]:
        """Returns the databases that the leader has to check. Errors: Refused if a database needs
        this host, or another host objects."""
        reason, is_temporary = await objection_of_databases(self._node, host)
        may_check = not reason and features.CHECKED_DRAINS.in_cluster(self._node.cluster_version())
        databases = await databases_to_check(self._node, node) if may_check else ()
        if reason := reason or await self._node.voting.objection("drain", host):
            message = f"{reason} (--no-vote drains {host} all the same)"
            raise Refused("conflict", message, {TEMPORARY: True} if is_temporary else None)
        return databases

    async def hosts_undrain(self, params: p.UndrainParams, caller: Caller) -> DoneResult:
        node = resolve_member(self._node.members(), params.node)
        self._audit.command(caller, "undrain", {"node": node})
        records = StoredRecords(self._node)
        may_be_undone = features.CHECKED_DRAINS.in_cluster(self._node.cluster_version())
        was_undone = may_be_undone and await records.write(UNDONE_DRAINS + node, None)
        if not (await records.write(DRAINS + node, None) or was_undone):
            return DoneResult(message=f"{params.node} was not drained")
        return DoneResult(message=f"{params.node} takes programs again")

    async def hosts_fences(self, _params: NoParams, _caller: Caller) -> p.FencesResult:
        overview = await self._overview()
        names = self._node.names()
        waiting = {
            node: (instances[0].allocation.unfenced, [each.name for each in instances])
            for node, instances in unfenced(overview).items()
        }
        for lease in overdue_leases(overview):
            if not lease.is_alive and (programs := programs_under(overview, lease)):
                waiting[lease.node] = lease.session, programs
        rows = []
        for node in dict.fromkeys((*waiting, *overview.fences)):
            last = overview.fences.get(node)
            session, programs = waiting.get(node, ("", []))
            if last is None or (programs and last.session != session):
                last = Fence(session="", wall=0.0)
            rows.append(
                p.FenceRow(
                    node=names.get(node, node[:8]), wall=last.wall, why=last.why, programs=programs
                )
            )
        return p.FencesResult(can_fence=overview.can_fence, fences=rows)

    async def hosts_confirm(self, params: p.ConfirmParams, caller: Caller) -> DoneResult:
        overview = await self._overview()
        found = self._without_lease(params.node, overview) or self._with_lease(params, overview)
        node, session, message = found
        self._audit.command(caller, "fence", {"node": node, "confirmed": True})
        fence = Fence(session=session, wall=self._clock.wall())
        await StoredRecords(self._node).write(FENCES + node, record_bytes(fence))
        return DoneResult(message=message)

    def _with_lease(self, params: p.ConfirmParams, overview: Overview) -> tuple[NodeId, str, str]:
        """The node to confirm, the session for its `Fence`, and the message. Errors: Refused."""
        waiting = unfenced(overview)
        # A lease with the first terms ends within seconds, and an older leader would not close it.
        leases = {each.node: each for each in overview.leases if each.terms.number}
        names = self._node.names()
        # A reinstalled host has a second node of the same name, which renews.
        nodes = (*waiting, *sorted(leases, key=lambda each: -leases[each].unanswered_s))
        node = next((each for each in nodes if params.node in (each, names.get(each))), None)
        if node is None:
            raise Refused("conflict", f"no program waits until {params.node} is fenced")
        lease = leases.get(node)
        # A daemon proves nothing if its worker has not seen the end of the session in question.
        if node in waiting and any(each.node == node for each in overview.leases):
            lease = None
        elif not (lease is not None and lease.contested_s) and (
            node == self._node.me or any(member.id == node for member in self._node.others())
        ):
            reason = f"{params.node} is not off, because its musterd answers"
            if lease is None or contact_of(lease) is not Contact.RENEWING:
                reason += ": start muster-worker there, or switch it off"
            raise Refused("conflict", reason)
        if lease is None:
            session = waiting[node][0].allocation.unfenced
            programs = list(dict.fromkeys(instance.name for instance in waiting[node]))
        elif lease.is_alive:
            raise _still_heard(params.node)
        elif contact_of(lease) is Contact.RENEWING:
            reason = f"{params.node} may have renewed its lease {lease.unanswered_s:.0f} s ago"
            raise Refused("conflict", f"{reason}: repeat this when it has been silent for 10 s")
        else:
            session = lease.session
            programs = programs_under(overview, lease)
        if not programs:
            return node, session, f"{params.node} counts as off; it had no programs"
        return node, session, f"{', '.join(programs)} may start elsewhere"

    def _without_lease(self, host: str, overview: Overview) -> tuple[NodeId, str, str] | None:
        """The same for a host of the former cluster, or a copied one. None if it is neither."""
        names = self._node.names()
        nodes = (*overview.former_hosts, *overview.copies)
        node = next((each for each in nodes if host in (each, names.get(each, each[:8]))), None)
        if node is None:
            return None
        if node in overview.heard_former_hosts:
            raise _still_heard(host)
        if node in overview.former_hosts:
            cluster = self._node.cluster_identity.cluster
            return node, cluster, f"the former worker of {host} counts as ended"
        return node, overview.copies[node], f"{host} gets a lease, with the volumes that it has"


def _refuse_for_now(program: Program, starting: Collection[str]) -> None:
    """Errors: a temporary Refused if one of these starting hosts may run the program."""
    if awaited := awaited_hosts(program, starting):
        raise Refused("conflict", str(awaited), {TEMPORARY: True})


def _boot_of(overview: Overview, node: NodeId, name: str) -> str:
    """The id of a host's boot, which only its worker knows. Errors: Refused."""
    for host in overview.hosts:
        if host.node == node:
            return host.boot
    if name in overview.starting:
        raise Refused("conflict", str(say(Code.HOST_STARTING, host=name)), {TEMPORARY: True})
    if any(lease.node == node for lease in overview.leases):
        reason = f"{name} may run programs, but its worker does not report to the leader"
        raise Refused("conflict", reason, None if overview.is_complete else {TEMPORARY: True})
    raise Refused("conflict", f"{name} runs no programs, so it is empty")


def _still_heard(host: str) -> Refused:
    reason = f"{host} is not off, because a keeper has just heard its worker"
    return Refused("conflict", f"{reason}: switch it off, and repeat this after 10 s")


async def _read(records: StoredRecords, name: str) -> tuple[int, Program | None]:
    """A program's record with its revision."""
    entry = await records.read(PROGRAMS + name)
    return (NEW, None) if entry is None else (entry.revision, _PROGRAM.decode(entry.value))
