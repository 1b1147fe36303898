"""The backends of each route, as the leader knows them.

An instance is a backend from its first successful health check until it is withdrawn
(`withdrawals`). A gated start (`rollouts`) is none, because a rollback would discard its writes.

An instance must not get the requests of its port's last owner: see `list_holders`. Before
`features.HELD_LISTS`, lists expire instead, and such an instance waits for `start_delay_s`.
"""

from __future__ import annotations

import collections
from collections.abc import Collection, Container, Iterable, Mapping

from msgspec.structs import replace

from muster_protocol.programs import ingress
from muster_protocol.programs.conditions import condition_of
from muster_protocol.programs.exchange import MemberPhase
from muster_protocol.programs.members import outdated_members
from muster_protocol.programs.records import Program, Route
from muster_protocol.programs.routes import (
    TABLE_LEASE_S,
    AllowList,
    Proxies,
    covers,
    declared_ports,
    prefixes_of,
    routed_address,
    routed_port,
    routed_ports,
)
from muster_protocol.programs.slots import absent_members
from muster_protocol.scheduler.member_updates import interrupted
from muster_protocol.scheduler.overview import InstanceView, RouteView
from muster_protocol.scheduler.stored import InstanceKey, StoredPrograms
from muster_protocol.scheduler.worker_sessions import WorkerSessions
from muster_protocol.types import NodeId


def only_routed(stored: StoredPrograms) -> StoredPrograms:
    """The ingress asks several times a second, so other programs must cost next to nothing."""
    entries = stored.programs.items()
    programs = {name: each for name, each in entries if each.record.routes or each.record.redirects}
    allocations = {key: entry for key, entry in stored.allocations.items() if key[0] in programs}
    return replace(stored, programs=programs, allocations=allocations)


def route_views(
    stored: StoredPrograms,
    instances: Iterable[InstanceView],
    unheard: Container[str],
    replaced: Mapping[int, Collection[str]],
) -> tuple[RouteView, ...]:
    """`instances`: those that are neither withdrawn nor gated. `unheard`: as in
    `names.named_programs`. `replaced`: as `Withdrawals.members`. A name that two programs claim
    leads to neither."""
    programs = {name: entry.record for name, entry in stored.programs.items()}
    held = collections.defaultdict(list)
    for instance in instances:
        if instance.epoch:
            held[instance.name].append(instance)
    claims = collections.Counter(key for each in programs.values() for key in prefixes_of(each))
    lists = _lists_by_name(programs.values())
    views = []
    for name, program in programs.items():
        for source, target in program.redirects.items():
            view = RouteView(Route(name=source, port=443), name, "", 0, (), redirect=target)
            allowed = tuple(lists.get(source, ()))
            views.append(replace(view, is_contested=claims[source] > 1, allowed=allowed))
        for route in program.routes:
            is_contested = claims[route.prefix] > 1
            port = routed_port(program, route)
            candidates = []
            if program.is_wanted and not is_contested:
                candidates = [each for each in held[name] if _has_port(each, port)]
                candidates = [each for each in candidates if _has_member(program, each, route)]
            serving = (
                each
                for each in candidates
                if _serves(program, each, route, replaced.get(each.epoch, ()))
                or (each.state is None and each.allocation.session in unheard)
            )
            views.append(
                RouteView(
                    route=route,
                    program=name,
                    address=routed_address(program, route),
                    port=port,
                    nodes=tuple(NodeId(each.allocation.node) for each in serving),
                    is_stopped=not program.is_wanted,
                    is_contested=is_contested,
                    allowed=_concerning(route, lists.get(route.name, ())),
                )
            )
    return tuple(sorted(views, key=lambda view: (view.route.name, view.route.path)))


def _lists_by_name(programs: Iterable[Program]) -> dict[str, list[AllowList]]:
    lists = collections.defaultdict(list)
    for program in programs:
        for prefix, networks in program.allow_from.items():
            lists[prefix.partition("/")[0]].append(AllowList(prefix=prefix, networks=networks))
    return lists


def _concerning(route: Route, lists: Iterable[AllowList]) -> tuple[AllowList, ...]:
    own = route.prefix
    return tuple(each for each in lists if covers(each.prefix, own) or covers(own, each.prefix))


def proxies_of(stored: StoredPrograms) -> Proxies:
    entry = stored.programs.get(ingress.NAME)
    if entry is None:
        return Proxies()
    return Proxies(trusted=entry.record.trusted_proxies, balancers=entry.record.tcp_balancers)


def serving_fronts(stored: StoredPrograms, sessions: WorkerSessions) -> list[str]:
    """The sessions whose fronts are up."""
    program = stored.programs.get(ingress.FRONT)
    if program is None:
        return []
    serving = []
    for session, worker in sessions.workers.items():
        held = stored.allocations.get((ingress.FRONT, worker.node))
        if held and condition_of(program.record, worker.states.get(held.revision)).is_up:
            serving.append(session)
    return serving


def _has_member(program: Program, instance: InstanceView, route: Route) -> bool:
    """Whether an instance runs a route's member. It may still have the count of another version."""
    if instance.state is None:
        return route.member not in absent_members(program, instance.slot)
    return all(each.name != route.member for each in instance.state.runs)


def _has_port(instance: InstanceView, port: int) -> bool:
    """On the host of an earlier version's instance, another program may have this port."""
    return f"{port}:{port}" in instance.allocation.ports


def _serves(
    program: Program, instance: InstanceView, route: Route, replaced: Collection[str]
) -> bool:
    """A member depends on those before it, so requests also wait while one of these is replaced."""
    state = instance.state
    if state is None or not condition_of(program, state).is_up:
        return False
    if state.version < instance.allocation.version:  # the order has not reached the worker yet
        outdated = outdated_members(program, state) or ()
        replaced = interrupted(program, state.slot, outdated) or replaced
    for member in state.members:
        if member.name in replaced or member.is_outdated:
            return False
        if member.name == route.member:
            return member.serves
        if member.phase in (MemberPhase.WAITING, MemberPhase.STARTING) and not member.failures:
            return False
    return True


def start_delay_s(stored: StoredPrograms, instance: InstanceKey) -> float:
    """How long a new instance waits, so that the ingress no longer sends to its ports."""
    name = instance[0]
    program = stored.programs[name].record
    if program.routes and stored.is_gated(instance):
        return TABLE_LEASE_S
    ports = frozenset(declared_ports(program))
    others = (entry.record for other, entry in stored.programs.items() if other != name)
    routed = (port for other in others for port in routed_ports(other))
    return TABLE_LEASE_S if ports and not ports.isdisjoint(routed) else 0.0
