"""Which changes of a program a caller with the role `deploy` may make.

With `deploy` for all names, a caller may declare any program. It gives none more rights than it has
itself, and does not change one that has more.

A *limited* `deploy` makes only a release of an existing program: it changes the image's tag, the
code, its packages, the command, the environment, files, artifacts and secrets, and a member's
`permissions` and `restart-with`. It may add `internal`. All other fields can lead to root or to
another program, and so can any change of what runs with privileges. The comparison starts from the
old record and lists what may differ, so a new field is refused until somebody allows it here.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import msgspec
from msgspec.structs import replace

from muster_protocol.access.rights import EVERYTHING, Grant, Rights, refusal, rights_of
from muster_protocol.errors import Refused
from muster_protocol.programs import declare
from muster_protocol.programs.images import repository
from muster_protocol.programs.options import option_of
from muster_protocol.programs.privileges import privileges
from muster_protocol.programs.records import START_GRACE_S, Container, Program, Task
from muster_protocol.programs.rules.containers import BELOW_FILES, STARTS_EMPTY
from muster_protocol.programs.rules.paths import is_in
from muster_protocol.programs.workloads import (
    Address,
    Agent,
    Command,
    Group,
    Ingress,
    Postgres,
    PostgresProxy,
    Unit,
    workload_of,
)


def check_grants(rights: Rights, before: Program | None, after: Program, *, who: str) -> None:
    """Errors: Refused if the caller would gain rights through the program's `may`. It may release
    a program that has `view` or `use` for other names, since that is the program's job."""
    kept = rights_of(before.task.may if before is not None else ()).grants
    for grant in (*rights_of(after.task.may).grants, *kept):
        is_harmless = grant in kept and not grant.includes("deploy")
        if not (is_harmless or rights.includes(grant)):
            error = refusal(who, rights, grant.role, grant.pattern)
            raise Refused(error.reason, f"`may {grant}`: {error}", error.details)


def released(rights: Rights, before: Program | None, after: Program, *, who: str) -> Program:
    """`after`, with the choice of a volume as it was. Errors: Refused unless it is only a release
    of `before`."""
    if before is None:
        raise beyond_release(rights, "create a program", who=who)
    if before.data is not None and after.data is not None:
        chosen = replace(after.data, use=before.data.use, use_wall=before.data.use_wall)
        after = replace(after, data=chosen)
    periods = [max(START_GRACE_S, each.healthy_within_s) for each in (before, after)]
    allowed = replace(
        before,
        task=_released(before.task, after.task, periods),
        on_failure=after.on_failure,
        healthy_within_s=after.healthy_within_s,
        is_paused=after.is_paused,  # a declaration does not change it
    )
    if fields := _differences(allowed, after):
        changed = ", ".join(fields)
        raise beyond_release(
            rights, f"change {changed} (repeat each other option as it is)", who=who
        )
    return after


def check_unprivileged(rights: Rights, task: Task, *, who: str) -> None:
    """Errors: Refused if any code in this task would have privileges on its host."""
    for each in (task, *task.members):
        if reason := _privilege_of(each):
            raise beyond_release(rights, f"change a program {reason}", who=who)


def beyond_release(rights: Rights, action: str, *, who: str) -> Refused:
    """The error for something that a limited `deploy` cannot do."""
    error = refusal(who, rights, "deploy", EVERYTHING)
    return Refused(error.reason, f"a limited deploy cannot {action}: {error}", error.details)


def host_users(task: Task) -> list[str]:
    """The users as whom a task runs code on its host, outside containers and units. "" is the
    host's first `[worker] users`."""
    match workload_of(task):
        case Command() | Agent() | Ingress() | Address():
            return [task.user]
        case Group(members):
            return [user for each in members for user in host_users(each)]
        case Container() | Unit():
            return []


def has_valuables(task: Task) -> bool:
    """Whether another program of its user could take something from it."""
    return bool(task.secrets or task.may or task.data)


class Users(msgspec.Struct, frozen=True, kw_only=True):
    """The users of programs, as the host that takes a request knows them."""

    default: str
    of_units: Mapping[str, str]
    """The `User=` of systemd units."""

    def of(self, task: Task) -> set[str]:
        """All users that have processes of this task, with those of its units' health checks."""
        units = [each for each in (task, *task.members) if each.unit]
        checking = [each.user for each in units if each.health and each.health.command]
        named = {user or self.default for user in (*host_users(task), *checking)}
        return named | {self.of_units[unit] for unit in task.units if unit in self.of_units}


def reached_users(
    rights: Rights, task: Task, running: Sequence[tuple[str, Program]], users: Users, *, who: str
) -> list[str]:
    """The users as whom the code in this task could act, whose roles the caller has to check.

    Programs of one user can read each other's secrets, tokens and volumes. So the caller must be
    allowed to release each such neighbour, too, and the neighbours of that. `running`: each version
    that may have processes, with its program's name. Errors: Refused, which names no neighbour.
    """
    reached = sorted(users.of(task))
    for user in reached:  # it grows if a neighbour is a group with further users
        for name, program in running:
            theirs = users.of(program.task)
            if user not in theirs or not has_valuables(program.task):
                continue
            if not _may_release(rights, name, program.task):
                action = f"change a program that shares the user {user} with one that has secrets, "
                action += "rights or a volume (an administrator gives it a --user of its own)"
                raise beyond_release(rights, action, who=who)
            reached += sorted(theirs.difference(reached))
    return reached


def exceeding(rights: Rights, other: Rights) -> Grant | None:
    """A grant of `other` that allows deployments which `rights` do not allow."""
    deploying = (grant for grant in other.grants if grant.includes("deploy"))
    return next((grant for grant in deploying if not rights.includes(grant)), None)


def _may_release(rights: Rights, name: str, task: Task) -> bool:
    """Whether the caller may put its own code into this task, apart from the task's users."""
    if not rights.covers("deploy", name) or exceeding(rights, rights_of(task.may)):
        return False
    return not any(map(_privilege_of, (task, *task.members)))


def not_as_root(task: Task, *, is_set: bool = True) -> Task:
    """The task with `Task.not_as_root`, wherever it runs code outside containers."""
    members = tuple(not_as_root(each, is_set=is_set) for each in task.members)
    return replace(
        task, members=members, not_as_root=is_set and any(True for _ in host_users(task))
    )


def _released(before: Task, after: Task, start_periods: list[float]) -> Task:
    """`before`, with the fields of a release from `after`. `start_periods`: the defaults of their
    health checks, which follow `healthy_within_s`."""
    checks = [each.health for each in (before, after) if each.health is not None]
    if [each.start_period_s for each in checks] == start_periods:
        before = replace(before, health=replace(checks[0], start_period_s=start_periods[1]))
    if before.unit:
        return before
    container = before.container
    new = after.container
    if container and new:
        is_retagged = repository(container.image) == repository(new.image)
        image = new.image if is_retagged else container.image
        container = replace(container, image=image, digest=new.digest, resolve=new.resolve)
        container = replace(container, routed=new.routed)  # it follows from the routes
        container = replace(container, secret_env=new.secret_env, permissions=new.permissions)
        container = replace(container, is_internal=container.is_internal or new.is_internal)
        if _has_same_tmpfs(before, after):
            container = replace(container, tmpfs=new.tmpfs)
        if container.pushed and new.pushed:  # whether it comes from a registry stays as it is
            container = replace(container, pushed=new.pushed)
    agent = before.agent
    if agent and after.agent:
        agent = replace(after.agent, python=agent.python, keyed=agent.keyed)
    members = before.members
    if len(members) == len(after.members):
        pairs = zip(members, after.members, strict=True)
        members = tuple(_released(old, new, start_periods) for old, new in pairs)
    return replace(
        before,
        container=container,
        agent=agent,
        members=members,
        command=after.command,
        deps=after.deps,
        artifacts=after.artifacts,
        blobs=after.blobs,
        environment=after.environment,
        files=after.files,
        secrets=after.secrets,
        restarts_with=after.restarts_with,
    )


def _has_same_tmpfs(before: Task, after: Task) -> bool:
    """Apart from those that belong to a directory of files. One may also get `STARTS_EMPTY`, which
    release 0.6.0 did not give to that of a Compose service."""
    old, new = _own_tmpfs(before), _own_tmpfs(after)
    return len(old) == len(new) and all(
        other in (one, f"{one}:{STARTS_EMPTY}", f"{one},{STARTS_EMPTY}")
        for one, other in zip(old, new, strict=True)
    )


def _own_tmpfs(task: Task) -> list[str]:
    assert task.container is not None
    entries = ((each, *each.partition(":")) for each in task.container.tmpfs)
    return [
        entry
        for entry, path, _, options in entries
        if options != BELOW_FILES or not any(is_in(file.path, path) for file in task.files)
    ]


def _differences(allowed: Program, after: Program) -> list[str]:
    """The options that differ, also inside containers, agents and members."""
    plain = [replace(each, task=not_as_root(each.task, is_set=False)) for each in (allowed, after)]
    old = plain[0].task
    new = plain[1].task
    options = []
    for field in declare.changes(*plain):
        parts = [getattr(task, field, None) for task in (old, new)]
        if field == "members" and len(old.members) == len(new.members):
            for name, *pair in zip(old.member_names, old.members, new.members, strict=True):
                inner = _differences(*(Program(task=each) for each in pair))
                options += [f"{option} of member {name}" for option in inner]
        elif field in ("container", "agent") and all(parts):
            options += _inner_differences(*parts)
        else:
            options.append(f"`{option_of(field)}`")
    return list(dict.fromkeys(options))


def _inner_differences(old: Any, new: Any) -> list[str]:
    return [
        "the image's repository" if field == "image" else f"`{option_of(field)}`"
        for field in old.__struct_fields__
        if getattr(old, field) != getattr(new, field)
    ]


def _privilege_of(task: Task) -> str:
    """Why any code in this task has privileges on its host; "" if it has none."""
    match workload_of(task):
        case Unit():
            return "with a systemd unit"
        case Postgres() | PostgresProxy():
            return "that has the data of other programs"
        case Ingress():
            return "that serves all routes"
        case Container() as container:
            if needed := privileges(container):
                return f"whose container has {needed[0]}"
            sources = (volume.partition(":")[0] for volume in container.volumes)
            source = next(filter(_is_system_path, sources), "")
            return source and f"whose container mounts {source}"
        case Command() | Agent() | Group() | Address():
            return ""


def _is_system_path(path: str) -> bool:
    """Whether root in a container controls its host through this path. No list of them is complete,
    so SECURITY.md warns of all mounts."""
    parts = [part for part in path.split("/") if part not in ("", ".")]
    if not path.startswith("/") or parts in (["etc", "localtime"], ["etc", "timezone"]):
        return False
    system = ("bin", "boot", "dev", "etc", "lib", "proc", "root", "run", "sbin", "sys", "usr")
    libraries = ("lib32", "lib64", "libx32")
    states = ("containers", "docker", "dpkg", "private", "muster", "muster-api", "muster-worker")
    below_var = [["run"], ["spool"], ["lib", "muster-worker-environments"]]
    below_var += [["lib", each] for each in states]
    is_in_var = parts[:1] == ["var"] and any(
        each[: len(parts) - 1] == parts[1 : len(each) + 1] for each in below_var
    )
    return not parts or ".." in parts or parts[0] in (*system, *libraries) or is_in_var
