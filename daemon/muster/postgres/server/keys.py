"""Patroni's keys with their TTLs, on a store that has none.

Each server times how long a key has kept its revision, and then deletes exactly that revision. A
timer starts only after the write, so a key can expire late, but never early. Every write is a
compare-and-swap, because one that timed out may still arrive.

The key of a dead leader is the exception: see `succession`.
"""

from __future__ import annotations

import contextlib
import json
import socket
import threading
import time
from collections.abc import Callable, Mapping
from typing import Final
from urllib.parse import urlsplit

from muster.client.blocking import Client
from muster.client.errors import Conflict
from muster.postgres.server.place import log
from muster_protocol.control.postgres import PatroniKeysResult, PatroniValue
from muster_protocol.errors import LocalError, MusterError
from muster_protocol.programs.postgres.listing import Listing
from muster_protocol.programs.postgres.succession import early_expiry_s, wait_after_lease_s

REQUEST_TIMEOUT_S: Final = 1.5
"""Patroni needs the error before its own timeout, and then retries."""

WATCH_S: Final = 2.5
"""Longer than Patroni's loop, so that each renewal costs one listing."""

RETRY_INTERVAL_S: Final = 0.25

LEASE_POLL_INTERVAL_S: Final = 0.1
"""Once a renewal of the leader key is overdue, its successor looks so often at the lease."""

PROBE_TIMEOUT_S: Final = 0.3

STEP_MAX_S: Final = 8.0
"""A longer gap between two listings is an outage, in which nobody could renew a key. A watch and an
election fit into this, so the death of the store's leader does not delay a failover."""


Precondition = Callable[[int, PatroniValue | None], None]
"""Gets a key's revision and value, and raises `Unmet` if the write must not happen."""


class Unmet(Exception):
    """A key is not as its writer expects."""


def listing_of(result: PatroniKeysResult) -> Listing:
    return Listing({key: entry.value for key, (_, entry) in result.keys.items()})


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


class Leases:
    """When the lease of each host has ended, and which timeout it had."""

    def __init__(self) -> None:
        self._timeouts: dict[str, float] = {}
        self._ended_at: dict[str, float] = {}

    def update(self, timeouts: Mapping[str, float], now: float) -> None:
        """`timeouts`: of the leases that last."""
        self._timeouts |= timeouts
        ended = (host for host in (*self._timeouts, *self._ended_at) if host not in timeouts)
        self._ended_at = {host: self._ended_at.get(host, now) for host in ended}

    def end_of(self, host: str, now: float) -> tuple[float, float]:
        """A lease that this server has never seen may have been short, and have just ended."""
        return self._ended_at.setdefault(host, now), self._timeouts.get(host, 0.0)


class Keys:
    """The keys of one generation. Threads may share it. Errors: MusterError."""

    def __init__(self, client: Client, name: str, generation: str, *, node: str) -> None:
        self.node = node
        self.newest = PatroniKeysResult(revision=0, keys={})
        self._client = client
        self._scope = {"name": name, "generation": generation}
        self._listed = threading.Condition()
        self._sync_lock = threading.Lock()
        self._keeps_successor = False
        self._leases = Leases()

    @property
    def listing(self) -> Listing:
        """The values of the newest keys."""
        return listing_of(self.newest)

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

    def update(
        self, key: str, value: PatroniValue | None, require: Precondition | None = None
    ) -> int:
        """Write a key, and return its new revision. The newest listing is nearly always current, so
        the keys are read only if it does not fit. Errors: also Unmet."""

        def attempt(listing: PatroniKeysResult) -> int:
            revision, present = listing.keys.get(key, (0, None))
            if require is not None:
                require(revision, present)
            return self.write(key, value, expected=revision)

        with self._sync_lock if key == "sync" else contextlib.nullcontext():
            if key == "sync" and self._keeps_successor:
                raise LocalError("this server is stopping")
            with contextlib.suppress(Unmet, Conflict):
                return attempt(self.newest)
            return attempt(self.read())

    def keep_successor(self) -> bool:
        """Whether another server could be promoted. If so, this Patroni can no longer change that,
        and must stop. It would forget its standbys at the end of a crash recovery."""
        with self._sync_lock:
            self._keeps_successor = listing_of(self.read()).has_successor(self.node)
            return self._keeps_successor

    def forget_successor(self) -> None:
        """If this server leads, make its Patroni choose a synchronous standby again."""
        listing = self.read()
        if listing_of(listing).content("sync").get("leader") == self.node:
            alone = PatroniValue(json.dumps({"leader": self.node, "sync_standby": None}))
            self.write("sync", alone, expected=listing.keys["sync"][0])

    def give_up_lead(self) -> None:
        """Delete the leader key if it names this server, which must not serve any more."""
        revision, value = self.read().keys.get("leader", (0, None))
        if value is not None and value.value == self.node:
            self.write("leader", None, expected=revision)

    def wait_for_change(self, key: str, since: int, timeout_s: float) -> bool:
        """Whether the leader key was written at the revision `since` or later, or is gone.

        A server that cannot be promoted waits for the next leader. If its Patroni found none, it
        would sleep for a whole loop, while the new primary's commits wait for this very standby.
        """

        def has_changed() -> bool:
            listing = self.newest
            if (entry := listing.keys.get(key)) is not None:
                return entry[0] >= since
            hosts = listing_of(listing).promotable
            return listing.revision >= since and (not hosts or self.node.lower() in hosts)

        with self._listed:
            return self._listed.wait_for(has_changed, timeout_s)

    def expire(self, is_closed: threading.Event) -> None:
        """Follow the keys, and delete those that have expired."""
        lifetimes = Lifetimes()
        revision = 0
        wait_s = 0.0
        while not is_closed.is_set():
            try:
                listing = self.read(after=revision, wait_s=wait_s)
                revision = listing.revision
                lifetimes.update(listing.keys, time.monotonic())
                for (key, written), left_s in lifetimes.left_s.items():
                    if left_s <= 0:
                        with contextlib.suppress(Conflict):  # another server was faster
                            self.write(key, None, expected=written)
                early_s = self._expire_early(listing, lifetimes)
                wait_s = max(0.0, min([WATCH_S, early_s, *lifetimes.left_s.values()]))
            except MusterError:  # Patroni logs the outage
                revision = 0
                wait_s = 0.0
                is_closed.wait(RETRY_INTERVAL_S)

    def _expire_early(self, result: PatroniKeysResult, lifetimes: Lifetimes) -> float:
        """Delete the key of a dead leader. Returns the time until the next look at it."""
        listing = listing_of(result)
        now = time.monotonic()
        self._leases.update(result.leases or {}, now)
        if result.leases is None or (from_s := early_expiry_s(listing, self.node)) is None:
            return WATCH_S
        written, leader = result.keys["leader"]
        age_s = (leader.ttl or 0) - lifetimes.left_s.get(("leader", written), 0)
        if age_s < (overdue_s := listing.timing.loop_wait + 1):
            return overdue_s - age_s
        if leader.value in result.leases:
            return LEASE_POLL_INTERVAL_S
        ended_at, timeout_s = self._leases.end_of(leader.value, now)
        left_s = max(from_s - age_s, ended_at + wait_after_lease_s(listing, timeout_s) - now)
        if left_s > 0:
            return left_s
        key = f"members/{leader.value}"
        member = listing.content(key)
        if "conn_url" not in member or _takes_connections(member["conn_url"]):
            return WATCH_S
        # Patroni would ask that server for 2 s. It remembers the address of a deleted member.
        member.pop("api_url", None)
        revision, entry = result.keys[key]
        self.write(key, PatroniValue(json.dumps(member), entry.ttl), expected=revision)
        self.write("leader", None, expected=written)
        log(f"{leader.value} has no lease and takes no connection, so its leader key has ended")
        return 0.0


def _takes_connections(url: str) -> bool:
    parts = urlsplit(url)
    try:
        socket.create_connection((parts.hostname, parts.port or 0), PROBE_TIMEOUT_S).close()
    except OSError:
        return False
    return True
