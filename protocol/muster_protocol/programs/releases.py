"""Which changes of a program a caller with the role `deploy` may make.

With `deploy` for all names, a caller may declare any program. It gives none more rights than it has
itself, and does not change one that has more.

A *limited* `deploy` makes only a release of an existing program: it changes the image's tag, the
code, its packages, the command, the environment, the files and the secrets. All other fields can
lead to root or to another program, and so can any change of what runs with privileges. The
comparison starts from the old record and lists what may differ, so a new field is refused until
somebody allows it here.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from msgspec.structs import replace

from muster_protocol.access.rights import EVERYTHING, Rights, refusal, rights_of
from muster_protocol.errors import Refused
from muster_protocol.programs import declare
from muster_protocol.programs.options import option_of
from muster_protocol.programs.privileges import privileges
from muster_protocol.programs.records import Program, Task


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
    allowed = replace(
        before,
        task=_released(before.task, after.task),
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
        if why := _privilege_of(each):
            raise beyond_release(rights, f"change a program {why}", who=who)


def beyond_release(rights: Rights, action: str, *, who: str) -> Refused:
    """The error for something that a limited `deploy` cannot do."""
    error = refusal(who, rights, "deploy", EVERYTHING)
    return Refused(error.reason, f"a limited deploy cannot {action}: {error}", error.details)


def host_users(task: Task) -> Iterator[str]:
    """The users as whom a task runs code on its host, outside containers. "" is the host's first
    `[worker] users`."""
    for each in task.members or (task,):
        if each.container is None and not each.unit:
            yield each.user


def check_neighbours(
    rights: Rights, task: Task, programs: Mapping[str, Program], *, default_user: str, who: str
) -> None:
    """Errors: Refused if the task shares a user with a program outside the caller's grants that has
    secrets, rights or a volume. Its code could read those. The error does not name that program."""

    def users_of(each: Task) -> set[str]:
        return {user or default_user for user in host_users(each)}

    for name, program in programs.items():
        other = program.task
        has_valuables = other.secrets or other.may or other.data
        shared = users_of(task) & users_of(other)
        if shared and has_valuables and not rights.covers("deploy", name):
            action = f"change a program that shares the user {min(shared)} with one that has "
            action += "secrets, rights or a volume (an administrator gives it a --user of its own)"
            raise beyond_release(rights, action, who=who)


def not_as_root(task: Task, *, is_set: bool = True) -> Task:
    """The task with `Task.not_as_root`, wherever it runs code outside containers."""
    members = tuple(not_as_root(each, is_set=is_set) for each in task.members)
    return replace(
        task, members=members, not_as_root=is_set and any(True for _ in host_users(task))
    )


def _released(before: Task, after: Task) -> Task:
    """`before`, with the fields of a release from `after`."""
    if before.unit:
        return before
    container = before.container
    if (
        container
        and after.container
        and _repository(container.image) == _repository(after.container.image)
    ):
        container = replace(container, image=after.container.image)
    agent = before.agent
    if agent and after.agent:
        agent = replace(after.agent, python=agent.python, keyed=agent.keyed)
    members = before.members
    if len(members) == len(after.members):
        members = tuple(map(_released, members, after.members))
    return replace(
        before,
        container=container,
        agent=agent,
        members=members,
        command=after.command,
        deps=after.deps,
        environment=after.environment,
        files=after.files,
        secrets=after.secrets,
    )


def _repository(image: str) -> str:
    """An image without its tag and digest. A colon before the last slash is a registry's port."""
    folder, slash, name = image.partition("@")[0].rpartition("/")
    return folder + slash + name.partition(":")[0]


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
    if task.unit:
        return "with a systemd unit"
    if task.container is None:
        return ""
    if needed := privileges(task.container):
        return f"whose container has {needed[0]}"
    sources = (volume.partition(":")[0] for volume in task.container.volumes)
    if source := next(filter(_is_system_path, sources), ""):
        return f"whose container mounts {source}"
    return ""


def _is_system_path(path: str) -> bool:
    """Whether root in a container controls its host through this path. No list of them is complete,
    so SECURITY.md warns of all mounts."""
    parts = [part for part in path.split("/") if part not in ("", ".")]
    if not path.startswith("/") or parts in (["etc", "localtime"], ["etc", "timezone"]):
        return False
    system = ("bin", "boot", "dev", "etc", "lib", "proc", "root", "run", "sbin", "sys", "usr")
    below_var = (["run"], ["spool"], ["lib", "containers"], ["lib", "muster"])
    is_in_var = parts[:1] == ["var"] and any(
        each[: len(parts) - 1] == parts[1 : len(each) + 1] for each in below_var
    )
    return not parts or ".." in parts or parts[0] in system or is_in_var
