"""The open calls of an executor: which go into the next chunk, and which have ended.

A call is in one place at a time: it waits here, or is in one job. It leaves with the first news of
that job, so its future is set once, however often the job has run.

The first calls of a function travel alone. Their time and the size of their results decide how many
share a chunk from then on. Only a window of jobs is under way, so the other calls can be cancelled,
and several executors share a pool.
"""

from __future__ import annotations

import itertools
import math
from collections import deque
from collections.abc import Callable, Hashable, Iterator
from concurrent.futures import Future
from typing import Any, Final

import msgspec

from muster.client.agents import CallRefused
from muster.client.batches.flow import Flow
from muster.client.batches.parts import Input, Part, inline_size
from muster.client.batches.pickling import PYTHON
from muster_protocol.agents.batches import (
    CHUNK_BLOB_BYTES,
    PICKLE_BYTES_MAX,
    RESULTS_BYTES,
    Chunk,
    ChunkResult,
    Collected,
    Pickled,
    Returned,
    blob_bytes,
    job_id,
)
from muster_protocol.base.wire.framing import encode
from muster_protocol.blobs.messages import BlobRef
from muster_protocol.errors import UsageError

CHUNK_S: Final = 0.1
"""The work in one chunk: some ten round trips to the queue, and well below `CHUNK_S_MAX`."""

CHUNK_CALLS_MAX: Final = 500
"""Each adds up to 10 bytes to its pickles, and all must fit a job."""

CONTEXT_OVERHEAD_BYTES: Final = 8
"""The index and the length beside each of `Chunk.contexts`."""

JOBS_PER_PROCESS: Final = 2
"""One runs, and one waits, so that no process waits for the client."""

CRASHES_MAX: Final = 3
"""A call fails when so many processes have died in it. One may have been killed by chance."""

LOSSES_MAX: Final = 5
"""A call fails when its blobs were lost so often, as it does after so many host failures."""


class Function(msgspec.Struct, frozen=True):
    """A pickled function. `name`: for messages. `calls_max`: in one chunk. `code`: a hash of its
    code, without the data that it uses."""

    name: str
    data: Input
    calls_max: int = CHUNK_CALLS_MAX
    code: int = 0


class Call(msgspec.Struct):
    """One call with its pickled arguments. `code`: a hash of the functions among them.
    `parts`: of its function and its arguments. `new_bytes`: of those that no earlier call has.
    `context`: of the span in which it was submitted."""

    future: Future[Any]
    function: Function
    arguments: Input
    code: int = 0
    parts: list[Part] = []
    new_bytes: int = 0
    flow: Flow | None = None
    crashes: int = 0
    losses: int = 0
    context: str = ""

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
        self.processes = 1
        self._paused: dict[Flow, deque[Call]] = {}
        """Calls that have let others pass, because their `map` has too many unread results."""
        self._weights: dict[Hashable, float] = {}
        """The part of a chunk that one call fills, by its kind."""

    @property
    def is_empty(self) -> bool:
        """Whether no call is open."""
        return not (self.waiting or self.jobs or self._paused)

    def unsent(self) -> list[Call]:
        """The calls that are in no job."""
        return [*(call for calls in self._paused.values() for call in calls), *self.waiting]

    def new_jobs(self, jobs_max: int | None = None) -> dict[str, list[Call]]:
        """Fill the window. Returns the jobs to put, by id."""
        jobs = {}
        window = min(JOBS_PER_PROCESS * self.processes, jobs_max or math.inf)
        while len(self.jobs) < window and (calls := self._next_calls()):
            self._number += 1
            id_ = job_id(self._executor, self._number)
            self.jobs[id_] = jobs[id_] = calls
        return jobs

    def receive(self, news: Collected) -> list[End]:
        """Take the news of jobs. Returns the calls that have ended; the others wait again."""
        self.processes = news.processes or self.processes
        ends = list[End]()
        for id_ in news.missing:
            self.waiting.extendleft(reversed(self.jobs.pop(id_, [])))
        for id_, reason in news.failed.items():
            ends += self._failed(self.jobs.pop(id_, []), reason)
        for id_, result in news.done.items():
            if calls := self.jobs.pop(id_, []):
                ends += self._done(calls, result)
        return ends

    def refuse(self, id_: str, call: Call, error: Exception) -> list[End]:
        """A call of this job cannot be sent. The others wait again."""
        calls = self.jobs.pop(id_, [])
        self.waiting.extendleft(each for each in reversed(calls) if each is not call)
        return [(call, error)] if calls else []

    def clear(self) -> list[Call]:
        """Forget all calls, and return them."""
        calls = [*(call for calls in self.jobs.values() for call in calls), *self.unsent()]
        self.jobs.clear()
        self.waiting.clear()
        self._paused.clear()
        return calls

    def _next_line(self) -> deque[Call]:
        """The line whose first call is next. A retry never pauses: the reader may wait for it."""
        if self._paused and self.waiting and self.waiting[0].future.running():
            return self.waiting
        for flow, line in [*self._paused.items()]:
            if not line:
                del self._paused[flow]
            elif not flow.is_paused:
                return line
        while self.waiting and (call := self.waiting[0]).flow is not None:
            if not (call.flow.is_paused or call.flow in self._paused) or call.future.running():
                break
            self._paused.setdefault(call.flow, deque()).append(self.waiting.popleft())
        return self.waiting

    def _next_calls(self) -> list[Call]:
        calls = list[Call]()
        functions = set[Input]()
        size = 0
        weight = 0.0
        while line := self._next_line():
            call = line[0]
            if calls and bool(call.parts) != bool(calls[0].parts):
                break  # a consumer of an earlier release refuses the whole chunk
            function = call.function
            its_size = inline_size(call.arguments)
            if call.context != (calls[-1].context if calls else ""):
                its_size += len(call.context) + CONTEXT_OVERHEAD_BYTES
            if function.data not in functions:
                its_size += inline_size(function.data)
            its_weight = max(self._weights.get(call.kind, 1.0), 1 / function.calls_max)
            its_weight = max(its_weight, call.new_bytes / CHUNK_BLOB_BYTES)
            if calls and (size + its_size > PICKLE_BYTES_MAX or round(weight + its_weight, 6) > 1):
                break
            if line.popleft().begin():
                calls.append(call)
                functions.add(function.data)
                size += its_size
                weight += its_weight
        return calls

    def _done(self, calls: list[Call], result: ChunkResult) -> Iterator[End]:
        if result.refusal:
            hint = ". Large values need a pool of this release" if calls[0].parts else ""
            yield from ((call, UsageError(result.refusal + hint)) for call in calls)
            return
        count = len(result.returned)
        weight = max(result.seconds / CHUNK_S, len(encode(result.returned)) / RESULTS_BYTES)
        sizes = [blob_bytes(returned.value) for returned in result.returned]
        weight = max(weight, sum(sizes) / CHUNK_BLOB_BYTES)
        for call, returned, size in zip(calls, result.returned, sizes, strict=False):
            if size and call.flow is not None:
                call.flow.count_result(call.future, size)
            self._weights[call.kind] = weight / count
            yield call, returned
        rest = calls[count:]
        if result.crash and rest:
            rest[0].crashes += 1
            if rest[0].crashes >= CRASHES_MAX:
                reason = f"its process has died {CRASHES_MAX} times, last {result.crash}"
                yield _crashed(rest.pop(0), reason)
        elif result.lost and rest:
            rest[0].losses += 1
            if rest[0].losses >= LOSSES_MAX:
                reason = f"its data was lost {LOSSES_MAX} times, last {result.lost}"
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


def chunk_of(
    calls: list[Call], digest: str, ref_of: Callable[[Part], BlobRef], *, takes_blobs: bool
) -> Chunk:
    """The data of a job with these calls."""

    def sent(value: Input) -> Pickled:
        if isinstance(value, bytes):
            return value
        return tuple(ref_of(each) if isinstance(each, Part) else each for each in value)

    indexes: dict[Input, int] = {}
    pairs = [
        (indexes.setdefault(call.function.data, len(indexes)), sent(call.arguments))
        for call in calls
    ]
    neighbours = enumerate(itertools.pairwise(["", *(call.context for call in calls)]))
    contexts = [(number, context) for number, (before, context) in neighbours if context != before]
    return Chunk(digest, PYTHON, [*map(sent, indexes)], pairs, takes_blobs, contexts)


def _crashed(call: Call, reason: str) -> End:
    return call, CallRefused(f"{call.function.name} has failed: {reason}", "crashed")
