"""The program `muster-api`.

Under systemd it runs twice: as root with `--prepare-for`, and then without privileges with
`--prepared`. A timer repeats the first step each day, and sends SIGHUP. Without these options, as
in `muster dev`, one process does it all, and so needs the right to use the control socket.
"""

from __future__ import annotations

import argparse
import functools
import os
import resource
import signal
import sys
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final

import trio

from muster.api.arguments import argument_parser
from muster.api.prepared import Prepared, prepare, read_prepared
from muster.base.config.load import ConfigHost, load_paths_only
from muster.base.config.paths import SYSTEM_STATE
from muster.base.logs import Logger, make_logger
from muster.base.systemd import Notifier
from muster.base.world import Clock, RunClock, TrioClock
from muster_protocol.errors import ConfigError, LocalError, MusterError, first_of

EXIT_OK: Final = 0
EXIT_FAILED: Final = 1
EXIT_USAGE: Final = 2

SYSTEM_API_STATE: Final = "/var/lib/muster-api"

RENEW_INTERVAL_S: Final = 86_400.0
"""A certificate lasts for months, so many attempts may fail."""


def main(argv: Sequence[str] | None = None) -> int:
    """Returns the exit code of the process."""
    parser = argument_parser()
    arguments = parser.parse_args(argv)
    if arguments.prepared and arguments.config:
        parser.error("--prepared reads no configuration: give --config to --prepare-for")
    code = EXIT_OK
    try:
        prepared = _load(arguments)
        if not arguments.prepare_for:
            trio.run(_serve, prepared, functools.partial(_load, arguments))
    except* MusterError as errors:
        error = first_of(errors)
        print(f"muster-api: {error}", file=sys.stderr)  # noqa: T201 (there is no logger yet)
        code = EXIT_USAGE if isinstance(error, ConfigError) else EXIT_FAILED
    return code


def _load(arguments: argparse.Namespace) -> Prepared:
    """Blocks. Errors: LocalError."""
    if arguments.prepared:
        return read_prepared(Path(arguments.state_dir or SYSTEM_API_STATE))
    config = load_paths_only(arguments.config, host=ConfigHost.here()).config
    state = config.node.state_dir
    directory = arguments.state_dir or (
        SYSTEM_API_STATE if state == SYSTEM_STATE else f"{state}/api"
    )
    logger = make_logger(level=config.log.level, format=config.log.format, wall=TrioClock().wall)
    return prepare(config, Path(directory), user=arguments.prepare_for or "", logger=logger)


async def _serve(prepared: Prepared, load: Callable[[], Prepared]) -> None:
    """Errors: LocalError."""
    from muster.api.http.app import create_app  # the step that runs as root does without these
    from muster.api.server import Server

    files, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    if files < files_max:  # the unit sets both, and forbids this call
        resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
    clock = RunClock()
    logger = make_logger(level=prepared.log.level, format=prepared.log.format, wall=clock.wall)
    notifier = Notifier.from_environment(os.environ)
    app = create_app(prepared.socket, authority_pem=prepared.issued.authority)
    server = Server(prepared, app, clock, logger)
    with trio.open_signal_receiver(signal.SIGTERM, signal.SIGINT, signal.SIGHUP) as signals:
        async with trio.open_nursery() as serving:
            await serving.start(server.run)
            logger.info("api.ready", bind=prepared.api.bind or "all", port=prepared.api.port)
            async with trio.open_nursery() as helpers:
                helpers.start_soon(_notify_systemd, notifier, clock)
                helpers.start_soon(_renew_daily, clock)
                while await anext(signals) == signal.SIGHUP:
                    if reloaded := await _reload(prepared, load, logger):
                        server.reload(reloaded)
                helpers.cancel_scope.cancel()
            logger.info("api.stopping")
            notifier.stopping()
            server.stop()


async def _reload(
    running: Prepared, load: Callable[[], Prepared], logger: Logger
) -> Prepared | None:
    """The new certificate and settings. None after an error: the old ones stay. Errors: LocalError
    if the CA has changed, so that systemd restarts the server with the new one."""
    try:
        new = await trio.to_thread.run_sync(load)
    except LocalError as error:
        logger.error("api.not-reloaded", why=str(error))
        return None
    if new.issued.authority != running.issued.authority:
        raise LocalError("the cluster has a new CA, so this server has to start again")
    lasting = {
        "api.bind": new.api.bind != running.api.bind,
        "api.port": new.api.port != running.api.port,
        "control.socket": new.socket != running.socket,
    }
    if changed := [name for name, has_changed in lasting.items() if has_changed]:
        logger.warning("api.needs-restart", changed=", ".join(changed))
    logger.info("api.reloaded")
    return new


async def _renew_daily(clock: Clock) -> None:
    while True:
        await clock.sleep(RENEW_INTERVAL_S)
        signal.raise_signal(signal.SIGHUP)


async def _notify_systemd(notifier: Notifier, clock: Clock) -> None:
    """Notify systemd that the server is ready, and then that its event loop runs."""
    notifier.ready()
    while notifier.watchdog_period_s:
        notifier.resend_ready()
        notifier.watchdog()
        await clock.sleep(notifier.watchdog_period_s / 2)
