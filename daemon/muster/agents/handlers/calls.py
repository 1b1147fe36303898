"""The control method that calls agents."""

from __future__ import annotations

import contextlib
import functools
import hashlib
from collections.abc import Awaitable, Callable, Sequence
from typing import TYPE_CHECKING, Final

import trio
from msgspec.structs import replace

from muster.agents.handlers.ports import AgentHandlerContext
from muster.agents.handlers.states import forget_while_stopped
from muster.control.requests import Handlers, PendingRequest
from muster_protocol.agents import chunks, link, trace_context
from muster_protocol.agents.planned import FORGET, RETRY
from muster_protocol.base import features
from muster_protocol.base.wire.framing import CannotEncode, encoded
from muster_protocol.control import programs as p
from muster_protocol.errors import OutcomeUnknown, Refused, UsageError

if TYPE_CHECKING:
    from muster.agents.caller import AgentCaller, OutcomeOrRetry
    from muster.base.world import Clock
    from muster_protocol.access.rights import Rights

DEFERRED_RETRY_INTERVAL_S: Final = 0.1
"""The wait before an instance that has deferred a call to all is asked again."""


class AgentHandlers(Handlers[AgentHandlerContext]):
    """Answers calls of agents, on one node."""

    def programs_call(self, asks: Sequence[PendingRequest]) -> None:
        calling = self._node.caller()
        with contextlib.nullcontext() if calling is None else calling.steps:
            self._begin_calls(calling, asks)

    def _begin_calls(self, calling: AgentCaller | None, asks: Sequence[PendingRequest]) -> None:
        now = self._clock.now()
        has_blobs = calling is not None and calling.has_version(features.BLOBS)
        for ask in asks:
            params: p.AgentCallParams = ask.params
            try:
                arguments = encoded(params.params, "a parameter", around=1)
            except CannotEncode as error:
                ask.answer(error)
                continue
            if params.action in (RETRY, FORGET):
                fields = {"agent": params.name, "ids": params.params.get("ids")}
                command = params.action.replace("muster.", "state ")
                self._audit.command(ask.caller, command, fields)
            call = link.AgentCall(
                number=0,
                agent=params.name,
                action=params.action,
                params=arguments,
                session=params.session or self._node.entropy.token_bytes(16).hex(),
                request=params.request or 1,
                since=params.since,
                is_text=params.is_text,
                within_s=params.within_s,
                waited_s=params.waited_s,
                is_json=params.is_json,
                prefer=params.prefer,
                takes_chunks=params.takes_chunks and (params.takes_blobs or not params.to_all),
                takes_blobs=params.takes_blobs and has_blobs,
                trace_context=trace_context.checked(params.trace_context),
                defer_after_s=link.defer_after_s(params.within_s, may_defer=params.may_defer),
                request_id=params.request_id,
                id_is_optional=params.id_is_optional,
            )
            deadline = now + params.within_s
            rights = ask.caller.rights
            if calling is None:
                reason = "the component `calling` is switched off on this node"
                ask.answer(Refused("unsupported", reason))
            elif params.request_id and params.to_all:
                ask.answer(UsageError("a request id belongs to one instance: name that"))
            elif params.action == FORGET:
                ask.answer(functools.partial(self._forget, calling, call, rights, deadline))
            elif params.to_all:
                ask.answer(
                    functools.partial(_call_all, calling, self._clock, call, rights, deadline)
                )
            else:
                reply = functools.partial(_answer_call, ask, call)
                ask.cancel = calling.begin(call, reply, deadline=deadline)

    async def _forget(
        self, calling: AgentCaller, call: link.AgentCall, rights: Rights, deadline: float
    ) -> p.CallResult:
        """Have planned actions forgotten, also by an agent that does not run."""
        if (forgotten := await forget_while_stopped(self._node, call)) is not None:
            return forgotten
        retry = functools.partial(calling.call, call, deadline=deadline)
        return await _retry_call(retry, call, rights)


def _answer_call(ask: PendingRequest, call: link.AgentCall, outcome: OutcomeOrRetry) -> None:
    """Answer a call, or let a task retry it."""
    if isinstance(outcome, link.CallOutcome):
        ask.answer(_result(link.for_caller(outcome, call, ask.caller.rights)))
    else:
        ask.answer(functools.partial(_retry_call, outcome, call, ask.caller.rights))


async def _retry_call(
    retry: Callable[[], Awaitable[link.CallOutcome]], call: link.AgentCall, rights: Rights
) -> p.CallResult:
    try:
        outcome = await retry()
    except OutcomeUnknown as error:
        # The call's deadline has passed. After an error of this kind, a client would retry it.
        outcome = link.failure(error)
    return _result(link.for_caller(outcome, call, rights))


async def _call_all(
    calling: AgentCaller, clock: Clock, call: link.AgentCall, rights: Rights, deadline: float
) -> p.CallResult:
    """Have all instances of an agent do this, each once. A client cannot send the call again to
    only those that have deferred it, so that happens here."""
    instances = await calling.finder.instances(call.agent, deadline=deadline)
    replies: dict[str, p.InstanceAnswer] = {}

    async def ask(instance: str, agent: str) -> None:
        session = hashlib.blake2b(f"{call.session}/{agent}".encode(), digest_size=16).hexdigest()
        try:
            instance_call = replace(
                call, agent=agent, session=session, trace_id=link.trace_of(call)
            )
            sent_at = clock.now()
            outcome = await calling.call(instance_call, deadline=deadline)
            while (
                outcome.progress is not None
                and clock.now() + 2 * DEFERRED_RETRY_INTERVAL_S < deadline
            ):
                await clock.sleep(DEFERRED_RETRY_INTERVAL_S)
                left_s = max(deadline - clock.now(), DEFERRED_RETRY_INTERVAL_S)
                again = replace(instance_call, within_s=left_s, waited_s=clock.now() - sent_at)
                outcome = await calling.call(again, deadline=deadline)
        except (Refused, OutcomeUnknown) as error:
            outcome = link.failure(error)
        outcome = link.for_caller(outcome, call, rights)
        is_large = chunks.is_large_reply(outcome.refusal, outcome.value)
        value = outcome.value if is_large or not outcome.refusal else None
        replies[instance] = p.InstanceAnswer(
            copy=instance,
            value=value,
            refusal=outcome.refusal,
            why=outcome.why,
            trace_id=outcome.trace_id,
            tracebacks=outcome.tracebacks,
        )

    async with trio.open_nursery() as nursery:
        for instance, agent in instances.items():
            nursery.start_soon(ask, instance, agent)
    ordered = [replies[instance] for instance in instances]
    refused = next((reply for reply in ordered if reply.refusal), p.InstanceAnswer(copy=""))
    return p.CallResult(
        refusal=refused.refusal, why=refused.why, answers=ordered, trace_id=refused.trace_id
    )


def _result(outcome: link.CallOutcome) -> p.CallResult:
    if outcome.progress is not None:
        return p.CallResult(refusal=outcome.refusal, why=outcome.why, deferred=outcome.progress)
    return p.CallResult(
        value=outcome.value,
        refusal=outcome.refusal,
        why=outcome.why,
        trace_id=outcome.trace_id,
        tracebacks=outcome.tracebacks,
    )
