"""The control methods that list queues, and that renew the leases of a local consumer."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import AsyncGenerator
from typing import Any, Final

import msgspec
import trio

from muster.agents.handlers.agent_kinds import AgentsOfKind
from muster.agents.handlers.ports import AgentHandlerContext
from muster.agents.vouching import Consumer, LocalLeaseRenewer
from muster.control.requests import Caller, Handlers
from muster_protocol.access.rights import refusal
from muster_protocol.agents import link
from muster_protocol.agents.jobs import QueueView
from muster_protocol.base.wire.framing import encode
from muster_protocol.control.bases import DoneResult, NoParams
from muster_protocol.control.queues import QueueRow, QueuesResult
from muster_protocol.errors import MusterError, Refused

RENEWAL_TIMEOUT_S: Final = 5.0
"""How long a renewal waits for its queue. Before the next one, the process is checked again."""

COUNT_TIMEOUT_S: Final = 1.0
"""The status page waits for this, also while a queue is stopped."""


class _State(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """An agent whose state has just these fields is a queue."""

    at: float
    wall: float


class QueueHandlers(Handlers[AgentHandlerContext]):
    """Answers the consumers of queues, on one node."""

    @functools.cached_property
    def _queues(self) -> AgentsOfKind[_State]:
        return AgentsOfKind(_State)

    async def queues_list(self, _params: NoParams, caller: Caller) -> QueuesResult:
        found = await self._queues.find(self._node)
        names = (name for name, _, _ in found if caller.rights.covers("view", name))
        rows = {name: QueueRow(name=name) for name in names}

        async def count(name: str) -> None:
            with contextlib.suppress(MusterError, msgspec.ValidationError):
                outcome = await self._send(
                    name, "show", {"limit": 0}, COUNT_TIMEOUT_S, session=link.UNMEASURED
                )
                view = msgspec.convert(outcome.value, QueueView)
                rows[name] = QueueRow(name=name, counts=view.counts, oldest_wall=view.oldest_wall)

        async with trio.open_nursery() as nursery:
            for name in rows:
                nursery.start_soon(count, name)
        return QueuesResult(queues=list(rows.values()))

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
        return await self._send(queue, action, params, RENEWAL_TIMEOUT_S)

    async def _send(
        self, queue: str, action: str, params: dict[str, Any], timeout_s: float, session: str = ""
    ) -> link.CallOutcome:
        """`session`: the beginning of the call's session."""
        calling = self._node.caller()
        if calling is None:
            raise Refused("unsupported", "the component `calling` is switched off on this node")
        session += self._node.entropy.token_bytes(16).hex()
        call = link.AgentCall(0, queue, action, encode(params), session, 1)
        return await calling.call(call, deadline=self._clock.now() + timeout_s)
