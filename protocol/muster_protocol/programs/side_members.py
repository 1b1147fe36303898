"""Finds the side members of a group: those whose failures do not concern the others.

A side member restarts alone, and comes after the last member that clients reach. A member may need
any that comes before it, so those still fail the group in the end, which may then work elsewhere.
"""

from __future__ import annotations

from muster_protocol.programs.host_ports import announced_ports, published_ports
from muster_protocol.programs.records import Program


def side_members(program: Program) -> tuple[str, ...]:
    """Their names. The first member is never one."""
    members = list(zip(program.task.member_names, program.task.members, strict=True))
    later = members[max(_servers(program), default=0) + 1 :]
    return tuple(name for name, task in later if task.restarts_alone)


def _servers(program: Program) -> list[int]:
    """The positions of the members that serve a route or a port."""
    members = dict(enumerate(program.task.members))
    names = program.task.member_names
    routed = [route.member for route in program.routes]
    servers = [at for at, task in members.items() if names[at] in routed or published_ports(task)]
    announced = announced_ports(program)
    if servers and not announced:
        return servers
    # The declaration does not say who listens on the host's own ports. A health check shows it.
    on_host = [at for at, m in members.items() if not (m.container and m.container.has_own_ports)]
    listening = [at for at in on_host if (check := members[at].health) and check.target]
    return servers + (listening or (on_host if announced else []))
