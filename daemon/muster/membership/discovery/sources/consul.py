"""Finds nodes in Consul, and registers this one there.

`find` asks for the nodes with a blocking query: Consul answers when something has changed, or after
a while. Its documentation has four rules for clients, because an index can be wrong and a reply
can come at once. They are marked below.
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Sequence
from typing import Final

import msgspec

from muster.base.net.http_client import HttpClient
from muster.base.world import Clock, Offload
from muster.membership.discovery.source import Presence, SourceFailed
from muster_protocol.errors import UsageError
from muster_protocol.types import Address, parse_address

SERVICE: Final = "muster"

WAIT_S: Final = 20
"""Consul holds a query for so long, and up to a sixteenth longer. Each search also passes this
node's TTL check."""

TTL: Final = "90s"
"""Consul no longer lists a node that has been silent for so long: two searches that took as long as
they may."""

DEREGISTER_AFTER: Final = "24h"
"""Consul forgets a node that has been silent for this time. If the node comes back, it registers
again."""

QUERY_INTERVAL_S: Final = 15.0
BURST: Final = 2
"""While the replies change all the time, there is one query in `QUERY_INTERVAL_S`, after this many
at once."""


class _Host(msgspec.Struct, frozen=True, rename="pascal"):
    address: str = ""


class _Service(msgspec.Struct, frozen=True, rename="pascal"):
    port: int
    address: str = ""
    """The address of the service; "" if it is that of the host."""
    tags: Sequence[str] | None = None


class _Instance(msgspec.Struct, frozen=True, rename="pascal"):
    node: _Host
    service: _Service


class ConsulSource:
    """Registers this node as an instance of the service `muster`, with the cluster's label as tag.
    Finds the instances with the same tag whose checks pass."""

    name = "consul"
    timeout_s = 45.0
    """`WAIT_S`, `QUERY_INTERVAL_S`, and some time for the replies."""
    interval_s = 0.0

    def __init__(
        self, *, consul: str, consul_token_file: str, clock: Clock, offload: Offload
    ) -> None:
        """Errors: SourceFailed if `consul` is no URL."""
        try:
            self._client = HttpClient(consul, offload=offload, token_file=consul_token_file)
        except ValueError as error:
            raise SourceFailed(f"discovery.consul: {error}") from error
        self._clock = clock
        self._id = ""
        """The id of this node's registration, if there may be one."""
        self._registered: Presence | None = None
        self._index = 0
        """Consul answers when there is something newer. 0: at once."""
        self._paid_until = -math.inf
        """The token bucket: each query pays for `QUERY_INTERVAL_S`."""

    async def find(self, me: Presence) -> Sequence[Address]:
        index = self._index
        self._index = 0  # so that the next search begins anew if this one fails
        await self._announce(me)
        await self._rate_limit()
        target = f"/v1/health/service/{SERVICE}?passing=1&stale=1&index={index}&wait={WAIT_S}s"
        async with self._client.request("GET", target) as response:
            body = await response.read()
        try:
            instances = msgspec.json.decode(body, type=list[_Instance])
            newest = int(response.headers.get("x-consul-index", "0"))
        except ValueError as error:
            raise SourceFailed(f"Consul's answer is not understood: {error}") from error
        # Rule 1: begin anew if the index goes backwards. Rule 2: an index of 0 would never wait.
        # Rule 3, a reply may bring nothing new, needs no code: each search returns all nodes.
        self._index = 0 if newest < index else max(1, newest)
        return _addresses(instances, me.label)

    async def close(self) -> None:
        """Errors: OSError. Consul then drops this node when its check has expired."""
        if self._id:
            await self._put(f"/v1/agent/service/deregister/{self._id}")

    async def _announce(self, me: Presence) -> None:
        """Pass this node's TTL check. Register the node if Consul does not know it, or knows
        an older address."""
        self._id = f"{SERVICE}-{me.node}"
        if me == self._registered:
            async with self._client.request("PUT", f"/v1/agent/check/pass/{self._id}") as response:
                if response.status == 200:
                    return
        self._registered = None
        check = {
            "CheckID": self._id,
            "Name": "musterd is running",
            "TTL": TTL,
            "Status": "passing",
            "DeregisterCriticalServiceAfter": DEREGISTER_AFTER,
        }
        service = {
            "ID": self._id,
            "Name": SERVICE,
            "Tags": [me.label],
            "Address": me.address.host,
            "Port": me.address.port,
            "Check": check,
        }
        target = "/v1/agent/service/register?replace-existing-checks=true"
        await self._put(target, msgspec.json.encode(service))
        self._registered = me

    async def _put(self, target: str, body: bytes = b"") -> None:
        async with self._client.request("PUT", target, body) as response:
            await response.read()

    async def _rate_limit(self) -> None:
        """Rule 4: limit the rate, but let a few quick answers through."""
        earliest = self._clock.now() - BURST * QUERY_INTERVAL_S
        self._paid_until = max(self._paid_until, earliest) + QUERY_INTERVAL_S
        await self._clock.sleep_until(self._paid_until)


def _addresses(instances: Sequence[_Instance], label: str) -> list[Address]:
    addresses = []
    for instance in instances:
        service = instance.service
        if label in (service.tags or ()):
            # Others may register anything, such as a host name. A node registers its address.
            with contextlib.suppress(UsageError):
                host = service.address or instance.node.address
                addresses.append(parse_address(host, default_port=service.port))
    return addresses
