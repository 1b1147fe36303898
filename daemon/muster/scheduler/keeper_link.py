"""Looks after the keeper of this host, and carries the leader's queries to all keepers.

The keeper gets its identity and keys through a file, which outlasts this daemon. The daemon asks it
every few seconds whether it runs, and announces its port to the members.

A query goes to a keeper directly, and also through the daemon of that host. The first way works
if that daemon is dead. The second one works if a firewall closes the keeper's port, which must not
prevent a failover.
"""

from __future__ import annotations

import contextlib
import functools
import math
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

import trio

from muster.base.notices import RateLimitedNotices
from muster.base.polling import until_poll
from muster_protocol.base import features
from muster_protocol.base.wire.framing import encode
from muster_protocol.base.wire.keepers import (
    CensusQuery,
    KeeperQuery,
    KeeperReport,
    KeeperSettings,
    RelayedMessage,
    signed,
    verified,
)
from muster_protocol.base.wire.membership import NOBODY
from muster_protocol.effects import Notify
from muster_protocol.errors import LocalError, RemoteError
from muster_protocol.limits import SECRETS_MAX
from muster_protocol.programs.terms import KeeperAddress
from muster_protocol.types import Address, NodeId, Severity

if TYPE_CHECKING:
    from muster.base.endpoints import PacketEndpoint
    from muster.scheduler.ports import WorkerLinkContext

PORT_OFFSET: Final = 5
"""By default, the keeper's port is so far above the node's: 7412 to 7415 are taken."""

POLL_INTERVAL_S: Final = 1.0
PING_INTERVAL_S: Final = 4.5
PINGS_LOST_MAX: Final = 3
"""After so many pings without a reply, one second apart, the keeper counts as dead."""

KEY_GRACE_S: Final = 30.0
"""A removed secret still counts for so long. A quick rotation could otherwise leave a worker and a
keeper without a common key for a moment."""


class KeeperLink:
    """A part of the component `hosting`."""

    def __init__(self, node: WorkerLinkContext, on_poll: Callable[[], None]) -> None:
        """`on_poll` is called whenever `settings` may have changed."""
        self._node = node
        self._clock = node.clock
        self._on_poll = on_poll
        self._notices = RateLimitedNotices(node.clock, functools.partial(node.log, "hosting"))
        self.settings: KeeperSettings | None = None
        """None until this node knows its cluster. The keeper goes on with what it has."""
        self._written: KeeperSettings | None = None
        self._keys: dict[bytes, float] = {}
        """When each key was last in the keyring."""
        self._endpoint: PacketEndpoint | None = None
        self._ping_round = 0
        self._pings_lost = PINGS_LOST_MAX + 1
        self._ping_at = -math.inf

    @property
    def port(self) -> int:
        above = self._node.channel.address.port + PORT_OFFSET
        default = above if above < 2**16 else above - 2 * PORT_OFFSET
        return self._node.config.node.keeper_port or default

    @property
    def is_running(self) -> bool:
        """Whether this host's keeper answers."""
        return self._pings_lost <= PINGS_LOST_MAX

    def ask(self, keeper: KeeperAddress, query: KeeperQuery) -> None:
        """Send a query. The report goes to the scheduler."""
        if keeper.node == self._node.me:
            self._take(query)
            return
        if keeper.address is not None:
            self._send(query, keeper.address)
        self._relay(query, keeper.node)

    def _send(self, query: KeeperQuery, to: Address) -> None:
        if self._endpoint is not None and self.settings is not None:
            self._endpoint.send_nowait(signed(query, self.settings.keys), to)

    def _relay(self, message: RelayedMessage, node: NodeId) -> None:
        if self._endpoint is not None and features.KEEPERS.in_cluster(self._node.cluster_version()):
            for member in self._node.others():
                if member.id == node:
                    self._node.channel.send(member.address, (message,), node)

    def _take(self, message: RelayedMessage) -> None:
        """Pass a query to this host's keeper, and a report to the node that has asked."""
        if isinstance(message, KeeperQuery):
            if self.settings is not None:
                self._send(message, self.settings.local_address)
        elif message.asker != self._node.me:
            self._relay(message, message.asker)
        elif (message.keeper, message.round) == (self._node.me, self._ping_round):
            self._pings_lost = 0
            self._ping_at = self._clock.now() + PING_INTERVAL_S
        elif (scheduler := self._node.scheduler()) is not None:
            scheduler.receive_report(message)

    async def run(self) -> None:
        """Serve until cancelled."""
        configure = self._node.world.configure_keeper
        if configure is None:
            return
        self._update_settings()
        self._node.channel.on_keeper = self._take
        try:
            with contextlib.closing(await self._open()) as self._endpoint:
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(self._receive, self._endpoint)
                    while True:
                        await self._poll(configure)
                        await until_poll(self._clock, POLL_INTERVAL_S)
        finally:
            self._node.channel.on_keeper = None
            self._endpoint = None

    async def _open(self) -> PacketEndpoint:
        while True:
            try:
                bind = Address(self._node.channel.address.host, 0)
                return await self._node.world.network.open_packets(bind)
            except LocalError as error:
                self._report(error)
            await until_poll(self._clock, POLL_INTERVAL_S)

    async def _receive(self, endpoint: PacketEndpoint) -> None:
        while True:
            packet, _ = await endpoint.receive()
            with contextlib.suppress(RemoteError):  # anybody can send to this port
                message = verified(packet, tuple(self._keys))
                if isinstance(message, KeeperReport):
                    self._take(message)

    async def _poll(self, configure: Callable[[bytes], None]) -> None:
        self._update_settings()
        self._on_poll()
        if (settings := self.settings) is None:
            return
        if self._clock.now() >= self._ping_at:
            self._pings_lost += 1
            self._ping_round = int.from_bytes(self._node.entropy.token_bytes(7))
            self._take(CensusQuery(settings.node, self._ping_round, settings.cluster))
        # A keeper that has just fallen silent may have restarted after its file was deleted.
        if settings != self._written or self._pings_lost == PINGS_LOST_MAX:
            write = functools.partial(configure, encode(settings))
            try:
                await self._node.world.offload.run(write, kind="stat")
            except OSError as error:
                if self._pings_lost > 2 * PINGS_LOST_MAX or self.is_running:
                    self._report(error)  # at the start, its directory may not exist yet
            else:
                self._written = settings

    def _update_settings(self) -> None:
        node = self._node
        now = self._clock.now()
        present = dict.fromkeys(node.keys().keeper_keys, now)
        removed = [
            (key, at)
            for key, at in self._keys.items()
            if key not in present and now < at + KEY_GRACE_S
        ]
        self._keys = present | dict(removed[:SECRETS_MAX])
        if cluster := node.cluster_identity.cluster:
            bind = Address(node.channel.address.host, self.port)
            # Without an id, a clone's keeper cannot speak for the original's, and its worker ends
            # its lease.
            me = NOBODY if node.is_clone() else node.me
            self.settings = KeeperSettings(me, cluster, bind, tuple(self._keys))

    def _report(self, error: LocalError | OSError) -> None:
        notice = Notify("programs.keeper.unconfigured", Severity.ERROR, {"reason": str(error)})
        self._notices.report("keeper", notice)
