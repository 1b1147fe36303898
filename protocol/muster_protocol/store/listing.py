"""Lists keys of a local replica of the store."""

from __future__ import annotations

from collections.abc import Callable, Iterator

from muster_protocol.store.commands import Done, KeyValue, List, Operation, StoreResult


def items(read: Callable[[Operation], StoreResult], prefix: str) -> Iterator[KeyValue]:
    """All entries whose keys begin with `prefix`."""
    after = ""
    more = True
    while more:
        page = read(List(prefix, after))
        assert isinstance(page, Done), "a listing always succeeds"
        yield from page.entries
        more = page.more
        after = page.entries[-1].key if page.entries else ""
