"""Arguments and replies that do not fit a frame travel in chunks, as calls of reserved actions.

    caller                          the agent's process
      RESERVE ────────────────────▶ makes space, and names its instance
      UPLOAD, one at a time ──────▶ keeps the chunks in memory
      the call, with a `Ticket` ──▶ runs the action, and replies with a `Ticket`
      DOWNLOAD, one at a time ────▶

So chunks need the same right as the call, and none gets into the Raft log: only a reply's ticket is
saved. `chunk_store` is the process's side, and `muster.client.large_calls` the caller's.

**Exactly once.** The agent looks for a saved reply first, and for the chunks second. If they are
gone, it refuses with `MISSING`, and does not record that. The caller uploads them again, and
repeats the call with the same id and `since`. This refusal is not `is_forgotten`, or the daemon
would retry it until the deadline.

**Other callers.** Without `AgentCall.takes_chunks`, a reply must fit a frame, or its event is
undone. A ticket is the value of an "unknown-outcome", so no caller mistakes it for the reply.

Rejected: a blob store, which needs its own rights, quotas and clean-up.
"""

from __future__ import annotations

import hashlib
from typing import Annotated, Final

import msgspec

from muster_protocol.limits import LARGE_CALL_BYTES_MAX
from muster_protocol.types import HexId, UInt

RESERVE: Final = "muster.reserve"
UPLOAD: Final = "muster.upload"
DOWNLOAD: Final = "muster.download"
ACTIONS: Final = frozenset({RESERVE, UPLOAD, DOWNLOAD})
"""They are idempotent, and never reach the agent."""

ARGUMENT: Final = "muster.chunks"
"""The only parameter of a call whose arguments were uploaded: their `Ticket`."""

MISSING: Final = "muster.chunks-missing"
"""The refusal of a process that does not have these chunks. Its value is a `Missing`."""


class Ticket(msgspec.Struct, frozen=True):
    """Names an encoded value, and is the parameters of `RESERVE`. `id` is random, so that calls
    with equal values do not use up each other's. `digest`: SHA-256."""

    id: HexId
    size: Annotated[int, msgspec.Meta(gt=0, le=LARGE_CALL_BYTES_MAX)]
    digest: Annotated[bytes, msgspec.Meta(max_length=32)]


class Chunk(msgspec.Struct, frozen=True):
    """The parameters of `UPLOAD`, and without `data` those of `DOWNLOAD`."""

    id: HexId
    offset: UInt
    data: bytes = b""


class LargeReply(msgspec.Struct, frozen=True):
    """A reply waits for its download. `instance`: the agent's full name."""

    ticket: Ticket
    instance: str
    read_only: bool


class Missing(msgspec.Struct, frozen=True):
    """`instance`: the full name of the agent that refuses. `was_lost`: an earlier attempt of this
    call has ended without a reply. `since`: to send with the next one, to the same instance."""

    instance: str
    was_lost: bool = False
    since: UInt | None = None


def ticket_for(id_: str, data: bytes | memoryview) -> Ticket:
    """The ticket of an encoded value."""
    return Ticket(id_, len(data), hashlib.sha256(data).digest())


def is_large_reply(refusal: str, value: object) -> bool:
    """Whether an outcome with these fields is a success, whose value is a `LargeReply`."""
    return refusal == "unknown-outcome" and value is not None
