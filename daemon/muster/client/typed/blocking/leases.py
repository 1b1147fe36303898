# Generated from leases.py: edit that, and run `make update-client`.
"""Leases and locks: `cluster.lock(name)`, `cluster.lease()`."""

from __future__ import annotations

from collections.abc import Generator
from contextlib import AbstractContextManager
from typing import TYPE_CHECKING, Protocol

import msgspec

from muster.client._blocks import contextmanager
from muster.client._lease_clock import Holding, now, who
from muster.client.errors import LeaseLost, NotFound, TimedOut
from muster.client.typed.blocking.store import RETRY_INTERVAL_S, TRANSIENT
from muster.client.typed.blocking.transport import Transport
from muster_protocol.control.store import KvTransactedResult, LockResult
from muster_protocol.store.commands import Condition
from muster_protocol.store.leases import (
    EXPIRY_TIMEOUT_S,
    EXTENDED_EXPIRY_S,
    claim_key,
    is_live,
    places_warning,
)

if TYPE_CHECKING:
    from muster.client._renewal import Renewal

POLL_INTERVAL_S = 0.05
"""How often a task checks whether another one has released a lock."""

MARGIN_S = 2.0
"""How much longer the client waits than the daemon, whose reply says more than a timeout."""


def deadline(timeout_s: float | None) -> float:
    """When to stop waiting. None: never, but the protocol needs a number."""
    return now() + (1e9 if timeout_s is None else timeout_s)


class Lock(msgspec.Struct, frozen=True):
    """A lock that this program holds, as `cluster.lock(...)` yields it.

    - `token`: a fencing token, higher than that of every earlier holder. Send it to other services,
      which should reject a lower one than they have seen.
    - `held`: a `Condition` for `kv.transact` that fails once the lock is lost.
    - `holding`: the deadlines of the lease, in seconds of `CLOCK_BOOTTIME`.

    A paused process can wake up and believe that it still holds the lock. Only `token` and `held`
    protect against that.
    """

    name: str
    token: int
    held: Condition
    holding: Holding


class LeaseClient(Transport, Protocol):
    """The methods of a client that a lease uses."""

    def lock(
        self, name: str, *, places: int, value: str, timeout_s: float | None
    ) -> AbstractContextManager[Lock]: ...


class Lease:
    """A lease, as `cluster.lease()` yields it. Its keys and locks last until the block ends, or
    until this process can no longer renew it."""

    def __init__(self, client: LeaseClient, renewal: Renewal) -> None:
        self._client = client
        self._renewal = renewal
        self.id = renewal.holding.lease
        self.held = is_live(self.id)
        """A condition for `kv.transact`, which fails once the lease has ended."""
        self._claims: dict[object, str] = {}
        """The locks that blocks have requested, in this order. The cluster knows only the lease,
        so it would give a lock to all of them at once."""

    def put(self, key: str, value: bytes) -> int:
        """Set an ephemeral key, and return its revision. The key is deleted when the lease ends,
        unless somebody else has changed it since.

        Errors: LeaseLost if the lease has ended.
        """
        try:
            result: KvTransactedResult = self._client._change(
                "leases.put", lease=self.id, key=key, value=value
            )
        except NotFound as error:
            raise LeaseLost from error
        return result.revision

    @contextmanager
    def lock(
        self, name: str, *, places: int = 1, value: str = "", timeout_s: float | None = None
    ) -> Generator[Lock]:
        """Take the lock `name` under this lease, and hold it for the block. The arguments are those
        of `cluster.lock`.

        Tasks or threads that share the lease hold a lock one at a time, even if it has more
        `places`. A forked child takes the lock under a lease of its own.

        Errors: TimedOut if the lock was not free in time; LeaseLost if the lease has ended.
        """
        if self._renewal.is_inherited:  # the cluster could not tell it from its parent
            own = self._client.lock(name, places=places, value=value, timeout_s=timeout_s)
            with own as lock:
                yield lock
            return
        until = deadline(timeout_s)
        claim = object()
        self._claims[claim] = name
        try:
            while self._first_claim(name) is not claim:
                if now() >= until:
                    raise TimedOut(f"another task of this program has the lock {name}")
                self._client._pause(POLL_INTERVAL_S)
            try:
                yield self._acquire(name, places, value, until)
            finally:
                if self._renewal.is_held and not self._renewal.is_inherited:
                    # If nobody answers for so long, the lease expires, and the lock with it.
                    is_extended = self._renewal.extension.is_in_use
                    limit_s = EXTENDED_EXPIRY_S if is_extended else EXPIRY_TIMEOUT_S
                    self._client._tidy(
                        "locks.give", timeout_s=limit_s, lease=self.id, name=name
                    )
        finally:
            del self._claims[claim]

    def _first_claim(self, name: str) -> object:
        claims = list(self._claims.items())  # other threads may change them
        return next(claim for claim, lock in claims if lock == name)

    def _acquire(self, name: str, places: int, value: str, until: float) -> Lock:
        """Acquire a lock, and hold it until the lease ends. Waits also while the daemon
        restarts."""
        while True:
            left_s = max(0.0, until - now())
            try:
                taken: LockResult = self._client.call(
                    "locks.take",
                    lease=self.id,
                    name=name,
                    places=places,
                    who=who(),
                    value=value,
                    within_s=left_s,
                    timeout_s=left_s + MARGIN_S,
                )
            except NotFound as error:
                raise LeaseLost from error
            except TRANSIENT:
                if now() >= until:
                    raise
            else:
                if not self._renewal.is_held:  # nobody renews it, so the lock would soon pass on
                    raise LeaseLost
                if taken.other_places:
                    import logging  # commands start faster without it

                    warning = places_warning(name, places, taken.other_places)
                    logging.getLogger("muster").warning("%s", warning)
                held = Condition(claim_key(name, self.id), "created", "=", taken.token)
                return Lock(name, taken.token, held, self._renewal.holding)
            self._client._pause(RETRY_INTERVAL_S)
