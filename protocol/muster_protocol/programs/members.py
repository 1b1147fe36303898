"""Which members of a running group a new version replaces.

An order carries a digest of each member, and one of all that they share. The worker reports the
digests of what runs. If the shared one differs, the whole group restarts. Otherwise only the
members with another digest do. Nothing depends on the versions in between, so this also holds for a
rollback, and after a version that no host has taken.

The digest of a migration is part of those of the members after it, so they stop while it runs. That
does not hold in a group with `start-first` (`programs.overlap`). There, the secrets of the whole
group also count for each member, so that the only member of a group can get new ones in place.
"""

from __future__ import annotations

import hashlib
from collections.abc import Collection, Iterator, Mapping
from typing import Final

import msgspec
from msgspec.structs import replace

from muster_protocol.errors import Refused, UsageError
from muster_protocol.programs.exchange import GroupDigests, InstanceState
from muster_protocol.programs.member_jobs import started_names
from muster_protocol.programs.overlap import migrations_of, starting_first
from muster_protocol.programs.records import Container, Program, Task
from muster_protocol.programs.rules.paths import VOLUME_NAME
from muster_protocol.programs.slots import in_slot

MIGRATION_WAIT_S_MAX: Final = 3_600.0
"""How long a running migration holds up a change of its group. As with a member's scheduled run,
one that hung at night must not block the morning's release."""


def digests_of(program: Program) -> GroupDigests:
    """The digests of a group's declaration."""
    task = program.task
    members: dict[str, bytes] = {}
    overlapping = starting_first(task)
    secrets = _secrets(program, "")
    # `not_as_root` only decides whether a host takes a version.
    shared: list[object] = [
        replace(task, members=(), secrets=(), stop_within_s=0.0, not_as_root=False, blobs={}),
        {} if overlapping else secrets,
    ]
    migrations: list[bytes] = []
    for name, member in zip(task.member_names, task.members, strict=True):
        container = replace(member.container or Container(image=""), resolve="")
        plain = replace(member, container=container, not_as_root=False, replicas=0)
        own = plain, _secrets(program, name), program.member_restarts.get(name)
        inherited = [secrets] if overlapping else [] if member.schedule else migrations
        followed = (members.get(each) for each in member.restarts_with)
        members[name] = _digest(*own, *inherited, *followed)
        if member.is_migration:
            migrations.append(members[name])
        elif member.once or member.is_mount:  # the members after it build on it
            shared.append(members[name])
    prepared = {each for member in task.members for each in _prepared_for(task, member)}
    if overlapping:
        prepared |= {("migration", name) for name in migrations_of(task)}
    return GroupDigests(_digest(*shared, sorted(prepared)), members)


def _prepared_for(group: Task, member: Task) -> Iterator[tuple[str, ...]]:
    """A member's resources that are set up before the group starts, and cannot change later."""
    container = member.container
    if container is None:
        if group.data:
            yield "owner", next(each.user for each in group.members if each.container is None)
        return
    yield from (("port", port) for port in container.publish)
    if container.starts_first:
        yield "holder", member.name, *(f"{host}:{own}" for own, host in container.routed)
    if group.has_network and not container.network:
        yield "names", member.name, container.hostname, *container.aliases
    if container.is_internal:
        yield "internal", member.name
    sources = (volume.partition(":")[0] for volume in container.volumes if group.data)
    yield from (("folder", source) for source in sources if VOLUME_NAME.fullmatch(source))


def _secrets(program: Program, member: str) -> dict[str, str]:
    entries = program.task.secrets_of(member).values()
    return {entry: program.secret_origin(entry) for entry in entries}


def _digest(*parts: object) -> bytes:
    content = msgspec.msgpack.encode(parts, order="sorted")
    return hashlib.blake2b(content, digest_size=8).digest()


def changed_members(before: Program, after: Program) -> tuple[str, ...] | None:
    """The members that a declaration replaces, adds or removes. None if the group restarts."""
    if not after.in_place_since:
        return None
    old = digests_of(before)
    new = digests_of(after)
    return differing(old.members, new.members) if old.group == new.group else None


def outdated_members(program: Program, state: InstanceState) -> tuple[str, ...] | None:
    """The members that a running instance has to replace. None if the group restarts."""
    if not 0 < program.in_place_since <= state.version:
        return None
    program = in_slot(program, state.slot)
    new = digests_of(program)
    running = {each.name: each.digest for each in state.members}
    wanted = {name: new.members[name] for name in started_names(program.task)}
    return differing(running, wanted) if state.group_digest == new.group else None


def differing(old: Mapping[str, bytes], new: Mapping[str, bytes]) -> tuple[str, ...]:
    return tuple(name for name in {**old, **new} if old.get(name) != new.get(name))


def has_same_migrations(before: Program, after: Program) -> bool:
    """Whether both declarations have the same migrations, with the same secrets, artifacts and
    volume."""
    both = (replace(each, member_restarts={}) for each in (before, after))
    old, new = ([digests_of(x).members[name] for name in migrations_of(x.task)] for x in both)
    one, other = before.task, after.task
    return old == new and (one.artifacts, one.data) == (other.artifacts, other.data)


def returning(program: Program, earlier: Program) -> Program:
    """The `earlier` declaration, as a rollback from `program` stores it."""
    is_behind = program.is_returned or not has_same_migrations(program, earlier)
    return replace(earlier, is_returned=bool(starting_first(earlier.task)) and is_behind)


def secret_origins(before: Program, after: Program, unchanged: Collection[str]) -> dict[str, str]:
    """`Program.secret_origins` for a declaration. `unchanged`: the files with the same contents."""
    origins = {file: before.secret_origin(file) for file in after.task.secrets if file in unchanged}
    return {file: origin for file, origin in origins.items() if origin != after.secrets_id}


def find_member(name: str, task: Task, member: str) -> Task:
    """A member of the program `name`. Errors: Refused if it has no such member."""
    names = task.member_names
    if member not in names:
        others = f"only {', '.join(names)}" if names else "because it is not a group"
        raise Refused("not-found", f"{name} has no member {member!r}, {others}")
    return task.members[names.index(member)]


def restarted(name: str, program: Program, *, member: str) -> Program:
    """The record after `muster restart NAME/MEMBER`. Errors: Refused, UsageError."""
    task = find_member(name, program.task, member)
    if task.schedule is not None:
        raise UsageError(f"{member} has a schedule: muster start {name}/{member} runs it now")
    if (task.once and not task.is_migration) or task.is_mount:
        raise UsageError(f"{member} starts only with its whole group: muster restart {name}")
    if not program.is_wanted:
        raise Refused("conflict", f"{name} is stopped: muster start {name}")
    if task.is_migration and program.is_returned:
        raise Refused(
            "conflict",
            f"{name} was rolled back, so {member} may be older than the data: it runs again with "
            f"the next release that changes it, or with muster restart {name}",
        )
    return with_restarts(program, [member])


def with_restarts(program: Program, members: Collection[str]) -> Program:
    """The record of a running group in which only these members start again."""
    version = program.version + 1
    return replace(
        program,
        version=version,
        in_place_since=program.in_place_since or program.version,
        member_restarts=program.member_restarts | dict.fromkeys(members, version),
    )


def is_up_despite_problem(group: Task) -> bool:
    """Whether a group is up once all members have been, even if one has a problem by then. Groups
    that could be declared before `features.STACKS` keep this rule."""
    return not group.has_stack_options


def may_share_port_names(group: Task) -> bool:
    """Whether members may give different ports one name, as they could before `features.STACKS`."""
    return not group.has_stack_options
