"""Orders fit one message, however much a host has to do, and only their changes travel."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from muster_protocol.base import features
from muster_protocol.base.wire.framing import encode
from muster_protocol.limits import FRAME_BYTES_MAX
from muster_protocol.programs.exchange import (
    CheckProgram,
    HostFacts,
    HostLoad,
    InstanceState,
    OrderChanges,
    Phase,
    RenewalReply,
    RunInstance,
    StopInstance,
    WorkerRenewal,
)
from muster_protocol.programs.orders import RECENT_MAX, RecentOrders, fitted
from muster_protocol.programs.records import Task

SESSION = "5" * 32
LARGE = Task(command=("x",), environment={"A": "x" * 60_000}, secrets=("key",))


def renewal(*running: int) -> WorkerRenewal:
    states = tuple(InstanceState("web", str(epoch), epoch, Phase.RUNNING, 1.0) for epoch in running)
    return WorkerRenewal(1, SESSION, False, HostFacts(boot="b"), HostLoad(), states=states)


def run(epoch: int, task: Task = LARGE) -> RunInstance:
    return RunInstance("web", str(epoch), epoch, 1, task)


def answer(*orders: RunInstance | StopInstance | CheckProgram) -> RenewalReply:
    return RenewalReply(1, SESSION, b"digest", orders)


def secrets_of(order: RunInstance) -> dict[str, bytes]:
    return dict.fromkeys(order.task.secrets, b"s" * 4000)


def test_a_new_instance_gets_its_secrets_and_a_running_one_needs_nothing() -> None:
    sent = fitted(answer(run(1), run(2), StopInstance("old", "0", 3)), renewal(1), secrets_of)
    assert sent.orders == (
        RunInstance("web", "1", 1, 1, Task()),
        RunInstance("web", "2", 2, 1, LARGE, {"key": b"s" * 4_000}),
        StopInstance("old", "0", 3),
    )
    assert sent.digest == b"digest"


def test_an_answer_without_orders_stays_as_it_is() -> None:
    same = RenewalReply(1, SESSION, b"digest")
    assert fitted(same, renewal(), secrets_of) is same


def test_what_does_not_fit_comes_with_later_answers() -> None:
    """Until then the worker has no digest, so it gets all orders again."""
    wanted = [run(epoch) for epoch in range(1, 101)]
    running: list[int] = []
    for _ in range(10):
        sent = fitted(answer(*wanted, CheckProgram("web", 1, LARGE)), renewal(*running), secrets_of)
        assert len(encode(sent)) < FRAME_BYTES_MAX
        assert sent.orders is not None
        named = [order.epoch for order in sent.orders if isinstance(order, RunInstance)]
        assert named[: len(running)] == running, "the worker would forget what is not named"
        if sent.digest:
            break
        assert len(named) > len(running)
        running = named
    assert named == list(range(1, 101))


def shortened(
    leader: RecentOrders,
    *epochs: int,
    tag: bytes = b"",
    worker: int = features.ORDER_CHANGES.cluster_version,
    cluster: int = features.ORDER_CHANGES.cluster_version,
) -> RenewalReply:
    renew = replace(renewal(), orders_tag=tag, version=worker)
    return leader.shortened(answer(*map(run, epochs)), renew, cluster_version=cluster)


def test_a_reply_has_only_the_orders_that_differ() -> None:
    leader = RecentOrders()
    first = shortened(leader, *range(1, 100))
    second = shortened(leader, *range(2, 101), tag=first.tag)
    assert second.orders is None, "a daemon that drops the changes must not pass them on as all"
    assert second.changes == OrderChanges(first.tag, (run(100),), (1,))


@pytest.mark.parametrize("older", ["worker", "cluster"])
def test_changes_wait_for_the_cluster_version_and_the_worker(older: str) -> None:
    leader = RecentOrders()
    tag = shortened(leader, 1, 2, 3).tag
    reply = shortened(
        leader, 1, 2, 3, 4, tag=tag, **{older: features.ORDER_CHANGES.cluster_version - 1}
    )
    assert reply == answer(*map(run, (1, 2, 3, 4)))


def test_a_leader_sends_all_orders_if_it_does_not_know_those_of_the_worker() -> None:
    leader = RecentOrders()
    tag = shortened(leader, 1, 2, 3).tag
    assert shortened(RecentOrders(), 1, 2, 3, 4, tag=tag).orders is not None
    for epoch in range(4, 4 + RECENT_MAX):
        assert shortened(leader, 1, 2, 3, epoch, tag=tag).orders is None
    assert shortened(leader, 1, 2, 3, 4, tag=tag).orders is not None
