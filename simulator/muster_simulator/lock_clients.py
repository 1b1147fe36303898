"""Clients that share locks in a simulated cluster.

Each one runs beside a daemon and uses its control methods. It opens a lease, renews it, and takes
locks with it, one after the other. Now and then it hangs while it has a lock, until its lease is
over. Then it begins again with another lease.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Final, TypeVar

import trio

from muster.control.requests import Caller
from muster.store.handlers.transactions import LockHandlers
from muster_protocol.control import store as p
from muster_protocol.errors import OutcomeUnknown, Refused
from muster_protocol.store.leases import EXPIRY_TIMEOUT_S
from muster_simulator.checkers.store_rules import HeldLease, LockHolders
from muster_simulator.cluster import ProcessGone, SimCluster, SimNode
from muster_simulator.workload import ME, Control

if TYPE_CHECKING:
    import random

P = TypeVar("P")
T = TypeVar("T")

LOCKS: Final = {"one": 1, "two": 2}
"""The locks, each with the number of its places."""

RENEW_INTERVAL_S: Final = 2.0
REPLY_TIMEOUT_S: Final = 5.0
"""After this time without a reply, a client retries."""

RETRY_INTERVAL_S: Final = 0.2
HOLD_S: Final = 2.0
"""The mean time for which a client holds a lock."""

LOCK_TIMEOUTS_S: Final = (1.0, 8.0)
"""How long clients wait for a lock. Nobody waits for ever, because two clients may each have the
lock that the other one wants: they could not release it."""

HANG_PROBABILITY: Final = 0.1
END_PROBABILITY: Final = 0.1
"""The probabilities that a client hangs, or ends its lease, while it has a lock."""

FINAL_REFUSALS: Final = ("not-found", "timed-out")
"""The refusals after which a client does not retry: its lease has ended, or others have the
lock."""


class LockClients:
    """All clients of one run."""

    def __init__(
        self, cluster: SimCluster, control: Control, rng: random.Random, *, count: int
    ) -> None:
        self.holders = LockHolders()
        self._clients = [
            _LockClient(f"l{number}", cluster, control, rng, self.holders)
            for number in range(count)
        ]

    async def run(self) -> None:
        """Take locks until cancelled. Errors: Violated."""
        async with trio.open_nursery() as nursery:
            for client in self._clients:
                nursery.start_soon(client.run)

    def progress_check(self) -> Callable[[], bool]:
        """Returns a function that tells whether each lock has had a new holder since this call."""
        taken = self.holders.taken
        before = {lock: taken.get(lock, 0) for lock in LOCKS}
        return lambda: not self._clients or all(taken.get(k, 0) > n for k, n in before.items())


class _LockClient:
    def __init__(
        self,
        name: str,
        cluster: SimCluster,
        control: Control,
        rng: random.Random,
        holders: LockHolders,
    ) -> None:
        self._name = name
        self._cluster = cluster
        self._control = control
        self._sim: SimNode = rng.choice(cluster.nodes)
        self._rng = rng
        self._holders = holders

    async def run(self) -> None:
        while True:
            await trio.sleep(self._rng.uniform(RETRY_INTERVAL_S, 1.0))
            lease = HeldLease(self._rng.randbytes(16).hex(), self._sim.host.clock.now)
            if not await self._call(LockHandlers.leases_open, p.LeaseParams(lease=lease.id)):
                continue
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._renew, lease)
                await self._use(lease)
                nursery.cancel_scope.cancel()
            if lease.lasts():
                await trio.sleep(
                    EXPIRY_TIMEOUT_S
                )  # it hangs, and believes for a while that it has a lock

    async def _renew(self, lease: HeldLease) -> None:
        while lease.lasts():
            await trio.sleep(RENEW_INTERVAL_S)
            sent_at = lease.now()
            try:
                if await self._call(LockHandlers.leases_renew, p.LeaseParams(lease=lease.id)):
                    lease.sent_at = sent_at
            except Refused:
                lease.ended(self._name)

    async def _use(self, lease: HeldLease) -> None:
        """Take locks, until the lease is over or the client hangs."""
        while lease.lasts():
            lock = self._rng.choice(list(LOCKS))
            if not await self._take(lease, lock):
                continue
            await trio.sleep(self._rng.expovariate(1 / HOLD_S))
            end = self._rng.random()
            if end < HANG_PROBABILITY:
                return
            if end < HANG_PROBABILITY + END_PROBABILITY:
                lease.is_over = True
                await self._call(LockHandlers.leases_end, p.LeaseParams(lease=lease.id))
                return
            lease.token = 0
            await self._call(LockHandlers.locks_give, p.GiveParams(lease=lease.id, name=lock))

    async def _take(self, lease: HeldLease, lock: str) -> bool:
        """Wait for a lock. Without a reply, the claim may be there, so the client repeats it."""
        places = LOCKS[lock]
        within_s = self._rng.choice(LOCK_TIMEOUTS_S)
        params = p.TakeParams(lease=lease.id, name=lock, places=places, within_s=within_s)
        taken: p.LockResult | None = None
        while lease.lasts() and taken is None:
            try:
                taken = await self._call(LockHandlers.locks_take, params)
            except Refused:
                return False  # it has waited long enough, or the lease has ended
        if taken is None or not lease.lasts():
            return False
        lease.token = taken.token
        self._holders.takes(lock, self._name, taken.token, places=places, holds=lease.has)
        return True

    async def _call(
        self, method: Callable[[LockHandlers, P, Caller], Awaitable[T]], params: P
    ) -> T | None:
        """Ask the daemon of this host. None if the client must retry. Errors: Refused, for the
        reasons in `FINAL_REFUSALS`."""

        async def work() -> T:
            return await method(self._control.of(self._sim).locks, params, ME)

        with trio.move_on_after(REPLY_TIMEOUT_S):
            try:
                return await self._cluster.call(self._sim, work)
            except (ProcessGone, OutcomeUnknown):
                pass
            except Refused as refused:
                if refused.reason in FINAL_REFUSALS:
                    raise
            await trio.sleep(RETRY_INTERVAL_S)
        return None
