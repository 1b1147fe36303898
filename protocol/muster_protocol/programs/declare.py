"""A user's declaration of a program, before it is stored.

A program that can never work is refused here, with one line (`rules`). Each host checks by itself
whether it has the user, the executable and the mounts (`exchange.Fit`).
"""

from __future__ import annotations

import posixpath
from collections.abc import Mapping
from typing import Final

from msgspec.structs import replace

from muster_protocol.errors import UsageError
from muster_protocol.programs import ingress
from muster_protocol.programs.host_ports import floating_ips
from muster_protocol.programs.member_jobs import last_started
from muster_protocol.programs.members import has_same_migrations
from muster_protocol.programs.options import ROWS
from muster_protocol.programs.overlap import as_group
from muster_protocol.programs.postgres.declaration import check_database
from muster_protocol.programs.postgres.proxies import check_proxy
from muster_protocol.programs.records import START_GRACE_S, DataRules, Program, Task, record_bytes
from muster_protocol.programs.removal import removal_warning
from muster_protocol.programs.routes import routed_ports
from muster_protocol.programs.rules.containers import normalized
from muster_protocol.programs.rules.paths import CONTROL_CHARACTER, mounts_of, overlap
from muster_protocol.programs.rules.programs import DECLARATION_BYTES_MAX, why_never
from muster_protocol.programs.rules.storage import check_change
from muster_protocol.programs.rules.stricter import check_no_new_fault
from muster_protocol.programs.rules.tasks import ENGINE, LEAVES_CONTAINER, starts_container
from muster_protocol.programs.schedule import delay_of, next_run
from muster_protocol.programs.slots import with_counts

__all__ = [
    "DECLARATION_BYTES_MAX",
    "ENGINE",
    "LEAVES_CONTAINER",
    "NICKNAMES",
    "changed",
    "changes",
    "check_no_overlap",
    "completed",
    "created",
    "held",
    "mounts_of",
    "overlap",
    "restarted",
    "started",
    "starts_container",
    "with_choice",
]

NICKNAMES: Final = {
    "@hourly": "0 * * * *",
    "@daily": "0 0 * * *",
    "@midnight": "0 0 * * *",
    "@weekly": "0 0 * * 0",
    "@monthly": "0 0 1 * *",
    "@yearly": "0 0 1 1 *",
    "@annually": "0 0 1 1 *",
}
"""The nicknames of crontab(5)."""


def completed(program: Program, *, name: str, files: tuple[str, ...], size: int) -> Program:
    """The program as it is stored. `files`: the names of its secret files. `size`: their bytes.

    Errors: UsageError if it can never work.
    """
    task = program.task
    listed = list(task.members)
    last = last_started(task)
    if listed and task.health and not listed[last].health:  # the group works if its last one does
        listed[last] = replace(listed[last], health=task.health)
    members = tuple(_completed_member(_completed_task(each, program), name) for each in listed)
    task = _completed_task(task, program)
    needs_lease = task.agent is not None or ingress.is_ingress(task)
    program = replace(
        program,
        is_wanted=True,
        in_place_since=0,
        member_restarts={},
        secret_origins={},
        name_rank=0,
        is_returned=False,
        everywhere=program.everywhere or program.at_boot,
        task=replace(
            task,
            secrets=files,
            members=members,
            may=tuple(dict.fromkeys(task.may)),
            health=None if members else task.health,
            once=task.once or bool(program.cron) or program.at_boot,
            may_overlap=task.may_overlap or (program.everywhere and not needs_lease),
            data=posixpath.normpath(task.data) if task.data else "",
            more_data=tuple(map(posixpath.normpath, task.more_data)),
        ),
        data=program.data or (DataRules() if task.data else None),
        cron=NICKNAMES.get(program.cron, program.cron),
        zone=(program.zone or "UTC") if program.cron else "",
    )
    program = with_counts(program)
    if reason := why_never(program, size + len(record_bytes(program))):
        raise UsageError(_one_line(reason))
    if (group := as_group(name, program)) is not program:
        return completed(group, name=name, files=files, size=size)
    check_database(name, program)
    check_proxy(name, program)
    ingress.check_declaration(name, program)
    if program.delay_s:
        program = replace(program, delay_s=delay_of(name, program.delay_s))
    if program.cron:
        next_run(program.cron, program.zone, after=0.0)
    return program


def _completed_task(task: Task, program: Program) -> Task:
    """What the program's own task and its members have in common. A health check with the default
    start period would end a slow start before the program's deadline."""
    health = task.health
    if health is not None and health.start_period_s == START_GRACE_S < program.healthy_within_s:
        health = replace(health, start_period_s=program.healthy_within_s)
    container = normalized(task.container) if task.container is not None else None
    task = replace(task, restarts_alone=task.restarts_alone or bool(task.restart))
    return replace(task, unit=_full_name(task.unit), container=container, health=health)


def _completed_member(member: Task, group: str) -> Task:
    if (schedule := member.schedule) is not None:
        schedule = replace(
            schedule,
            cron=NICKNAMES.get(schedule.cron, schedule.cron),
            zone=schedule.zone or "UTC",
            delay_s=delay_of(f"{group}/{member.name}", schedule.delay_s),
        )
    return replace(member, once=member.once or member.is_migration, schedule=schedule)


def _one_line(reason: str) -> str:
    """A reason may quote what the user has written."""
    return CONTROL_CHARACTER.sub(lambda found: repr(found[0])[1:-1], reason)


def _full_name(unit: str) -> str:
    """A unit's name with its type, as systemctl completes it."""
    return f"{unit}.service" if unit and "." not in unit else unit


def created(program: Program, *, revision: int, wall: float) -> Program:
    """The record of a new program. `revision`: the store's. The versions count from there, because
    instances of a removed program with the same name may still run. Errors: UsageError."""
    check_no_new_fault(program)
    return replace(program, version=revision + 1, declared_wall=wall)


def with_choice(wanted: Program, before: Program | None, *, has_data: bool, wall: float) -> Program:
    """With the time at which the user has chosen a host's volume. A declaration does that for
    the first start only: somebody may repeat it when that host has old data. `has_data`: the
    program has run with its volume. Errors: UsageError if it would lose that."""
    current = before.task.volume if before is not None and has_data else ()
    if wanted.task.volume[: len(current)] != current:
        options = " ".join(f"--data {directory}" for directory in current)
        order = " before any other directory" if wanted.task.volume else ""
        raise UsageError(
            f"its data are in {', '.join(current)}: repeat {options}{order}, or remove the "
            f"program first{removal_warning(before)}"
        )
    if before is not None and has_data:
        check_change(wanted, before)
    if wanted.task.data_engine == "files":
        wanted = replace(wanted, task=replace(wanted.task, data_engine=""))
    rules = wanted.data
    former = before.data if before is not None else None
    if rules is not None and former is not None and (has_data or rules.use in ("", former.use)):
        rules = replace(rules, use=former.use, use_wall=former.use_wall)
    elif rules is not None:
        rules = replace(rules, use_wall=wall if rules.use else 0.0)
    return replace(wanted, data=rules)


def check_no_overlap(name: str, programs: Mapping[str, Program], before: Program | None) -> None:
    """Check that no other program manages its unit on the same hosts, or has data in its directory,
    above or below. `before`: this one as it is, whose unit it may keep. Errors: UsageError."""
    task = programs[name].task
    on = frozenset(programs[name].on)
    new = _units(task) - (_units(before.task) if before is not None else set())
    for other, program in programs.items():
        if other == name:
            continue
        other_task = program.task
        is_elsewhere = on and program.on and on.isdisjoint(program.on)
        if (same := new & _units(other_task)) and not is_elsewhere:
            raise UsageError(f"{min(same)} is already managed by {other}")
        for directory in other_task.volume:
            if any(overlap(directory, each) for each in task.volume):
                raise UsageError(f"{other} has its data in {directory}: name another directory")


def exclusive_claims(program: Program) -> tuple[str, ...]:
    """The addresses and the units of a program, as far as only one host may have them at a time."""
    task = program.task
    addresses = floating_ips(task)
    is_single = program.replicas == 1 and not program.everywhere
    return (*addresses, *sorted(_units(task) if is_single and (task.unit or task.members) else ()))


def _units(task: Task) -> set[str]:
    return set(map(_full_name, task.units))


def changed(
    before: Program,
    wanted: Program,
    *,
    has_new_files: bool,
    restart: bool,
    may_go_on: bool = True,
    by_member: bool = False,
    wall: float,
) -> Program:
    """The record that replaces `before`. Its version grows if the instances have to start again. A
    schedule counts from now if it is new, or gets more hosts, and so does a service that starts
    again. `may_go_on`: instances may get a new health check while they run. `by_member`: a group
    may replace only some members. Errors: UsageError if its agents would not find their states, or
    if a new declaration has a new fault."""
    if wanted.number == before.number:  # a rollback brings the number of its earlier version
        check_no_new_fault(wanted, before=before)
    _check_agents_keep_states(before, wanted)
    is_alike = before.is_wanted and not (restart or has_new_files)
    is_alike &= routed_ports(wanted) == routed_ports(before)
    must_restart = wanted.task != before.task or not is_alike
    is_alike &= may_go_on and not wanted.task.once
    is_alike &= replace(wanted.task, health=before.task.health) == before.task
    is_alike &= not (must_restart and wanted.task.health and wanted.task.health.from_image)
    in_place_since = before.in_place_since or (before.version if must_restart else 0)
    by_member &= before.is_wanted and not restart
    by_member &= all(each.task.members for each in (before, wanted))
    has_schedule = before.is_wanted and _times(wanted) == _times(before)
    goes_on = has_schedule and (wanted.has_schedule or not must_restart)
    alike_since = before.alike_since
    if must_restart and not alike_since:
        alike_since = before.version
    return replace(
        wanted,
        version=before.version + 1 if must_restart else before.version,
        alike_since=alike_since if is_alike else 0,
        in_place_since=in_place_since if by_member else 0,
        member_restarts=before.member_restarts,
        is_returned=before.is_returned and has_same_migrations(before, wanted),
        is_paused=before.is_paused and wanted.has_schedule,
        declared_wall=before.declared_wall if goes_on else wall,
        asked_wall=before.asked_wall if wanted.everywhere == before.everywhere else 0.0,
    )


def _check_agents_keep_states(before: Program, wanted: Program) -> None:
    """States are stored by slot, and `keyed` and `everywhere` decide what the slots are."""
    both = before, wanted
    are_agents = all(program.task.agent is not None for program in both)
    if are_agents and len({(program.keyed, program.everywhere) for program in both}) > 1:
        raise UsageError(
            "with other keys or with `everywhere`, its agents would not find their states: run it "
            f"under another name, or remove it first{removal_warning(before)}"
        )


def _times(program: Program) -> tuple[object, ...]:
    return program.cron, program.zone, program.delay_s, program.at_boot, program.everywhere


def renamed(program: Program, new_names: Mapping[str, str]) -> Program:
    """The program with the new names of its hosts."""
    on = tuple(new_names.get(host, host) for host in program.on)
    prefer = tuple(new_names.get(host, host) for host in program.prefer)
    return replace(program, on=on, prefer=prefer)


def held(program: Program, *, is_held: bool, wall: float) -> Program:
    """The record after `muster hold` and `muster resume`. No run was missed meanwhile. Errors:
    UsageError if it has no schedule."""
    if not program.has_schedule:
        why = "hold: muster stop ends it" if is_held else "resume: muster start starts it"
        raise UsageError(f"it has no schedule to {why}")
    if program.is_paused is is_held:
        return program
    return replace(program, is_paused=is_held, declared_wall=wall)


def started(program: Program, *, is_running: bool, wall: float) -> Program:
    """The record after `muster start`. A program with a schedule runs now, besides its planned
    runs."""
    if program.has_schedule:
        program = replace(program, asked_wall=wall)
    if program.is_wanted and (program.has_schedule or is_running):
        return program  # no instance has to start again
    version = program.version + 1
    return replace(
        program,
        is_wanted=True,
        version=version,
        declared_wall=wall,
        alike_since=0,
        in_place_since=0,
    )


def restarted(program: Program, *, wall: float, is_running: bool = False) -> Program:
    """The record after a restart. It is like `started`, but a held schedule gets no extra run."""
    after = started(program, is_running=is_running, wall=wall)
    return replace(after, asked_wall=program.asked_wall) if program.is_paused else after


def changes(before: Program, after: Program) -> list[str]:
    """The names of the fields that a user has changed."""
    skipped = {"task", *(option.field for option in ROWS if not option.key)}
    pairs = ((before, after), (before.task, after.task))
    fields = [
        "data" if name == "more_data" else name
        for old, new in pairs
        for name in old.__struct_fields__
        if name not in skipped and getattr(old, name) != getattr(new, name)
    ]
    return list(dict.fromkeys(fields))  # a program and its task have `data`
