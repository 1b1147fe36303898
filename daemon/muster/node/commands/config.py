"""`muster config`: check, show, change, reload or explain the settings of a daemon."""

from __future__ import annotations

import os
import shutil
from typing import TYPE_CHECKING

import msgspec

from muster.control.cli.context import Command, Context, Exit
from muster.control.cli.parser import Parser, Verbs
from muster.control.cli.render import Block, Styled, Table
from muster_protocol.base.addresses import bracketed
from muster_protocol.errors import UsageError

if TYPE_CHECKING:
    import argparse

    from muster.base.config.load import ConfigHost, Loaded
    from muster_protocol.control.methods import ConfigItem, ConfigResult, ReloadResult

EXAMPLES = """
muster config check /etc/muster/muster.toml
muster config show                       # settings from the file and the environment
muster config show --effective           # every setting, with its origin
muster config show --running             # the settings that the daemon uses
muster config set log.level=debug 'worker.data=["/srv"]'
muster config reload                     # make the daemon reload file and secrets
muster config example                    # every setting with its default and what it does
"""


class CheckFault(msgspec.Struct, frozen=True, kw_only=True):
    """One mistake in a configuration."""

    where: str
    key: str
    what: str
    hint: str


class CheckResult(msgspec.Struct, frozen=True, kw_only=True):
    """The mistakes in a file; none if it is valid."""

    schema: str = "muster.config-check/1"
    path: str
    valid: bool
    faults: list[CheckFault]


def arguments(parser: Parser) -> None:
    verbs = Verbs(parser)
    check = verbs.add("check", "validate a configuration file for this host")
    check.add_argument(
        "file", nargs="?", metavar="FILE", help="default: the file that musterd reads"
    )
    show = verbs.add("show", "show the configuration")
    show.add_argument(
        "file", nargs="?", metavar="FILE", help="default: the file that musterd reads"
    )
    show.add_argument(
        "--effective", action="store_true", help="also show settings that have their default value"
    )
    show.add_argument(
        "--running", action="store_true", help="show the settings that the daemon runs with"
    )
    change = verbs.add("set", "change settings in this host's file, validate it, and reload it")
    change.add_argument(
        "settings", nargs="+", metavar="SECTION.KEY=VALUE", help="a value in TOML, or a plain text"
    )
    verbs.add("reload", "reload the daemon's configuration and secrets")
    verbs.add("example", "print an example configuration that explains every setting")


def run(args: argparse.Namespace, context: Context) -> int:
    if args.verb == "check":
        return _check(args, context)
    if args.verb == "example":
        from importlib import resources

        example = resources.files("muster.base.config").joinpath("example.toml")
        context.terminal.write_data(example.read_text(encoding="utf-8"))
        return Exit.OK
    if args.verb == "set":
        return _set(args, context)
    if args.verb == "reload":
        secrets = [] if context.names_socket else _find_daemon(context)
        result = context.client.admin.reload_config(secrets)
        context.show(result, _reloaded_view)
        return Exit.OK
    if args.running:
        if args.file is not None:
            raise UsageError("--running shows the daemon's settings, so it takes no FILE")
        context.show(context.client.admin.config(), _config_view)
        return Exit.OK
    from muster.base.config.load import is_set, load_config
    from muster_protocol.control.methods import ConfigItem, ConfigResult

    loaded = load_config(args.file, host=_host(context))
    items = [
        ConfigItem(key=item.key, value=item.value, origin=item.origin)
        for item in loaded.items
        if args.effective or is_set(item.origin)
    ]
    context.show(ConfigResult(path=loaded.path, items=items), _config_view)
    if context.names_socket and args.file is None:
        what = "these settings come from this host's file, not from the daemon at the socket"
        context.terminal.note(f"{what}; --running shows the daemon's")
    elif not loaded.path and _system_config_hint():
        what = "these are the settings for a daemon that you start as your own user"
        context.terminal.note(f"{what}; for another daemon, name its file{_system_config_hint()}")
    return Exit.OK


def _set(args: argparse.Namespace, context: Context) -> int:
    from muster.base.config.load import configured_file
    from muster.client.errors import SocketForbidden, Unreachable
    from muster.node.commands import config_changes
    from muster_protocol.control.methods import ReloadResult

    settings = config_changes.parse_settings(args.settings)
    host = _host(context)
    path = (
        context.client.admin.config().path if context.names_socket else configured_file(None, host)
    )
    if not path:
        raise UsageError("this daemon has no configuration file: `muster config example` has one")
    config_changes.store(path, settings, host)
    by_worker = config_changes.reload_worker(path, list(settings))
    try:
        secrets = [] if context.names_socket else _find_daemon(context)
        result = context.client.admin.reload_config(secrets)
    except SocketForbidden:
        raise
    except Unreachable:
        line = f"{path} is changed, and musterd reads it when it starts"
        context.show(ReloadResult(applied=by_worker, waiting=[], secrets=[]), lambda _: [line])
        return Exit.OK
    waiting = [key for key in result.waiting if key not in by_worker]
    applied = [*result.applied, *by_worker]
    context.show(msgspec.structs.replace(result, applied=applied, waiting=waiting), _reloaded_view)
    return Exit.OK


def _find_daemon(context: Context) -> list[bytes]:
    """Find the daemon's socket in the configuration, because the unit's ExecReload= cannot name
    another one. Return the secrets to hand over: the present contents of the file that systemd
    handed to the daemon at its start. Root may read this file, but the daemon may not.

    Errors: IdentityError if the file is wrong. In this case, the daemon reloads nothing.
    """
    from muster.base.config.load import (
        HANDED_OVER,
        ConfigHost,
        ConfigInvalid,
        is_set,
        load_paths_only,
    )
    from muster.base.config.secret_file import read_secret_file

    # systemd also names the credential to ExecReload=, but that is the copy from the start.
    environ = {**context.environ, "CREDENTIALS_DIRECTORY": ""}
    uid = os.geteuid()
    try:
        loaded = load_paths_only(None, host=ConfigHost(environ, uid, os.uname().nodename))
    except ConfigInvalid:
        return []  # the daemon reports the mistakes, if it is at the default socket
    is_handed_over = uid == 0 and HANDED_OVER in loaded.origin("cluster.secret_file")
    # Secrets must go to this host's daemon. The default socket could be one of the user who became
    # root, and another program may listen there.
    if is_handed_over or is_set(loaded.origin("control.socket")):
        context.socket = loaded.config.control.socket
    if not is_handed_over:
        return []
    return [*read_secret_file(loaded.config.cluster.secret_file, environ=environ, uid=uid)]


def _system_config_hint() -> str:
    """A hint for users other than root: the command looks for the user's own daemon, and they may
    have meant the host's."""
    from muster.base.config.paths import SYSTEM_CONFIG

    return f", as {SYSTEM_CONFIG}" if os.path.exists(SYSTEM_CONFIG) else ""


def _check(args: argparse.Namespace, context: Context) -> int:
    from muster.base.config.load import ConfigInvalid, configured_file, load_config

    path = configured_file(args.file, _host(context))
    if not path:
        what = "a daemon that you start as your own user would find no configuration"
        raise UsageError(f"{what}: name a file{_system_config_hint()}")
    try:
        loaded = load_config(path, host=_host(context))
        _check_host(loaded, context)
    except ConfigInvalid as error:
        if not context.as_json:
            raise
        faults = [
            CheckFault(where=fault.where, key=fault.key, what=fault.what, hint=fault.hint)
            for fault in error.faults
        ]
        context.show(CheckResult(path=path, valid=False, faults=faults), _check_view)
        return Exit.USAGE
    context.show(CheckResult(path=path, valid=True, faults=[]), _check_view)
    _note_addresses(loaded, context)
    return Exit.OK


def _note_addresses(loaded: Loaded, context: Context) -> None:
    """Name the addresses in cluster.join that are unclear, or that this node cannot reach. They are
    no fault: musterd starts, others may find it, and it may reach them by other addresses."""
    for text in loaded.config.cluster.join:
        if meant := bracketed(text, port=loaded.config.node.port):
            what = f"cluster.join contains {text}, which is an address without a port"
            context.terminal.note(f"{what}; if it has one, write {meant}")
    for what in loaded.ignored:
        context.terminal.note(what)
    for name, check in loaded.config.health.checks.items():
        if shutil.which(check.command[0]) is None:
            context.terminal.note(f"health.checks.{name}: this host has no {check.command[0]}")
    if (fence := loaded.config.fencing.command) and shutil.which(fence[0]) is None:
        context.terminal.note(f"fencing.command: this host has no {fence[0]}")
    for metric in loaded.config.health.limits:
        kind, _, mount = metric.partition(":")
        if kind in ("disk", "inodes") and mount and not os.path.ismount(mount):
            context.terminal.note(f"health.limits: no disk is mounted at {mount}")
    family = loaded.config.bind_address.family
    for address in loaded.config.join_addresses:
        if address.family != family:
            what = f"cluster.join contains {address}, but the node listens on {family} only"
            context.terminal.note(f"{what}, so it cannot reach that address; see node.bind")


def _check_host(loaded: Loaded, context: Context) -> None:
    """Check the secret file and the group. musterd does not start without them. Errors:
    ConfigInvalid."""
    from muster.base.config.load import ConfigFault, ConfigInvalid
    from muster.health.doctor.this_host import check_group, check_secret

    findings = {
        "cluster.secret_file": check_secret(loaded, _host(context)),
        "control.group": check_group(loaded.config.control.group),
    }
    faults = [
        ConfigFault(loaded.origin(key), finding.what, key, finding.fix)
        for key, finding in findings.items()
        if finding.verdict in ("FAIL", "SKIP")
    ]
    if faults:
        raise ConfigInvalid(faults)


def _host(context: Context) -> ConfigHost:
    from muster.base.config.load import ConfigHost

    return ConfigHost(context.environ, os.geteuid(), os.uname().nodename)


# --- output ---------------------------------------------------------------------------------------


def _reloaded_view(result: ReloadResult) -> list[Block]:
    """The settings that the reload has applied, and those that it has not."""
    from muster.base.config.reloading import READ_BY_API, RELOADED_BY_WORKER

    blocks: list[Block] = []
    if result.secrets:
        blocks.append(f"reloaded the secrets; in use: {result.secrets[0]}")
    if result.applied:
        blocks.append(Styled(f"applied: {', '.join(result.applied)}", "good"))
    worker = [key for key in result.waiting if key in RELOADED_BY_WORKER]
    if worker:
        how = "systemctl reload muster-worker"
        blocks.append(Styled(f"only muster-worker reads {', '.join(worker)}: {how}", "warn"))
    if api := [key for key in result.waiting if key in READ_BY_API]:
        how = "systemctl try-restart muster-api"
        blocks.append(Styled(f"only muster-api reads {', '.join(api)}: {how}", "warn"))
    if restart := [key for key in result.waiting if key not in (*worker, *api)]:
        both = any(key.startswith("worker.") for key in restart)
        what = f"musterd{' and muster-worker' if both else ''}"
        blocks.append(Styled(f"needs a restart of {what}: {', '.join(restart)}", "warn"))
    if not (result.applied or result.waiting):
        blocks.append("no setting has changed")
    return [*blocks, *([result.note] if result.note else [])]


def _config_view(result: ConfigResult) -> list[Block]:
    """The settings, and the origin of each."""
    rows = [[item.key, _setting(item), item.origin] for item in result.items]
    table: list[Block] = [Table(["KEY", "VALUE", "ORIGIN"], rows)] if rows else []
    return [f"file: {result.path or 'none'}", *(table or ["every setting has its default value"])]


def _setting(item: ConfigItem) -> str:
    value = item.value
    if isinstance(value, list):
        return ", ".join(map(str, value)) or "(none)"
    if isinstance(value, bool):
        return str(value).lower()
    if isinstance(value, dict):
        return msgspec.json.encode(value).decode() if value else "(none)"
    return str(value) if value != "" else "(none)"


def _check_view(result: CheckResult) -> list[Block]:
    """The result for a valid file. Faults are reported as an error instead."""
    return [f"{result.path}: valid"]


CONFIG = Command(run, EXAMPLES, arguments)
