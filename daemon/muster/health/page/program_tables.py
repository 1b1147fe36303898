"""The overview's tables of programs, and the cells that a program's own page shows, too."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import UTC, datetime
from typing import Final

from muster.health.page.collect import PageView
from muster.health.page.live_view import FIGURES, figures
from muster.health.page.markup import Html, join, tag
from muster.health.page.outages import outages
from muster.health.page.widgets import (
    NO_LEADER,
    clock,
    dim,
    marked,
    program_link,
    records,
    section,
)
from muster_protocol.control.programs import InstanceRow, ProgramRow
from muster_protocol.programs.conditions import Down, serves
from muster_protocol.programs.records import Container
from muster_protocol.programs.workloads import (
    Address,
    Agent,
    Command,
    Group,
    Ingress,
    Unit,
    workload_of,
)
from muster_protocol.units import format_duration

ROUTES_SHOWN: Final = 3
"""The overview shows this many routes of a program. Its own page shows all."""

TONES: Final = {
    **dict.fromkeys(("running", "done", "scheduled", "healthy"), "good"),
    **dict.fromkeys(("failed", "rolled-back"), "bad"),
}
"""The colours of the states of instances, members and versions. All others are a warning."""


def programs(view: PageView) -> Html:
    """Programs and agents, and where they run. Those that do not work come first."""
    title = "Programs and agents" if "agent" in map(kind_of, view.rows) else "Programs"
    if not view.rows:
        return section(title, tag("p", NO_LEADER if view.programs is None else "None."))
    down = outages(view)
    first = {*down, *(row.name for row in view.rows if row.state in ("failed", "waiting"))}
    rows = []
    ordered = sorted(view.rows, key=lambda row: row.name not in first)
    for row in (each for owner in ordered for each in (owner, *owner.jobs)):
        alike: dict[Html, list[InstanceRow]] = {}
        for instance in row.copies:
            alike.setdefault(instance_state(row, instance), []).append(instance)
        version = str(row.program.number) if row.program is not None else ""
        owner, slash, member = row.name.partition("/")
        name = join(program_link(owner), slash, member)
        if row.name in down:
            name = join(name, " ", marked("bad", down[row.name].words))
        for state, instances in alike.items():
            nodes = ", ".join(each.node for each in instances if each.node)
            cores, memory = figure_cells(instances)[-2:]
            last_run = _last_run(instances, view.wall) if kind_of(row) == "job" else ""
            more = [cores, memory, last_run, entrances(row), _replica(row, view)]
            rows.append([name, kind_of(row), version, state, nodes, *more])
    headings = ["Name", "Kind", "Version", "State", "Host", "Cores", "Memory", "Last run (UTC)"]
    return section(title, records([*headings, "Reached at", "Newest replica"], rows, title))


def _last_run(instances: Sequence[InstanceRow], now: float) -> str:
    """The result of a job. Of several instances, a failed one counts."""
    ends = [each.ended for each in instances if each.ended is not None]
    if not ends:
        return "none yet"
    ended = max(ends, key=lambda each: (each.code != 0, each.wall))
    if ended.code == 0 and not ended.was_interrupted:
        return marked("good", f"succeeded {clock(ended.wall, now)}")
    how = "was interrupted" if ended.was_interrupted else "failed"
    reason = ended.why or ("" if ended.code is None else f"exit code {ended.code}")
    return join(marked("warn", f"{how} {clock(ended.wall, now)}"), dim(reason))


def _replica(row: ProgramRow, view: PageView) -> str:
    """Where the newest replica of a program's volume is, and how old."""
    volume = view.volume_of(row.name)
    if volume is None:
        return ""
    replicas = [host for host in volume.hosts if host.wall and not host.is_original]
    if not replicas:
        return marked("warn", "none")
    return f"{replicas[0].node}, {format_duration(max(0.0, view.wall - replicas[0].wall))} old"


def usage(view: PageView) -> Html:
    """The calls of agents, and the restarts of programs that have had any."""
    rows = [
        [program_link(row.name), *figure_cells(placed)[:-2]]
        for row in view.rows
        if (placed := [instance for instance in row.copies if instance.node])
        if any(instance.calls or instance.restarts for instance in placed)
    ]
    shown = records(["Name", *FIGURES[:-2]], rows, "usage")
    return section("Calls and restarts", shown) if rows else join()


def figure_cells(instances: Sequence[InstanceRow]) -> list[str]:
    """The cells below `FIGURES`. One without a value is empty, so that its column can go."""
    return ["" if cell == "-" else cell for cell in figures(instances)]


def entrances(row: ProgramRow) -> str:
    """Where users reach a program."""
    if row.program is None:
        return ""
    names = [route.prefix for route in row.program.routes]
    if len(names) > ROUTES_SHOWN:
        names[ROUTES_SHOWN:] = [f"{len(names) - ROUTES_SHOWN} more"]
    return ", ".join((*names, *row.program.task.addresses))


def kind_of(row: ProgramRow) -> str:
    if row.program is None:
        return "removed"
    match workload_of(row.program.task):
        case Agent():
            return "agent"
        case Group():
            return "group"
        case Address():
            return "address"
        case Command() | Unit() | Container() | Ingress():
            return "job" if row.program.task.once or row.program.has_schedule else "service"


def state_cell(state: str, note: str = "") -> Html:
    return join(marked(TONES.get(state, "warn"), state), dim(note))


def instance_state(row: ProgramRow, instance: InstanceRow) -> Html:
    note = instance.note
    if not note and row.next_wall is not None:
        note = f"next run {datetime.fromtimestamp(row.next_wall, UTC):%Y-%m-%d %H:%M} UTC"
    condition = instance.judged
    if instance.state == "scheduled" and isinstance(condition, Down) and condition.has_failed:
        return join(marked("bad", "last run failed"), dim(note))
    is_impaired = instance.state == "running" and not serves(condition)
    return state_cell(condition.kind if is_impaired else instance.state, note)
