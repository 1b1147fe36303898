"""The trio client: the same rules, plus cancellation and concurrency."""

from __future__ import annotations

from pathlib import Path

import pytest
import trio
import trio.testing
from trio.testing import MockClock

import muster
from muster.client.aio import connect
from muster.client.errors import Incompatible, NotFound, TimedOut, Unknown, Unreachable
from muster.node.commands.local_cluster import wait_for
from muster_protocol.control.connection import Code, Request
from muster_protocol.control.signals import SignalItem
from muster_protocol.errors import MusterError
from testkit.fake_daemon import (
    HANG_UP,
    SILENCE,
    FakeDaemon,
    Stream,
    a_kv_result,
    a_status,
    crowded,
    hello,
    refusal,
)


def a_signal(number: int) -> SignalItem:
    return SignalItem(
        id=str(number),
        type="cluster.node.left",
        source="web1",
        subject="web2",
        wall=0.0,
        priority="normal",
        scope="cluster",
        data={},
    )


async def test_connect_says_hello_and_calls_give_typed_results(daemon: FakeDaemon) -> None:
    daemon.answers("status", a_status())
    async with connect(str(daemon.path)) as cluster:
        assert cluster.server == hello()
        assert await cluster.call("status") == a_status()


async def test_a_daemon_that_is_not_there_is_known_at_once(tmp_path: Path) -> None:
    with pytest.raises(Unreachable, match="the socket does not exist"):
        async with connect(str(tmp_path / "none.sock")):
            pass


async def test_a_call_that_begins_while_the_daemon_restarts_waits_for_it(
    daemon: FakeDaemon,
) -> None:
    daemon.answers("status", a_status())
    away = daemon.path.with_suffix(".away")
    async with connect(str(daemon.path)) as cluster, trio.open_nursery() as nursery:
        daemon.path.rename(away)
        nursery.start_soon(cluster.call, "status")
        await trio.testing.wait_all_tasks_blocked()
        away.rename(daemon.path)
    assert [request.method for request in daemon.requests] == ["status"]


async def test_a_daemon_that_others_crowd_has_not_closed_anything(tmp_path: Path) -> None:
    """trio takes a socket for connected for which the listen backlog was full."""
    with crowded(tmp_path / "s") as path, pytest.raises(TimedOut):
        async with connect(str(path), timeout_s=0.2):
            pass


async def test_silence_at_the_hello_times_out(daemon: FakeDaemon) -> None:
    daemon.greeting = SILENCE
    with pytest.raises(TimedOut):
        async with connect(str(daemon.path), timeout_s=0.2):
            pass


async def test_another_major_version_is_incompatible(daemon: FakeDaemon) -> None:
    daemon.greeting = hello(major=7)
    with pytest.raises(Incompatible):
        async with connect(str(daemon.path)):
            pass


async def test_a_refusal_is_typed(daemon: FakeDaemon) -> None:
    daemon.answers("kv.get", refusal(Code.NOT_FOUND, "there is no key 'k'"))
    async with connect(str(daemon.path)) as cluster:
        with pytest.raises(NotFound, match="no key"):
            await cluster.call("kv.get", key="k")


async def test_a_change_is_repeated_as_the_same_change(daemon: FakeDaemon) -> None:
    daemon.answers("kv.put", HANG_UP, a_kv_result(repeated=True))
    async with connect(str(daemon.path)) as cluster:
        assert (await cluster.call("kv.put", key="k", value=b"v")).repeated
    first, second = daemon.params("kv.put")
    assert (second.session, second.request) == (first.session, first.request)
    assert (first.since, second.since) == (None, 0)


async def start_clock(clock: MockClock, daemon: FakeDaemon) -> None:
    """Time stands still until the daemon has a request, so its hello is never late."""
    await trio.to_thread.run_sync(wait_for, lambda: daemon.requests, 30.0, "no request arrives")
    clock.rate = 1.0


async def test_a_change_without_an_answer_is_unknown(
    nursery: trio.Nursery, daemon: FakeDaemon, mock_clock: MockClock
) -> None:
    daemon.answers("kv.put", SILENCE)
    async with connect(str(daemon.path)) as cluster:
        nursery.start_soon(start_clock, mock_clock, daemon)
        with pytest.raises(Unknown):
            await cluster.call("kv.put", key="k", value=b"v", timeout_s=0.2)


async def test_changes_of_many_tasks_are_made_one_after_the_other(daemon: FakeDaemon) -> None:
    """The replicated state knows only the newest change of a session: a lower number that arrived
    later would be rejected."""
    daemon.answers("kv.put", a_kv_result())
    async with connect(str(daemon.path)) as cluster, trio.open_nursery() as nursery:
        for n in range(10):
            nursery.start_soon(lambda n=n: cluster.call("kv.put", key=f"k{n}", value=b""))
    assert [params.request for params in daemon.params("kv.put")] == list(range(1, 11))


async def test_a_change_that_waits_for_others_keeps_to_its_time(
    daemon: FakeDaemon, mock_clock: MockClock
) -> None:
    daemon.answers("kv.put", SILENCE)
    took = []

    async with connect(str(daemon.path)) as client, trio.open_nursery() as nursery:

        async def put(key: str) -> None:
            began = trio.current_time()
            with pytest.raises(MusterError):
                await client.call("kv.put", key=key, value=b"", timeout_s=1.0)
            took.append(trio.current_time() - began)

        mock_clock.autojump_threshold = 0
        for number in range(10):
            nursery.start_soon(put, f"k{number}")
    assert max(took) == pytest.approx(1.0)


async def test_reads_of_many_tasks_do_not_wait_for_each_other(daemon: FakeDaemon) -> None:
    def only_quick(request: Request) -> object:
        return SILENCE if request.params["key"] == "slow" else a_kv_result()

    daemon.answers("kv.get", only_quick)
    async with connect(str(daemon.path)) as cluster, trio.open_nursery() as nursery:
        nursery.start_soon(lambda: cluster.call("kv.get", key="slow"))
        with trio.fail_after(60):
            assert await cluster.call("kv.get", key="quick") == a_kv_result()
        nursery.cancel_scope.cancel()


async def test_a_stream_gives_items_until_its_end(daemon: FakeDaemon) -> None:
    daemon.answers("signals.tail", Stream([a_signal(1), a_signal(2)]))
    async with connect(str(daemon.path)) as cluster, cluster.stream("signals.tail") as signals:
        assert [item.id async for item in signals] == ["1", "2"]


async def test_a_stream_that_is_lost_is_unreachable(daemon: FakeDaemon) -> None:
    daemon.answers("signals.tail", Stream([a_signal(1), HANG_UP]))
    async with connect(str(daemon.path)) as cluster, cluster.stream("signals.tail") as signals:
        assert (await anext(signals)).id == "1"
        with pytest.raises(Unreachable):
            await anext(signals)


async def test_a_stream_may_stay_quiet_longer_than_the_time_out(
    nursery: trio.Nursery, daemon: FakeDaemon, mock_clock: MockClock
) -> None:
    daemon.answers("signals.tail", SILENCE)
    async with connect(str(daemon.path), timeout_s=0.1) as cluster:
        with trio.move_on_after(0.3) as waited:
            async with cluster.stream("signals.tail") as signals:
                nursery.start_soon(start_clock, mock_clock, daemon)
                await anext(signals)
        assert waited.cancelled_caught


async def test_the_package_gives_the_clients_by_name(daemon: FakeDaemon) -> None:
    assert muster.connect is connect
    with pytest.raises(AttributeError, match="nonsense"):
        _ = muster.nonsense


async def test_a_change_in_doubt_is_unknown_where_the_daemon_is_gone_since(
    tmp_path: Path, nursery: trio.Nursery, mock_clock: MockClock
) -> None:
    """To say that no daemon answers would be to say that nothing was asked for."""
    path = tmp_path / "muster.sock"

    def end(_request: Request) -> object:
        path.unlink()  # as a daemon does that stops
        return refusal(Code.UNKNOWN_OUTCOME)

    with FakeDaemon(path) as daemon:
        daemon.answers("kv.put", end)
        async with connect(str(path)) as cluster:
            nursery.start_soon(start_clock, mock_clock, daemon)
            with pytest.raises(Unknown, match="no final answer"):
                await cluster.call("kv.put", key="k", value=b"v", timeout_s=0.3)


async def test_a_change_does_not_wait_for_one_in_another_event_loop(daemon: FakeDaemon) -> None:
    """Each thread of a server runs a loop of its own, and all share one client."""
    daemon.answers("kv.put", SILENCE)
    daemon.answers("kv.delete", a_kv_result())
    async with connect(str(daemon.path), timeout_s=60.0) as cluster, trio.open_nursery() as nursery:
        nursery.start_soon(lambda: cluster.call("kv.put", key="a", value=b"", timeout_s=600.0))
        await trio.to_thread.run_sync(wait_for, lambda: daemon.params("kv.put"), 60.0, "no put")
        await trio.to_thread.run_sync(trio.run, lambda: cluster.call("kv.delete", key="b"))
        nursery.cancel_scope.cancel()
    assert daemon.params("kv.put")[0].session != daemon.params("kv.delete")[0].session
