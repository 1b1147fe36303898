"""One random run of agents with turns, streams and read-only calls.

It adds to all that `agents_swarm` does: partitions, callers that leave, and stops that do not wait
for a turn. The turns are real coroutines, with the runtime's retries, and the streams go through
the real `OpenStreams`.
"""

from __future__ import annotations

import dataclasses
import functools
import random
from collections.abc import Callable
from typing import Any, Final

from muster_protocol.agents import link, streams
from muster_protocol.base.wire.framing import encode
from muster_protocol.programs.agent_names import holder_of
from muster_simulator.machines import agents_swarm
from muster_simulator.machines.agents import LOCAL_DELAY_S, AgentCluster
from muster_simulator.machines.agents_swarm import AgentsOptions, AgentsRun, PendingCall, SimCaller
from muster_simulator.machines.turns_checker import READS, TURNS, KeyedTalker, Talker, TurnChecker
from muster_simulator.machines.worker_hosts import WorkerHost

STREAMS: Final = tuple(streams.OPEN + name for name in TURNS)
ACTIONS: Final = (*3 * (*TURNS, *STREAMS, *READS, "book", "Add"), "Pay", "Ship", "Order", "End")

Done = Callable[[link.CallOutcome], object]


class _Call(PendingCall):
    """A call whose caller may say that it has left."""

    def _end(self, outcome: link.CallOutcome) -> None:
        cluster = self._cluster
        over = link.CancelCall(self._agent, self._call.session, self._call.request)
        if outcome.refusal == "unknown-outcome" and cluster.rng.random() < 0.8:
            for daemon in self._arrived:
                if (process := daemon.agents.get(holder_of(self._agent))) is not None:
                    cluster.in_process(process, LOCAL_DELAY_S, process.caller_left, over)
        super()._end(outcome)


class _Pull(_Call):
    def _check(self, outcome: link.CallOutcome) -> None:
        """Its stream is checked as a whole."""


class _Stream(_Pull):
    """The opening call of a stream, which makes the pulls."""

    def __init__(
        self, cluster: AgentCluster, host: WorkerHost, call: link.AgentCall, done: Done
    ) -> None:
        self._reader = streams.StreamReader(call.agent)
        self._words: list[str] = []
        super().__init__(cluster, host, call, functools.partial(self._receive, done))

    def _receive(self, done: Done, outcome: link.CallOutcome) -> None:
        reader = self._reader
        now = self._cluster.heap.now
        if not outcome.refusal:
            reader.receive(outcome.value, now=now)
            while reader.has_item(now=now):
                self._words.append(reader.take())
        if outcome.refusal or reader.is_saved:
            checker = self._cluster.checkers[self._agent]
            assert isinstance(checker, TurnChecker)
            item = link.PARAMS.decode(self._call.params)["item"]
            checker.streamed(item, self._words, outcome, self._began[self._agent])
            done(outcome)
            return
        session = f"{self._cluster.rng.getrandbits(128):032x}"
        pull = link.AgentCall(0, reader.agent, streams.PULL, encode(reader.request()), session, 1)
        _Pull(self._cluster, self._host, pull, self._done)


class _Caller(SimCaller):
    actions = ACTIONS

    def _send(self, call: link.AgentCall) -> None:
        kind = _Stream if call.action in STREAMS else _Call
        kind(self._cluster, self._host, call, self._end)


def generate_options(seed: int) -> AgentsOptions:
    """The options of this seed."""
    options = agents_swarm.generate_options(seed)
    rng = random.Random(f"{seed}/turns")
    more = ("partition",) if rng.random() < 0.4 else ()
    return dataclasses.replace(options, faults=(*options.faults, *more))


class TurnsRun(AgentsRun):
    """One run. `run` raises Violated for a violated invariant."""

    changes = (*AgentsRun.changes, "version")
    caller_kind = _Caller

    def __init__(self, options: AgentsOptions) -> None:
        super().__init__(options)
        self._faults = {**self._faults, "partition": self._partition}

    def _make_cluster(self, **options: Any) -> AgentCluster:
        cluster = super()._make_cluster(**options)
        cluster.kinds = Talker, KeyedTalker
        cluster.checkers = {name: TurnChecker(name, cluster.ledger) for name in cluster.checkers}
        cluster.grace_s = self._rng.choice((0.05, 0.5, 4.0))
        return cluster

    def _check_ends(self) -> None:
        """The runs of `agents_swarm` check that, and it takes long."""

    def _partition(self) -> None:
        """One host reaches no other one, for a time. A leader there loses its majority."""
        alone = self._host()
        pairs = [(alone.node, host.node) for host in self.cluster.hosts if host is not alone]
        self.cluster.cut = dict.fromkeys((*pairs, *((other, one) for one, other in pairs)))
        self._heap.at(self._rng.uniform(0.5, 25.0), self._reconnect)
        if self.cluster.leader is not None and self.cluster.leader.host is alone:
            self._no_leader()

    def _reconnect(self) -> None:
        self.cluster.cut = {}

    def _heal(self) -> None:
        self._reconnect()
        super()._heal()
