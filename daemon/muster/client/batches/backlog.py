"""The open calls of an executor: which go into the next chunk, and which have ended.

A call is in one place at a time: it waits here, or is in one job. It leaves with the first news of
that job, so its future is set once, however often the job has run.

The first calls of a function travel alone. Their time and the size of their results decide how many
share a chunk from then on. Only a window of jobs is under way, so the other calls can be cancelled,
and several executors share a pool.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Hashable, Iterator
from concurrent.futures import Future
from typing import Any, Final

import msgspec

from muster.client.agents import CallRefused
from muster.client.batches.pickling import PYTHON
from muster_protocol.agents.batches import (
    PICKLE_BYTES_MAX,
    RESULTS_BYTES,
    Chunk,
    ChunkResult,
    Collected,
    Returned,
    job_id,
)
from muster_protocol.base.wire.framing import encode
from muster_protocol.errors import UsageError

CHUNK_S: Final = 0.1
"""The work in one chunk: some ten round trips to the queue, and well below `CHUNK_S_MAX`."""

CHUNK_CALLS_MAX: Final = 500
"""Each adds up to 10 bytes to its pickles, and all must fit a job."""

JOBS_PER_PROCESS: Final = 2
"""One runs, and one waits, so that no process waits for the client."""

CRASHES_MAX: Final = 3
"""A call fails when so many processes have died in it. One may have been killed by chance."""


class Function(msgspec.Struct, frozen=True):
    """A pickled function. `name`: for messages. `calls_max`: in one chunk. `code`: a hash of its
    code, without the data that it uses."""

    name: str
    data: bytes
    calls_max: int = CHUNK_CALLS_MAX
    code: int = 0


class Call(msgspec.Struct):
    """One call with its pickled arguments. `code`: a hash of the functions among them."""

    future: Future[Any]
    function: Function
    arguments: bytes
    code: int = 0
    crashes: int = 0

    @property
    def kind(self) -> Hashable:
        """Calls of one kind run the same code, so they share an estimate. The name alone would not
        tell two lambdas apart, and the pickle of a closure changes with its data."""
        return self.function.name, self.function.code, self.code

    def begin(self) -> bool:
        """Mark the future as running. False if it is cancelled: then forget this call."""
        return self.future.running() or self.future.set_running_or_notify_cancel()


End = tuple[Call, Returned | Exception]


class Backlog:
    """Does no I/O, takes no lock, and runs no callback of a future."""

    def __init__(self, executor: str) -> None:
        self.waiting = deque[Call]()
        self.jobs: dict[str, list[Call]] = {}
        self._executor = executor
        self._number = 0
        self._processes = 1
        self._weights: dict[Hashable, float] = {}
        """The part of a chunk that one call fills, by its kind."""

    def new_jobs(self, digest: str) -> dict[str, Chunk]:
        """Fill the window. Returns the jobs to put, by id. `digest`: as in `Chunk`."""
        jobs = {}
        while len(self.jobs) < JOBS_PER_PROCESS * self._processes and (calls := self._next_calls()):
            self._number += 1
            id_ = job_id(self._executor, self._number)
            self.jobs[id_] = calls
            indexes: dict[bytes, int] = {}
            pairs = [
                (indexes.setdefault(call.function.data, len(indexes)), call.arguments)
                for call in calls
            ]
            jobs[id_] = Chunk(digest, PYTHON, [*indexes], pairs)
        return jobs

    def receive(self, news: Collected) -> list[End]:
        """Take the news of jobs. Returns the calls that have ended; the others wait again."""
        self._processes = news.processes or self._processes
        ends = list[End]()
        for id_ in news.missing:
            self.waiting.extendleft(reversed(self.jobs.pop(id_, [])))
        for id_, reason in news.failed.items():
            ends += self._failed(self.jobs.pop(id_, []), reason)
        for id_, result in news.done.items():
            if calls := self.jobs.pop(id_, []):
                ends += self._done(calls, result)
        return ends

    def clear(self) -> list[Call]:
        """Forget all calls. Returns those that are not cancelled."""
        calls = [*(call for calls in self.jobs.values() for call in calls), *self.waiting]
        self.jobs.clear()
        self.waiting.clear()
        return [call for call in calls if call.begin()]

    def _next_calls(self) -> list[Call]:
        calls = list[Call]()
        functions = set[bytes]()
        size = 0
        weight = 0.0
        while self.waiting:
            call = self.waiting[0]
            function = call.function
            its_size = len(call.arguments)
            if function.data not in functions:
                its_size += len(function.data)
            its_weight = max(self._weights.get(call.kind, 1.0), 1 / function.calls_max)
            if calls and (size + its_size > PICKLE_BYTES_MAX or round(weight + its_weight, 6) > 1):
                break
            if self.waiting.popleft().begin():
                calls.append(call)
                functions.add(function.data)
                size += its_size
                weight += its_weight
        return calls

    def _done(self, calls: list[Call], result: ChunkResult) -> Iterator[End]:
        if result.refusal:
            yield from ((call, UsageError(result.refusal)) for call in calls)
            return
        count = len(result.returned)
        weight = max(result.seconds / CHUNK_S, len(encode(result.returned)) / RESULTS_BYTES)
        for call, returned in zip(calls, result.returned, strict=False):
            self._weights[call.kind] = weight / count
            yield call, returned
        rest = calls[count:]
        if result.crash and rest:
            rest[0].crashes += 1
            if rest[0].crashes >= CRASHES_MAX:
                reason = f"its process has died {CRASHES_MAX} times, last {result.crash}"
                yield _crashed(rest.pop(0), reason)
        self.waiting.extendleft(reversed(rest))

    def _failed(self, calls: list[Call], reason: str) -> Iterator[End]:
        """Whole consumers have died with this job. Any of its calls may be the cause."""
        if len(calls) == 1:
            yield _crashed(calls[0], reason)
            return
        for call in reversed(calls):
            call.function = msgspec.structs.replace(call.function, calls_max=1)
            self.waiting.appendleft(call)


def _crashed(call: Call, reason: str) -> End:
    return call, CallRefused(f"{call.function.name} has failed: {reason}", "crashed")
