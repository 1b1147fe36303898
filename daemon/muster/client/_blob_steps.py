"""The steps by which a call's large argument or reply travels as a blob (`agents.chunks`)."""

from __future__ import annotations

import contextlib
import functools
from typing import TYPE_CHECKING, Final

from muster.client._blob_channel import BlobMissing, BlobsUnavailable, NoSpace
from muster.client._steps import Outcome, Step, Steps, to_instance, typed
from muster.client.errors import NotQuorate, Unreachable
from muster_protocol.agents import chunks
from muster_protocol.agents.chunks import LargeReply, Transfer, TransferState
from muster_protocol.agents.link import CallOutcome
from muster_protocol.agents.payloads import Payload
from muster_protocol.base.wire.framing import encode
from muster_protocol.errors import MusterError

if TYPE_CHECKING:
    from muster.client._blobs import Blobs, Hold

INTERRUPTIONS: Final = (BlobMissing, Unreachable, NotQuorate)
"""A daemon has restarted, or a host has failed. Another attempt may succeed."""


def probe(agent: str, id_: str) -> Step:
    """A request without effect. As any call, it waits for the daemon and for the agent."""
    return Step(agent, chunks.RELEASE, encode(Transfer(id_)))


def send_argument(blobs: Blobs, call: Step, id_: str, payload: Payload) -> Steps[Outcome]:
    """Have an instance fetch the argument. Returns a refusal, or the name of that instance. Errors:
    those of `Blobs`, also if the agent's process meets them."""
    hold: Hold = yield functools.partial(blobs.put, call.agent, payload.blob_parts())
    try:
        params = encode(Transfer(id_, ref=hold.ref))
        instance = call.prefer
        while True:
            outcome = _checked((yield Step(call.agent, chunks.FETCH, params, prefer=instance)))
            if outcome.refusal:
                return outcome
            state = typed(outcome.value, TransferState)
            instance = state.instance
            if state.ref is not None:
                return CallOutcome(instance)
    finally:
        hold.release()


def fetch_reply(blobs: Blobs, agent: str, reply: LargeReply) -> Steps[Outcome]:
    """Returns a refusal, or the reply's `Payload`. Errors: as `send_argument`."""
    transfer = Transfer(reply.ticket.id, agent)
    ref = None
    while ref is None:
        outcome = _checked((yield from to_instance(agent, chunks.SHARE, transfer, reply.instance)))
        if outcome.refusal:
            return outcome
        ref = typed(outcome.value, TransferState).ref
    content = yield functools.partial(blobs.get, ref)
    yield from release_reply(agent, reply)
    return CallOutcome(Payload.of_blob(content))


def release_reply(agent: str, reply: LargeReply) -> Steps[None]:
    """Let the agent's process drop a reply. If this fails, the reply expires."""
    with contextlib.suppress(MusterError):
        yield Step(agent, chunks.RELEASE, encode(Transfer(reply.ticket.id)), prefer=reply.instance)


def _checked(outcome: Outcome) -> Outcome:
    """A process of an earlier release refuses these actions as unknown."""
    if outcome.refusal in ("usage", chunks.NO_BLOBS):
        raise BlobsUnavailable(outcome.why)
    if outcome.refusal == chunks.NO_SPACE:
        raise NoSpace(outcome.why)
    if outcome.refusal == chunks.INTERRUPTED:
        raise BlobMissing(outcome.why)
    return outcome
