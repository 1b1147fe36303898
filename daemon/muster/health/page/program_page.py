"""The sections of one program's page.

It never shows a command, a variable or a file of the declaration: these may hold passwords, and the
page on loopback needs no token.
"""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from muster.health.page.collect import PageView, ProgramDetails
from muster.health.page.data_tables import databases, queues
from muster.health.page.headline import lost_writes, origin, problems
from muster.health.page.live_view import FIGURES
from muster.health.page.markup import Html, join, tag
from muster.health.page.outages import outage_of, state_words
from muster.health.page.program_tables import (
    TONES,
    figure_cells,
    instance_state,
    kind_of,
    state_cell,
)
from muster.health.page.sections import event_table
from muster.health.page.sites import sites
from muster.health.page.variables import variable_sections
from muster.health.page.widgets import MARKS, NO_LEADER, clock, dim, marked, records, section
from muster_protocol.control.programs import (
    HostDataRow,
    InstanceRow,
    MemberRow,
    ProgramLogItem,
    ProgramRow,
)
from muster_protocol.control.routes import RouteRow, rules_in_words
from muster_protocol.control.visibility import PROGRAM_PROBLEMS
from muster_protocol.health.signs import format_value
from muster_protocol.programs.conditions import Down, Impaired, serves
from muster_protocol.programs.images import containers, pushed_containers
from muster_protocol.programs.options import option_of
from muster_protocol.programs.records import Container, Program
from muster_protocol.types import Severity
from muster_protocol.units import format_duration, format_number

DIGEST_CHARS: Final = len("sha256:") + 12
"""Podman and Docker abbreviate a digest to this length."""

LINE_CHARS_MAX: Final = 1_000
"""Longer lines of output are cut, because a browser fetches the page every few seconds."""


def program_headline(view: PageView, row: ProgramRow) -> tuple[str, str]:
    """The tone and the text."""
    if outage := outage_of(view, row):
        return "bad", f"{row.name} {outage.words}"
    conditions = [each.judged for each in row.copies]
    if row.state == "scheduled" and any(isinstance(c, Down) and c.has_failed for c in conditions):
        return "bad", f"the last run of {row.name} has failed"
    serving = sum(map(serves, conditions))
    if 0 < serving < len(row.copies):
        return "warn", f"{row.name} runs {serving} of {len(row.copies)} instances"
    return TONES.get(row.state, "warn"), f"{row.name} {state_words(row.state)}"


def program_sections(view: PageView, row: ProgramRow, details: ProgramDetails) -> list[Html]:
    events = [
        event
        for event in view.events
        if event.data.get("program") == row.name
        or (event.type.startswith(("program.", "rollout.")) and event.subject == row.name)
    ]
    histories = {row.name: details.history} if details.history is not None else {}
    return [
        _summary(view, row),
        lost_writes(view, row.name),
        sites(replace(view, histories=histories), details.sites, row.name),
        databases(view, row.name),
        queues(view, row.name),
        variable_sections(details.variables, view.wall),
        _routes(view, row),
        _members(row),
        _instances(view, row),
        _volume(view, row),
        _history(view, details),
        event_table(events, view.wall),
        _output(view, row, details),
    ]


def _summary(view: PageView, row: ProgramRow) -> Html:
    tone, title = program_headline(view, row)
    outage = outage_of(view, row)
    facts = {"Kind": kind_of(row), **(_facts(row.program) if row.program is not None else {})}
    keys = [f"{kind}:{row.name}" for kind in PROGRAM_PROBLEMS]
    keys += ["ingress"] if view.routes_of(row.name) else []
    own = [problem for problem in view.status.problems if problem.key in keys]
    if tone == "good" and any(problem.severity is Severity.ERROR for problem in own):
        tone, title = "warn", f"{title}, but has a problem"
    return tag(
        "section",
        tag("h1", f"{MARKS[tone]} {title}"),
        tag("p", outage.reason) if outage else "",
        tag("dl", *(join(tag("dt", key), tag("dd", facts[key])) for key in facts if facts[key])),
        problems(own, is_urgent=tone != "good"),
        origin(view),
        class_=f"verdict {tone}",
    )


def _facts(program: Program) -> dict[str, str]:
    task = program.task
    published = task.container.publish if task.container is not None else ()
    return {
        "Version": str(program.number),
        "Image": _image(task.container),
        "Unit": task.unit,
        "Schedule": program.cron and f"{program.cron} ({program.zone})",
        "Address": ", ".join(task.addresses),
        "Ports": ", ".join(published or map(str, program.ports.values())),
    }


def _image(container: Container | None) -> str:
    if container and container.pushed:
        return join(container.image, dim(f"pushed {container.pushed.id[:12]}"))
    return join(container.image, dim(container.digest[:DIGEST_CHARS])) if container else ""


def _routes(view: PageView, row: ProgramRow) -> Html:
    if row.program is None or not (row.program.routes or row.program.redirects):
        return join()
    if view.routes is None:
        return section("Routes", tag("p", NO_LEADER))
    rows = [
        [
            route.prefix,
            _route_state(route),
            route.member,
            str(route.port or ""),
            ", ".join(f"{backend.node}:{backend.port}" for backend in route.backends),
            clock(route.expires, view.wall) if route.expires else "",
        ]
        for route in view.routes_of(row.name)
    ]
    headings = ["Name", "State", "Member", "Port", "Backends", "Certificate expires (UTC)"]
    rules = (
        tag("p", each) for each in rules_in_words(view.routes_of(row.name), view.routes.proxies)
    )
    return section("Routes", records(headings, rows, "routes"), *rules)


def _route_state(route: RouteRow) -> Html:
    if not route.problem:
        return marked("good", f"redirects to {route.redirect}" if route.redirect else "served")
    return marked("bad" if route.is_down else "warn", route.problem)


def _members(row: ProgramRow) -> Html:
    """The reported state of each member, or only its declaration if no host reports one."""
    if row.program is None or not row.program.task.members:
        return join()
    group = row.program.task
    declared = dict(
        zip(group.member_names, (each.container for each in group.members), strict=True)
    )
    has_several = len(row.copies) > 1
    reported = [(each, member) for each in row.copies for member in each.members]
    rows = [
        _member(member, declared.get(member.name), instance.node if has_several else "")
        for instance, member in reported
    ]
    rows = rows or [
        _member(MemberRow(name=name, state=""), declared[name], "") for name in declared
    ]
    headings = ["Member", "Host", "State", "Image", "Ports", "Restarts", "Cores", "Memory"]
    return section("Members", records(headings, rows, "members"))


def _member(member: MemberRow, declared: Container | None, host: str) -> list[str]:
    state = "impaired" if isinstance(member.judged, Impaired) else member.state
    return [
        member.name,
        host,
        state and state_cell(state, member.problem),
        member.image or _image(declared),
        ", ".join(declared.publish) if declared is not None else "",
        member.state and str(member.restarts),
        format_number(member.cores) if member.cores is not None else "",
        _size(member.memory_bytes),
    ]


def _size(size_bytes: int | None) -> str:
    return format_value(size_bytes, "bytes") if size_bytes else ""


def _instances(view: PageView, row: ProgramRow) -> Html:
    rows = [
        [
            instance.node or "no host",
            instance_state(row, instance),
            format_duration(instance.age_s) if instance.age_s is not None else "",
            *figure_cells([instance]),
            _last_end(instance, view.wall),
        ]
        for instance in row.copies
    ]
    headings = ["Host", "State", "For", *FIGURES, "Last ended (UTC)"]
    return section("Instances", records(headings, rows, "instances"))


def _last_end(instance: InstanceRow, now: float) -> str:
    ended = instance.ended
    if ended is None:
        return ""
    reason = ended.why or ("" if ended.code is None else f"exit code {ended.code}")
    return join(f"{clock(ended.wall, now)} on {ended.node}", dim(reason))


def _volume(view: PageView, row: ProgramRow) -> Html:
    if row.program is None or not row.program.task.data:
        return join()
    volume = view.volume_of(row.name)
    if volume is None:
        return section("Volume", tag("p", NO_LEADER))
    interval = format_duration(volume.rules.every_s)
    how = f"is replicated every {interval}" if volume.rules.copies else "has no replicas"
    warnings = filter(None, (volume.why_not, volume.failure, *volume.warnings))
    newest = max((host.mark for host in volume.hosts), default=None)
    rows = [_replica(host, view.wall, is_newest=host.mark == newest) for host in volume.hosts]
    return section(
        "Volume",
        tag("p", tag("code", ", ".join(volume.directories)), f" {how}."),
        *(tag("p", marked("warn", warning)) for warning in warnings),
        records(["Host", "Has", "Size", "Still to copy", "Problem", "Kept aside"], rows, "volume"),
    )


def _replica(host: HostDataRow, now: float, *, is_newest: bool) -> list[str]:
    age = format_duration(max(0.0, now - host.wall))
    replica = f"a replica, {age} old" if host.wall else "no replica yet"
    original = "the original" if is_newest else "the files of an earlier run"
    return [
        host.node,
        original if host.is_original else replica,
        _size(host.size_bytes),
        _size(host.missing_bytes),
        host.trouble and marked("warn", host.trouble),
        ", ".join(host.aside),
    ]


def _history(view: PageView, details: ProgramDetails) -> Html:
    """The versions, the newest first. Each names the images that the one before it lacks."""
    history = details.history
    if history is None:
        return section("History", tag("p", "Not known."))
    rows = []
    before: set[str] = set()
    for each in history.declarations:
        task = each.program.task
        pushed = {container.image: container for container in pushed_containers(task)}
        images = list(map(_image, (*containers(task).values(), *pushed.values())))
        rows.append(
            [
                f"Version {each.number}{' (current)' if each.number == history.current else ''}",
                clock(each.wall, view.wall) if each.wall else "",
                each.user and f"{each.user} on {each.node}",
                ", ".join(dict.fromkeys(map(option_of, each.changes))),
                join(*(tag("div", image) for image in images if image not in before)),
                each.state and state_cell(each.state, each.why),
            ]
        )
        before = set(images)
    headings = ["Version", "Time (UTC)", "By", "Changed", "New images", "Result"]
    return section("History", records(headings, rows[::-1], "history"))


def _output(view: PageView, row: ProgramRow, details: ProgramDetails) -> Html:
    output = details.output
    if output is None:
        shown = tag("p", "Not known: a host does not answer.")
    elif isinstance(output, str):
        shown = tag("p", output)
    elif not output:
        shown = tag("p", "It has written nothing.")
    else:
        shown = tag("div", *(_line(item, view.wall) for item in output), class_="output")
    return section("Recent output", shown, dim(f"All output: muster logs {row.name}"))


def _line(item: ProgramLogItem, now: float) -> Html:
    text = item.text[:LINE_CHARS_MAX].expandtabs()
    text += "\u2026" if len(item.text) > LINE_CHARS_MAX else ""
    source = tag("span", f"{clock(item.wall, now)} {item.node} ", class_="dim")
    return tag("div", source, tag("i", text) if item.is_note else text)
