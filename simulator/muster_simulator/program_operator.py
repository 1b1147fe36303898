"""An operator who runs programs on a simulated cluster, and changes them during faults.

The operator calls the control methods of any daemon, and goes on after a refusal. At the end, the
stored records define which programs must run.
"""

from __future__ import annotations

import contextlib
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Final

import trio

from muster.control.requests import Audit, Caller
from muster.scheduler.handlers.declarations import DeclarationHandlers
from muster.scheduler.handlers.programs import ProgramHandlers
from muster_protocol.control import programs as p
from muster_protocol.errors import MusterError, Refused
from muster_protocol.scheduler.stored import StoredReader
from muster_simulator.cluster import ProcessGone, SimCluster, SimNode
from muster_simulator.machines.expected_programs import unexpected

if TYPE_CHECKING:
    import random

    from muster_simulator.workers import NodeWorkers

GAP_S: Final = 10.0
"""The mean time between two changes."""

RETRY_INTERVAL_S: Final = 1.0
REPLY_TIMEOUT_S: Final = 5.0
"""How long the operator waits for a reply."""

GROUP: Final = (
    p.DeclaredTask(unit="mnt-nas.mount"),
    p.DeclaredTask(command=("db",)),
    p.DeclaredTask(command=("web",)),
)

ME: Final = Caller(pid=1, uid=0, gid=0)


class _Handlers(ProgramHandlers, DeclarationHandlers):
    """All requests about programs."""


class ProgramOperator:
    """One operator. Start `run` beside the faults."""

    def __init__(
        self, cluster: SimCluster, workers: NodeWorkers, rng: random.Random, *, programs: int
    ) -> None:
        self._cluster = cluster
        self._workers = workers
        self._rng = rng
        self._names = [f"p{number}" for number in range(programs)]

    async def run(self) -> None:
        """Declare the programs, and change them until cancelled."""
        for number, name in enumerate(self._names):
            task = p.DeclaredTask(command=("x",), may_overlap=number == 3)
            replicas = self._rng.choice((1, 1, 2)) if len(self._cluster.nodes) > 1 else 1
            if number == 2:
                task = p.DeclaredTask(members=GROUP)
                replicas = 1
            program = p.Declared(task=task, replicas=replicas)
            await self._declare(p.PutParams(name=name, program=program, replace=True))
        while True:
            await trio.sleep(self._rng.expovariate(1 / GAP_S))
            await self._call(self._change())

    async def _declare(self, put: p.PutParams) -> None:
        while True:
            if await self._call(lambda methods: methods.programs_put(put, ME)):
                return
            await trio.sleep(RETRY_INTERVAL_S)

    def _change(self) -> Callable[[_Handlers], Awaitable[object]]:
        what = self._rng.choice(("stop", "start", "restart", "move"))
        one = p.ProgramParams(name=self._rng.choice(self._names))
        move = p.MoveParams(name=one.name, to=self._rng.choice(self._cluster.nodes).name, copy="0")
        restart = p.RestartParams(name=one.name)
        if what == "restart" and one.name in self._names[2:3]:  # the group
            restart = p.RestartParams(name=one.name, member=self._rng.choice(("", "web")))
        return {
            "stop": lambda methods: methods.programs_stop(one, ME),
            "start": lambda methods: methods.programs_start(one, ME),
            "restart": lambda methods: methods.programs_restart(restart, ME),
            "move": lambda methods: methods.programs_move(move, ME),
        }[what]

    async def _call(self, request: Callable[[_Handlers], Awaitable[object]]) -> bool:
        """Send a request to any node. False if it was refused, or if its outcome is unknown."""
        sim = self._rng.choice(self._cluster.up or self._cluster.nodes)

        async def work() -> bool:
            if not sim.has_started:
                raise Refused("down", "it is just starting")
            await request(_methods(sim))
            return True

        with trio.move_on_after(REPLY_TIMEOUT_S), contextlib.suppress(ProcessGone, MusterError):
            return await self._cluster.call(sim, work)
        return False

    # --- what should run ----------------------------------------------------------------------

    def missing(self) -> list[str]:
        """The programs that should run and do not, or run and should not."""
        leader = self._cluster.leader()
        if leader is None:
            return ["there is no leader"]
        registry = leader.components.consistency.voter.replica.registry
        cluster = leader.running.cluster_identity.cluster
        return unexpected(self._workers, StoredReader().read(registry.read, cluster))

    def why_missing(self) -> str:
        """The result of `missing` in one line."""
        return "; ".join(self.missing())


def _methods(sim: SimNode) -> _Handlers:
    node = sim.running
    audit = Audit(clock=node.world.clock, notify=node.notify, every_change=lambda: False)
    assert sim.process is not None
    return _Handlers(node.ports, audit, sim.process)
