"""One process of agents, and the agents in it, as the worker sees them."""

from __future__ import annotations

import array
import contextlib
import os
import re
import socket
from collections.abc import Callable
from pathlib import Path
from typing import Final

import trio

from muster.agents.process import last_step
from muster.agents.process.output import EPOCH_TAG
from muster.base.world import Clock, SystemEntropy
from muster.worker.host.host_command import Account, token_files, write_secrets
from muster.worker.host.processes import RunningCommand
from muster.worker.instances import ExitStatus
from muster.worker.output.logs import InstanceLog
from muster_protocol.agents import process_control as control
from muster_protocol.agents.link import ProcessScope
from muster_protocol.base.wire.framing import encode
from muster_protocol.programs.exchange import RunInstance
from muster_protocol.programs.loading import loading
from muster_protocol.programs.reasons import Code, Plain, Reason
from muster_protocol.programs.records import IMPORT_TIMEOUT_S, Task
from muster_protocol.programs.wording import say

SECRETS: Final = ".secrets"
TOKEN: Final = ".token"  # noqa: S105 (the end of a directory's name)
"""The directories of secret files and of the token are beside that of the code, with these
suffixes. Inside it, the process could replace them with links while the worker writes them."""

TAGGED_LINE: Final = re.compile(rb"%b(\d{1,19}) (.*)" % EPOCH_TAG.encode(), re.DOTALL)
"""A line of output with the epoch of its agent."""

LINE_BYTES_MAX: Final = 1_000_000
"""Longer lines are broken, and only the first piece has a tag."""

LAST_OUTPUT_TIMEOUT_S: Final = 1.0

POLL_INTERVAL_S: Final = 1.0
"""How often the worker checks its processes."""

UNRESPONSIVE_AFTER_S: Final = 5.0
"""A process that runs the same handler for so long is unresponsive."""

FAILED: Final = 1

UNDECODABLE: Final = b"undecodable message"
"""In the last output of a process that does not know a message."""


TOO_OLD: Final = "its interpreter has an older muster, without instances and agents with keys"


class AgentInstance:
    """A `RunningInstance`: one agent in its process."""

    def __init__(self, process: AgentProcess, run: RunInstance, log: InstanceLog) -> None:
        self.run = run
        self.log = log
        self.is_up = trio.Event()
        self.on_problem: Callable[[Reason], object] = lambda _: None
        """Gets the problems of the running agent."""
        self.problem: Reason = ""  # the newest one that its process has reported
        self.process = process
        self.is_stopping = False
        self.source = process.command.source
        self._status: ExitStatus | None = None
        self._has_ended = trio.Event()

    async def until_up(self, report: Callable[[Reason], object], clock: Clock) -> None:
        """Wait until the agent runs or has ended. Its process may still have to import it, if the
        one of the check has ended, and to load its resources. `report` gets the progress, and an
        action that hangs: one that is overdue runs before the process says that the agent is up."""
        began = clock.now()
        while not self.process.has_loaded:
            with clock.move_on_after(POLL_INTERVAL_S):
                await self.is_up.wait()
                return
            elapsed_s = clock.now() - began
            report(loading(elapsed_s))
            if elapsed_s > load_within_s(self.run.task) and not self.process.has_loaded:
                what = "resources" if self.process.has_resources else "import"
                self.process.kill(too_slow(self.run.task, what))

        def report_hang(reason: Reason) -> None:
            if reason:  # "" would mean that the agent is up
                report(reason)

        self.on_problem = report_hang
        await self.is_up.wait()

    def ask_to_stop(self) -> None:
        self.is_stopping = True
        self.process.send(control.EndAgent(self.run.epoch))
        instances = self.process.instances.values()
        if not self.process.has_loaded and all(instance.is_stopping for instance in instances):
            self.process.is_load_cancelled |= not self.process.why_killed
            self.process.kill("it had to stop while it was loading")

    def kill(self) -> None:
        """Kill the process with all its agents, because this agent does not stop."""
        if self._status is None:
            self.process.kill(f"{self.run.name} did not stop in time", self)

    async def wait(self) -> ExitStatus:
        await self._has_ended.wait()
        assert self._status is not None
        return self._status

    def end(self, status: ExitStatus) -> None:
        """The agent has ended. Only the first call counts."""
        if self._status is None:
            self._status = status
            self._has_ended.set()
            self.is_up.set()


class AgentProcess:
    """One process of agents."""

    def __init__(
        self,
        command: RunningCommand,
        worker: socket.socket,
        memory: int,
        directory: Path,
        account: Account,
        *,
        task: Task,
    ) -> None:
        """`worker`: the worker's end of the socket to this process. `memory`: as from
        `last_step.make_memory`. `directory`: for its code."""
        self.id = SystemEntropy().token_bytes(16).hex()
        self._task = task
        self._has_written: set[str] = set()
        self.instances: dict[int, AgentInstance] = {}
        """By epoch."""
        self.versions: dict[str, int] = {}
        """The version of each program that it has checked or run."""
        self.on_standby: dict[str, int] = {}
        """The versions of the programs whose agents may still start here after a check."""
        self.has_loaded = False
        """The import has ended, and so has the load of the resources."""
        self.is_load_cancelled = False
        self.has_resources = False
        self.why_killed = ""
        self.culprit: AgentInstance | None = None
        """The agent that has ended this process, if that is known."""
        self.has_ended = trio.Event()
        self.output_ended = trio.Event()
        """Set when its output has ended."""
        self.command = command
        self.directory = directory
        self.account = account
        self._socket = worker
        self._memory = memory
        self._reading = trio.socket.from_stdlib_socket(worker)
        self._last_line = b""
        self._is_too_old = False
        self._activity = (0, 0, "")
        self._activity_since = 0.0
        self._unresponsive: AgentInstance | None = None
        self._checks: dict[tuple[str, int], str] = {}
        self._has_checked = trio.Event()

    def scope(self) -> bytes:
        """The frame from which the daemon learns what this process runs."""
        task = self._task
        assert task.agent is not None
        return encode((ProcessScope(self.id, tuple(self.versions), task.agent.digest, task.may),))

    def write_secrets(self, run: RunInstance) -> None:
        """Write the secret files and the token for the first instance. The others have the same
        version of the same program. Errors: CannotStart."""
        for suffix, files in ((SECRETS, run.secrets), (TOKEN, token_files(run))):
            if files and suffix not in self._has_written:
                write_secrets(self.directory.with_suffix(suffix), files, self.account)
                self._has_written.add(suffix)

    def send(self, message: control.ToProcess, descriptor: int | None = None) -> None:
        """Send a message to the process. The socket holds hundreds of them. If the process reads
        none, its agents do not stop when they should, and `WorkerMachine` kills it."""
        ancillary = []
        if descriptor is not None:
            rights = array.array("i", [descriptor]).tobytes()
            ancillary = [(socket.SOL_SOCKET, socket.SCM_RIGHTS, rights)]
        with contextlib.suppress(OSError):  # it has ended, or does not read
            self._socket.sendmsg([encode(message)], ancillary)

    def kill(self, reason: str, culprit: AgentInstance | None = None) -> None:
        """End it with all its agents."""
        if not self.why_killed:
            self.why_killed = reason
            self.culprit = culprit
        self.command.kill()

    async def check(self, name: str, version: int, *, is_replacement: bool = False) -> str:
        """Why this process cannot run an agent; "" if it can. The arguments: as in `CheckAgent`."""
        self._checks.pop((name, version), None)  # the reply to a check that was cancelled
        self.send(control.CheckAgent(name, version, is_replacement))
        while (name, version) not in self._checks:
            if self.has_ended.is_set():
                if self.why_killed:
                    return self.why_killed
                if self._is_too_old:
                    return TOO_OLD
                return f"its process has ended: {self._last_line.decode(errors='replace')}"
            await self._has_checked.wait()
        return self._checks.pop((name, version))

    def check_responsive(self, now: float) -> None:
        """Report an agent whose code does not return: nothing else runs meanwhile."""
        activity = last_step.at_work(self._memory)
        epoch, turns, name = activity
        if activity != self._activity:
            self._activity = activity
            self._activity_since = now
            if self._unresponsive is not None:
                self._unresponsive.on_problem(self._unresponsive.problem)
            self._unresponsive = None
        elif (
            epoch in self.instances and turns and now - self._activity_since >= UNRESPONSIVE_AFTER_S
        ):
            self._unresponsive = self.instances[epoch]
            code = f"action {name}" if name else "code"
            seconds = f"{now - self._activity_since:.0f}"
            self._unresponsive.on_problem(say(Code.BLOCKED, what=code, seconds=seconds))

    async def receive(self) -> bytes:
        """The next message, or b"" at the end."""
        try:
            return await self._reading.recv(control.PACKET_BYTES_MAX)
        except (OSError, trio.ClosedResourceError):
            return b""

    async def read_output(self) -> None:
        """Add each line to the log of its agent, until the output ends. A line without a tag comes
        from code that does not write through Python, so it goes to the logs of all programs."""
        rest = b""
        async for chunk in self.command.output:
            *lines, rest = (rest + chunk).split(b"\n")
            if len(rest) > LINE_BYTES_MAX:
                lines = [*lines, rest]
                rest = b""
            for line in lines:
                tagged = TAGGED_LINE.fullmatch(line)
                instance = self.instances.get(int(tagged[1])) if tagged else None
                self._last_line = tagged[2] if tagged else line
                self._is_too_old |= UNDECODABLE in self._last_line
                programs = {each.run.name: each for each in self.instances.values()}
                targets = [instance] if instance is not None else list(programs.values())
                for target in targets:
                    target.log.write(self._last_line)
        self.output_ended.set()

    def handle(self, message: control.FromProcess) -> bool:
        """Take a message from the process. Returns whether it wants a connection to the daemon."""
        if isinstance(message, control.ConnectionWanted):
            return True
        if isinstance(message, control.AgentChecked):
            self.has_resources = message.has_resources
            self.has_loaded |= not message.has_resources
            self._checks[message.agent, message.version] = message.why_not
            self._wake()
        elif (instance := self.instances.get(message.epoch)) is None:
            pass  # it was killed meanwhile
        elif isinstance(message, control.AgentRunning):
            self.has_loaded = True
            instance.is_up.set()
            instance.problem = message.reason
            instance.on_problem(message.reason)
        else:
            instance.end(ExitStatus(FAILED if message.why else 0, message.reason))
        return False

    def end(self, status: ExitStatus) -> last_step.LastStep:
        """The process has ended, with all its agents. Returns what it was doing."""
        self.has_ended.set()
        self._wake()
        self._socket.close()
        last = last_step.read(self._memory)
        os.close(self._memory)
        if not (self.why_killed or status.why):  # the kernel kills for the memory of all agents
            self.culprit = self.instances.get(last.epoch)
        code = status.code or FAILED
        reason = Plain(self.why_killed) or status.why or Plain(last.why)
        if not reason and self._is_too_old:
            reason = Plain(TOO_OLD)
        elif not (self.has_loaded or last.action or self.is_load_cancelled):
            reason = say(Code.LOAD_FAILED, error=reason) if reason else say(Code.LOAD_CRASHED)
        if self.culprit is None:
            for instance in self.instances.values():
                instance.end(ExitStatus(code, reason))
            return last
        for line in last.stack:
            self.culprit.log.write(line.encode())
        self.culprit.end(ExitStatus(code, reason))
        for instance in self.instances.values():
            reason = Plain(f"{self.culprit.run.name} has ended the process that they shared")
            instance.end(ExitStatus(code, reason, was_interrupted=True))
        return last

    def _wake(self) -> None:
        self._has_checked.set()
        self._has_checked = trio.Event()


def load_within_s(task: Task) -> float:
    """How long the import of this task's agent may take, and its resources."""
    return task.start_within_s or IMPORT_TIMEOUT_S


def too_slow(task: Task, what: str = "import") -> str:
    """The reason for ending a load that takes longer."""
    return f"its {what} took more than {load_within_s(task):g} s: raise --start-within"
