"""Starts the processes of agents, and the agents in them.

Agents with the same task share a process, so a thousand small ones fit a host. Code that blocks or
leaks memory hurts only agents with the same code. An agent that has ended their process gets one of
its own, and the others start again at once (`agents.process.last_step`).

A process follows its programs. A restart gives a program a new version, and a new version never
runs in a process that has had another one, so its packages are imported again. A process ends with
its last agent. Only a trial process stays without one, while the leader has its agent checked
(`keep`), so that a host can start an agent within milliseconds after the check.
"""

from __future__ import annotations

import array
import contextlib
import itertools
import os
import re
import shutil
import socket
import sys
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Final

import trio
from msgspec.structs import replace

from muster.agents.process import last_step
from muster.agents.process.output import EPOCH_TAG
from muster.base.world import Clock, SystemEntropy
from muster.entry_points import AGENT_PROCESS
from muster.runtime.lines import Frames
from muster.worker.host_command import (
    Account,
    Commands,
    token_files,
    token_variables,
    write_secrets,
)
from muster.worker.instances import CannotStart, ExitStatus
from muster.worker.logs import InstanceLog
from muster.worker.processes import Processes, RunningCommand
from muster_protocol.agents import process_control as control
from muster_protocol.agents.link import ProcessScope
from muster_protocol.base.wire.framing import encode
from muster_protocol.errors import RemoteError
from muster_protocol.programs.agent_names import held_name
from muster_protocol.programs.exchange import CheckProgram, RunInstance
from muster_protocol.programs.loading import loading
from muster_protocol.programs.records import IMPORT_TIMEOUT_S, Task
from muster_protocol.worker.messages import WorkerHello

RESTARTED_MAX: Final = 8
"""Processes with the same task. Further programs that restart join the newest one, or restarting a
thousand that shared a process would take a thousand."""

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
        self.on_problem: Callable[[str], object] = lambda _: None
        """Gets the problems of the running agent."""
        self.problem = ""  # the newest one that its process has reported
        self.process = process
        self.is_stopping = False
        self.source = process.command.source
        self._status: ExitStatus | None = None
        self._has_ended = trio.Event()

    async def until_up(self, report: Callable[[str], object], clock: Clock) -> None:
        """Wait until the agent runs or has ended. Its process may still have to import it, if the
        one of the check has ended. `report` gets the progress of that."""
        began = clock.now()
        while not self.process.has_loaded:
            with clock.move_on_after(POLL_INTERVAL_S):
                await self.is_up.wait()
                return
            elapsed_s = clock.now() - began
            report(loading(elapsed_s))
            if elapsed_s > load_within_s(self.run.task) and not self.process.has_loaded:
                self.process.kill(too_slow(self.run.task))
        await self.is_up.wait()

    def ask_to_stop(self) -> None:
        self.is_stopping = True
        self.process.send(control.EndAgent(self.run.epoch))
        instances = self.process.instances.values()
        if not self.process.has_loaded and all(instance.is_stopping for instance in instances):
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
        """The same for those whose agents may still start here after a check."""
        self.has_loaded = False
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

    def kill(self, why: str, culprit: AgentInstance | None = None) -> None:
        """End it with all its agents."""
        if not self.why_killed:
            self.why_killed = why
            self.culprit = culprit
        self.command.kill()

    async def check(self, name: str, version: int) -> str:
        """Why this process cannot run an agent; "" if it can."""
        self._checks.pop((name, version), None)  # the answer to a check that was cancelled
        self.send(control.CheckAgent(name, version))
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
            elapsed_s = now - self._activity_since
            self._unresponsive.on_problem(
                f"it does not answer: its {code} has run for {elapsed_s:.0f} s"
            )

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
        self.has_loaded = True
        if isinstance(message, control.AgentChecked):
            self._checks[message.agent, message.version] = message.why_not
            self._wake()
        elif (instance := self.instances.get(message.epoch)) is None:
            pass  # it was killed meanwhile
        elif isinstance(message, control.AgentRunning):
            instance.is_up.set()
            instance.problem = message.problem
            instance.on_problem(message.problem)
        else:
            instance.end(ExitStatus(FAILED if message.why else 0, message.why))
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
        why = self.why_killed or status.why or last.why
        if not why and self._is_too_old:
            why = TOO_OLD
        if self.culprit is None:
            for instance in self.instances.values():
                instance.end(ExitStatus(code, why))
            return last
        for line in last.stack:
            self.culprit.log.write(line.encode())
        self.culprit.end(ExitStatus(code, why))
        for instance in self.instances.values():
            why = f"{self.culprit.run.name} has ended the process that they shared"
            instance.end(ExitStatus(code, why, was_interrupted=True))
        return last

    def _wake(self) -> None:
        self._has_checked.set()
        self._has_checked = trio.Event()


class AgentProcesses:
    """All processes of agents on this host."""

    def __init__(
        self, commands: Commands, processes: Processes, clock: Clock, *, directory: Path
    ) -> None:
        """`directory`: for the code of agents. It is emptied."""
        self._commands = commands
        self._processes = processes
        self._clock = clock
        self._directory = directory
        self._numbers = itertools.count(1)
        self._running: dict[bytes, list[AgentProcess]] = {}
        """By `_key`, the newest last."""
        self._seen_programs: dict[bytes, set[str]] = {}
        """The programs that have been in any process of a key, while one of them is left."""
        self._standby_versions: Mapping[str, int] = {}
        """As in `KeepAgents`."""
        self._isolated: set[bytes] = set()
        """The keys of instances that have ended a process, and so share none any more."""
        self._ended_in: dict[bytes, str] = {}
        """As in `StartAgent`, for the next start of each instance, by its `_instance_key`."""
        self._unconnected: list[AgentProcess] = []
        """Processes without a connection to the daemon."""
        self._wanted = trio.Event()
        self._offered = trio.CancelScope()
        """Ends the wait of the newest connection."""
        self._nursery: trio.Nursery | None = None
        shutil.rmtree(directory, ignore_errors=True)
        directory.mkdir(mode=0o711)

    async def run(self) -> None:
        """Supervise all processes, until cancelled."""
        async with trio.open_nursery() as self._nursery:
            while True:
                await self._clock.sleep(POLL_INTERVAL_S)
                for process in self._all():
                    process.check_responsive(self._clock.now())
                    self._end_if_unused(process)

    def keep(self, versions: Mapping[str, int]) -> None:
        """Keep the trial processes of these programs' versions, and end all others."""
        self._standby_versions = versions
        for process in self._all():
            self._end_if_unused(process)

    def close(self) -> None:
        """Delete the code of all agents, and their secret files."""
        shutil.rmtree(self._directory, ignore_errors=True)  # the next worker reports an error

    async def check(self, check: CheckProgram) -> str:
        """Why this host cannot run an agent; "" if it can. Errors: CannotStart."""
        name = check.name
        task = check.task
        for process in self._all():  # it may still hold what the import needs
            if process.why_killed and name in process.versions:
                await process.has_ended.wait()
        process = self._process(name, check.version, task)
        process.on_standby[name] = check.version
        why_not = too_slow(task)
        with self._clock.move_on_after(load_within_s(task)):
            why_not = await process.check(held_name(task, name, "0"), check.version)
        if why_not:
            process.on_standby.pop(name, None)
            self._end_if_unused(process)
        return why_not

    def of_earlier_versions(self, name: str, version: int) -> list[AgentProcess]:
        """The processes of this program's earlier versions in which no other program runs."""
        return [
            process
            for process in self._all()
            if process.versions.get(name, version) < version
            and all(instance.run.name == name for instance in process.instances.values())
        ]

    def start(self, run: RunInstance, log: InstanceLog) -> AgentInstance:
        """Start an agent. Errors: CannotStart."""
        process = self._process(run.name, run.version, run.task, run.slot)
        process.write_secrets(run)
        instance = AgentInstance(process, run, log)
        process.instances[run.epoch] = instance
        assert run.task.agent is not None
        identity = run.task.agent.identity
        may_overlap = run.task.may_overlap
        ended_in = self._ended_in.pop(_instance_key(run.name, run.task, run.slot), "")
        agent = held_name(run.task, run.name, run.slot)
        stop_s = run.task.stop_within_s
        process.send(control.StartAgent(agent, run.epoch, identity, may_overlap, ended_in, stop_s))
        return instance

    def remove(self, instance: AgentInstance) -> None:
        """Forget an instance that has ended. The last one ends its process."""
        del instance.process.instances[instance.run.epoch]
        instance.process.on_standby.pop(instance.run.name, None)
        self._end_if_unused(instance.process)

    async def serve(self, frames: Frames, hello: WorkerHello) -> None:
        """Take a connection with the purpose "agents" or "scope". Errors:
        trio.BrokenResourceError."""
        if hello.purpose == "agents":
            await self._hand_over(frames, wants_scope=hello.wants_scope)
        elif process := next((each for each in self._all() if each.id == hello.process), None):
            await frames.send(process.scope())

    async def _hand_over(self, frames: Frames, *, wants_scope: bool) -> None:
        """Give a connection from the daemon to the next process that wants one. If another
        connection comes before, the daemon has restarted, and this one is dropped."""
        self._offered.cancel()
        offered = trio.CancelScope()
        self._offered = offered
        with offered:
            while not self._unconnected:
                self._wanted = trio.Event()
                await self._wanted.wait()
        if offered.cancelled_caught:
            return
        process = self._unconnected.pop(0)
        if wants_scope:
            with contextlib.suppress(trio.BrokenResourceError):  # the process asks for another one
                await frames.send(process.scope())
        process.send(control.DaemonConnection(), frames.stream.socket.fileno())

    # --- processes ----------------------------------------------------------------------------

    def _all(self) -> list[AgentProcess]:
        return [process for alike in self._running.values() for process in alike]

    def _end_if_unused(self, process: AgentProcess) -> None:
        if process.instances or process.why_killed or process.has_ended.is_set():
            return
        if process.on_standby.items().isdisjoint(self._standby_versions.items()):
            process.kill("no agent needs it any more")

    def _process(self, name: str, version: int, task: Task, slot: str = "0") -> AgentProcess:
        """The process for this version of a program. Errors: CannotStart."""
        key = self._key(name, task, slot)
        restarts = name in self._seen_programs.get(key, ())
        process = _usable(self._running.get(key, []), name, version, restarts=restarts)
        if process is None:
            try:
                process = self._start_process(name, task)
            except OSError as error:
                raise CannotStart(f"cannot start its process: {error}") from error
            self._running.setdefault(key, []).append(process)
            assert self._nursery is not None
            self._nursery.start_soon(self._supervise, key, process)
        process.versions[name] = version
        self._seen_programs.setdefault(key, set()).add(name)
        return process

    def _start_process(self, name: str, task: Task) -> AgentProcess:
        code = task.agent
        command = self._commands.make(name, task, ())
        assert code is not None
        directory = self._directory / str(next(self._numbers))
        directory.mkdir(mode=0o700)
        os.chown(directory, command.account.uid, command.account.gid)
        secrets = {"MUSTER_SECRETS": str(directory.with_suffix(SECRETS))} if task.secrets else {}
        if task.may:
            secrets |= token_variables(directory.with_suffix(TOKEN), self._commands.tokens_socket)
        python = code.python or sys.executable
        ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        memory = last_step.make_memory()
        pass_fds = theirs.fileno(), memory
        try:
            running = self._processes.start(
                replace(
                    command,
                    argv=(python, "-m", AGENT_PROCESS, *map(str, pass_fds)),
                    environment={**command.environment, **secrets},
                    memory_bytes_max=task.memory_bytes_max,
                    cpus_max=task.cpus_max,
                    pass_fds=pass_fds,
                )
            )
        except BaseException:
            os.close(memory)
            raise
        finally:
            theirs.close()
        ours.setblocking(False)
        process = AgentProcess(running, ours, memory, directory, command.account, task=task)
        process.send(control.LoadCode(code, self._commands.node, str(directory)))
        return process

    async def _supervise(self, key: bytes, process: AgentProcess) -> None:
        """Read the output and the messages of a process, until it has ended."""
        async with process.command.output, trio.open_nursery() as nursery:
            nursery.start_soon(process.read_output)
            nursery.start_soon(self._read_messages, process)
            status = await process.command.wait()
            with self._clock.move_on_after(LAST_OUTPUT_TIMEOUT_S):
                await process.output_ended.wait()
            nursery.cancel_scope.cancel()
        last = process.end(status)
        if (active := process.instances.get(last.epoch)) is not None:
            run = active.run
            self._ended_in[_instance_key(run.name, run.task, run.slot)] = last.action
        if process.culprit is not None:
            run = process.culprit.run
            self._isolated.add(_instance_key(run.name, run.task, run.slot))
        self._running[key].remove(process)
        if not self._running[key]:
            del self._running[key], self._seen_programs[key]
        if process in self._unconnected:
            self._unconnected.remove(process)
        for suffix in ("", SECRETS, TOKEN):
            shutil.rmtree(process.directory.with_suffix(suffix), ignore_errors=True)

    def _key(self, name: str, task: Task, slot: str) -> bytes:
        """Equal for instances that may share a process. A program with secret files or a token has
        its own."""
        instance_key = _instance_key(name, task, slot)
        return (
            instance_key
            if instance_key in self._isolated
            else _instance_key(name if task.secrets or task.may else "", task)
        )

    async def _read_messages(self, process: AgentProcess) -> None:
        while data := await process.receive():
            with contextlib.suppress(RemoteError):  # a newer release may send other messages
                if process.handle(control.FROM_PROCESS.decode(data)):
                    self._unconnected.append(process)
                    self._wanted.set()


def load_within_s(task: Task) -> float:
    """How long the import of this task's agent may take."""
    return task.start_within_s or IMPORT_TIMEOUT_S


def too_slow(task: Task) -> str:
    """The reason for ending an import that takes longer."""
    return f"its import took more than {load_within_s(task):g} s: raise --start-within"


def _usable(
    alike: list[AgentProcess], name: str, version: int, *, restarts: bool
) -> AgentProcess | None:
    """Choose the process for this version of a program, among those of its task, or None."""
    alive = [process for process in alike if not process.why_killed]
    for process in alive:
        if process.versions.get(name) == version:
            return process
    if not alive or name in alive[-1].versions:
        return None
    return None if restarts and len(alive) < RESTARTED_MAX else alive[-1]


def _instance_key(name: str, task: Task, slot: str = "") -> bytes:
    return encode((name, slot, task))
