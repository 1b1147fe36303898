"""Moves the large arguments and replies of a process from and to the blob server, in threads."""

from __future__ import annotations

import functools
from collections.abc import Awaitable, Callable
from typing import Any, Final

import trio

from muster.base.world import Clock
from muster.client._blob_channel import BlobsUnavailable, NoSpace
from muster.client._blobs import CONNECTIONS_MAX, MAPPED_BYTES_MIN, Blobs, Hold
from muster.client.errors import SocketForbidden
from muster_protocol.agents import chunks
from muster_protocol.agents.chunk_store import ChunkStore, Key, missing
from muster_protocol.agents.chunks import Missing, Transfer, TransferState
from muster_protocol.agents.link import AgentCall, CallOutcome, failure
from muster_protocol.agents.payloads import Payload
from muster_protocol.base.wire.framing import Decoder
from muster_protocol.blobs.messages import BlobRef
from muster_protocol.errors import MusterError, Refused, RemoteError, UsageError
from muster_protocol.programs.agent_names import called_name, key_of

POLL_S: Final = 0.25
"""A request is answered after this time, and sent again. So a transfer may outlast any timeout."""

_TRANSFERS: Final[Decoder[Transfer]] = Decoder(Transfer)


class _Job:
    def __init__(self, unfinished: CallOutcome) -> None:
        self.has_ended = trio.Event()
        self.outcome = unfinished


class BlobTransfers:
    """Answers `chunks.BLOB_ACTIONS`, for as long as one connection to the daemon lasts."""

    def __init__(
        self, blobs: Blobs, store: ChunkStore, clock: Clock, nursery: trio.Nursery
    ) -> None:
        self._blobs = blobs
        self._store = store
        self._clock = clock
        self._nursery = nursery
        self._threads = trio.CapacityLimiter(CONNECTIONS_MAX)
        self._jobs: dict[Key, _Job] = {}
        """Those whose end no caller has learned yet."""
        self._shared: dict[Key, Hold] = {}

    def begin(self, call: AgentCall, respond: Callable[[CallOutcome], object]) -> None:
        """Answer a call, in a task."""

        async def answer() -> None:
            try:
                respond(await self._answer(call))
            except (RemoteError, UsageError, Refused) as error:
                respond(failure(error))

        self._nursery.start_soon(answer)

    def drop_expired(self) -> None:
        """Release the blobs of replies that the store has dropped."""
        self._jobs = {key: job for key, job in self._jobs.items() if key in self._store}
        self._shared = {key: hold for key, hold in self._shared.items() if key in self._store}

    async def _answer(self, call: AgentCall) -> CallOutcome:
        transfer = _TRANSFERS.decode(call.params)
        key = call.agent, transfer.id
        now = self._clock.now()
        if call.action == chunks.RELEASE:
            self._shared.pop(key, None)
            self._store.release(key)
            return CallOutcome()
        if call.action == chunks.SHARE:
            _check_owner(transfer.owner, call.agent)
            if (reply := self._store.reply(key, now=now)) is None:
                return missing(Missing(call.agent))
            return await self._poll(key, functools.partial(self._share, key, transfer.owner, reply))
        if (ref := transfer.ref) is None:
            raise UsageError(f"{call.action} needs a blob")
        _check_owner(ref.owner, call.agent)
        # The kernel can drop the pages of a mapped file, so these hardly count as memory.
        reserved = self._store.reserve(key, min(ref.size, MAPPED_BYTES_MIN), now=now)
        if reserved.refusal:
            return reserved
        return await self._poll(key, functools.partial(self._fetch, key, ref))

    async def _poll(self, key: Key, work: Callable[[], Awaitable[BlobRef]]) -> CallOutcome:
        """The end of a job is reported once. So a caller that asks again gets a new attempt."""
        if (job := self._jobs.get(key)) is None:
            job = self._jobs[key] = _Job(CallOutcome(TransferState(key[0])))
            self._nursery.start_soon(self._run, key, job, work)
        with self._clock.move_on_after(POLL_S):
            await job.has_ended.wait()
        if job.has_ended.is_set():
            self._jobs.pop(key, None)
            if job.outcome.refusal:
                self._store.cancel_upload(key)
        return job.outcome

    async def _run(self, key: Key, job: _Job, work: Callable[[], Awaitable[BlobRef]]) -> None:
        try:
            job.outcome = CallOutcome(TransferState(key[0], await work()))
        except (BlobsUnavailable, SocketForbidden) as error:
            job.outcome = CallOutcome(refusal=chunks.NO_BLOBS, why=str(error))
        except NoSpace as error:
            job.outcome = CallOutcome(refusal=chunks.NO_SPACE, why=str(error))
        except (MusterError, OSError, MemoryError) as error:
            job.outcome = CallOutcome(refusal=chunks.INTERRUPTED, why=str(error) or repr(error))
        job.has_ended.set()

    async def _fetch(self, key: Key, ref: BlobRef) -> BlobRef:
        self._store.complete(key, Payload.of_blob(await self._in_thread(self._blobs.get, ref)))
        return ref

    async def _share(self, key: Key, owner: str, reply: Payload) -> BlobRef:
        self._shared.pop(key, None)
        hold: Hold = await self._in_thread(self._blobs.put, owner, reply.blob_parts())
        if key in self._store:
            self._shared[key] = hold
        return hold.ref

    async def _in_thread(self, function: Callable[..., Any], *args: Any) -> Any:
        return await trio.to_thread.run_sync(
            function, *args, limiter=self._threads, abandon_on_cancel=True
        )


def _check_owner(owner: str, agent: str) -> None:
    """This process may have more rights than its caller, who must not reach other blobs through it.
    Errors: Refused."""
    is_same_program = owner.partition("/")[0] == agent.partition("/")[0]
    if not (owner == called_name(agent) if key_of(agent) else is_same_program):
        raise Refused("permission", f"this blob is not one of {called_name(agent)}")
