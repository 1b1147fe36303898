"""The rules for the routes of one program."""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Iterator
from typing import Final

from muster_protocol.programs.records import Program, Route, Task
from muster_protocol.programs.routes import (
    covers,
    is_wildcard,
    prefixes_of,
    targets_of,
    wildcard_for,
)
from muster_protocol.programs.rules.broken import broken_if, first_broken, first_reason, repeated

LABEL: Final = r"[a-z0-9](?:[a-z0-9-]{0,61}[a-z0-9])?"
NAME_CHARACTERS_MAX: Final = 253
PATH_CHARACTERS_MAX: Final = 200
SEGMENT: Final = r"(?!\.\.)[A-Za-z0-9._~@+-]*[A-Za-z0-9_~@+-]"
"""These characters mean nothing to HAProxy's maps, and need no escape in a URL."""


def why_no_host_name(name: str) -> str:
    """Only such a name may enter the configurations of Caddy and HAProxy."""
    is_valid = len(name) <= NAME_CHARACTERS_MAX and re.fullmatch(rf"({LABEL}\.)*{LABEL}", name)
    advice = first_broken(
        (not name.isascii(), "write it in Punycode, as in xn--bcher-kva.example"),
        (
            "*" in name,
            "a wildcard begins a routed name, as in *.example.org, and fits nowhere else",
        ),
        (not is_valid, "write one such as shop.example.org"),
        (name.rpartition(".")[2].isdigit(), "an IP address cannot be routed"),
    )
    return advice and f"{name!r} is no host name: {advice}"


def _why_no_routed_name(name: str) -> str:
    """Clients accept no certificate for a wildcard below a single label."""
    if not is_wildcard(name):
        return why_no_host_name(name)
    if "." not in name[2:]:
        return f"{name!r} is no host name: two labels follow a wildcard, as in *.example.org"
    return why_no_host_name(f"x{name[1:]}").replace("x.", "*.", 1)


def why_no_network(text: str) -> str:
    """Why a text is neither an IP address nor a network; "" if it is one."""
    try:
        interface = ipaddress.ip_interface(text.replace("%", " "))  # a zone may be any text
    except ValueError:
        return f"{text!r} is no network such as 192.0.2.0/24 or 2001:db8::/32"
    if interface.ip != interface.network.network_address:
        return f"{text} is ambiguous: write {interface.network}, or {interface.ip} for one host"
    return ""


def why_no_routes(program: Program) -> str:
    """Why the routes, redirects and networks of a program can never work."""
    return first_reason(_reasons(program))


def _reasons(program: Program) -> Iterator[str]:
    """Each check relies on those before it."""
    prefixes = prefixes_of(program)
    yield from (_why_no_route(program.task, route) for route in program.routes)
    for name, target in program.redirects.items():
        yield "only a whole host name can be redirected" if "/" in name else ""
        yield _why_no_routed_name(name)
        yield _why_no_target(target)
    if twice := repeated(prefixes):
        yield f"{twice} has two routes: keep one"
    for prefix, networks in program.allow_from.items():
        name, slash, path = prefix.partition("/")
        yield _why_no_routed_name(name) or _why_no_path(slash + path)
        yield _why_not_routed(prefix, prefixes)
        yield "" if networks else f"`allow-from` names no network for {prefix}"
        yield from map(why_no_network, networks)
    yield from map(why_no_network, (*program.trusted_proxies, *program.tcp_balancers))
    for proxy in map(ipaddress.ip_network, program.trusted_proxies):
        if not proxy.prefixlen:
            yield f"with {proxy} as a trusted proxy, all visitors could choose their addresses"
        for balancer in filter(proxy.overlaps, map(ipaddress.ip_network, program.tcp_balancers)):
            yield f"{balancer} cannot be trusted: a TCP balancer passes its clients' headers on"


def _why_not_routed(restricted: str, prefixes: list[str]) -> str:
    if any(covers(each, restricted) for each in prefixes):
        return ""
    if any(covers(each, wildcard_for(restricted)) for each in prefixes):
        return f"`allow-from` names {restricted}, which only a wildcard routes: add its own route"
    return f"`allow-from` names {restricted}, but no route of this program includes that"


def _why_no_path(path: str) -> str:
    if len(path) > PATH_CHARACTERS_MAX:
        return f"a path has at most {PATH_CHARACTERS_MAX} characters"
    if re.fullmatch(rf"(/{SEGMENT})*", path):
        return ""
    rule = "it includes all paths below it" if "*" in path else "use letters, digits and ._~@+-"
    return f"{path!r} is no path such as /api/v2: {rule}"


def _why_no_target(target: str) -> str:
    found = re.fullmatch(r"([^:/]*)(?::([1-9][0-9]{0,4}))?(/.*)?", target)
    if found is None or int(found[2] or 0) >= 2**16:
        return f"{target!r} is no target such as example.org: a redirect always leads to HTTPS"
    return why_no_host_name(found[1]) or _why_no_path(found[3] or "")


def _why_no_route(task: Task, route: Route) -> str:
    target = targets_of(task).get(route.member)
    if target is None and route.member:
        return f"the route {route.name!r} names {route.member!r}, which is no member"
    if target is None:
        return "the whole group has no `route`: write that for the member that listens"
    container = target.container
    return first_broken(
        broken_if(_why_no_routed_name(route.name) or _why_no_path(route.path)),
        (
            target.once or target.where or target.agent or target.is_mount,
            "only a service, a container or a member that keeps running has a `route`",
        ),
        (
            container and not container.has_own_ports and container.network != "host",
            "the ingress cannot reach a container in this `network`: leave that out",
        ),
    )
