"""A worker with many instances and checks: changes of its orders, pauses, and the backoff."""

from __future__ import annotations

import itertools
import random
from collections.abc import Iterable

import pytest
from msgspec.structs import replace

from muster_protocol.base import features
from muster_protocol.base.wire.framing import encode
from muster_protocol.effects import DeadlineReached, Effect
from muster_protocol.programs.exchange import (
    MESSAGES,
    CheckProgram,
    Exited,
    HealthChecked,
    HostFacts,
    Launch,
    Order,
    OrderChanges,
    Poke,
    RenewalReply,
    RunInstance,
    SendRenewal,
    StopInstance,
    TryFit,
    WorkerRenewal,
)
from muster_protocol.programs.loading import loading
from muster_protocol.programs.orders import RecentOrders, fitted
from muster_protocol.programs.pacing import PAUSE_MAX_S
from muster_protocol.programs.records import AgentCode, Task
from muster_protocol.worker.checks import FIT_INTERVAL_S
from muster_protocol.worker.machine import WorkerMachine

AGENT = Task(agent=AgentCode(module="counter"))


def new_machine() -> WorkerMachine:
    ids = itertools.count(1)
    return WorkerMachine(facts=HostFacts(boot="b"), fresh_id=lambda: f"{next(ids):032x}", now=0.0)


def renewals(effects: Iterable[Effect]) -> list[WorkerRenewal]:
    return [effect.renew for effect in effects if isinstance(effect, SendRenewal)]


def answered(
    machine: WorkerMachine, event: object, orders: tuple[Order, ...], *, now: float
) -> list[Effect]:
    """The effects of an event, with a leader that answers each renewal at once."""
    effects = list(machine.handle(event, now=now))
    for renew in renewals(effects):
        reply = RenewalReply(renew.number, renew.session, orders=orders)
        effects += answered(machine, reply, orders, now=now)
    return effects


class Twins:
    """Two workers get the same events and replies. One gets changes, and the other all orders."""

    def __init__(self, seed: int) -> None:
        self.rng = random.Random(seed)
        self.incremental = new_machine()
        self.full = new_machine()
        self.leaders = [RecentOrders()]
        self.orders: dict[str, Order] = {}
        self.revision = 0
        self.now = 0.0
        self.renewals: list[WorkerRenewal] = []
        self.replies: list[tuple[RenewalReply, RenewalReply]] = []
        self.results: list[object] = []
        self.launched: list[int] = []
        self.changes_sent = 0

    def change_orders(self) -> None:
        self.revision += 1
        name = f"p{self.rng.randrange(30)}"
        check = CheckProgram(name, self.rng.randint(1, 2), AGENT, asked=self.rng.choice((0.0, 1.0)))
        run = self.orders.get(name)
        if self.rng.random() < 0.5:
            if self.orders.pop(f"check {name}", None) is None or self.rng.random() < 0.5:
                self.orders[f"check {name}"] = check
        elif isinstance(run, RunInstance):
            self.orders[name] = StopInstance(name, "0", run.epoch)
        elif self.orders.pop(name, None) is None:
            self.orders[name] = RunInstance(name, "0", self.revision, 1, AGENT)

    def answer(self) -> None:
        """One of the last two leaders answers one of the last renewals."""
        if self.rng.random() < 0.03:
            self.leaders.append(RecentOrders())
        if self.renewals:
            renew = self.rng.choice(self.renewals[-3:])
            orders = tuple(self.orders.values())
            reply = RenewalReply(renew.number, renew.session, b"", orders, revision=self.revision)
            reply = fitted(reply, renew, lambda _: {})
            leader = self.rng.choice(self.leaders[-2:])
            short = leader.shortened(
                reply, renew, cluster_version=features.ORDER_CHANGES.cluster_version
            )
            self.changes_sent += short.changes is not None
            self.replies.append((short, reply))

    def deliver(self) -> None:
        """Replies get lost, come twice, and overtake each other."""
        if self.replies:
            short, reply = self.rng.choice(self.replies[-4:])
            self.handle(MESSAGES.decode(encode(short)), reply)

    def report(self) -> None:
        event = self.rng.choice((Poke(), DeadlineReached()))
        if self.results:
            event = self.results.pop(self.rng.randrange(len(self.results)))
        self.handle(event, event)

    def handle(self, for_incremental: object, for_full: object) -> None:
        self.now += self.rng.uniform(0.0, 0.1)
        effects = self.incremental.handle(for_incremental, now=self.now)
        expected = self.full.handle(for_full, now=self.now)
        assert comparable(effects) == comparable(expected)
        assert self.incremental.deadline == self.full.deadline
        self.renewals += renewals(effects)
        for effect in effects:
            if isinstance(effect, Launch):
                self.launched.append(effect.run.epoch)
                self.results += [HealthChecked(effect.run.epoch, ""), Exited(effect.run.epoch, 0)]
            elif isinstance(effect, TryFit):
                self.results.append(effect.check.reply(self.rng.choice(("", loading(1.0)))))


def comparable(effects: Iterable[Effect]) -> list[object]:
    """Without the tag, which only one of the workers has."""
    return [
        replace(each.renew, orders_tag=b"") if isinstance(each, SendRenewal) else each
        for each in effects
    ]


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(40))
def test_a_worker_does_the_same_with_changes_as_with_all_orders(seed: int) -> None:
    twins = Twins(seed)
    steps = (twins.change_orders, twins.answer, twins.deliver, twins.report)
    for _ in range(1_500):
        twins.rng.choice(steps)()
    assert twins.changes_sent > 50
    assert len(set(twins.launched)) == len(twins.launched) > 0


def test_a_worker_asks_again_after_changes_of_orders_that_it_does_not_have() -> None:
    machine = new_machine()
    run = RunInstance("web", "0", 7, 1, Task())
    last = renewals(answered(machine, Poke(), (), now=0.0))[-1]
    [renew] = renewals(machine.handle(Poke(), now=0.1))
    changes = OrderChanges(b"unknown", (run,))
    reply = RenewalReply(renew.number, renew.session, b"new", tag=b"tag", changes=changes)
    [again] = renewals(machine.handle(reply, now=0.2))
    assert (again.orders_digest, again.orders_tag) == (last.orders_digest, last.orders_tag)
    assert not machine.instances


def test_one_renewal_reports_a_burst_of_news_on_a_host_with_many_instances() -> None:
    machine = new_machine()
    orders = tuple(RunInstance(f"web{epoch}", "0", epoch, 1, Task()) for epoch in range(1, 301))
    answered(machine, Poke(), orders, now=0.0)
    assert len(machine.instances) == len(orders), "a full batch waits for no pause"
    events = [HealthChecked(order.epoch, "") for order in orders]
    sent = [len(renewals(answered(machine, event, orders, now=0.5))) for event in events]
    assert (sent[0], sum(sent)) == (1, 1), "only the first one is reported at once"
    assert machine.deadline == 0.5 + PAUSE_MAX_S
    [renew] = renewals(machine.handle(DeadlineReached(), now=0.5 + PAUSE_MAX_S))
    assert {state.phase for state in renew.states} == {"running"}


def test_the_checks_of_a_program_that_loads_back_off_until_the_verdict() -> None:
    machine = new_machine()
    check = CheckProgram("model", 1, AGENT)
    answered(machine, Poke(), (check,), now=0.0)
    now = 0.0
    delays = []
    for reason in (*[loading(1.0)] * 7, "", loading(1.0)):
        effects = answered(machine, check.reply(reason), (check,), now=now)
        replied_at = now
        while TryFit(check) not in effects:
            assert machine.deadline is not None
            now = machine.deadline
            effects = answered(machine, DeadlineReached(), (check,), now=now)
        delays.append(now - replied_at)
    assert delays == pytest.approx([0.05, 0.1, 0.2, 0.4, 0.8, 1.0, 1.0, FIT_INTERVAL_S, 0.05])
