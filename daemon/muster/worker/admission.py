"""Checks whether this host can run a program, before the leader gives it an instance."""

from __future__ import annotations

import os
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final

import msgspec
import psutil
import trio
from msgspec.structs import replace

from muster.base.config.schema import WorkerSection
from muster.base.host_load import if_available
from muster.base.mounts import mounts
from muster.base.world import Clock
from muster.worker.check_commands import CHECK_TIMEOUT_S
from muster.worker.containers.mounts import host_sources
from muster.worker.containers.routed_ports import check_destination
from muster.worker.drivers import Drivers
from muster.worker.health import RunCommand, try_once
from muster.worker.host.addresses import Addresses
from muster.worker.instances import for_test_cluster
from muster_protocol.programs.exchange import CheckProgram, Fit
from muster_protocol.programs.reasons import Code, Plain, Reason, with_text
from muster_protocol.programs.records import Task
from muster_protocol.programs.wording import say
from muster_protocol.units import mib

REASON_CHARS_MAX: Final = 300
"""Characters of a reason. Each renewal carries all reasons."""


class Admission(msgspec.Struct, eq=False, kw_only=True):
    """Answers `CheckProgram`."""

    section: WorkerSection
    """Replaced when the settings are reloaded."""
    clock: Clock
    drivers: Drivers
    addresses: Addresses
    inspect_volume: Callable[[CheckProgram], Awaitable[Reason]]
    """Returns why this host takes no replica; "" if it does."""
    is_inspecting: Callable[[str], bool]
    """Whether `inspect_volume` still makes progress for this program."""
    find_runner: Callable[[CheckProgram], RunCommand | None]
    """For the commands of a new health check, if an instance runs here that only needs that."""
    reloading: trio.Lock = msgspec.field(default_factory=trio.Lock)
    """Held while `section` is replaced."""
    _began: dict[tuple[str, int], float] = {}
    """When the checks that are under way began."""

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
                if not (reason or check.only_build):
                    reason = await _why_no_sources(check.task)
                async with self.reloading:  # the settings may have changed during the check
                    if section is self.section:
                        break
        finally:
            del self._began[program]
        text = for_test_cluster(str(reason), section.data_below)
        return check.reply(with_text(reason, text[:REASON_CHARS_MAX]), runs_unit=runs_unit)

    async def _evaluate(self, check: CheckProgram) -> tuple[Reason, bool]:
        """Why this host cannot run a program, and whether the program's unit runs here already."""
        task = check.task
        if check.only_build:
            return await self.drivers.why_unprepared(check), False
        driver = self.drivers.of(task)
        reason, runs_unit = await driver.inspect(task)
        for member in map(task.member, range(len(task.members))):
            if any(each.is_mount for each in task.members) and not member.unit:
                # Its files may be there only once that is mounted. Check only its user.
                command = ("/bin/sh",) if member.command else ()
                member = replace(member, directory="", command=command)
            refusal, runs = await self._evaluate(replace(check, task=member, alike_since=0))
            reason = reason or refusal
            runs_unit = runs_unit or runs
        reason = reason or Plain(self._why_not_here(task))
        if task.data:  # also if the program cannot run here: it may have run here before
            why_no_data = await self.inspect_volume(check)
            reason = reason or why_no_data
        reason = reason or await driver.why_not(check)
        beside_unit = partial(self.drivers.checks.run, check)
        run_command = beside_unit if runs_unit else self.find_runner(check)
        if not reason and task.health is not None and run_command is not None:
            # A wrong check would restart a service that works.
            via = check_destination(task, self.drivers.commands.host_address)
            failed = await try_once(task.health, self.clock, run_command, via)
            which = f"{task.unit} runs, but its health check" if runs_unit else "the new check"
            reason = Plain(f"{which} fails: {failed}" if failed else "")
        return reason, runs_unit

    def _why_not_here(self, task: Task) -> str:
        for address in task.addresses:
            if reason := self.addresses.why_not(address, self.section.addresses):
                return reason
        for limit, value in (("memory", task.memory_bytes_max), ("cpu", task.cpus_max)):
            if value and limit not in self.drivers.processes.limits:
                return f"it cannot limit {limit}: that needs a worker under systemd, and cgroup v2"
        if task.memory_bytes_max:
            memory_bytes = if_available(lambda: psutil.virtual_memory().total)
            if memory_bytes is not None and task.memory_bytes_max > memory_bytes:
                return f"it has {mib(memory_bytes)} of memory, and the limit is above that"
        mounted = [mount.path for mount in mounts()] if task.mounts else []
        missing = [path for path in task.mounts if path.rstrip("/") not in mounted]
        return f"{missing[0]} is not mounted" if missing else ""


async def _why_no_sources(task: Task) -> Reason:
    """For a whole program, since a member does not know the volume of its group."""
    for path in host_sources(task):
        if not await trio.to_thread.run_sync(os.path.exists, path, abandon_on_cancel=True):
            return Plain(f"it lacks {path}, which a container mounts")
    return ""
