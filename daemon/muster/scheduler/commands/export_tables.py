"""Turns a stored program back into a table of `muster apply`. This undoes `declaring`."""

from __future__ import annotations

import base64
import os
from collections.abc import Iterator
from itertools import chain
from typing import Any

import msgspec
from msgspec.structs import replace

from muster.control.cli.context import Context
from muster.control.cli.parser import SECONDS_MAX
from muster.scheduler.commands.declaring import GROUP_NETWORK, declared, default_stop_s, from_table
from muster.scheduler.commands.option_tables import STORED
from muster.scheduler.commands.option_values import KINDS
from muster.scheduler.commands.uploads import stored_image_entry
from muster_protocol.control.programs import Declared
from muster_protocol.errors import UsageError
from muster_protocol.programs import declare, images, releases
from muster_protocol.programs.dependencies import with_digests
from muster_protocol.programs.options import TABLE_OPTIONS, option_of
from muster_protocol.programs.ports import published
from muster_protocol.programs.records import ConfigFile, Dependencies, Program, Task
from muster_protocol.programs.routes import with_host_ports
from muster_protocol.programs.schedule import delay_of


def table_of(name: str, program: Program) -> dict[str, Any]:
    """The table that declares a program again."""
    task = program.task
    agent = task.agent
    deps = task.deps or Dependencies()
    own_ports, *member_ports = _ports(program)
    members = zip(task.member_names, task.members, member_ports, strict=True)
    computed = {
        "port": own_ports,
        "data": list(task.volume),
        "secret": dict.fromkeys(task.secrets_of(""), STORED),
        "random-delay": program.delay_s and _longest_delay(name, int(program.delay_s)),
        # Without this key, the cluster's default would apply.
        "on-failure": program.has_trial and (program.on_failure or "pause"),
        "once": task.once and not program.has_schedule,
        "module": agent and f"{agent.module}:{agent.kind}".removesuffix(":"),
        "stored-code": agent.digest if agent else deps.project,
        "stored-deps": deps.lock,
        "deps": None,
        "project": None,
        "data-from": None,  # it counts for one start, and the daemon keeps it
        "stopped": not program.is_wanted,
        "members": [_member_table(name, program, *each) for each in members],
    }
    if task.command[:1] == ("--",):  # `declared` takes the first one for the end of the options
        computed["command"] = ["--", *task.command]
    if task.data_engine and program.data is not None:  # it has another default
        computed["data-every"] = KINDS["time"].write(program.data.every_s)
    if task.members:
        computed["route"] = None
    if task.has_network:
        computed["network"] = GROUP_NETWORK
    if program.at_boot:  # it implies `everywhere`, but not what that key implies
        computed["everywhere"] = None
    elif program.everywhere and agent is None:  # implied, and unsafe if `everywhere` is removed
        computed["when-alone"] = None
    return _table(program, computed)


def _member_table(
    group: str, program: Program, name: str, member: Task, ports: list[str]
) -> dict[str, Any]:
    secrets = member.name and dict.fromkeys(program.task.secrets_of(member.name), STORED)
    routes = tuple(route for route in program.routes if route.member == name)
    times = msgspec.structs.asdict(member.schedule) if member.schedule else {}
    own = Program(task=member, routes=routes, **times)
    computed = {
        "port": ports,
        "secret": secrets,
        "replicas": member.replicas,
        "random-delay": own.delay_s and _longest_delay(f"{group}/{name}", int(own.delay_s)),
        **({"once": None} if member.is_migration else {}),
    }
    table = _table(own, computed)
    return table | ({"restart": member.restart} if member.restart else {})


def remarks(program: Program) -> Iterator[str]:
    """The state that an existing program keeps, but that a new one would not get from its table."""
    for image, container in images.containers(program.task).items():
        if container.digest:
            yield f"In this cluster, {image} is pinned to {container.digest}."
    if program.is_paused:
        yield "In this cluster, the schedule is held."
    if program.task.once and program.is_wanted and not (program.has_schedule or program.at_boot):
        yield "A cluster that lacks this job runs it at once, unless you add `stopped = true`."
    if program.data is not None and program.data.use:
        yield f"In this cluster, the volume was once taken from {program.data.use}."


def unknown_fields(record: bytes) -> str:
    """Why this release cannot read all of a stored program; "" if it can."""
    try:
        msgspec.msgpack.decode(record, type=Declared)
    except msgspec.ValidationError as error:
        return f"it needs a newer muster on this machine ({error})"
    return ""


def mismatch(name: str, program: Program, table: dict[str, Any], context: Context) -> str:
    """Read a table back as `muster apply` and the daemon would, and say how the result differs. The
    Python API can declare values for which there is no option."""
    try:
        again = declared(name, from_table(table), context, directory=os.devnull)["program"]
        again = replace(again, task=with_digests(again.task, code=b"", lock=b""))
        again = declare.completed(again, name=name, files=program.task.secrets, size=0)
    except UsageError as error:
        return f"muster apply would refuse it: {error}"
    again = declare.with_choice(images.inherited(again, [program]), program, has_data=True, wall=0)
    again = replace(again, on_failure=program.on_failure, is_paused=program.is_paused)
    again = with_host_ports(name, again, program)
    plain = replace(program, task=releases.not_as_root(program.task, is_set=False))
    changed = ", ".join(map(option_of, declare.changes(plain, again)))
    return changed and f"muster apply would change its {changed}"


def _table(program: Program, computed: dict[str, Any]) -> dict[str, Any]:
    """`computed` overrides the options' rows. A false value in it leaves the key out."""
    task = program.task
    pushed = task.container.pushed if task.container else None
    has_stop_timeout = task.stop_within_s != default_stop_s(task)
    computed = computed | {
        "stop-after": has_stop_timeout and KINDS["time"].write(task.stop_within_s),
        "file": None,
        "artifact": None,
        "stored-artifact": {
            name: f"{each.digest}/{each.file}".rstrip("/") for name, each in task.artifacts.items()
        },
        "stored-image": pushed and stored_image_entry(pushed),
        "inline-file": list(map(_inline_file, task.files)),
    }
    table = {}
    for option in TABLE_OPTIONS:
        if option.key not in computed and (value := option.value_in(program)) is not None:
            if option.kind == "switch" and option.choices:
                value = option.choices[value]
            table[option.key] = KINDS[option.kind].write(value)
    return table | {key: value for key, value in computed.items() if value}


def _inline_file(file: ConfigFile) -> dict[str, Any]:
    table = {"path": file.path, **({"executable": True} if file.is_executable else {})}
    try:
        return table | {"text": file.content.decode()}
    except UnicodeDecodeError:
        return table | {"base64": base64.b64encode(file.content).decode()}


def _longest_delay(name: str, delay_s: int) -> str:
    """Only the delay that the name has chosen is stored. This finds a limit for which the name
    chooses it again, and tries round limits first."""
    limits = chain(*(range(step, int(SECONDS_MAX) + 1, step) for step in (3_600, 60, 1)))
    limit = next((each for each in limits if delay_of(name, each) == delay_s), delay_s)
    return str(KINDS["time"].write(limit))


def _ports(program: Program) -> list[list[str]]:
    """The values of `port` for the program, and then for each member."""
    unused = dict(program.ports)
    tasks = (program.task, *program.task.members)
    ports = [_published(task, program.ports, unused) for task in tasks]
    ports[0] += [f"{name}={number}" for name, number in unused.items()]
    return ports


def _published(task: Task, named: dict[str, int], unused: dict[str, int]) -> list[str]:
    """A container's ports, with names that this removes from `unused`."""
    values = []
    for index, text in enumerate(task.container.publish if task.container else (), start=1):
        name = f"port-{index}"  # only the names of services are stored
        if (port := published(text)) and port.is_service and port.outside:
            fitting = [each for each in (*unused, *named) if named[each] == port.outside[0]]
            name = (*fitting, *unused, name)[0]  # if none fits, a later port has taken its name
            if fitting:
                unused.pop(name, None)
        values.append(f"{name}={text}")
    return values
