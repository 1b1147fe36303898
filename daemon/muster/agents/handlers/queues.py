"""The control method by which the daemon renews the leases of a local consumer of queues."""

from __future__ import annotations

import functools
from collections.abc import AsyncGenerator
from typing import Any, Final

from muster.agents.handlers.ports import AgentHandlerContext
from muster.agents.vouching import Consumer, LocalLeaseRenewer
from muster.control.requests import Caller, Handlers
from muster_protocol.access.rights import refusal
from muster_protocol.agents import link
from muster_protocol.base.wire.framing import encode
from muster_protocol.control.bases import DoneResult, NoParams
from muster_protocol.errors import Refused

RENEWAL_TIMEOUT_S: Final = 5.0
"""How long a renewal waits for its queue. Before the next one, the process is checked again."""


class QueueHandlers(Handlers[AgentHandlerContext]):
    """Answers the consumers of queues, on one node."""

    async def queues_vouch(self, _params: NoParams, caller: Caller) -> AsyncGenerator[DoneResult]:
        consumer = Consumer(caller.files)
        offload = self._node.world.offload
        yield DoneResult(message="the daemon renews the leases of this process")
        call = functools.partial(self._call, caller)
        await LocalLeaseRenewer(consumer, call, clock=self._clock, offload=offload).run()

    async def _call(
        self, caller: Caller, queue: str, action: str, params: dict[str, Any]
    ) -> link.CallOutcome:
        """Errors: those of `AgentCaller.call`; Refused if the consumer may not use this queue."""
        if not caller.rights.covers("use", queue):
            raise refusal(caller.who, caller.rights, "use", queue)
        calling = self._node.caller()
        if calling is None:
            raise Refused("unsupported", "the component `calling` is switched off on this node")
        session = self._node.entropy.token_bytes(16).hex()
        call = link.AgentCall(0, queue, action, encode(params), session, 1)
        return await calling.call(call, deadline=self._clock.now() + RENEWAL_TIMEOUT_S)
