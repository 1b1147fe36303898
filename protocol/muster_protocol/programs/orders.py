"""How the leader's orders travel to a worker: within one frame, and only as far as they are new.

**Size.** A program may take 64 KiB with its secrets, so the orders of a busy host could exceed a
frame. For an instance that the worker already has, the epoch is enough. New orders that do not fit
are left out, and come with the next answer. Orders about instances that the worker has are never
left out, since it would forget how they ended.

**Changes.** Each list of orders has a *tag*, which is a hash of its contents. A renewal names the
tag of the worker's list. If the leader remembers that list, it replies with the differences, and
the worker restores the complete list from them. So every reply means the same as a complete one,
whichever replies were lost, repeated or overtaken, and whichever leader has sent the earlier list.
A leader that does not know the tag sends all orders.

The digest could not serve as the tag. It is equal as long as a worker needs no new orders, but two
lists with one digest differ if an instance has started between them.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import Final

from msgspec.structs import replace

from muster_protocol.base import features
from muster_protocol.base.wire.framing import encode
from muster_protocol.limits import FRAME_BYTES_MAX
from muster_protocol.programs.exchange import (
    CheckProgram,
    Order,
    OrderChanges,
    OrderKey,
    RenewalReply,
    RunInstance,
    StopInstance,
    WorkerRenewal,
    digest_of,
)
from muster_protocol.programs.records import Task

NEW_BYTES_MAX: Final = FRAME_BYTES_MAX // 2
"""The size of all orders about instances and programs that are new to the worker. The other half is
for the instances that it has: ten thousand of them."""

RECENT_MAX: Final = 8
"""How many lists of orders both sides remember. A reply refers to the list that the worker had when
it sent the renewal, and only a few renewals wait for their replies at a time."""

_NO_TASK: Final = Task()

Orders = Mapping[OrderKey, Order]


def fitted(
    reply: RenewalReply,
    renew: WorkerRenewal,
    secrets_of: Callable[[RunInstance], dict[str, bytes]],
    token_of: Callable[[str], bytes] = lambda _name: b"",
) -> RenewalReply:
    """The reply to `renew` as it is sent. `secrets_of`: the contents of an instance's secret
    files. `token_of`: the token of the program with this name."""
    if reply.orders is None:
        return reply
    known = {state.epoch: state.version for state in renew.states}
    orders: list[Order] = []
    free_bytes = NEW_BYTES_MAX
    for order in reply.orders:
        if isinstance(order, StopInstance):
            orders.append(order)
        elif (
            isinstance(order, RunInstance)
            and order.epoch in known
            and not order.updates(known[order.epoch])
        ):
            orders.append(replace(order, task=_NO_TASK, digests=None))
        else:
            complete = order
            if isinstance(order, RunInstance) and order.task.secrets:
                complete = replace(order, secrets=secrets_of(order))
            if order.task.may if isinstance(order, RunInstance) else order.needs_token:
                complete = replace(complete, token=token_of(order.name))
            free_bytes -= len(encode(complete))
            if free_bytes >= 0:
                orders.append(complete)
            elif isinstance(order, RunInstance) and order.epoch in known:
                orders.append(replace(order, task=_NO_TASK, digests=None))
    # Without a digest, the worker gets all orders again.
    digest = reply.digest if free_bytes >= 0 else b""
    return replace(reply, digest=digest, orders=tuple(orders))


class RecentOrders:
    """The newest lists of orders of one session, by tag. Leader and worker each have their own."""

    def __init__(self) -> None:
        self._lists: dict[bytes, Orders] = {}

    def shortened(
        self, reply: RenewalReply, renew: WorkerRenewal, *, cluster_version: int
    ) -> RenewalReply:
        """On the leader: the reply with changes in place of its orders, if these are fewer."""
        is_enabled = features.ORDER_CHANGES.in_cluster(cluster_version)
        if reply.orders is None or not (is_enabled and renew.knows(features.ORDER_CHANGES)):
            return reply
        base = self._lists.get(renew.orders_tag)
        orders = _by_key(reply.orders)
        reply = replace(reply, tag=digest_of(reply.orders))
        self._remember(reply.tag, orders)
        if base is None:
            return reply
        changed, withdrawn = differences(base, orders)
        if len(changed) + len(withdrawn) >= len(orders):
            return reply
        changes = OrderChanges(renew.orders_tag, changed, withdrawn)
        return replace(reply, orders=None, changes=changes)

    def restored(self, reply: RenewalReply) -> Orders | None:
        """On the worker: all orders for which a reply stands, with the instances first, and by
        their keys. None if it has no orders, or refers to a list that is forgotten."""
        changes = reply.changes
        if reply.orders is not None:
            orders = _by_key(reply.orders)
        elif changes is not None and changes.base in self._lists:
            orders = {**self._lists[changes.base], **_by_key(changes.changed)}
            for key in changes.withdrawn:
                orders.pop(key, None)
        else:
            return None
        orders = dict(
            sorted(orders.items(), key=lambda item: (isinstance(item[0], tuple), item[0]))
        )
        if reply.tag:
            self._remember(reply.tag, orders)
        return orders

    def _remember(self, tag: bytes, orders: Orders) -> None:
        self._lists.pop(tag, None)
        self._lists[tag] = orders
        if len(self._lists) > RECENT_MAX:
            del self._lists[next(iter(self._lists))]


def differences(before: Orders, after: Orders) -> tuple[tuple[Order, ...], tuple[OrderKey, ...]]:
    """The orders that are new or changed, and the keys of those that are withdrawn."""
    changed = tuple(order for key, order in after.items() if before.get(key) != order)
    return changed, tuple(key for key in before if key not in after)


def _by_key(orders: Iterable[Order]) -> dict[OrderKey, Order]:
    return {
        (order.name, order.version) if isinstance(order, CheckProgram) else order.epoch: order
        for order in orders
    }
