"""The hostname of a container that declares none.

Each start makes a new container, to which Podman would give a random name. But programs such as
RabbitMQ name their data after it. So the worker passes `default_hostname`.

In the network of its host, a container has the host's name, which programs announce to others. That
stays so, unless the container has data that move to another host. Its declaration then gets the
default as its `hostname`. One that already runs by its host's name keeps it, and so finds its data.
"""

from __future__ import annotations

import re

from msgspec.structs import replace

from muster_protocol.programs.folders import mounted_folders
from muster_protocol.programs.records import Program, Task
from muster_protocol.programs.rules.containers import NAME_CHARACTERS_MAX


def default_hostname(name: str, instance: str = "0") -> str:
    """`name`: of a member, or else of the program. `instance`: its number, or its node's name."""
    suffix = "" if instance == "0" else f"-{_label(instance)[: NAME_CHARACTERS_MAX // 2]}"
    return ((_label(name) or "container")[: NAME_CHARACTERS_MAX - len(suffix)] + suffix).strip("-")


def _label(text: str) -> str:
    return re.sub(r"[^A-Za-z0-9]", "-", text).strip("-")


def with_hostnames(name: str, wanted: Program, before: Program | None, *, may_add: bool) -> Program:
    """With a hostname for each container that takes data from one host's network to another's.
    `may_add`: the cluster has `features.STABLE_HOSTNAMES`."""
    deployed = _moving_with_data(before.task) if before is not None else {}
    moving = _moving_with_data(wanted.task)

    def named(member: str, task: Task) -> Task:
        is_due = bool(deployed[member]) if member in deployed else may_add
        if task.container is None or moving.get(member) != "" or not is_due:
            return task
        hostname = default_hostname(task.name or name)
        return replace(task, container=replace(task.container, hostname=hostname))

    task = wanted.task
    members = tuple(map(named, task.member_names, task.members))
    return replace(wanted, task=replace(named("", task), members=members))


def _moving_with_data(task: Task) -> dict[str, str]:
    """The hostnames of such containers, by member."""
    with_data = {place.member for place in mounted_folders(task)}
    return {
        member: each.container.hostname
        for member, each in (("", task), *zip(task.member_names, task.members, strict=True))
        if member in with_data and each.container and each.container.network == "host"
    }
