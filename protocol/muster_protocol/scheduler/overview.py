"""The leader's view of programs, for `muster ps` and `muster explain` on any node.

node ── OverviewRequest ──▶ leader          node ◀── Overview ── leader
"""

from __future__ import annotations

from collections.abc import Container, Mapping
from typing import Final

import msgspec
from msgspec.structs import replace

from muster_protocol.base.wire.framing import Decoder
from muster_protocol.programs.conditions import Condition, Down, condition_of, program_condition
from muster_protocol.programs.conversions import Conversion
from muster_protocol.programs.exchange import FinalStep, Gpu, HostData, InstanceState, Phase
from muster_protocol.programs.failover import FailoverTime
from muster_protocol.programs.images import HostImage, ImageLookup
from muster_protocol.programs.ingress import IngressReport
from muster_protocol.programs.listings import Receipt, Stamp
from muster_protocol.programs.postgres.generations import Database
from muster_protocol.programs.reasons import Cause, Code, Plain, Reason, cause_of
from muster_protocol.programs.records import (
    Allocation,
    Fence,
    NewestReplica,
    Pause,
    Program,
    ProgramName,
    Route,
    StoredRecord,
)
from muster_protocol.programs.released_reasons import OF_HOST, OF_NOTE, received
from muster_protocol.programs.rollouts import Failure
from muster_protocol.programs.routes import AllowList, Proxies
from muster_protocol.programs.terms import LeaseReport, Terms
from muster_protocol.programs.wording import say
from muster_protocol.programs.workloads import is_agent
from muster_protocol.scheduler import gpus
from muster_protocol.scheduler.balance import Move
from muster_protocol.scheduler.capacity import Shortage
from muster_protocol.scheduler.instances import AWAY, has_failed, last_success
from muster_protocol.scheduler.placement import Choice
from muster_protocol.scheduler.stored import StoredPrograms
from muster_protocol.types import HostText, NodeId, UInt

SLOW_STOP_S: Final = 10.0
"""A stop that may take longer than a failover gets a note."""


class OverviewRequest(msgspec.Struct, frozen=True, array_like=True, tag=4):
    """Ask the leader about its programs. `explain`: a program for which to evaluate all hosts.
    `balance`: plan moves that even out the hosts' load. `sync`: a program whose volume is
    replicated at once. `names`: send only `Overview.names`."""

    explain: str = ""
    balance: bool = False
    sync: str = ""
    names: bool = False
    verify: bool = False
    """The replicas of `sync` are scrubbed first."""
    images: tuple[ImageLookup, ...] = ()
    """Lookups for the hosts. The request is repeated until `Overview.images` has their results."""
    routes: bool = False
    """Send only `Overview.routes` and `Overview.leased`."""
    receipt: Receipt | None = None
    """With `names` or `routes`: this holder wants to keep the list without a leader."""


class InstanceView(msgspec.Struct, frozen=True, array_like=True):
    """One instance. `epoch`: 0 if nobody holds it. `state`: the report of its worker. `note`: why
    it does not run yet, or does not leave its host yet. `is_refused`: all hosts have checked it,
    and none can run it. `is_duplicate`: its unit or its address is on another host, too.
    `is_unloadable`: it is an agent that stays down, because its check fails on all its hosts."""

    name: ProgramName
    slot: str
    epoch: UInt
    allocation: Allocation
    state: InstanceState | None = None
    note: str = ""
    is_refused: bool = False
    is_duplicate: bool = False
    is_unloadable: bool = False
    cause: Cause | None = None

    @property
    def reason(self) -> Reason:
        return received(self.note, self.cause, OF_NOTE)

    def condition(self, program: Program | None, wall: float = 0.0) -> Condition:
        """`wall`: the present time, from which follows how long it has had no host."""
        if self.epoch and self.state is not None:
            return condition_of(program, self.state)
        ended = None if self.epoch else self.allocation.ended
        if ended is None or program is None:
            return Down.of(self.reason)
        for_s = max(0.0, wall - max(ended.wall, program.declared_wall))
        return Down.of(self.reason, for_s, has_failed=has_failed(program, self.allocation))


class JobView(msgspec.Struct, frozen=True, array_like=True):
    """A member with a schedule, as a job. `instance` has the name and the epoch of its group."""

    member: str
    program: Program
    instance: InstanceView


class ChoiceView(msgspec.Struct, frozen=True):
    """A `Choice`, as it is sent."""

    node: NodeId
    name: str
    why_not: str
    score: float
    has_capacity: bool = msgspec.field(default=True, name="has_room")
    cause: Cause | None = None

    @property
    def reason(self) -> Reason:
        return received(self.why_not, self.cause, OF_HOST)

    @classmethod
    def of(cls, choice: Choice) -> ChoiceView:
        node, name, reason, score, has_capacity, _ = msgspec.structs.astuple(choice)
        return cls(node, name, str(reason), score, has_capacity, cause_of(reason))


class HostView(msgspec.Struct, frozen=True, array_like=True):
    """One host with a worker. `boot`, `labels`, `memory_bytes`, `cores`: as in `HostFacts`.
    `shortage`: what would happen if it died or were drained; None if all programs find enough
    memory and GPUs."""

    node: NodeId
    instances: UInt
    is_drained: bool
    boot: str
    labels: dict[str, str] = {}
    memory_bytes: UInt = 0
    cores: UInt = 0
    shortage: Shortage | None = None
    gpus: tuple[Gpu, ...] = ()
    failover: FailoverTime = FailoverTime()
    architecture: str = ""
    worker_version: UInt = 0


class LeaseView(msgspec.Struct, frozen=True, array_like=True):
    """One open session, also if its host does not report."""

    node: NodeId
    session: str
    terms: Terms
    """The stored ones."""
    unanswered_s: float = 0.0
    """How long this leader has not replied to it."""
    report: LeaseReport | None = None
    """From its newest renewal; None if this leader has had none."""
    is_old_worker: bool = False
    """Its release knows no keepers, and no pause."""
    is_alive: bool | None = None
    """Whether a keeper hears it. None if none has reported lately, as while the worker renews."""
    is_disk_hanging: bool = False
    evicted: tuple[UInt, ...] = ()
    """The epochs of its newest eviction."""
    contested_s: float = 0.0
    """How long another worker with this node's id has waited for a lease."""


class DataView(msgspec.Struct, frozen=True, array_like=True):
    """The volume of one program. `newest`: the newest replica that the leader has stored. `hosts`:
    what each host has. `asked`: how often somebody wanted a snapshot at once
    (`OverviewRequest.sync`), as in `DataOrder`. `why_not`: why it does not start from a replica; if
    it runs, the hosts that take no replicas, each with its reason."""

    newest: NewestReplica | None = None
    hosts: dict[NodeId, HostData] = {}
    asked: UInt = 0
    why_not: str = ""
    verify: UInt = 0
    failure: str = ""
    """Why the final snapshot of its last run has not arrived on a host."""
    failed_on: tuple[str, ...] = ()
    cause: Cause | None = None

    @property
    def reason(self) -> Reason:
        return received(self.why_not, self.cause, OF_NOTE)

    @property
    def is_over_limit(self) -> bool:
        """Whether a host has found it too large for a snapshot, so that a stop may take long."""
        return any(each.is_over_limit for each in self.hosts.values())


class NamedProgram(msgspec.Struct, frozen=True, array_like=True):
    """A program as its clients see it. `host_name`: its label below `names.ZONE`; "" if others
    would have the same. `address`: its moving address. `nodes`: those with an instance that works.
    `may_overlap`: its instances go on without a quorum."""

    host_name: str = ""
    address: HostText = ""
    ports: dict[str, int] = {}
    nodes: tuple[NodeId, ...] = ()
    may_overlap: bool = False


class RouteView(msgspec.Struct, frozen=True, array_like=True):
    """One route. Its backends listen on this `port` of these `nodes`, or of the program's floating
    `address`. `is_contested`: another program has a route of the same name and path. With a
    `redirect`, it has no backends. `allowed`: the lists of any program that concern its paths."""

    route: Route
    program: ProgramName
    address: HostText
    port: int
    nodes: tuple[NodeId, ...]
    is_stopped: bool = False
    is_contested: bool = False
    redirect: str = ""
    allowed: tuple[AllowList, ...] = ()


class RolloutView(msgspec.Struct, frozen=True, array_like=True):
    """The rollout of one program, as in `Rollout`. `good`: the number of that declaration, or 0.
    `is_gated`: its instance runs, or ran, without address and name."""

    number: UInt
    state: str
    good: UInt = 0
    is_new: bool = False
    is_gated: bool = False
    continuing: tuple[UInt, ...] = ()
    failure: Failure | None = None


class DrainView(msgspec.Struct, frozen=True, array_like=True):
    """A drain that the leader has not confirmed yet, or has undone. `databases`: as in `Drain`."""

    node: NodeId
    databases: tuple[str, ...]
    is_undone: bool


class ImageProblem(msgspec.Struct, frozen=True, array_like=True):
    """Why another host would not run the same image, and what the operator can do."""

    text: str
    next_step: str


class Overview(msgspec.Struct, frozen=True, array_like=True, tag=5):
    """The reply to an `OverviewRequest`. `is_leader`: False if this node does not lead; then the
    rest is empty. `moves`: the plan; None if nobody asked for it, or if an older release leads."""

    is_leader: bool
    is_held: bool = False
    programs: dict[str, Program] = {}
    instances: tuple[InstanceView, ...] = ()
    hosts: tuple[HostView, ...] = ()
    choices: tuple[ChoiceView, ...] = ()
    moves: tuple[Move, ...] | None = None
    data: dict[str, DataView] = {}
    """By program."""
    agents: dict[str, UInt] = {}
    """How many agents each keyed class has."""
    names: dict[str, NamedProgram] | None = None
    """None if nobody asked for them, or if an older release leads."""
    fences: dict[NodeId, Fence] = {}
    """The newest attempt to fence each host."""
    can_fence: bool = True
    """The leader's host has a command for that."""
    is_store_full: bool = False
    rollouts: dict[str, RolloutView] = {}
    """By program."""
    pulling: dict[str, tuple[str, ...]] = {}
    """For each program that waits for its image: the names of the hosts that pull it."""
    leaving: tuple[UInt, ...] = ()
    """The epochs of the instances that have to end on their host."""
    is_complete: bool = True
    """False while a new leader has not heard from each worker."""
    images: dict[str, HostImage] = {}
    """By image: the results of `OverviewRequest.images`, as far as they are there."""
    image_problems: dict[str, ImageProblem] = {}
    """By program."""
    routes: tuple[RouteView, ...] = ()
    ingress: IngressReport = IngressReport()
    leased: tuple[NodeId, ...] = ()
    """For `OverviewRequest.routes`: the nodes that have an open session."""
    leases: tuple[LeaseView, ...] = ()
    pause: StoredRecord[Pause] | None = None
    former_hosts: tuple[NodeId, ...] = ()
    """The hosts that may still run the programs of the former cluster."""
    stamp: Stamp | None = None
    """For `OverviewRequest.receipt`. None if the list has to expire."""
    proxies: Proxies = Proxies()
    are_fronts_up: bool = False
    """For `OverviewRequest.routes`: a front serves, so the issuer may order certificates."""
    jobs: tuple[JobView, ...] = ()
    databases: dict[str, Database] = {}
    heard_former_hosts: tuple[NodeId, ...] = ()
    """Those of `former_hosts` whose worker a keeper has just heard."""
    copies: dict[NodeId, str] = {}
    """By node without a lease: the `admission` of a copied worker that waits for a volume."""
    starting: tuple[str, ...] = ()
    """The names of the hosts whose worker is expected soon (`starting_hosts`)."""
    drains: tuple[DrainView, ...] = ()
    conversion: Conversion | None = None


OVERVIEWS: Final[Decoder[Overview]] = Decoder(Overview)


def with_member_jobs(overview: Overview) -> Overview:
    """Add each member with a schedule as a program, with the name GROUP/MEMBER."""
    jobs = {f"{each.instance.name}/{each.member}": each for each in overview.jobs}
    instances = (replace(each.instance, name=name) for name, each in jobs.items())
    programs = overview.programs | {name: each.program for name, each in jobs.items()}
    return replace(overview, programs=programs, instances=(*overview.instances, *instances))


def program_conditions(overview: Overview, wall: float) -> dict[str, Condition]:
    """The condition of each service that should run."""
    programs = overview.programs
    found: dict[str, list[Condition]] = {
        name: [] for name, each in programs.items() if each.is_wanted and not each.task.once
    }
    for instance in overview.instances:
        if instance.name in found:
            found[instance.name].append(instance.condition(programs[instance.name], wall))
    return {name: program_condition(programs[name], each) for name, each in found.items()}


def job_successes(overview: Overview, names: Mapping[NodeId, str]) -> dict[tuple[str, str], float]:
    """When each job has last succeeded, or 0. The keys are its name, and for a job that runs
    everywhere the name of a host."""
    overview = with_member_jobs(overview)
    found: dict[tuple[str, str], float] = {}
    for instance in overview.instances:
        program = overview.programs.get(instance.name)
        if program is not None and program.task.once:
            key = instance.name, names.get(NodeId(instance.slot), "") if program.everywhere else ""
            found[key] = max(found.get(key, 0.0), last_success(instance.allocation))
    return found


def is_gated(overview: Overview, name: str) -> bool:
    """Whether a program's version is on trial, and its replicas keep the snapshot from before."""
    rollout = overview.rollouts.get(name)
    return rollout is not None and rollout.is_gated


def final_snapshot_note(overview: Overview, instance: InstanceView) -> str:
    """Describe the work on an instance's final snapshot; "" if none is under way."""
    report = overview.data.get(instance.name, DataView()).hosts.get(
        NodeId(instance.allocation.node)
    )
    if report is None or instance.state is None or instance.state.phase is not Phase.STOPPING:
        return ""
    steps = [each.final_step for each in report.replicas]
    if FinalStep.SEND in steps:
        return "sending the final snapshot"
    return "verifying the final snapshot" if FinalStep.VERIFY in steps else ""


def gpus_in_use(overview: Overview) -> Mapping[str, int]:
    """How many GPUs instances hold on each node."""
    return gpus.GpuUsage((each.name, each.allocation) for each in overview.instances).used


def choices_now(overview: Overview, name: str) -> list[Choice]:
    """`Overview.choices` for this program, with a reason for each host without free GPUs."""
    needed = overview.programs[name].task.gpus
    choices = [Choice(c.node, c.name, c.reason, c.score, c.has_capacity) for c in overview.choices]
    if not needed:
        return choices
    used = gpus_in_use(overview)
    free = {host.node: len(host.gpus) - used[host.node] for host in overview.hosts}
    is_queued = any(gpus.is_queued(each.reason) for each in overview.instances if each.name == name)

    def why_not(node: NodeId) -> Reason:
        if free[node] < needed:
            return say(Code.GPUS_BUSY)
        return say(Code.GPUS_RESERVED) if is_queued else ""

    return [replace(each, why_not=each.why_not or why_not(each.node)) for each in choices]


def unfenced(overview: Overview) -> dict[NodeId, list[InstanceView]]:
    """The instances that wait until an unresponsive host is fenced, by its node."""
    waiting: dict[NodeId, list[InstanceView]] = {}
    for instance in overview.instances:
        program = overview.programs.get(instance.name)
        if (
            instance.allocation.unfenced
            and not instance.epoch
            and program is not None
            and program.is_wanted
            and program.fence
        ):
            waiting.setdefault(NodeId(instance.allocation.node), []).append(instance)
    return waiting


def _slow_stop(stored: StoredPrograms, name: str, state: InstanceState | None) -> str:
    """The note of an instance that is stopping, if that may take long; else ""."""
    entry = stored.programs.get(name)
    if entry is None or state is None or state.phase is not Phase.STOPPING:
        return ""
    task = entry.record.task
    if task.stop_within_s <= SLOW_STOP_S:
        return ""
    what = (
        "it takes no calls while its running actions finish" if is_agent(task) else "it is stopping"
    )
    return f"{what}, for up to {task.stop_within_s:.0f} s (--stop-after)"


def _numbered(stored: StoredPrograms) -> list[tuple[str, str]]:
    """The instances of all programs with several. The leader may not have seen the newest yet."""
    programs = ((name, entry.record) for name, entry in stored.programs.items())
    return [
        (name, str(slot))
        for name, program in programs
        if program.replicas > 1 and program.is_wanted
        for slot in range(program.replicas)
    ]


def instances_of(
    stored: StoredPrograms,
    states: Mapping[tuple[str, int], InstanceState],
    notes: Mapping[tuple[str, str], Reason],
    refused: Container[tuple[str, str]],
    duplicates: Container[tuple[str, str]],
    unloadable: Container[tuple[str, str]] = (),
) -> tuple[InstanceView, ...]:
    """All instances that exist, or that wait for a host."""
    views = []
    for name, slot in sorted({*stored.allocations, *notes, *_numbered(stored)}):
        entry = stored.allocations.get((name, slot))
        allocation = entry.record if entry is not None else Allocation()
        revision = entry.revision if entry is not None else 0
        if name not in stored.programs and not allocation.session:
            continue  # it is removed (`Fencing.retained`)
        if allocation.boot == AWAY:
            continue  # its host has no instance now
        state = states.get((allocation.session, revision))
        note = notes.get((name, slot)) or Plain(_slow_stop(stored, name, state))
        views.append(
            InstanceView(
                name=name,
                slot=slot,
                epoch=revision if allocation.session else 0,
                allocation=allocation,
                state=state,
                note=str(note),
                cause=cause_of(note),
                is_refused=(name, slot) in refused,
                is_duplicate=(name, slot) in duplicates,
                is_unloadable=(name, slot) in refused and (name, slot) in unloadable,
            )
        )
    return tuple(views)
