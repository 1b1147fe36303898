"""Builds the Python environments of programs with `--deps`, and deletes those that are left over.

A build may take minutes, so it runs in the background, and each check gets its present state. The
leader repeats these checks while the program exists. So a failed build is retried, and one that
nobody asks about any more is cancelled.

The store keeps a lock as long as a program, its history or a rollback names it. An environment is
deleted a week after the store last had its lock, and an instance last ran in it. That takes a
linearizable read, so none is deleted without a leader.
"""

from __future__ import annotations

import contextlib
import os
import sys
from collections.abc import Awaitable, Callable, Iterator, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Final

import msgspec
import trio
from msgspec.structs import replace

from muster.base.linux import memfd_create
from muster.base.uv import PackageSources, package_sources, sources_of_developer
from muster.entry_points import ENVIRONMENT_BUILD
from muster.worker.environment_build import BuildOrder
from muster.worker.host import blob_files, environment_files
from muster.worker.instances import CannotStart
from muster_protocol.backoff import ExponentialBackoff
from muster_protocol.errors import LocalError
from muster_protocol.programs.dependencies import stored_files
from muster_protocol.programs.loading import building
from muster_protocol.programs.reasons import Code, Plain, Reason
from muster_protocol.programs.records import Task
from muster_protocol.programs.wording import say

if TYPE_CHECKING:
    from muster.base.config.schema import WorkerSection
    from muster.base.logs import Logger
    from muster.base.world import Clock
    from muster.worker.host.environment_files import EnvironmentPaths
    from muster.worker.host.host_command import Commands, ProcessSpec
    from muster.worker.host.processes import Processes

REPLY_TIMEOUT_S: Final = 0.5
"""After this time, a check reports the progress. The leader waits a second for all hosts."""

BUILD_TIMEOUT_S: Final = 3_600.0
"""PyTorch with CUDA has 3 GB."""

BUILDS_MAX: Final = 8
"""At a time. `muster apply` may declare hundreds of programs."""

BACKOFF: Final = ExponentialBackoff(first_s=15.0, max_s=300.0)
"""The backoff after a failure. A build may compile for minutes, then fail."""

ABANDONED_AFTER_S: Final = 60.0
"""Without a check for so long, a build is cancelled. It outlasts elections and lost sessions."""

RETENTION_S: Final = 7 * 86_400.0
SWEEP_INTERVAL_S: Final = 3_600.0

REASON_PART_CHARS: Final = 125
"""A long reason keeps so much of its start and its end, to fit a renewal. The log has all of it."""

NETWORK_VARIABLES: Final = (
    *("HTTP_PROXY", "HTTPS_PROXY", "ALL_PROXY", "NO_PROXY"),
    *("SSL_CERT_FILE", "SSL_CERT_DIR", "SSL_CLIENT_CERT"),
)
"""A build gets these from the worker, also in lower case."""

CA_BUNDLES: Final = (
    *("/etc/ssl/certs/ca-certificates.crt", "/etc/ssl/ca-bundle.pem", "/etc/ssl/cert.pem"),
    "/etc/pki/ca-trust/extracted/pem/tls-ca-bundle.pem",
)
"""A minimal host has none. If uv is to use them there, it fails even for local wheels."""


class _Build(msgspec.Struct, kw_only=True):
    """One attempt. `why_not`: its verdict; until then that of the attempt that it repeats.
    `requests`: the versions of programs that have got this verdict."""

    began: float
    requests: set[tuple[str, int]]
    why_not: Reason = ""
    step: str = ""
    backoff_s: float = BACKOFF.first_s
    retry_at: float = 0.0
    checked: float = 0.0
    is_done: trio.Event = msgspec.field(default_factory=trio.Event)
    scope: trio.CancelScope = msgspec.field(default_factory=trio.CancelScope)


class Environments:
    """The environments of this host."""

    def __init__(
        self,
        section: WorkerSection,
        commands: Commands,
        processes: Processes,
        *,
        fetch: Callable[[str], Awaitable[bytes | None]],
        environ: Mapping[str, str],
        clock: Clock,
        logger: Logger,
    ) -> None:
        """`fetch`: as `CodeRequests.fetch`. `environ`: the worker's own."""
        self._section = section
        self._commands = commands
        self._processes = processes
        self._fetch = fetch
        self._environ = environ
        self._clock = clock
        self._logger = logger
        self._builds: dict[EnvironmentPaths, _Build] = {}
        self._in_use: list[EnvironmentPaths] = []
        self._limiter = trio.CapacityLimiter(BUILDS_MAX)
        self._directories = trio.Lock()
        """Held to make or delete a directory."""
        self._nursery: trio.Nursery

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Run the builds and the clean-up, until cancelled."""
        async with trio.open_nursery() as self._nursery:
            task_status.started()
            self._nursery.start_soon(self._cancel_abandoned)
            while True:
                await self._clock.sleep(SWEEP_INTERVAL_S)
                with self._clock.move_on_after(ABANDONED_AFTER_S):  # there may be no leader
                    await self.sweep()

    def apply_settings(self, section: WorkerSection) -> None:
        """Use reloaded settings, and retry failed builds with them."""
        self._section = section
        for build in self._builds.values():
            build.retry_at = 0.0

    async def check(self, name: str, version: int, task: Task) -> Reason:
        """Why this host does not have a program's environment, or not yet; "" if it has."""
        try:
            paths = self._commands.environment_paths(name, task)
        except CannotStart as error:
            return Plain(str(error))
        build = self._builds.get(paths)
        is_built = build is not None and build.is_done.is_set() and not build.why_not
        is_lost = is_built and not await trio.to_thread.run_sync(paths.is_complete)
        if is_lost and self._builds.get(paths) is build:
            del self._builds[paths]
        build = self._current_build(paths, name, version, task)
        build.requests.add((name, version))
        build.checked = self._clock.now()
        with self._clock.move_on_after(REPLY_TIMEOUT_S):
            await build.is_done.wait()
            return build.why_not
        return build.why_not or building(self._clock.now() - build.began, build.step)

    @contextlib.contextmanager
    def in_use(self, name: str, task: Task) -> Iterator[None]:
        """Keep the environment of an instance, if it has one. Errors: CannotStart."""
        with contextlib.ExitStack() as stack:
            if task.deps is not None:
                paths = self._commands.environment_paths(name, task)
                self._in_use.append(paths)
                stack.callback(self._in_use.remove, paths)
            yield

    # --- builds -------------------------------------------------------------------------------

    def _current_build(
        self, paths: EnvironmentPaths, name: str, version: int, task: Task
    ) -> _Build:
        """The attempt that answers a check. A new version or a restart needs no backoff."""
        now = self._clock.now()
        last = self._builds.get(paths)
        build = _Build(began=now, requests=last.requests if last is not None else set())
        if last is not None:
            is_repeat = (name, version) in last.requests
            is_failed = last.is_done.is_set() and last.why_not
            if not is_repeat and not is_failed:
                last.why_not = ""
            if not is_failed or (is_repeat and now < last.retry_at):
                return last
            if is_repeat:
                build.why_not = last.why_not
                build.backoff_s = BACKOFF.after(last.backoff_s)
        self._builds[paths] = build
        self._nursery.start_soon(self._run_build, build, paths, name, task)
        return build

    async def _run_build(
        self, build: _Build, paths: EnvironmentPaths, name: str, task: Task
    ) -> None:
        with build.scope:
            reason = f"that took more than {BUILD_TIMEOUT_S:.0f} s"
            try:
                async with self._limiter:
                    with self._clock.move_on_after(BUILD_TIMEOUT_S):
                        reason = await self._build(build, paths, name, task)
            except (LocalError, OSError) as error:
                reason = str(error)
            if reason:
                self._logger.warning("environment.failed", name=name, why=reason)
            else:
                self._logger.info("environment.ready", name=name, path=str(paths.packages))
            if len(reason) > 2 * REASON_PART_CHARS:
                reason = f"{reason[:REASON_PART_CHARS]} ... {reason[-REASON_PART_CHARS:]}"
            build.why_not = say(Code.BUILD_FAILED, error=reason) if reason else ""
            build.retry_at = self._clock.now() + build.backoff_s
            build.is_done.set()

    async def _build(self, build: _Build, paths: EnvironmentPaths, name: str, task: Task) -> str:
        """Why the build has failed; "" if it has not. Errors: LocalError, OSError."""
        assert task.deps is not None
        stored = {
            digest: await self._fetch(digest)
            for digest in (task.deps.lock, task.deps.project)
            if digest in stored_files(task)
        }
        lock = stored.get(task.deps.lock, b"")
        code = stored.get(task.deps.project, b"")
        fetched = {each: str(self._commands.blob_files(name, task, each)) for each in task.blobs}
        if lock is None or code is None:
            return "the store has lost its files: declare it again"
        sources = await trio.to_thread.run_sync(host_sources, self._section, self._environ)
        # Programs share environments, so their own variables must not reach the build.
        command = self._commands.make(name, Task(user=task.user), ())
        async with self._directories:
            await trio.to_thread.run_sync(paths.create, command.account.uid, command.account.gid)
        order = BuildOrder(
            packages=str(paths.packages),
            lock=lock,
            project=str(paths.project or ""),
            code=code,
            options=sources.options,
            fetched_lock=fetched.get(task.deps.lock, ""),
            fetched_code=fetched.get(task.deps.project, ""),
        )
        cache = paths.cache / "uv"  # to clean it, uv deletes it
        variables = {**command.environment, **sources.variables, "UV_CACHE_DIR": str(cache)}
        with os.fdopen(memfd_create("build-order"), "w+b") as file:
            file.write(msgspec.msgpack.encode(order))
            file.seek(0)
            argv = (sys.executable, "-P", "-m", ENVIRONMENT_BUILD, str(file.fileno()))
            command = replace(command, argv=argv, environment=variables, pass_fds=(file.fileno(),))
            return await self._follow(build, command)

    async def _follow(self, build: _Build, command: ProcessSpec) -> str:
        line = ""

        def on_line(newest: str) -> None:
            nonlocal line
            line = newest
            is_step = line.startswith(("downloading ", "building "))
            build.step = line[: 2 * REASON_PART_CHARS] if is_step else ""

        status = await self._processes.follow(command, on_line)
        if not status.code:
            return ""
        return line if line and status.code > 0 else f"the build ended with {status.how}"

    async def _cancel_abandoned(self) -> None:
        while True:
            await self._clock.sleep(ABANDONED_AFTER_S / 2)
            for paths, build in list(self._builds.items()):
                is_built = build.is_done.is_set() and not build.why_not
                if not is_built and self._clock.now() - build.checked > ABANDONED_AFTER_S:
                    self._builds.pop(paths).scope.cancel()

    # --- clean-up -----------------------------------------------------------------------------

    async def sweep(self) -> None:
        """Note which directories are needed, and delete those that have not been for a week."""
        try:
            found = await trio.to_thread.run_sync(
                environment_files.listed, self._commands.environments
            )
            blobs = await trio.to_thread.run_sync(blob_files.listed, self._commands.environments)
        except OSError as error:
            self._logger.warning("environment.not-deleted", why=str(error))
            return
        for directory, digest in found.items():
            is_stored = bool(digest) and await self._fetch(digest) is not None
            is_stored = is_stored or any(each.digest == digest for each in blobs)
            try:
                async with self._directories:
                    await self._sweep_one(directory, is_stored=is_stored)
            except OSError as error:
                self._logger.warning("environment.not-deleted", why=str(error))

    async def _sweep_one(self, directory: Path, *, is_stored: bool) -> None:
        if is_stored or any(directory in paths.needed for paths in self._in_use):
            await trio.to_thread.run_sync(os.utime, directory)
            return
        before = self._clock.wall() - RETENTION_S
        if await trio.to_thread.run_sync(environment_files.delete_if_older, directory, before):
            self._logger.info("environment.deleted", path=str(directory))
            for paths in [each for each in self._builds if directory in each.needed]:
                self._builds.pop(paths).scope.cancel()


def host_sources(section: WorkerSection, environ: Mapping[str, str]) -> PackageSources:
    """Where this host gets packages. Blocks. Errors: LocalError."""
    variables = {
        name: value for name, value in environ.items() if name.upper() in NETWORK_VARIABLES
    }
    indexes = section.package_indexes
    if section.data_below and not (indexes or section.wheel_dirs):
        # A node of `muster dev` has the settings with which its developer resolves.
        sources = sources_of_developer(environ, Path.cwd())
    else:
        no_index = bool(section.wheel_dirs) and not indexes
        default = indexes[0] if indexes else ""
        sources = package_sources(default, indexes[1:], section.wheel_dirs, no_index=no_index)
        variables["UV_NO_CONFIG"] = "1"
        if any(map(os.path.exists, CA_BUNDLES)):
            variables["UV_SYSTEM_CERTS"] = "1"
    return PackageSources(variables | sources.variables, sources.options)
