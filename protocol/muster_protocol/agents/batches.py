"""The messages between an executor, the queue of its pool, and the consumers.

A job of that queue is a *chunk* of function calls. Its consumer runs them in order, and stops early
if they take long, if their results fill the job, or if its process dies. The executor sends the
rest again. So a wrong guess of a chunk's size costs one round trip, and no call runs twice for it.

Large pickles and buffers travel as transient blobs, which the queue's name owns. If one is lost,
the executor sends its call again. Release 0.4.0 knows no blobs: its consumers refuse such a chunk,
its queues do not set `Collected.has_blobs`, and its executors do not set `Chunk.takes_blobs`.
"""

from __future__ import annotations

from typing import Final

import msgspec

from muster_protocol.blobs.messages import BlobRef
from muster_protocol.errors import UsageError

PICKLE_BYTES_MAX: Final = 50 * 1024
"""A function with its arguments, or one result, inside a job. Larger ones travel as blobs."""

BUFFER_BYTES_MIN: Final = 256 * 1024
"""A smaller buffer stays in its pickle, because a copy is cheaper than another blob."""

BUFFERS_MAX: Final = 64
HEAD_BYTES_MAX: Final = 8 * 1024
REF_BYTES: Final = 256
"""A large value has at most so many buffers beside its pickle, which stays in the job up to this
size. With these bytes for each reference, a function and its arguments fit one job."""

CHUNK_BLOB_BYTES: Final = 2 * 1024 * 1024
"""A chunk ends with so many bytes of new inputs or of results. They outweigh the cost of a job."""

BLOB_LEASE_S: Final = 15.0
"""Hosts keep the inputs of a silent executor for so long, unless a job needs them."""

Pickled = bytes | tuple[bytes | BlobRef, ...]
"""A small pickle, or else a pickle followed by its out-of-band buffers."""

RESULTS_BYTES: Final = 8 * 1024
"""A chunk stops once its results have this size. The last one may be of any size, and all together
must fit a job's 60 KiB."""

CHUNK_S_MAX: Final = 0.25
"""No call of a chunk begins later than this after the first one: other processes may be idle."""

ABANDONED_AFTER_S: Final = 120.0
"""The queue drops the jobs of an executor that is silent for so long. Failovers take much less."""

CALLER_VARIABLE: Final = "MUSTER_POOL_CALLER"
"""Names a pool's process, for the executors that its calls open. Their jobs are *nested*."""


class PoolCode(msgspec.Struct, frozen=True):
    """The Python files of a pool. `files`: the SHA-256 of each, by path. `digest`: of all."""

    digest: str
    files: dict[str, str]


class Chunk(msgspec.Struct, frozen=True):
    """The data of a job. `digest`: of the code that the executor has checked. `python`: its minor
    version. `calls`: an index into `functions`, and the pickled arguments. `takes_blobs`: results
    may be large. `contexts`: the index of each call whose trace context (`agents.trace_context`)
    differs from that of the call before it, with the context."""

    digest: str
    python: str
    functions: list[Pickled]
    calls: list[tuple[int, Pickled]]
    takes_blobs: bool = False
    contexts: list[tuple[int, str]] = []


class Returned(msgspec.Struct, frozen=True, array_like=True):
    """The end of one call: its pickled result, or with a `traceback` its exception."""

    value: Pickled
    traceback: str = ""


class ChunkResult(msgspec.Struct, frozen=True):
    """The ends of a chunk's first calls, which took `seconds`. `crash`: how the process has died in
    the next one. `refusal`: why none may run. `lost`: why a blob of the next one could not
    travel. `missing`: the ids of the inputs to upload again."""

    returned: list[Returned] = []
    seconds: float = 0.0
    crash: str = ""
    refusal: str = ""
    lost: str = ""
    missing: list[str] = []


class Collected(msgspec.Struct, frozen=True):
    """Notice of an executor's jobs, by id. `failed`: why the queue has given up. `missing`: it does
    not have these. `processes`: of all hosts of the pool. `has_blobs`: the queue tracks them."""

    done: dict[str, ChunkResult] = {}
    failed: dict[str, str] = {}
    missing: list[str] = []
    processes: int = 0
    has_blobs: bool = False


def refs_of(value: Pickled) -> list[BlobRef]:
    """The blobs of a value."""
    return [] if isinstance(value, bytes) else [ref for ref in value if isinstance(ref, BlobRef)]


def blob_bytes(value: Pickled) -> int:
    """The size of a value's blobs."""
    return 0 if isinstance(value, bytes) else sum(ref.size for ref in refs_of(value))


def check_owner(ref: BlobRef, queue: str) -> None:
    """Errors: UsageError if the blob is not this pool's. Its reader may have wider rights."""
    if ref.owner != queue:
        raise UsageError(f"the job names a blob of {ref.owner}, and not one of {queue}")


def executor_id(caller: str, random: str) -> str:
    """The id of an executor. `caller`: the pool's process in which it is opened, or ""."""
    return f"{caller}.{random}" if caller else random


def caller_of(job: str) -> str:
    """The pool's process that has put the job with this id; "" if it is not nested."""
    return job.rpartition(".")[0]


def job_id(executor: str, number: int) -> str:
    """The id of an executor's job."""
    return f"{executor}-{number}"


def executor_of(job: str) -> str:
    """The executor that has put the job with this id."""
    return job.rpartition("-")[0]
