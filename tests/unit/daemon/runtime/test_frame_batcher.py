"""Many small messages as a few frames."""

from __future__ import annotations

import contextlib
import random

import msgspec
import pytest
import trio
import trio.testing

from muster.base.net.frames import FrameStream
from muster.base.net.tcp import THIS_HOST, SocketStream
from muster.base.world import TrioClock
from muster.runtime._frame_batcher import WAITING_BYTES_MAX, FrameBatcher, InlineBatcher
from muster.runtime.inline import InlineSteps
from muster_protocol.limits import FRAME_BYTES_MAX


async def test_a_sender_is_full_while_the_other_side_does_not_read() -> None:
    reads = trio.Event()

    async def send(frame: bytes) -> None:
        await reads.wait()

    sender = FrameBatcher(send)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(sender.run)
        for is_full in (False, True):
            sender.add(bytes(WAITING_BYTES_MAX))
            await trio.testing.wait_all_tasks_blocked()
            assert sender.is_full == is_full
        reads.set()
        await trio.testing.wait_all_tasks_blocked()
        assert not sender.is_full
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("seed", range(10))
async def test_inline_and_other_messages_keep_their_order_on_a_full_socket(seed):
    rng = random.Random(seed)
    steps = InlineSteps(TrioClock())
    streams = [SocketStream(each, THIS_HOST) for each in trio.socket.socketpair()]
    ours, theirs = (FrameStream(each, bytes_max=FRAME_BYTES_MAX) for each in streams)
    sender = InlineBatcher(ours, steps)
    count = 100
    received = []

    async def read():
        while len(received) < count:
            received.extend(number for number, _ in msgspec.msgpack.decode(await theirs.receive()))
            for _ in range(rng.randrange(8)):
                await trio.lowlevel.checkpoint()
        await sender.flush()
        nursery.cancel_scope.cancel()

    with trio.fail_after(10):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(sender.run)
            nursery.start_soon(read)
            for number in range(count):
                with steps if rng.random() < 0.8 else contextlib.nullcontext():
                    sender.add((number, bytes(rng.choices([1, 240_000, 600_000], [20, 4, 1])[0])))
                for _ in range(rng.choice([0, 1, 30])):
                    await trio.lowlevel.checkpoint()
    for stream in streams:
        await stream.aclose()
    assert received == [*range(count)]
