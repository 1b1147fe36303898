"""One random run of a cluster with agents: their callers must never notice a fault.

The faults are those of the runs with programs, and three more: a daemon restarts, perhaps between a
save and its reply, and the store is full for a time.
"""

from __future__ import annotations

import functools
import itertools
import random
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

from msgspec.structs import replace

from muster_protocol.agents import link
from muster_protocol.agents.link import CALL_S_MAX
from muster_protocol.agents.shard import IDLE_TIMEOUT_S
from muster_protocol.base.wire.framing import encode
from muster_protocol.errors import OutcomeUnknown, Refused
from muster_protocol.programs.agent_names import called_name, held_name, key_of, shard_of
from muster_protocol.programs.records import STATES, AgentCode, Program, Task
from muster_protocol.store.commands import Done, List, Raise
from muster_protocol.store.versions import NEWEST
from muster_simulator.checkers.violated import Violated
from muster_simulator.machines.agent_processes import REPEATED_S
from muster_simulator.machines.agents import RETRY_INTERVAL_S, AgentCluster, Daemon, EndAttempt
from muster_simulator.machines.programs_swarm import ProgramsOptions, ProgramsRun
from muster_simulator.machines.worker_hosts import WorkerHost

# --- agents callers -------------------------------------------------------------------------------
# Callers of simulated agents: they retry calls as a client, its daemon and `SimCaller` do.

ACTIONS: Final = (
    *3 * ("Add", "Add", "Add", "Count", "Plan", "Ring", "Pay", "Post", "Order"),
    *("Ship", "Mail", "End"),
)

STALE_ROUTE_FRACTION: Final = 0.1
"""The fraction of attempts that go to where the agent was before."""

CONNECTION_TIMEOUT_S: Final = 1.0, 5.0
"""A connection ends after such a time without a reply."""

CALL_TIMEOUTS_S: Final = 1.0, link.CALL_S, link.CALL_S
"""How long callers wait. The next call of a session may come while the last one is in flight."""

ANSWERED: Final = ("", "again")
"""The refusals with which the agent itself answers."""


class PendingCall:
    """One call, until it has an outcome."""

    def __init__(
        self,
        cluster: AgentCluster,
        host: WorkerHost,
        call: link.AgentCall,
        done: Callable[[link.CallOutcome], object],
    ) -> None:
        self._cluster = cluster
        self._host = host
        self._call = call
        self._done = done
        self._agent = next(iter(cluster.checkers))
        """The full name of the one that has got the newest attempt."""
        self._began = {name: checker.began for name, checker in cluster.checkers.items()}
        self._revision = cluster.registry.revision
        self._until = cluster.heap.now + cluster.rng.choice(CALL_TIMEOUTS_S)
        self._daemon: Daemon | None = None
        """The one that has the call."""
        self._attempts = link.CallAttempts(call, revision=self._revision)
        self._attempt = 0
        self._arrived: dict[Daemon, int] = {}
        """The newest attempt that has reached each daemon."""
        self._try()

    def _try(self) -> None:
        """Make an attempt."""
        cluster = self._cluster
        daemon = self._cluster.daemon(self._host)
        if cluster.heap.now >= self._until:
            self._end(link.failure(self._attempts.given_up()))
            return
        if daemon is None:
            cluster.on(self._host, RETRY_INTERVAL_S, self._try)
            return
        if daemon is not self._daemon:
            if self._daemon is not None:  # the client retries its call, as in `client.calls`
                self._call = replace(self._call, since=self._revision)
                if (
                    f"{self._call.agent}/1" in cluster.checkers
                ):  # nobody knows which instance has got it
                    self._end(link.failure(OutcomeUnknown("the connection was lost")))
                    return
            self._daemon = daemon
            self._attempts = link.CallAttempts(self._call, revision=cluster.registry.revision)
        try:
            target = daemon.finder.find_here(self._attempts)
        except (OutcomeUnknown, Refused) as error:
            self._end(link.failure(error))
            return
        if target is None:
            cluster.on(self._host, RETRY_INTERVAL_S, self._try)
        else:
            self._agent = target.agent
            self._send(next(host for host in cluster.hosts if host.node == target.node))

    def _send(self, host: WorkerHost) -> None:
        cluster = self._cluster
        rng = self._cluster.rng
        if rng.random() < STALE_ROUTE_FRACTION:
            host = rng.choice(cluster.hosts)
        target = cluster.daemon(host)
        call = self._attempts.begin(self._agent)
        self._attempt += 1
        if target is None:
            cluster.on(
                self._host, RETRY_INTERVAL_S, self._answered, self._attempt, link.NotHere(0), False
            )
            return
        reply = functools.partial(self._reply, self._attempt, host)
        delay_s = cluster.travel_s(self._host, host)
        if delay_s is not None:
            cluster.on(host, delay_s, self._arrive, self._attempt, target, call, reply)
        ends_s = rng.uniform(*CONNECTION_TIMEOUT_S)
        cluster.on(self._host, ends_s, self._answered, self._attempt, link.CallLost(0), False)

    def _arrive(
        self, attempt: int, target: Daemon, call: link.AgentCall, reply: EndAttempt
    ) -> None:
        """A daemon ignores what an older connection still delivers."""
        if attempt > self._arrived.get(target, 0):
            self._arrived[target] = attempt
            self._cluster.arrive(target, call, reply)

    def _reply(self, attempt: int, host: WorkerHost, ending: link.Ending) -> None:
        """After a pause of its host, the agent may have answered from an old state: see
        `WorkerHost.forgiven_until`."""
        delay_s = self._cluster.travel_s(host, self._host)
        was_paused = self._cluster.heap.now < host.forgiven_until
        if delay_s is not None:
            self._cluster.on(self._host, delay_s, self._answered, attempt, ending, was_paused)

    def _answered(self, attempt: int, ending: link.Ending, was_paused: bool) -> None:
        """An attempt has ended, unless that was known."""
        if attempt != self._attempt:
            return
        self._attempt += 1
        has_daemon = self._daemon is not None and self._cluster.is_up(self._daemon)
        outcome = self._attempts.ended(ending) if has_daemon else None
        if outcome is None:
            self._cluster.on(self._host, RETRY_INTERVAL_S, self._try)
            return
        if was_paused:
            self._began[self._agent] = self._began[self._agent]._replace(known=0)
        self._end(outcome)

    def _end(self, outcome: link.CallOutcome) -> None:
        self._check(outcome)
        self._done(outcome)

    def _check(self, outcome: link.CallOutcome) -> None:
        item = link.PARAMS.decode(self._call.params).get("item", "")
        checker = self._cluster.checkers[self._agent]
        checker.answered(self._call.action, item, outcome, self._began[self._agent])


class SimCaller:
    """A client of one host's daemon. It makes one call after the other."""

    actions: Sequence[str] = ACTIONS

    def __init__(
        self, name: str, cluster: AgentCluster, host: WorkerHost, *, gap_s: float, fresh: float
    ) -> None:
        """`gap_s`: the mean delay between two calls. `fresh`: the fraction of calls that begin a
        session, as each `muster call` does."""
        self.name = name
        self.gap_s = gap_s
        self.served = 0
        """How many calls an agent has answered."""
        self.agents = sorted({called_name(name) for name in cluster.checkers})
        """Those that it calls, as users call them."""
        self._cluster = cluster
        self._host = host
        self._fresh = fresh
        self._numbers = itertools.count(1)
        self._session = ""
        self._schedule_call()

    def _schedule_call(self) -> None:
        self._cluster.heap.at(self._cluster.rng.expovariate(1 / self.gap_s), self._call)

    def _call(self) -> None:
        if not self.agents:
            return
        rng = self._cluster.rng
        number = next(self._numbers)
        if not self._session or rng.random() < self._fresh:
            self._session = f"{rng.getrandbits(128):032x}"
        agent = rng.choice(self.agents)
        action = rng.choice(self.actions)
        params = {"item": f"{self.name}-{number}"}
        session = self._session
        if action == "End":
            session = f"{rng.getrandbits(128):032x}"
            self._cluster.ledger.ending.add(session)
        self._send(link.AgentCall(0, agent, action, encode(params), session, number))

    def _send(self, call: link.AgentCall) -> None:
        PendingCall(self._cluster, self._host, call, self._end)

    def _end(self, outcome: link.CallOutcome) -> None:
        if outcome.refusal in ANSWERED:
            self.served += 1
        self._schedule_call()


# --- agents swarm ---------------------------------------------------------------------------------

FAULTS: Final = (
    "elect",
    "no-leader",
    "cut",
    "reboot",
    "kill-worker",
    "stop-worker",
    "suspend",
    "pause",
    "restart-daemon",
    "restart-after-save",
    "full",
)

AGENT: Final = Program(task=Task(agent=AgentCode(module="lister")))
KEYED: Final = Program(task=Task(agent=AgentCode(module="lister", keyed=True)))

KEYED_SHARDS: Final = "0", "0", "0", "0", "1"
"""The shards of the agents with keys."""

SERVED_TIMEOUT_S: Final = 60.0
"""How long after the faults each caller must have a reply."""


CALM_GAP_S: Final = 2.0
"""The delay between a caller's calls after the faults."""

PLANNED_S: Final = 30.0
"""How late a planned action may be done, even if its agent is moving to another host."""


@dataclass(frozen=True, kw_only=True)
class AgentsOptions(ProgramsOptions):
    """The generated options. `call_gap_s`, `fresh`: as `SimCaller`."""

    callers: int
    call_gap_s: float
    fresh: float


def agents_of(name: str, program: Program) -> list[str]:
    """The full names of the agents that are called."""
    if not program.keyed:
        return [held_name(program, name, str(slot)) for slot in range(program.replicas)]
    keys = map(str, itertools.count())
    names = []
    for shard in KEYED_SHARDS:
        key = next(key for key in keys if shard_of(key) == shard)
        names.append(f"{name}/{shard}/{key}")
    return names


def generate_options(seed: int) -> AgentsOptions:
    """The options of this seed."""
    rng = random.Random(f"{seed}/agents")
    return AgentsOptions(
        seed=seed,
        hosts=rng.choice((2, 3, 3)),
        programs=rng.choice((("one",), ("one", "two"), ("one", "pair"), ("cart",), ("cart",))),
        faults=tuple(kind for kind in FAULTS if rng.random() < 0.4) or ("elect",),
        fault_gap_s=rng.choice((1.0, 3.0, 10.0)),
        change_gap_s=rng.choice((3.0, 10.0, 1e9)),
        drift=rng.choice((0.0, 0.1)),
        worst_delay_s=rng.choice((0.1, 3.0, 9.0)),
        late=rng.choice((0.05, 0.05, 0.3)),
        wall_error_s=rng.choice((0.0, 2.0)),
        for_s=60.0,
        clocks_jump=random.Random(f"{seed}/clocks").random() < 0.3,
        callers=rng.choice((2, 4, 8)),
        call_gap_s=rng.choice((0.1, 0.5, 2.0)),
        fresh=rng.choice((0.1, 1.0)),
    )


class AgentsRun(ProgramsRun):
    """One run. `run` raises Violated for a violated invariant."""

    programs: Mapping[str, Program] = {
        "one": AGENT,
        "two": AGENT,
        "pair": replace(AGENT, replicas=2),
        "cart": KEYED,
    }
    changes: tuple[str, ...] = ("toggle", "version", "move", "move", "drain", "undrain")
    calm_s = 20.0
    caller_kind = SimCaller
    cluster: AgentCluster

    def __init__(self, options: AgentsOptions) -> None:
        super().__init__(options)
        self._faults = {
            **self._faults,
            "restart-daemon": lambda: self.cluster.restart_daemon(self._host()),
            "restart-after-save": self._restart_after_save,
            "full": self._fill,
        }
        hosts = self.cluster.hosts
        self.callers = [
            self.caller_kind(
                chr(ord("a") + n),
                self.cluster,
                hosts[n % len(hosts)],
                gap_s=options.call_gap_s,
                fresh=options.fresh,
            )
            for n in range(options.callers)
        ]

    def _make_cluster(self, **options: Any) -> AgentCluster:
        agents = [
            agent
            for name in self._options.programs
            for agent in agents_of(name, self.programs[name])
        ]
        return AgentCluster(self._rng, agents=agents, **options)

    def run(self) -> None:
        self.cluster.change(Raise(NEWEST))
        super().run()
        served = {caller: caller.served for caller in self.callers}

        def are_served() -> bool:
            return all(caller.served > before for caller, before in served.items())

        if not self._heap.run_until(self._heap.now + SERVED_TIMEOUT_S, are_served):
            unserved = [caller.name for caller, before in served.items() if caller.served == before]
            raise Violated("progress", f"no agent answers {', '.join(unserved)}")
        planned = {name: list(checker.planned) for name, checker in self.cluster.checkers.items()}
        self._heap.run_until(self._heap.now + PLANNED_S)
        for name, items in planned.items():
            checker = self.cluster.checkers[name]
            missing = [
                each for each in items if each in checker.planned and not checker.has_done(each)
            ]
            if missing:
                raise Violated("lost", f"{name} has not done what it planned: {missing[0]}")
        self._check_ends()

    def _check_ends(self) -> None:
        """End all agents with keys. After an hour, nothing is left of them. If a clock was ahead
        when they ended, it takes longer."""
        ending, *others = self.callers
        checkers = [checker for name, checker in self.cluster.checkers.items() if key_of(name)]
        if not checkers:
            return
        for caller in others:
            caller.agents = []
        ending.actions = ("End",)
        ending.gap_s = 0.2
        ending.agents = [called_name(name) for name in self.cluster.checkers if key_of(name)]
        self._heap.run_until(self._heap.now + CALM_GAP_S)
        self._heap.run_until(
            self._heap.now + SERVED_TIMEOUT_S, lambda: all(one.is_blank for one in checkers)
        )
        ending.agents = []
        self._heap.run_until(self._heap.now + PLANNED_S)
        self.cluster.clocks_ahead_s += 2 * CALL_S_MAX + PLANNED_S
        for host in self.cluster.hosts:
            self.cluster.kill_worker(host)  # the new holders notice the time
        until = self._heap.now + REPEATED_S + 6 * IDLE_TIMEOUT_S
        if not self._heap.run_until(until, lambda: not self._states()):
            raise Violated("left", f"{self._states()[0]} is still there long after its end")

    def _states(self) -> list[str]:
        """The agents with keys that have ended, and still have a saved state."""
        listed = self.cluster.registry.read(List(STATES))
        assert isinstance(listed, Done)
        states = [entry.key.removeprefix(STATES) for entry in listed.entries]
        checkers = self.cluster.checkers
        return [name for name in states if key_of(name) and checkers[name].is_blank]

    def _heal(self) -> None:
        self.cluster.is_full = False
        self.cluster.services_fail = False
        self.cluster.late = 0.0  # a call needs several messages in a row that are in time
        for caller in self.callers:
            caller.gap_s = CALM_GAP_S
            # The others must wake by themselves for what they have planned.
            caller.agents = caller.agents[: (len(caller.agents) + 1) // 2]
        for name, entry in self.cluster.stored().programs.items():
            self._put(name, replace(entry.record, is_wanted=True))
        super()._heal()

    # --- faults -------------------------------------------------------------------------------

    def _restart_after_save(self) -> None:
        self.cluster.daemon_dies = True

    def _fill(self) -> None:
        """The store has no free space for a time."""
        self.cluster.is_full = True
        self._heap.at(self._rng.uniform(0.1, 5.0), self._free_space)

    def _free_space(self) -> None:
        self.cluster.is_full = False
