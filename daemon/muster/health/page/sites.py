"""The requests of each route, in small charts with marks for releases and failovers.

These are totals of declared routes. No path, address or Host header of a visitor gets here.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final

import msgspec

from muster.health.page.collect import PageView
from muster.health.page.markup import Html, columns, join, tag
from muster.health.page.widgets import clock, dim, marked, program_link, section
from muster_protocol.control.sites import RouteTraffic, SitesResult, TrafficRow
from muster_protocol.programs import ingress
from muster_protocol.units import format_duration, format_number

MARKS_LISTED: Final = 8
QUIET_NAMED: Final = 6

ENTRANCES: Final = (ingress.NAME, ingress.ADDRESS)


class Mark(msgspec.Struct, frozen=True, order=True):
    """`kind`: release or failover, which is also its class in the style sheet."""

    wall: float
    kind: str
    text: str


def sites(view: PageView, result: SitesResult | None, only: str = "") -> Html:
    """A card for each of the busiest routes, of all programs or `only` of one."""
    rows = view.routes.routes if view.routes is not None else ()
    declared = [row.prefix for row in rows if only in ("", row.program) and not row.redirect]
    known = result.routes if result is not None else []
    shown = [x for x in known if x.history and (x.route in declared or view.routes is None)]
    if result is None or not (shown or declared):
        return join()
    cards = [_card(view, each, result) for each in shown]
    active = [each.route for each in known if each.route in declared]
    quiet = [name for name in declared if name not in active]
    named = ", ".join(quiet[:QUIET_NAMED]) + (", \u2026" if len(quiet) > QUIET_NAMED else "")
    more = len(active) - len(shown)
    title = f"Sites in the last {format_duration(result.last_s)}"
    limit = ""
    if result.known_s < result.last_s:
        title = f"Sites since {clock(view.wall - result.known_s, view.wall)} UTC"
        limit = f"The daemon on {view.status.name} started then. Other hosts may know more."
    return section(
        title,
        tag("div", *cards, class_="sites"),
        dim(f"Routes with fewer requests are not shown: {more}." if more > 0 else ""),
        tag("p", f"No requests: {named}.") if quiet else "",
        dim(limit),
    )


def _card(view: PageView, route: RouteTraffic, result: SitesResult) -> Html:
    last_s = result.last_s
    since = view.wall + result.ahead_s - last_s
    known_since = max(since, view.wall - result.known_s)
    marks = sorted(x for x in _marks(view, route.program) if known_since <= x.wall <= view.wall)
    places = [((each.wall - since) / last_s, each.kind) for each in marks]
    unknown = (known_since - since) / last_s
    minutes = [last_s / len(route.history) / 60] * len(route.history)
    minutes[-1] -= result.ahead_s / 60
    percent = format_number(round(100 * route.errors / max(route.requests, 1), 2))
    errors = marked("warn", f"{route.errors:,} ({percent} %)") if route.errors else "none"
    mean = "" if route.mean_s is None else f"{format_duration(route.mean_s)} on average"

    def chart(title: str, total: str, values: Sequence[float], peak: str) -> Html:
        top = max(values) or 1.0
        svg = columns(
            [value / top for value in values], places, f"{title} of {route.route}", unknown
        )
        words = tag("span", f"{title}: ", tag("b", total))
        return tag("div", tag("p", words, tag("small", peak if any(values) else "")), svg)

    parts = list(zip(route.history, minutes, strict=True))
    requests = [each.requests / length for each, length in parts]
    failed = [each.errors / length for each, length in parts]
    times = [each.mean_s or 0.0 for each in route.history]
    listed = [
        tag("li", tag("b", "\u258e", class_=x.kind), f"{clock(x.wall, view.wall)} {x.text}")
        for x in marks[-MARKS_LISTED:]
    ]
    return tag(
        "div",
        tag("h3", route.route, " ", tag("small", program_link(route.program))),
        tag("p", _last_minute(route.last_minute)) if route.last_minute else "",
        chart(
            "Requests",
            f"{route.requests:,}",
            requests,
            _peak([x.requests for x in route.history], minutes[0]),
        ),
        chart("Errors", errors, failed, _peak([x.errors for x in route.history], minutes[0])),
        chart("Response time", mean, times, f"up to {format_duration(max(times))}"),
        tag("p", tag("small", f"{clock(since, view.wall)} UTC"), tag("small", "now")),
        tag("ul", *listed) if listed else "",
        class_="host site",
    )


def _last_minute(row: TrafficRow) -> str:
    if not row.requests:
        return "No requests in the last minute."
    tone = "warn" if row.errors else "good"
    text = f"Last minute: {row.errors:,} of {row.requests:,} requests have failed"
    if row.abandoned:
        text += f", and the clients of {row.abandoned:,} have left without a response"
    return marked("bad" if 2 * (row.errors + row.abandoned) > row.requests else tone, f"{text}.")


def _peak(counts: Sequence[int], minutes: float) -> str:
    """Unlike its column, this does not extrapolate the unfinished last period."""
    return f"up to {format_number(max(counts) / minutes)} a minute"


def _marks(view: PageView, program: str) -> Iterator[Mark]:
    """Nothing says which databases a site uses, so each new primary is marked."""
    history = view.histories.get(program)
    for each in history.declarations if history is not None else ():
        yield Mark(each.wall, "release", f"release of version {each.number}")
        yield Mark(each.restored_wall, "release", f"rollback to version {each.number}")
    for event in view.events:
        if event.type == "rollout.reverted" and event.subject == program:
            yield Mark(event.wall, "release", event.words)
        is_move = event.type == "program.moved" and event.subject in (program, *ENTRANCES)
        if is_move or event.type == "member.failed":
            yield Mark(event.wall, "failover", event.words)
    for row in view.sites.databases if view.sites is not None else ():
        text = f"{row.node} became the primary of {row.name}"
        yield Mark(row.figures.promoted_wall or 0.0, "failover", text)
