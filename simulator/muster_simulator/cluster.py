"""A cluster of complete production nodes in one trio run, each in a world of its own.

The cluster starts and stops nodes, like an operator, a crash or a power failure. `injector` causes
all other faults, and `checkers` verify what must always hold.

A node that ends with an expected error (a full disk, a damaged journal) stays down, and its reason
is kept. This is like systemd without restarts. Any other exception is a bug in the daemon. Outside
components it ends the run; `watch` notices a component that fails.
"""

from __future__ import annotations

import enum
import random
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field
from typing import Any, Final, TypeVar

import trio

from muster.base.config.load import ConfigHost, load_config
from muster.base.world import SeededEntropy
from muster.node.node import Node
from muster.node.view import Parts
from muster_protocol.base.crypto.keyring import Keyring
from muster_protocol.effects import Notify
from muster_protocol.errors import MusterError, OutcomeUnknown, Refused, UsageError, first_of
from muster_protocol.limits import VOTERS_MAX
from muster_protocol.membership.member import MemberView
from muster_protocol.types import Address, NodeId, Severity
from muster_simulator.keepers import KeptWorkers
from muster_simulator.network import Link, SimFabric
from muster_simulator.workers import NodeWorkers
from muster_simulator.world import SimHost

T = TypeVar("T")

CONFIG_HOST: Final = ConfigHost({}, 0, "simulated")
SECRET: Final = b"k" * 32
POLL_INTERVAL_S: Final = 0.05
SIZE_MAX: Final = 200
"""The limit of nodes in one run. Their addresses begin at 127.0.0.1."""


class ProcessGone(Exception):
    """A process ended before it answered."""


class ProcessState(enum.StrEnum):
    """The state of a simulated node's process."""

    DOWN = "down"
    RUNNING = "running"
    PAUSED = "paused"
    STOPPING = "stopping"
    ENDED = "ended"
    """The process ended by itself: see `SimNode.ended_why`."""


@dataclass(eq=False)
class SimNode:
    """One simulated machine with its node, if that runs."""

    number: int
    host: SimHost
    state: ProcessState = ProcessState.DOWN
    node: Node | None = None
    scope: trio.CancelScope = field(default_factory=trio.CancelScope)
    ended: trio.Event = field(default_factory=trio.Event)
    """Set when the present or last process has ended."""
    notes: list[tuple[str, Notify]] = field(default_factory=list)
    ended_why: str = ""
    process: trio.Nursery | None = None
    """The nursery of the present process: its tasks end with the process."""

    @property
    def name(self) -> str:
        return f"n{self.number}"

    @property
    def is_up(self) -> bool:
        """Whether its process runs, paused or not."""
        return self.state in (ProcessState.RUNNING, ProcessState.PAUSED, ProcessState.STOPPING)

    @property
    def has_started(self) -> bool:
        """Whether there is a node with all its parts, running or already ended."""
        return self.node is not None and self.node.parts is not None

    @property
    def running(self) -> Node:
        """The node. Use this only while it is up and has started."""
        assert self.node is not None
        assert self.node.parts is not None
        return self.node

    @property
    def parts(self) -> Parts:
        """The parts of the running node."""
        assert self.running.parts is not None
        return self.running.parts

    @property
    def me(self) -> NodeId:
        return self.parts.me

    @property
    def components(self) -> Any:
        """The components of the running node."""
        return self.parts.components

    def notices(self, event: str) -> list[Notify]:
        """All notices of this name that it logged, over all its processes."""
        return [note for _, note in self.notes if note.event == event]

    def member(self, other: SimNode) -> MemberView:
        """This node's view of another one."""
        return next(m for m in self.running.members() if m.id == other.me)


class SimCluster:
    """`size` nodes on one network. The first `founders` of them found the cluster."""

    def __init__(
        self,
        nursery: trio.Nursery,
        size: int,
        *,
        founders: int | None = None,
        has_witness: bool = False,
        seed: str = "1",
        settings: Mapping[str, Any] | None = None,
        config_file: str | None = None,
        link: Link | None = None,
        clock_ppm: float = 0.0,
        log: Callable[[SimNode, str, Notify], None] | None = None,
        on_delivery: Callable[[str, Address, Address, bytes], None] | None = None,
    ) -> None:
        """`founders`: by default as many as there may be voters. `has_witness`: the last node is a
        witness and no founder. `clock_ppm`: the largest error of the monotonic clocks; each gets
        its own. `settings`: configuration keys. `config_file`: a muster.toml for all other keys.
        `log` gets each notice with its node and the name of the component, in addition to the
        node's own list. `on_delivery`: see `SimFabric`."""
        assert 0 < size <= SIZE_MAX
        self._nursery = nursery
        self._settings = dict(settings or {})
        self._config_file = config_file
        self._log = log
        self._keys = Keyring([SECRET], label=str(self._settings.get("cluster.label", "muster")))
        self._has_witness = has_witness
        if founders is None:
            founders = min(size - 1 if has_witness else size, VOTERS_MAX)
        self.founders = founders
        self.fabric = SimFabric(
            SeededEntropy(seed).stream("network"), link=link, on_delivery=on_delivery
        )
        rng = SeededEntropy(seed).stream("clock rates")
        rates = [rng.uniform(-clock_ppm, clock_ppm) for _ in range(size)]
        hosts = [
            SimHost(self.fabric, f"127.0.0.{n}", seed=seed, rate_ppm=rate)
            for n, rate in enumerate(rates, start=1)
        ]
        self.nodes = [SimNode(number, host) for number, host in enumerate(hosts, start=1)]
        self.workers: NodeWorkers | None = None

    def add_workers(self, rng: random.Random, *, has_keepers: bool = False) -> NodeWorkers:
        """Let every host run programs. Call this before `start`."""
        workers = KeptWorkers if has_keepers else NodeWorkers
        self.workers = workers(self.nodes, self.fabric, self._nursery, rng)
        return self.workers

    # --- processes ----------------------------------------------------------------------------

    async def start(self, *nodes: SimNode) -> None:
        """Start these nodes, or all, one after the other. When this returns, each is up or has
        ended by itself."""
        for sim in nodes or self.nodes:
            if self.workers is not None:
                self.workers.power_on(sim)
            node = self._new_process(sim)
            started = trio.Event()
            self._nursery.start_soon(self._run_process, sim, node, started)
            await started.wait()

    async def crash(self, sim: SimNode) -> None:
        """SIGKILL."""
        self._take_down(sim)
        sim.host.crash()
        await trio.lowlevel.checkpoint()

    async def power_off(self, *nodes: SimNode, tear: bool = False) -> None:
        """Cut the power of these nodes, or of all, at one instant."""
        for sim in nodes or self.nodes:
            self._take_down(sim)
            sim.host.power_off(tear=tear)
            if self.workers is not None:
                self.workers.power_off(sim)
        await trio.lowlevel.checkpoint()

    async def stop(self, sim: SimNode) -> None:
        """Send SIGTERM, and wait until the process has ended."""
        if sim.state is ProcessState.RUNNING:
            sim.state = ProcessState.STOPPING
            assert sim.node is not None
            sim.node.request_stop()  # a node that is still starting ends when it has started
            await sim.ended.wait()

    async def call(self, sim: SimNode, work: Callable[[], Awaitable[T]]) -> T:
        """Run `work` in the node's process, like a request on its control socket. It ends with the
        process, and with the calling task.

        Errors: ProcessGone; Refused, OutcomeUnknown and UsageError of the work.
        """
        if sim.process is None:
            raise ProcessGone(sim.name)
        scope = trio.CancelScope()
        ended = trio.Event()
        results: list[T] = []
        errors: list[MusterError] = []

        async def task() -> None:
            try:
                with scope:
                    results.append(await work())
            except (Refused, OutcomeUnknown, UsageError) as error:
                errors.append(error)
            finally:
                ended.set()

        sim.process.start_soon(task)
        try:
            await ended.wait()
        finally:
            scope.cancel()
        if errors:
            raise errors[0]
        if not results:
            raise ProcessGone(sim.name)
        return results[0]

    def pause(self, sim: SimNode) -> None:
        """SIGSTOP."""
        if sim.state is ProcessState.RUNNING:
            sim.state = ProcessState.PAUSED
            sim.host.clock.pause()

    def resume(self, sim: SimNode) -> None:
        """SIGCONT."""
        if sim.state is ProcessState.PAUSED:
            sim.state = ProcessState.RUNNING
            sim.host.clock.resume()

    def unblock_all(self) -> None:
        """Call this before a run ends. Tasks that wait for a hanging disk or a paused process are
        shielded from cancellation, so the run would wait for them for ever."""
        for sim in self.nodes:
            sim.host.disk.unhang()
            self.resume(sim)

    def _take_down(self, sim: SimNode) -> None:
        sim.scope.cancel()
        sim.state = ProcessState.DOWN

    def _new_process(self, sim: SimNode) -> Node:
        sim.ended_why = ""
        sim.scope = trio.CancelScope()
        sim.ended = trio.Event()
        sim.node = Node(
            loaded=self._configuration(sim),
            world=sim.host.start(),
            keyring=self._keys,
            machine_id="simulated",
            log=lambda component, note: self._record_notice(sim, component, note),
            streams_are_plain=True,
        )
        sim.state = ProcessState.RUNNING
        return sim.node

    async def _run_process(self, sim: SimNode, node: Node, started: trio.Event) -> None:
        """Run one process from start to end, whatever ends it."""
        scope = sim.scope
        ended = sim.ended
        ended_why = ""
        try:
            with scope:
                async with trio.open_nursery() as process:
                    sim.process = process
                    await process.start(self._run, sim, node)
                    started.set()
        except* MusterError as group:
            ended_why = str(first_of(group))
        finally:
            started.set()
        if sim.scope is scope and sim.is_up:  # nobody stopped it, so it ended by itself
            sim.ended_why = ended_why
            sim.state = ProcessState.ENDED if ended_why else ProcessState.DOWN
            sim.host.crash()
            if ended_why:
                notice = Notify("process.ended", Severity.ERROR, {"why": ended_why})
                self._record_notice(sim, "process", notice)
        ended.set()

    async def _run(self, sim: SimNode, node: Node, *, task_status: trio.TaskStatus[None]) -> None:
        """Run the daemon, and end all requests to it when it ends."""
        process = sim.process
        assert process is not None
        try:
            await node.run(task_status=task_status)
        finally:
            if sim.process is process:
                sim.process = None  # nobody may start tasks in it from now on
            process.cancel_scope.cancel()

    def _configuration(self, sim: SimNode) -> Any:
        return _configuration(
            self._config_file,
            {
                "node.name": sim.name,
                "node.bind": sim.host.ip,
                "cluster.bootstrap_expect": self.founders if sim.number <= self.founders else 0,
                "cluster.witness": self._has_witness and sim.number == len(self.nodes),
                "cluster.join": [other.host.ip for other in self.nodes],
                **self._settings,
            },
        )

    def _record_notice(self, sim: SimNode, component: str, note: Notify) -> None:
        sim.notes.append((component, note))
        if self._log is not None:
            self._log(sim, component, note)

    # --- views --------------------------------------------------------------------------------

    @property
    def up(self) -> list[SimNode]:
        """The nodes whose process runs."""
        return [sim for sim in self.nodes if sim.is_up]

    def leader(self, *among: SimNode) -> SimNode | None:
        """The leader that all of these nodes (or all) follow, or None."""
        nodes = among or tuple(self.nodes)
        leaders = [n for n in nodes if n.components.consistency.leads()]
        if len(leaders) != 1:
            return None
        followed = all(n.components.consistency.leader() == leaders[0].me for n in nodes)
        return leaders[0] if followed else None

    async def until(self, condition: Callable[[], Any], within_s: float = 30.0) -> float:
        """Wait for a condition, and return how long that took. Errors: AssertionError."""
        started = trio.current_time()
        while not condition():
            assert trio.current_time() - started < within_s, "it does not happen"
            await trio.sleep(POLL_INTERVAL_S)
        return trio.current_time() - started

    async def founded(self) -> SimNode:
        """Wait for a leader that all nodes follow."""
        await self.until(self.leader)
        leader = self.leader()
        assert leader is not None
        return leader


def check_configuration(config_file: str | None) -> None:
    """Check that nodes can run with this file. Errors: ConfigError."""
    _configuration(config_file, {"node.name": "n1", "node.bind": "127.0.0.1"})


def _configuration(config_file: str | None, flags: dict[str, Any]) -> Any:
    return load_config(config_file, flags={"node.state_dir": "/state", **flags}, host=CONFIG_HOST)
