"""Finds the side members of a group: those whose failures do not concern the others.

A side member restarts alone, and comes after the last member that clients reach. A member may need
any that comes before it, so those still fail the group in the end, which may then work elsewhere.
"""

from __future__ import annotations

from muster_protocol.programs.conditions import member_condition, serves
from muster_protocol.programs.exchange import InstanceState, MemberPhase
from muster_protocol.programs.host_ports import announced_ports, parsed, published_ports
from muster_protocol.programs.ports import endpoint_of
from muster_protocol.programs.records import Program


def side_members(program: Program) -> tuple[str, ...]:
    """Their names. The first member is never one."""
    members = list(zip(program.task.member_names, program.task.members, strict=True))
    later = members[max(_servers(program), default=0) + 1 :]
    return tuple(name for name, task in later if task.restarts_alone)


def lacks_server(program: Program, state: InstanceState) -> bool:
    """Whether a member that is no side member should serve, and does not."""
    side = side_members(program)
    needed = (m for m in state.members if m.name not in side and m.phase is not MemberPhase.DONE)
    return not all(serves(member_condition(each)) for each in needed)


def _servers(program: Program) -> list[int]:
    """The positions of the members that serve a route or a port."""
    members = {at: each for at, each in enumerate(program.task.members) if not each.schedule}
    names = program.task.member_names
    routed = [route.member for route in program.routes]
    servers = [at for at, task in members.items() if names[at] in routed or published_ports(task)]
    announced = announced_ports(program)
    if servers and not announced:
        return servers
    # The declaration does not say who listens on the host's own ports. A health check shows it.
    on_host = [at for at, m in members.items() if not (m.container and m.container.has_own_ports)]
    checks = {at: check.target for at in on_host if (check := members[at].health) and check.target}
    checked = {endpoint_of(target)[1] for target in checks.values()}
    has_unchecked_port = any(port.outside[0] not in checked for port in parsed(announced))
    is_unknown = has_unchecked_port or (program.task.address and not announced)
    return servers + (on_host if is_unknown else list(checks))
