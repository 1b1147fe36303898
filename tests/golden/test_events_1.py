"""The exact bytes of events in format 1. The next version must be able to read what a daemon has
written. A difference here is a new format or a bug."""

from __future__ import annotations

from muster.health.events.records import encode_as_record, encode_header, event_of, read_event_file
from muster_protocol.health.events import Draft, Event

HEADER = bytes.fromhex("a650150f0000000381c4d5779201035a")
EVENT = bytes.fromhex(
    "a651c64a00000058b75f2ce7990107cb41d954fc40200000ad6d656d6265722e6661696c6564a5657272"
    "6f72a477656232af7765623220686173206661696c6564a66e6f2061636b82a46e6f6465a86262626262"
    "626262ab696e6361726e6174696f6e035a"
)


def an_event() -> Event:
    draft = Draft("member.failed", "web2 has failed", "error", "no ack", "web2",
                  {"node": "b" * 8, "incarnation": 3})  # fmt: skip
    return draft.numbered(7, 1_700_000_000.5)


def test_records_are_written_as_ever() -> None:
    assert encode_header(3).hex() == HEADER.hex()
    assert encode_as_record(an_event()).hex() == EVENT.hex()


def test_records_are_read_as_ever() -> None:
    file = read_event_file(HEADER + EVENT)
    assert (file.generation, file.damage) == (3, "")
    ((number, record),) = file.events
    assert number == 7
    assert event_of(record) == an_event()
