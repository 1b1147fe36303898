"""The leader's view of the programs, for `muster ps`, `explain`, `status` and others."""

from __future__ import annotations

import collections
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, Final

from msgspec.structs import asdict, replace

from muster.scheduler.handlers.operation_rows import conversion_row, drain_row
from muster_protocol.base.wire.membership import PRESENT, MemberState
from muster_protocol.control.programs import (
    ChoiceRow,
    EndedRow,
    ExplainResult,
    FailoverRow,
    GpuRow,
    HostRow,
    InstanceRow,
    MemberRow,
    ProgramRow,
    ProgramsResult,
    RolloutRow,
    TargetRow,
)
from muster_protocol.control.verdicts import verdict_of
from muster_protocol.errors import Refused
from muster_protocol.programs import ingress
from muster_protocol.programs.agent_names import SHARDS, shard_of
from muster_protocol.programs.conditions import Condition, Down, health_note, program_condition
from muster_protocol.programs.exchange import InstanceState, Phase
from muster_protocol.programs.member_jobs import jobs_of
from muster_protocol.programs.overlap import Role
from muster_protocol.programs.reasons import (
    LOADS,
    Code,
    Plain,
    Reason,
    cause_of,
    code_of,
    prefixed,
    with_text,
)
from muster_protocol.programs.records import Allocation, InstanceEnd, Program
from muster_protocol.programs.schedule import next_run, why_never
from muster_protocol.programs.wording import say
from muster_protocol.scheduler.instances import is_over, may_move
from muster_protocol.scheduler.lease_status import overdue_leases, overdue_note
from muster_protocol.scheduler.missed_targets import scores_of
from muster_protocol.scheduler.overview import (
    DataView,
    HostView,
    InstanceView,
    Overview,
    choices_now,
    final_snapshot_note,
    gpus_in_use,
    with_member_jobs,
)
from muster_protocol.scheduler.placement import (
    NO_WORKER,
    Choice,
    awaited_hosts,
    is_refusal,
    mismatch,
    reasons,
)
from muster_protocol.types import NodeId
from muster_protocol.volumes.start_rules import FORMER

if TYPE_CHECKING:
    from muster.scheduler.handlers.ports import ProgramHandlerContext
    from muster.scheduler.worker_link import WorkerLink

STATES_BY_URGENCY: Final = (
    "failed",
    "waiting",
    "starting",
    "stopping",
    "running",
    "scheduled",
    "done",
    "stopped",
)
"""The states of instances, the most urgent first. The state of a program is the first of these that
any of its instances has."""


def worker_link_of(node: ProgramHandlerContext) -> WorkerLink:
    """The component that asks the leader about programs. Errors: Refused if it is switched off."""
    worker_link = node.worker_link()
    if worker_link is None:
        raise Refused("unsupported", "the component `hosting` is switched off on this node")
    return worker_link


def instances_here(node: ProgramHandlerContext) -> Overview:
    """The instances on this node's host, as its worker reports them."""
    worker_link = node.worker_link()
    allocation = Allocation(session="here", node=node.me)
    states = worker_link.states if worker_link is not None else ()
    newest = {each.name: each for each in states}  # a class with keys has many
    instances = (
        InstanceView(each.name, each.slot, each.epoch, allocation, each) for each in newest.values()
    )
    return Overview(is_leader=False, instances=tuple(instances))


class ProgramRows:
    """The rows of one answer of the leader, with the names and addresses that this node knows."""

    def __init__(self, node: ProgramHandlerContext, overview: Overview) -> None:
        self._listed = {*overview.programs, *(instance.name for instance in overview.instances)}
        overview = with_member_jobs(overview)
        self._overview = overview
        self._instances: dict[str, list[InstanceView]] = collections.defaultdict(list)
        for instance in overview.instances:
            self._instances[instance.name].append(instance)
        self._leaving = frozenset(overview.leaving)
        self._gpus_in_use = gpus_in_use(overview)
        self._terms = {each.node: each.terms for each in overview.leases}
        self._overdue = {each.session: each for each in overdue_leases(overview)}
        self._heard = {each.session for each in overview.leases if each.is_alive}
        self._names = node.names()
        self._members = {member.id: member for member in node.members()}
        self._wall = node.clock.wall()
        self._versions = [node.cluster_version(), *(x.worker_version for x in overview.hosts)]

    def result(self, only: str = "") -> ProgramsResult:
        """All programs and hosts, or `only` one program, or the instance with one agent of it."""
        only, _, key = only.partition("/")
        names = sorted(self._listed)
        return ProgramsResult(
            is_held=self._overview.is_held,
            is_store_full=self._overview.is_store_full,
            former_hosts=sorted(map(self._name, self._overview.former_hosts)),
            common_version=min(self._versions),
            starting_hosts=list(self._overview.starting),
            drains=[drain_row(each, self._name(each.node)) for each in self._overview.drains],
            programs=[self.program(name, key) for name in names if only in ("", name)],
            hosts=[
                self._host_row(host)
                for host in sorted(self._overview.hosts, key=lambda host: self._name(host.node))
            ],
        )

    def _host_row(self, host: HostView) -> HostRow:
        row = HostRow(
            name=self._name(host.node),
            copies=host.instances,
            is_drained=host.is_drained,
            labels=host.labels,
            memory_bytes=host.memory_bytes,
            cores=host.cores,
            architecture=host.architecture,
            gpus=[GpuRow(**asdict(gpu)) for gpu in host.gpus],
            gpus_in_use=self._gpus_in_use[host.node],
            failover=FailoverRow.of(host.failover, self._terms.get(host.node)),
        )
        if host.shortage is None:
            return row
        lacking = "GPUs" if host.shortage.needs_gpus else "memory"
        return replace(row, homeless=list(host.shortage.programs), lacking=lacking)

    def explained(self, name: str) -> ExplainResult:
        """One program, and the evaluation of all hosts."""
        choices = self._choices(name)
        program = self._overview.programs[name]
        instances = [
            instance
            for instance in self._overview.instances
            if instance.name == name and instance.epoch
        ]
        allowed = {
            host.node
            for host in self._overview.hosts
            if not mismatch(program, self._name(host.node), host.labels)
        }
        holders = [each.allocation.node for each in instances if each.allocation.node in allowed]
        fitting = [choice for choice in choices if not choice.why_not or choice.node in holders]
        others = [choice for choice in choices if choice not in fitting]
        # Commands of earlier releases would take the lack of a refusal for a host's consent.
        is_refused = not fitting and all(
            is_refusal(each.why_not) or code_of(each.why_not) is Code.HOST_STARTING
            for each in others
        )
        note = _lack_of_hosts(program, fitting, others, is_refused=is_refused)
        return ExplainResult(
            program=self.program(name),
            choices=[
                ChoiceRow(
                    name=choice.name,
                    score=choice.score,
                    why_not=str(choice.why_not),
                    cause=cause_of(choice.why_not),
                    has_room=choice.has_capacity,
                )
                for choice in choices
            ],
            note=str(note),
            cause=cause_of(note),
            is_refused=is_refused,
            failover={
                self._name(host.node): FailoverRow.of(host.failover, self._terms.get(host.node))
                for host in self._overview.hosts
                if any(each.allocation.node == host.node for each in instances)
            },
        )

    def _choices(self, program: str) -> list[Choice]:
        """The leader's evaluations, and all members that it has not evaluated."""
        evaluated = [choice for choice in choices_now(self._overview, program) if choice.node]
        members = {member.name: member.state for member in self._members.values()}
        absent = {name for name, state in members.items() if state is not MemberState.LEFT}
        absent |= {choice.name for choice in self._overview.choices if not choice.node}
        for name in sorted(absent - {choice.name for choice in evaluated}):
            is_alive = members.get(name) is MemberState.ALIVE
            reason = NO_WORKER if is_alive else say(Code.UNRESPONSIVE)
            if name in self._overview.starting:
                reason = awaited_hosts(self._overview.programs[program], [name]) or reason
            evaluated.append(Choice(NodeId(""), name, reason, 0.0))
        return evaluated

    def program(self, name: str, key: str = "") -> ProgramRow:
        """One program with its instances. It may have been removed while instances still run.
        `key`: only the instance with this agent, as in the names of agents."""
        program = self._overview.programs.get(name)
        slot = shard_of(key) if key and program is not None and program.keyed else key
        if program is not None and key in program.task.member_names:
            slot = ""
        instances = [
            self._instance_row(view, program)
            for view in self._instances.get(name, ())
            if slot in ("", view.slot, self._name(NodeId(view.slot)))
        ]
        if program is not None and program.keyed:
            hosts = sorted({instance.node for instance in instances})
            instances = [
                _merge_shards(
                    program, [instance for instance in instances if instance.node == host]
                )
                for host in hosts
            ]
        default_state = "stopped"
        next_wall = None
        if program is not None and program.is_wanted:
            default_state = "waiting"
            next_wall = self._next_run(program, instances)
        jobs = [f"{name}/{member}" for member in jobs_of(program.task)] if program else []
        row = ProgramRow(
            name=name,
            state=min(
                (instance.state for instance in instances),
                key=STATES_BY_URGENCY.index,
                default=default_state,
            ),
            copies=instances,
            agents=self._overview.agents.get(name),
            program=program,
            next_wall=next_wall,
            rollout=self._rollout(name),
            targets=self._targets(name, program) if program and program.targets else [],
            jobs=[self.program(each) for each in jobs if each in self._overview.programs],
            conversion=conversion_row(self._overview.conversion) if name == ingress.NAME else None,
        )
        return replace(row, verdict=verdict_of(row))

    def _targets(self, name: str, program: Program) -> list[TargetRow]:
        return [
            TargetRow(
                target=each.target,
                calls=each.calls,
                misses=each.misses,
                is_met=each.is_met,
                summary=each.summary,
            )
            for each in scores_of(program, self._instances.get(name, ()))
        ]

    def _rollout(self, name: str) -> RolloutRow | None:
        view = self._overview.rollouts.get(name)
        if view is None:
            return None
        row = RolloutRow(
            number=view.number,
            state=view.state,
            good=view.good,
            is_new=view.is_new,
            is_gated=view.is_gated,
        )
        failure = view.failure
        if failure is None:
            return row
        is_rolled_back = failure.number != view.number
        return replace(
            row,
            number=failure.number,
            state="rolled-back" if is_rolled_back else view.state,
            is_new=view.is_new or is_rolled_back,
            why=failure.why,
            cause=cause_of(failure.reason),
            copy=failure.slot,
            node=self._name(NodeId(failure.node)),
            epoch=failure.epoch,
            note=failure.note,
            member=failure.member,
            declared_wall=failure.declared_wall,
        )

    def _version(self, view: InstanceView, program: Program | None) -> int:
        """The version that an instance runs, or ran. After a rollback, one that never left the good
        version has the newest."""
        version = max(view.allocation.version, view.state.version if view.state is not None else 0)
        if (state := view.state) is not None and state.members:  # its order may be on its way
            version = state.version
        rollout = self._overview.rollouts.get(view.name)
        if program is not None and rollout is not None and view.epoch:
            return program.version if version in rollout.continuing else version
        return version

    def _next_run(self, program: Program, instances: Sequence[InstanceRow]) -> float | None:
        """None without a schedule. If a run takes too long, nobody knows when the next one is."""
        codes = [code_of(instance.reason) for instance in instances]
        is_late = Code.RUNS_SKIPPED in codes or Code.NEXT_RUN_WAITS in codes
        if (
            not program.cron
            or program.is_paused
            or is_late
            or why_never(program.cron, program.zone)
        ):
            return None
        late_s = program.delay_s
        # `next_run` has a cache, so ask for whole minutes.
        minute = (self._wall - late_s) // 60 * 60 + late_s
        return next_run(program.cron, program.zone, after=minute, delay_s=late_s)

    def _state_of(
        self, view: InstanceView, program: Program | None
    ) -> tuple[str, Condition, Reason]:
        """The state, condition and problem of an instance. The last report of a silent host does
        not count, or a dead host would seem to serve."""
        session = view.allocation.session
        state = _state(view, program)
        problem: Reason = (
            health_note(program, view.state) if view.state is not None and view.epoch else ""
        )
        condition = view.condition(program, self._wall)
        member = self._members.get(NodeId(view.allocation.node)) if view.epoch else None
        if (lease := self._overdue.get(session)) is not None:
            problem = overdue_note(lease)
            condition = Down.of(problem)
            state = state if lease.is_alive else "waiting"
        elif member is not None and member.state not in PRESENT:
            problem = say(Code.UNRESPONSIVE)
            condition = Down.of(problem)
            state = "waiting" if view.state is None else state
        if view.state is None and problem and session in self._heard:
            state = "running"  # a new leader has no report, but the keepers hear its worker
        return state, condition, problem

    def _instance_row(self, view: InstanceView, program: Program | None) -> InstanceRow:
        allocation = view.allocation
        state, condition, problem = self._state_of(view, program)
        node = NodeId(allocation.node) if view.epoch else NodeId("")
        member = self._members.get(node)
        # For an idle instance, `ended` and `next_wall` say more than the note.
        is_idle = state == "scheduled" or (program is not None and is_over(program, allocation))
        is_unresponsive = code_of(problem) is Code.UNRESPONSIVE
        final_note = "" if is_unresponsive else final_snapshot_note(self._overview, view)
        note: Reason = "" if is_idle else Plain(final_note) or view.reason or problem
        note = problem if allocation.session in self._overdue else note
        if state == "scheduled" and program and program.at_boot and not program.is_paused:
            note = Plain(f"it runs after the next boot of {self._name(NodeId(view.slot))}")
        awaited = self._awaited(view, program)
        note = awaited or note
        code = code_of(note)
        return InstanceRow(
            copy=view.slot,
            state=state,
            condition=condition,
            node=self._name(node),
            address=member.address.host if member is not None else "",
            age_s=view.state.age_s if view.state is not None and view.epoch else None,
            epoch=view.epoch,
            version=self._version(view, program),
            failures=allocation.failures,
            ended=self._ended(allocation.ended) if allocation.ended is not None else None,
            note=str(note),
            cause=cause_of(note),
            is_refused=view.is_refused and not awaited,
            is_leaving=view.epoch in self._leaving,
            gpus=allocation.gpus if view.epoch else 0,
            pulling=list(self._overview.pulling.get(view.name, ())) if code is Code.PULLING else [],
            **(self._copied(view.name) if final_note or code is Code.COPYING else {}),
            **(_metrics(view.state) if view.state is not None and view.epoch else {}),
        )

    def _awaited(self, view: InstanceView, program: Program | None) -> Reason:
        """The note for an instance that the present hosts refuse, but a starting one may take."""
        if program is None or program.everywhere or not view.is_refused:
            return ""
        return awaited_hosts(program, self._overview.starting, view.reason)

    def _copied(self, name: str) -> dict[str, Any]:
        """How far the volume of a program is copied, by the names of `InstanceRow`."""
        reports = self._overview.data.get(name, DataView()).hosts.values()
        missing = max((each.missing_bytes for data in reports for each in data.replicas), default=0)
        size = max((data.size_bytes for data in reports), default=0)
        return {"volume_bytes": max(size, missing), "missing_bytes": missing}

    def _ended(self, ended: InstanceEnd) -> EndedRow:
        node = self._names.get(NodeId(ended.node), FORMER)
        return EndedRow(
            node=node,
            epoch=ended.epoch,
            code=ended.code,
            why=ended.why,
            cause=cause_of(ended.reason),
            wall=ended.wall,
            was_interrupted=ended.was_interrupted,
        )

    def _name(self, node: NodeId) -> str:
        return self._names.get(node, node[:8])


def _merge_shards(program: Program, shards: list[InstanceRow]) -> InstanceRow:
    """All shards of a class with keys on one host, as one instance."""
    worst = min(
        shards, key=lambda shard: (STATES_BY_URGENCY.index(shard.state), -(shard.age_s or 0))
    )
    cores = [shard.cores for shard in shards if shard.cores is not None]
    note = worst.reason or next((shard.reason for shard in shards if shard.note), "")
    if note and not (worst.node or code_of(note) in LOADS) and len(shards) < SHARDS:
        note = prefixed("a part of it waits", note)
    return replace(
        worst,
        copy="" if len(shards) > 1 else worst.copy,
        condition=program_condition(program, [shard.judged for shard in shards]),
        version=min(shard.version for shard in shards),
        note=str(note),
        cause=cause_of(note),
        memory_bytes=sum(shard.memory_bytes or 0 for shard in shards) or None,
        cores=sum(cores) if cores else None,
    )


def _metrics(state: InstanceState) -> dict[str, Any]:
    """The metrics of an instance, by the names of `InstanceRow`."""
    calls = asdict(state.calls) if state.calls is not None else {}
    calls.pop("histogram", None)
    shown = {"restarts": state.restarts, "memory_bytes": state.memory_bytes, "cores": state.cores}
    by_role = {
        Role.CURRENT: state.members,
        Role.CANDIDATE: state.candidates,
        Role.OLD: state.old_members,
    }
    members = [
        MemberRow(
            name=role.label(each.name),
            role=role.value,
            state="stopping" if each.is_outdated else each.phase.value,
            image=each.image,
            problem=each.problem,
            restarts=each.restarts,
            memory_bytes=each.memory_bytes,
            cores=each.cores,
        )
        for role, states in by_role.items()
        for each in states
    ]
    return {**shown, **calls, "members": members, "lacks_check": state.lacks_check}


def _state(view: InstanceView, program: Program | None) -> str:
    """The state of one instance; see `InstanceRow`."""
    allocation = view.allocation
    reported = view.state
    if reported is not None and reported.phase is not Phase.ENDED:
        return reported.phase.value
    if view.epoch:  # its host has not reported the start, or the leader has not stored the end
        return "starting" if reported is None else "stopping"
    if program is None or not program.is_wanted:
        return "stopped"
    if program.has_schedule:
        return "scheduled" if code_of(view.reason) is Code.NOT_DUE else "waiting"
    # This version has run before: a job that is over, or a service that failed too often.
    if allocation.ended is not None and allocation.version == program.version:
        if is_over(program, allocation):
            ended = allocation.ended
            return "failed" if ended.code != 0 or ended.was_cut_short else "done"
        if allocation.has_given_up:
            return "failed"
    return "waiting"


def _lack_of_hosts(
    program: Program, fitting: list[Choice], others: list[Choice], *, is_refused: bool
) -> Reason:
    """The note if no host can run a program, or if it could not fail over; "" otherwise."""
    if is_refused:
        return with_text(say(Code.NO_HOST), f"no host can run it ({reasons(others)})")
    is_known = all(is_refusal(choice.why_not) for choice in others)
    if is_known and others and len(fitting) == 1 and may_move(program):
        text = f"no host but {fitting[0].name} can run it ({reasons(others)})"
        return with_text(say(Code.NO_OTHER_HOST), text)
    return ""
