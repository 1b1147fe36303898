"""A simulated cluster that runs agents, with the callers of these agents.

The machines are the real ones: the agent with its `DurableMailbox` and `Gate`, `Ownership`,
`SaveSessions` and `Attempts`, beside those that assign instances to hosts
(`muster_simulator.machines.programs`). This module does what the daemons and the agents' process do
with messages:

    caller ─▶ daemon of its host ─▶ daemon of the agent's host ─▶ agent
                                       store ◀─▶

Between hosts, messages are late or lost, and a connection may end while a call on it still arrives.
A daemon that restarts forgets all. What it has proposed may reach the store later.
"""

from __future__ import annotations

import collections
import math
import random
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from types import SimpleNamespace
from typing import Any, Final

from muster.agents.lookup import AgentFinder
from muster.agents.store_client import StoreClient
from muster_protocol.agents import link
from muster_protocol.agents.entries import PURGE_MARKER
from muster_protocol.agents.process_control import StartAgent
from muster_protocol.agents.state import (
    SAVED_STATES,
    SaveSessions,
    as_entries,
    as_opened,
    due_times,
    transaction_groups,
)
from muster_protocol.effects import Effect
from muster_protocol.limits import STORE_BYTES_MAX
from muster_protocol.programs.agent_names import held_name, holder_of, instance_of, key_of
from muster_protocol.programs.exchange import AskToStop, Launch
from muster_protocol.programs.records import STATES, allocation_key, entries_of
from muster_protocol.store.commands import Command, Done, Get, KeyValue, List, Transacted
from muster_protocol.types import NodeId
from muster_protocol.worker.machine import WorkerMachine
from muster_simulator.checkers.violated import Violated
from muster_simulator.machines.agent_processes import AgentProcess
from muster_simulator.machines.agents_checker import (
    AgentChecker,
    KeyedLister,
    Ledger,
    Lister,
    check_entries,
)
from muster_simulator.machines.programs import Leader, ProgramCluster
from muster_simulator.machines.worker_hosts import HostProcess, WorkerHost

RETRY_INTERVAL_S: Final = 0.1
"""The delay before a daemon or a caller retries."""

LOCAL_DELAY_S: Final = 0.001
"""The longest delay of a message on its host."""

FRAME_S: Final = 0.05
"""The longest time for which a busy process gathers saves in one frame."""

EndAttempt = Callable[[link.Ending], object]
"""Gets the result of an attempt."""


@dataclass(eq=False)
class Daemon:
    """One run of a host's daemon."""

    host: WorkerHost
    saves: SaveSessions
    finder: AgentFinder
    agents: dict[str, AgentProcess] = field(default_factory=dict)
    """The agents and shards of this host, as far as it knows."""
    newest: dict[int, int] = field(default_factory=dict)
    unsent: list[tuple[AgentProcess, link.SaveState]] = field(default_factory=list)
    """The saves that come in the next frame."""


Group = list[tuple[AgentProcess, link.SaveState]]
"""The saves of one command, with their agents."""


class AgentCluster(ProgramCluster):
    """The hosts, daemons and agents of one run. Each program is an agent."""

    def __init__(self, rng: random.Random, *, agents: Sequence[str], **options: Any) -> None:
        """`options`: as `ProgramCluster`."""
        super().__init__(rng, **options)
        self.ledger = Ledger()
        self.kinds: tuple[type[Lister], type[Lister]] = Lister, KeyedLister
        """The classes of the agents without and with keys."""
        self.grace_s = math.inf
        """How long an agent that stops waits for its `async` actions."""
        self.checkers = {name: AgentChecker(name, self.ledger) for name in agents}
        self.is_full = False
        """Whether the store has no space for larger states."""
        self.services_fail = True
        """The world outside does not always do what agents want."""
        self.daemon_dies = False
        """Whether the next daemon whose save is committed ends before it gets the result."""
        error_s = self._wall_error_s
        self._wall_offsets_s = {host.node: rng.uniform(-error_s, error_s) for host in self.hosts}
        self._daemons: dict[NodeId, Daemon | None] = {}
        self._asleep: dict[NodeId, collections.deque[tuple[Callable[..., object], Any]]] = {}
        """Work that hosts do first when they go on."""
        self._processes: dict[int, AgentProcess] = {}
        self._former: dict[str, list[tuple[int, KeyValue | None, Done]]] = {}
        """All saved states of each agent, with their revisions and entries."""
        for host in self.hosts:
            self._asleep[host.node] = collections.deque()
            self._start_daemon(host)

    def wall(self, host: WorkerHost) -> float:
        """The wall clock of this host."""
        return self.heap.now + self._wall_offsets_s[host.node] + self.clocks_ahead_s

    # --- hosts --------------------------------------------------------------------------------

    def on(
        self, host: WorkerHost, delay_s: float, action: Callable[..., object], *args: Any
    ) -> None:
        """Do something on a host, as soon as it is awake."""
        self.heap.at(delay_s, self._on, host, action, args)

    def _on(self, host: WorkerHost, action: Callable[..., object], args: Any) -> None:
        if host.is_asleep:
            self._asleep[host.node].append((action, args))
        else:
            action(*args)

    def in_process(
        self, process: AgentProcess, delay_s: float, action: Callable[..., object], *args: Any
    ) -> None:
        """Do something in an agent's process, if it still runs then."""
        self.on(process.host, delay_s, self._in_process, process, action, args)

    def _in_process(self, process: AgentProcess, action: Callable[..., object], args: Any) -> None:
        if process.is_alive:
            action(*args)
            process.turn()

    def wake_up(self, host: WorkerHost) -> None:
        super().wake_up(host)
        waiting = self._asleep[host.node]
        while waiting:
            action, args = waiting.popleft()
            action(*args)

    def reboot(self, host: WorkerHost, off_s: float = 0.0) -> None:
        super().reboot(host, off_s)
        self.restart_daemon(host, off_s)

    # --- daemons ------------------------------------------------------------------------------

    def daemon(self, host: WorkerHost) -> Daemon | None:
        """The daemon of this host; None while it restarts."""
        return self._daemons[host.node]

    def restart_daemon(self, host: WorkerHost, off_s: float = 0.0) -> None:
        """Kill a daemon. systemd starts it again."""
        if self._daemons[host.node] is not None:
            self._daemons[host.node] = None
            self.on(host, off_s + self.rng.uniform(0.1, 3.0), self._start_daemon, host)

    def _start_daemon(self, host: WorkerHost) -> None:
        saves = SaveSessions(lambda: f"{self.rng.getrandbits(128):032x}")
        store = lambda: SimpleNamespace(applied=self.registry)  # noqa: E731
        node: Any = SimpleNamespace(me=host.node, names=lambda: self.names, store=store)
        node.clock = SimpleNamespace(now=lambda: self.heap.now)
        self._daemons[host.node] = Daemon(host, saves, AgentFinder(node, StoreClient(node)))
        for process in list(self._processes.values()):
            if process.host is host:
                self.in_process(process, LOCAL_DELAY_S, process.run.connected)

    def later(self, host: WorkerHost, action: Callable[..., object], *args: Any) -> None:
        if self._daemons[host.node] is not None:
            super().later(host, action, *args)

    def is_up(self, daemon: Daemon) -> bool:
        """Whether this daemon still runs."""
        return self._daemons[daemon.host.node] is daemon

    def _send_to_agent(
        self, daemon: Daemon, process: AgentProcess, *messages: link.ToAgent
    ) -> None:
        """Send messages from a daemon to an agent of its host."""
        if self.is_up(daemon):
            self.in_process(
                process, self.rng.uniform(0.0, LOCAL_DELAY_S), self._receive, process, messages
            )

    @staticmethod
    def _receive(process: AgentProcess, messages: Iterable[link.ToAgent]) -> None:
        for message in messages:
            process.run.receive(message)

    def open(self, process: AgentProcess, message: link.OpenAgent | link.OpenShard) -> None:
        """An agent asks for its state, or a shard for the times at which its agents must wake."""
        daemon = self.daemon(process.host)
        if daemon is not None:
            daemon.agents[process.name] = process
            if message.epoch in daemon.newest and isinstance(message, link.OpenAgent):
                replies = self._read_locally(message, daemon.newest[message.epoch])
                self.on(process.host, LOCAL_DELAY_S, self._send_to_agent, daemon, process, *replies)
            elif isinstance(message, link.OpenAgent) or message.lists:
                self.on(process.host, LOCAL_DELAY_S, self._read, daemon, process, message)

    def _reaches_leader(self, host: WorkerHost) -> bool:
        """Whether requests of this host reach a leader."""
        leader = self.leader
        return leader is not None and not host.is_cut and self.reaches(host, leader.host)

    def _read(
        self, daemon: Daemon, process: AgentProcess, message: link.OpenAgent | link.OpenShard
    ) -> None:
        """Read from the store, as soon as there is a quorum."""
        if not self.is_up(daemon):
            return
        if not self._reaches_leader(process.host):
            self.on(process.host, RETRY_INTERVAL_S, self._read, daemon, process, message)
            return
        replies: tuple[link.ToAgent, ...]
        if isinstance(message, link.OpenShard):
            listed = self.registry.read(List(f"{STATES}{message.agent}/"))
            assert isinstance(listed, Done)
            due = due_times(listed.entries, wall=self.wall(process.host))
            replies = (link.ShardOpened(message.agent, message.epoch, due),)
        else:
            replies = _opened(message, self._entry(message.agent), self._entries(message.agent))
            if key_of(message.agent):
                daemon.newest[message.epoch] = self.registry.revision
        self.on(
            process.host,
            self.rng.uniform(0.0, 0.01),
            self._send_to_agent,
            daemon,
            process,
            *replies,
        )

    def _read_locally(self, message: link.OpenAgent, newest: int) -> tuple[link.ToAgent, ...]:
        """Read from the host's local replica of the store. That may be behind, but has this
        revision."""
        revision = self.rng.randint(newest, self.registry.revision)
        known = [former for former in self._former.get(message.agent, ()) if former[0] <= revision]
        _, entry, entries = known[-1] if known else (0, None, Done(0))
        return _opened(message, entry, entries)

    def _entry(self, agent: str) -> KeyValue | None:
        """The saved state of an agent."""
        result = self.registry.read(Get(STATES + agent))
        return result.entry if isinstance(result, Done) else None

    def _entries(self, agent: str) -> Done:
        """The entries of an agent."""
        result = self.registry.read(List(entries_of(agent)))
        assert isinstance(result, Done)
        return result

    # --- saves --------------------------------------------------------------------------------

    def write(self, process: AgentProcess, write: link.SaveState) -> None:
        """An agent saves its state."""
        daemon = self.daemon(process.host)
        if daemon is not None:
            daemon.unsent.append((process, write))
            delay_s = self.rng.choice((LOCAL_DELAY_S, self.rng.uniform(LOCAL_DELAY_S, FRAME_S)))
            self.on(process.host, delay_s, self._write_frame, daemon)

    def _write_frame(self, daemon: Daemon) -> None:
        unsent = daemon.unsent
        daemon.unsent = []
        for writes in transaction_groups([write for _, write in unsent]):
            self._begin_save(daemon, unsent[: len(writes)])
            del unsent[: len(writes)]

    def _begin_save(self, daemon: Daemon, group: Group) -> None:
        command = daemon.saves.begin(*(write for _, write in group), wall=self.wall(daemon.host))
        self._propose(daemon, group, command)

    def _propose(self, daemon: Daemon, group: Group, command: Command) -> None:
        """Try to save, until the outcome is certain."""
        if not self.is_up(daemon):
            return
        if self._reaches_leader(daemon.host):
            self.heap.at(self.commit_s(), self._save, self.leader, daemon, group, command)
        else:
            self.on(daemon.host, RETRY_INTERVAL_S, self._propose, daemon, group, command)

    def _save(self, leader: Leader, daemon: Daemon, group: Group, command: Command) -> None:
        """The command is committed, unless its leader has lost its majority before."""
        host = daemon.host
        if leader is self.leader or self.rng.random() < 0.5:
            result = self._apply_save(group, command)
            if self.daemon_dies and self.is_up(daemon):
                self.daemon_dies = False
                self.restart_daemon(host)
            is_reachable = not host.is_cut and self.reaches(leader.host, host)
            if leader is self.leader and is_reachable and self.rng.random() >= self._lost:
                delay_s = self.rng.uniform(0.0, 0.01)
                self.on(host, delay_s, self._saved, daemon, group, command, result)
                return
        self.on(host, RETRY_INTERVAL_S, self._propose, daemon, group, command)

    def _apply_save(self, group: Group, command: Command) -> Any:
        self.registry.store_bytes_max = 0 if self.is_full else STORE_BYTES_MAX
        result = self.registry.apply(command)
        self.registry.store_bytes_max = STORE_BYTES_MAX
        is_new = isinstance(result, Done | Transacted) and not result.repeated
        if is_new and getattr(result, "succeeded", True):
            for _, write in group:
                self._check_save(write.agent, result.revision)
        return result

    def _check_save(self, agent: str, revision: int) -> None:
        entry = self._entry(agent)
        entries = self._entries(agent)
        self._former.setdefault(agent, []).append((revision, entry, entries))
        self.checkers[agent].saved(entry.value if entry is not None else b"")
        names = [each.key.rpartition("\0")[2] for each in entries.entries]
        check_entries(self.checkers[agent].items, [] if PURGE_MARKER in names else names)
        self._check_holder(agent)

    def _check_holder(self, agent: str) -> None:
        """Only the holder of a shard may save. Its new holder does not save all agents at once, so
        the states alone would not show a late save of the last one."""
        entry = self._entry(agent)
        allocation = self.registry.read(Get(allocation_key(*instance_of(agent))))
        if (
            key_of(agent)
            and entry is not None
            and isinstance(allocation, Done)
            and allocation.entry
        ):
            epoch = SAVED_STATES.decode(entry.value).epoch
            if epoch != allocation.entry.revision:
                raise Violated("one holder", f"epoch {epoch} saves {agent} after its end")

    def _saved(self, daemon: Daemon, group: Group, command: Command, result: Any) -> None:
        if not self.is_up(daemon):
            return
        if not (outcomes := daemon.saves.ended(command, result)):
            for each in group:
                self._begin_save(daemon, [each])
            return
        for (process, write), saved in zip(group, outcomes, strict=True):
            if not saved.revision:
                daemon.newest.pop(saved.epoch, None)
            elif saved.epoch in daemon.newest:
                daemon.newest[saved.epoch] = max(daemon.newest[saved.epoch], saved.revision)
            for reply in write.answers if saved.revision else ():
                process.callers[reply.number - 1](reply)
            self._send_to_agent(daemon, process, saved)

    def check_superseded(self, process: AgentProcess) -> None:
        """An agent ends because its state has another holder. Errors: Violated if that is wrong."""
        if (entry := self._entry(process.name)) is not None:
            epoch = SAVED_STATES.decode(entry.value).epoch
            if epoch == process.start.epoch:
                raise Violated(
                    "one holder", f"epoch {epoch} of {process.name} gives up its own state"
                )

    # --- agents -------------------------------------------------------------------------------

    def _launch(self, host: WorkerHost, machine: WorkerMachine, effect: Launch) -> None:
        super()._launch(host, machine, effect)
        run = effect.run
        code = effect.run.task.agent
        assert code is not None
        start = StartAgent(held_name(run.task, run.name, run.slot), run.epoch, str(run.version))
        process = AgentProcess(self, host, machine, start, keyed=code.keyed)
        self._processes[run.epoch] = process
        self.in_process(process, LOCAL_DELAY_S, process.run.connected)

    def _do(self, host: WorkerHost, machine: WorkerMachine, effect: Effect) -> None:
        if not isinstance(effect, AskToStop):
            super()._do(host, machine, effect)
            return
        process = self._processes[effect.epoch]
        if not process.host_process.ignores_term:
            self.in_process(process, LOCAL_DELAY_S, process.stop)

    def ended(self, process: AgentProcess, code: int) -> None:
        """A process has ended by itself."""
        self._exit(process.host, process.machine, process.host_process, code)

    def _exit(
        self, host: WorkerHost, machine: WorkerMachine, process: HostProcess, code: int
    ) -> None:
        super()._exit(host, machine, process, code)
        if process.epoch not in host.processes:
            self._processes.pop(process.epoch, None)

    # --- calls --------------------------------------------------------------------------------

    def arrive(self, daemon: Daemon, call: link.AgentCall, reply: EndAttempt) -> None:
        """A call arrives at the daemon of a host."""
        if not self.is_up(daemon):
            return
        process = daemon.agents.get(holder_of(call.agent))
        if process is None or not process.is_alive:
            reply(link.NotHere(0))
        else:
            self.in_process(
                process,
                self.rng.uniform(0.0, LOCAL_DELAY_S),
                process.receive_call,
                call,
                _once(reply),
            )

    def travel_s(self, one: WorkerHost, other: WorkerHost) -> float | None:
        """How long a message takes between two hosts; None if it is lost."""
        if one is other:
            return 0.0
        if not self.reaches(one, other):
            return None
        if self.rng.random() < (0.5 if one.is_cut or other.is_cut else self._lost):
            return None
        is_late = one.is_cut or other.is_cut or self.rng.random() < self.late
        return self.rng.uniform(0.0, self._worst_delay_s if is_late else 0.02)


def _once(reply: EndAttempt) -> EndAttempt:
    """Only the first end of an attempt counts, as on a real connection."""
    waiting = [reply]

    def reply_once(ending: link.Ending) -> None:
        if waiting:
            waiting.pop()(ending)

    return reply_once


def _opened(
    message: link.OpenAgent, entry: KeyValue | None, entries: Done
) -> tuple[link.ToAgent, ...]:
    """The replies to an agent that starts."""
    state = as_opened(message, entry)
    if not message.with_entries:
        return (state,)
    return as_entries(message, entries, is_first=True), state
