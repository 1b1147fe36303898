"""How one task watches many sockets."""

from __future__ import annotations

import functools
import socket
from collections.abc import Iterator

import pytest
import trio

from muster.control.scheduler import TURN_S, Poller

Pair = tuple[socket.socket, socket.socket]


@pytest.fixture
def pairs() -> Iterator[list[Pair]]:
    made = [socket.socketpair() for _ in range(10)]
    yield made
    for pair in made:
        for sock in pair:
            sock.close()


async def test_a_turn_ends_after_some_time_and_every_socket_has_its_turn(pairs: list[Pair]) -> None:
    """Also where the first ones always have more."""
    spent_s, read = 0.0, list[int]()

    def take(number: int) -> None:
        nonlocal spent_s
        spent_s += TURN_S / 2.5
        read.append(number)

    poller = Poller(lambda: spent_s)
    for number, (ours, theirs) in enumerate(pairs):
        poller.add(ours.fileno(), functools.partial(take, number))
        theirs.send(b"x")
    for turn in range(1, 5):
        await poller.wait()
        poller.call_ready()
        assert len(read) in ((3 * turn,) if turn < 4 else (10,))
    assert sorted(read) == list(range(10))
    poller.close()


async def test_the_end_of_a_socket_that_waits_for_nothing_is_reported_once(
    pairs: list[Pair],
) -> None:
    callbacks, (ours, theirs) = 0, pairs[0]

    def tell() -> None:
        nonlocal callbacks
        callbacks += 1

    poller = Poller()
    poller.add(ours.fileno(), tell)
    poller.watch(ours.fileno(), reads=False)
    theirs.close()
    await poller.wait()
    poller.call_ready()
    with trio.move_on_after(0.01):
        while True:
            await poller.wait()
            poller.call_ready()
    assert callbacks == 1
    poller.watch(ours.fileno(), reads=True)
    for _ in range(2):
        await poller.wait()
        poller.call_ready()
    assert callbacks == 3
    poller.remove(ours.fileno())
    poller.close()
