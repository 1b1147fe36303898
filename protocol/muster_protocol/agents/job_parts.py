"""The data of a large job, in entries of its own.

No log entry holds a megabyte. So a queue saves such data in *parts*, one with each event, and then
the job, which has a short text in place of its data. The caller gets the reply only with that last
save. Taking or failing the job does not write its parts again, and the event that finishes or drops
it deletes them. Parts without a job are left by a host that has died, and the next one deletes
them.

Rejected: durable blobs, because they would need rights and a lifetime of their own; and uploads by
the client, because agents, HTTP and an overridden `put` would each need the same.
"""

from __future__ import annotations

from collections.abc import Container
from itertools import count, takewhile
from typing import Final

from muster_protocol.agents.entries import Entries
from muster_protocol.base.wire.framing import Decoder, encode
from muster_protocol.limits import VALUE_BYTES_MAX

DATA_BYTES_MAX: Final = 1024 * 1024 + 4 * 1024
"""The data of a job: a document of 1 MiB, and some fields around it."""

PART_BYTES: Final = VALUE_BYTES_MAX - 8
"""With its encoding, a part fits one entry."""

_SEPARATOR: Final = "\t"
"""No id of a job has this character."""

_PARTS: Final[Decoder[bytes]] = Decoder(bytes)


def part_key(id_: str, number: int) -> str:
    return f"{id_}{_SEPARATOR}{number}"


def job_of_part(key: str) -> str:
    """The id of the job to which this entry belongs as a part; "" if it is a job itself."""
    return key.rpartition(_SEPARATOR)[0]


def part_keys(entries: Container[str], id_: str) -> list[str]:
    """The keys of a job's parts, in order. A small job has none."""
    if part_key(id_, 0) not in entries:
        return []
    return list(takewhile(entries.__contains__, (part_key(id_, number) for number in count())))


def split(data: bytes) -> list[bytes]:
    """The values of the entries that hold this data."""
    return [encode(data[start : start + PART_BYTES]) for start in range(0, len(data), PART_BYTES)]


def joined(entries: Entries, id_: str) -> bytes:
    """The data of a large job; b"" for a small one."""
    return b"".join([_PARTS.decode(entries[key]) for key in part_keys(entries, id_)])
