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

from muster.scheduler.commands.option_values import shell
from muster_protocol.programs.options import option_of
from muster_protocol.programs.records import (
    AgentCode,
    ConfigFile,
    Container,
    DataRules,
    Dependencies,
    Health,
    Program,
    Task,
)

NONE: Final = "(none)"

_NESTED_OPTIONS: Final[Mapping[tuple[type, str], str]] = {
    (Health, "every_s"): "health-interval",
    (Health, "within_s"): "health-timeout",
    (Health, "failures"): "health-failures",
    (Health, "start_period_s"): "health-start-period",
    (DataRules, "every_s"): "data-every",
    (DataRules, "copies"): "data-replicas",
    (DataRules, "max_loss_s"): "max-loss",
    (DataRules, "use"): "data-from",
}

_WORDS: Final[Mapping[str, tuple[str, str]]] = {
    "waits": ("skip", "wait"),
    "may_overlap": ("stop", "keep"),
    "has_network": (NONE, "private"),
    "restarts_alone": ("group", "alone"),
}
"""The values of the options that are stored as false and true."""

_NO_OPTIONS: Final = frozenset(
    (
        *("version", "is_wanted", "declared_wall", "asked_wall", "alike_since", "is_paused"),
        *("number", "secrets_id", "use_wall", "not_as_root"),
    )
)
"""The daemon sets these fields."""

_SIZES: Final = ((2**40, "T"), (2**30, "G"), (2**20, "M"), (2**10, "K"))
_SPANS: Final = ((86_400, "d"), (3_600, "h"), (60, "m"))


def differences(before: Program | None, after: Program, changes: Sequence[str] = ()) -> list[str]:
    """One line for each difference. Without `before`, one for each option that `after` has.
    `changes`: the fields that the daemon has found to differ. Only it can compare secrets."""
    old = before or Program(task=Task())
    lines = [
        *_of_task(old.task, after.task),
        *_of_fields(old.data or DataRules(), after.data or DataRules()),
        *_of_fields(old, after, but=("task", "data")),
    ]
    has_new_id = bool(old.secrets_id and after.secrets_id) and old.secrets_id != after.secrets_id
    has_same_names = old.task.secrets == after.task.secrets
    if after.task.secrets and has_same_names and (has_new_id or "secrets" in changes):
        lines.append(f"secret: new contents (of {', '.join(after.task.secrets)})")
    return lines


def _of_task(old: Task, new: Task) -> Iterator[str]:
    no_container = Container(image="")
    no_agent = AgentCode(module="")
    before = old.container or no_container
    after = new.container or no_container
    yield from _of_fields(before, after, but=("digest", "resolve"))
    if before.digest != after.digest and not after.resolve:
        yield f"image digest: {before.digest or NONE} -> {after.digest or NONE}"
    yield from _of_fields(old.agent or no_agent, new.agent or no_agent, but=("lock",))
    yield from _of_fields(old.deps or Dependencies(), new.deps or Dependencies())
    apart = ("container", "agent", "health", "environment", "secrets", "files", "members", "name")
    yield from _of_fields(old, new, but=(*apart, "deps"))
    yield from _of_health(old.health or Health(), new.health or Health())
    yield from _by_name("env", old.environment, new.environment, lambda _old, _new: "changed")
    secrets = dict.fromkeys(old.secrets), dict.fromkeys(new.secrets)
    yield from _by_name("secret", *secrets, lambda _old, _new: "changed")
    files = [{file.path: file for file in task.files} for task in (old, new)]
    yield from _by_name("file", files[0], files[1], _file_change)
    yield from _of_members(old, new)


def _of_fields(old: Any, new: Any, *, but: Sequence[str] = ()) -> Iterator[str]:
    """The fields in which two records of one type differ."""
    for field, value in msgspec.structs.asdict(new).items():
        earlier = getattr(old, field)
        if earlier != value and field not in _NO_OPTIONS and field not in but:
            option = _NESTED_OPTIONS.get((type(new), field)) or option_of(field)
            yield f"{option}: {_shown(field, earlier)} -> {_shown(field, value)}"


def _of_health(old: Health, new: Health) -> Iterator[str]:
    if (old.target, old.command) != (new.target, new.command):
        yield f"health: {_check(old)} -> {_check(new)}"
    yield from _of_fields(old, new, but=("target", "command"))


def _check(health: Health) -> str:
    """A health check as users write it, without the password in its URL."""
    return re.sub("//[^/]*@", "//***@", health.target) or _shown("where", health.command)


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


def _shown(field: str, value: Any) -> str:
    """The value of a field, as users write it."""
    if isinstance(value, bool):
        return _WORDS.get(field, ("false", "true"))[value]
    if field == "on_failure":
        return str(value or "pause")
    if field == "entrypoint" and value == ():
        return '""'
    if field in ("copies", "max_loss_s") and not value:
        return "0"
    if not value:
        return NONE
    if field == "where" and value == shell(value[-1]):  # users write one text for a shell
        return str(value[-1])
    if field in ("command", "where", "entrypoint"):
        return shlex.join(value)
    if field.endswith("_s"):
        return _in_units(value, _SPANS, "s")
    if "_bytes" in field:
        return _in_units(value, _SIZES, "")
    if isinstance(value, dict):
        return ", ".join(f"{name}={each}" for name, each in value.items())
    if isinstance(value, tuple):
        return ", ".join(value)
    return str(value[:12] if field in ("digest", "lock", "project") else value)


def _in_units(value: float, units: Sequence[tuple[int, str]], plain: str) -> str:
    """A number in the largest unit that divides it."""
    size, unit = next((each for each in units if value % each[0] == 0), (1, plain))
    return f"{value / size:.15g}{unit}"
