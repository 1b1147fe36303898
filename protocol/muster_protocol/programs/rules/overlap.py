"""The rules for a container with `start-first`."""

from __future__ import annotations

from typing import Final

from muster_protocol.programs.ports import endpoint_of, is_loopback, published
from muster_protocol.programs.records import Health, Program, Task
from muster_protocol.programs.rules.broken import first_broken, first_reason
from muster_protocol.programs.rules.paths import VOLUME_NAME

PUBLIC_PORT: Final = (
    "with `start-first`, it would not see the clients of a published port: give it a `route`, or "
    "publish the port on 127.0.0.1"
)


def why_no_overlap(program: Program) -> str:
    """Why a container of this program cannot start beside its old version."""
    task = program.task
    if not task.members:
        return _why_not(task) or _why_no_group(task)
    return first_reason(
        f"member {number}: {reason}"
        for number, member in enumerate(task.members, start=1)
        if (reason := _why_not(member, has_network=task.has_network))
    )


def _why_not(task: Task, *, has_network: bool = True) -> str:
    container = task.container
    if container is None or not container.starts_first:
        return ""
    ports = list(filter(None, map(published, container.publish)))
    public = [port for port in ports if not is_loopback(port.address)]
    return first_broken(
        (task.once or task.schedule, "`start-first` is for a container that keeps running"),
        (task.health is None, "`start-first` switches once the new version works: add `health`"),
        (not has_network, '`start-first` needs network = "private" above the members'),
        (container.network, "with `start-first`, it has a private network: leave out `network`"),
        (public, PUBLIC_PORT),
        (
            any(port.protocol != "tcp" for port in ports),
            "`start-first` switches only TCP connections: leave out its other ports",
        ),
        (
            task.health and not _checks_itself(task.health, task.name),
            "with `start-first`, the `health` check has to reach the new version: use 127.0.0.1",
        ),
    )


def _why_no_group(task: Task) -> str:
    """Why a single container cannot become the member of a group (`overlap.as_group`)."""
    container = task.container
    if container is None or not container.starts_first:
        return ""
    sources = (volume.partition(":")[0] for volume in container.volumes if task.data)
    named = first_reason(source for source in sources if VOLUME_NAME.fullmatch(source))
    return first_broken(
        (task.needs, "two versions cannot share their `gpus`: leave out `start-first`"),
        (named, f"with `start-first` and `data`, name a path in place of the volume {named}"),
    )


def _checks_itself(health: Health, name: str) -> bool:
    host, _ = endpoint_of(health.target)
    return not health.target or is_loopback(host) or host == name.lower()
