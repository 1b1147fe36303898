"""One simulated run, from a plan to a report.

    found  →  safety: clients send requests, faults happen, checkers watch  →  heal  →  liveness:
    the cluster must recover  →  quiescence: replicas are equal, no acknowledged write is lost, the
    history is linearizable

The plan and the code determine the run completely. The report contains the digest of the event log
to prove it, and nothing of real time.
"""

from __future__ import annotations

import collections
import functools
import hashlib
from collections.abc import Callable
from typing import TYPE_CHECKING, Annotated, Any, Final, TypeVar

import msgspec
import trio

from muster.base.world import SeededEntropy
from muster_protocol.errors import ConfigError, UsageError, first_of
from muster_simulator.checkers.expectations import Expected, Observed, as_expected, longest_gap_s
from muster_simulator.checkers.explanation import timeline
from muster_simulator.checkers.history import ClientHistory, HistoryRecorder
from muster_simulator.checkers.verdict import check_history
from muster_simulator.checkers.violated import Violated
from muster_simulator.cluster import SIZE_MAX, SimCluster, SimNode
from muster_simulator.deterministic import run_seeded
from muster_simulator.faults import AnyFault, describe
from muster_simulator.injector import Injector
from muster_simulator.lock_clients import LockClients
from muster_simulator.network import Link
from muster_simulator.program_operator import ProgramOperator
from muster_simulator.shared_clients import SharedClients
from muster_simulator.watch import POLL_INTERVAL_S, ClusterWatch
from muster_simulator.workload import (
    Clients,
    Control,
    LocalReaders,
    OperationCounts,
    Watchers,
    Workload,
)

if TYPE_CHECKING:
    from muster_protocol.effects import Notify
    from muster_protocol.types import Address


# --- eventlog -------------------------------------------------------------------------------------
# The event log of a run: one line per event, and a digest of all lines.
#
# Two runs with the same seed must give the same lines, byte by byte, in any process and on any day.
# So no line contains real time, paths or object identities. Payloads (packets, stream data, journal
# records) appear as digests, so a run that differs in one byte has another log.
#
# Only the last lines are kept, for failure reports, but the digest covers all. The columns are
# time, place, event and detail:
#
#        12.503411 n2       packet      n1 61 5f0c1d2e9a77b310

TAIL_LINES: Final = 400
"""Enough to see the cause of a failure: some seconds of five nodes."""

PAYLOAD_DIGEST_BYTES: Final = 8
"""64 bits distinguish all payloads of a run. No attacker is involved."""


def payload(data: bytes) -> str:
    """Length and digest of a payload."""
    return f"{len(data)} {hashlib.blake2b(data, digest_size=PAYLOAD_DIGEST_BYTES).hexdigest()}"


class EventLog:
    """The log of one run."""

    def __init__(
        self, now: Callable[[], float], *, write: Callable[[str], object] | None = None
    ) -> None:
        """`write`, if given, gets every line."""
        self._now = now
        self._write = write
        self._digest = hashlib.sha256()
        self._tail: collections.deque[str] = collections.deque(maxlen=TAIL_LINES)
        self.lines = 0

    def add(self, where: str, what: str, detail: str = "") -> None:
        """Add an event that happens now."""
        line = f"{self._now():16.6f} {where:<8} {what:<11} {detail}"
        self._digest.update(line.encode() + b"\n")
        self._tail.append(line)
        self.lines += 1
        if self._write is not None:
            self._write(line)

    def digest(self) -> str:
        """SHA-256 of all lines so far, in hexadecimal."""
        return self._digest.hexdigest()

    def tail(self) -> tuple[str, ...]:
        """The last lines."""
        return tuple(self._tail)


# --- simulation -----------------------------------------------------------------------------------

T = TypeVar("T")

FOUNDING_TIMEOUT_S: Final = 60.0
QUIESCENCE_TIMEOUT_S: Final = 30.0
PROBE_INTERVAL_S: Final = 1.0
"""Time between two checks whether the cluster has recovered."""

PROGRAMS_TIMEOUT_S: Final = 180.0
"""How long after the faults all programs must run. The leader waits 10 s for each lost session, and
a program that has failed several times backs off for up to a minute."""

CLOCK_PPM_MAX: Final = 100_000
"""Two clocks may then differ by a factor of 1.22. chrony cannot make them differ more."""

LOCKS_TIMEOUT_S: Final = 40.0
"""How long after the faults each lock must have a new holder. Some clients may hang, one after the
other."""

CONVERGENCE_TIMEOUT_S: Final = 120.0
"""How long after the faults all nodes must have the same shared data. They compare it when they
reach each other, and then with one member every 30 s."""

PROGRAMS_MAX: Final = 100

NOTABLE: Final = (
    "raft.role.changed",
    "partition.minority",
    "partition.majority",
    "agent.failed",
    "agent.parked",
    "journal.torn.tail.cut",
    "raft.snapshot.failed",
    "raft.disk.stuck",
    "bootstrap.decided",
    "recorder.failed",
    "process.ended",
)
"""Notices that appear in the timeline. The event log has all of them."""


class Timed(msgspec.Struct, frozen=True, kw_only=True):
    """A fault with its time, in seconds after the founding."""

    at_s: Annotated[float, msgspec.Meta(ge=0)]
    fault: AnyFault


class SimulationPlan(msgspec.Struct, frozen=True, kw_only=True):
    """Everything that determines a run, and the expected result."""

    seed: str
    name: str = ""
    nodes: Annotated[int, msgspec.Meta(ge=1, le=SIZE_MAX)] = 3
    witness: bool = False
    """Whether the last node is a witness."""

    for_s: Annotated[float, msgspec.Meta(gt=0)] = 60.0
    """The length of the safety phase."""

    recover_s: Annotated[float, msgspec.Meta(gt=0)] = 60.0
    """How soon the cluster must have recovered after the faults have ended."""

    link: Link = Link()
    clock_ppm: Annotated[float, msgspec.Meta(ge=0, le=CLOCK_PPM_MAX)] = 0.0
    """The largest error of the monotonic clocks. Each gets its own."""

    programs: Annotated[int, msgspec.Meta(ge=0, le=PROGRAMS_MAX)] = 0
    """How many programs an operator declares and changes. With 0, no host has a worker."""
    is_failover_fast: bool = False
    has_keepers: bool = True
    """Without keepers, the leader grants the leases of the workers."""

    workload: Workload = Workload()
    faults: tuple[Timed, ...] = ()
    expect: Expected = Expected()
    config_file: str | None = None


class Moment(msgspec.Struct, frozen=True):
    """One line of the timeline."""

    at_s: float
    where: str
    what: str


class SimulationReport(msgspec.Struct, frozen=True, kw_only=True):
    """The result of a run. `verdict`: ok; violated (an invariant); crashed (the daemon); or
    undecided (no fault was found, but checking the history took too long)."""

    schema: str = "muster.simulation/1"
    seed: str
    name: str
    nodes: int
    verdict: str
    checker: str = ""
    what: str = ""
    virtual_s: float
    recovered_after_s: float | None = None
    operations_ok: int
    operations_failed: int
    operations_unknown: int
    attempts_repeated: int
    history: str
    """linearizable, not linearizable, unknown, or "" if it was not checked."""

    leaders: int
    entries_committed: int
    packets: int
    packets_lost: int
    events: int
    events_sha256: str
    timeline: tuple[Moment, ...]
    plan: dict[str, Any]
    """The plan, from a seed or a scenario file, without paths."""


class Simulation:
    """Runs one plan, once."""

    def __init__(
        self,
        plan: SimulationPlan,
        *,
        write_line: Callable[[str], object] | None = None,
        on_moment: Callable[[Moment], object] | None = None,
        on_progress: Callable[[float], object] | None = None,
    ) -> None:
        """`write_line` gets every line of the event log, `on_moment` each new line of the timeline,
        and `on_progress` the virtual time, several times per virtual second."""
        self._plan = plan
        self._entropy = SeededEntropy(plan.seed)
        self._on_moment = on_moment
        self._on_progress = on_progress
        self._timeline: list[Moment] = []
        self._recovered_after_s: float | None = None
        write = functools.partial(self._observe, write_line) if write_line is not None else None
        self.log = EventLog(trio.current_time, write=write)
        self._counts = OperationCounts()
        self._linearizability = ""
        self._why_undecided = ""
        self._observer_failed: OSError | None = None
        self._watch: ClusterWatch | None = None
        self._cluster: SimCluster | None = None
        self._virtual_s = self._founded_at = self._ended_at = 0.0
        self.crash: Exception | None = None
        self.history = HistoryRecorder()

    def run(self) -> SimulationReport:
        """Run the plan. Errors: UsageError for a fault at a node that does not exist, ConfigError
        for the nodes' configuration. A bug in a node or in the simulator gives the verdict
        "crashed", with the exception in `crash`."""
        failed: Exception | None = None
        try:
            run_seeded(self._run, seed=self._plan.seed)
        except (Exception, BaseExceptionGroup) as error:  # noqa: BLE001 (a bug that the run found)
            # Not `except*`: before Python 3.11.4, that groups what its block raises.
            group = BaseExceptionGroup("", [error])
            if group.subgroup(KeyboardInterrupt):
                raise KeyboardInterrupt from None
            failed = self._failure(group)
        return self._report(failed)

    def _failure(self, group: BaseExceptionGroup[BaseException]) -> Exception:
        """The failure that the run has found. Raises all other errors: see `run`."""
        if violated := group.subgroup(Violated):
            return first_of(violated)
        if refused := group.subgroup((UsageError, ConfigError)):
            raise first_of(refused) from None
        if self._observer_failed is not None:
            raise self._observer_failed from None
        bug = group.subgroup(Exception)
        if bug is None:
            raise group
        self.crash = first_of(bug)
        return self.crash

    # --- the phases -----------------------------------------------------------------------------

    async def _run(self) -> None:
        plan = self._plan
        async with trio.open_nursery() as nursery:
            self._cluster = cluster = SimCluster(
                nursery,
                plan.nodes,
                has_witness=plan.witness,
                seed=plan.seed,
                link=plan.link,
                clock_ppm=plan.clock_ppm,
                settings={"cluster.failover": "fast"} if plan.is_failover_fast else {},
                config_file=plan.config_file,
                log=self._note,
                on_delivery=self._delivered,
            )
            for sim in cluster.nodes:
                sim.host.disk.on_sync = functools.partial(self._synced, sim)
            self._watch = watch = ClusterWatch(cluster)
            clients = self._clients(cluster, watch)
            operator = None
            if plan.programs:
                rng = self._entropy.stream("workers")
                workers = cluster.add_workers(rng, has_keepers=plan.has_keepers)
                rng = self._entropy.stream("operator")
                operator = ProgramOperator(cluster, workers, rng, programs=plan.programs)
            load = plan.workload
            rng = self._entropy.stream("watches and locks")
            control = Control()
            watchers = Watchers(cluster, control, rng, count=load.watches)
            lockers = LockClients(cluster, control, rng, count=load.locks)
            readers = LocalReaders(cluster, control, self._entropy.stream("local reads"), load)
            shared = SharedClients(cluster, self._entropy.stream("shared data"))
            injector = Injector(cluster, self._entropy.stream("faults"), nursery)
            nursery.start_soon(self._poll, watch)
            try:
                await cluster.start()
                await self._founded(watch)
                nursery.start_soon(watchers.run)
                nursery.start_soon(readers.run, watch.acknowledged)
                async with trio.open_nursery() as holding:
                    holding.start_soon(lockers.run)
                    await self._safety(injector, clients, shared, operator)
                    await self._liveness(injector, watch, clients)
                    await _wait_for(
                        LOCKS_TIMEOUT_S, lockers.progress_check(), "nobody gets a lock any more"
                    )
                    holding.cancel_scope.cancel()
                if operator is not None:
                    await self._running(operator)
                await self._quiescence(watch)
                await self._watched(watch, watchers)
                await _wait_for(
                    CONVERGENCE_TIMEOUT_S, shared.are_equal, "nodes differ in their shared data"
                )
                shared.check()
                for reads in readers.all:
                    reads.check(watch.model().changes)
            finally:
                self._virtual_s = trio.current_time()
                cluster.unblock_all()
            nursery.cancel_scope.cancel()

    async def _founded(self, watch: ClusterWatch) -> None:
        await _wait_for(
            FOUNDING_TIMEOUT_S,
            lambda: not watch.not_recovered(),
            lambda: "no cluster was founded: " + "; ".join(watch.not_recovered()),
        )
        self._founded_at = trio.current_time()
        self._add_moment("cluster", f"founded, led by {self._leader_name()}")

    def _clients(self, cluster: SimCluster, watch: ClusterWatch) -> Clients:
        clients = Clients(
            cluster,
            self._plan.workload,
            rng=self._entropy.stream("clients"),
            history=self.history,
            acknowledged=watch.acknowledged,
        )
        self._counts = clients.counts
        return clients

    async def _safety(
        self,
        injector: Injector,
        clients: Clients,
        shared: SharedClients,
        operator: ProgramOperator | None,
    ) -> None:
        with trio.move_on_after(self._plan.for_s):
            async with trio.open_nursery() as phase:
                phase.start_soon(clients.run)
                phase.start_soon(shared.run)
                if operator is not None:
                    phase.start_soon(operator.run)
                for timed in self._plan.faults:
                    phase.start_soon(self._fault, injector, timed)
                await trio.sleep_forever()

    async def _fault(self, injector: Injector, timed: Timed) -> None:
        await trio.sleep(timed.at_s)
        what = describe(timed.fault)
        undo, targets = await injector.begin(timed.fault)
        self._add_moment("fault", f"{what} ({targets or 'nobody'})")
        await trio.sleep(timed.fault.for_s)
        await undo()
        self._add_moment("fault", f"ends: {what}")

    async def _liveness(self, injector: Injector, watch: ClusterWatch, clients: Clients) -> None:
        self._add_moment("cluster", "all faults end")
        self._ended_at = trio.current_time()
        healed_at = trio.current_time()
        await injector.heal_all()
        await _wait_for(
            self._plan.recover_s,
            lambda: not watch.not_recovered(),
            lambda: "not recovered: " + "; ".join(watch.not_recovered()),
        )
        self._recovered_after_s = round(trio.current_time() - healed_at, 3)
        self._add_moment("cluster", f"recovered, led by {self._leader_name()}")
        assert self._cluster is not None
        for sim in self._cluster.nodes:
            session = self._entropy.stream(f"proof {sim.name}").randbytes(16).hex()
            if not await clients.prove(sim, session):
                raise Violated("liveness", f"{sim.name} does not answer a write and a read")
        if not await clients.resolve_in_doubt():
            raise Violated("liveness", "a client does not get the result of its transaction")

    async def _running(self, operator: ProgramOperator) -> None:
        """Wait until every program runs where it should."""
        await _wait_for(PROGRAMS_TIMEOUT_S, lambda: not operator.missing(), operator.why_missing)
        self._add_moment("cluster", "all programs run")

    async def _watched(self, watch: ClusterWatch, watchers: Watchers) -> None:
        """Wait until every watcher has seen all changes, and check them."""

        def missing() -> list[str]:
            committed = watch.model().changes
            return [watcher.name for watcher in watchers.all if watcher.missing(committed)]

        await _wait_for(
            QUIESCENCE_TIMEOUT_S, lambda: not missing(), lambda: f"{missing()} miss some changes"
        )
        committed = watch.model().changes
        for watcher in watchers.all:
            watcher.check(committed)

    async def _quiescence(self, watch: ClusterWatch) -> None:
        await _wait_for(QUIESCENCE_TIMEOUT_S, watch.is_quiet, "the replicas do not come level")
        watch.check_state()
        self._check_linearizability(watch)
        assert self._cluster is not None
        as_expected(self._plan.expect, self._observed(watch))

    def _observed(self, watch: ClusterWatch) -> Observed:
        """The facts that a scenario may have expectations about."""
        return Observed(
            leaders=watch.elections.terms,
            refused=self._counts.failed,
            unanswered_s=longest_gap_s(self.history.operations(), self._founded_at, self._ended_at),
            failed_alive=watch.failed_alive,
        )

    def _check_linearizability(self, watch: ClusterWatch) -> None:
        """Check that the clients' history is linearizable. Errors: Violated."""
        self.history.made_by_others(watch.revisions_of_others(), trio.current_time())
        result = check_history(ClientHistory("registry", self.history.operations()))
        self._linearizability = result.verdict.value
        self._why_undecided = result.why_unknown
        if result.explanation is not None:
            reason = result.explanation
            operations = "; ".join(line.strip() for line in timeline(reason.operations))
            raise Violated("linearizability", f"key {reason.key}: {reason.why} {operations}")

    # --- observation ----------------------------------------------------------------------------

    async def _poll(self, watch: ClusterWatch) -> None:
        while True:
            watch.poll()
            if self._on_progress is not None:
                self._observe(self._on_progress, trio.current_time())
            if self._observer_failed is not None:
                raise self._observer_failed
            await trio.sleep(POLL_INTERVAL_S)

    def _observe(self, callback: Callable[[T], object], what: T) -> None:
        """Pass `what` to `callback` without disturbing the caller. This often runs inside a node,
        which must not notice a full disk or a closed pipe of the observer. The run ends at the next
        poll."""
        if self._observer_failed is None:
            try:
                callback(what)
            except OSError as error:
                self._observer_failed = error

    def _note(self, sim: SimNode, component: str, note: Notify) -> None:
        fields = " ".join(f"{name}={value}" for name, value in note.fields.items())
        self.log.add(sim.name, "note", f"{component} {note.event} {fields}")
        if note.event in NOTABLE:
            self._add_moment(sim.name, f"{note.event} {fields}")
        assert self._watch is not None
        self._watch.note(sim, note)

    def _delivered(self, kind: str, source: Address, target: Address, data: bytes) -> None:
        self.log.add(_name_at(target), kind, f"{_name_at(source)} {payload(data)}")

    def _synced(self, sim: SimNode, name: str, data: bytes) -> None:
        self.log.add(sim.name, "sync", f"{name} {payload(data)}")

    def _add_moment(self, where: str, what: str) -> None:
        self.log.add(where, "moment", what)
        moment = Moment(round(trio.current_time(), 3), where, what)
        self._timeline.append(moment)
        if self._on_moment is not None:
            self._observe(self._on_moment, moment)

    def _leader_name(self) -> str:
        assert self._cluster is not None
        leader = self._cluster.leader()
        return leader.name if leader is not None else "nobody"

    def _report(self, failed: Exception | None) -> SimulationReport:
        verdict = "ok"
        checker = ""
        what = ""
        if isinstance(failed, Violated):
            verdict = "violated"
            checker = failed.checker
            what = failed.what
        elif failed is not None:
            verdict = "crashed"
            checker = type(failed).__name__
            what = str(failed)
        elif self._why_undecided:
            verdict = "undecided"
            checker = "linearizability"
            what = self._why_undecided
        assert self._watch is not None
        assert self._cluster is not None
        network = self._cluster.fabric.paths
        return SimulationReport(
            seed=self._plan.seed,
            name=self._plan.name,
            nodes=self._plan.nodes,
            verdict=verdict,
            checker=checker,
            what=what,
            virtual_s=round(self._virtual_s, 3),
            recovered_after_s=self._recovered_after_s,
            operations_ok=self._counts.ok,
            operations_failed=self._counts.failed,
            operations_unknown=self._counts.unknown,
            attempts_repeated=self._counts.repeated,
            history=self._linearizability,
            leaders=self._watch.elections.terms,
            entries_committed=self._watch.prefixes.entries,
            packets=network.sent,
            packets_lost=network.lost,
            events=self.log.lines,
            events_sha256=self.log.digest(),
            timeline=tuple(self._timeline),
            plan=msgspec.to_builtins(msgspec.structs.replace(self._plan, config_file=None)),
        )


def _name_at(address: Address) -> str:
    """The name of the node with this address: see `SimCluster`."""
    return f"n{address.host.rpartition('.')[2]}"


async def _wait_for(
    seconds: float, condition: Callable[[], bool], what: str | Callable[[], str]
) -> None:
    """Errors: Violated("liveness") if the condition is still false after `seconds`."""
    deadline = trio.current_time() + seconds
    while not condition():
        if trio.current_time() > deadline:
            raise Violated("liveness", what if isinstance(what, str) else what())
        await trio.sleep(PROBE_INTERVAL_S)
