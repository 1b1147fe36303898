"""Patroni's keys with their TTLs, on a store that has none.

Each server times how long a key has kept its revision, and then deletes exactly that revision. A
timer starts only after the write, so a key can expire late, but never early. Every write is a
compare-and-swap, because one that timed out may still arrive.
"""

from __future__ import annotations

import contextlib
import threading
import time
from collections.abc import Mapping
from typing import Final

from muster.client.blocking import Client
from muster.client.errors import Conflict
from muster_protocol.control.postgres import PatroniKeysResult, PatroniValue
from muster_protocol.errors import MusterError

REQUEST_TIMEOUT_S: Final = 1.5
"""Patroni needs the error before its own timeout, and then retries."""

WATCH_S: Final = 2.5
"""Longer than Patroni's loop, so that each renewal costs one listing."""

RETRY_INTERVAL_S: Final = 0.25

STEP_MAX_S: Final = 8.0
"""A longer gap between two listings is an outage, in which nobody could renew a key. A watch and an
election fit into this, so the death of the store's leader does not delay a failover."""


class Lifetimes:
    """The time that each key with a TTL has left."""

    def __init__(self) -> None:
        self.left_s: dict[tuple[str, int], float] = {}
        """By key and revision."""
        self._listed_at = 0.0

    def update(self, keys: Mapping[str, tuple[int, PatroniValue]], now: float) -> None:
        """`now`: a time after the listing has arrived."""
        step_s = min(now - self._listed_at, STEP_MAX_S)
        self._listed_at = now
        self.left_s = {
            (key, revision): self.left_s.get((key, revision), value.ttl + step_s) - step_s
            for key, (revision, value) in keys.items()
            if value.ttl
        }


class Keys:
    """The keys of one generation. Threads may share it. Errors: MusterError."""

    def __init__(self, client: Client, name: str, generation: str) -> None:
        self.newest = PatroniKeysResult(revision=0, keys={})
        self._client = client
        self._scope = {"name": name, "generation": generation}
        self._listed = threading.Condition()

    def read(self, *, after: int = 0, wait_s: float = 0.0) -> PatroniKeysResult:
        timeout_s = wait_s + REQUEST_TIMEOUT_S
        listing: PatroniKeysResult = self._client.call(
            "patroni.keys", timeout_s=timeout_s, after=after, wait_s=wait_s, **self._scope
        )
        with self._listed:
            self.newest = max(self.newest, listing, key=lambda each: each.revision)
            self._listed.notify_all()
        return listing

    def write(self, key: str, value: PatroniValue | None, *, expected: int) -> int:
        """Returns the new revision. None deletes the key."""
        fields = {"key": key, "value": value, "expected": expected, **self._scope}
        written = self._client.call("patroni.write", timeout_s=REQUEST_TIMEOUT_S, **fields)
        return int(written.revision)

    def wait_for_change(self, key: str, since: int, timeout_s: float) -> bool:
        """Whether a key was written at the revision `since` or later, or is gone."""

        def has_changed() -> bool:
            entry = self.newest.keys.get(key)
            return self.newest.revision >= since and (entry is None or entry[0] >= since)

        with self._listed:
            return self._listed.wait_for(has_changed, timeout_s)

    def expire(self, is_closed: threading.Event) -> None:
        """Follow the keys, and delete those that have expired."""
        lifetimes = Lifetimes()
        revision = 0
        while not is_closed.is_set():
            wait_s = max(0.0, min([WATCH_S, *lifetimes.left_s.values()])) if revision else 0.0
            try:
                listing = self.read(after=revision, wait_s=wait_s)
                revision = listing.revision
                lifetimes.update(listing.keys, time.monotonic())
                for (key, written), left_s in lifetimes.left_s.items():
                    if left_s <= 0:
                        with contextlib.suppress(Conflict):  # another server was faster
                            self.write(key, None, expected=written)
            except MusterError:  # Patroni logs the outage
                revision = 0
                is_closed.wait(RETRY_INTERVAL_S)
