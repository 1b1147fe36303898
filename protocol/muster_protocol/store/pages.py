"""Pages: the unit in which agents' data is stored, cached and sent to other voters.

A page has the entries of one range of keys. Once it is sealed, it never changes, and its *name* has
the hash of its bytes. So whoever has a name can verify the page, wherever it comes from, and no
late load can bring back older data. The name also has the page's totals, so that a range can be
measured and deleted without reading the pages inside it.
"""

from __future__ import annotations

import bisect
import hashlib
import struct
from collections.abc import Callable, Container, Iterable, Mapping, Sequence
from typing import Annotated, Final, NamedTuple

import msgspec

from muster_protocol.base.wire.framing import Decoder, encode
from muster_protocol.store.commands import KeyValue
from muster_protocol.store.divergence import FINGERPRINT_BYTES, MODULUS, sum_of_hashes
from muster_protocol.store.usage import ENTRIES, STATES

PAGED: Final = ("\0apart/", "\0before/", ENTRIES, STATES)
"""Keys with these prefixes are in pages. All others are *resident*: they stay in memory."""

INCOMPLETE: Final = "importing"
"""The `code` of an agent that has only a part of its data. Release 0.6.0 refuses to run it, too."""

LAST_BOUND: Final = "\1"
"""All paged keys come before this one."""

Span = tuple[str, str]
"""The keys from a first one up to, but without, another one."""

_DIGEST_BYTES: Final = 16
_NAME: Final = struct.Struct(f">{_DIGEST_BYTES}s{FINGERPRINT_BYTES}sII?")

PageName = Annotated[bytes, msgspec.Meta(min_length=_NAME.size, max_length=_NAME.size)]

ReadPages = Callable[[Sequence[PageName]], Mapping[PageName, bytes]]
"""Returns all of these pages, verified, and may block. Errors: StorageError."""

_ENTRIES: Final[Decoder[list[KeyValue]]] = Decoder(list[KeyValue])


class NotLoaded(Exception):
    """An operation needs pages that are not in memory. It has changed nothing, and can be repeated
    once the first of `names` is there. It probably needs the others, too."""

    def __init__(self, names: Sequence[PageName]) -> None:
        super().__init__(f"{len(names)} pages of agents' data are not in memory")
        self.names = names


class Totals(NamedTuple):
    """`hash_sum`: the page's part of the fingerprint. `size`: as the store's limit counts it.
    `has_plans`: whether one of its agents must wake by itself."""

    hash_sum: int
    keys: int
    size: int
    has_plans: bool


def seal(
    entries: Sequence[KeyValue], *, hash_sum: int, size: int, has_plans: bool
) -> tuple[PageName, bytes]:
    """The name and the bytes of a page with these sorted entries."""
    data = encode(entries)
    hashes = (hash_sum % MODULUS).to_bytes(FINGERPRINT_BYTES, "big")
    return _NAME.pack(_digest(data), hashes, len(entries), size, has_plans), data


def totals_of(name: PageName) -> Totals:
    """The totals that a name contains."""
    _, hashes, keys, size, plans = _NAME.unpack(name)
    return Totals(int.from_bytes(hashes, "big"), keys, size, plans)


def size_of_pages(names: Iterable[PageName]) -> int:
    """The size of these pages together. They take about a tenth more on a disk."""
    return sum(_NAME.unpack(name)[3] for name in names)


def spans_of(
    firsts: Sequence[str], names: Sequence[PageName], wanted: Container[PageName]
) -> list[Span]:
    """The keys of the wanted pages of a directory. Neighbours share one span."""
    spans: list[Span] = []
    for first, end, name in zip(firsts, [*firsts[1:], LAST_BOUND], names, strict=True):
        if name in wanted:
            is_next = bool(spans) and spans[-1][1] == first
            spans.append((spans.pop()[0] if is_next else first, end))
    return spans


def pages_in(
    firsts: Sequence[str], names: Sequence[PageName], spans: Iterable[Span]
) -> set[PageName]:
    """The names of those pages of a directory that may have keys of these spans."""
    found: set[PageName] = set()
    for first, end in spans:
        found.update(
            names[bisect.bisect_right(firsts, first) - 1 : bisect.bisect_left(firsts, end)]
        )
    return found - {b""}


def pages_within(
    firsts: Sequence[str], names: Sequence[PageName], spans: Iterable[Span]
) -> set[PageName]:
    """The names of those pages of a directory that have no keys outside of one of these spans."""
    bounds = [*firsts, LAST_BOUND]
    found: set[PageName] = set()
    for first, end in spans:
        found.update(names[bisect.bisect_left(bounds, first) : bisect.bisect(bounds, end) - 1])
    return found - {b""}


def entries_in(data: bytes) -> list[KeyValue]:
    """The sorted entries of an intact page."""
    return _ENTRIES.decode(data)


def intact(pages: Mapping[PageName, bytes]) -> dict[PageName, bytes]:
    """The pages whose bytes match their names."""
    return {name: data for name, data in pages.items() if name.startswith(_digest(data))}


def has_its_sum(name: PageName, data: bytes) -> bool:
    """Whether the entries of an intact page give the sum in its name. They do not if they were
    damaged in memory, before the page was sealed."""
    return sum_of_hashes(entries_in(data)) % MODULUS == totals_of(name).hash_sum


def _digest(data: bytes) -> bytes:
    return hashlib.sha256(data).digest()[:_DIGEST_BYTES]
