"""Blob servers encrypt their traffic, and end a transfer whose bytes were changed."""

import functools
import random
import socket

import pytest

from muster.blobs.peers import SealedChannel
from muster.client._blob_channel import ChannelBroken

KEY = bytes(range(32))
PIECE = b"the secret recipe " * 50


def on_the_wire():
    ours, theirs = socket.socketpair()
    with ours, theirs:
        channel = SealedChannel(ours, KEY, has_dialed=False)
        channel.send_bytes(PIECE)
        channel.send_bytes(PIECE)
        return bytearray(theirs.recv(10_000))


@pytest.fixture(params=[False, True], ids=["in pieces", "in place"])
def received(request):
    return functools.partial(receive, in_place=request.param)


def receive(wire, *, in_place, has_dialed=True):
    ours, theirs = socket.socketpair()
    with theirs:
        theirs.sendall(wire)
    with ours:
        channel = SealedChannel(ours, KEY, has_dialed=has_dialed)
        if in_place:
            channel.receive_into(content := memoryview(bytearray(2 * len(PIECE))))
            return bytes(content)
        return b"".join(map(bytes, channel.receive_bytes(2 * len(PIECE))))


def test_the_content_is_encrypted(received):
    assert b"secret" not in on_the_wire()
    assert received(on_the_wire()) == 2 * PIECE


def test_any_flipped_bit_ends_the_transfer(received):
    rng = random.Random(0)
    for index in range(0, len(on_the_wire()), 3):
        wire = on_the_wire()
        wire[index] ^= 1 << rng.randrange(8)
        with pytest.raises(ChannelBroken):
            received(wire)


def test_a_repeated_or_reflected_frame_ends_the_transfer(received):
    wire = on_the_wire()
    with pytest.raises(ChannelBroken, match="changed on the way"):
        received(2 * wire[: len(wire) // 2])
    with pytest.raises(ChannelBroken, match="changed on the way"):
        received(wire, has_dialed=False)
