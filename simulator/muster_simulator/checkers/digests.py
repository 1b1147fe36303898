"""Equal digests mean equal orders. Otherwise, a worker would miss a change."""

from __future__ import annotations

from collections.abc import Container

from msgspec.structs import replace

from muster_protocol.programs.exchange import CheckProgram, RenewalReply, RunInstance
from muster_simulator.checkers.violated import Violated


class EqualOrders:
    """Remembers what each digest of a session stands for, under all leaders."""

    def __init__(self) -> None:
        self._seen: dict[object, object] = {}

    def check(self, reply: RenewalReply, started: Container[int]) -> None:
        """`started`: the epochs that the worker has reported. The order for another instance has
        more details, or is a stop because the instance is superseded. Errors: Violated."""
        assert reply.orders is not None
        self._compare(reply, "all", (len(reply.orders), reply.lookups, reply.extension))
        for at, order in enumerate(reply.orders):
            is_settled = isinstance(order, CheckProgram) or order.epoch in started
            if isinstance(order, RunInstance):
                self._compare(reply, at, replace(order, data=None, digests=None, delay_s=0.0))
                if is_settled:
                    self._compare(reply, (at, "started"), order)
            elif is_settled:
                self._compare(reply, at, order)

    def _compare(self, reply: RenewalReply, part: object, value: object) -> None:
        first = self._seen.setdefault((reply.session, reply.digest, part), value)
        if first != value:
            raise Violated("digests", f"one digest stands for {first} and for {value}")
