"""The members that each instance of a group with `replicas` runs.

A member with N replicas runs in the slots below N, and the largest count is the group's. Migrations
and members with a schedule run in slot 0, which never exists twice.

Every worker gets all members. One that does not run in its slot gets a schedule there, and the
leader orders runs only in slot 0. Leaving it out would change the group's network, so the instance
would have to restart whenever a member is scaled.
"""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from muster_protocol.programs.records import MemberSchedule, Program, Task

FIRST: Final = "0"

_ON_ORDER: Final = MemberSchedule(cron="")


def is_replicated(program: Program) -> bool:
    """Whether it is a group with several numbered instances."""
    return program.replicas > 1 and bool(program.task.members)


def is_single(member: Task) -> bool:
    """Whether a member runs once in the cluster, whatever the count of its group."""
    return member.is_migration or member.schedule is not None


def count_of(group: Program, member: Task) -> int:
    """The number of slots in which a member runs."""
    return 1 if is_single(member) else member.replicas or group.replicas


def with_counts(program: Program) -> Program:
    """A declaration as it is stored: only a member with fewer replicas than its group has a count.
    The rules refuse the counts that this leaves on a single member."""
    members = program.task.members
    if not any(each.replicas for each in members):
        return program
    total = max((count_of(program, each) for each in members if not each.once), default=1)

    def counted(member: Task) -> Task:
        if is_single(member):
            return replace(member, replicas=0) if member.replicas == 1 else member
        count = count_of(program, member)
        return replace(member, replicas=count if count < total else 0)

    task = replace(program.task, members=tuple(map(counted, members)))
    return replace(program, replicas=total, task=task)


def absent_members(program: Program, slot: str) -> list[str]:
    """The names of the members that do not run in this slot."""
    if not (is_replicated(program) and slot.isdecimal()):
        return []
    members = zip(program.task.member_names, program.task.members, strict=True)
    return [name for name, each in members if count_of(program, each) <= int(slot)]


def in_slot(program: Program, slot: str) -> Program:
    """The program as the worker of this slot gets it."""
    if not (absent := absent_members(program, slot)):
        return program
    members = tuple(
        replace(each, schedule=_ON_ORDER, once=False, is_migration=False)
        if each.name in absent
        else each
        for each in program.task.members
    )
    return replace(program, task=replace(program.task, members=members))


def serves_clients(program: Program, member: Task) -> bool:
    """Whether a member has a route, or publishes a port."""
    names = program.task.member_names
    name = names[program.task.members.index(member)]
    has_port = member.container is not None and bool(member.container.publish)
    return has_port or any(route.member == name for route in program.routes)


def has_no_server(program: Program, slot: str) -> bool:
    """Whether all members that clients reach run in other slots."""
    absent = absent_members(program, slot)
    servers = [each for each in program.task.members if absent and serves_clients(program, each)]
    return bool(servers) and all(each.name in absent for each in servers)
