"""One random run of a database: three real supervisors, a model of Patroni, and some incidents.

These hold in each run:

1. No server is promoted beside a serving primary, or without all confirmed commits (`patroni`).
2. Only data that cannot catch up are cloned again, and only if no failover depends on them. They
   are deleted only if two other hosts are current, and set aside only once (`server`).
3. The kernel's timer kills only a frozen supervisor, and a stop ends before the worker's patience.
4. After the incidents, the database is whole again, without an operator, and reports no fault.
"""

from __future__ import annotations

import dataclasses
import random
from typing import Final

from muster_protocol.programs.postgres.declaration import STOP_TIMEOUT_S
from muster_simulator.postgres.incidents import INCIDENTS, Incidents, Waits
from muster_simulator.postgres.patroni import finish_work
from muster_simulator.postgres.server import Server
from muster_simulator.postgres.world import World

TICK_S: Final = 1.0
RECOVERY_TIMEOUT_S: Final = 1_000.0
"""A second clone has to wait for ten minutes."""


@dataclasses.dataclass(frozen=True)
class PostgresOptions:
    seed: int
    incidents: tuple[str, ...]
    overlap: bool
    is_idle: bool
    patroni: str


def generate_options(seed: int) -> PostgresOptions:
    """The options of this seed."""
    rng = random.Random(f"{seed}/postgres")
    overlap = rng.random() < 0.4
    weights = [weight for weight, _ in INCIDENTS.values()]
    return PostgresOptions(
        seed=seed,
        incidents=tuple(rng.choices(tuple(INCIDENTS), weights, k=3 if overlap else 2)),
        overlap=overlap,
        is_idle=rng.random() < 0.3,
        patroni=rng.choice(("3.0.2", "4.1.0")),
    )


class PostgresRun:
    """Errors of `run`: Violated."""

    def __init__(self, options: PostgresOptions) -> None:
        self._options = options
        self.world = world = World(random.Random(options.seed), is_idle=options.is_idle)
        self.servers = [Server(world, host, options.patroni) for host in world.hosts.values()]
        self._open = 0
        """The number of scripts that have not ended."""

    def run(self) -> None:
        for server in self.servers:
            server.is_failsafe_possible = self._do_all_answer
            server.start()
        self._tick()
        self._begin(self._plot())
        while self._open:
            self.world.step()

    def _do_all_answer(self) -> bool:
        return all(x.patroni and x.patroni.is_alive and not x.patroni.hangs for x in self.servers)

    def _begin(self, script: Waits) -> None:
        def go_on() -> None:
            if (delay_s := next(script, None)) is None:
                self._open -= 1
            else:
                self.world.after(delay_s, go_on)

        self._open += 1
        go_on()

    def _plot(self) -> Waits:
        world = self.world
        overlap = self._options.overlap
        yield from self._until_whole()
        for name in self._options.incidents:
            yield world.rng.uniform(0, 20 if overlap else 8)
            script = INCIDENTS[name][1](Incidents(world, self.servers, is_alone=not overlap))
            if overlap:
                self._begin(script)
            else:
                yield from script
                yield from self._until_whole()
        while self._open > 1:
            yield TICK_S
        yield from self._until_whole()

    def _until_whole(self) -> Waits:
        deadline = self.world.now + RECOVERY_TIMEOUT_S
        whole_s = 0.0
        while whole_s < 6:
            for server in self.servers:
                server.start()
            lack = self._lack()
            whole_s = 0 if lack else whole_s + TICK_S
            if lack and self.world.now > deadline:
                raise self.world.fail(f"the database has not recovered: {lack}")
            yield TICK_S

    def _lack(self) -> str:
        world = self.world
        hosts = world.hosts.values()
        if not world.is_committing or sum(host.is_streaming for host in hosts) < 2:
            return f"the servers are {[(x.state, x.is_primary, x.is_streaming) for x in hosts]}"
        if any(host.holds_address != host.is_primary or host.hangs for host in hosts):
            return "a server hangs, or the address is not on the primary"
        if any(each.fault or not each.is_serving for each in world.reports.values()):
            return f"the reports are {world.reports}"
        if any(host.cut_since is not None for host in hosts) or len(world.reports) < len(hosts):
            return "a daemon does not answer"
        for host in hosts:
            host.clones = host.asides = 0
        return "" if world.are_limits_right else "the applications have wrong limits"

    def _tick(self) -> None:
        world = self.world
        world.after(TICK_S, self._tick)
        for server in self.servers:
            host = server.host
            finish_work(world, host)
            if world.now > server.asked_to_stop_at + STOP_TIMEOUT_S:
                raise world.fail(f"the worker has to kill the stopping server of {host.name}")
            if host.asides > 1:
                raise world.fail(f"{host.name} fills its disk with former data")
        world.replicate()
