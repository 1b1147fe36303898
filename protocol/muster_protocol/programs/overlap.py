"""Overlapping releases: with `start-first`, a member's new version starts beside the old one.

    migrate ─▶ start the candidates ─▶ switch the traffic ─▶ stop the old ones, replace side members

A release overlaps if it changes nothing but migrations, start-first members, side members and
members with a schedule. Any other release stops members first (`programs.members`).

The leader only stores its usual `Update`, and the worker takes all steps. Until the switch, the
worker reports the old members as if there were no release, and lists the candidates apart. So the
ingress keeps its backend, a new leader needs no further record, and a return to the good version
changes no running member.

**Such a release never rolls data back.** `start-first` is the user's promise that consecutive
versions can share their data, and any earlier snapshot would lack acknowledged writes.

Rejected: a switch in the ingress, which a project's own nginx would not follow; and a shared DNS
name, which lists a container before it is ready.
"""

from __future__ import annotations

import enum
from collections.abc import Collection, Iterable

from msgspec.structs import replace

from muster_protocol.programs.hostnames import default_hostname
from muster_protocol.programs.records import Program, Task
from muster_protocol.programs.rules.paths import mounts_of


class Role(enum.StrEnum):
    """The part that one start of a member has in a release."""

    CURRENT = ""
    CANDIDATE = "candidate"
    """It belongs to the new version, and gets no traffic yet."""
    OLD = "old"
    """It gets no new connections, and finishes those that are open."""

    def label(self, member: str) -> str:
        """The name by which users find it, such as web@candidate."""
        return f"{member}@{self}" if self else member


def labels_of(member: str) -> list[str]:
    return [role.label(member) for role in Role]


def member_in(label: str) -> str:
    """The member's name without a role. The name of a unit may have an @ of its own."""
    name, _, role = label.rpartition("@")
    return name if name and role in (Role.CANDIDATE, Role.OLD) else label


def starting_first(group: Task) -> list[str]:
    """The members with `start-first`."""
    return [each.name for each in group.members if each.container and each.container.starts_first]


def migrations_of(group: Task) -> dict[str, Task]:
    members = zip(group.member_names, group.members, strict=True)
    return {name: task for name, task in members if task.is_migration}


def stopping_first(group: Task, changed: Iterable[str], side: Collection[str]) -> list[str]:
    """Those of the changed members that keep a release from overlapping."""
    jobs = [each.name for each in group.members if each.schedule]
    allowed = {*starting_first(group), *migrations_of(group), *side, *jobs}
    return [name for name in changed if name not in allowed]


def overlaps(group: Task, changed: Iterable[str] | None, side: Collection[str]) -> bool:
    """Whether the release of this group overlaps. `changed`: None if the whole group restarts."""
    if changed is None or not starting_first(group):
        return False
    return not stopping_first(group, changed, side)


def as_group(name: str, program: Program) -> Program:
    """A single container with `start-first` becomes the only member of a group. It keeps its
    hostname, and finds its volume at the same paths."""
    task = program.task
    container = task.container
    if container is None or not container.starts_first:
        return program
    own = mounts_of(Task(container=container))
    volumes = (*(f"{path}:{path}" for path in task.volume if path not in own), *container.volumes)
    of_group = ("address", "data", "more_data", "data_engine", "may", "may_overlap", "mounts")
    shared = {field: getattr(task, field) for field in (*of_group, "secrets", "blobs")}
    member = replace(
        task,
        **{field: getattr(Task(), field) for field in shared},
        name=default_hostname(name),
        container=replace(container, volumes=volumes),
    )
    group = Task(**shared, members=(member,), has_network=True, stop_within_s=task.stop_within_s)
    routes = tuple(replace(route, member=member.name) for route in program.routes)
    return replace(program, task=group, routes=routes)
