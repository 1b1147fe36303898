"""Finds the problems of programs and agents in the leader's view of them. Each has one at most: the
most severe.

Nothing that users asked for stands still unreported. So each instance that should run and does not
is a problem, also if other instances run. For `WAITING_S`, it raises no alert: the only host that
can run it may be starting again. A job that waits for the GPUs of other jobs is no problem, until
its schedule misses a run.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterator, Mapping
from datetime import datetime
from typing import Final
from zoneinfo import ZoneInfo

from msgspec.structs import replace

from muster_protocol.health.cluster_health import most_severe_first
from muster_protocol.health.problems import Problem
from muster_protocol.programs.conditions import Serving, health_note
from muster_protocol.programs.exchange import HostData, MemberPhase, Phase
from muster_protocol.programs.ingress import is_ingress
from muster_protocol.programs.reasons import FAILED_LOADS, LOADS, Code, code_of, detail_of
from muster_protocol.programs.records import DataRules, Fence, Origin, Program
from muster_protocol.programs.removal import deleted_with
from muster_protocol.programs.schedule import Due, next_run, run_due
from muster_protocol.programs.workloads import is_agent
from muster_protocol.scheduler.gpus import is_queued
from muster_protocol.scheduler.instances import CLOCK_SKEW_S, FAILURES_MAX, STABLE_S, has_failed
from muster_protocol.scheduler.kinds import kind_of
from muster_protocol.scheduler.lease_status import former_workers
from muster_protocol.scheduler.overview import (
    DataView,
    InstanceView,
    Overview,
    final_snapshot_note,
    unfenced,
    with_member_jobs,
)
from muster_protocol.scheduler.progress_notes import reworded
from muster_protocol.scheduler.rollout import MIN_HEALTHY_S
from muster_protocol.store.leases import EXPIRY_TIMEOUT_S
from muster_protocol.types import NodeId, Severity
from muster_protocol.units import rounded_duration
from muster_protocol.volumes.start_rules import is_lost, known_losses

FAILURES: Final = 3
"""From so many failures or missed runs on, it is more severe."""

WAITING_S: Final = 120.0

DOWN_S: Final = 5.0
"""A service may wait so long for its volume. An ordinary move takes less."""

OVER_LIMIT: Final = "it is too large: remove files, or convert it with --data-engine btrfs"
"""The reason from the start of a program until its sender has listed the files."""

REBOOT_S: Final = 840.0
"""How long a program whose hosts were stopped raises no alert. The alert for a stopped host comes
after 15 minutes, and includes its programs."""


def problems_of_programs(
    overview: Overview,
    *,
    wall: float,
    failed: Collection[str] = (),
    stopped: Collection[str] = (),
    names: Mapping[NodeId, str] = {},
) -> list[Problem]:
    """The most severe problem of each program that has one, and that of its data. `failed`,
    `stopped`: names of hosts. `names`: of all nodes."""

    def waiting_s(program: Program) -> float:
        away = [name in failed or name in stopped for name in program.on]
        if not away or not all(away):
            return WAITING_S
        return REBOOT_S if any(name in stopped for name in program.on) else 0.0

    if overview.is_held and overview.programs:
        return [_of_hold(overview, names, wall)]
    overview = with_member_jobs(overview)
    by_subject: dict[str, list[Problem]] = {}
    # A lost change is reported as long as the code runs, so it must hide no other problem.
    lost_changes: dict[str, list[Problem]] = {}
    running = {instance.name for instance in overview.instances if instance.epoch}
    for instance in overview.instances:
        program = overview.programs.get(instance.name)
        if program is not None and program.is_wanted:
            problems = by_subject.setdefault(instance.name, [])
            problems += _of_rollout(overview, instance)
            if not _leaves_after_recovery(overview, program, instance):
                problems += _of_failures(program, instance, wall)
            problems += _of_front(program, instance)
            problems += _of_runs(
                program, instance, wall, instance.name in running, waiting_s=waiting_s(program)
            )
            is_minor = instance.state and code_of(instance.state.problem_reason) is Code.LOST_CHANGE
            reports = lost_changes.setdefault(instance.name, []) if is_minor else problems
            reports += _of_report(program, instance, wall)
            problems += _of_notes(program, instance, wall)
            if (view := overview.data.get(instance.name)) is not None:
                if next_step := _how_to_get_data(instance, view, names):
                    problems[:] = [replace(each, next=next_step) for each in problems]
                by_subject[f"data:{instance.name}"] = [
                    *_of_downtime(program, instance, overview, wall),
                    *_of_obstacles(program, instance, view),
                    *_of_idle_image(program, instance, view),
                    *_of_replicas(program, instance, view, names, wall),
                    *_of_lost_changes(program, instance, overview, names),
                    *_of_failover_time(program, instance, overview),
                ]
    by_subject |= _of_fences(overview, names)
    found = (problems or lost_changes.get(subject) for subject, problems in by_subject.items())
    worst = [min(problems, key=most_severe_first) for problems in found if problems]
    return [*_with_parked_turns(worst, overview), *_of_images(overview, wall)]


def _with_parked_turns(problems: list[Problem], overview: Overview) -> Iterator[Problem]:
    """A program's problem names one agent of one shard, so add the parked turns of all."""
    counts = Counter[str]()
    for instance in overview.instances:
        reason = instance.state.problem_reason if instance.state and instance.epoch else ""
        if code_of(reason) is Code.PARKED_TURNS and detail_of(reason).isdecimal():
            counts[f"program:{instance.name}"] += int(detail_of(reason))
    for each in problems:
        count = counts[each.key]
        yield replace(each, text=f"{each.text} (parked turns: {count})") if count else each


def _how_to_get_data(instance: InstanceView, view: DataView, names: Mapping[NodeId, str]) -> str:
    """The next step for a program that waits for its data; "" if it does not."""
    if code_of(view.reason) is Code.AWAITS_SNAPSHOT:  # the newest data have failed
        return f"bring that host back; or deploy, then: muster data use {instance.name} HOST"
    if view.why_not and not instance.epoch and view.hosts:
        # It waits for newer data. This command starts it with the best that are there.
        *_, best = max((each.rank, each.wall, node) for node, each in view.hosts.items())
        return f"muster data use {instance.name} {names.get(best, best[:8])}"
    return ""


def _of_fences(overview: Overview, names: Mapping[NodeId, str]) -> dict[str, list[Problem]]:
    """One problem for each host whose fence has failed, and none for the programs that wait for
    it."""
    by_subject: dict[str, list[Problem]] = {}
    for node, instances in unfenced(overview).items():
        last = overview.fences.get(node)
        if last is not None and last.why and last.session == instances[0].allocation.unfenced:
            by_subject |= {instance.name: [] for instance in instances}
            by_subject[f"fence:{node}"] = [_of_fence(instances, names.get(node, node[:8]), last)]
    return by_subject


def _of_hold(overview: Overview, names: Mapping[NodeId, str], wall: float) -> Problem:
    text = "all programs are on hold"
    next_step = "muster resume"
    if former := [names.get(node, node[:8]) for node in overview.former_hosts]:
        reason, next_step = former_workers(former)
        text += f": {reason}"
    elif any(program.data for program in overview.programs.values()):
        next_step += "; or on new hosts, which need the volumes: muster restore DIR"
    return Problem("programs", "", Severity.ERROR, text, next_step, wall)


def _of_images(overview: Overview, wall: float) -> Iterator[Problem]:
    for name, each in overview.image_problems.items():
        text = f"{name}: {each.text}"
        yield Problem(f"image:{name}", "", Severity.WARNING, text, each.next_step, wall)


def _of_fence(instances: list[InstanceView], name: str, last: Fence) -> Problem:
    """An unresponsive host that could not be fenced, although these instances wait for that."""
    programs = ", ".join(dict.fromkeys(instance.name for instance in instances))
    text = f"{name} may still run {programs}, and could not be fenced: {last.why}"
    next_step = f"switch {name} off, then: muster fence --confirmed {name}"
    since = min(
        instance.allocation.ended.wall if instance.allocation.ended else last.wall
        for instance in instances
    )
    return Problem(f"fence:{name}", "", Severity.ERROR, text, next_step, since)


def _problem(
    instance: InstanceView, severity: Severity, text: str, next_step: str, since: float
) -> Problem:
    return Problem(
        f"program:{instance.name}", "", severity, text, f"{next_step} {instance.name}", since
    )


def _of_rollout(overview: Overview, instance: InstanceView) -> Iterator[Problem]:
    """A new version that has failed, or a first one that does not load, while it is declared. It is
    an error if nothing serves."""
    name = instance.name
    rollout = overview.rollouts.get(name)
    failure = rollout.failure if rollout is not None else None
    if rollout is None or failure is None or rollout.state != "failed":
        return
    if not (rollout.is_new or code_of(failure.reason) in FAILED_LOADS):
        return
    # One that is restarted again and again runs for moments.
    is_served = any(
        _works(overview.programs[name], each, MIN_HEALTHY_S if each.allocation.failures else 0.0)
        for each in overview.instances
        if each.name == name
    )
    text = f"version {rollout.number} of {name} has failed: {failure.why}"
    text += f"; {failure.note}" if failure.note else ""
    has_earlier = rollout.good not in (0, rollout.number)  # after a restart, it is the same one
    next_step = f"muster logs {name}; muster {'rollback' if has_earlier else 'history'}"
    yield _problem(
        instance, Severity.WARNING if is_served else Severity.ERROR, text, next_step, failure.wall
    )


def _of_front(program: Program, instance: InstanceView) -> Iterator[Problem]:
    """Visitors may still be sent to a host whose front has ended, and cannot start again."""
    ended = instance.allocation.ended
    is_stuck = not instance.epoch and (instance.is_refused or instance.allocation.failures > 1)
    if ended is not None and is_stuck and program.everywhere and is_ingress(program.task):
        text = f"a host no longer serves the routes: {instance.note}"
        yield _problem(instance, Severity.ERROR, text, "muster explain", ended.wall)


def _leaves_after_recovery(overview: Overview, program: Program, instance: InstanceView) -> bool:
    """Whether a service is being stopped on purpose, and is not in a crash loop."""
    state = instance.state
    if state is None or program.task.once or instance.epoch not in overview.leaving:
        return False
    return instance.allocation.failures < FAILURES or state.age_s >= STABLE_S


def _of_failures(program: Program, instance: InstanceView, wall: float) -> Iterator[Problem]:
    name = instance.name
    allocation = instance.allocation
    since = allocation.ended.wall if allocation.ended is not None else wall
    failing = f"a shard of {name}" if program.keyed else name
    text = f"{failing} has failed {allocation.failures} times in a row"
    next_step = "muster logs"
    if allocation.has_given_up:
        next_step = f"muster logs {name}; then: muster restart"
        yield _problem(
            instance, Severity.ERROR, f"{text}, and is not started again", next_step, since
        )
    elif allocation.failures >= FAILURES and (
        program.task.once or not _works(program, instance, STABLE_S)
    ):
        is_severe = program.has_schedule or allocation.failures >= FAILURES_MAX
        yield _problem(
            instance, Severity.ERROR if is_severe else Severity.WARNING, text, next_step, since
        )
    elif (
        program.task.health
        and allocation.failures
        and allocation.ended
        and not allocation.ended.was_interrupted
        and not _works(program, instance)
    ):
        # Its third failure may take minutes, and the first that lasts should be reported.
        how = allocation.ended.why or "it ended by itself"
        text = f"{name} does not work after a restart: {how}"
        yield _problem(instance, Severity.WARNING, text, next_step, since)
    elif program.task.once and has_failed(program, allocation):
        text = f"the last run of {name} has failed"
        if not program.has_schedule:
            text = f"the job {name} has failed"
            last = "restart" if deleted_with(program) else f"restart {name}, or rm"
            next_step = f"{next_step} {name}; then: muster {last}"
        yield _problem(instance, Severity.WARNING, text, next_step, since)


def _works(program: Program, instance: InstanceView, for_s: float = 0.0) -> bool:
    """Whether this instance serves, and has run for so long."""
    age_s = instance.state.age_s if instance.state is not None else 0.0
    return isinstance(instance.condition(program), Serving) and age_s >= for_s


def _of_runs(
    program: Program, instance: InstanceView, wall: float, runs_elsewhere: bool, *, waiting_s: float
) -> Iterator[Problem]:
    """An instance that should run and does not, or that still runs when its next run is due."""
    name = instance.name
    allocation = instance.allocation
    run = run_due(program, allocation, wall) if program.cron else None
    if instance.epoch and run is not None:
        yield _of_long_run(program, instance, run)
    elif not instance.epoch and _should_run(program, instance, wall):
        code = code_of(instance.reason)
        if program.task.once and code is Code.GPU_QUEUED and not (run and run.missed):
            return
        since = _waits_since(program, instance, run)
        text = f"{name}: {reworded(instance.reason) or 'it waits for a host'}"
        if run is not None:
            text += f"; it waits since {_time(since, program)}"
        severity = Severity.WARNING if runs_elsewhere else Severity.ERROR
        if 0 <= wall - since < waiting_s and code is not Code.AWAITS_SNAPSHOT:
            severity = Severity.INFO
        has_reason = code in (*LOADS, Code.GPUS_HELD) or is_queued(instance.reason)
        if instance.is_refused or has_reason or severity is not Severity.INFO:
            yield _problem(instance, severity, text, "muster explain", since)


def _of_long_run(program: Program, instance: InstanceView, run: Due) -> Problem:
    name = instance.name
    began = _time(instance.allocation.due_wall, program)
    text = f"{name} has been running since {began}, so its run of {_time(run.planned, program)} "
    text += "waits" if program.waits else "was left out"
    if run.missed and not program.waits:
        text += f", and {run.missed} before"
    severity = Severity.ERROR if run.missed + 1 >= FAILURES else Severity.WARNING
    if program.waits:  # its user has asked for that, but the run may also hang
        severity = Severity.INFO if severity is Severity.WARNING else Severity.WARNING
    next_step = f"muster logs {name}; to end this run: muster stop {name} && muster start"
    return _problem(instance, severity, text, next_step, run.planned)


def _waits_since(program: Program, instance: InstanceView, run: Due | None) -> float:
    allocation = instance.allocation
    if run is None:
        return max(program.declared_wall, allocation.ended.wall if allocation.ended else 0.0)
    last = max(program.declared_wall, allocation.due_wall)
    first_missed = next_run(program.cron, program.zone, after=last, delay_s=program.delay_s)
    return min(run.planned, first_missed)


def _should_run(program: Program, instance: InstanceView, wall: float) -> bool:
    """Whether a free instance is due. The view has no boot ids, so for a job at boot only a refusal
    shows that."""
    if program.at_boot:
        return instance.is_refused
    return not kind_of(program).why_not_now(instance.allocation, wall)


def _of_report(program: Program, instance: InstanceView, wall: float) -> Iterator[Problem]:
    """The problem that the worker reports of a running instance."""
    name = instance.name
    reported = health_note(program, instance.state) if instance.state and instance.epoch else ""
    members = instance.state.members if instance.state and instance.epoch else ()
    for member in members:
        if member.phase is MemberPhase.FAILED:
            path = f"{name}/{member.name}"
            text = f"{path} {member.ending}, and is not started again"
            next_step = f"muster logs {path}; then: muster restart {path}"
            yield Problem(f"program:{name}", "", Severity.WARNING, text, next_step, wall)
    troubled = [each for each in members if each.problem and each.phase is not MemberPhase.FAILED]
    are_new = all(each.phase is MemberPhase.STARTING and not each.failures for each in troubled)
    is_routine = code_of(reported) in (*LOADS, Code.AWAITS_HEALTH, Code.UNHEALTHY)
    if is_routine or (reported and troubled and are_new):  # the worker sees to it
        yield _problem(instance, Severity.INFO, f"{name}: {reported}", "muster logs", wall)
    elif reported and is_agent(program.task):
        next_step = f"muster logs {name}; muster state {'list' if program.keyed else 'show'}"
        yield _problem(instance, Severity.WARNING, f"{name}: {reported}", next_step, wall)
    elif reported:  # a member fails, or another machine has its address
        yield _problem(instance, Severity.ERROR, f"{name}: {reported}", "muster logs", wall)


def _of_notes(program: Program, instance: InstanceView, wall: float) -> Iterator[Problem]:
    """The problem in the leader's note about a running instance, or about a schedule."""
    code = code_of(instance.reason)
    is_routine = code in (Code.NOT_DUE, Code.RUNS_SKIPPED, Code.NEXT_RUN_WAITS)
    if instance.note and not is_routine and (instance.epoch or program.cron):
        severity = Severity.ERROR if instance.is_duplicate else Severity.INFO
        if code is Code.NO_SPARE:
            severity = Severity.WARNING
        text = f"{instance.name}: {reworded(instance.reason)}"
        yield _problem(instance, severity, text, "muster explain", wall)


def _of_downtime(
    program: Program, instance: InstanceView, overview: Overview, wall: float
) -> Iterator[Problem]:
    """A service that is down because of its volume. Beyond the limits, that counts at once."""
    name = instance.name
    view = overview.data[name]
    state = instance.state if instance.epoch else None
    down_s, step = 0.0, ""
    if state is None:
        if (ended := instance.allocation.ended) and code_of(instance.reason) is Code.COPYING:
            down_s, step = wall - ended.wall, instance.note
    elif state.phase is Phase.STARTING:
        local = view.hosts.get(NodeId(instance.allocation.node))
        if local is not None and local.mark.term != instance.epoch:
            down_s, step = state.age_s, "preparing its volume"
    elif state.phase is not Phase.RUNNING:
        down_s = state.down_s
        step = final_snapshot_note(overview, instance) or "waiting for the final snapshot"
    if step and (down_s > DOWN_S or view.is_over_limit) and not program.task.once:
        text = f"{name} is down: {step}"
        yield Problem(f"data:{name}", "", Severity.ERROR, text, f"muster ps {name}", wall - down_s)


def _of_obstacles(program: Program, instance: InstanceView, view: DataView) -> Iterator[Problem]:
    """What the host of a running program knows to stand in the way of its replicas."""
    name = instance.name
    report = view.hosts.get(NodeId(instance.allocation.node))
    if not instance.epoch or instance.state is None or report is None:
        return
    is_wanted = program.data is not None and program.data.copies > 0
    problem = report.problem or (OVER_LIMIT if report.is_over_limit else "")
    for reason, severity, text in (
        (
            problem if is_wanted else "",
            Severity.ERROR,
            f"the volume of {name} is not replicated",
        ),
        (report.outside, Severity.ERROR, f"a part of the data of {name} is not replicated"),
        (report.fault, Severity.ERROR, f"the volume of {name}"),
        (report.warning, Severity.WARNING, f"the volume of {name}"),
    ):
        if reason and instance.state.phase is not Phase.STOPPING:
            since = max((each.wall for each in report.replicas), default=0.0) or report.wall
            yield Problem(
                f"data:{name}", "", severity, f"{text}: {reason}", f"muster data {name}", since
            )


def _of_idle_image(program: Program, instance: InstanceView, view: DataView) -> Iterator[Problem]:
    """The warning about a full image stays between two runs, because it may be why one failed."""
    name = instance.name
    if program.task.data_engine and not instance.epoch:
        for each in view.hosts.values():
            if each.is_original and each.warning:
                text = f"the volume of {name}: {each.warning}"
                next_step = f"muster data {name}"
                yield Problem(f"data:{name}", "", Severity.WARNING, text, next_step, each.wall)


def _of_replicas(
    program: Program,
    instance: InstanceView,
    view: DataView,
    names: Mapping[NodeId, str],
    wall: float,
) -> Iterator[Problem]:
    """A program whose newest data are on its own host only."""
    name = instance.name
    rules = program.data or DataRules()
    home = NodeId(instance.allocation.node)
    if not instance.epoch or instance.state is None or not rules.copies:
        return
    report = view.hosts.get(home, HostData(name))
    walls = [each.wall for each in report.replicas if each.mark.term == instance.epoch]
    since = max(walls, default=wall - instance.state.age_s)
    reason = report.problem or view.why_not
    has_older = any(data.mark.term for node, data in view.hosts.items() if node != home)
    tolerated_s = rules.max_loss_s if has_older or not reason else 0.0
    if wall - since > max(tolerated_s, 3 * rules.every_s):
        text = f"the newest data of {name} are on {names.get(home, home[:8])} only"
        if walls:
            text = f"the newest replica of {name} is {rounded_duration(wall - since)} old"
        is_syncing = any(each.missing_bytes and not each.why_not for each in report.replicas)
        severity = Severity.INFO if is_syncing else Severity.WARNING
        text += f": {reason}" if reason else ""
        yield Problem(f"data:{name}", "", severity, text, f"muster data {name}", since)


def _of_failover_time(
    program: Program, instance: InstanceView, overview: Overview
) -> Iterator[Problem]:
    """A host that is cut off writes until its lease ends, so the failover time counts as loss."""
    name = instance.name
    rules = program.data or DataRules()
    for lease in overview.leases:
        timeout_s = lease.terms.timeout_s
        if lease.session != instance.allocation.session or lease.terms.pause:
            continue
        loss_s = timeout_s + rules.every_s
        if timeout_s > EXPIRY_TIMEOUT_S and rules.copies and 0 < rules.max_loss_s <= loss_s:
            text = (
                f"{name} may not fail over: with a failover time of {timeout_s:g} s, it could lose "
            )
            text += f"{loss_s:g} s of changes, and --max-loss is {rules.max_loss_s:g} s"
            fix = f"raise --max-loss of {name}, or shorten cluster.failover"
            yield Problem(f"data:{name}", "", Severity.WARNING, text, fix, program.declared_wall)


def _of_lost_changes(
    program: Program, instance: InstanceView, overview: Overview, names: Mapping[NodeId, str]
) -> Iterator[Problem]:
    """Changes that only one host has. They stay in their place until a replica replaces them."""
    name = instance.name
    origin = instance.allocation.origin or Origin()
    stranded = list[tuple[float, NodeId, str]]()
    for node, data in overview.data[name].hosts.items():
        stranded += [(each.wall, node, each.path) for each in data.aside if each.wall]
        has_edits = (
            data.edits and data.is_original and instance.epoch and node != instance.allocation.node
        )
        if is_lost(data.mark, origin.lost) or has_edits:
            stranded.append((data.wall, node, program.task.data))
    if stranded and not is_ingress(program.task):  # it orders a lost certificate again
        until, node, path = max(stranded)
        host = names.get(node, node[:8])
        text = f"{host} keeps a copy of {name} with any changes that the other hosts lack, "
        if not _is_known_loss(origin, node, overview.data[name].hosts[node]):
            text = f"{host} keeps older data of {name}, and muster cannot tell whether the volume "
            text += "has all their changes, "
        severity = Severity.WARNING
        if len(stranded) == 1 and (number := _rolled_back_on(overview, name, node, until)):
            text = f"{host} keeps what the failed version {number} of {name} wrote "
            severity = Severity.INFO  # the alert about the rollback has said so
        if (
            until <= origin.imported_wall + CLOCK_SKEW_S
            and not origin.has_loss
            and origin.imported_wall
        ):
            text = f"{host} keeps the data of {name} that an import has replaced, written "
            severity = Severity.INFO
        elif node == origin.node and origin.base < origin.before:
            if until < origin.wall:  # after a power cut, that host knows only when its run began
                until = origin.until
            text += f"from {_local(origin.wall)} "
        text += f"until {_local(until)}: {path}"
        text += f" (one of {len(stranded)}: muster data {name})" if len(stranded) > 1 else ""
        next_step = "fetch what you need from that directory, and delete it"
        if path == program.task.data:
            next_step = (
                "fetch what you need from it; muster keeps it aside before it uses that host"
            )
        yield Problem(f"data:{name}", "", severity, text, next_step, until)


def _is_known_loss(origin: Origin, node: NodeId, data: HostData) -> bool:
    """False if this host's data may be from a time of which the store has no history."""
    known = known_losses(origin.lost)
    has_failed_over = node == origin.node and origin.base < origin.before
    return known == origin.lost or has_failed_over or is_lost(data.mark, known) or data.edits > 0


def _rolled_back_on(overview: Overview, name: str, node: NodeId, wall: float) -> int:
    """The declaration that has just been rolled back, if it ran on this node until `wall`."""
    rollout = overview.rollouts.get(name)
    failure = rollout.failure if rollout is not None else None
    if rollout is None or failure is None or failure.number == rollout.number:
        return 0
    is_its_data = failure.epoch and failure.node == node and wall <= failure.wall + CLOCK_SKEW_S
    return failure.number if is_its_data else 0


def _local(wall: float) -> str:
    return f"{datetime.fromtimestamp(wall):%Y-%m-%d %H:%M:%S}"


def _time(wall: float, program: Program) -> str:
    """A planned time, as the schedule's user writes it."""
    return f"{datetime.fromtimestamp(wall, ZoneInfo(program.zone)):%Y-%m-%d %H:%M}"
