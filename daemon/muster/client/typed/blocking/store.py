# Generated from store.py: edit that, and run `make update-client`.
"""The keys of the cluster: `cluster.kv`."""

from __future__ import annotations

import collections
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, Final

import msgspec

from muster.client.errors import ChangesForgotten, NotFound, NotQuorate, TimedOut, Unreachable
from muster_protocol.control.store import (
    KeyChange,
    KeyRow,
    KvDeletedResult,
    KvListResult,
    KvResult,
    KvTransactedResult,
    KvWatchItem,
)
from muster_protocol.errors import MusterError, UsageError
from muster_protocol.limits import LIST_KEYS_MAX
from muster_protocol.store.commands import Condition, Delete, Put

if TYPE_CHECKING:
    from muster.client.typed.blocking.transport import Transport

TRANSIENT: Final = (Unreachable, NotQuorate, TimedOut)
"""Errors after which a watch, or the wait for a lock, is retried."""

RETRY_INTERVAL_S: Final = 0.5
"""The delay before that retry."""


class Kv:
    """`cluster.kv`: the replicated, linearizable key-value store. It needs a quorum.

    Keys are strings of up to 1,024 bytes, and values are bytes, up to 256 KiB. Each change gets a
    *revision* that is higher than all earlier ones in the store.

        entry = cluster.kv.put("colour", b"blue")
        cluster.kv.put("colour", b"red", expected=entry.revision)
    """

    def __init__(self, client: Transport) -> None:
        self._client = client

    @property
    def seen(self) -> int:
        """The newest revision that this client has seen. Reads with `local=True` are never older.

        Send it along with a message to another program, and assign it there: its local reads then
        show your changes too. Assigning a lower number changes nothing.
        """
        return self._client._seen.revision

    @seen.setter
    def seen(self, revision: int) -> None:
        if not 0 <= revision <= 2**62:  # it may come from an untrusted request
            raise UsageError(f"{revision} is no revision")
        self._client._seen.heard(revision)

    def get(self, key: str, *, local: bool = False, stale: bool = False) -> KeyRow | None:
        """Return the key's `KeyRow`, with `value` and `revision`, or None if it does not exist.

        By default, the read sees every change that was completed before it.

        - `local`: read this host's replica, which is faster. The result is never older than what
          this client has `seen`.
        - `stale`: read this host's replica as it is. This works without a quorum, but may be old.
        """
        seen = self.seen if local else None
        try:
            result: KvResult = self._client.call("kv.get", key=key, stale=stale, seen=seen)
        except NotFound:
            return None
        return result.entry

    def put(self, key: str, value: bytes, *, expected: int | None = None) -> KeyRow:
        """Set a key, and return its new `KeyRow` once a majority of the voters has it on disk.

        With `expected`, this is a compare-and-set: the key must still have this revision, or, with
        0, must not exist.

        Errors: Conflict if `expected` does not match; OutcomeUnknown if the put may still take
        effect.
        """
        result: KvResult = self._client._change(
            "kv.put", key=key, value=value, expected=expected
        )
        assert result.entry is not None
        return result.entry

    def delete(self, key: str, *, expected: int | None = None) -> bool:
        """Delete a key. Returns False if it did not exist. With `expected`, it must still have this
        revision.

        Errors: Conflict if `expected` does not match.
        """
        try:
            self._client._change("kv.delete", key=key, expected=expected)
        except NotFound:
            return False
        return True

    def delete_prefix(self, prefix: str) -> int:
        """Delete all keys that start with `prefix`, and return their number. This works in batches
        of 1,000, so it is not atomic."""
        keys = 0
        while True:
            result: KvDeletedResult = self._client._change("kv.delete-prefix", prefix=prefix)
            keys += result.keys
            if not result.more:
                return keys

    def list(
        self, prefix: str = "", *, local: bool = False, stale: bool = False
    ) -> KvListResult:
        """List the keys that start with `prefix`. The result has `entries`, sorted by key, and a
        `revision`. `watch` after that revision, and you miss no change.

        `local` and `stale` work as in `get`. A long list is read in pages, and so is not a
        snapshot.
        """
        merged: KvListResult | None = None
        after = ""
        while True:
            page: KvListResult = self._client.call(
                "kv.list",
                prefix=prefix,
                after=after,
                limit=LIST_KEYS_MAX,
                stale=stale,
                seen=self.seen if local else None,
            )
            if merged is None:
                merged = page
            else:
                merged = msgspec.structs.replace(merged, entries=merged.entries + page.entries)
            if not page.more:
                return msgspec.structs.replace(merged, more=False)
            after = page.entries[-1].key

    def watch(self, prefix: str, *, after: int | None = None) -> Watch:
        """Iterate over the changes of keys that start with `prefix`, until you leave the loop. Each
        `KeyChange` comes once and in order, even across a daemon restart or a temporary loss of
        quorum.

        `after` is the revision after which to start; None means the start of the loop.

            known = cluster.kv.list("shop/")
            for change in cluster.kv.watch("shop/", after=known.revision):
                print(change.key, change.entry)

        Errors: ChangesForgotten if the store's history no longer reaches back far enough.
        """
        return Watch(self._client, prefix, after)

    def transact(
        self,
        conditions: Sequence[Condition] = (),
        then: Sequence[Put | Delete] = (),
        otherwise: Sequence[Put | Delete] = (),
    ) -> KvTransactedResult:
        """Atomically apply the changes in `then` if all `conditions` hold, and else those in
        `otherwise`. The result's `succeeded` says which; a false condition raises no error.

            sale = cluster.kv.transact(
                [muster.Condition("shop/stock", "value", "=", b"1")],
                then=[muster.Put("shop/stock", b"0"), muster.Delete("shop/offer")],
            )

        A transaction may have 128 conditions, 128 changes in each branch, and 512 KiB of values.
        """
        return self._client._change(
            "kv.transact",
            conditions=tuple(conditions),
            then=tuple(then),
            otherwise=tuple(otherwise),
        )


class Watch:
    """The iterator that `watch` returns. After a lost connection, it resumes from the last revision
    that it has seen, so it gives every change once."""

    def __init__(self, client: Transport, prefix: str, after: int | None) -> None:
        self._client = client
        self._prefix = prefix
        self._after = after
        self._has_begun = False
        self._items: Iterator[KvWatchItem] | None = None
        self._changes: collections.deque[KeyChange] = collections.deque()

    def __iter__(self) -> Watch:
        return self

    def __next__(self) -> KeyChange:
        while not self._changes:
            try:
                if self._items is None:
                    self._items = self._client._items(
                        "kv.watch", prefix=self._prefix, after=self._after
                    )
                item = next(self._items)
            except StopIteration:  # an interrupt has ended the blocking client's generator
                self._items = None
                continue
            except MusterError as error:
                self._items = None
                if not (self._has_begun and isinstance(error, TRANSIENT)):
                    raise
                self._client._pause(RETRY_INTERVAL_S)
                continue
            self._client._seen.heard(item.revision)
            if item.forgotten:
                raise ChangesForgotten(item.revision)
            self._has_begun = True
            self._after = item.revision
            self._changes.extend(item.changes)
        return self._changes.popleft()
