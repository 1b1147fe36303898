"""The typed methods, their blocking twin, and what happens to a block that loses its lease."""

from __future__ import annotations

import sys
from pathlib import Path

import anyio
import pytest

import muster
from muster.client import _lease_clock
from muster.client.typed.leases import AsyncLease
from muster_protocol.control.connection import Code
from muster_protocol.control.methods import METHODS, DoneResult
from muster_protocol.control.store import KeyChange, KvWatchItem, LockResult
from muster_protocol.store.leases import ASK_TO_STOP_S
from testkit.fake_daemon import HANG_UP, FakeDaemon, Stream, refusal

ROOT = Path(__file__).parents[4]
CLIENT = ROOT / "daemon/muster/client"
sys.path.append(str(ROOT / "scripts"))

BACKENDS = ("asyncio", "trio")
DONE = DoneResult(message="")
ENDED = refusal(Code.NOT_FOUND, "this lease has ended")


def test_the_generated_methods_are_what_the_script_writes() -> None:
    from client_methods import generated

    for path, text in generated().items():
        assert path.read_text() == text, "run `make update-client`"


def test_each_request_has_a_typed_method() -> None:
    typed = "".join(path.read_text() for path in [CLIENT / "agents.py", *CLIENT.glob("typed/*.py")])
    internal = [name for name in METHODS if f'"{name}"' not in typed]
    assert sorted(internal) == [
        "blobs.locate",
        "blobs.open",
        "blobs.pin",
        "blobs.prepare",
        "blobs.replicate",
        "blobs.verify",
        "exec.send",
        "exec.start",
        "ingress.backends",
        "ingress.convert",
        *(f"ingress.{each}" for each in ("publish", "published", "report", "traffic")),
        *(f"patroni.{each}" for each in ("confirm", "entry", "figures", "keys", "report")),
        *(f"patroni.{each}" for each in ("repository", "secrets", "tunnel", "write")),
        "postgres.archive",
        *(f"postgres.{each}" for each in ("await-backup", "found", "give", "list", "user")),
        "postgres.versions",
        "programs.removed-folders",
        "queues.vouch",
    ]


@pytest.mark.slow
@pytest.mark.parametrize("backend", BACKENDS)
def test_a_watch_goes_on_where_it_was_when_the_daemon_comes_back(
    daemon: FakeDaemon, backend: str
) -> None:
    def changed(revision: int) -> KvWatchItem:
        return KvWatchItem(revision=revision, changes=[KeyChange(key="a", revision=revision)])

    has_stopped = Stream([KvWatchItem(revision=6), changed(7)])
    has_died = Stream([changed(8), HANG_UP])
    daemon.answers("kv.watch", has_stopped, has_died, Stream([changed(9)]))

    async def watch() -> list[int]:
        async with muster.connect(str(daemon.path)) as cluster:
            changes = cluster.kv.watch("a")
            return [(await anext(changes)).revision for _ in range(3)]

    assert anyio.run(watch, backend=backend) == [7, 8, 9]
    assert [params.after for params in daemon.params("kv.watch")] == [None, 7, 8]


def test_signals_do_not_just_end_when_the_daemon_stops(daemon: FakeDaemon) -> None:
    daemon.answers("signals.tail", Stream())

    async def listen() -> None:
        async with muster.connect(str(daemon.path)) as cluster:
            await anext(cluster.signals.listen())

    with pytest.raises(muster.Unreachable, match="has stopped"):
        anyio.run(listen)
    with pytest.raises(muster.Unreachable, match="has stopped"):
        next(muster.Client(str(daemon.path)).signals.listen())


@pytest.mark.parametrize("backend", BACKENDS)
def test_a_block_is_cancelled_when_its_lease_is_lost(
    daemon: FakeDaemon, backend: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(_lease_clock, "RENEW_S", 0.0)
    daemon.answers("leases.open", DONE)
    daemon.answers("leases.renew", DONE)
    daemon.answers("locks.take", LockResult(name="it", token=7))

    async def work() -> None:
        async with (
            muster.connect(str(daemon.path)) as cluster,
            cluster.lease() as lease,
            lease.lock("it"),
        ):
            daemon.answers("leases.renew", ENDED)
            await anyio.sleep(60)

    with pytest.raises(muster.LeaseLost):
        anyio.run(work, backend=backend)
    asked = {request.method for request in daemon.requests}
    assert asked == {"leases.open", "leases.renew", "locks.take"}, "nothing is left to release"


@pytest.mark.parametrize("backend", BACKENDS)
def test_tasks_that_share_a_lease_have_a_lock_one_after_the_other(
    daemon: FakeDaemon, backend: str
) -> None:
    for method in ("leases.open", "leases.end", "locks.give"):
        daemon.answers(method, DoneResult(message=""))
    daemon.answers("locks.take", LockResult(name="it", token=7), LockResult(name="it", token=8))
    seen: list[str] = []

    async def use(lease: AsyncLease, task: str) -> None:
        async with lease.lock("it") as lock:
            seen.append(f"{task} begins")
            with pytest.raises(muster.TimedOut, match="another task"):
                async with lease.lock("it", timeout_s=0.0):
                    pass
            seen.append(f"{task} ends")
        assert lock.held.operand == lock.token  # so what the next task has does not count

    async def work() -> None:
        async with (
            muster.connect(str(daemon.path)) as cluster,
            cluster.lease() as lease,
            anyio.create_task_group() as tasks,
        ):
            tasks.start_soon(use, lease, "one")
            tasks.start_soon(use, lease, "two")

    anyio.run(work, backend=backend)
    assert seen[1::2] == [begin.replace("begins", "ends") for begin in seen[::2]]
    methods = [request.method for request in daemon.requests if "locks" in request.method]
    assert methods == 2 * ["locks.take", "locks.give"]


@pytest.fixture
def late(monkeypatch):
    """`late(answer)` returns the answer after the client's clock has passed the end of a lease."""
    now = [0.0]
    for module in ("_renewal", "typed.blocking.cluster", "typed.blocking.leases"):
        monkeypatch.setattr(f"muster.client.{module}.now", lambda: now[0])

    def late(answer=None):
        now[0] += ASK_TO_STOP_S
        return answer

    return late


def test_a_block_that_cannot_be_cancelled_hears_at_its_end_that_the_lease_was_lost(daemon, late):
    daemon.answers("leases.open", DONE)

    def fail_late():
        late()
        raise ValueError("mine")

    with muster.Client(str(daemon.path)) as cluster:
        with pytest.raises(muster.LeaseLost), cluster.lease():
            late()
        with pytest.raises(ValueError, match="mine"), cluster.lease():
            fail_late()


@pytest.mark.parametrize(
    ("slow", "renewed", "leases"),
    [("leases.open", DONE, 1), ("leases.open", ENDED, 2), ("locks.take", DONE, 2)],
)
def test_a_lock_that_has_waited_for_the_daemon_begins_with_a_live_lease(
    daemon, late, slow, renewed, leases
):
    answers = {"leases.open": DONE, "locks.take": LockResult(name="it", token=7)}
    for method, answer in answers.items():
        daemon.answers(method, answer)
    daemon.answers(slow, lambda _: late(answers[slow]), answers[slow])
    daemon.answers("leases.renew", renewed, DONE)
    with muster.Client(str(daemon.path)) as cluster, cluster.lock("it") as lock:
        assert lock.holding.stop_at == 2 * ASK_TO_STOP_S
    assert len(daemon.params("leases.open")) == leases


def test_no_block_begins_if_its_lease_is_over_on_arrival(daemon, late):
    for method in ("leases.open", "leases.renew"):
        daemon.answers(method, lambda _: late(DONE))
    cluster = muster.Client(str(daemon.path))
    with cluster, pytest.raises(muster.LeaseLost), cluster.lease():
        pytest.fail("the block has begun")
