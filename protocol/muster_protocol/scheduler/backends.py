"""The backends of each route, as the leader knows them.

An instance is a backend from its first successful health check until it is withdrawn
(`withdrawals`). A gated start (`rollouts`) is none, because a rollback would discard its writes.

The ingress may use a list of backends for `TABLE_LEASE_S`. So an instance that must not get the
requests of its port's last owner waits that long before it starts: see `start_delay_s`.
"""

from __future__ import annotations

import collections
from collections.abc import Container, Iterable

from msgspec.structs import replace

from muster_protocol.programs.exchange import Phase
from muster_protocol.programs.records import Route
from muster_protocol.programs.routes import TABLE_LEASE_S, assigned_port, declared_ports
from muster_protocol.scheduler.overview import InstanceView, RouteView
from muster_protocol.scheduler.stored import InstanceKey, StoredPrograms
from muster_protocol.types import NodeId


def only_routed(stored: StoredPrograms) -> StoredPrograms:
    """The ingress asks several times a second, so other programs must cost next to nothing."""
    programs = {name: entry for name, entry in stored.programs.items() if entry.record.routes}
    allocations = {key: entry for key, entry in stored.allocations.items() if key[0] in programs}
    return replace(stored, programs=programs, allocations=allocations)


def route_views(
    stored: StoredPrograms, instances: Iterable[InstanceView], unheard: Container[str]
) -> tuple[RouteView, ...]:
    """`instances`: those that are neither withdrawn nor gated. `unheard`: as in
    `names.named_programs`. A name that two programs claim leads to neither."""
    programs = {name: entry.record for name, entry in stored.programs.items()}
    held = collections.defaultdict(list)
    for instance in instances:
        if instance.epoch:
            held[instance.name].append(instance)
    claims = collections.Counter(route.name for each in programs.values() for route in each.routes)
    views = []
    for name, program in programs.items():
        for route in program.routes:
            is_contested = claims[route.name] > 1
            candidates = held[name] if program.is_wanted and not is_contested else ()
            serving = (each for each in candidates if _serves(each, route, unheard))
            port = assigned_port(program, route)
            views.append(
                RouteView(
                    route=route,
                    program=name,
                    address="" if port else program.task.address.partition("/")[0],
                    port=port or route.port,
                    nodes=tuple(NodeId(each.allocation.node) for each in serving),
                    is_stopped=not program.is_wanted,
                    is_contested=is_contested,
                )
            )
    return tuple(sorted(views, key=lambda view: view.route.name))


def _serves(instance: InstanceView, route: Route, unheard: Container[str]) -> bool:
    if instance.state is None:
        return instance.allocation.session in unheard
    return instance.state.phase is Phase.RUNNING


def start_delay_s(stored: StoredPrograms, instance: InstanceKey) -> float:
    """How long a new instance waits, so that the ingress no longer sends to its ports."""
    name = instance[0]
    program = stored.programs[name].record
    if program.routes and stored.is_gated(instance):
        return TABLE_LEASE_S
    ports = frozenset(declared_ports(program))
    others = (entry.record for other, entry in stored.programs.items() if other != name)
    routed = (assigned_port(other, each) or each.port for other in others for each in other.routes)
    return TABLE_LEASE_S if ports and not ports.isdisjoint(routed) else 0.0
