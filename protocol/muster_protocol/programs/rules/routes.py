"""The rules for the routes of one program."""

from __future__ import annotations

import re
from typing import Final

from muster_protocol.programs.records import Program, Route, Task
from muster_protocol.programs.routes import targets_of
from muster_protocol.programs.rules.broken import broken_if, first_broken, first_reason, repeated

LABEL: Final = r"[a-z0-9](?:[a-z0-9-]{0,61}[a-z0-9])?"
NAME_CHARACTERS_MAX: Final = 253


def why_no_host_name(name: str) -> str:
    """Only such a name may enter the configurations of Caddy and HAProxy."""
    is_valid = len(name) <= NAME_CHARACTERS_MAX and re.fullmatch(rf"({LABEL}\.)*{LABEL}", name)
    advice = first_broken(
        (not name.isascii(), "write it in Punycode, as in xn--bcher-kva.example"),
        ("*" in name, "list each name, without a wildcard"),
        (not is_valid, "write one such as shop.example.org"),
        (name.rpartition(".")[2].isdigit(), "an IP address cannot be routed"),
    )
    return advice and f"{name!r} is no host name: {advice}"


def why_no_routes(program: Program) -> str:
    """Why the routes of a program can never work."""
    twice = repeated(route.name for route in program.routes)
    reasons = (_why_no_route(program.task, route) for route in program.routes)
    return first_reason(reasons) or (twice and f"{twice} has two routes: keep one")


def _why_no_route(task: Task, route: Route) -> str:
    target = targets_of(task).get(route.member)
    if target is None and route.member:
        return f"the route {route.name!r} names {route.member!r}, which is no member"
    if target is None:
        return "the whole group has no `route`: write that for the member that listens"
    container = target.container
    return first_broken(
        broken_if(why_no_host_name(route.name)),
        (
            target.once or target.where or target.agent or target.is_mount,
            "only a service, a container or a member that keeps running has a `route`",
        ),
        (
            container and not container.has_own_ports and container.network != "host",
            "the ingress cannot reach a container in this `network`: leave that out",
        ),
    )
