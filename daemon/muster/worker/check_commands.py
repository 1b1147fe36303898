"""Runs the short commands with which a host checks a program before it has an instance."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import msgspec
import trio

from muster.base.subreaper_start import ENV
from muster.base.world import Clock
from muster.worker.host.host_command import Commands
from muster.worker.host.processes import Processes
from muster.worker.instances import CannotStart, CommandTimedOut
from muster_protocol.programs.exchange import CheckProgram
from muster_protocol.programs.reasons import Code, Plain, Reason
from muster_protocol.programs.wording import say

CHECK_TIMEOUT_S: Final = 5.0
"""How long a check may take. On a network disk that hangs, it would take longer, and so would a
command that waits for a server."""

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


class CheckCommands(msgspec.Struct, eq=False):
    clock: Clock
    commands: Commands
    processes: Processes
    _lookups: dict[tuple[object, ...], _Lookup] = {}

    async def why_missing(self, check: CheckProgram, command: str, users: Sequence[str]) -> Reason:
        """Programs with the same command and environment share one lookup, if it succeeds."""
        task = check.task
        now = self.clock.now()
        self._lookups = {key: lookup for key, lookup in self._lookups.items() if now < lookup.until}
        path = task.environment.get("PATH"), task.deps
        key = (command, task.user, task.directory, path, task.not_as_root, *users)
        lookup = self._lookups.setdefault(key, _Lookup(until=now + LOOKUP_CACHE_S))
        async with lookup.running:
            if lookup.is_found:
                return ""
            argv = ("/bin/sh", "-c", FIND_COMMAND, command)
            # A busy host has not refused the command.
            reason = await self.why_fails(check, argv, if_slow=say(Code.CHECK_HANGS))
            lookup.is_found = not reason
            return reason

    async def why_fails(
        self, check: CheckProgram, argv: Sequence[str], *, if_slow: Reason = ""
    ) -> Reason:
        """The error message of a command; "" if it succeeds."""
        try:
            code, output = await self.run(check, argv, CHECK_TIMEOUT_S)
        except CommandTimedOut as error:
            return if_slow or Plain(str(error))
        except CannotStart as error:
            return Plain(str(error))
        if not code:
            return ""
        # Such as "env: cannot change directory to '/srv/web'". An older `env` prints its path.
        output = output.partition("\n")[0].removeprefix(f"{ENV}: ").removeprefix("env: ")
        return Plain(output or f"{argv[0]} ended with exit code {code}")

    async def run(
        self, check: CheckProgram, argv: Sequence[str], timeout_s: float
    ) -> tuple[int, str]:
        command = self.commands.make(check.name, check.task, argv)
        if not check.needs_token:
            return await self.processes.run_short(command, timeout_s=timeout_s)
        with self.commands.with_token(command, check) as command:
            return await self.processes.run_short(command, timeout_s=timeout_s)
