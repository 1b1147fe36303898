"""Finds the members that do not accept this node's TCP connections.

Gossip cannot detect this: it uses UDP, and so a host whose firewall drops incoming TCP looks alive.
So each failed connect to a member is recorded, and retried until it works or the member is gone.
Only the kernel's reply counts here. A host that is too busy for its TLS handshakes is reachable.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from typing import TYPE_CHECKING, Final

import msgspec
import trio

from muster_protocol.types import Address, NodeId

if TYPE_CHECKING:
    from muster.base.endpoints import ByteStream, Network
    from muster.base.world import Clock

RETRY_INTERVAL_S: Final = 2.0
"""The interval between two connects to a member that accepts none. Each costs a few packets."""


class _Failure(msgspec.Struct):
    since: float
    address: Address


class Reachability(msgspec.Struct, eq=False, kw_only=True):
    """`probe` dials a member directly, with `connect`, and raises nothing. `members`: the others
    that gossip knows to be alive. `is_connected`: whether a stream to a node is open."""

    network: Network
    clock: Clock
    probe: Callable[[NodeId, Address], Awaitable[None]]
    members: Callable[[], Mapping[NodeId, Address]]
    is_connected: Callable[[NodeId], bool]
    _failures: dict[NodeId, _Failure] = {}
    _failed: trio.lowlevel.ParkingLot = msgspec.field(default_factory=trio.lowlevel.ParkingLot)

    def unreached_for(self) -> dict[NodeId, float]:
        """For each member that accepts no connections, for how many seconds it has not."""
        now = self.clock.now()
        return {peer: now - failure.since for peer, failure in self._failures.items()}

    async def wait_for_failure(self) -> None:
        """Return as soon as some member is unreached."""
        while not self._failures:
            await self._failed.park()

    async def connect(self, peer: NodeId | None, to: Address, within_s: float) -> ByteStream:
        """Connect to `peer`, or to an unknown node. Errors: OSError."""
        try:
            with self.clock.move_on_after(within_s):
                stream = await self.network.dial(to)
                if peer is not None:
                    self._failures.pop(peer, None)
                return stream
            raise TimeoutError(f"no connection to {to} within {within_s:.0f} s")
        except OSError:
            if peer is not None and self._is_present(peer):
                failure = self._failures.setdefault(peer, _Failure(self.clock.now(), to))
                failure.address = to
                self._failed.unpark_all()
            raise

    async def run(self) -> None:
        """Retry the connects that have failed, until cancelled."""
        retrying: dict[NodeId, None] = {}
        async with trio.open_nursery() as nursery:
            while True:
                for peer in self._failures:
                    if peer not in retrying:
                        retrying[peer] = None
                        nursery.start_soon(self._retry, peer, retrying)
                await self._failed.park()

    def _is_present(self, peer: NodeId) -> bool:
        """A firewall may drop UDP, too. Then only the streams that the peer opens show it alive."""
        return peer in self.members() or self.is_connected(peer)

    async def _retry(self, peer: NodeId, retrying: dict[NodeId, None]) -> None:
        while peer in self._failures and self._is_present(peer):
            await self.probe(peer, self.members().get(peer, self._failures[peer].address))
            await self.clock.sleep(RETRY_INTERVAL_S)
        self._failures.pop(peer, None)
        del retrying[peer]
