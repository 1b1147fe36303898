"""The sections of the page, the most important one first."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from datetime import UTC, datetime
from typing import Final

from muster.health.page.live_view import (
    FIGURES,
    Gauge,
    LiveView,
    figures,
    gauges,
    hosts_of,
    is_stale,
    programs_by_host,
    state_of,
    tone_of,
)
from muster.health.page.markup import Html, bar, join, plot, tag
from muster_protocol.control.health import HostHealth
from muster_protocol.control.methods import Problem
from muster_protocol.control.programs import InstanceRow, ProgramRow
from muster_protocol.control.topology import LinkRow
from muster_protocol.units import format_duration, format_number

MARKS: Final = {"good": "\u2713", "warn": "!", "bad": "\u2717"}
"""A mark beside each colour, for users who cannot tell the colours apart."""

STATES: Final = {
    "alive": ("good", "works"),
    "drained": ("warn", "is drained: it gets no programs"),
    "suspect": ("warn", "does not answer right now"),
    "failed": ("bad", "does not answer"),
    "stopped": ("warn", "was stopped"),
}
"""The tone of a member's state, and what it means."""

PROGRAM_TONES: Final = {"running": "good", "done": "good", "scheduled": "good", "failed": "bad"}
DOWN: Final = ("failed", "waiting")

MATRIX_MAX: Final = 10
"""The most members in the table of connections. With more, it is too wide to read."""


def _section(title: str, *inside: str) -> Html:
    return tag("section", tag("h2", title), *inside)


def _marked(tone: str, text: str) -> Html:
    return tag("span", f"{MARKS[tone]} {text}", class_=tone)


def _dim(text: str) -> Html:
    return tag("p", text, class_="dim")


def _table(headings: Sequence[str], rows: Iterable[Sequence[str]], name: str) -> Html:
    """A table. The first cell of each row is its heading."""
    head = tag("tr", *(tag("th", heading, scope="col") for heading in headings))
    body = [
        tag("tr", tag("th", row[0], scope="row"), *(tag("td", cell) for cell in row[1:]))
        for row in rows
    ]
    table = tag("table", tag("thead", head), tag("tbody", *body))
    return tag("div", table, class_="scroll", tabindex=0, role="region", aria_label=name)


def _clock(wall: float, now: float) -> str:
    """The time of day, with the date if that is not today's."""
    then = datetime.fromtimestamp(wall, UTC)
    is_today = then.date() == datetime.fromtimestamp(now, UTC).date()
    return f"{then:%H:%M:%S}" if is_today else f"{then:%Y-%m-%d %H:%M}"


def verdict(view: LiveView) -> Html:
    """The verdict, what is wrong, what to do, and which node has answered."""
    status = view.status
    tone = tone_of(view.status)
    leader = f"{status.leader_name} leads" if status.leader_name else "no leader"
    now = _clock(view.wall, view.wall)
    facts = (
        f"Cluster {status.label}, as {status.name} sees it at {now} UTC: "
        f"{status.members_alive} of {status.members_total} hosts answer, {leader}."
    )
    parts = [tag("h1", f"{MARKS[tone]} {status.word}"), tag("p", status.meaning)]
    if status.problems:
        parts.append(tag("h2", "What is wrong, and what to do"))
        parts.append(tag("ol", *map(_problem, status.gravest)))
    return tag("section", *parts, _dim(facts), class_=f"verdict {tone}")


def _problem(problem: Problem) -> Html:
    words, command = split_step(problem.next)
    then = tag("p", "\u2192 ", words, tag("code", command) if command else "")
    return tag("li", tag("b", problem.what), then if problem.next else "")


def split_step(text: str) -> tuple[str, str]:
    """Split the next step into words and a command: "see which, on web2: systemctl --failed".
    Either may be empty."""
    words, colon, command = text.rpartition(": ")
    if colon or command.startswith("muster "):
        return words + colon, command
    return command, ""


def hosts(view: LiveView) -> Html:
    """Each host with its state, and how full it is."""
    running = programs_by_host(view)
    cards = [_host(host, running.get(host.name, []), view) for host in hosts_of(view)]
    note = "The red mark on a bar shows where a warning begins."
    return _section("Hosts", tag("div", *cards, class_="hosts"), _dim(note))


def _host(host: HostHealth, programs: Sequence[str], view: LiveView) -> Html:
    state = state_of(host, view)
    tone, words = STATES.get(state, ("warn", state))
    role = ", leader" if host.role == "leader" else ""
    here = ", this host" if host.name == view.status.name else ""
    parts = [tag("h3", host.name), tag("p", _marked(tone, words), role, here)]
    if view.health is None:
        parts.append(_dim("Its vital signs are not shown."))
    elif host.age_s is None:
        parts.append(_dim("It has reported no vital signs."))
    elif is_stale(host):
        parts.append(_dim(f"Values from {format_duration(host.age_s)} ago:"))
    parts += map(_gauge, gauges(host))
    if programs:
        parts.append(_dim(f"Runs {', '.join(programs)}"))
    return tag("div", *parts, class_="host old" if is_stale(host) else "host")


def _gauge(gauge: Gauge) -> Html:
    value = _percent(gauge.value)
    shown = tag("span", value) if gauge.tone == "good" else _marked(gauge.tone, value)
    svg = bar(gauge.value, gauge.limit, gauge.tone)
    return tag("div", tag("span", gauge.name), svg, shown, class_="gauge")


def _percent(fraction: float) -> str:
    return f"{format_number(round(fraction * 100))} %"


def past(view: LiveView) -> Html:
    """Small plots of the last hours, a row for each host."""
    all_series = view.history.series if view.history is not None else []
    values = {(series.host, series.sign): series.values for series in all_series}
    rows = []
    for host in hosts_of(view):
        shown = {
            gauge.sign.partition(":")[0]: _plot(values[host.name, gauge.sign], gauge, host.name)
            for gauge in gauges(host)
            if (host.name, gauge.sign) in values
        }
        if shown:
            rows.append([host.name, *(shown.get(kind, "") for kind in ("cpu", "memory", "disk"))])
    if view.history is None or not rows:
        return _section("The last hours", tag("p", "Nothing is known yet."))
    length = max(len(series.values) for series in all_series) * view.history.step_s
    note = "Each plot goes from 0 to 100 %. A warning begins if it stays above the dashed line."
    table = _table(["Host", "CPU", "Memory", "Fullest disk"], rows, "plots")
    return _section(f"The last {format_duration(length)}", table, _dim(note))


def _plot(values: Sequence[float | None], gauge: Gauge, host: str) -> Html:
    known = [value for value in values if value is not None]
    ends = dict.fromkeys(_percent(end) for end in (min(known), max(known))) if known else ["?"]
    disk = f"{gauge.name.removeprefix('disk ')}: " if gauge.sign.startswith("disk:") else ""
    svg = plot(values, gauge.limit, f"{gauge.name} of {host}")
    return join(svg, tag("small", disk, " to ".join(ends)))


def programs(view: LiveView) -> Html:
    """Programs and agents, and where they run. Those that do not work come first."""
    title = "Programs and agents"
    result = view.programs
    if result is None:
        return _section(title, tag("p", "Not known: no leader answers."))
    if not result.programs:
        return _section(title, tag("p", "None."))
    rows = []
    for row in sorted(result.programs, key=lambda row: row.state not in DOWN):
        alike: dict[tuple[str, str], list[str]] = {}
        for instance in row.copies:
            alike.setdefault((instance.state, _note(row, instance)), []).append(instance.node)
        for (state, note), nodes in alike.items():
            shown = _marked(PROGRAM_TONES.get(state, "warn"), state)
            where = ", ".join(filter(None, nodes)) or "-"
            cell = join(shown, _dim(note) if note else "")
            address = row.program.task.address if row.program is not None else ""
            rows.append([row.name, _kind(row), cell, where, address or "-", _replica(row, view)])
    headings = ["Name", "Kind", "State", "Host", "Address", "Newest replica"]
    return _section(title, _table(headings, rows, title))


def _replica(row: ProgramRow, view: LiveView) -> str:
    """Where the newest replica of a program's volume is, and how old."""
    volumes = view.data.programs if view.data is not None else ()
    volume = next((candidate for candidate in volumes if candidate.name == row.name), None)
    if volume is None:
        return "-"
    replicas = [host for host in volume.hosts if host.wall and not host.is_original]
    if not replicas:
        return _marked("warn", "none")
    return f"{replicas[0].node}, {format_duration(max(0.0, view.wall - replicas[0].wall))} old"


def speed(view: LiveView) -> Html:
    """How programs and agents work."""
    title = "Their calls, restarts and resources"
    program_rows = view.programs.programs if view.programs is not None else ()
    instances = {
        row.name: [instance for instance in row.copies if instance.node] for row in program_rows
    }
    rows = [[name, *figures(running)] for name, running in instances.items() if running]
    return _section(title, _table(["Name", *FIGURES], rows, title)) if rows else join()


def _kind(row: ProgramRow) -> str:
    if row.program is None:
        return "removed"
    task = row.program.task
    if task.agent or task.members:
        return "agent" if task.agent else "group"
    if task.unit:
        return "service"
    return "job" if task.once or row.program.cron else "program"


def _note(row: ProgramRow, instance: InstanceRow) -> str:
    if instance.note or row.next_wall is None:
        return instance.note
    return f"next run {datetime.fromtimestamp(row.next_wall, UTC):%Y-%m-%d %H:%M} UTC"


def links(view: LiveView) -> Html:
    """The connections between members."""
    title = "Who reaches whom"
    result = view.topology
    if result is None:
        return _section(title, tag("p", "Not known."))
    broken = [f"{link.one} and {link.other} do not reach each other" for link in result.broken]
    present = [row for row in result.members if row.state != "failed"]
    if failed := [row.name for row in result.members if row.state == "failed"]:
        broken.append(f"no answer from {', '.join(failed)}")
    parts = [tag("p", _marked("bad", text)) for text in broken]
    if len(present) > MATRIX_MAX:
        return _section(title, *(parts or [tag("p", "All connections work.")]))
    rows = []
    for row in present:
        reached = {link.id: link for link in row.links}
        rows.append([row.name, *(_link(reached.get(o.id), row is o) for o in present)])
    table = _table(["From", *(f"to {row.name}" for row in present)], rows, title)
    return _section(title, *parts, table, _dim("Milliseconds until the other host answers."))


def _link(link: LinkRow | None, is_self: bool) -> str:
    if is_self:
        return "-"
    if link is not None and link.is_lost:
        return _marked("bad", "no answer")
    if link is None or link.round_trip_ms is None:
        return "?"
    return f"{link.round_trip_ms:.1f}"


def events(view: LiveView) -> Html:
    """The last events, the newest first."""
    rows = [
        [
            _clock(event.wall, view.wall),
            join(event.words, _dim(event.cause) if event.cause else ""),
        ]
        for event in sorted(view.events, key=lambda event: -event.number)
    ]
    if not rows:
        return _section("Events", tag("p", "None."))
    note = "What happened several times is shown once. All events: muster events"
    return _section("Events", _table(["Time (UTC)", "What happened"], rows, "events"), _dim(note))


SECTIONS: Final[Sequence[Callable[[LiveView], Html]]] = (
    verdict, hosts, programs, speed, events, links, past,
)  # fmt: skip
