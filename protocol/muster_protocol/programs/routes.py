"""Routes: the host names and paths under which the ingress publishes a program.

A routed container gets a host port that no other program in the cluster has. So any number of
containers may listen on the same port inside, and an outdated address of a backend never leads to
another site. Routes belong to the `Program`, so a further name for the same port restarts nothing.

A wildcard such as `*.example.org` is a name like any other, with its own paths and lists. Each
request belongs to one name (`routed_name`), and the rules of other names do not apply to it.
"""

from __future__ import annotations

import zlib
from collections.abc import Collection, Container, Iterable, Iterator, Mapping
from typing import Final

from msgspec.structs import replace

from muster_protocol.errors import UsageError
from muster_protocol.programs.ports import published
from muster_protocol.programs.records import Program, Record, Route, Task

ROUTES_MAX: Final = 1_000
"""Routes in one cluster. HAProxy cannot add a backend without a reload, so it starts with all."""

HOST_PORTS: Final = range(20_000, 25_000)
"""For routed containers. The kernel's ephemeral ports begin at 32,768."""

LAST_CLAIM: Final = "\0routes"
"""Each declaration that claims a name or a host port also writes this key, on the condition that it
is unchanged. So two concurrent declarations cannot get the same."""

TABLE_LEASE_S: Final = 2.0
"""The ingress uses a list of backends without a stamp (`listings`) for so long after it has asked
for it. Without a newer list, requests wait."""


class AllowList(Record, frozen=True, kw_only=True):
    """Only these `networks` may reach the name or path `prefix`."""

    prefix: str
    networks: tuple[str, ...]


class Proxies(Record, frozen=True, kw_only=True):
    """The networks of `Program.trusted_proxies` and `Program.tcp_balancers`."""

    trusted: tuple[str, ...] = ()
    balancers: tuple[str, ...] = ()


def targets_of(task: Task) -> dict[str, Task]:
    """The tasks to which a route can lead, by `Route.member`."""
    return dict(zip(task.member_names, task.members, strict=True)) or {"": task}


def assigned_port(program: Program, route: Route) -> int:
    """The host port of a routed container; 0 if the route's own port is one of the host."""
    container = targets_of(program.task)[route.member].container
    return dict(container.routed).get(route.port, 0) if container is not None else 0


def routed_port(program: Program, route: Route) -> int:
    """The port to which the ingress connects."""
    return assigned_port(program, route) or route.port


def routed_address(program: Program, route: Route) -> str:
    """The floating address to which the ingress connects; "" for that of the host."""
    return "" if assigned_port(program, route) else program.task.address.partition("/")[0]


def routed_ports(program: Program) -> list[int]:
    """The host ports of its routes. They belong to the version, since placement reserves them."""
    return sorted({routed_port(program, route) for route in program.routes})


def prefixes_of(program: Program) -> list[str]:
    """The names and paths that a program routes or redirects. Each belongs to one program."""
    return [*(route.prefix for route in program.routes), *program.redirects]


def is_wildcard(prefix: str) -> bool:
    return prefix.startswith("*.")


def routed_name(host: str, names: Container[str]) -> str:
    """The one of these names that gets the requests for a host; "" if none does. An exact name
    comes first. As in a certificate, a wildcard stands for exactly one label."""
    return next((each for each in (host, wildcard_for(host)) if each in names), "")


def wildcard_for(host: str) -> str:
    return f"*.{host.partition('.')[2]}"


def has_rules(program: Program) -> bool:
    """Whether it uses something that the ingress of release 0.5.0 would ignore."""
    proxies = program.trusted_proxies or program.tcp_balancers
    has_paths = any(route.path for route in program.routes)
    return bool(has_paths or program.redirects or program.allow_from or proxies)


def covers(outer: str, inner: str) -> bool:
    """Whether one prefix includes another, by whole segments, and in any case of letters."""
    return f"{inner}/".lower().startswith(f"{outer}/".lower())


def with_lists_of(program: Program, earlier: Program) -> Program:
    """The `earlier` version with the present lists, as far as they concern its routes. A rollback
    that nobody has asked for must not open what an administrator has just restricted."""
    lists = dict(earlier.allow_from)
    own = prefixes_of(earlier)
    for prefix, networks in sorted(program.allow_from.items()):
        is_routed = any(covers(each, prefix) for each in own)
        below = (each for each in own if covers(prefix, each))
        lists |= dict.fromkeys([prefix] if is_routed else below, networks)
    return replace(earlier, allow_from=lists)


def lost_lists(before: Iterable[Program], after: Collection[Program]) -> list[str]:
    """The names and paths that are still served after a change, but without their list."""
    served = [prefix for program in after for prefix in prefixes_of(program)]
    kept = [item for program in after for item in program.allow_from.items()]
    restricted = (
        (max(prefix, route, key=len), networks)
        for program in before
        for prefix, networks in program.allow_from.items()
        for route in served
        if covers(route, prefix) or covers(prefix, route)
    )
    lost = (
        path
        for path, networks in restricted
        if not any(covers(prefix, path) and {*allowed} <= {*networks} for prefix, allowed in kept)
    )
    return sorted(set(lost))


def check_names(
    program: Program, before: Program | None, others: Iterable[tuple[str, Program]]
) -> None:
    """Errors: UsageError if a program claims a name or a path that one of the `others` has, or if
    its redirects form a loop with theirs."""
    others = list(others)
    owners = {prefix: name for name, other in others for prefix in prefixes_of(other)}
    kept = prefixes_of(before) if before is not None else ()
    new = [prefix for prefix in prefixes_of(program) if prefix not in kept]
    for name in new:
        if name in owners:
            advice = "remove it there, and wait until that version is healthy"
            raise UsageError(f"{name} is already routed to {owners[name]}: {advice}")
    if new and len(owners) + len(prefixes_of(program)) > ROUTES_MAX:
        raise UsageError(f"a cluster has at most {ROUTES_MAX} routes: remove some first")
    targets = {name: to for _, other in others for name, to in other.redirects.items()}
    paths = [prefix for prefix in (*owners, *prefixes_of(program)) if "/" in prefix]
    names = {prefix.partition("/")[0] for prefix in (*owners, *prefixes_of(program))}
    targets = {name: _as_routed(to, names) for name, to in (targets | program.redirects).items()}
    targets = {
        name: to
        for name, to in targets.items()
        if not any(f"{to}/".startswith(f"{path}/") for path in paths)  # it ends at that route
    }
    for name in program.redirects:
        if name in targets and _returns_to(name, targets):
            raise UsageError(f"the redirect of {name} leads back to that name")


def _as_routed(target: str, names: Container[str]) -> str:
    """The target of a redirect, with the name that gets its requests."""
    host, slash, path = target.partition("/")
    return (routed_name(host.removesuffix(":443"), names) or host) + slash + path


def _returns_to(name: str, targets: Mapping[str, str]) -> bool:
    at = name
    for _ in targets:
        at = targets.get(at, "").partition("/")[0]
        if at in (name, ""):
            break
    return at == name


def with_host_ports(
    name: str, program: Program, before: Program | None, others: Collection[Program] = ()
) -> Program:
    """The program with `Container.routed`. It keeps the host ports of `before`, so that instances
    of that version serve until they are replaced. Errors: UsageError."""
    targets = targets_of(program.task)
    routes = [
        route
        for route in program.routes
        if (container := targets[route.member].container) and container.has_own_ports
    ]
    ports = _kept_ports(routes, before) if before is not None else {}
    free = _free_ports(name, [*others, program, before or program])
    for route in routes:
        if (route.member, route.port) not in ports:
            ports[route.member, route.port] = next(free)
    tasks = tuple(_with_ports(task, member, ports) for member, task in targets.items())
    task = replace(program.task, members=tasks) if program.task.members else tasks[0]
    return replace(program, task=task)


def _kept_ports(routes: list[Route], before: Program) -> dict[tuple[str, int], int]:
    """A host port stays with its member and port. If these are gone, it stays with its name."""
    pairs = [(new, old) for new in routes for old in before.routes]
    alike = [(new, old) for new, old in pairs if (new.member, new.port) == (old.member, old.port)]
    ports: dict[tuple[str, int], int] = {}
    for new, old in (*alike, *((new, old) for new, old in pairs if new.prefix == old.prefix)):
        if (new.member, new.port) not in ports:
            port = assigned_port(before, old)
            if port and port not in ports.values():
                ports[new.member, new.port] = port
    return ports


def _free_ports(name: str, programs: Iterable[Program]) -> Iterator[int]:
    """The search begins at a hash of the name, so a port that was just freed is seldom reused."""
    taken = {port for program in programs for port in declared_ports(program)}
    start = zlib.crc32(name.encode()) % len(HOST_PORTS)
    yield from (port for port in (*HOST_PORTS[start:], *HOST_PORTS[:start]) if port not in taken)
    first, last = HOST_PORTS[0], HOST_PORTS[-1]
    raise UsageError(f"a route needs a host port from {first} to {last}, and all are published")


def declared_ports(program: Program) -> Iterator[int]:
    """The numbers of all host ports that a declaration names."""
    yield from program.ports.values()
    for member, task in targets_of(program.task).items():
        container = task.container
        if container is None or not container.has_own_ports:
            yield from (route.port for route in program.routes if route.member == member)
            continue
        yield from (outside for _, outside in container.routed)
        for ports in filter(None, map(published, container.publish)):
            yield from ports.outside


def _with_ports(task: Task, member: str, ports: Mapping[tuple[str, int], int]) -> Task:
    if task.container is None:
        return task
    routed = sorted((inside, port) for (owner, inside), port in ports.items() if owner == member)
    return replace(task, container=replace(task.container, routed=tuple(routed)))
