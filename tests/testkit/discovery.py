"""What the tests of the sources of discovery have in common."""

from __future__ import annotations

from collections.abc import Callable
from types import SimpleNamespace

import trio

from muster.base.host_load import Traffic
from muster.base.world import TrioClock
from muster.membership.discovery.source import Presence
from muster.membership.topology import Links, Topology
from muster_protocol.types import Address, NodeId
from testkit.fake_node import FakeNode


def presence(host: str = "192.0.2.1", *, node: str = "a", label: str = "muster") -> Presence:
    """A node that can be found."""
    return Presence(NodeId(node * 32), "web1", Address(host, 7411), label)


def topology(
    links: Callable[[], Links] = lambda: Links(()),
    traffic: Callable[[], Traffic | None] = lambda: None,
) -> Topology:
    """The network of a node that asks nobody. By default, it has no members either."""

    class Network(Topology):
        def links(self) -> Links:
            return links()

        def traffic(self) -> Traffic | None:
            return traffic()

    node = FakeNode(streams=SimpleNamespace(handlers={}))
    return Network(node)


class HastyClock(TrioClock):
    """Jumps to the end of each wait. Network and threads are real, so trio's own clock must be."""

    def __init__(self) -> None:
        self.skipped_s = 0.0

    def now(self) -> float:
        return super().now() + self.skipped_s

    async def sleep_until(self, instant: float) -> None:
        self.skipped_s += max(0.0, instant - self.now())
        await trio.lowlevel.checkpoint()
