"""Run `musterd`, the daemon's process.

It reads the configuration, opens the real disk and network, and runs one node. If that ends with an
error, it prints one line and returns an exit code (`docs/reference/exit-codes.md`). SIGTERM and
SIGINT stop the node gracefully. SIGHUP reloads secrets and configuration, and reports which changes
need a restart.
"""

from __future__ import annotations

import argparse
import contextlib
import errno
import faulthandler
import functools
import os
import signal
import sys
from pathlib import Path
from typing import Final

import trio

from muster.base.atomic_files import replacing
from muster.base.config import paths
from muster.base.config.load import ONLY_LOOPBACK, Loaded, load_config
from muster.base.config.secret_file import read_secret_file
from muster.base.file_places import place_of
from muster.base.files import DiskFiles
from muster.base.host_load import HostVitals
from muster.base.identity import placed_since, read_machine_id
from muster.base.installation import Installation, read_stamp
from muster.base.logs import LEVELS, LogFeed, Logger, Threshold, log_notify, make_logger
from muster.base.net.network import RealNetwork
from muster.base.polling import until_poll
from muster.base.syncing import SyncThread
from muster.base.systemd import Notifier
from muster.base.vitals.host import HostSigns
from muster.base.world import RunClock, SystemEntropy, ThreadOffload, TrioClock, World
from muster.node import descriptors, interpreter
from muster.node.addressing import StoppedEarly
from muster.node.arguments import settings_of
from muster.node.node import Node
from muster.node.reload import Reloader
from muster.node.service import serve_host
from muster.node.service_manager import Reporter
from muster.version import __version__
from muster_protocol.base.crypto.keyring import Keyring
from muster_protocol.effects import Notify
from muster_protocol.errors import (
    ConfigError,
    IdentityError,
    LocalError,
    MusterError,
    SafetyViolation,
    StorageCorrupt,
    StorageError,
)
from muster_protocol.store.versions import ReleaseTooOld

INSTALLATION_POLL_INTERVAL_S: Final = 5.0
"""Half the interval of the health reports, which carry the result to other hosts."""

EXIT_OK: Final = 0
EXIT_FAILED: Final = 1
EXIT_USAGE: Final = 2
EXIT_INTERNAL: Final = 70
EXIT_DISK: Final = 74
EXIT_TEMPORARY: Final = 75
EXIT_STATE: Final = 78

EXIT_CODES: Final[tuple[tuple[type[BaseException], int], ...]] = (
    (ConfigError, EXIT_USAGE),
    (IdentityError, EXIT_STATE),
    (StorageCorrupt, EXIT_STATE),
    (SafetyViolation, EXIT_STATE),
    (ReleaseTooOld, EXIT_STATE),
    (StorageError, EXIT_DISK),
    (StoppedEarly, EXIT_OK),
    (LocalError, EXIT_TEMPORARY),
    (MusterError, EXIT_FAILED),
)
"""The first match wins. See docs/reference/exit-codes.md."""


def main(arguments: argparse.Namespace) -> int:
    """Run the process, and return its exit code."""
    try:
        loaded = load_config(arguments.config, flags=settings_of(arguments))
        keyring = _read_keyring(loaded)
    except (ConfigError, IdentityError) as error:
        return _report_error(error)
    feed = LogFeed()
    threshold = Threshold(LEVELS[loaded.config.log.level])
    logger = make_logger(
        level=threshold,
        format=loaded.config.log.format,
        wall=TrioClock().wall,
        feed=feed,
        node=loaded.config.node.name,
    )
    if ONLY_LOOPBACK in loaded.origin("node.bind"):
        hint = f"run muster init, or muster join HOST; or set it up by hand: {loaded.key_hint}"
        logger.warning("secret.none", effect=f"only {ONLY_LOOPBACK}", hint=hint)
    interpreter.set_up()
    # When the watchdog sends SIGABRT, the stack of the main thread goes to the journal: all loops
    # run there. Python can crash while it reads the stacks of other threads, and lose this one.
    faulthandler.enable(all_threads=False)
    try:
        trio.run(_Daemon(arguments, loaded, keyring, logger, threshold, feed).run)
    except BaseException as error:  # noqa: BLE001 (the last resort: every error gets one line)
        return _report_error(_most_important(error), logger)
    return EXIT_OK


class _Daemon:
    """One run of the daemon in one trio run."""

    def __init__(
        self,
        arguments: argparse.Namespace,
        loaded: Loaded,
        keyring: Keyring | None,
        logger: Logger,
        threshold: Threshold,
        feed: LogFeed,
    ) -> None:
        self._threshold = threshold
        self._feed = feed
        self._arguments = arguments
        self._loaded = loaded
        self._keyring = keyring
        self._logger = logger
        self._notifier = Notifier.from_environment(os.environ)
        self._stops = 0
        self._installation = Installation()

    async def run(self) -> None:
        """Run until the node has ended."""
        # The open directory also holds the lock that keeps out a second daemon.
        state = Path(self._loaded.config.node.state_dir)
        with contextlib.closing(DiskFiles(state)) as files:
            clock = RunClock()
            limits = descriptors.limits_of(descriptors.raise_limit())
            world = World(
                clock=clock,
                entropy=SystemEntropy(),
                network=RealNetwork(clock, connections_max=limits.network),
                files=files,
                offload=ThreadOffload(),
                syncer=SyncThread("muster-journal"),
                vitals=HostVitals(),
                signs=HostSigns(
                    clock,
                    state_dir=self._loaded.config.node.state_dir,
                    certificates=self._loaded.config.health.certificates,
                ),
                installation=self._installation,
                configure_keeper=self._configure_keeper,
                placed=placed_since(files, place_of(state), wall=clock.wall()),
            )
            node = Node(
                loaded=self._loaded,
                world=world,
                keyring=self._keyring,
                machine_id=read_machine_id(),
                log=self._log,
            )
            reporter = Reporter(node, self._notifier, self._logger)
            reloader = Reloader(
                node=node,
                read_config=self._read_config,
                read_secrets=_read_keyring,
                notifier=self._notifier,
                logger=self._logger,
                threshold=self._threshold,
            )
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._handle_signals, node, reloader)
                nursery.start_soon(reporter.report_stop)
                nursery.start_soon(self._watch_installation, world)
                async with trio.open_nursery() as starting:
                    starting.start_soon(reporter.extend_start)
                    await nursery.start(run_node, node, nursery.cancel_scope)
                    serve = functools.partial(serve_host, connections_max=limits.control)
                    control = await nursery.start(serve, node, self._feed, reloader.reload)
                    await reporter.ready()
                    reloader.is_ready = True
                    starting.cancel_scope.cancel()
                self._logger.info("daemon.ready", build=__version__)
                nursery.start_soon(reporter.run, control)
                if reloader.has_early_signal:
                    await reloader.on_signal()

    def _configure_keeper(self, settings: bytes) -> None:
        path = Path(paths.keeper_file(os.environ, self._loaded.config.control.socket))
        with replacing(path, sync=False) as file:
            file.write(settings)

    async def _watch_installation(self, world: World) -> None:
        while True:
            await until_poll(world.clock, INSTALLATION_POLL_INTERVAL_S)
            self._installation.installed = await world.offload.run(read_stamp, kind="stat")

    def _log(self, component: str, notice: Notify) -> None:
        log_notify(self._logger.bind(part=component), notice)

    def _read_config(self) -> Loaded:
        return load_config(self._arguments.config, flags=settings_of(self._arguments))

    async def _handle_signals(self, node: Node, reloader: Reloader) -> None:
        with trio.open_signal_receiver(signal.SIGTERM, signal.SIGINT, signal.SIGHUP) as signals:
            async for number in signals:
                if number == signal.SIGHUP:
                    await reloader.on_signal()
                    continue
                self._stops += 1
                if self._stops > 1:
                    raise LocalError("stopped immediately, because a second signal came")
                self._logger.info("daemon.stopping", signal=signal.Signals(number).name)
                node.request_stop()


async def run_node(
    node: Node,
    scope: trio.CancelScope,
    *,
    task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED,
) -> None:
    """Run the node. When it has ended, cancel the tasks that run beside it."""
    await node.run(task_status=task_status)
    scope.cancel()


def _read_keyring(loaded: Loaded) -> Keyring | None:
    path = loaded.config.cluster.secret_file
    if not path:
        return None
    secrets = read_secret_file(path, environ=os.environ, uid=os.geteuid())
    return Keyring(secrets, label=loaded.config.cluster.label)


def _most_important(error: BaseException) -> BaseException:
    """Choose from several errors the one whose class comes first in `EXIT_CODES`. The others are
    often only a consequence of the process's end."""
    if not isinstance(error, BaseExceptionGroup):
        return error
    errors = [_most_important(inner) for inner in error.exceptions]
    for kind, _ in EXIT_CODES:
        for candidate in errors:
            if isinstance(candidate, kind):
                return candidate
    return errors[0]


def _report_error(error: BaseException, logger: Logger | None = None) -> int:
    """Print one line about the error, and return the exit code."""
    if isinstance(error, OSError):
        reason = os.strerror(error.errno) if error.errno else str(error)
        code = EXIT_DISK if error.errno in (errno.EIO, errno.ENOSPC) else EXIT_TEMPORARY
        _print_error(reason)
        return code
    for kind, code in EXIT_CODES:
        if isinstance(error, kind):
            _print_error(str(error))
            return code
    if isinstance(error, KeyboardInterrupt):
        return EXIT_OK
    if logger is not None:
        logger.error("daemon.crashed", exc_info=error)
    return EXIT_INTERNAL


def _print_error(reason: str) -> None:
    """Print a line. If stderr is closed, the exit code still shows the kind of error."""
    with contextlib.suppress(OSError):
        print(f"musterd: {reason}", file=sys.stderr)
