"""The agent that runs programs on the leader: what workers can rely on, and what it changes."""

from __future__ import annotations

from collections.abc import Sequence
from types import SimpleNamespace
from typing import Any

import trio

from muster.context import ClusterIdentity
from muster.scheduler.leader import COMMIT_TIMEOUT_S, ProgramLeader
from muster.testing import AgentHarness, VirtualClock
from muster_protocol.base.crypto.keyring import Keyring
from muster_protocol.errors import Refused
from muster_protocol.programs.exchange import (
    EXPIRY_TIMEOUT_S,
    CheckProgram,
    Fit,
    HostFacts,
    HostLoad,
    InstanceState,
    Order,
    Phase,
    Poke,
    RenewalReply,
    RunInstance,
    WorkerRenewal,
)
from muster_protocol.programs.records import (
    ALLOCATIONS,
    PROGRAMS,
    SESSIONS,
    Program,
    Task,
    record_bytes,
)
from muster_protocol.scheduler.director import NEW_LEADER_DELAY_S
from muster_protocol.scheduler.overview import OverviewRequest
from muster_protocol.scheduler.secret_files import seal
from muster_protocol.scheduler.stored import items
from muster_protocol.store.commands import Command, KeyValue, Operation, Put, StoreResult
from muster_protocol.store.registry import Registry
from muster_protocol.types import NodeId, Scope
from testkit.fake_node import FakeNode

KEYS = Keyring([bytes(32)], label="lan")
N1, N2 = NodeId("1" * 32), NodeId("2" * 32)
NAMES = {N1: "n1", N2: "n2"}


class Term:
    """A `Leadership` over a store in memory."""

    is_store_full = is_out_of_reach = False
    term = 1

    def __init__(self, registry: Registry) -> None:
        self.registry = registry
        self.count = registry.count
        self.has_saved = registry.usage.has_saved
        self.has_ended = False
        self.is_confirmed = self.commits = True
        self.rounds: list[list[Operation]] = []
        self.asked = trio.Event()
        self.answer = trio.Event()
        self.answer.set()

    def read(self, operation: Operation) -> StoreResult:
        return self.registry.read(operation)

    def entries(self, directory: str) -> list[KeyValue]:
        return self.registry.entries(directory)

    async def confirm(self, *, deadline: float) -> None:
        self.asked.set()
        await self.answer.wait()
        if not self.is_confirmed:
            raise Refused("not-leader", "another one does")

    async def commit(
        self, operations: Sequence[Operation], *, deadline: float
    ) -> list[StoreResult | None]:
        await trio.lowlevel.checkpoint()
        if not operations:
            return []
        self.rounds.append(list(operations))
        if not self.commits:
            return [None] * len(operations)
        return [self.put(operation) for operation in operations]

    def put(self, operation: Operation) -> StoreResult:
        count = self.registry.applied + 1
        return self.registry.apply(Command(f"{count:032x}", 1, 2**60, 0.0, operation))


class Site:
    """A program leader with its store."""

    def __init__(self) -> None:
        self.registry = Registry()
        self.term: Term | None = Term(self.registry)
        self.alerted: list[str] = []
        self.notices: list[str] = []
        self.sent: list[RenewalReply | Poke] = []

    def agent(self) -> ProgramLeader:
        alerts = SimpleNamespace(on_program_signal=lambda signal: self.alerted.append(signal.type))
        store = SimpleNamespace(leads=lambda: self.term is not None)
        node = FakeNode(
            clock=VirtualClock(),
            streams=SimpleNamespace(handlers={}),
            leadership=lambda: self.term,
            alert_program=alerts.on_program_signal,
            store=lambda: store,
            cluster_version=lambda: 0,
            cluster_identity=ClusterIdentity(cluster="c" * 32),
            names=lambda: NAMES,
            keys=lambda: KEYS,
            log=lambda _, notice: self.notices.append(notice.event),
        )
        return ProgramLeader(node)

    @property
    def leads(self) -> Term:
        assert self.term is not None
        return self.term

    def program(self, name: str, **task: Any) -> None:
        program = Program(task=Task(command=("x",), **task))
        self.leads.put(Put(PROGRAMS + name, record_bytes(program)))

    def keys(self, prefix: str) -> list[str]:
        return [item.key.removeprefix(prefix) for item in items(self.registry.read, prefix)]

    @property
    def answers(self) -> list[RenewalReply]:
        return [each for each in self.sent if isinstance(each, RenewalReply)]


class Worker:
    """Renews one session."""

    def __init__(self, site: Site, harness: AgentHarness, node: NodeId = N1) -> None:
        self.session = node[0] * 32
        self._site, self._harness, self._node = site, harness, node
        self._number = 0
        self.states: tuple[InstanceState, ...] = ()
        self.fits: tuple[Fit, ...] = ()

    async def renew(self) -> RenewalReply | None:
        """Returns the answer, if there is one at once."""
        self._number += 1
        before = len(self._site.answers)
        is_new = not any(answer.session == self.session for answer in self._site.answers)
        facts, load = HostFacts(boot="b"), HostLoad()
        renew = WorkerRenewal(
            self._number, self.session, is_new, facts, load, states=self.states, fits=self.fits
        )
        agent: Any = self._harness.agent
        agent.receive_renewal(self._node, renew, self._site.sent.append)
        await self._harness.settle()
        found = self._site.answers[before:]
        return found[0] if found else None

    async def until_given(self) -> RunInstance:
        """Renew until there is an instance to run here."""
        for _ in range(20):
            for order in await self.orders():
                if isinstance(order, RunInstance):
                    return order
            await self._harness.advance(0.5)
        raise AssertionError("no copy was given")

    async def orders(self) -> tuple[Order, ...]:
        """Renew, and say that this host can run everything."""
        answer = await self.renew()
        orders = answer.orders or () if answer is not None else ()
        checks = [order for order in orders if isinstance(order, CheckProgram)]
        self.fits += tuple(Fit(check.name, check.version, "") for check in checks)
        return orders


async def test_a_program_starts_on_a_host_and_everybody_hears_of_it(autojump_clock: object) -> None:
    site = Site()
    async with AgentHarness(site.agent(), with_shell=True) as harness:
        worker = Worker(site, harness)
        assert await worker.renew() is None, "the session is not open yet"
        assert site.sent == [Poke()], "it is now"
        site.program("web")
        run = await worker.until_given()
        assert (run.name, run.task.command) == ("web", ("x",))
        assert site.keys(ALLOCATIONS) == ["web/0"]
        (signal,) = harness.emitted
        assert (signal.type, signal.subject, signal.scope) == (
            "cluster.agent.started",
            "web",
            "cluster",
        )
        assert signal.scope is Scope.CLUSTER
        assert signal.data["node"] == "n1"
        assert site.alerted == ["cluster.agent.started"]


async def test_an_operator_is_alerted_of_a_failure(autojump_clock: object) -> None:
    site = Site()
    async with AgentHarness(site.agent(), with_shell=True) as harness:
        worker = Worker(site, harness)
        site.program("web")
        run = await worker.until_given()
        worker.states = (InstanceState("web", "0", run.epoch, Phase.ENDED, 1.0, code=3),)
        await worker.renew()
        assert site.alerted == ["cluster.agent.started", "cluster.agent.failed"]


async def test_a_cluster_without_programs_gets_no_log_entries(autojump_clock: object) -> None:
    """Not even if `muster status` asks about them."""
    site = Site()
    agent = site.agent()
    async with AgentHarness(agent, with_shell=True) as harness:
        await harness.advance(60.0)
        assert (await agent.overview(OverviewRequest())).is_leader
        assert site.leads.rounds == []


async def test_a_renewal_is_answered_only_after_a_majority_has_confirmed_the_leader(
    autojump_clock: object,
) -> None:
    site = Site()
    async with AgentHarness(site.agent(), with_shell=True) as harness:
        worker = Worker(site, harness)
        await worker.renew()
        assert await worker.renew() is not None
        site.leads.is_confirmed = False
        assert await worker.renew() is None


async def test_a_leader_that_was_deposed_meanwhile_does_not_answer(autojump_clock: object) -> None:
    site = Site()
    async with AgentHarness(site.agent(), with_shell=True) as harness:
        worker = Worker(site, harness)
        await worker.renew()
        old = site.leads
        old.answer = trio.Event()
        assert await worker.renew() is None
        old.has_ended, site.term = True, None
        old.answer.set()
        await harness.settle()
        assert site.answers == []


async def test_a_new_director_waits_until_the_log_is_settled(autojump_clock: object) -> None:
    """The component may have failed while a close of this session was in progress in the same term.
    Then an answer would prolong a lease that ends."""
    site = Site()
    async with AgentHarness(site.agent(), with_shell=True) as harness:
        worker = Worker(site, harness)
        await worker.renew()
        assert await worker.renew() is not None
    site.leads.commits = False
    async with AgentHarness(site.agent(), with_shell=True) as harness:
        worker = Worker(site, harness)
        assert await worker.renew() is None
        site.leads.commits = True
        await harness.advance(COMMIT_TIMEOUT_S)
        assert await worker.renew() is not None


async def test_each_term_waits_before_it_closes_a_session(autojump_clock: object) -> None:
    site = Site()
    async with AgentHarness(site.agent(), with_shell=True) as harness:
        worker = Worker(site, harness)
        await worker.renew()
        await harness.advance(EXPIRY_TIMEOUT_S - 1.0)
        site.leads.has_ended, site.term = True, Term(site.registry)
        await harness.advance(EXPIRY_TIMEOUT_S - 1.0)
        assert site.keys(SESSIONS) == [worker.session]
        await harness.advance(2.0)
        assert site.keys(SESSIONS) == []


async def test_all_steps_of_a_round_are_proposed_together(autojump_clock: object) -> None:
    site = Site()
    async with AgentHarness(site.agent(), with_shell=True) as harness:
        workers = [Worker(site, harness, node) for node in (N1, N2)]
        for worker in 3 * workers:  # the first renewal opens the session, the third one uses it
            await worker.renew()
        for number in range(20):
            site.program(f"p{number}")
        site.leads.rounds.clear()
        await harness.advance(NEW_LEADER_DELAY_S)
        for worker in workers:
            assert len(await worker.orders()) == 20
            await worker.renew()
        await harness.advance(1.0)
        assert [len(operations) for operations in site.leads.rounds] == [20]


async def test_a_new_instance_gets_its_secret_files(autojump_clock: object) -> None:
    site = Site()
    async with AgentHarness(site.agent(), with_shell=True) as harness:
        key = "\0secrets/web/password"
        site.leads.put(Put(key, seal(KEYS, key, b"hunter2", nonce=bytes(12))))
        site.program("web", secrets=("password",))
        worker = Worker(site, harness)
        run = await worker.until_given()
        assert run.secrets == {"password": b"hunter2"}


async def test_a_lost_secret_file_is_reported(autojump_clock: object) -> None:
    site = Site()
    async with AgentHarness(site.agent(), with_shell=True) as harness:
        site.program("web", secrets=("password",))
        run = await Worker(site, harness).until_given()
        assert run.secrets == {}
        assert "programs.secret.unreadable" in site.notices


async def test_only_the_leader_has_an_overview(autojump_clock: object) -> None:
    site = Site()
    agent = site.agent()
    async with AgentHarness(agent, with_shell=True):
        site.program("web")
        overview = await agent.overview(OverviewRequest())
        assert (overview.is_leader, list(overview.programs)) == (True, ["web"])
        site.leads.is_confirmed = False
        assert not (await agent.overview(OverviewRequest())).is_leader
        site.term = None
        assert not (await agent.overview(OverviewRequest())).is_leader


async def test_a_record_that_cannot_be_read_is_reported_once(autojump_clock: object) -> None:
    site = Site()
    async with AgentHarness(site.agent(), with_shell=True) as harness:
        site.leads.put(Put(PROGRAMS + "web", b"\xc1"))
        site.program("other")
        await harness.advance(5.0)
        assert site.notices == ["programs.record.unreadable"]
