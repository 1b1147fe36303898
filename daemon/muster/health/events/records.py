"""The format of the event files, and of events in answers.

**A file** has a header and events, each a record with a checksum.

Two files are used in rotation. Each begins with a header record, which holds the format's version
and the file's generation. The generation grows with every rotation and marks the newer file. Then
come the events (`muster_protocol.health.events`), each with the version too. `base.records` defines
the frame.

If a file ends inside a record, the process or host ended during a write, and the end is cut off.
A file is damaged if valid records follow an invalid one, or if its beginning is not ours. It is
renamed to `*.damaged`, and its valid records are written to a new file. Nothing depends on this
data, so damage is never an error.
"""

from __future__ import annotations

from typing import Final

import msgspec

from muster.base.records import (
    RECORD_OVERHEAD,
    encode_record,
    record_at,
    record_opening,
    valid_records,
)
from muster_protocol.base.wire.framing import Decoder, encode
from muster_protocol.control.methods import EventItem
from muster_protocol.errors import RemoteError
from muster_protocol.health.events import VERSION, Event, decode_event, encode_event

FILE_NAMES: Final = ("events.0", "events.1")

HEADER_KIND: Final = 0x50
EVENT_KIND: Final = 0x51

_HEADER: Decoder[tuple[int, int]] = Decoder(tuple[int, int])


class EventFile(msgspec.Struct, frozen=True):
    """The content of one file. `events`: numbers and encoded records, oldest first. `valid_bytes`:
    the size of the part before the first invalid place. `damage`: why the file must be set aside,
    or ""."""

    generation: int
    events: tuple[tuple[int, bytes], ...]
    size_bytes: int
    valid_bytes: int
    damage: str = ""


def encode_header(generation: int) -> bytes:
    """The first record of a file."""
    return encode_record(HEADER_KIND, encode((VERSION, generation)))


def encode_as_record(event: Event) -> bytes:
    """An event as a record."""
    return encode_record(EVENT_KIND, encode_event(event))


def event_of(record: bytes) -> Event | None:
    """The event in a record of `EventFile.events`, or None for one of another version."""
    decoded = record_at(record, 0)
    assert decoded is not None, "only valid records are cached"
    return decode_event(decoded[1])


def read_event_file(data: bytes) -> EventFile:
    """Read all valid events of a file. Never fails."""
    records, sound_bytes = valid_records(data)
    generation = _generation(records[0]) if records else None
    events = _events(data[:sound_bytes], 0)
    if data and generation is None:
        reason = "it does not begin as a file of events of this version does"
        return EventFile(0, _events(data, 0), len(data), 0, reason)
    if sound_bytes < len(data):
        # Without valid events behind it, the invalid part is only an unfinished write.
        behind = _events(data, sound_bytes)
        if behind:
            reason = f"the record at byte {sound_bytes} is damaged"
            return EventFile(generation or 0, (*events, *behind), len(data), sound_bytes, reason)
    return EventFile(generation or 0, events, len(data), sound_bytes)


def _generation(record: tuple[int, bytes]) -> int | None:
    kind, payload = record
    if kind != HEADER_KIND:
        return None
    try:
        version, generation = _HEADER.decode(payload)
    except RemoteError:
        return None
    return generation if version == VERSION and generation > 0 else None


def _events(data: bytes, offset: int) -> tuple[tuple[int, bytes], ...]:
    """All valid events from `offset` on, also behind invalid data."""
    events: list[tuple[int, bytes]] = []
    opening = record_opening(EVENT_KIND)
    while (offset := data.find(opening, offset)) >= 0:
        record = record_at(data, offset)
        event = _event(record[1]) if record is not None else None
        if record is None or event is None:
            offset += 1
            continue
        end = offset + len(record[1]) + RECORD_OVERHEAD
        events.append((event.number, data[offset:end]))
        offset = end
    return tuple(events)


def _event(payload: bytes) -> Event | None:
    try:
        return decode_event(payload)
    except RemoteError:
        return None


def item_of(event: Event, *, missed: int = 0) -> EventItem:
    """`missed`: this many events before it are no longer stored."""
    fields = msgspec.structs.asdict(event)
    del fields["version"]
    return EventItem(type=fields.pop("kind"), missed=missed, **fields)
