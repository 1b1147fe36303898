"""The entries of `[worker]` that a host needs before it takes a program."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from fnmatch import fnmatchcase
from typing import Final

from muster_protocol.programs import workloads
from muster_protocol.programs.images import repository
from muster_protocol.programs.privileges import privileges
from muster_protocol.programs.records import Container, Program, Task

DEFAULT_USER: Final = "muster-agents"
"""The package creates it for programs."""

Entry = tuple[str, str]
"""The key of a setting, and one value of its list."""


def needed_settings(programs: Iterable[Program], *, default_user: str = "") -> dict[str, list[str]]:
    """The lists that let one host run all these programs, by their keys. `default_user` comes
    first among the users, because programs that name none run as the first one."""
    needed: dict[str, set[str]] = {}
    for program in programs:
        labels = (("labels", f"{name}={value}") for name, value in program.labels.items())
        for key, value in (*_of_task(program.task), *labels):
            needed.setdefault(key, set()).add(value)
    settings = {key: sorted(values) for key, values in needed.items()}
    if "users" in needed:
        settings["users"] = [default_user, *sorted(needed["users"] - {"", default_user})]
    return settings


def is_covered(key: str, needed: str, present: Sequence[str]) -> bool:
    """Whether the present values of a setting already allow what this one would."""
    if key == "data":
        return any(f"{needed}/".startswith(each.rstrip("/") + "/") for each in present)
    return any(each == needed or fnmatchcase(needed, each) for each in present)


def _of_task(task: Task) -> Iterator[Entry]:
    yield from _of_workload(task)
    yield from (("data", directory) for directory in task.volume)
    yield from (("addresses", address) for address in task.addresses)
    if task.health is not None and task.health.command and task.container is None:
        yield "users", task.user


def _of_workload(task: Task) -> list[Entry]:
    match workload := workloads.workload_of(task):
        case workloads.Command() | workloads.Agent() | workloads.Ingress() | workloads.Address():
            return [("users", task.user)]
        case workloads.Unit(name):
            return [("units", name)]
        case workloads.Group(members):
            return [entry for member in members for entry in _of_task(member)]
        case Container():
            key = "images" if workload.pushed is None else "pushed_images"
            images = [(key, pattern) for pattern in _image_patterns(workload.image)]
            return images + [("privileges", name) for name in privileges(workload)]


def _image_patterns(image: str) -> list[str]:
    """They allow the image and its later versions, but no other repository."""
    name = repository(image)
    if image == name:
        return [name, f"{name}:*"]
    return [f"{name}@*" if image.startswith(f"{name}@") else f"{name}:*"]
