"""The limits of `muster-api`, on a virtual clock."""

from __future__ import annotations

import collections
import math
import random
from typing import Any

import pytest
import trio
from starlette.requests import Request
from starlette.responses import Response

from muster.api.connections import ClientConnection, ClientConnections, TooMany, peer_of
from muster.api.exchange import Exchange
from muster.api.logins import Greeting, Login, Logins
from muster.base.config.schema import ApiSection
from muster.base.world import TrioClock
from muster_protocol.control.connection import UNAUTHENTICATED, Code, Failure, ServerHello

CLOCK = TrioClock()


class Daemon:
    """Accepts the tokens in `valid`, and counts the hellos."""

    def __init__(self) -> None:
        self.valid = {"good", "new"}
        self.hellos = 0
        self.has_quorum = True
        self.logins = Logins(CLOCK, self.greet, 100)

    async def greet(self, token: str, host: str) -> Greeting:
        self.hellos += 1
        await trio.sleep(0.001)
        if not self.has_quorum:
            return Failure(0, Code.NOT_QUORATE, "no quorum")
        if token in self.valid:
            return ServerHello(1, 3, "id", "n1", "test")
        return Failure(0, Code.PERMISSION, "no", details={UNAUTHENTICATED: True})

    async def attempt(self, token: str, host: str = "192.0.2.1") -> str:
        try:
            return type(await self.logins.check(token, visitor(host))).__name__
        except TooMany:
            return "TooMany"


def visitor(host: str) -> ClientConnection:
    return ClientConnection(host, CLOCK, lambda: None)


async def test_guessing_blocks_new_tokens_of_that_peer_for_a_while(autojump_clock: Any) -> None:
    daemon = Daemon()
    assert await daemon.attempt("good") == "Login"
    outcomes = collections.Counter([await daemon.attempt(f"guess{n}") for n in range(100)])
    assert 20 <= outcomes["Failure"] <= 23
    assert daemon.hellos == 1 + outcomes["Failure"]
    assert await daemon.attempt("new") == "TooMany"
    assert await daemon.attempt("good") == "Login"
    assert await daemon.attempt("other", "192.0.2.2") == "Failure"
    await trio.sleep(1)
    assert await daemon.attempt("new") == "Login"


async def test_a_repeated_wrong_token_does_not_block_its_neighbours(autojump_clock: Any) -> None:
    daemon = Daemon()
    for _ in range(500):
        await daemon.attempt("stale")
        await trio.sleep(0.1)
    assert daemon.hellos < 20
    assert await daemon.attempt("new") == "Login"


async def test_many_peers_that_guess_cost_forty_hellos_a_second(autojump_clock: Any) -> None:
    """Also if each hangs up at once."""
    daemon = Daemon()

    async def guess(host: str) -> None:
        while True:
            with trio.move_on_after(0.05):
                await daemon.attempt(str(trio.current_time()), host)

    with trio.move_on_after(1):
        async with trio.open_nursery() as nursery:
            for number in range(20):
                nursery.start_soon(guess, f"192.0.2.{number}")
    assert 20 < daemon.hellos <= 44


async def test_a_lost_quorum_is_no_failed_login(autojump_clock: Any) -> None:
    daemon = Daemon()
    daemon.has_quorum = False
    assert {await daemon.attempt("good") for _ in range(30)} == {"Failure"}


async def test_a_revoked_token_stops_counting_as_valid(autojump_clock: Any) -> None:
    daemon = Daemon()
    await daemon.attempt("good")
    daemon.valid.clear()
    await trio.sleep(61)
    assert [await daemon.attempt("good") for _ in range(2)] == ["Failure", "Failure"]


async def test_tokens_share_the_rate_whatever_their_connections(autojump_clock: Any) -> None:
    logins = Daemon().logins
    greedy = Login(0.0)
    modest = Login(0.0)
    passed: collections.Counter[Login] = collections.Counter()

    async def ask(login: Login) -> None:
        while True:
            await logins.pace(login, requests=1)
            passed[login] += 1
            await trio.sleep(0.001)

    with trio.move_on_after(2):
        async with trio.open_nursery() as nursery:
            for login in (*[greedy] * 50, modest):
                nursery.start_soon(ask, login)
    assert 195 <= passed.total() <= 222
    assert passed[modest] >= 90


@pytest.mark.parametrize("seed", range(3))
async def test_connections_stay_within_limits_and_authenticated_ones_are_never_ended(
    seed: int,
) -> None:
    rng = random.Random(seed)
    visitors = ClientConnections(ApiSection(connections_max=6, peer_connections_max=3))
    alive: list[ClientConnection] = []
    for _ in range(500):
        holders = [each for each in alive if each.is_authenticated]
        if not alive or rng.random() < 0.5:
            alive.append(visitor(f"192.0.2.{rng.randrange(4)}"))
            visitors.add(alive[-1])
            assert not any(each.scope.cancel_called for each in (*holders, alive[-1]))
        elif rng.random() < 0.5:
            visitors.end(rng.choice(alive))
        elif not (chosen := rng.choice(alive)).is_authenticated:
            if len(holders) == 6 or [each.peer for each in holders].count(chosen.peer) == 3:
                with pytest.raises(TooMany):
                    visitors.authenticate(chosen)
            else:
                visitors.authenticate(chosen)
        alive = [each for each in alive if not each.scope.cancel_called]
        for kind in (True, False):
            peers = collections.Counter(e.peer for e in alive if e.is_authenticated is kind)
            assert peers.total() <= 6
            assert max(peers.values(), default=0) <= 3


def test_the_addresses_of_an_ipv6_network_are_one_peer() -> None:
    assert peer_of("2001:db8::1") == peer_of("2001:db8::2:3") != peer_of("2001:db8:0:1::1")
    assert peer_of("fe80::1%eth0") == "fe80::/64"


async def test_a_finished_request_sets_no_timeout_for_the_next_one(autojump_clock: Any) -> None:
    """The next one may be a watch, and may begin while the last write of this one returns."""
    client = visitor("192.0.2.1")

    async def receive() -> dict[str, Any]:
        return {"type": "http.request"}

    async def send(message: Any) -> None:
        if message["type"] == "http.response.body" and not message.get("more_body"):
            assert client.scope.deadline < math.inf
            client.set_busy()

    visitors = ClientConnections(ApiSection())
    visitors.add(client)
    scope = {"type": "http", "headers": [(b"authorization", b"Bearer good")]}
    await Exchange(receive, send, Daemon().logins, CLOCK).run(Response(), scope, client, visitors)
    assert client.scope.deadline == math.inf


async def test_a_body_that_trickles_gets_408_after_30_seconds(autojump_clock: Any) -> None:
    sent: list[Any] = []

    async def receive() -> dict[str, Any]:
        await trio.sleep(4)
        return {"type": "http.request", "body": b"x", "more_body": True}

    async def send(message: Any) -> None:
        sent.append(message)

    async def app(scope: Any, receive: Any, send: Any) -> None:
        await Request(scope, receive).body()

    client = visitor("192.0.2.1")
    visitors = ClientConnections(ApiSection())
    visitors.add(client)
    scope = {"type": "http", "headers": [(b"authorization", b"Bearer good")]}
    await Exchange(receive, send, Daemon().logins, CLOCK).run(app, scope, client, visitors)
    assert sent[0]["status"] == 408
    assert trio.current_time() == 30
