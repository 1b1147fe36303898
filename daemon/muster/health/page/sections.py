"""The sections about the cluster: its hosts, their connections, and events."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from muster.health.page.live_view import (
    Gauge,
    LiveView,
    gauges,
    hosts_of,
    is_stale,
    programs_by_host,
    state_of,
)
from muster.health.page.markup import Html, bar, join, plot, tag
from muster.health.page.outages import lost_period
from muster.health.page.widgets import clock, dim, marked, section, table
from muster_protocol.control.health import HostHealth
from muster_protocol.control.methods import EventItem
from muster_protocol.control.topology import LinkRow
from muster_protocol.units import format_duration, format_number

STATES: Final = {
    "alive": ("good", "works"),
    "drained": ("warn", "is drained: it gets no programs"),
    "suspect": ("warn", "does not answer right now"),
    "failed": ("bad", "does not answer"),
    "stopped": ("warn", "was stopped"),
}
"""The tone of a member's state, and what it means."""

EVENTS_SHOWN: Final = 12

MATRIX_MAX: Final = 10
"""The most members in the table of connections. With more, it is too wide to read."""


def hosts(view: LiveView) -> Html:
    """Each host with its state, and how full it is."""
    running = programs_by_host(view)
    cards = [_host(host, running.get(host.name, []), view) for host in hosts_of(view)]
    note = "The red mark on a bar shows where a warning begins."
    return section("Hosts", tag("div", *cards, class_="hosts"), dim(note))


def _host(host: HostHealth, programs: Sequence[str], view: LiveView) -> Html:
    state = state_of(host, view)
    tone, words = STATES.get(state, ("warn", state))
    role = ", leader" if host.role == "leader" else ""
    here = ", this host" if host.name == view.status.name else ""
    parts = [tag("h3", host.name), tag("p", marked(tone, words), role, here)]
    if view.health is None:
        parts.append(dim("Its vital signs are not shown."))
    elif host.age_s is None:
        parts.append(dim("It has reported no vital signs."))
    elif is_stale(host):
        parts.append(dim(f"Values from {format_duration(host.age_s)} ago:"))
    parts += map(_gauge, gauges(host))
    if programs:
        parts.append(dim(f"Runs {', '.join(programs)}"))
    return tag("div", *parts, class_="host old" if is_stale(host) else "host")


def _gauge(gauge: Gauge) -> Html:
    value = _percent(gauge.value)
    shown = tag("span", value) if gauge.tone == "good" else marked(gauge.tone, value)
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
        return section("The last hours", tag("p", "Nothing is known yet."))
    length = max(len(series.values) for series in all_series) * view.history.step_s
    note = "Each plot goes from 0 to 100 %. A warning begins if it stays above the dashed line."
    plots = table(["Host", "CPU", "Memory", "Fullest disk"], rows, "plots")
    return section(f"The last {format_duration(length)}", plots, dim(note))


def _plot(values: Sequence[float | None], gauge: Gauge, host: str) -> Html:
    known = [value for value in values if value is not None]
    ends = dict.fromkeys(_percent(end) for end in (min(known), max(known))) if known else ["?"]
    disk = f"{gauge.name.removeprefix('disk ')}: " if gauge.sign.startswith("disk:") else ""
    svg = plot(values, gauge.limit, f"{gauge.name} of {host}")
    return join(svg, tag("small", disk, " to ".join(ends)))


def links(view: LiveView) -> Html:
    """The connections between members."""
    title = "Who reaches whom"
    result = view.topology
    if result is None:
        return section(title, tag("p", "Not known."))
    broken = [f"{link.one} and {link.other} do not reach each other" for link in result.broken]
    present = [row for row in result.members if row.state != "failed"]
    if failed := [row.name for row in result.members if row.state == "failed"]:
        broken.append(f"no answer from {', '.join(failed)}")
    parts = [tag("p", marked("bad", text)) for text in broken]
    if len(present) > MATRIX_MAX:
        return section(title, *(parts or [tag("p", "All connections work.")]))
    rows = []
    for row in present:
        reached = {link.id: link for link in row.links}
        rows.append([row.name, *(_link(reached.get(o.id), row is o) for o in present)])
    shown = table(["From", *(f"to {row.name}" for row in present)], rows, title)
    return section(title, *parts, shown, dim("Milliseconds until the other host answers."))


def _link(link: LinkRow | None, is_self: bool) -> str:
    if is_self:
        return "-"
    if link is not None and link.is_lost:
        return marked("bad", "no answer")
    if link is None or link.round_trip_ms is None:
        return "?"
    return f"{link.round_trip_ms:.1f}"


def event_table(events: Sequence[EventItem], now: float) -> Html:
    """The newest events, each type of each subject once: a program may fail all the time. A later
    move does not hide one that has lost writes."""
    newest: dict[object, EventItem] = {}
    for event in events:
        newest.setdefault((event.type, event.subject, lost_period(event)), event)
    rows = [[clock(each.wall, now), _event(each)] for each in [*newest.values()][:EVENTS_SHOWN]]
    if not rows:
        return section("Events", tag("p", "None recently."))
    note = "What happened several times is shown once. All events: muster events"
    return section("Events", table(["Time (UTC)", "What happened"], rows, "events"), dim(note))


def _event(event: EventItem) -> Html:
    loss = tag("b", marked("bad", "Lost writes: ")) if lost_period(event) else ""
    return join(loss, event.words, dim(event.cause))
