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

import contextlib
import hashlib
import itertools
import os
import shutil
import socket
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Final

import trio
from msgspec.structs import replace

from muster.agents.process import last_step
from muster.base.polling import until_poll
from muster.base.world import Clock
from muster.entry_points import AGENT_PROCESS
from muster.runtime.lines import Frames
from muster.worker.host.host_command import Commands, token_variables
from muster.worker.host.processes import Processes
from muster.worker.instances import CannotStart
from muster.worker.output.logs import InstanceLog
from muster.worker.python.agent_process import (
    LAST_OUTPUT_TIMEOUT_S,
    POLL_INTERVAL_S,
    SECRETS,
    TOKEN,
    AgentInstance,
    AgentProcess,
    load_within_s,
    too_slow,
)
from muster_protocol.agents import process_control as control
from muster_protocol.base.wire.framing import encode
from muster_protocol.errors import RemoteError
from muster_protocol.programs.agent_names import held_name
from muster_protocol.programs.exchange import CheckProgram, RunInstance
from muster_protocol.programs.records import Task
from muster_protocol.worker.messages import WorkerHello

RESTARTED_MAX: Final = 8
"""Processes with the same task. Further programs that restart join the newest one, or restarting a
thousand that shared a process would take a thousand."""

IDLE_INTERVAL_S: Final = 2.0
"""Without any process, the poll shares its wake-up with that of the worker's socket."""


class AgentProcesses:
    """All processes of agents on this host."""

    def __init__(
        self, commands: Commands, processes: Processes, clock: Clock, *, directory: Path
    ) -> None:
        """`directory`: for the code of agents. It is emptied."""
        self.cluster = ""
        """The id of the cluster, once the daemon has reported it."""
        self._commands = commands
        self._processes = processes
        self._clock = clock
        self._directory = directory
        self._large_code: dict[Path, Path] = {}
        """Where a process copies code that is too large for its directory in memory."""
        self._numbers = itertools.count(1)
        self._running: dict[bytes, list[AgentProcess]] = {}
        """By `_key`, the newest last."""
        self._seen_programs: dict[bytes, set[str]] = {}
        """The programs that have been in any process of a key, while one of them is left."""
        self._standby_versions: Mapping[str, int] = {}
        self._isolated: set[bytes] = set()
        """The keys of instances that have ended a process, and so share none any more."""
        self._ended_in: dict[bytes, str] = {}
        """`StartAgent.ended_in` for the next start of each instance, by its `_instance_key`."""
        self._unconnected: list[AgentProcess] = []
        """Processes without a connection to the daemon."""
        self._wanted = trio.Event()
        self._offered = trio.CancelScope()
        """Ends the wait of the newest connection."""
        self._nursery: trio.Nursery | None = None
        shutil.rmtree(directory, ignore_errors=True)
        directory.mkdir(mode=0o700)
        directory.chmod(0o711)  # The programs' users pass through, whatever the umask is.

    async def run(self) -> None:
        """Supervise all processes, until cancelled."""
        async with trio.open_nursery() as self._nursery:
            while True:
                await until_poll(self._clock, POLL_INTERVAL_S if self._all() else IDLE_INTERVAL_S)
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
        process, reason = await self._check_once(check)
        if reason and process.has_loaded and process.culprit is not None:
            # A running agent has ended the process meanwhile. That says nothing about this host.
            _, reason = await self._check_once(check)
        return reason

    async def _check_once(self, check: CheckProgram) -> tuple[AgentProcess, str]:
        name = check.name
        task = check.task
        for process in self._all():  # it may still hold what the import needs
            if process.why_killed and name in process.versions:
                await process.has_ended.wait()
        process = self._process(name, check.version, task)
        process.on_standby[name] = check.version
        reason = too_slow(task)
        with self._clock.move_on_after(load_within_s(task)):
            agent = held_name(task, name, "0")
            is_replacement = self._runs_other_class(check)
            reason = await process.check(agent, check.version, is_replacement=is_replacement)
        if reason:
            process.on_standby.pop(name, None)
            self._end_if_unused(process)
        return process, reason

    def _runs_other_class(self, check: CheckProgram) -> bool:
        """Whether this host has shards of the program with other code."""
        runs = (each.run for process in self._all() for each in process.instances.values())
        codes = (run.task.agent for run in runs if run.name == check.name)
        return any(code and code.keyed and code != check.task.agent for code in codes)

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
        if instance.process.has_resources:  # only the end of a process surely frees a model
            instance.process.on_standby.clear()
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
        files = directory
        fetched = ""
        if code.digest in task.blobs:
            blob = self._commands.blob_directory(name, task, code.digest)
            files = blob.new_stage()
            fetched = str(blob.files)
        files.mkdir(mode=0o700)
        os.chown(files, command.account.uid, command.account.gid)
        secrets = {"MUSTER_SECRETS": str(directory.with_suffix(SECRETS))} if task.secrets else {}
        if task.may:
            secrets |= token_variables(directory.with_suffix(TOKEN), self._commands.tokens_socket)
        python = code.python or sys.executable
        if task.deps is not None:
            python = f"{command.environment['VIRTUAL_ENV']}/bin/python"
        seed = _hash_seed(self.cluster)
        ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        memory = last_step.make_memory()
        pass_fds = theirs.fileno(), memory
        try:
            running = self._processes.start(
                replace(
                    command,
                    argv=(python, "-m", AGENT_PROCESS, *map(str, pass_fds)),
                    environment={**seed, **command.environment, **secrets},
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
        if fetched:
            self._large_code[directory] = files
        process.send(control.LoadCode(code, self._commands.node, str(files), fetched))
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
        if files := self._large_code.pop(process.directory, None):  # or the next worker does
            await trio.to_thread.run_sync(lambda: shutil.rmtree(files, ignore_errors=True))

    def _key(self, name: str, task: Task, slot: str) -> bytes:
        """Equal for instances that may share a process. A program with secret files, a token or
        blobs has its own."""
        instance_key = _instance_key(name, task, slot)
        return (
            instance_key
            if instance_key in self._isolated
            else _instance_key(name if task.secrets or task.may or task.blobs else "", task)
        )

    async def _read_messages(self, process: AgentProcess) -> None:
        while data := await process.receive():
            with contextlib.suppress(RemoteError):  # a newer release may send other messages
                if process.handle(control.FROM_PROCESS.decode(data)):
                    self._unconnected.append(process)
                    self._wanted.set()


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


def _hash_seed(cluster: str) -> dict[str, str]:
    """With one seed, a durable turn finds a set in the same order on each host. A public constant
    would let any visitor send keys that collide, and 0 turns the randomization off."""
    digest = hashlib.blake2b(cluster.encode(), digest_size=4, person=b"hash seed").digest()
    return {"PYTHONHASHSEED": str(int.from_bytes(digest) or 1)} if cluster else {}
