"""The differences between two declarations of a program, by the options that users write.

The values of variables and secrets are never shown: the output of `muster apply` ends up in the
logs of CI jobs.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from muster.scheduler.commands.option_values import KINDS, shell
from muster_protocol.programs.options import BY_PATH, DEFAULTS, Option
from muster_protocol.programs.records import (
    Artifact,
    ConfigFile,
    Container,
    Health,
    MemberSchedule,
    Program,
    Task,
)

NONE: Final = "(none)"


def differences(before: Program | None, after: Program, changes: Sequence[str] = ()) -> list[str]:
    """One line for each difference. Without `before`, one for each option that `after` has.
    `changes`: the fields that the daemon has found to differ. Only it can compare secrets."""
    old = before or Program(task=Task())
    lines = [
        *_of_task(*_with_all_counts(old, after)),
        *_of_fields("data", old.data, after.data),
        *_of_fields("program", old, after, but=("routes", "redirects", "allow_from")),
        *_by_name("route", _routes(old), _routes(after), "{} -> {}".format),
        *_by_name("redirect", old.redirects, after.redirects, "{} -> {}".format),
        *_by_name("allow-from", _lists(old), _lists(after), "{} -> {}".format),
    ]
    has_new_id = bool(old.secrets_id and after.secrets_id) and old.secrets_id != after.secrets_id
    has_same_names = old.task.secrets == after.task.secrets
    files = [file for file in after.task.secrets if file in old.task.secrets]
    if after.secret_origins:
        files = [file for file in files if old.secret_origin(file) != after.secret_origin(file)]
    if files and (has_same_names or after.secret_origins) and (has_new_id or "secrets" in changes):
        lines.append(f"secret: new contents (of {', '.join(files)})")
    return lines


def _with_all_counts(*programs: Program) -> Iterator[Task]:
    """The tasks of these programs. If one has `replicas`, each member shows its count."""
    from muster_protocol.programs.slots import count_of, is_replicated

    has_counts = any(map(is_replicated, programs))
    for program in programs:
        members = program.task.members
        counted = (replace(each, replicas=count_of(program, each)) for each in members)
        yield replace(program.task, members=tuple(counted)) if has_counts else program.task


def _lists(program: Program) -> dict[str, str]:
    return {prefix: ",".join(networks) for prefix, networks in program.allow_from.items()}


def _routes(program: Program) -> dict[str, str]:
    return {each.prefix: f"{each.member}:{each.port}".lstrip(":") for each in program.routes}


def _of_task(old: Task, new: Task) -> Iterator[str]:
    no_container = Container(image="")
    before = old.container or no_container
    after = new.container or no_container
    yield from _of_fields("container", before, after, but=("pushed",))
    if before.pushed != after.pushed:
        ids = (each.pushed.id[:12] if each.pushed else NONE for each in (before, after))
        yield f"pushed image: {' -> '.join(ids)}"
    if before.digest != after.digest and not after.resolve:
        yield f"image digest: {before.digest or NONE} -> {after.digest or NONE}"
    yield from _of_fields("agent", old.agent, new.agent)
    yield from _of_fields("deps", old.deps, new.deps)
    apart = ("container", "deps", "health", "environment", "secrets", "files", "members", "name")
    of_member = ("restart", "restarts_alone", "schedule")
    yield from _of_fields("task", old, new, but=(*apart, *of_member, "artifacts"))
    yield from _of_fields("program", old.schedule, new.schedule or MemberSchedule(cron=""))
    policies = [
        each.restart or ("alone" if each.restarts_alone else "group") for each in (old, new)
    ]
    if policies[0] != policies[1]:
        yield f"restart: {' -> '.join(policies)}"
    yield from _of_health(old.health or Health(), new.health or Health())
    yield from _by_name("env", old.environment, new.environment, lambda _old, _new: "changed")
    secrets = dict.fromkeys(old.secrets), dict.fromkeys(new.secrets)
    yield from _by_name("secret", *secrets, lambda _old, _new: "changed")
    files = [{file.path: file for file in task.files} for task in (old, new)]
    yield from _by_name("file", files[0], files[1], _file_change)
    yield from _by_name("artifact", old.artifacts, new.artifacts, _artifact_change)
    yield from _of_members(old, new)


def _of_fields(part: str, old: Any, new: Any, *, but: Sequence[str] = ()) -> Iterator[str]:
    """The options in which one part of two declarations differs. None stands for its defaults."""
    for field, value in msgspec.structs.asdict(new or DEFAULTS[part]).items():
        earlier = getattr(old or DEFAULTS[part], field)
        option = BY_PATH.get(f"{part}.{field}")
        if earlier != value and option and option.key and field not in but:
            yield f"{option.key}: {_shown(option, earlier)} -> {_shown(option, value)}"


def _of_health(old: Health, new: Health) -> Iterator[str]:
    if (old.target, old.command, old.from_image) != (new.target, new.command, new.from_image):
        yield f"health: {_check(old)} -> {_check(new)}"
    yield from _of_fields("health", old, new, but=("from_image",))


def _check(health: Health) -> str:
    """A health check as users write it, without the password in its URL."""
    if health.from_image:
        return "image"
    return re.sub("//[^/]*@", "//***@", health.target) or _shown(
        BY_PATH["task.where"], health.command
    )


def _by_name(
    option: str, old: Mapping[str, Any], new: Mapping[str, Any], how: Callable[[Any, Any], str]
) -> Iterator[str]:
    """The entries that were added, changed or removed. `how` describes a change."""
    for name, value in new.items():
        if name not in old:
            yield f"{option} {name}: added"
        elif old[name] != value:
            yield f"{option} {name}: {how(old[name], value)}"
    yield from (f"{option} {name}: removed" for name in old if name not in new)


def _artifact_change(old: Artifact, new: Artifact) -> str:
    return f"{old.digest[:12]} -> {new.digest[:12]}"


def _file_change(old: ConfigFile, new: ConfigFile) -> str:
    import difflib

    parts = []
    if old.content != new.content:
        lines = [file.content.splitlines(keepends=True) for file in (old, new)]
        edits = difflib.SequenceMatcher(None, lines[0], lines[1]).get_opcodes()
        count = sum(max(b - a, d - c) for tag, a, b, c, d in edits if tag != "equal")
        parts.append(f"{count} {'line' if count == 1 else 'lines'} changed")
    if old.is_executable != new.is_executable:
        parts.append("now executable" if new.is_executable else "no longer executable")
    return ", ".join(parts)


def _of_members(old: Task, new: Task) -> Iterator[str]:
    before = dict(zip(old.member_names, old.members, strict=True))
    after = dict(zip(new.member_names, new.members, strict=True))
    # A member without a name is called after its image, so another tag renames it.
    gone = [name for name, task in before.items() if name not in after and _is_unnamed(task)]
    come = [name for name, task in after.items() if name not in before and _is_unnamed(task)]
    renamed = dict(zip(gone, come, strict=True)) if len(gone) == len(come) else {}
    before = {renamed.get(name, name): task for name, task in before.items()}
    for name, task in after.items():
        if name not in before:
            yield f"member {name}: added"
        yield from (f"member {name}: {line}" for line in _of_task(before.get(name, Task()), task))
    yield from (f"member {name}: removed" for name in before if name not in after)
    old_order = [name for name in before if name in after]
    new_order = [name for name in after if name in before]
    if old_order != new_order:
        yield f"order of members: {', '.join(old_order)} -> {', '.join(new_order)}"


def _is_unnamed(task: Task) -> bool:
    return not (task.name or task.unit)


def _shown(option: Option, value: Any) -> str:
    """The value of a field, as users write it."""
    if isinstance(value, bool):
        return (option.choices or ("false", "true"))[value] or NONE
    if option.choices:
        return str(value or option.choices[0])
    if option.kind == "entrypoint" and value == ():
        return '""'
    if not value:
        return "0" if option.part == "data" and value == 0 else NONE
    if option.kind == "shell" and value == shell(value[-1]):  # users write one text for a shell
        return str(value[-1])
    if option.kind in ("words", "shell", "entrypoint"):
        return shlex.join(value)
    if isinstance(value, dict):
        return ", ".join(f"{name}={each}" for name, each in value.items())
    if isinstance(value, tuple):
        return ", ".join(value)
    if option.kind == "size" and value % 1024:
        return str(value)
    if isinstance(value, float):
        value = float(f"{value:.15g}")  # 1.1h is 3960.0000000000005 seconds
    if isinstance(value, str):
        return value[:12] if option.field in ("digest", "lock", "project") else value
    return str(KINDS[option.kind].write(value))
