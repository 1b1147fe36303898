"""A node starts with any content in its event files. It keeps the sound events, and goes on."""

from __future__ import annotations

import random

import pytest
import trio
from hypothesis import given, settings
from hypothesis import strategies as st

from muster.base.records import encode_record
from muster.base.world import TrioClock
from muster.health.events.event_store import EventStore
from muster.health.events.records import (
    EVENT_KIND,
    FILE_NAMES,
    encode_as_record,
    encode_header,
    read_event_file,
)
from muster_protocol.base.wire.framing import encode
from muster_protocol.errors import RemoteError
from muster_protocol.health.events import Draft, decode_event
from muster_simulator.machines.disk import SimDisk
from muster_simulator.world import SimOffload
from testkit.disk_world import disk_world

EVENTS = [Draft("a.b", f"event {n}", data={"n": n}).numbered(n, float(n)) for n in range(1, 6)]
VALID = encode_header(1) + b"".join(map(encode_as_record, EVENTS))

numbers = st.integers(-(2**63), 2**64 - 1) | st.floats()
plain = st.recursive(
    st.none() | st.booleans() | numbers | st.text(max_size=9),
    lambda inner: st.lists(inner, max_size=12) | st.dictionaries(st.text(max_size=5), inner),
    max_leaves=20,
)  # fmt: skip
hostile = st.one_of(
    st.binary(max_size=300),
    st.tuples(st.integers(0, len(VALID) - 1), st.integers(1, 255)).map(
        lambda hit: bytes(b ^ hit[1] if n == hit[0] else b for n, b in enumerate(VALID))
    ),
    st.integers(0, len(VALID)).map(lambda end: VALID[:end]),
    plain.map(lambda value: encode_header(1) + encode_record(EVENT_KIND, encode(value))),
    st.tuples(plain, plain).map(
        lambda pair: (
            encode_header(1)
            + encode_record(EVENT_KIND, encode([1, 7, pair[0], "a", "info", "", pair[1], "", {}]))
        )
    ),
)


@pytest.mark.slow
@settings(deadline=None)
@given(data=st.binary(max_size=200) | plain.map(encode))
def test_any_payload_is_an_event_or_none(data: bytes) -> None:
    try:
        event = decode_event(data)
    except RemoteError:
        return
    assert event is None or event.number >= 1


@pytest.mark.slow
@settings(deadline=None)
@given(first=hostile, second=hostile)
def test_any_files_are_taken_up_and_written_on(first: bytes, second: bytes) -> None:
    disk = SimDisk(random.Random(1))
    for name, data in zip(FILE_NAMES, (first, second), strict=True):
        handle = disk.mount().append(name)
        handle.write(data)
        handle.close()

    async def two_runs() -> None:
        for run in ("first", "second"):
            clock = TrioClock()
            offload = SimOffload(clock, durations_s=dict.fromkeys(("read", "events"), 0.0))
            event_store = EventStore(disk_world(disk.mount(), offload, clock=clock), lambda _: None)
            await event_store.open()
            event_store.record(Draft("test.happened", run))
            assert next(event_store.events()).words == run
            await event_store.flush()
            assert event_store.waiting == 0
        texts = [event.words for event in event_store.events()]
        assert texts[0] == "second"
        assert "first" in texts

    trio.run(two_runs)


@settings(deadline=None)
@given(data=hostile)
@pytest.mark.slow
def test_what_is_sound_in_a_file_is_found(data: bytes) -> None:
    file = read_event_file(data)
    assert file.valid_bytes <= file.size_bytes == len(data)
    assert all(number >= 1 for number, _ in file.events)
    if data == VALID:
        assert [number for number, _ in file.events] == [1, 2, 3, 4, 5]
