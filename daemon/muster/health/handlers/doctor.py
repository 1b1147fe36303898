"""The control method of `muster doctor`: this node now tries to reach the others.

It only observes. The command evaluates the results (`muster.health.doctor.peer_findings`), also if
it had to check the others itself, because no daemon runs.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import trio

from muster.control.requests import Caller
from muster.health.doctor.peer_check import CHECKS_MAX
from muster_protocol.base.crypto.keyring import Keyring
from muster_protocol.control import methods as m
from muster_protocol.types import parse_address

if TYPE_CHECKING:
    from muster.health.handlers.ports import HealthHandlerContext

DIAGNOSES_AT_ONCE_MAX: Final = 2
"""Diagnoses that may run at the same time. Each opens up to `CHECKS_MAX` streams."""


class DoctorHandlers:
    """Answers the request of `muster doctor`, on one node."""

    def __init__(self, node: HealthHandlerContext) -> None:
        self._node = node
        self._limiter = trio.Semaphore(DIAGNOSES_AT_ONCE_MAX)

    async def doctor(self, params: m.DoctorParams, _caller: Caller) -> m.DiagnosisResult:
        node = self._node
        extra = [parse_address(text, default_port=node.config.node.port) for text in params.peers]
        targets = node.doctor.targets(node.joins(), extra)
        async with self._limiter:
            peers = await node.doctor.check(targets)
        keys = node.keys()
        return m.DiagnosisResult(
            node=node.me,
            back=str(node.address),
            key_ids=list(keys.ids) if isinstance(keys, Keyring) else [],
            settings=node.shared_settings(),
            peers=peers,
            unasked=max(0, len(targets) - CHECKS_MAX),
            label=node.config.cluster.label,
            cluster=node.cluster_identity.cluster,
            is_failover_fast=node.config.cluster.failover == "fast",
        )
