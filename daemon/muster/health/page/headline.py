"""The top of the page: what is down for users, lost writes, and the verdict on the cluster."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from muster.health.page.collect import PageView
from muster.health.page.live_view import tone_of
from muster.health.page.markup import Html, join, tag
from muster.health.page.outages import outages, recent_losses
from muster.health.page.program_tables import entrances
from muster.health.page.widgets import MARKS, clock, dim, program_link
from muster_protocol.control.methods import SHOWN_MAX, Problem
from muster_protocol.units import format_duration

NAMED_MAX: Final = 3
"""The headline names so many programs, and counts more."""

RECOVERY: Final = "\u2192 once its former host is back, see what that has kept: "


def headline(view: PageView) -> str:
    """A summary of the outages, or the verdict if there are none."""
    down = outages(view)
    if not down:
        return view.status.word
    *others, last = down
    if not others:
        return f"{last} {down[last].words}"
    who = f"{', '.join(others)} and {last}" if len(down) <= NAMED_MAX else f"{len(down)} programs"
    is_partial = any(outage.is_partial for outage in down.values())
    return f"{who} are {'fully or partly ' if is_partial else ''}down"


def top(view: PageView) -> Html:
    down = outages(view)
    if not down:
        return join(_verdict(view, is_headline=True), lost_writes(view))
    items = [
        tag(
            "li",
            program_link(row.name),
            f": {down[row.name].reason}",
            dim(entrances(row)),
        )
        for row in view.rows
        if row.name in down
    ]
    title = tag("h1", f"{MARKS['bad']} {headline(view)}")
    banner = tag("section", title, _shortened(items), class_="verdict bad")
    return join(banner, lost_writes(view), _verdict(view, is_headline=False))


def _shortened(items: Sequence[Html]) -> Html:
    more = dim(f"And {len(items) - SHOWN_MAX} more.") if len(items) > SHOWN_MAX else ""
    return join(tag("ul", *items[:SHOWN_MAX]), more)


def lost_writes(view: PageView, only: str = "") -> Html:
    """The recent losses of all programs, or `only` of one."""
    items = [
        tag(
            "li",
            program_link(name),
            f" lost up to {format_duration(max(0.0, until - since))} of writes, ",
            f"from {clock(since, view.wall)} to {clock(until, view.wall)} UTC.",
            dim(f"It started on {event.data.get('node')} from an older snapshot of its volume."),
            tag("p", RECOVERY, tag("code", f"muster data {name}")),
        )
        for (name, since, until), event in recent_losses(view).items()
        if only in ("", name)
    ]
    title = tag("h2", f"{MARKS['bad']} Writes were lost")
    return tag("section", title, _shortened(items), class_="verdict bad") if items else join()


def _verdict(view: PageView, *, is_headline: bool) -> Html:
    """The verdict, what is wrong, what to do, and which node has answered."""
    status = view.status
    tone = tone_of(status)
    if is_headline:
        parts = [tag("h1", f"{MARKS[tone]} {status.word}")]
    else:
        parts = [tag("h2", f"{MARKS[tone]} The cluster is {status.word}")]
    # "There is nothing to do" would contradict the box beside this one.
    if status.word != "HEALTHY" or (is_headline and not recent_losses(view)):
        parts.append(tag("p", status.meaning))
    parts.append(problems(status.gravest, is_urgent=status.word != "HEALTHY"))
    return tag("section", *parts, origin(view), class_=f"verdict {tone}")


def origin(view: PageView) -> Html:
    """Which node has answered, and when."""
    status = view.status
    leader = f"{status.leader_name} leads" if status.leader_name else "no leader"
    return dim(
        f"Cluster {status.label}, as {status.name} sees it at {clock(view.wall, view.wall)} UTC: "
        f"{status.members_alive} of {status.members_total} hosts answer, {leader}."
    )


def problems(shown: Sequence[Problem], *, is_urgent: bool) -> Html:
    """`is_urgent`: False below a headline that says that all works."""
    if not shown:
        return join()
    title = "What is wrong, and what to do" if is_urgent else "Worth a look"
    return join(tag("h2", title), tag("ol", *map(_problem, shown)))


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
