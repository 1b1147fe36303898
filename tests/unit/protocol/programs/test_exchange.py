"""Orders fit one message, however much a host has to do."""

from __future__ import annotations

from muster_protocol.base.wire.framing import encode
from muster_protocol.limits import FRAME_BYTES_MAX
from muster_protocol.programs.exchange import (
    CheckProgram,
    HostFacts,
    HostLoad,
    InstanceState,
    Phase,
    RenewalReply,
    RunInstance,
    StopInstance,
    WorkerRenewal,
    fitted,
)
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
