"""Checks whether this host can run a program, before the leader gives it an instance."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Final

import msgspec
import psutil
import trio
from msgspec.structs import replace

from muster.base.config.schema import WorkerSection
from muster.base.host_load import if_available
from muster.base.mounts import mounts
from muster.base.subreaper_start import ENV
from muster.base.world import Clock, Offload
from muster.worker.health import RunCommand, try_once
from muster.worker.host.addresses import Addresses
from muster.worker.host.host_command import Commands
from muster.worker.host.ingress_command import why_no_ingress
from muster.worker.host.processes import Processes
from muster.worker.instances import CannotStart, CommandTimedOut
from muster.worker.systemd.units import runs_unasked, why_not_unit, why_not_volume
from muster_protocol.errors import LocalError, UsageError
from muster_protocol.programs import ingress
from muster_protocol.programs.exchange import CheckProgram, Fit
from muster_protocol.programs.reasons import Code, Reason, with_text
from muster_protocol.programs.records import Task
from muster_protocol.programs.wording import say
from muster_protocol.units import mib

CHECK_TIMEOUT_S: Final = 5.0
"""How long a check may take. On a network disk that hangs, it would take longer, and so would a
command that waits for a server."""

REASON_CHARS_MAX: Final = 300
"""Characters of a reason. Each renewal carries all reasons."""

FIND_COMMAND: Final = """\
found=$(command -v "$0") && case $found in */*) [ -f "$found" ] && [ -x "$found" ];; esac ||
{ echo "user $USER finds no command $0"; exit 1; }
"""
"""Looks for a command as the program's user, in its directory. The worker may see other files."""

LOOKUP_CACHE_S: Final = 5.0
"""How long programs share the lookup of a command. `muster apply` may declare hundreds with the
same shell or interpreter, and each lookup starts processes on every host."""


class _Lookup(msgspec.Struct):
    until: float
    is_found: bool = False
    running: trio.Lock = msgspec.field(default_factory=trio.Lock)


class Admission(msgspec.Struct, eq=False, kw_only=True):
    """Answers `CheckProgram`."""

    section: WorkerSection
    """Replaced when the settings are reloaded."""
    clock: Clock
    offload: Offload
    commands: Commands
    processes: Processes
    addresses: Addresses
    inspect_volume: Callable[[CheckProgram], Awaitable[Reason]]
    """Returns why this host takes no replica; "" if it does."""
    is_inspecting: Callable[[str], bool]
    """Whether `inspect_volume` still makes progress for this program."""
    why_not_podman: Callable[[Task, WorkerSection], Awaitable[Reason]]
    """Takes a container, or a group with a network."""
    why_not_agent: Callable[[CheckProgram], Awaitable[Reason]]
    why_no_environment: Callable[[str, int, Task], Awaitable[Reason]]
    """Takes the name, the version and the task of a program with `deps`."""
    why_no_blobs: Callable[[str, int, Task], Awaitable[Reason]]
    """The same for a program with artifacts or large code."""
    find_runner: Callable[[CheckProgram], RunCommand | None]
    """For the commands of a new health check, if an instance runs here that only needs that."""
    is_running: Callable[[str], bool] = lambda _name: False
    """Whether this host has an instance of a program."""
    reloading: trio.Lock = msgspec.field(default_factory=trio.Lock)
    """Held while `section` is replaced."""
    _began: dict[tuple[str, int], float] = {}
    """When the checks that are under way began."""
    _lookups: dict[tuple[object, ...], _Lookup] = {}

    async def check(self, check: CheckProgram) -> Fit | None:
        """The reply to the leader; None if another check of this program is under way.

        Not even SIGKILL ends a process that waits for a network disk. So each program has only one
        check at a time.
        """
        program = (check.name, check.version)
        now = self.clock.now()
        began = self._began.get(program)
        if began is not None:
            is_stuck = now - began > 2 * CHECK_TIMEOUT_S and not self.is_inspecting(check.name)
            return check.reply(say(Code.CHECK_HANGS)) if is_stuck else None
        self._began[program] = now
        try:
            while True:
                section = self.section
                reason, runs_unit = await self._evaluate(check)
                async with self.reloading:  # the settings may have changed during the check
                    if section is self.section:
                        break
        finally:
            del self._began[program]
        return check.reply(with_text(reason, str(reason)[:REASON_CHARS_MAX]), runs_unit=runs_unit)

    async def _evaluate(self, check: CheckProgram) -> tuple[Reason, bool]:
        """Why this host cannot run a program, and whether the program's unit runs here already."""
        task = check.task
        if check.only_build:
            return await self._why_unprepared(check), False
        reason: Reason = ""
        runs_unit = False
        for member in map(task.member, range(len(task.members))):
            if any(each.is_mount for each in task.members) and not member.unit:
                # Its files may be there only once that is mounted. Check only its user.
                command = ("/bin/sh",) if member.command else ()
                member = replace(member, directory="", command=command)
            refusal, runs = await self._evaluate(replace(check, task=member, alike_since=0))
            reason = reason or refusal
            runs_unit = runs_unit or runs
        if task.unit:
            # Check the unit even if it may not run here. If it runs all the same, no other host
            # may start it.
            reason, runs_unit = await self.offload.run(
                partial(self._check_unit, task.unit, task.volume), kind="unit"
            )
        reason = reason or self._why_not_here(task)
        if task.data:  # also if the program cannot run here: it may have run here before
            why_no_data = await self.inspect_volume(check)
            reason = reason or why_no_data
        reason = reason or await self._why_not_found(check)
        if not reason and task.where:
            reason = await self._why_fails(check, task.where)
        run_command = partial(self._run_command, check) if runs_unit else self.find_runner(check)
        if not reason and task.health is not None and run_command is not None:
            # A wrong check would restart a service that works.
            failed = await try_once(task.health, self.clock, run_command)
            which = f"{task.unit} runs, but its health check" if runs_unit else "the new check"
            reason = f"{which} fails: {failed}" if failed else ""
        return reason, runs_unit

    async def _why_not_found(self, check: CheckProgram) -> Reason:
        """Why this host lacks the image, the network, the commands or the code of a task."""
        task = check.task
        if task.container is not None or task.has_network:
            why_not = await self.why_not_podman(task, self.section)
            return why_not or await self._why_unprepared(check)
        if ingress.is_ingress(task):
            return await self._why_no_ingress(check)
        reason = await self._why_unprepared(check)
        health = task.health.command if task.health is not None else ()
        for argv in (task.command, health):
            if argv and not reason:
                reason = await self._why_no_command(check, argv[0])
        if not reason and task.agent is not None:
            reason = await self.why_not_agent(check)
        return reason

    async def _why_unprepared(self, check: CheckProgram) -> Reason:
        """Why this host lacks the blobs or the packages of a task. The lock may be a blob."""
        task = check.task
        reason = await self.why_no_blobs(check.name, check.version, task) if task.blobs else ""
        if task.deps is not None and not reason:
            return await self.why_no_environment(check.name, check.version, task)
        return reason

    async def _why_no_ingress(self, check: CheckProgram) -> str:
        try:
            command = self.commands.make(check.name, check.task, check.task.command)
            settings = ingress.settings_of(check.task)
        except (CannotStart, UsageError) as error:
            return str(error)
        why_not = partial(why_no_ingress, command, settings, runs_here=self.is_running(check.name))
        return await trio.to_thread.run_sync(why_not, abandon_on_cancel=True)

    async def _why_no_command(self, check: CheckProgram, command: str) -> Reason:
        """Programs with the same command and environment share one lookup, if it succeeds."""
        task = check.task
        now = self.clock.now()
        self._lookups = {key: lookup for key, lookup in self._lookups.items() if now < lookup.until}
        path = task.environment.get("PATH"), task.deps
        key = (command, task.user, task.directory, path, task.not_as_root, *self.section.users)
        lookup = self._lookups.setdefault(key, _Lookup(until=now + LOOKUP_CACHE_S))
        async with lookup.running:
            if lookup.is_found:
                return ""
            argv = ("/bin/sh", "-c", FIND_COMMAND, command)
            # A busy host has not refused the command.
            reason = await self._why_fails(check, argv, if_slow=say(Code.CHECK_HANGS))
            lookup.is_found = not reason
            return reason

    def _check_unit(self, unit: str, volume: Sequence[str]) -> tuple[str, bool]:
        """Why this host cannot run a unit, and whether it runs it already. Blocks."""
        try:
            reason = why_not_unit(unit, self.section.units)
            if volume and not reason:
                reason = why_not_volume(unit, volume)
            return reason, runs_unasked(unit)
        except LocalError as error:
            return str(error), False

    def _why_not_here(self, task: Task) -> str:
        allowed = self.section.addresses
        if task.address and (reason := self.addresses.why_not(task.address, allowed)):
            return reason
        for limit, value in (("memory", task.memory_bytes_max), ("cpu", task.cpus_max)):
            if value and limit not in self.processes.limits:
                return f"it cannot limit {limit}: that needs a worker under systemd, and cgroup v2"
        if task.memory_bytes_max:
            memory_bytes = if_available(lambda: psutil.virtual_memory().total)
            if memory_bytes is not None and task.memory_bytes_max > memory_bytes:
                return f"it has {mib(memory_bytes)} of memory, and the limit is above that"
        mounted = [mount.path for mount in mounts()] if task.mounts else []
        missing = [path for path in task.mounts if path.rstrip("/") not in mounted]
        return f"{missing[0]} is not mounted" if missing else ""

    async def _why_fails(
        self, check: CheckProgram, argv: Sequence[str], *, if_slow: Reason = ""
    ) -> Reason:
        """The error message of a command; "" if it succeeds."""
        try:
            code, output = await self._run_command(check, argv, CHECK_TIMEOUT_S)
        except CommandTimedOut as error:
            return if_slow or str(error)
        except CannotStart as error:
            return str(error)
        if not code:
            return ""
        # Such as "env: cannot change directory to '/srv/web'". An older `env` prints its path.
        output = output.partition("\n")[0].removeprefix(f"{ENV}: ").removeprefix("env: ")
        return output or f"{argv[0]} ended with exit code {code}"

    async def _run_command(
        self, check: CheckProgram, argv: Sequence[str], timeout_s: float
    ) -> tuple[int, str]:
        command = self.commands.make(check.name, check.task, argv)
        if not check.needs_token:
            return await self.processes.run_short(command, timeout_s=timeout_s)
        with self.commands.with_token(command, check) as command:
            return await self.processes.run_short(command, timeout_s=timeout_s)
