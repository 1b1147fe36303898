"""The rules for a group: its members, their names, its network and its volume."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from msgspec.structs import replace

from muster_protocol.programs.member_jobs import jobs_of, last_started
from muster_protocol.programs.ports import published
from muster_protocol.programs.records import Container, Program, Task
from muster_protocol.programs.rules.broken import broken_if, first_broken, first_reason, repeated
from muster_protocol.programs.rules.containers import why_no_name, why_ports_collide
from muster_protocol.programs.rules.paths import VOLUME_NAME, why_no_volume
from muster_protocol.programs.rules.tasks import UNIT_FILE_FIELDS, why_no_task
from muster_protocol.programs.schedule import why_never, why_no_step

NOT_OF_A_MEMBER: Final = {
    "address": "address",
    "second_address": "second-address",
    "where": "where",
    "agent": "module",
    "members": "members",
    "data": "data",
    "more_data": "data",
    "data_engine": "data-engine",
    "has_network": "network",
    "start_within_s": "start-within",
    "like_cron": "like-cron",
    "may": "may",
    "needs": "gpus",
    "deps": "deps",
    "blobs": "blobs",
}
"""Fields that would have no effect there, each with its option."""

DNS_PORT: Final = 53


def why_no_group(program: Program) -> str:
    """Why a program with members can never run."""
    task = program.task
    fields = (*UNIT_FILE_FIELDS, "files")
    member_field = next((name for name in fields if name != "secrets" and getattr(task, name)), "")
    containers = [each.container for each in task.members if each.container is not None]
    jobs = jobs_of(task)
    last = task.members[last_started(task)]
    return (
        first_broken(
            (task.once, "a group runs all the time: declare a job as a program of its own"),
            (
                task.data and task.units,
                "a group with units has no `data`: mount shared storage as its first member",
            ),
            (member_field, f"the whole group has no {member_field}: write that for each member"),
            (
                all(each.once for each in task.members),
                "a group needs a member without `once`: declare a job as a program of its own",
            ),
            (
                all(each.once or each.schedule for each in task.members),
                "a group needs a member that keeps running: declare a job as a program of its own",
            ),
            (
                jobs and task.may_overlap,
                "a member with `cron` could run twice: leave out `everywhere` and `when-alone`",
            ),
            (
                any(route.member in jobs for route in program.routes),
                "a member with `cron` serves nobody: leave out its `route`",
            ),
            (task.has_network and not containers, "only containers join a group's `network`"),
            (
                containers and any(set(":,") & set(path) for path in task.volume),
                "Podman cannot mount its `data`: name a directory without a colon or a comma",
            ),
            broken_if(why_no_task(task)),
        )
        or first_reason(_numbered(task, number) for number in range(len(task.members)))
        or first_broken(
            (
                not last.awaits_health,
                "no member follows the last one: leave out its `await-health`",
            ),
            broken_if(_why_names_collide(task)),
            broken_if(why_ports_collide(containers)),
        )
    )


def why_member_only(task: Task) -> str:
    """Why a program's own task cannot have what it has: that is for members."""
    container = task.container or Container(image="")
    key = first_broken(
        (task.name, "name"),
        (task.restarts_alone, "restart"),
        (not task.awaits_health, "await-health"),
        (container.aliases, "alias"),
        (container.is_internal, "internal"),
        (container.permissions, "permissions"),
        (task.restarts_with, "restart-with"),
        (task.is_migration, "migration"),
        (task.schedule, "schedule"),
        (task.replicas, "Task.replicas"),
    )
    return first_broken(
        (key, f"only a member of a group has `{key}`"),
        (task.has_network and not task.members, "only a group has a network of its own"),
    )


def why_no_owner(task: Task) -> str:
    """Why no member can get one of the secrets that are named MEMBER/FILE."""
    members = {each.name: each for each in task.members}
    for secret in task.secrets:
        owner, _, file = secret.rpartition("/")
        if owner and owner not in members:
            return f"the secret {secret} is for a member, but none is named {owner}"
        if owner and members[owner].unit:
            return f"member {owner}: a unit has its own secrets: leave out `secret`"
        if owner and file in task.secrets:
            return f"member {owner}: the whole group has the secret {file}, too: leave one out"
    return ""


def _numbered(group: Task, index: int) -> str:
    member = group.members[index]
    reason = _why_no_member(member) or _why_not_in(group, member)
    reason = reason or _why_no_restart_with(member, group.member_names[:index])
    return f"member {index + 1}: {reason}" if reason else ""


def _why_no_restart_with(member: Task, earlier: Sequence[str]) -> str:
    unknown = first_reason(name for name in member.restarts_with if name not in earlier)
    return first_broken(
        (unknown, f"`restart-with` names {unknown}, which is no member before it"),
        (
            member.restarts_with and (member.once or member.schedule),
            "it runs to its end: leave out `restart-with`",
        ),
    )


def _why_no_member(task: Task) -> str:
    misplaced = first_reason(key for name, key in NOT_OF_A_MEMBER.items() if getattr(task, name))
    return first_broken(
        (
            bool(task.container or task.command) == bool(task.unit),
            "a member is one command, or one systemd unit, or one container",
        ),
        (misplaced, f"a member cannot have `{misplaced}`"),
        broken_if(_why_no_job(task)),
        broken_if(task.name and why_no_name(task.name, "name for a member")),
        (task.once and task.restarts_alone, "with `once`, it never restarts: leave out `restart`"),
        (
            task.once and task.health,
            "with `once`, its exit code counts: give the `health` check to another member",
        ),
        (task.once and task.is_mount, "a mount does not end by itself: leave out `once`"),
        (
            not task.awaits_health and not task.health,
            "`await-health` is about a health check: name that as `health`",
        ),
    ) or why_no_task(task)


def _why_no_job(member: Task) -> str:
    schedule = member.schedule
    if schedule is None:
        return "a member cannot have `time-limit` without `cron`" if member.limit_s else ""
    key = first_broken(
        (member.is_migration, "migration"),
        (member.once, "once"),
        (member.restarts_alone, "restart"),
        (member.health, "health"),
        (member.container and member.container.publish, "port"),
    )
    return first_broken(
        (key, f"with `cron`, it runs to its end at its times: leave out `{key}`"),
        (member.is_mount, "a mount does not end by itself: leave out `cron`"),
        (not member.name, "a member with `cron` needs a `name`"),
        broken_if(why_no_step(schedule.cron) or why_never(schedule.cron, schedule.zone)),
    )


def _why_not_in(group: Task, member: Task) -> str:
    """Why a member's container does not fit the network or the volume of its group."""
    container = member.container
    if container is None:
        return ""
    leaving = next(
        (each for each in container.volumes if ".." in each.split(":")[0].split("/")), ""
    )
    return first_broken(
        (
            group.has_network and container.network not in ("", "host", "none"),
            'it is in the network of its group: leave out its own `network`, or write "host"',
        ),
        (
            group.has_network and container.network and container.aliases,
            "with its own `network`, the other members cannot find it: leave out its `alias`",
        ),
        (
            group.has_network and not member.name,
            "the other members find it by its name: give it a `name`",
        ),
        (
            group.has_network
            and not container.network
            and any(map(_takes_dns_port, container.publish)),
            "the group's DNS server needs port 53, too: name an address, as in 192.0.2.9:53:53/udp",
        ),
        (
            container.aliases and not group.has_network,
            'an `alias` needs a network: write network = "private" above the members',
        ),
        (
            container.is_internal and (container.network or not group.has_network),
            "`internal` is for a member in the `network` of its group",
        ),
        (group.data and leaving, f"write the volume {leaving} without .."),
        broken_if(group.data and _why_hidden(group, member)),
    )


def _why_hidden(group: Task, member: Task) -> str:
    """Apply the rules for a single container with this volume."""
    assert member.container is not None
    volumes = tuple(
        f"{group.data}/{volume}" if VOLUME_NAME.fullmatch(volume.partition(":")[0]) else volume
        for volume in member.container.volumes
    )
    container = replace(member.container, volumes=volumes)
    return why_no_volume(Task(container=container, data=group.data, more_data=group.more_data))


def _why_names_collide(group: Task) -> str:
    """DNS ignores case. Members without a `name` may be alike: they get numbers."""
    given = [each.name for each in group.members if each.name]
    given += [alias for each in group.members if each.container for alias in each.container.aliases]
    derived = {Task(members=(each,)).member_names[0] for each in group.members if not each.name}
    names = [*sorted({name.lower() for name in derived}), *(name.lower() for name in given)]
    twice = repeated(names)
    return f"{twice} is twice among the names and aliases of the members" if twice else ""


def _takes_dns_port(ports: str) -> bool:
    """Whether these ports include 53 on all addresses of the host."""
    found = published(ports)
    everywhere = ("", "0.0.0.0")  # noqa: S104 (only compared, never bound)
    return found is not None and found.address in everywhere and DNS_PORT in found.outside
