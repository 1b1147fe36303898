"""A large value arrives as it would in plain MessagePack, however it travels."""

import random
from typing import Any

import msgpack
import msgspec
import numpy as np
import pytest
from numpy.typing import NDArray

from muster_protocol.agents import payloads, values
from muster_protocol.agents.arrays import IN_PLACE_BYTES_MIN
from muster_protocol.agents.payloads import DETACHED_BYTES_MIN, Payload
from muster_protocol.errors import RemoteError

LARGE = np.arange(300_000, dtype="float32")


def as_blob(payload):
    return memoryview(bytearray(b"".join(payload.blob_parts())))


def random_value(rng, depth=0):
    if depth < 2 and rng.random() < 0.7:
        items = [random_value(rng, depth + 1) for _ in range(rng.randrange(4))]
        return rng.choice([items, {str(number): item for number, item in enumerate(items)}])
    edge = np.frombuffer(rng.randbytes(DETACHED_BYTES_MIN + rng.randrange(-1, 2)), "uint8")
    arrays = [edge, LARGE, LARGE[::3], LARGE[:0], LARGE.reshape(3, -1).T, LARGE.astype(">f4")]
    return rng.choice([*arrays, *arrays, "tea", payloads._MARKER, payloads._MARKER_BYTES])


@pytest.mark.parametrize("seed", range(30))
def test_blobs_and_chunks_carry_the_plain_value(seed):
    value = random_value(random.Random(seed))
    plain = values.encoded(value, "it")
    payload = payloads.encoded(value, "it")
    assert len(payload) == len(plain)
    if isinstance(payload, Payload):
        assert Payload.of_blob(as_blob(payload)).decoded() == msgspec.msgpack.decode(plain)
        payload = bytes(payload.plain())
    assert msgpack.unpackb(payload) == msgpack.unpackb(plain)


def test_a_typed_array_uses_the_blob_in_place_and_an_untyped_one_has_bytes():
    sent = np.arange(IN_PLACE_BYTES_MIN // 8)
    blob = as_blob(payloads.encoded({"odd": LARGE.view("uint8")[1:], "x": sent}, "it"))
    kind = dict[str, NDArray]
    small, array = values.convert(Payload.of_blob(blob).decoded(kind), kind).values()
    assert small.flags.owndata
    assert np.array_equal(array, sent)
    assert np.shares_memory(array, np.frombuffer(blob, "uint8"))
    assert (array.flags.writeable, array.flags.aligned) == (True, True)
    assert type(Payload.of_blob(blob).decoded(dict[str, Any])["x"]["data"]) is bytes


def test_a_later_change_of_the_array_does_not_reach_the_payload():
    array = LARGE.copy()
    payload = payloads.encoded(array, "it")
    array[:] = 0
    assert payload.decoded()["data"] == LARGE.tobytes()


@pytest.mark.parametrize("blob", [b"x", b"\xff" * 64, bytes(8), b"\1" + bytes(99)])
def test_a_malformed_blob_is_refused(blob):
    with pytest.raises(RemoteError):
        Payload.of_blob(memoryview(blob)).decoded()
