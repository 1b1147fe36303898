"""The messages between an executor, the queue of its pool, and the consumers.

A job of that queue is a *chunk* of function calls. Its consumer runs them in order, and stops early
if they take long, if their results fill the job, or if its process dies. The executor sends the
rest again. So a wrong guess of a chunk's size costs one round trip, and no call runs twice for it.
"""

from __future__ import annotations

from typing import Final

import msgspec

PICKLE_BYTES_MAX: Final = 50 * 1024
"""A function with its arguments, or one result."""

RESULTS_BYTES: Final = 8 * 1024
"""A chunk stops once its results have this size. The last one may be of any size, and all together
must fit a job's 60 KiB."""

CHUNK_S_MAX: Final = 0.25
"""No call of a chunk begins later than this after the first one: other processes may be idle."""

ABANDONED_AFTER_S: Final = 120.0
"""The queue drops the jobs of an executor that is silent for so long. Failovers take much less."""


class PoolCode(msgspec.Struct, frozen=True):
    """The Python files of a pool. `files`: the SHA-256 of each, by path. `digest`: of all."""

    digest: str
    files: dict[str, str]


class Chunk(msgspec.Struct, frozen=True):
    """The data of a job. `digest`: of the code that the executor has checked. `python`: its minor
    version. `calls`: an index into `functions`, and the pickled arguments."""

    digest: str
    python: str
    functions: list[bytes]
    calls: list[tuple[int, bytes]]


class Returned(msgspec.Struct, frozen=True, array_like=True):
    """The end of one call: its pickled result, or with a `traceback` its exception."""

    value: bytes
    traceback: str = ""


class ChunkResult(msgspec.Struct, frozen=True):
    """The ends of a chunk's first calls, which took `seconds`. `crash`: how the process has died in
    the next one. `refusal`: why none may run."""

    returned: list[Returned] = []
    seconds: float = 0.0
    crash: str = ""
    refusal: str = ""


class Collected(msgspec.Struct, frozen=True):
    """Notice of an executor's jobs, by id. `failed`: why the queue has given up. `missing`: it does
    not have these. `processes`: of all hosts of the pool."""

    done: dict[str, ChunkResult] = {}
    failed: dict[str, str] = {}
    missing: list[str] = []
    processes: int = 0


def job_id(executor: str, number: int) -> str:
    """The id of an executor's job."""
    return f"{executor}-{number}"


def executor_of(job: str) -> str:
    """The executor that has put the job with this id."""
    return job.rpartition("-")[0]
