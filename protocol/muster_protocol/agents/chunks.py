"""Arguments and replies that do not fit a frame travel apart from their call, as blobs.

    caller                          the agent's process
      puts a blob on its host
      FETCH, until it is there ───▶ gets the blob, and names its instance
      the call, with a `Ticket` ──▶ runs the action, and replies with a `Ticket`
      SHARE, until it is there ───▶ puts the reply as a blob on its host
      gets the blob; RELEASE ─────▶

These are calls of reserved actions, so they need the same right as the call. Only a reply's ticket
gets into the Raft log. `chunk_store` is the process's side, and `client.large_calls` the caller's.

**Chunks.** Earlier releases know no blobs. They send RESERVE and UPLOAD in place of FETCH, and
DOWNLOAD in place of SHARE, with the bytes in these calls. That also works on a full disk.

**Exactly once.** The agent looks for a saved reply first, and for the argument second. If that is
gone, it refuses with `MISSING`, and does not record that. The caller sends it again, and
repeats the call with the same id and `since`. This refusal is not `is_forgotten`, or the daemon
would retry it until the deadline.

**Other callers.** Without `AgentCall.takes_chunks`, a reply must fit a frame, or its event is
undone. A ticket is the value of an "unknown-outcome", so no caller mistakes it for the reply.
"""

from __future__ import annotations

import hashlib
from typing import Annotated, Final

import msgspec

from muster_protocol.blobs.messages import BlobRef
from muster_protocol.limits import BLOB_BYTES_MAX
from muster_protocol.types import HexId, UInt

RESERVE: Final = "muster.reserve"
UPLOAD: Final = "muster.upload"
DOWNLOAD: Final = "muster.download"
FETCH: Final = "muster.fetch"
SHARE: Final = "muster.share"
RELEASE: Final = "muster.release"
BLOB_ACTIONS: Final = frozenset({FETCH, SHARE, RELEASE})
ACTIONS: Final = BLOB_ACTIONS | {RESERVE, UPLOAD, DOWNLOAD}
"""They are idempotent, and never reach the agent."""

ARGUMENT: Final = "muster.chunks"
"""The only parameter of a call whose arguments were uploaded: their `Ticket`."""

MISSING: Final = "muster.chunks-missing"
"""The refusal of a process that does not have these chunks. Its value is a `Missing`."""

NO_BLOBS: Final = "muster.no-blobs"
NO_SPACE: Final = "muster.no-space"
INTERRUPTED: Final = "muster.interrupted"
"""The refusals of a process that could not get or put a blob."""


class Ticket(msgspec.Struct, frozen=True):
    """Names an encoded value, and is the parameters of `RESERVE`. `id` is random, so that calls
    with equal values do not use up each other's. `digest`: SHA-256; empty for a blob."""

    id: HexId
    size: Annotated[int, msgspec.Meta(gt=0, le=BLOB_BYTES_MAX)]
    digest: Annotated[bytes, msgspec.Meta(max_length=32)]


class Chunk(msgspec.Struct, frozen=True):
    """The parameters of `UPLOAD`, and without `data` those of `DOWNLOAD`."""

    id: HexId
    offset: UInt
    data: bytes = b""


class Transfer(msgspec.Struct, frozen=True):
    """The parameters of `BLOB_ACTIONS`. `id`: of the ticket. `owner`: for the blob of `SHARE`.
    `ref`: the blob of `FETCH`."""

    id: HexId
    owner: Annotated[str, msgspec.Meta(max_length=512)] = ""
    ref: BlobRef | None = None


class TransferState(msgspec.Struct, frozen=True):
    """The reply to `FETCH` and `SHARE`. `ref`: None until the blob is on the agent's host."""

    instance: str
    ref: BlobRef | None = None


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
