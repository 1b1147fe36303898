"""The list of backends that the ingress uses, also while no leader or daemon answers."""

from __future__ import annotations

import math
from collections.abc import Container
from typing import Final

from msgspec.structs import replace

from muster.ingress.haproxy_config import CONNECT_TIMEOUT_S
from muster_protocol.control.routes import BackendRow, BackendsResult
from muster_protocol.programs.listings import HeldList, Receipt
from muster_protocol.programs.routes import TABLE_LEASE_S

SETTLE_S: Final = CONNECT_TIMEOUT_S + 0.2
"""After a lost SYN, a request may still reach a server that was disabled so long ago."""


class BackendList:
    """The newest list of one instance. It outlasts restarts of HAProxy and Caddy."""

    def __init__(self, epoch: int) -> None:
        self.table: BackendsResult | None = None
        self.fresh_until = -math.inf
        """From then on, no leader seems to answer."""
        self._held = HeldList(epoch)

    def take(self, table: BackendsResult, *, asked_at: float) -> None:
        """Take the leader's reply, unless it is older than the list in use."""
        if self._held.accepts(table.stamp):
            self.table = replace(table, routes=table.all_routes, wildcards=())
            self.fresh_until = asked_at + TABLE_LEASE_S

    def applied(self, table: BackendsResult, now: float) -> None:
        """HAProxy has this list now."""
        if table.stamp != self._held.stamp:
            self._held.applied(table.stamp, settled_at=now + SETTLE_S)

    def receipt(self, now: float) -> Receipt:
        """The acknowledgement for the next request."""
        return self._held.receipt(now)

    def is_alone(self, now: float) -> bool:
        """Whether it serves a list that no leader has confirmed lately."""
        return self._held.stamp is not None and now >= self.fresh_until

    def usable(self, unanswered: Container[BackendRow], now: float) -> BackendsResult | None:
        """The backends for new requests; None if all requests have to wait.

        A dead host stays listed without a leader, and during a pause of failover. So a backend that
        has `unanswered` probes is left out while its route has another one, unless the cluster sees
        its host alive: it may only be overloaded.
        """
        table = self.table
        is_fresh = now < self.fresh_until
        if table is None or not (is_fresh or table.stamp):
            return None
        routes = []
        dead_nodes: list[str] = []
        for row in table.routes:
            doubtful = (each for each in row.backends if not is_fresh or each.node in table.absent)
            dead = [each for each in doubtful if each in unanswered]
            if dead and (others := [each for each in row.backends if each not in dead]):
                dead_nodes += (each.node for each in dead)
                routes.append(replace(row, backends=others))
            else:
                routes.append(row)
        nodes = [node for node in table.nodes if node not in dead_nodes]
        return replace(table, routes=routes, nodes=nodes)
