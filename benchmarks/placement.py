"""Agents that a leader places per second of CPU time.

Run by `make bench NAME=placement`. The leader's machine (`scheduler.director`) runs alone, without
a log or a network. The hosts have random loads, and obey at once. Agents are declared in batches.
Before the leader decides, each host says that it can run them. Taking those answers is measured
apart.
"""

from __future__ import annotations

import argparse
import random
import statistics
import sys
import time
from typing import Final

from msgspec.structs import replace

from muster.node.interpreter import set_up
from muster_protocol.base.wire.framing import Decoder, encode
from muster_protocol.programs.exchange import (
    Fit,
    HostFacts,
    HostLoad,
    InstanceState,
    Phase,
    WorkerRenewal,
)
from muster_protocol.programs.records import (
    ALLOCATIONS,
    DECODERS,
    AgentCode,
    Program,
    StoredRecord,
    Task,
    WorkerSession,
)
from muster_protocol.scheduler.changes import PlannedChange
from muster_protocol.scheduler.director import NEW_LEADER_DELAY_S, Director
from muster_protocol.scheduler.overview import OverviewRequest
from muster_protocol.scheduler.stored import StoredPrograms
from muster_protocol.store.commands import Put
from muster_protocol.store.versions import NEWEST
from muster_protocol.types import NodeId

_RENEWALS: Final[Decoder[WorkerRenewal]] = Decoder(WorkerRenewal)

EXPLAINED: Final = 5
"""So many agents are explained at the end."""


class Leader:
    """A leader, its store and its hosts."""

    def __init__(self, nodes: int) -> None:
        rng = random.Random(1)
        self.names = {NodeId(f"{n:032x}"): f"n{n}" for n in range(1, nodes + 1)}
        self.stored = StoredPrograms(
            revision=1,
            sessions={node: StoredRecord(1, WorkerSession(node=node)) for node in self.names},
        )
        self._loads = {node: HostLoad(rng.random(), rng.random(), 1.0) for node in self.names}
        self._states: dict[str, tuple[InstanceState, ...]] = dict.fromkeys(self.names, ())
        self._director = Director(now=0.0)
        self._now = NEW_LEADER_DELAY_S
        self._number = 0
        self._renew(())

    def _renew(self, fits: tuple[Fit, ...]) -> float:
        """All hosts renew their sessions. The id of a session is that of its node. Returns the CPU
        time."""
        self._number += 1
        took_s = 0.0
        for node, load in self._loads.items():
            states = self._states[node]
            renew = WorkerRenewal(
                self._number, node, False, HostFacts("b"), load, states, fits, version=NEWEST
            )
            data = encode(renew)
            began = time.process_time()
            self._director.worker_sessions.receive(node, _RENEWALS.decode(data), self._now)
            took_s += time.process_time() - began
        return took_s

    def _decide(self) -> list[PlannedChange]:
        self._now += 0.1
        return self._director.decide(self.stored, self.names, now=self._now, wall=self._now)

    def place(self, names: list[str]) -> tuple[float, float]:
        """Declare these agents, and allocation them. Returns the CPU time of the hosts' answers,
        and that of the decision."""
        program = StoredRecord(
            self.stored.revision + 1, Program(task=Task(agent=AgentCode(module="m")))
        )
        programs = {**self.stored.programs, **dict.fromkeys(names, program)}
        self.stored = replace(self.stored, programs=programs, revision=program.revision)
        assert not self._decide(), "the hosts have not checked them yet"
        heard_s = self._renew(tuple(Fit(name, 1, "") for name in names))
        began = time.process_time()
        steps = self._decide()
        took_s = time.process_time() - began
        assert len(steps) == len(names)
        self._commit(steps)
        return heard_s, took_s

    def _commit(self, steps: list[PlannedChange]) -> None:
        allocations = dict(self.stored.allocations)
        before = self.stored.revision
        for revision, step in enumerate(steps, start=before + 1):
            assert isinstance(step.operation, Put)
            place = DECODERS[ALLOCATIONS].decode(step.operation.value)
            name, _, slot = step.operation.key.removeprefix(ALLOCATIONS).partition("/")
            allocations[name, slot] = StoredRecord(revision, place)
            state = InstanceState(name, slot, revision, Phase.RUNNING, 1.0)
            self._states[place.node] = (*self._states[place.node], state)
        self.stored = replace(self.stored, allocations=allocations, revision=before + len(steps))

    def explain(self, name: str) -> float:
        """Evaluate all hosts for an agent, as for `muster explain`. Returns the CPU time."""
        began = time.process_time()
        overview = self._director.overview(
            OverviewRequest(name), self.stored, self.names, now=self._now
        )
        took_s = time.process_time() - began
        assert len(overview.choices) == len(self.names)
        return took_s

    def poll(self) -> float:
        """Decide when one host has renewed, and nothing has to be done. Returns the CPU time."""
        self._decide()
        began = time.process_time()
        assert not self._decide()
        return time.process_time() - began


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--nodes", type=int, default=1_000)
    parser.add_argument("--agents", type=int, default=10_000)
    parser.add_argument("--batch", type=int, default=1_000)
    options = parser.parse_args()
    set_up()  # as in `musterd`
    leader = Leader(options.nodes)
    rates = []
    answers = []
    names = [f"agent{number}" for number in range(options.agents)]
    for start in range(0, options.agents, options.batch):
        batch = names[start : start + options.batch]
        heard_s, took_s = leader.place(batch)
        rates.append(len(batch) / took_s)
        answers.append(heard_s / len(batch) / options.nodes)
    explained = [leader.explain(name) for name in names[:EXPLAINED]]
    print(f"{options.agents:,} agents on {options.nodes:,} nodes, {options.batch} at a time")
    print(
        f"placements a second: {statistics.median(rates):,.0f} "
        f"({min(rates):,.0f} to {max(rates):,.0f})"
    )
    print(f"answer of one host about one agent: {statistics.median(answers) * 1e6:.2f} µs")
    print(f"explanation of one: {statistics.median(explained) * 1e3:.1f} ms")
    print(f"a look without news: {leader.poll() * 1e3:.1f} ms")
    return 0


if __name__ == "__main__":
    sys.exit(main())
