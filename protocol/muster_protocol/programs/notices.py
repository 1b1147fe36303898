"""Predicts for the plan of a release what visitors will notice, and what a failure would undo."""

from __future__ import annotations

from msgspec.structs import replace

from muster_protocol.programs.host_ports import published_ports
from muster_protocol.programs.member_jobs import jobs_of
from muster_protocol.programs.members import changed_members
from muster_protocol.programs.overlap import as_group, migrations_of, starting_first, stopping_first
from muster_protocol.programs.plans import Course, Notice
from muster_protocol.programs.records import Health, Program, Task
from muster_protocol.programs.rollouts import would_overlap
from muster_protocol.programs.rules.overlap import why_no_overlap
from muster_protocol.programs.side_members import side_members


def notice_of(
    before: Program, after: Program, *, restarts: bool, keeps_snapshot: bool, is_gated: bool
) -> Notice | None:
    """None for a program that has neither clients nor a volume. `restarts`: running instances get
    a new version. `is_gated`: the present one is a gated start, which restarts as a whole."""
    task = after.task
    ports = after.routes or after.ports or any(map(published_ports, (task, *task.members)))
    if not (before.is_wanted and after.has_trial and (ports or task.address or task.data)):
        return None
    changed = None if is_gated else changed_members(before, after)
    stopping = _stopping(after, changed or ())
    course: Course = "members" if stopping else "unaffected"
    if not restarts:
        course = "unaffected"
    elif keeps_snapshot:
        course = "snapshot"
    elif changed and would_overlap(before, after):
        course = "overlap"
    elif min(before.replicas, after.replicas) > 1 or (before.everywhere and after.everywhere):
        course = "rolling"
    elif changed is None:
        course = "restart"
    has_pause = course in ("members", "restart", "snapshot")
    return Notice(
        course=course,
        has_pause=has_pause,
        stopping=stopping if course == "members" else (),
        rolls_data_back=course == "snapshot" if task.data and restarts else None,
        could_start_first=_could_start_first(before, after) if has_pause else (),
    )


def _stopping(program: Program, changed: tuple[str, ...]) -> tuple[str, ...]:
    """The replaced members for which clients wait."""
    task = program.task
    if starting_first(task):
        return tuple(stopping_first(task, changed, side_members(program)))
    unnoticed = {*side_members(program), *jobs_of(task), *migrations_of(task)}
    return tuple(name for name in changed if name not in unnoticed)


def _could_start_first(before: Program, after: Program) -> tuple[str, ...]:
    """A database must never get this advice. So it is only for a member that has a route, or that
    runs the image of a migration."""
    if not after.task.members:
        old, new = (_with_option(each, each.task.member_names or ("",)) for each in (before, after))
        is_possible = after.routes and after.task.container and not why_no_overlap(new)
        groups = (replace(as_group("", each), in_place_since=1) for each in (old, new))
        return ("",) if is_possible and would_overlap(*groups) else ()
    images = {x.container.image for x in migrations_of(after.task).values() if x.container}
    routed = {route.member for route in after.routes}
    earlier = {each.name: each for each in before.task.members}
    names = tuple(
        each.name
        for each in after.task.members
        if each.container and not (each.container.starts_first or each.once or each.schedule)
        if each.name in routed or each.container.image in images
        if each != earlier.get(each.name) and each.name not in side_members(after)
    )
    old, new = (_with_option(each, names) for each in (before, after))
    return names if not why_no_overlap(new) and would_overlap(old, new) else ()


def _with_option(program: Program, names: tuple[str, ...]) -> Program:
    """The program as it would be with `start-first` and a health check on these members."""

    def changed(task: Task) -> Task:
        if task.container is None or task.name not in names:
            return task
        container = replace(task.container, starts_first=True)
        return replace(task, container=container, health=Health(from_image=True))

    members = tuple(map(changed, program.task.members))
    return replace(program, task=replace(changed(program.task), members=members))
