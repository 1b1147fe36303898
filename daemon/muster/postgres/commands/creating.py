"""`muster postgres create` and `replace`: check the hosts, and declare the programs."""

from __future__ import annotations

import getpass
import ipaddress
import os
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from muster.client.errors import Conflict, Unsupported
from muster.control.cli.context import Context
from muster.control.cli.parser import Misused
from muster.postgres.commands import operating, servers
from muster.postgres.installed import installed_versions
from muster.scheduler.commands import retries, waiting
from muster.scheduler.commands.verdicts import until_up
from muster_protocol.errors import UsageError
from muster_protocol.programs import ingress
from muster_protocol.programs.plans import basis_of
from muster_protocol.programs.postgres import declaration as d
from muster_protocol.programs.postgres import proxies
from muster_protocol.programs.reasons import Code, code_of
from muster_protocol.programs.records import DECODERS, PROGRAMS, Program
from muster_protocol.programs.workloads import PROXY_COMMAND
from muster_protocol.scheduler.placement import NO_WORKER, is_awaited
from muster_protocol.types import Address

if TYPE_CHECKING:
    import argparse

    from muster_protocol.control.postgres import DatabaseRow
    from muster_protocol.control.programs import PutResult

CHECK_TIMEOUT_S: Final = 90.0
"""Longer than a worker lets its check take."""


def declared_programs(context: Context) -> dict[str, Program]:
    items = context.client.admin.export_programs("")
    return {x.name: DECODERS[PROGRAMS].decode(x.record) for x in items if x.record}


def declare(
    context: Context,
    name: str,
    program: Program,
    *,
    replaces: Program | None,
    dry_run: bool = False,
) -> PutResult:
    """Store a new or changed record, unless somebody has changed the one that it `replaces`. It
    keeps its secrets, and stays stopped if it is."""
    if program.has_trial and not program.on_failure:  # or the cluster's default would apply
        program = replace(program, on_failure="pause")
    kept = {"kept_secrets": program.task.secrets, "stays_stopped": not program.is_wanted}
    return retries.put(
        context,
        replace=True,
        restart=False,
        name=name,
        program=program,
        dry_run=dry_run,
        expected=basis_of(replaces),
        **kept,
    )


def create(args: argparse.Namespace, context: Context) -> int:
    """Returns the exit code."""
    name = args.name
    context.require("postgres.user")
    present = declared_programs(context)
    kinds = {name: d.is_database, **d.companion_kinds(name)}
    if not args.proxy and args.proxy_port is None:
        del kinds[proxies.proxy_name(name)]
    for each, is_ours in kinds.items():
        if each in present and not is_ours(present[each]):
            raise Conflict(f"there is another program {each!r}", "choose another name")
    before = present.get(name)
    programs = _changed(args, before) if before else _new(args, context)
    _check_network(args, context, programs[name], before)
    proxy = _proxy(args, context, programs[name], present)
    plans = [
        declare(context, key, each, replaces=present.get(key), dry_run=True)
        for key, each in (programs | proxy).items()
    ]
    is_new_proxy = bool(proxy.keys() - present.keys())
    if before is None:
        on = _fitting_hosts(context, name, programs[name], needs_all=bool(args.on))
        programs = {key: replace(each, on=on) for key, each in programs.items()}
    elif (is_new_proxy or any(plan.changes for plan in plans)) and not args.replace:
        raise Conflict(f"the database {name} has other options", "add --replace to change them")
    if is_new_proxy:
        user = programs[name].task.user
        proxy = {key: _with_fitting_user(context, key, each, user) for key, each in proxy.items()}
    if declare(context, name, programs.pop(name), replaces=before).restarts:
        until_up(context, name)
    if not programs and d.address_name(name) in present:
        retries.end(context, "programs.remove", d.address_name(name))
    for key, program in (programs | proxy).items():
        declare(context, key, program, replaces=present.get(key))
    servers.until(context, name, servers.is_complete)
    for key in proxy:
        until_up(context, key)
    row = servers.until(context, name, lambda x: servers.is_complete(x) and not x.cut_off_proxies)
    for key in programs:
        until_address_follows(context, key, row.primary)
    code = operating.show(context, row)
    context.terminal.note(f"next: muster postgres add {name} DATABASE --for PROGRAM")
    return code


def _check_network(
    args: argparse.Namespace, context: Context, program: Program, before: Program | None
) -> None:
    """Hosts reach a floating address from their own address in its network. The servers admit only
    those that the cluster uses. Errors: UsageError, but only for a new address without proxies."""
    settings = d.settings_of(program.task)
    if not settings.address:
        return
    network = ipaddress.ip_interface(settings.address).network
    members = (x.address.rpartition(":")[0].strip("[]") for x in context.requests.members().members)
    admitted = [ipaddress.ip_network(each) for each in (*members, *settings.allow)]
    if network.num_addresses == 1 or any(
        x.overlaps(network) for x in admitted if x.version == network.version
    ):
        return
    reason = f"the cluster does not use the network of {settings.address}, so the servers would "
    reason += f"refuse its hosts there: add --allow {network}, or --allow for each host's address"
    is_new = before is None or d.settings_of(before.task).address != settings.address
    if is_new and not args.proxy:
        raise UsageError(reason)
    context.terminal.note(reason)


def _proxy(
    args: argparse.Namespace, context: Context, database: Program, present: Mapping[str, Program]
) -> dict[str, Program]:
    """The program of the proxies by its name, if there is to be one. Errors: UsageError."""
    name = proxies.proxy_name(args.name)
    settings = d.settings_of(database.task)
    before = proxies.entry_in(present, args.name)
    if not (args.proxy or before):
        if args.proxy_port is not None:
            raise UsageError("--proxy-port has no effect without --proxy")
        return {}
    port = args.proxy_port or (before.port if before else settings.port + proxies.PORT_OFFSET)
    if port >= 2**16 or port in (settings.port, settings.patroni_port):
        raise UsageError(f"the proxies cannot have port {port}: name another --proxy-port")
    if before is not None:
        command = PROXY_COMMAND, str(Address(before.host, port))
        task = replace(present[name].task, command=command)
        return {name: replace(present[name], task=task, is_wanted=True)}
    member = context.requests.members().members[0].address.rpartition(":")[0]
    entry = Address(proxies.entry_ip(member), port)
    return {name: proxies.declaration(args.name, entry, user=database.task.user)}


def _with_fitting_user(context: Context, name: str, proxy: Program, fallback: str) -> Program:
    """The proxies run on every host, also on one without the database's user. But `muster join`
    allows that of the ingress. Errors: NotDone."""
    hosts = [each.name for each in context.client.programs.list().hosts if not each.is_drained]
    failures = []
    for user in (ingress.USER, fallback):
        program = replace(proxy, task=replace(proxy.task, user=user))
        if not (lacks := _lacks_for(context, name, program, hosts)):
            return program
        failures.append(lacks)
    # The user that more hosts accept is the one whose reasons are worth reading.
    raise _unfit(min(reversed(failures), key=len))


def until_address_follows(context: Context, name: str, host: str) -> None:
    """Errors: NotDone."""
    deadline = waiting.now() + CHECK_TIMEOUT_S
    while True:
        listed = waiting.call_with_retry(context, context.client.programs.list, name)
        if any(each.judged.is_up for _, each in waiting.instances_of(listed, host)):
            return
        if waiting.now() > deadline:
            raise waiting.NotDone(f"{host} has not got the address", f"muster explain {name}")
        waiting.sleep(listed)


def _settings(args: argparse.Namespace, base: d.Settings) -> d.Settings:
    given = {key: getattr(args, key) for key in ("address", "port", "patroni_port")}
    if args.allow:
        given["allow"] = tuple(filter(None, args.allow))
    return replace(base, **{key: value for key, value in given.items() if value is not None})


def _new(args: argparse.Namespace, context: Context) -> dict[str, Program]:
    listed = context.client.programs.list()
    named = args.on or _former_hosts(context, args.name)
    if named or sum(not each.is_drained for each in listed.hosts) < d.SERVERS_MIN:
        listed = waiting.until_hosts_started(context, named)
    hosts = [each.name for each in listed.hosts if not each.is_drained]
    directory = os.path.normpath(args.data or f"{d.DIRECTORY}/{args.name}")
    version = _newest_version(context) if args.pg_version is None else args.pg_version
    settings = _settings(args, d.Settings(directory=directory, version=version))
    is_local = all(x.address.startswith("127.") for x in context.requests.members().members)
    if is_local and settings.address:
        raise UsageError("these hosts share one machine and its ports: leave out --address")
    user = args.user or (getpass.getuser() if is_local and os.geteuid() else d.USER)
    on = tuple(dict.fromkeys(named or sorted(hosts)))
    return d.declarations(args.name, settings, user=user, on=on)


def _former_hosts(context: Context, name: str) -> list[str]:
    """The hosts of a removed database, which still have its data."""
    return servers.databases(context).removed.get(name, [])


def _changed(args: argparse.Namespace, before: Program) -> dict[str, Program]:
    base = d.settings_of(before.task)
    user = before.task.user
    fixed = {"data": base.directory, "pg_version": base.version, "user": user}
    for key, value in fixed.items():
        if getattr(args, key) not in (None, value):
            raise UsageError(f"--{key.replace('_', '-')} is {value}, and cannot be changed")
    if args.on and set(args.on) != set(before.on):
        raise Misused("--on cannot be changed", f"muster postgres replace {args.name} OLD NEW")
    programs = d.declarations(args.name, _settings(args, base), user=user, on=before.on)
    task = replace(before.task, files=programs[args.name].task.files)
    return programs | {args.name: replace(before, task=task, is_wanted=True)}


def _newest_version(context: Context) -> int:
    """That of the host that answers. A laptop has none, or another one."""
    try:
        versions: list[int] = context.client.call("postgres.versions").versions
    except Unsupported:  # an earlier release
        versions = installed_versions()
    if versions:
        return max(versions)
    fix = "on each host: apt-get install patroni postgresql; or name theirs with --pg-version"
    raise waiting.NotDone("this host has no PostgreSQL to take the version from", fix)


def _fitting_hosts(
    context: Context, name: str, program: Program, *, needs_all: bool
) -> tuple[str, ...]:
    """Errors: NotDone."""
    needed = len(program.on) if needs_all or _former_hosts(context, name) else d.SERVERS_MIN
    lacks = _lacks_for(context, name, program, program.on)
    fitting = tuple(host for host in program.on if host not in lacks)
    if len(fitting) < needed:
        raise _unfit(lacks)
    return fitting[:needed]


def _lacks_for(
    context: Context, name: str, program: Program, hosts: Sequence[str]
) -> dict[str, str]:
    """Hosts check only what is declared, so this declares it for a moment."""
    declare(context, name, replace(program, is_wanted=False), replaces=None)
    try:
        return _lacks(context, name, hosts)
    finally:
        retries.end(context, "programs.remove", name)


def _lacks(context: Context, name: str, hosts: Sequence[str]) -> dict[str, str]:
    """Why each of these hosts cannot run a server, without those that can."""
    slow = Code.CHECK_HANGS, Code.HOST_STARTING
    deadline = waiting.now() + CHECK_TIMEOUT_S
    while True:
        choices = waiting.call_with_retry(context, context.client.programs.explain, name).choices
        reasons = {each.name: each.reason for each in choices if each.name in hosts}
        is_busy = any(is_awaited(x) or code_of(x) in slow for x in reasons.values())
        if not is_busy or waiting.now() > deadline:
            return {x: str(reason) for x in hosts if (reason := reasons.get(x, NO_WORKER))}
        waiting.sleep(None)


def _unfit(lacks: dict[str, str]) -> waiting.NotDone:
    lines = (f"{host}: {reason}" for host, reason in lacks.items())
    return waiting.NotDone(
        "\n".join(lines), "nothing has changed: fix this, and repeat the command"
    )


def replace_host(args: argparse.Namespace, context: Context) -> int:
    """The new server joins first, so that a running one leaves only once it is dispensable. Returns
    the exit code."""
    name = args.name
    context.require("postgres.user")
    row = servers.database(context, name)
    present = declared_programs(context)
    before = present[name].on
    after = tuple(dict.fromkeys(args.new if host == args.old else host for host in before))
    if args.old not in before or args.old == args.new or len(after) < d.SERVERS_MIN:
        raise UsageError(f"{name} runs on {', '.join(before)}: name one of them, and another host")
    servers.server(row, row.primary)  # without a primary, OLD may have the newest commits
    if args.new in row.cut_off_proxies:  # it could not run a gate either
        raise waiting.NotDone(f"the proxy on {args.new} does not work", "muster postgres status")
    holders = [each for each in [d.address_name(name)] if d.is_database_address(present.get(each))]

    def place(on: Sequence[str]) -> None:
        latest = present | declared_programs(context)  # a clone may take hours
        for each in (name, *holders):
            declare(context, each, replace(latest[each], on=tuple(on)), replaces=latest[each])

    place(tuple(dict.fromkeys((*before, args.new))))
    if lacks := _lacks(context, name, [args.new]):
        place(before)
        raise _unfit(lacks)
    context.terminal.note(f"{args.new} clones the database")

    def has_joined(row: DatabaseRow) -> bool:
        current = (x.node for x in row.servers if x.replication not in ("", "behind"))
        return row.is_writable and args.new in (row.primary, *current)

    servers.until(context, name, has_joined)
    place(after)
    row = servers.until(context, name, lambda x: has_joined(x) and x.primary != args.old)
    if not (holders or row.sets_passwords):
        context.terminal.note(f"for URLs that list {args.new}, repeat each muster postgres add")
    return operating.show(context, row)
