"""This node's copies of the keys that say who may do what.

A copy is *confirmed* by a linearizable read. That happens at each login. Logins that come together
share a read, so a flood of them costs the leader at most one read in `READ_INTERVAL_S` for each
key. While a connection depends on a copy, it is confirmed or *refreshed* once a second. Without a
quorum, the copy stays as it is, or comes from this node's replica of the store.
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Callable
from typing import Final, Generic, TypeVar

import trio

from muster.store.access import StoreAccess
from muster_protocol.errors import MusterError
from muster_protocol.store.commands import Command, Done, Get, List, StoreResult

READ_INTERVAL_S: Final = 0.02

READ_TIMEOUT_S: Final = 1.5
"""A login waits so long for a quorum: one election. It waits as long again for the log's replay."""

REPLICA_AGE_S_MAX: Final = 1.0
"""A replica that had every commit so long ago still serves to refresh a copy."""

T = TypeVar("T")


class StoredKey(Generic[T]):
    """The copy of one key, or of the keys of one listing."""

    def __init__(self, node: StoreAccess, read: Get | List, decode: Callable[[bytes], T]) -> None:
        """`decode` may raise a MusterError."""
        self.values: list[T] = []
        self.is_known = False
        self.confirmed_at = -math.inf
        """The copy has every change that was committed before this time."""
        self.used_at = -math.inf
        """When a connection last depended on it."""
        self._node = node
        self._clock = node.clock
        self._operation = read
        self._decode = decode
        self._stored: list[bytes] = []
        self._revision = -1
        self._lock = trio.Lock()
        self._attempts = 0
        self._finished = 0
        """The number of the newest attempt that was not cancelled."""
        self._attempted_at = -math.inf

    @property
    def value(self) -> T | None:
        """None if the key does not exist, or cannot be decoded."""
        return self.values[0] if self.values else None

    async def confirm(self) -> None:
        """Read the key, unless another task begins to read it after this call."""
        attempts = self._attempts
        async with self._lock:
            if self._finished > attempts:
                return
            await self._clock.sleep_until(self._attempted_at + READ_INTERVAL_S)
            self._attempts += 1
            self._attempted_at = self._clock.now()
            await self._read()
            self._finished = self._attempts

    async def refresh(self) -> None:
        """Read the key from this node's replica if that is current, and otherwise `confirm` it.
        Each program has three keys on each host, so this spares the leader many reads."""
        async with self._lock:  # or a login's earlier read could undo this one
            if await self._read_replica():
                return
        await self.confirm()

    async def _read_replica(self) -> bool:
        """Whether the replica is current."""
        local = None
        if (store := self._node.store()) is not None:
            with contextlib.suppress(MusterError):  # it has no usable replica
                local = await store.read_causal(self._operation, max(self._revision, 0))
        if local is None or local[1] > REPLICA_AGE_S_MAX:
            return False
        if local[0].revision > self._revision:
            self._take(local[0])
        return True

    async def _read(self) -> None:
        store = self._node.store()
        if store is None:
            return
        began = self._clock.now()
        session = self._node.entropy.token_bytes(16).hex()
        command = Command(session, 0, store.revision(), self._clock.wall(), self._operation)
        try:
            self._take(await store.submit(command, is_first=True, deadline=began + READ_TIMEOUT_S))
            self.confirmed_at = began
        except MusterError:
            deadline = began + 2 * READ_TIMEOUT_S
            with contextlib.suppress(MusterError):  # it has no usable replica: the copy stays
                result, _ = await store.read_stale(command.operation, replay_deadline=deadline)
                if result.revision > self._revision:
                    self._take(result)

    def _take(self, result: StoreResult) -> None:
        entries = (result.entry, *result.entries) if isinstance(result, Done) else ()
        stored = [entry.value for entry in entries if entry is not None]
        self.is_known = True
        self._revision = result.revision
        if stored != self._stored or not self.values:
            self._stored = stored
            try:
                self.values = [self._decode(each) for each in stored]
            except MusterError:  # a damaged record grants nothing
                self.values = []
