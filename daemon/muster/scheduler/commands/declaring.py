"""Make the declaration of a program from the options of `muster run`, or a table of `muster apply`.

The daemon checks the result (`programs.rules`). Refused here is only what it could not see.
"""

from __future__ import annotations

import os
import re
from typing import TYPE_CHECKING, Any, Final

import msgspec
from msgspec.structs import replace

from muster.agents.commands import packing
from muster.control.cli.parser import Misused
from muster.scheduler.commands.local_files import LocalFiles
from muster.scheduler.commands.option_tables import from_table
from muster.scheduler.commands.option_values import allow_lists, redirects
from muster.scheduler.commands.run_options import add_allow_empty, add_options, fields_of, given
from muster_protocol.errors import UsageError
from muster_protocol.programs.records import (
    BTRFS_INTERVAL_S,
    NAME,
    Container,
    DataRules,
    Dependencies,
    Health,
    MemberSchedule,
    Program,
    Route,
    Task,
)
from muster_protocol.programs.workloads import (
    Address,
    Agent,
    Command,
    Group,
    Ingress,
    Unit,
    workload_of,
)

if TYPE_CHECKING:
    import argparse

    from muster.control.cli.context import Context
    from muster.scheduler.commands.uploads import Uploads

__all__ = ["add_allow_empty", "add_options", "declared", "from_table", "warn_of_zone"]

SECRET_BYTES_MAX: Final = 64 * 1024
"""The largest secret file. A whole declaration may not be larger, either."""

STOP_TIMEOUT_S: Final = 5.0
UNIT_STOP_TIMEOUT_S: Final = 90.0
"""systemd's own default. A database may write for a while before it ends."""

GROUP_NETWORK: Final = "private"


def declared(
    name: str, args: argparse.Namespace, context: Context, *, directory: str = ""
) -> dict[str, Any]:
    """The parameters of `retries.put`. `directory`: where the paths of files, secrets and agents
    begin. Errors: UsageError."""
    from muster.scheduler.commands.uploads import Uploads
    from muster_protocol.programs.slots import with_counts

    if re.match(NAME, name) is None:
        rule = "use up to 63 letters, digits, and . _ @ -"
        raise UsageError(f"{name!r} is no name for a program: {rule}")
    if args.cron and args.once:
        raise UsageError("a job runs now (once) or at its times (cron), not both")
    command = args.command[1:] if args.command[:1] == ["--"] else args.command
    local = LocalFiles(directory, context)
    members = getattr(args, "members", ())
    task = _group(args, local, context) if members else _task(args, local)
    uploads = Uploads(name, directory, context)
    task = _with_artifacts(replace(task, command=tuple(command)), args, uploads)
    args.artifact_paths = uploads.paths  # they are not packed as code, too
    task, files = uploads.completed(*_with_code(name, task, args, context, directory))
    rules = fields_of(args, "data")
    if task.data_engine == "btrfs":
        rules.setdefault("every_s", BTRFS_INTERVAL_S)
    fields = fields_of(
        args,
        "program",
        everywhere=args.everywhere or bool(args.pool and not args.replicas),
        zone=args.zone or (_own_zone(context) if args.cron else ""),
        ports=_named_ports([args, *members], task),
        routes=_routes(args, task),
        redirects=redirects([each for table in (args, *members) for each in table.redirect]),
        allow_from=allow_lists([each for table in (args, *members) for each in table.allow_from]),
    )
    program = with_counts(Program(task=task, data=DataRules(**rules) if rules else None, **fields))
    tables = [("", args), *((f"{member.name}/", member) for member in members)]
    texts = [(owner, text) for owner, table in tables for text in table.secret]
    secrets = _secrets(texts, context, directory)
    for owner, table in tables:
        secrets |= {owner + key: value for key, value in _of_variables(table, context).items()}
    request = {"name": name, "program": program, "secrets": secrets, **files}
    # An older daemon refuses these parameters, so they are sent only if they are needed.
    for owner, table in tables:
        for secret in getattr(table, "kept_secrets", ()):
            _check_secret_name(secret)
            request["kept_secrets"] = (*request.get("kept_secrets", ()), owner + secret)
    if getattr(args, "stopped", False):
        request["stays_stopped"] = True
    return request


def _with_artifacts(task: Task, args: argparse.Namespace, uploads: Uploads) -> Task:
    tables = zip(task.members, getattr(args, "members", ()), strict=True)
    members = tuple(_with_artifacts(member, table, uploads) for member, table in tables)
    task = replace(task, container=uploads.with_image(task.container, args))
    return replace(task, members=members, artifacts=uploads.artifacts(args))


def _with_code(
    name: str, task: Task, args: argparse.Namespace, context: Context, directory: str
) -> tuple[Task, dict[str, Any]]:
    """The task with its agent and dependencies, and the parameters that carry their files."""
    from muster.scheduler.commands.pools import pool_task

    if "stored_code" in args and (args.stored_code or args.stored_deps):
        return _with_stored_code(task, args), {"keeps_code": True}
    if args.pool or args.processes:
        return pool_task(name, task, args, context, directory)
    if args.deps or args.project:
        from muster.deps.bundle import bundled

        return bundled(name, task, args, context, directory)
    beside = [] if args.image else [os.path.join(directory, word) for word in task.command]
    agent, code = packing.agent_of(
        beside, args.module, args.python, keyed=args.keyed, without=args.artifact_paths
    )
    if not code:
        return replace(task, agent=agent), {}
    for warning in packing.warnings(beside[0], args.artifact_paths):
        context.terminal.note(warning)
    return replace(task, command=(), agent=agent), {"code": code}


def _with_stored_code(task: Task, args: argparse.Namespace) -> Task:
    if args.deps or args.project or args.pool or args.processes or (args.module and task.command):
        raise UsageError("to upload new code, leave out `stored-code` and `stored-deps`")
    agent, _ = packing.agent_of([], args.module, args.python, keyed=args.keyed)
    deps = Dependencies(lock=args.stored_deps) if args.stored_deps else None
    if agent is not None:
        return replace(task, agent=replace(agent, digest=args.stored_code), deps=deps)
    if deps is None or args.python:
        raise UsageError("stored code needs a `module`, or else `stored-deps` without `python`")
    return replace(task, deps=replace(deps, project=args.stored_code))


def default_stop_s(task: Task) -> float:
    """The stop timeout of a task without `stop-after`."""
    match workload_of(task):
        case Group(members):
            return sum(member.stop_within_s for member in members)
        case Unit():
            return UNIT_STOP_TIMEOUT_S
        case Command() | Container() | Agent() | Address() | Ingress():
            return STOP_TIMEOUT_S


def _group(args: argparse.Namespace, local: LocalFiles, context: Context) -> Task:
    if args.network not in ("", GROUP_NETWORK):
        raise UsageError(
            f'the network of a group is "{GROUP_NETWORK}": write any other for each member'
        )
    if key := _container_key(args):
        raise UsageError(f"the whole group has no `{key}`: write that for each member")
    members = []
    for number, member in enumerate(args.members, start=1):
        try:
            members.append(replace(_member(member, local), schedule=_schedule(member, context)))
        except UsageError as error:
            raise UsageError(f"member {number}: {error}") from error
    task = replace(_task(args, local), members=tuple(members), has_network=bool(args.network))
    return replace(task, stop_within_s=args.stop_after or default_stop_s(task))


def _member(args: argparse.Namespace, local: LocalFiles) -> Task:
    ending = next((key for key in ("migration", "once", "cron") if getattr(args, key)), "")
    if ending and args.restart:
        raise UsageError(f"with `{ending}`, it never restarts: leave out `restart`")
    task = _task(args, local)
    if args.alias and task.container is None:
        raise UsageError("only a container has `alias`: name its `image`")
    if args.secret or args.kept_secrets or args.secret_variables:
        from muster_protocol.programs.rules.containers import why_no_name

        if not args.name:
            raise UsageError("a member with its own `secret` needs a `name`")
        if reason := why_no_name(args.name, "name for a member"):
            raise UsageError(reason)
    if args.restart in ("on-failure", "no"):
        task = replace(task, restart=args.restart, restarts_alone=True)
    return replace(task, name=args.name, replicas=args.replicas or 0)


def _schedule(member: argparse.Namespace, context: Context) -> MemberSchedule | None:
    options = [
        each for each in given(member, "program") if each.field in MemberSchedule.__struct_fields__
    ]
    if not options:
        return None
    if not member.cron:
        raise UsageError(f"`{options[0].key}` is about a schedule: name that as `cron`")
    if member.port:
        raise UsageError("with `cron`, it serves nobody: leave out `port`")
    fields = fields_of(member, "program")
    schedule = MemberSchedule(**{each.field: fields[each.field] for each in options})
    return replace(schedule, zone=member.zone or _own_zone(context))


def _named_ports(tables: list[argparse.Namespace], task: Task) -> dict[str, int]:
    """`Program.ports`. A range counts with its first port. Where members share a name, the last one
    has it, but only in a group that a release could declare. Errors: UsageError."""
    from muster_protocol.programs.members import may_share_port_names

    ports: dict[str, int] = {}
    for table in tables:
        services = [port for port in table.port if port.published.is_service]
        own = {port.name: port.published.outside[0] for port in services}
        twice = [name for name, number in own.items() if ports.get(name, number) != number]
        if twice and not may_share_port_names(task):
            raise UsageError(f"two ports of the group are named {twice[0]}: rename one")
        ports |= own
    return ports


def _routes(args: argparse.Namespace, task: Task) -> tuple[Route, ...]:
    """`Program.routes`, which include those of the members."""
    routes = list(args.route)
    for table, member in zip(getattr(args, "members", ()), task.members, strict=True):
        if table.route and not (member.name or member.unit):
            raise UsageError(f"give the member with the route {table.route[0].name!r} a `name`")
        name = member.name or member.unit.removesuffix(".service")
        routes += [replace(route, member=name) for route in table.route]
    return tuple(routes)


def _task(args: argparse.Namespace, local: LocalFiles) -> Task:
    """The task of a program, or of one member of a group."""
    container = _container(args)
    special = next((port for port in args.port if not port.published.is_plain), None)
    if special is not None and not (container and container.has_own_ports):
        raise UsageError(
            f"port {special.name}: UDP, an address and a range are for a container that publishes "
            "its ports: name one TCP port, or leave it out"
        )
    fields = fields_of(
        args,
        "task",
        environment=local.variables(args.env_file) | dict(args.env),
        files=local.config_files(args.file, is_container=container is not None)
        + getattr(args, "inline_file", ()),
        health=_health(args),
        stop_within_s=args.stop_after or default_stop_s(Task(unit=args.unit)),
        data=args.data[0] if args.data else "",
        more_data=tuple(args.data[1:]),
        name="",  # `--name` names the program, and only a member's task has a name
        secrets=(),  # the daemon sets these
        artifacts={},  # `_with_artifacts` sets these
        deps=None,  # `_with_code` sets these
    )
    return Task(container=container, **fields)


def _health(args: argparse.Namespace) -> Health | None:
    """The check with its times. Errors: UsageError if there are times alone."""
    times = fields_of(args, "health")
    check: Health | None = args.health
    if times and check is None:
        raise UsageError("these times are about a health check: name that as `health`")
    return replace(check, **times) if check is not None else None


def _container(args: argparse.Namespace) -> Container | None:
    if not args.image:
        if args.volume or (args.network and not getattr(args, "members", ())):
            raise UsageError("only a container has volumes and a network: name its `image`")
        if args.ulimit:
            how = "begin a command with prlimit --nofile=65536, or give a unit LimitNOFILE="
            raise UsageError(f"only a container has `ulimit`: {how}")
        if key := _container_key(args):
            raise UsageError(f"only a container has `{key}`: name its `image`")
        return None
    return Container(publish=tuple(port.text for port in args.port), **fields_of(args, "container"))


def _container_key(args: argparse.Namespace) -> str:
    """A given option that needs an `image`, apart from those with an error of their own."""
    keys = (option.key for option in given(args, "container"))
    return next((key for key in keys if key not in ("image", "network", "alias")), "")


def _secrets(texts: list[tuple[str, str]], context: Context, directory: str) -> dict[str, bytes]:
    """Read the secrets. Each text comes with the prefix of its member."""
    if sum("=" not in text for _, text in texts) > 1:
        raise UsageError("standard input holds one secret: name files for the others")
    secrets = {}
    for owner, text in texts:
        name, has_file, file = text.partition("=")
        _check_secret_name(name)
        name = owner + name
        if has_file and not file:
            raise UsageError(f"--secret {name}=: name its file")
        secrets[name] = _read(os.path.join(directory, file)) if file else _typed(name, context)
        if sum(map(len, secrets.values())) > SECRET_BYTES_MAX:
            limit = f"a program has at most {SECRET_BYTES_MAX // 1024} KiB with all its secrets"
            raise UsageError(f"--secret {name}: {file or 'standard input'} does not fit: {limit}")
    return secrets


def _of_variables(table: argparse.Namespace, context: Context) -> dict[str, bytes]:
    """The secrets that variables hold: those of a compose project, or else of this command."""
    secrets = {}
    for name, variable in getattr(table, "secret_variables", {}).items():
        variables = getattr(table, "variables", context.environ)
        _check_secret_name(name)
        if variable not in variables:
            hint = "if the cluster has this secret already: muster apply --keep-secrets"
            raise Misused(f"secret {name}: the variable {variable} is not set", hint)
        secrets[name] = os.fsencode(variables[variable])
    return secrets


def _check_secret_name(name: str) -> None:
    from muster_protocol.control.programs import SecretName

    try:
        msgspec.convert(name, SecretName)
    except msgspec.ValidationError:
        rule = "use up to 63 letters, digits, and . _ -, with a letter or a digit first"
        raise UsageError(f"{name!r} is no name for a secret: {rule}") from None


def _read(file: str) -> bytes:
    try:
        with open(file, "rb") as handle:
            return handle.read(SECRET_BYTES_MAX + 1)
    except OSError as error:
        hint = "if the cluster has this secret already: muster apply --keep-secrets"
        raise Misused(f"{file}: {error.strerror}", hint) from error


def _typed(name: str, context: Context) -> bytes:
    """A secret from standard input. A terminal does not show it."""
    if not context.may_prompt:
        return context.stdin.read(SECRET_BYTES_MAX + 1)
    import getpass

    return getpass.getpass(f"{name}: ").encode()


def warn_of_zone(name: str, args: argparse.Namespace, context: Context) -> None:
    """A laptop and a CI job would give one schedule different time zones."""
    tables = (args, *getattr(args, "members", ()))
    if any(each.cron and not each.zone for each in tables) and context.address:
        zone = f"this machine's time zone, {_own_zone(context)}"
        context.terminal.note(f"the schedule of {name} uses {zone}: `zone` names another")


def _own_zone(context: Context) -> str:
    """Errors: UsageError if this machine's time zone has no name."""
    from muster.scheduler.commands.local_zone import host_zone

    return host_zone(context.environ.get("TZ"))
