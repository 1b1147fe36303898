"""The leader's orders for one session of a worker. `programs.orders` says how they travel."""

from __future__ import annotations

from collections.abc import Container
from typing import Final

from muster_protocol.base.wire.keepers import Eviction
from muster_protocol.programs.exchange import Order, RenewalReply, RunInstance
from muster_protocol.programs.orders import Orders, RecentOrders, differences
from muster_protocol.worker.checks import CheckSchedule

BATCH_MAX: Final = 20
"""How many instances the worker starts or checks until the leader has replied again. By then its
lease is longer, and the daemon and the leader have kept up."""


class SessionOrders:
    """The newest orders, and what is left to do about them."""

    def __init__(self) -> None:
        self.current: Orders = {}
        self.digest = b""
        self.tag = b""
        """A renewal names both, so that the leader sends only what has changed."""
        self.unstarted: dict[int, RunInstance] = {}
        """The orders to run an epoch that has no instance yet. None of them is evicted."""
        self.checks = CheckSchedule()
        self.batch = BATCH_MAX
        """How many more instances may start or be checked before the next reply."""
        self.eviction = Eviction()
        """The newest eviction that the keepers have passed on."""
        self.evicted: dict[int, None] = {}
        """The epochs of all evictions. They never start, because a reply that names them may be
        older than their eviction."""
        self._recent = RecentOrders()

    def take(self, reply: RenewalReply, *, started: Container[int]) -> tuple[Order, ...] | None:
        """Take the orders of a reply, and return those that are new or changed. None if the reply
        has no orders, or refers to a list that is forgotten. `started`: epochs with an instance."""
        self.batch = BATCH_MAX
        orders = self._recent.restored(reply)
        if orders is None:
            return None
        changed, withdrawn = differences(self.current, orders)
        self.current, self.digest, self.tag = orders, reply.digest, reply.tag
        self.unstarted = {
            order.epoch: order
            for order in orders.values()
            if isinstance(order, RunInstance)
            and order.epoch not in started
            and order.epoch not in self.evicted
        }
        for key in withdrawn:
            if isinstance(key, tuple):
                self.checks.withdraw(key)
        return changed

    def evict(self, eviction: Eviction) -> None:
        self.eviction = eviction
        self.evicted |= dict.fromkeys(eviction.epochs)
        for epoch in eviction.epochs:
            self.unstarted.pop(epoch, None)
