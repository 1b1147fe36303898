"""Control methods of the programs that users run, and of the hosts that run them.

A method changes what users want (`program_records`), each record at the revision that it has read.
The leader sees the change and does the rest. What runs where, the leader alone knows; the component
`hosting` asks it.
"""

from __future__ import annotations

import contextlib
import hashlib
from collections.abc import AsyncGenerator, Callable, Container, Mapping
from functools import partial
from typing import TYPE_CHECKING, Final

import trio
from msgspec.structs import replace

from muster.agents.handlers.agent_code import code_of, delete_unused_code
from muster.base.config.schema import AlertsSection
from muster.control.requests import Caller
from muster.scheduler.handlers.leader import OVERVIEW_TIMEOUT_S, LeaderHandlers
from muster.scheduler.handlers.moves import moves_result
from muster.scheduler.handlers.program_logs import ProgramLogs
from muster.scheduler.handlers.program_rows import ProgramRows, instances_here, worker_link_of
from muster.scheduler.handlers.removed_volumes import check_removed, remember_volume
from muster.scheduler.handlers.volume_status import (
    place_of,
    require_volume,
)
from muster.store.handlers.stored_records import NEW, StoredRecords, until_cluster_version
from muster_protocol.agents.state import SAVED_STATES
from muster_protocol.base.wire.framing import Decoder
from muster_protocol.control import programs as p
from muster_protocol.control.bases import DoneResult, NoParams
from muster_protocol.errors import LocalError, Refused, UsageError
from muster_protocol.membership.member import resolve_member
from muster_protocol.programs import declare
from muster_protocol.programs.addresses import check_address
from muster_protocol.programs.exchange import VOLUMES_SINCE
from muster_protocol.programs.loading import is_loading
from muster_protocol.programs.records import (
    APART,
    BEFORE,
    CLUSTER,
    CODE,
    DATA,
    DECODERS,
    DRAINS,
    ENTRIES,
    FENCES,
    MOVES,
    NEEDED,
    PLACES,
    PROGRAMS,
    PROGRAMS_MAX,
    RESUME,
    STATES,
    UNDO,
    WITHDRAWN,
    DataRules,
    Drain,
    Fence,
    Place,
    Program,
    entries_of,
    place_key,
    record_bytes,
    secret_key,
)
from muster_protocol.scheduler.balance import Move
from muster_protocol.scheduler.instances import may_move
from muster_protocol.scheduler.overview import HostView, InstanceView, Overview, unfenced
from muster_protocol.scheduler.placement import NO_WORKER
from muster_protocol.scheduler.replicas import NO_REPLICA
from muster_protocol.scheduler.secret_files import NONCE_BYTES, seal, unseal
from muster_protocol.scheduler.stored import no_program
from muster_protocol.types import NodeId
from muster_protocol.worker.messages import LogsWanted

if TYPE_CHECKING:
    from muster.control.requests import Audit
    from muster.scheduler.handlers.ports import ProgramHandlerContext

NOT_SHARED: Final = (
    "the container finds other files in {0} on each host: --data {0} takes them along; if all "
    "hosts share them, name their --needs-mount"
)
NO_SMTP: Final = "smtp in [alerts] is not set: the leader's host needs a mail server of its own"

NO_FENCING: Final = (
    "command in [fencing] is not set on the leader's host: if the host of this program stops "
    "responding, it waits for an operator"
)

LOST_IN_A_DOWNGRADE: Final = {
    "is_like_cron": "--like-cron needs",
    "has_more_data": "several directories need",
    "has_start_limit": "--start-within needs",
    "has_stack_options": "these options of containers and groups need",
    "has_rollout_options": "--on-failure rollback and --healthy-within need",
}

_PROGRAM: Final[Decoder[Program]] = DECODERS[PROGRAMS]


class ProgramHandlers(LeaderHandlers):
    """Answers requests about programs, on one node. `nursery` runs the tasks that follow the output
    of programs."""

    def __init__(self, node: ProgramHandlerContext, audit: Audit, nursery: trio.Nursery) -> None:
        super().__init__(node, audit)
        self._nursery = nursery

    # --- queries ----------------------------------------------------------------------------

    async def programs_list(self, params: p.ProgramsParams, _caller: Caller) -> p.ProgramsResult:
        overview = instances_here(self._node) if params.here else await self._overview()
        return ProgramRows(self._node, overview).result(params.name)

    async def programs_explain(self, params: p.ProgramParams, _caller: Caller) -> p.ExplainResult:
        overview = await self._explained(params.name)
        return ProgramRows(self._node, overview).explained(params.name)

    async def programs_logs(
        self, params: p.ProgramLogsParams, _caller: Caller
    ) -> AsyncGenerator[p.ProgramLogItem]:
        logs = ProgramLogs(self._node, worker_link_of(self._node).logs, params)
        for item in await logs.past():
            yield item
        if params.follow:
            async for item in logs.new(self._nursery):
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
        if (place := place_of(overview, require_volume(overview, params.name))).session:
            why = f"{params.name} runs: muster stop {params.name}"
            if all(host.node != place.node for host in overview.hosts):
                names = {str(node): name for node, name in self._node.names().items()}
                host = names.get(place.node, place.node[:8])
                why = f"{params.name} may still run on {host}, which does not answer yet"
                why += f": repeat this once muster ps says that {params.name} waits"
            raise Refused("conflict", why)

        def choose(before: Program) -> Program:
            rules = replace(before.data or DataRules(), use=params.node, use_wall=wall)
            return declare.started(replace(before, data=rules), is_running=False, wall=wall)

        return await self._change("use", p.ProgramParams(name=params.name), caller, choose)

    # --- programs ---------------------------------------------------------------------------

    async def programs_put(self, params: p.PutParams, caller: Caller) -> p.PutResult:
        name = params.name
        secrets = params.secrets
        await self._check_requirements(params.program)
        wanted = declare.completed(
            _PROGRAM.decode(record_bytes(params.program)),
            name=name,
            files=tuple(sorted(secrets)),
            size=sum(map(len, secrets.values())),
        )
        records = StoredRecords(self._node)
        wall = self._clock.wall()
        if params.code and wanted.task.agent is not None:
            code = replace(wanted.task.agent, digest=hashlib.sha256(params.code).hexdigest())
            wanted = replace(wanted, task=replace(wanted.task, agent=code))
        if wanted.task.address or wanted.task.data or wanted.task.units:
            overview = await self._overview()
            programs = overview.programs
            all_programs = {**overview.programs, name: wanted}
            if not params.takes_address:
                check_address(name, all_programs, programs.get(name))
            declare.check_no_overlap(name, all_programs, programs.get(name))
            await check_removed(self._node, records, overview, name, wanted)
        files = await self._new_files(records, name, secrets)
        while True:
            revision, before = await _read(records, name)
            has_data = any(place.origin is not None for place in await self._places(name))
            wanted = declare.with_choice(wanted, before, has_data=has_data, wall=wall)
            if before is None:  # a new program
                after = declare.created(wanted, revision=records.revision, wall=wall)
            elif params.replace:
                after = declare.changed(
                    before,
                    wanted,
                    has_new_files=bool(files),
                    restart=params.restart,
                    may_go_on=self._node.cluster_version() >= NEEDED["alike_since"],
                    wall=wall,
                )
            else:
                raise Refused("conflict", f"there is a program {name!r} already")
            if params.code and after.task.agent is not None and not params.dry_run:
                await records.write_if_absent(CODE + after.task.agent.digest, params.code)
            if params.dry_run or after == before:  # there is nothing to store
                break
            self._audit.command(caller, "run", {"program": name})
            needed = await code_of(records, name)
            if before is not None and before.task.agent != after.task.agent:
                await _retain_for_rollback(records, name, before)
            if before is None:
                await self._prepare_store(records)
            await self._store_files(records, name, files)
            # If somebody else was faster, begin again with the present record.
            if await records.write(PROGRAMS + name, record_bytes(after), expected=revision):
                await _delete_files(records, name, but=secrets)
                await delete_unused_code(records, needed)
                break
        result = _put_result(name, before, after, has_new_files=bool(files))
        return replace(result, note=await self._note(params, after))

    async def _note(self, params: p.PutParams, after: Program) -> str:
        """What the user should know about a declaration."""
        chosen = params.program.data.use if params.program.data is not None else ""
        if after.data is not None and chosen not in ("", after.data.use):
            return f"{params.name} keeps its data: muster data use {params.name} {chosen}"
        if any(
            declare.starts_container(task.command) for task in (after.task, *after.task.members)
        ):
            return f"{params.name} may run twice after a move: {declare.LEAVES_CONTAINER}"
        if after.is_paused:
            return f"the schedule of {params.name} is still held: muster resume {params.name}"
        # The program is stored. If no leader answers now, only this note is missing.
        with contextlib.suppress(Refused):
            if after.fence and not (await self._overview()).can_fence:
                return NO_FENCING
        volumes = after.task.container.volumes if after.task.container is not None else ()
        local = [volume.partition(":")[0] for volume in volumes if volume.startswith("/")]
        if local and may_move(after) and not (after.task.data or after.task.mounts):
            return NOT_SHARED.format(local[0])
        has_smtp = self._node.config.alerts.smtp != AlertsSection().smtp
        return NO_SMTP if after.email_to and not has_smtp else ""

    async def _check_requirements(self, wanted: Program) -> None:
        """Errors: Refused if the cluster lacks a member or a version that this program needs."""
        chosen = (wanted.data.use,) if wanted.data and wanted.data.use else ()
        for node in (*wanted.on, *wanted.prefer, *chosen):
            self._check_member(node)
        for field, version in NEEDED.items():
            if getattr(wanted, field):
                await until_cluster_version(self._node, version)
        in_use = self._node.cluster_version()
        for field, what in LOST_IN_A_DOWNGRADE.items():
            if getattr(wanted, field) and in_use < NEEDED[field]:
                why = f"{what} cluster version {NEEDED[field]}, but the cluster uses {in_use}"
                raise Refused("unsupported", f"{why}: see muster upgrade")

    def _check_member(self, name: str) -> None:
        """Errors: Refused("not-found") if no member has this name. One that is down counts."""
        if name not in self._node.names().values():
            raise Refused("not-found", f"there is no member {name!r}")

    async def _prepare_store(self, records: StoredRecords) -> None:
        """Prepare the store for one more program. Errors: Refused if there are too many."""
        if len(await records.list_prefix(PROGRAMS)) >= PROGRAMS_MAX:
            raise Refused(
                "full", f"a cluster has at most {PROGRAMS_MAX} programs: remove some first"
            )
        cluster = self._node.cluster_identity.cluster
        await records.write_if_absent(CLUSTER, cluster.encode())

    async def _new_files(
        self, records: StoredRecords, name: str, secrets: Mapping[str, bytes]
    ) -> dict[str, bytes]:
        """The secret files that are not stored yet with this content."""
        new = {}
        keys = self._node.keys()
        for file, content in secrets.items():
            key = secret_key(name, file)
            entry = await records.read(key)
            try:
                is_stored = entry is not None and unseal(keys, key, entry.value) == content
            except LocalError:  # it was sealed with another cluster's secret
                is_stored = False
            if not is_stored:
                new[file] = content
        return new

    async def _store_files(
        self, records: StoredRecords, name: str, files: Mapping[str, bytes]
    ) -> None:
        for file, content in files.items():
            key = secret_key(name, file)
            nonce = self._node.entropy.token_bytes(NONCE_BYTES)
            await records.write(key, seal(self._node.keys(), key, content, nonce=nonce))

    async def programs_stop(self, params: p.ProgramParams, caller: Caller) -> DoneResult:
        return await self._change("stop", params, caller, lambda old: replace(old, is_wanted=False))

    async def programs_start(self, params: p.ProgramParams, caller: Caller) -> DoneResult:
        places = await self._places(params.name)
        is_running = any(place.session for place in places)
        change = partial(declare.started, is_running=is_running, wall=self._after_runs(places))
        return await self._change("start", params, caller, change)

    async def programs_hold(self, params: p.HoldParams, caller: Caller) -> DoneResult:
        await until_cluster_version(self._node, NEEDED["is_paused"])
        change = partial(declare.held, is_held=params.is_held, wall=self._clock.wall())
        command = "hold" if params.is_held else "resume"
        state = "is held" if params.is_held else "goes on"
        await self._change(command, p.ProgramParams(name=params.name), caller, change)
        return DoneResult(message=f"the schedule of {params.name} {state}")

    async def programs_restart(self, params: p.ProgramParams, caller: Caller) -> DoneResult:
        wall = self._after_runs(await self._places(params.name))
        change = partial(declare.started, is_running=False, wall=wall)
        return await self._change("restart", params, caller, change)

    async def _places(self, name: str) -> list[Place]:
        places = await StoredRecords(self._node).list_prefix(place_key(name, ""))
        return [DECODERS[PLACES].decode(place.value) for place in places]

    def _after_runs(self, places: list[Place]) -> float:
        """Now, or just after the newest run of a schedule, if our clock is behind the leader's:
        only a later time asks for another run."""
        return max(self._clock.wall(), *(place.due_wall + 0.001 for place in places), 0.0)

    async def _change(
        self,
        command: str,
        params: p.ProgramParams,
        caller: Caller,
        change: Callable[[Program], Program],
    ) -> DoneResult:
        """Change a program's record, again if somebody else was faster. `command`: for the audit
        and the answer. Errors: Refused("not-found")."""
        name = params.name
        records = StoredRecords(self._node)
        self._audit.command(caller, command, {"program": name})
        while True:
            revision, before = await _read(records, name)
            if before is None:
                raise no_program(name)
            after = change(before)
            key = PROGRAMS + name
            value = record_bytes(after)
            if after == before or await records.write(key, value, expected=revision):
                return DoneResult(message=f"{name} {command}s")

    async def programs_remove(self, params: p.ProgramParams, caller: Caller) -> DoneResult:
        name = params.name
        records = StoredRecords(self._node)
        self._audit.command(caller, "rm", {"program": name})
        needed = await code_of(records, name)
        await remember_volume(records, name)
        was_there = await records.write(PROGRAMS + name, None)
        await _delete_files(records, name, but=())
        for prefix in (STATES, BEFORE, UNDO, WITHDRAWN, APART, DATA):
            await records.write(prefix + name, None)
        if self._node.cluster_version() >= NEEDED["has_many_agents"]:
            await records.delete_prefix(entries_of(name))
            for prefix in (STATES, ENTRIES, BEFORE, APART):
                await records.delete_prefix(f"{prefix}{name}/")
        if not was_there:  # an earlier request may have deleted only a part
            raise no_program(name)
        await delete_unused_code(records, needed)
        for move in await records.list_prefix(f"{MOVES}{name}/"):
            await records.write(move.key, None)
        return DoneResult(message=f"{name} is removed")

    async def programs_move(self, params: p.MoveParams, caller: Caller) -> DoneResult:
        name = params.name
        overview = await self._explained(params.name, params.to)
        program = overview.programs[name]
        place = place_of(overview, name)
        if program.data is not None and place.origin is not None and not place.session:
            return await self._move_volume(overview, params, caller)
        if not program.is_wanted:
            raise Refused("conflict", f"{name} is stopped: muster start {name}")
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
        choice = next((c for c in overview.choices if params.to in (c.name, c.node)), None)
        if choice is None:  # the leader knows no worker on that host
            self._check_member(params.to)
            raise Refused("conflict", f"{params.to} cannot run {name}: {NO_WORKER}")
        is_there = instances[slot].epoch and instances[slot].place.node == choice.node
        if choice.why_not not in ("", NO_REPLICA) and not (is_there or is_loading(choice.why_not)):
            raise Refused("conflict", f"{choice.name} cannot run {name}: {choice.why_not}")
        self._audit.command(caller, "move", {"program": name, "to": choice.name})
        await StoredRecords(self._node).write(f"{MOVES}{name}/{slot}", record_bytes(choice.name))
        return DoneResult(message=f"{name} moves to {choice.name}")

    async def _move_volume(
        self, overview: Overview, params: p.MoveParams, caller: Caller
    ) -> DoneResult:
        """Move a program with a volume that does not run. The leader reports what hinders that."""
        name = params.name
        if not params.to:
            raise UsageError(f"{name} does not run: name the host for its volume with --to")
        await until_cluster_version(self._node, VOLUMES_SINCE)
        names = self._node.names()
        to = names.get(NodeId(params.to), params.to)
        self._check_member(to)
        if overview.is_held:
            raise Refused("conflict", "all programs are on hold: muster resume")
        self._audit.command(caller, "move", {"program": name, "to": to})
        await StoredRecords(self._node).write(f"{MOVES}{name}/0", record_bytes(to))
        return DoneResult(message=f"{name} moves to {to}")

    def _best_host(self, overview: Overview, instance: InstanceView) -> str:
        """The host to which this instance should move. Errors: Refused if there is none."""
        history = self._node.move_history()
        slow = history.state.slow if history is not None else ()
        eligible = [c for c in overview.choices if not c.why_not or is_loading(c.why_not)]
        others = [c for c in eligible if c.node != instance.place.node]
        if not others:
            raise Refused("conflict", f"no other host can run {instance.name} now")
        return min(others, key=lambda choice: choice.name in slow).name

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

    async def hosts_drain(self, params: p.DrainParams, caller: Caller) -> DoneResult:
        node = resolve_member(self._node.members(), params.node)
        drain = Drain()
        if params.until_boot:
            hosts = (await self._overview()).hosts
            host: HostView | None = next((each for each in hosts if each.node == node), None)
            if host is None:
                raise Refused("conflict", f"{params.node} runs no programs, so it is empty")
            drain = Drain(boot=host.boot)
        name = self._node.names()[node]
        voting = self._node.voting
        if params.vote and (why := await voting.objection("drain", name)):
            raise Refused("conflict", f"{why} (--no-vote drains {name} all the same)")
        self._audit.command(caller, "drain", {"node": node, "until_boot": params.until_boot})
        await StoredRecords(self._node).write(DRAINS + node, record_bytes(drain))
        return DoneResult(message=f"the programs leave {params.node}")

    async def hosts_undrain(self, params: p.UndrainParams, caller: Caller) -> DoneResult:
        node = resolve_member(self._node.members(), params.node)
        self._audit.command(caller, "undrain", {"node": node})
        if not await StoredRecords(self._node).write(DRAINS + node, None):
            return DoneResult(message=f"{params.node} was not drained")
        return DoneResult(message=f"{params.node} takes programs again")

    async def hosts_fences(self, _params: NoParams, _caller: Caller) -> p.FencesResult:
        overview = await self._overview()
        names = self._node.names()
        waiting = unfenced(overview)
        rows = []
        for node in dict.fromkeys((*waiting, *overview.fences)):
            last = overview.fences.get(node)
            programs = [instance.name for instance in waiting.get(node, ())]
            if last is None or (programs and last.session != waiting[node][0].place.unfenced):
                last = Fence(session="", wall=0.0)
            rows.append(
                p.FenceRow(
                    node=names.get(node, node[:8]), wall=last.wall, why=last.why, programs=programs
                )
            )
        return p.FencesResult(can_fence=overview.can_fence, fences=rows)

    async def hosts_confirm(self, params: p.ConfirmParams, caller: Caller) -> DoneResult:
        waiting = unfenced(await self._overview())
        names = self._node.names()
        node = next((each for each in waiting if params.node in (each, names.get(each))), None)
        if node is None:
            raise Refused("conflict", f"no program waits until {params.node} is fenced")
        if any(member.id == node for member in self._node.others()):
            why = f"{params.node} is not off, because its musterd answers"
            raise Refused("conflict", f"{why}: start muster-worker there, or switch it off")
        self._audit.command(caller, "fence", {"node": node, "confirmed": True})
        fence = Fence(session=waiting[node][0].place.unfenced, wall=self._clock.wall())
        await StoredRecords(self._node).write(FENCES + node, record_bytes(fence))
        programs = ", ".join(dict.fromkeys(instance.name for instance in waiting[node]))
        return DoneResult(message=f"{programs} may start elsewhere")


async def _read(records: StoredRecords, name: str) -> tuple[int, Program | None]:
    """A program's record with its revision."""
    entry = await records.read(PROGRAMS + name)
    return (NEW, None) if entry is None else (entry.revision, _PROGRAM.decode(entry.value))


async def _retain_for_rollback(records: StoredRecords, name: str, before: Program) -> None:
    """Retain the record of an agent whose code changes, if that code has ever run."""
    saved = await records.read(STATES + name)
    code = before.task.agent
    has_run = saved and code and SAVED_STATES.decode(saved.value).code == code.identity
    if before.has_many_agents:  # not each has a state, and some have that of earlier code
        entries = await records.list_prefix(place_key(name, ""))
        places = [DECODERS[PLACES].decode(entry.value) for entry in entries]
        has_run = any(each.version == before.version and not each.failures for each in places)
    if has_run:
        await records.write(UNDO + name, record_bytes(before))


async def _delete_files(records: StoredRecords, name: str, *, but: Container[str]) -> None:
    """Delete the secret files that a program no longer has."""
    prefix = secret_key(name, "")
    for item in await records.list_prefix(prefix):
        if item.key.removeprefix(prefix) not in but:
            await records.write(item.key, None)


def _put_result(
    name: str, before: Program | None, after: Program, *, has_new_files: bool
) -> p.PutResult:
    if before is None:
        return p.PutResult(name=name, outcome="created")
    changes = declare.changes(before, after)
    if has_new_files and "secrets" not in changes:
        changes.append("secrets")
    outcome = "restarted"
    if changes:
        outcome = "changed"
    elif after == before:
        outcome = "unchanged"
    # A planned run ends before its program changes.
    is_new = after.version != before.version and not after.alike_since
    restarts = before.is_wanted and is_new and not before.has_schedule
    return p.PutResult(name=name, outcome=outcome, changes=changes, restarts=restarts)
