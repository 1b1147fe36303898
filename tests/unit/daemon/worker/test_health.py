"""The health check: a program that hangs is not running."""

from __future__ import annotations

import itertools
import os
import threading
from collections.abc import Callable
from functools import partial

import pytest
import trio
from trio.testing import MockClock

from muster import __version__
from muster.base.world import TrioClock
from muster.worker.health import try_once, watch
from muster.worker.host.disk_probe import HANGING_S, DiskProbe
from muster.worker.instances import CannotStart
from muster_protocol.programs.records import START_GRACE_S, Health
from muster_protocol.types import parse_address

COMMAND = Health(command=("check",), every_s=10.0, failures=3)


async def sound_disk() -> bool:
    return False


async def with_leader() -> bool:
    return True


async def reported(health, answers, could_restart=with_leader) -> list[tuple[float, str]]:
    """When a program's health was reported, and with which result. The check gets these answers,
    and ends with them."""
    clock = TrioClock()
    results = []

    async def run_command(argv: tuple[str, ...], timeout_s: float) -> tuple[int, str]:
        assert (argv, timeout_s) == (health.command, health.within_s)
        answer = next(answers, None)
        if answer is None:
            scope.cancel()
            await trio.lowlevel.checkpoint()
        return answer or (0, "")

    began = clock.now()
    with trio.CancelScope() as scope:
        report_health = lambda why, _: results.append((clock.now() - began, why))  # noqa: E731
        await watch(
            health,
            clock=clock,
            run_command=run_command,
            report_health=report_health,
            has_disk_hung=sound_disk,
            could_restart=could_restart,
        )
    return results


async def test_a_program_works_after_its_first_success(autojump_clock: MockClock) -> None:
    answers = iter([(1, "starting"), (1, "starting"), (0, ""), (0, "")])
    assert await reported(COMMAND, answers) == [(0.0, "exit code 1: starting"), (2.0, "")]


async def test_only_the_last_line_of_a_check_is_reported(autojump_clock: MockClock) -> None:
    output = "  % Total\r  0     0\r  0     0\ncurl: (7) Failed to connect"
    ((_, why),) = await reported(COMMAND, iter([(7, output)]))
    assert why == "exit code 7: curl: (7) Failed to connect"


async def test_failures_count_in_a_row(autojump_clock: MockClock) -> None:
    bad = (1, "no")
    good = (0, "")
    answers = iter([good, bad, bad, good, bad, bad, bad])
    assert await reported(COMMAND, answers) == [
        (0.0, ""),
        (10.0, "exit code 1: no"),
        (30.0, ""),
        (40.0, "exit code 1: no"),
        (60.0, "its health check failed 3 times: exit code 1: no"),
    ]


@pytest.mark.parametrize(
    ("afterwards", "last"),
    [((0, ""), ""), ((1, "no"), "its health check failed 10 times: exit code 1: no")],
)
async def test_without_a_leader_a_program_runs_on_and_is_judged_again(
    autojump_clock, afterwards, last
):
    async def could_restart():
        return trio.current_time() - began > 95

    began = trio.current_time()
    answers = iter([(0, ""), *[(1, "no")] * 9, afterwards])
    results = await reported(COMMAND, answers, could_restart)
    assert results == [(0.0, ""), (10.0, "exit code 1: no"), (100.0, last)]


async def test_a_program_has_time_to_start(autojump_clock: MockClock) -> None:
    first, (at, why) = await reported(COMMAND, iter([(1, "no")] * 1_000))
    assert first == (0.0, "exit code 1: no"), "users see it at once"
    assert at == START_GRACE_S + 2.0
    assert why.startswith("its health check failed 3 times")


@pytest.mark.parametrize("period_s", [0.0, 300.0])
async def test_its_user_sets_that_time(autojump_clock: MockClock, period_s: float) -> None:
    health = Health(command=("check",), start_period_s=period_s)
    _, (at, _) = await reported(health, iter([(1, "no")] * 1_000))
    assert at == period_s + 2.0


async def test_a_check_that_cannot_run_counts_as_a_failure(autojump_clock: MockClock) -> None:
    async def run_command(argv: tuple[str, ...], timeout_s: float) -> tuple[int, str]:
        await trio.lowlevel.checkpoint()
        raise CannotStart("check did not end within 5 s")

    results: list[tuple[str, bool]] = []
    report_health = lambda why, may_go_on: results.append((why, may_go_on))  # noqa: E731
    await watch(
        COMMAND,
        clock=TrioClock(),
        run_command=run_command,
        report_health=report_health,
        has_disk_hung=sound_disk,
        could_restart=with_leader,
    )
    why = "check did not end within 5 s"
    assert results == [(why, True), (f"its health check failed 3 times: {why}", False)]


async def test_the_checks_go_on_but_do_not_count_while_the_disk_hangs(
    autojump_clock, monkeypatch, tmp_path
):
    has_returned = threading.Event()
    monkeypatch.setattr(os, "fsync", lambda _: has_returned.wait())
    codes = itertools.chain([0], [1] * 10, itertools.repeat(0))
    results = []

    async def run_command(_argv, _timeout_s):
        return next(codes), ""

    with trio.move_on_after(600):
        await watch(
            COMMAND,
            clock=TrioClock(),
            run_command=run_command,
            report_health=lambda *result: results.append(result),
            has_disk_hung=DiskProbe(tmp_path, TrioClock()).has_hung,
            could_restart=with_leader,
        )
    has_returned.set()
    assert results == [("", True), ("exit code 1", True), ("", True)]


async def test_a_slow_disk_does_not_hang_however_many_ask(mock_clock, monkeypatch, tmp_path):
    async def sync_slowly():
        await trio.testing.wait_all_tasks_blocked()
        mock_clock.jump(HANGING_S - 1)

    async def ask():
        assert not await probe.has_hung()

    monkeypatch.setattr(os, "fsync", lambda _: trio.from_thread.run(sync_slowly))
    probe = DiskProbe(tmp_path, TrioClock())
    for _ in range(2):
        async with trio.open_nursery() as nursery:
            for _ in range(10):
                nursery.start_soon(ask)
    assert trio.current_time() == 2 * (HANGING_S - 1)


# --- targets --------------------------------------------------------------------------------------


@pytest.fixture
async def serve(nursery: trio.Nursery) -> Callable[[bytes], str]:
    """Makes a server with one answer. The result is its HOST:PORT."""

    async def make(answer: bytes, heard: list[bytes] | None = None) -> str:
        async def talk(stream: trio.SocketStream) -> None:
            asked = await stream.receive_some()
            if heard is not None:
                heard.append(asked)
            await stream.send_all(answer)

        listeners = await nursery.start(partial(trio.serve_tcp, talk, 0, host="127.0.0.1"))
        return f"127.0.0.1:{listeners[0].socket.getsockname()[1]}"

    return make


async def first_judgement(target: str, within_s: float = 30.0) -> str:
    """What a check that tolerates nothing says of a target."""
    health = Health(target=target, within_s=within_s, every_s=0.1, failures=1)
    send, receive = trio.open_memory_channel[str](10)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(
            lambda: watch(
                health,
                clock=Impatient(),
                run_command=None,
                report_health=lambda why, _: send.send_nowait(why),
                has_disk_hung=sound_disk,
                could_restart=with_leader,
            )
        )
        result = await receive.receive()
        nursery.cancel_scope.cancel()
    return result


class Impatient(TrioClock):
    """Each reading of it finds that a program has had its time to start."""

    readings = 0

    def now(self) -> float:
        self.readings += 1
        return self.readings * START_GRACE_S


@pytest.mark.parametrize("status", [b"200 OK", b"302 Found"])
async def test_an_http_server_works(serve: Callable, status: bytes) -> None:
    address = await serve(b"HTTP/1.1 " + status + b"\r\n\r\n")
    assert await first_judgement(f"http://{address}/healthy?x=1") == ""


async def test_a_server_learns_who_asks(serve: Callable) -> None:
    heard: list[bytes] = []
    address = await serve(b"HTTP/1.1 200 OK\r\n\r\n", heard)
    assert await first_judgement(f"http://me:word@{address}/") == ""
    assert heard[0].decode().splitlines() == [
        "GET / HTTP/1.1",
        f"Host: {address}",
        f"User-Agent: muster/{__version__}",
        "Connection: close",
        "Authorization: Basic bWU6d29yZA==",
        "",
    ]


async def test_a_check_that_dials_another_address_keeps_its_host_header(serve: Callable) -> None:
    heard: list[bytes] = []
    via = parse_address(await serve(b"HTTP/1.1 200 OK\r\n\r\n", heard), default_port=0)
    assert await try_once(Health(target="http://localhost:8000/up"), TrioClock(), None, via) == ""
    assert heard[0].decode().splitlines()[:2] == ["GET /up HTTP/1.1", "Host: localhost:8000"]


async def test_an_http_server_with_an_error_does_not_work(serve: Callable) -> None:
    address = await serve(b"HTTP/1.1 503 Service Unavailable\r\n\r\n")
    assert (await first_judgement(f"http://{address}")).endswith("it answers with status 503")


@pytest.mark.parametrize(
    ("final", "why"),
    [
        (b"HTTP/1.1 200 OK\r\n\r\n", ""),
        (b"HTTP/1.1 500 Oops\r\n\r\n", "it answers with status 500"),
        (b"", "its answer is not HTTP"),
    ],
)
async def test_early_hints_do_not_decide_a_check(serve: Callable, final: bytes, why: str) -> None:
    """The server names its style sheets first, and only then asks its database."""
    hints = b"HTTP/1.1 103 Early Hints\r\nLink: </%b.css>\r\n\r\n" % (b"a" * 3_000)
    address = await serve(2 * hints + final)
    assert await try_once(Health(target=f"http://{address}/"), TrioClock(), None) == why


async def test_something_else_is_no_http_server(serve: Callable) -> None:
    address = await serve(b"SSH-2.0-OpenSSH_9.2\r\n")
    assert (await first_judgement(f"http://{address}")).endswith("its answer is not HTTP")


async def test_a_server_that_says_nothing_hangs(nursery: trio.Nursery) -> None:
    async def talk(stream: trio.SocketStream) -> None:
        await trio.sleep_forever()

    listeners = await nursery.start(partial(trio.serve_tcp, talk, 0, host="127.0.0.1"))
    address = f"127.0.0.1:{listeners[0].socket.getsockname()[1]}"
    reason = await first_judgement(f"http://{address}", within_s=0.2)
    assert reason.endswith("did not answer within 0.2 s")
    assert await first_judgement(address) == ""


@pytest.mark.parametrize("url", ["", "http://", "http://me:word@"])
async def test_a_closed_port_does_not_work(url: str) -> None:
    with trio.socket.socket() as bound:  # and does not listen
        await bound.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{bound.getsockname()[1]}"
        why = await first_judgement(f"{url}{address}")
    assert why.endswith("Connection refused")
    assert f"{url.replace('me:word@', '')}{address}: " in why, "people need no password to read it"
