"""The listener for health checks and metrics: no request disturbs the daemon."""

from __future__ import annotations

import pytest
import trio
import trio.testing

from muster.base.net.tcp import dial_tcp, listen_tcp
from muster.base.world import TrioClock
from muster.control.http import CONNECTIONS_MAX, HttpServer, Page, json_page
from muster.control.requests import AGE_MAX_S
from muster_protocol.effects import Notify
from muster_protocol.types import Address


def broken() -> Page:
    raise RuntimeError("planted")


class Told(TrioClock):
    """Shows what the test says: a page is old after half a second, which may pass by itself."""

    late_s = 0.0

    def now(self) -> float:
        return self.late_s


class Served:
    """A server on loopback, and what it said."""

    def __init__(self) -> None:
        self.clock = Told()
        self.made, self.dear_s = 0, 0.05
        self.pages = {
            "/healthz": lambda: json_page(200, {"ok": True}),
            "/broken": broken,
            "/dear": self.dear,
        }
        self.notices: list[Notify] = []
        self.address = Address("127.0.0.1", 0)

    def dear(self) -> Page:
        """It takes `dear_s`."""
        self.clock.late_s += self.dear_s
        self.made += 1
        return json_page(200, {"made": self.made})

    async def slow(self, _query: str) -> Page:
        await trio.lowlevel.checkpoint()
        return Page(200, "text/html", b"<p>", policy="default-src 'none'")

    async def run(self, *, task_status: trio.TaskStatus[None]) -> None:
        server = HttpServer(
            clock=self.clock,
            pages=self.pages,
            notify=self.notices.append,
            slow_pages={"/": self.slow},
        )
        listener = await listen_tcp(self.address, clock=TrioClock())
        self.address = listener.address
        task_status.started()
        try:
            await server.run(listener)
        finally:
            listener.close()

    async def ask(self, request: str) -> tuple[str, str]:
        """Status line, and what stands behind the headers."""
        head, body = await self.answer(request)
        return head.splitlines()[0], body

    async def answer(self, request: str) -> tuple[str, str]:
        """All headers, and what stands behind them."""
        return await self.exchange(f"{request} HTTP/1.1\r\nHost: localhost\r\n\r\n")

    async def exchange(self, request: str) -> tuple[str, str]:
        """The same for a whole request."""
        stream = await dial_tcp(self.address)
        await stream.send_all(request.encode())
        data = b""
        while part := await stream.receive_some(65_536):
            data += part
        await stream.aclose()
        head, _, body = data.decode().partition("\r\n\r\n")
        return head, body


@pytest.fixture
async def served(nursery: trio.Nursery) -> Served:
    made = Served()
    await nursery.start(made.run)
    return made


async def test_a_probe_by_head_gets_the_headers_alone(served: Served) -> None:
    """It was the end of the daemon."""
    assert await served.ask("GET /healthz") == ("HTTP/1.1 200 ", '{"ok": true}\n')
    assert await served.ask("HEAD /healthz") == ("HTTP/1.1 200 ", "")
    assert (await served.ask("HEAD /nothing"))[0] == "HTTP/1.1 404 "
    assert (await served.ask("POST /healthz"))[0] == "HTTP/1.1 405 "
    assert (await served.ask("nonsense"))[0] == "HTTP/1.1 400 "
    assert served.notices == []


@pytest.mark.parametrize("method", ["GET", "HEAD", "OPTIONS"])
async def test_a_load_balancer_needs_no_host_header(served: Served, method: str) -> None:
    """HAProxy's `option httpchk /healthz` asks in this way."""
    head, _ = await served.exchange(f"{method} /healthz HTTP/1.0\r\n\r\n")
    assert head.startswith("HTTP/1.1 200 ")


@pytest.mark.parametrize("host", ["rebound.example", "", "192.0.2.1"])
async def test_a_name_that_points_here_gets_nothing(served: Served, host: str) -> None:
    for version in ("1.0", "1.1"):
        head, _ = await served.exchange(f"GET / HTTP/{version}\r\nHost: {host}\r\n\r\n")
        assert head.startswith("HTTP/1.1 421 ")


async def test_a_page_for_users_comes_with_its_policy(served: Served) -> None:
    head, body = await served.answer("GET /?again")
    assert "content-security-policy: default-src 'none'" in head.splitlines()
    assert body == "<p>"


async def test_a_page_with_a_bug_is_an_error_and_is_reported(served: Served) -> None:
    status, body = await served.ask("GET /broken")
    assert status == "HTTP/1.1 500 "
    assert "planted" not in body
    (notice,) = served.notices
    assert (notice.event, notice.fields["method"]) == ("control.request.failed", "HTTP /broken")
    assert (await served.ask("GET /healthz"))[0] == "HTTP/1.1 200 "


async def test_clients_that_connect_and_wait_keep_no_probe_out(served: Served) -> None:
    """Seen: 64 of them, and /healthz was closed to everybody for as long as they came back."""
    idle = [await dial_tcp(served.address) for _ in range(CONNECTIONS_MAX)]
    await trio.testing.wait_all_tasks_blocked(0.01)
    assert await served.ask("GET /healthz") == ("HTTP/1.1 200 ", '{"ok": true}\n')
    assert await idle[0].receive_some(1) == b""
    for stream in idle:
        await stream.aclose()


async def test_a_page_that_is_dear_is_given_again_for_a_while(served: Served) -> None:
    """Seen: ten clients that asked for metrics all the time took all of a node's."""
    for _ in range(3):
        assert (await served.ask("GET /dear"))[1] == '{"made": 1}\n'
    served.clock.late_s += 0.46
    served.dear_s = 3600.0
    assert (await served.ask("GET /dear"))[1] == '{"made": 2}\n', "the host was suspended"
    served.clock.late_s += AGE_MAX_S
    assert (await served.ask("GET /dear"))[1] == '{"made": 3}\n'
