"""The program `muster-worker`: reads its settings, and runs the worker.

Everything is loaded before the first program starts, because an upgrade may replace the files while
the worker runs. The worker notifies systemd when it is ready, that it is alive, and how long it
needs to stop.
"""

from __future__ import annotations

import argparse
import encodings.idna  # noqa: F401 (the first host name of a health check would load it)
import os
import signal
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Final

import trio
from msgspec.structs import replace

from muster.base.config.load import ConfigHost, load_paths_only
from muster.base.config.schema import Config
from muster.base.container_init import fork_if_pid_1
from muster.base.logs import Logger, make_logger
from muster.base.systemd import Notifier
from muster.base.world import BootClock, Clock
from muster.version import __version__
from muster.worker.host.cgroups import Cgroups, own_cgroup
from muster.worker.host.gpus import Gpus
from muster.worker.host.host_command import Accounts
from muster.worker.host.process_tags import ProcessTags
from muster.worker.lease import Lease
from muster.worker.leftovers import remove_containers
from muster.worker.server import listen
from muster.worker.sessions import SessionFile, runtime_directory
from muster.worker.systemd.units import guard_starts
from muster.worker.worker import Worker
from muster_protocol.errors import ConfigError, LocalError, MusterError, first_of

EXIT_OK: Final = 0
EXIT_FAILED: Final = 1
EXIT_USAGE: Final = 2

WATCHDOG_INTERVAL_S: Final = 3.0
"""The worker reports to systemd at least so often, or more often if its unit demands that."""

KILLED: Final = (
    "the last worker did not stop gracefully: its lease ran out while it was blocked or its "
    "programs did not end, or memory ran out, or the host went down"
)

MAY_BE_CLONE: Final = (
    "the last worker did not stop gracefully, and may have run on another machine; this one gets a "
    "lease when that worker's lease has ended"
)

STOP_TIMEOUT_S: Final = 10.0
"""While programs stop gracefully, each notification extends systemd's timeout by this time."""


def main(argv: Sequence[str] | None = None) -> int:
    """Run the worker. Returns the exit code of the process."""
    arguments = _parser().parse_args(argv)
    fork_if_pid_1()
    code = EXIT_OK
    try:
        trio.run(_serve, arguments)
    except* MusterError as errors:
        error = first_of(errors)
        print(f"muster-worker: {error}", file=sys.stderr)
        code = EXIT_USAGE if isinstance(error, ConfigError) else EXIT_FAILED
    return code


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="muster-worker",
        description="Runs the cluster's programs on this host, as [worker] in muster.toml allows.",
    )
    parser.add_argument("-c", "--config", metavar="FILE", help="configuration file (TOML)")
    parser.add_argument("--socket", metavar="PATH", help="sets worker.socket")
    parser.add_argument("--state-dir", metavar="PATH", help="sets worker.state_dir")
    parser.add_argument("--version", action="version", version=f"muster-worker {__version__}")
    return parser


def _load_config(arguments: argparse.Namespace) -> Config:
    """Errors: ConfigError."""
    host = ConfigHost.here()
    # The default of the control socket is in the daemon's runtime directory, not in the worker's.
    environ = {name: value for name, value in host.environ.items() if name != "RUNTIME_DIRECTORY"}
    config = load_paths_only(arguments.config, host=replace(host, environ=environ)).config
    worker = replace(
        config.worker,
        socket=arguments.socket or config.worker.socket,
        state_dir=arguments.state_dir or config.worker.state_dir,
    )
    return replace(config, worker=worker)


async def _serve(arguments: argparse.Namespace) -> None:
    """Errors: LocalError."""
    config = _load_config(arguments)
    notifier = Notifier.from_environment(os.environ)
    clock = BootClock()
    logger = make_logger(level=config.log.level, format=config.log.format, wall=clock.wall)
    try:
        worker = await _open(config, clock, logger, notifier)
    except OSError as error:
        reason = error.strerror or error  # Python's own errors have only a text
        raise LocalError(f"{error.filename or 'cannot start'}: {reason}") from error
    listener = listen(Path(config.worker.socket))
    async with trio.open_nursery() as nursery:
        nursery.start_soon(_handle_signals, worker, arguments, notifier, logger)
        nursery.start_soon(_notify_systemd, worker, notifier, clock)
        await worker.run(listener)
        nursery.cancel_scope.cancel()


async def _open(config: Config, clock: Clock, logger: Logger, notifier: Notifier) -> Worker:
    """Make the worker, once no process of the last one is left. Errors: OSError, LocalError."""
    state = Path(config.worker.state_dir)
    sessions = SessionFile(state)
    replaces = await sessions.take_over(clock)
    if sessions.was_killed:
        logger.warning("worker.was-killed", why=KILLED)
    if sessions.may_be_copy:
        logger.warning("worker.may-be-clone", why=MAY_BE_CLONE)
    runtime = runtime_directory(os.environ, state)
    # Only systemd ends everything in the worker's group when the worker dies.
    group = own_cgroup() if notifier.is_connected else None
    cgroups = None
    if group is not None:
        cgroups = Cgroups(group, ProcessTags(runtime / "marks", clock))
        cgroups.start_sentinel()
        await cgroups.clear(clock)
        await trio.to_thread.run_sync(remove_containers)
    guard_starts(config.worker.units)
    gpus = Gpus(os.environ, clock=clock, logger=logger)
    await gpus.discover(config.worker.gpus)
    return Worker(
        config,
        sessions=sessions,
        replaces=replaces,
        cgroups=cgroups,
        gpus=gpus,
        clock=clock,
        logger=logger,
        environ=os.environ,
        runtime=runtime,
        lease=Lease(clock, notifier),
    )


async def _handle_signals(
    worker: Worker, arguments: argparse.Namespace, notifier: Notifier, logger: Logger
) -> None:
    with trio.open_signal_receiver(signal.SIGTERM, signal.SIGINT, signal.SIGHUP) as signals:
        async for number in signals:
            if number == signal.SIGHUP:
                await _reload(worker, arguments, logger)
                continue
            if worker.is_stopping:
                raise LocalError("stopped immediately, because a second signal came")
            logger.info("worker.stopping", signal=signal.Signals(number).name)
            notifier.stopping()
            worker.stop()


async def _reload(worker: Worker, arguments: argparse.Namespace, logger: Logger) -> None:
    """Read [worker] again. After an error, the old settings stay."""
    try:
        async with worker.reloading:
            section = _load_config(arguments).worker
            await trio.to_thread.run_sync(guard_starts, section.units)
            accounts = await trio.to_thread.run_sync(Accounts, section.users)
            await worker.gpus.discover(section.gpus)
            worker.apply_settings(section, accounts)
    except (LocalError, OSError) as error:
        logger.error("worker.not-reloaded", why=str(error))
    else:
        logger.info("worker.reloaded")


async def _notify_systemd(worker: Worker, notifier: Notifier, clock: Clock) -> None:
    """Notify systemd that the worker is ready, and then that its event loop runs."""
    notifier.ready()
    while notifier.is_connected:
        notifier.resend_ready()
        worker.lease.feed_watchdog()
        if worker.is_stopping:
            notifier.extend_timeout(STOP_TIMEOUT_S)
        await clock.sleep(
            min(WATCHDOG_INTERVAL_S, notifier.watchdog_period_s or WATCHDOG_INTERVAL_S)
        )
