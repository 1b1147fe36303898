"""The control methods of programs, on top of the model of hosts and leaders, in virtual time.

    daemon = ProgramsDaemon()                       # three hosts: h0, h1, h2; h0 answers
    await daemon.ask("programs.put", name="web", program=...)
    daemon.run(5.0)                                 # five seconds pass

A program does what its command says: `exit CODE SECONDS`, `missing` is not there, `only h1` is on
that host alone, `sick` fails its health check, a host checks for so long whether it has `slow
SECONDS`, pulls the image of `pulled TIME` until then, and all else runs until it is stopped.
`ProgramsDaemon.answer_at` lets a `FakeDaemon` answer the same way, for tests of the command line.
"""

from __future__ import annotations

import functools
import random
from collections.abc import AsyncGenerator
from types import SimpleNamespace
from typing import Any

import trio

from muster.agents.handlers.calls import AgentHandlers
from muster.agents.handlers.states import StateHandlers
from muster.agents.handlers.variables import VariableHandlers
from muster.backups.handlers.backups import BackupHandlers
from muster.blobs.handlers.durable import DurableHandlers
from muster.context import ClusterIdentity
from muster.control.requests import Caller, failure_of, handler_of
from muster.ingress.handlers.conversions import ConversionHandlers
from muster.postgres.handlers.databases import DatabaseHandlers
from muster.scheduler.handlers.declarations import DeclarationHandlers
from muster.scheduler.handlers.failover import FailoverHandlers
from muster.scheduler.handlers.programs import ProgramHandlers
from muster.scheduler.handlers.volumes import DataHandlers
from muster.store.handlers.stored_records import StoredRecords
from muster_protocol.base.crypto.keyring import Keyring
from muster_protocol.base.wire.membership import MemberState, NodeMeta
from muster_protocol.blobs.durable.records import BlobFile, BlobRecord
from muster_protocol.control.methods import METHODS, InfoResult
from muster_protocol.control.programs import PROGRAM_METHODS
from muster_protocol.control.rollouts import ROLLOUT_METHODS
from muster_protocol.control.states import STATE_METHODS
from muster_protocol.effects import Effect
from muster_protocol.errors import MusterError, Refused, RemoteError
from muster_protocol.programs.artifacts import needs_preparation
from muster_protocol.programs.exchange import (
    Fit,
    HealthChecked,
    HostLoad,
    InstanceState,
    Launch,
    Measured,
    TryFit,
)
from muster_protocol.programs.reasons import Code
from muster_protocol.programs.records import record_bytes
from muster_protocol.programs.wording import say
from muster_protocol.scheduler.overview import Overview, OverviewRequest
from muster_protocol.store.commands import Command, StoreResult, is_read
from muster_protocol.store.registry import Registry
from muster_protocol.store.versions import NEWEST
from muster_protocol.types import Address, NodeId
from muster_protocol.worker.machine import WorkerMachine
from muster_protocol.worker.messages import LogLine, LogLines, LogsWanted, Output
from muster_simulator.machines.programs import CLUSTER, ProgramCluster
from muster_simulator.machines.worker_hosts import HostProcess, WorkerHost
from testkit.fake_daemon import FakeDaemon, Stream, a_member
from testkit.fake_node import FakeNode

KEYS = Keyring([bytes(32)], label="lan")
ME = Caller(pid=1, uid=0, gid=0)


class ObedientCluster(ProgramCluster):
    """Hosts whose programs do what their command says, and whose messages arrive."""

    def __init__(self) -> None:
        self.lines: dict[NodeId, list[tuple[str, LogLine]]] = {}
        self.deps_checks: set[tuple[str, str]] = set()
        """The hosts that have checked a program with `deps`, each with "build" or "full"."""
        self.deps_answers: dict[tuple[str, str], str] = {}
        """Their answers, where they are not ready."""
        self.gossip: list[Any] = []
        """The members that the leader knows. Without them, it takes no host for a starting one."""
        self.refusals: dict[str, str] = {}
        """Why the hosts cannot run a program for now, by its name."""
        sure = {"drift": 0.0, "worst_delay_s": 0.02, "lost": 0.0, "late": 0.0}
        super().__init__(random.Random(1), hosts=3, **sure)
        self.elect()

    def members(self) -> list[Any]:
        return self.gossip

    def _why_not(self, host: WorkerHost, check: Any) -> Any:
        return self.refusals.get(check.name) or super()._why_not(host, check)

    def measure(self, number: int, load: HostLoad) -> None:
        """A worker measures the load of its host."""
        host = self.hosts[number]
        assert host.machine is not None
        self._deliver(host, host.machine, Measured(load))

    def submit(self, command: Command) -> StoreResult:
        """A change through the leader."""
        result = self.registry.apply(command)
        if self.leader is not None:
            self.leader.stored = self.stored()
        return result

    def _launch(self, host: WorkerHost, machine: WorkerMachine, effect: Launch) -> None:
        run = effect.run
        process = HostProcess((run.name, run.slot), run.epoch, run.task.may_overlap, False)
        host.processes[run.epoch] = process
        text = " ".join([*run.task.command, *sorted(run.secrets)])
        line = LogLine(self.heap.now, run.slot, run.epoch, f"this is {text}")
        self.lines.setdefault(host.node, []).append((run.name, line))
        why = "Connection refused" if run.task.command == ("sick",) else ""
        self.heap.at(
            0.02, self._deliver, host, machine, HealthChecked(run.epoch, why, may_go_on=True)
        )
        if run.task.command[:1] == ("exit",):
            _, code, after_s, *_ = run.task.command
            self.heap.at(float(after_s), self._exit, host, machine, process, int(code))

    def _do(self, host: WorkerHost, machine: WorkerMachine, effect: Effect) -> None:
        argv = effect.check.task.command if isinstance(effect, TryFit) else ()
        if isinstance(effect, TryFit) and needs_preparation(effect.check.task):
            check = effect.check
            key = self.names[host.node], "build" if check.only_build else "full"
            self.deps_checks.add(key)
            why = self.deps_answers.get(key, "")
            checked = check.reply(why)
            self.heap.at(0.5, self._deliver, host, machine, checked)
        elif argv[:1] == ("missing",) or (
            argv[:1] == ("only",) and argv[1] != self.names[host.node]
        ):
            why = f"there is no program `{argv[0]}`"
            check = effect.check
            checked = Fit(check.name, check.version, why, asked=check.asked)
            self.heap.at(0.01, self._deliver, host, machine, checked)
        elif argv[:1] == ("pulled",) and self.heap.now < float(argv[1]):
            check = effect.check
            checked = check.reply(say(Code.PULLING))
            self.heap.at(0.01, self._deliver, host, machine, checked)
        elif argv[:1] == ("slow",) and argv[2:] in ((), (self.names[host.node],)):
            check = effect.check
            checked = Fit(check.name, check.version, "", asked=check.asked)
            self.heap.at(float(argv[1]), self._deliver, host, machine, checked)
        else:
            super()._do(host, machine, effect)


class ProgramsDaemon:
    """A daemon on the first host, with as much of a node as the methods use."""

    def __init__(self, cluster: Any = None) -> None:
        self.cluster: ObedientCluster = cluster or ObedientCluster()
        self.cluster.registry.version = NEWEST
        self.audited: list[str] = []
        self.written: list[Output | MusterError] = []
        """What a host answers who asks for a job's output. Without it, the hosts have an older
        release."""
        self.is_quorate = True
        self.states: tuple[InstanceState, ...] = ()
        """The newest report of the first host's worker."""
        self.down: set[NodeId] = set()
        """Members that have failed, for those who read their logs."""
        self.idle: dict[str, dict[str, str]] = {}
        """Members without a worker, each with its tags."""
        store = _Store(self)
        self.node = FakeNode(
            me=self.cluster.hosts[0].node,
            voting=SimpleNamespace(objection=self._object),
            store=lambda: store,
            worker_link=lambda: self,
            clock=_Clock(self),
            entropy=_Entropy(),
            cluster_identity=ClusterIdentity(cluster=CLUSTER),
            cluster_version=lambda: NEWEST,
            world=SimpleNamespace(offload=SimpleNamespace(run=_run_here)),
            keys=lambda: KEYS,
            names=lambda: {member.id: member.name for member in self.members()},
            members=self.members,
            verdict=lambda: SimpleNamespace(may_act=self.is_quorate),
            others=lambda: self.members()[1:],
        )
        self.cluster.registry.version = NEWEST
        self.run(3.0)  # until the leader gives programs to hosts

    async def _object(self, question: str, subject: str) -> str:
        """No host has a command for votes."""
        return ""

    def run(self, for_s: float) -> None:
        """Let time pass."""
        self.cluster.heap.run_until(self.cluster.heap.now + for_s)

    def members(self) -> list[Any]:
        hosts = [(host.node, self.cluster.names[host.node], {}) for host in self.cluster.hosts]
        others = [(NodeId(name * 16), name, tags) for name, tags in self.idle.items()]
        return [
            SimpleNamespace(
                id=node,
                name=name,
                address=Address(f"10.0.0.{number}", 7411),
                state=MemberState.FAILED if node in self.down else MemberState.ALIVE,
                since=0.0,
                meta=NodeMeta(tags=tags),
            )
            for number, (node, name, tags) in enumerate([*hosts, *others])
        ]

    async def ask(
        self, method: str, nursery: Any = None, caller: Caller = ME, **params: Any
    ) -> Any:
        """Call a method as a client does. `nursery`: for a stream that follows."""
        audit: Any = SimpleNamespace(command=lambda _, what, fields: self.audited.append(what))
        answering = (
            ProgramHandlers(self.node, audit, nursery),
            DeclarationHandlers(self.node, audit),
            FailoverHandlers(self.node, audit),
            BackupHandlers(self.node, audit),
            DataHandlers(self.node, audit),
            ConversionHandlers(self.node, audit),
            DatabaseHandlers(self.node, audit),
            DurableHandlers(self.node, audit),
            AgentHandlers(self.node, audit),
            StateHandlers(self.node, audit),
            VariableHandlers(self.node, audit),
        )
        row = METHODS[method]
        answer = handler_of(method, answering)(row.params(**params), caller)
        return [item async for item in answer] if row.kind == "items" else await answer

    async def record_blob(self, name: str, digest: str, size: int) -> None:
        """Store the record that a complete upload leaves."""
        file = BlobFile("0" * 32, digest, size, name)
        record = BlobRecord(file=file, is_complete=True)
        await StoredRecords(self.node).write(file.key, record_bytes(record))

    def answer_at(self, daemon: FakeDaemon) -> None:
        """Answer the requests of a fake daemon."""

        def answer(request: Any) -> Any:
            params = daemon.params(request.method)[-1]
            given = {name: getattr(params, name) for name in params.__struct_fields__}
            try:
                answered = trio.run(functools.partial(self.ask, request.method, **given))
            except MusterError as error:
                return failure_of(request.id, error)
            return Stream(answered) if isinstance(answered, list) else answered

        def info(request: Any) -> Any:
            wanted = daemon.params("info")[-1].node
            for number, (node, name) in enumerate(self.cluster.names.items(), start=1):
                if wanted in (node, name):
                    return InfoResult(member=a_member(number, id=node, name=name))
            return failure_of(request.id, Refused("not-found", f"there is no member {wanted!r}"))

        daemon.answers("info", info)
        for method in (*PROGRAM_METHODS, *ROLLOUT_METHODS, *STATE_METHODS, "programs.export"):
            daemon.answers(method, answer)

    # --- the component `hosting` ------------------------------------------------------------------

    async def overview(
        self,
        explain: str = "",
        *,
        balance: bool = False,
        sync: str = "",
        verify: bool = False,
        images: tuple[Any, ...] = (),
        deadline: float,
    ) -> Overview:
        leader = self.cluster.leader
        if leader is None or not self.is_quorate:
            raise Refused("not-quorate", "no quorum")
        now = self.cluster.heap.now * leader.rate
        ask = OverviewRequest(explain, balance, sync, verify=verify, images=images)
        names = self.cluster.names
        count = self.cluster.registry.count
        return leader.director.overview(ask, leader.stored, names, now=now, count=count)

    async def log_replies(self, node: NodeId, wanted: LogsWanted) -> AsyncGenerator[LogLines]:
        yield LogLines(tuple([line async for line in self.logs(node, wanted)]))

    async def logs(self, node: NodeId, wanted: LogsWanted) -> AsyncGenerator[LogLine]:
        if node in self.down:
            raise RemoteError("logs", "it is down")
        if node not in self.cluster.lines:
            raise Refused("unsupported", "this host runs no programs")
        lines = [
            line
            for name, line in self.cluster.lines[node]
            if name == wanted.name and wanted.slot in ("", line.slot)
            if line.wall >= wanted.since_wall
        ]
        for line in lines[-wanted.last :]:
            yield line

    async def output(self, node: NodeId, wanted: LogsWanted) -> Output:
        del node, wanted
        answer = self.written.pop(0) if self.written else Refused("not-found", "no output")
        if isinstance(answer, MusterError):
            raise answer
        return answer


class _Store:
    """The replicated store, through the quorum."""

    def __init__(self, daemon: ProgramsDaemon) -> None:
        self._daemon = daemon
        self.voter = SimpleNamespace(
            replica=SimpleNamespace(registry=daemon.cluster.registry),
            core=SimpleNamespace(guard=SimpleNamespace(complete_at=lambda now: now)),
        )

    @property
    def applied(self) -> Registry:
        return self._daemon.cluster.registry

    def revision(self) -> int:
        return self._daemon.cluster.registry.revision

    async def submit(self, command: Command, *, is_first: bool, deadline: float) -> StoreResult:
        cluster = self._daemon.cluster
        if not self._daemon.is_quorate:
            raise Refused("not-quorate", "no quorum")
        if cluster.heap.now > deadline:
            raise Refused("timed-out", "no answer in time")
        if is_read(command.operation):
            return cluster.registry.read(command.operation)
        return cluster.submit(command)


class _Clock:
    """The model's time, which passes while somebody sleeps."""

    def __init__(self, daemon: ProgramsDaemon) -> None:
        self._daemon = daemon

    def now(self) -> float:
        return self._daemon.cluster.heap.now

    wall = now

    def move_on_after(self, _seconds: float) -> trio.CancelScope:
        return trio.CancelScope()

    def move_on_at(self, deadline: float) -> trio.CancelScope:
        del deadline  # time stands still while nobody sleeps
        return trio.CancelScope()

    async def sleep(self, seconds: float) -> None:
        self._daemon.run(seconds)
        await trio.lowlevel.checkpoint()


class _Entropy:
    def __init__(self) -> None:
        self._random = random.Random(2)

    def token_bytes(self, count: int) -> bytes:
        return self._random.randbytes(count)


async def _run_here(work: Any, *, kind: str) -> Any:
    return work()
