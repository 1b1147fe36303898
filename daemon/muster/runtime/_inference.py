"""Inference actions: plain methods that only read, and run in threads of their own.

    calls ─▶ `SharedSlots` of all keys ─▶ `Inference`: jobs in order of arrival ─▶ its threads

To the rest of the runtime, such an action is an `async` one. Its threads belong to the process, as
its resources do: with `threads=1`, a model is never entered twice, however many keys or instances
share it. The threads form the batches themselves, so the next batch never waits for the event loop.

**Batches.** The first parameter is a list or an array. The items of several calls are joined, and
the result is cut apart again. So the method has the same signature with and without batching, and
type checkers can check its calls. A batch has calls to one agent, with equal further arguments.

**Errors.** A batch that fails is halved, and each half runs again, until the calls at fault are
alone. That is safe because the action only reads. It also helps if a GPU runs out of memory.

**Copies.** A method that may run again gets copies of its arguments, because it may change them
before it fails. Results are copied too: a model may write the next ones into the same buffer.
"""

from __future__ import annotations

import collections
import contextlib
import contextvars
import copy
import inspect
import itertools
import logging
import math
import sys
import threading
import time
import traceback
import typing
from collections.abc import Awaitable, Callable
from concurrent.futures import Future
from dataclasses import dataclass
from typing import Any, Final

import msgspec
import trio

from muster.runtime._threads import THREADS
from muster_protocol.agents import arrays, values
from muster_protocol.agents.type_hints import members
from muster_protocol.errors import LocalError, UsageError

THREADS_MAX: Final = 1_024
BATCH_SIZE_MAX: Final = 65_536
BATCH_WAIT_S_MAX: Final = 10.0
"""A third of a call's default timeout."""

_SCALARS: Final = frozenset({str, int, float, bool, bytes, memoryview, type(None)})


@dataclass(frozen=True, slots=True)
class Batch:
    """How an inference action joins concurrent calls: `@muster.action(batch=muster.Batch(32))`.

    - `size`: the most items that the method gets at once. A call with more items is split, unless a
      further argument has as many.
    - `wait_s`: how long a call waits for others to join it, if a thread is idle.

    Errors: UsageError if `size` is not from 2 to 65,536, or `wait_s` not from 0 to 10.
    """

    size: int
    wait_s: float = 0.005

    def __post_init__(self) -> None:
        if type(self.size) is not int or not 2 <= self.size <= BATCH_SIZE_MAX:
            rule = f"a whole number from 2 to {BATCH_SIZE_MAX}"
            raise UsageError(f"the size of a batch is {rule}, but not {self.size!r}")
        if not (isinstance(self.wait_s, int | float) and 0 <= self.wait_s <= BATCH_WAIT_S_MAX):
            rule = f"a number of seconds from 0 to {BATCH_WAIT_S_MAX:g}"
            raise UsageError(f"wait_s of a batch is {rule}, but not {self.wait_s!r}")


class BatchMismatch(LocalError):
    """A batched method has not returned one result for each item."""


def checked_threads(
    function: Callable[..., Any], threads: int | None, batch: Batch | None, *, is_allowed: bool
) -> int:
    """The threads of an action with these options; 0 if it is no inference action. `is_allowed`:
    it is a `read_only` method. Errors: UsageError."""
    if threads is None and batch is None:
        return 0
    place = getattr(function, "__qualname__", "an action")
    if inspect.iscoroutinefunction(function) or inspect.isasyncgenfunction(function):
        raise UsageError(f"{place}: threads and batch are for a plain def: remove `async`")
    if not is_allowed:
        raise UsageError(f"{place}: threads and batch are for methods with read_only=True")
    if not isinstance(batch, Batch | None):
        raise UsageError(f"{place}: write batch=muster.Batch(32), not batch={batch!r}")
    if threads is not None and (type(threads) is not int or not 1 <= threads <= THREADS_MAX):
        rule = f"a whole number from 1 to {THREADS_MAX}"
        raise UsageError(f"{place}: threads is {rule}, but not {threads!r}")
    return threads or 1


def check_batched(place: str, parameters: list[Any], reply: Any) -> None:
    """Errors: UsageError unless a method with these annotations takes and returns many items."""
    if not parameters or not _has_items(parameters[0]):
        example = "such as `texts: list[str]`"
        raise UsageError(f"{place}: with batch, the first parameter is a list or array, {example}")
    if reply is not Any and not _has_items(reply):
        raise UsageError(
            f"{place}: with batch, return a list or an array: one result for each item"
        )


def _has_items(kind: Any) -> bool:
    bare = (member for member, _ in members(kind))
    return all((typing.get_origin(each) or each) is list or arrays.is_array(each) for each in bare)


_Kind = tuple[object, ...]
"""The identity of the agent, and then all else that the jobs of a batch have in common."""


class _Job(msgspec.Struct, eq=False):
    """One call, or one piece of a call that exceeds a batch."""

    agent: Any
    arguments: dict[str, Any]
    items: Any
    """The first argument; () without batching."""
    kind: _Kind
    """Only jobs of the same kind share a batch."""
    context: contextvars.Context
    token: trio.lowlevel.TrioToken
    future: Future[Any] = msgspec.field(default_factory=Future)
    has_begun: trio.Event = msgspec.field(default_factory=trio.Event)
    has_ended: trio.Event = msgspec.field(default_factory=trio.Event)
    queued_at: float = msgspec.field(default_factory=time.monotonic)


class Inference:
    """The threads of one action, and the jobs that wait for them."""

    def __init__(
        self,
        method: Callable[..., Any],
        *,
        threads: int,
        batch: Batch | None,
        timeout_s: float,
        timed_out: Callable[[], Exception],
    ) -> None:
        self._method = method
        self._threads_max = threads
        self._batch = batch
        self._timeout_s = timeout_s
        self._timed_out = timed_out
        self._changed = threading.Condition()
        """Guards the three fields below."""
        self._jobs = collections.deque[_Job]()
        self._threads = 0
        self._idle_threads = 0

    def as_coroutine(self) -> Callable[..., Awaitable[Any]]:
        """An `async` method for trio, which runs the plain one in a thread."""

        async def infer(agent: Any, /, **arguments: Any) -> Any:
            if self._batch is None:
                return await self._submit(agent, arguments, (), ())
            return await self._submit_pieces(agent, arguments, self._batch.size)

        infer.__name__ = self._method.__name__
        return infer

    async def _submit_pieces(self, agent: Any, arguments: dict[str, Any], size: int) -> Any:
        """The pieces of a large call run one after the other, so other calls get their turn."""
        (name, items), *others = arguments.items()
        if _length(items) is None:
            raise UsageError(f"parameter {name!r}: expected an array with at least one dimension")
        layout = (items.dtype, items.shape[1:]) if arrays.is_array(type(items)) else None
        rest = values.encoded(others, "a parameter") if others else b""
        kind = id(agent.current.instance), layout, rest, len(items) > 0
        if len(items) <= size or any(_length(other) == len(items) for _, other in others):
            # Such an argument may have a value for each item, which the pieces would misalign.
            return await self._submit(agent, arguments, items, kind)
        results = [
            await self._submit(agent, arguments, items[start : start + size], kind)
            for start in range(0, len(items), size)
        ]
        if len({getattr(each, "shape", ())[1:] for each in results}) > 1:
            reason = "the batches of this call have results of different shapes"
            raise BatchMismatch(f"{reason}: pad them to a fixed width, or return a list")
        return _joined(results)

    async def _submit(self, agent: Any, arguments: dict[str, Any], items: Any, kind: _Kind) -> Any:
        context = contextvars.copy_context()
        token = trio.lowlevel.current_trio_token()
        job = _Job(agent, arguments, items, kind, context, token)
        threads = THREADS.get()
        threads.add(job.future)
        try:
            self._enqueue(job)
            await job.has_begun.wait()  # to wait for a thread takes none of the timeout
            with agent.current.clock.move_on_after(self._timeout_s):
                await job.has_ended.wait()
                return job.future.result()
            raise self._timed_out()
        finally:
            with self._changed:
                threads.stop_waiting(job.future)
                if job.future.cancelled():
                    self._jobs.remove(job)

    def _enqueue(self, job: _Job) -> None:
        """Errors: RuntimeError if the host allows no more threads."""
        with self._changed:
            self._jobs.append(job)
            if self._idle_threads < len(self._jobs) and self._threads < self._threads_max:
                name = f"muster-{self._method.__name__}"
                threading.Thread(target=self._serve, name=name, daemon=True).start()
                self._threads += 1
            self._changed.notify()

    # --- in the threads -----------------------------------------------------------------------

    def _serve(self) -> None:
        """A thread never ends, because libraries such as PyTorch keep a pool for each thread."""
        while True:
            jobs = self._take()
            _set_in_trio(jobs[0].token, [job.has_begun for job in jobs])
            self._run(jobs)
            del jobs  # they refer to the resources, which must be freed when their agents stop

    def _take(self) -> list[_Job]:
        """Wait until the oldest job is due, and take it with those that may join it."""
        with self._changed:
            self._idle_threads += 1
            while True:
                jobs, wait_s = self._next_batch()
                if wait_s <= 0:
                    break
                del jobs  # their callers may leave, and their arguments may be large
                self._changed.wait(None if wait_s == math.inf else wait_s)
            self._idle_threads -= 1
            for job in jobs:
                self._jobs.remove(job)
                job.future.set_running_or_notify_cancel()
            if self._jobs:
                self._changed.notify()
            return jobs

    def _next_batch(self) -> tuple[list[_Job], float]:
        """The jobs that would run now, and how long they should wait for more."""
        if not self._jobs:
            return [], math.inf
        first = self._jobs[0]
        if self._batch is None:
            return [first], 0.0
        jobs = []
        free = self._batch.size
        for job in self._jobs:
            if job.kind == first.kind:
                free -= len(job.items)
                if free >= 0 or job is first:
                    jobs.append(job)
                if free <= 0:
                    return jobs, 0.0
        if self._jobs[-1].kind[0] != first.kind[0]:
            return jobs, 0.0  # further keys may wait for the slots of these two
        return jobs, first.queued_at + self._batch.wait_s - time.monotonic()

    def _run(self, jobs: list[_Job]) -> bool:
        """Give each job its result or its error. Returns whether all have succeeded at once."""
        try:
            # The newest job has the newest state, which includes what each caller has written.
            results = jobs[-1].context.run(self._call, jobs)
        except BaseException as error:  # noqa: BLE001 (the user's code; its caller gets the error)
            if len(jobs) == 1:
                jobs[0].future.set_exception(_as_exception(error))
                _set_in_trio(jobs[0].token, [jobs[0].has_ended])
                return False
            reason = "".join(traceback.format_exception_only(error)).strip()  # `str` may raise
        else:
            for job, result in zip(jobs, results, strict=True):
                job.future.set_result(result)
            _set_in_trio(jobs[0].token, [job.has_ended for job in jobs])
            return True
        # This is outside of `except`, so that the traceback no longer holds the batch's memory.
        middle = len(jobs) // 2
        if self._run(jobs[:middle]) & self._run(jobs[middle:]):
            what = f"action {self._method.__name__} has failed for {len(jobs)} calls at once"
            text = f"{what}, but not in smaller batches: {reason}"
            jobs[-1].context.run(logging.getLogger("muster").warning, text)
        return False

    def _call(self, jobs: list[_Job]) -> list[Any]:
        """Call the method once. Returns the result of each job. Errors: any."""
        newest = jobs[-1]
        if self._batch is None:
            return [_copied(self._method(newest.agent, **newest.arguments))]
        items = _joined([job.items for job in jobs])
        count = len(items)
        first_parameter = next(iter(newest.arguments))
        arguments = {**newest.arguments, first_parameter: items}
        if len(jobs) > 1:
            arguments = {name: _copied(value) for name, value in arguments.items()}
        results = self._method(newest.agent, **arguments)
        # A tuple, such as `labels, scores`, would pass for the results of two items.
        if not (isinstance(results, list) or arrays.is_array(type(results))):
            raise BatchMismatch(f"expected a list or a numpy array, got a {type(results).__name__}")
        if (length := _length(results)) != count:
            got = "an array without dimensions" if length is None else length
            raise BatchMismatch(f"expected a result for each of {count} items, got {got}")
        results = _copied(results)
        ends = itertools.accumulate((len(job.items) for job in jobs), initial=0)
        return [results[start:end] for start, end in itertools.pairwise(ends)]


def _length(value: Any) -> int | None:
    """The number of items of a list, a tuple or an array; None for any other value."""
    is_array = arrays.is_array(type(value)) and value.ndim > 0
    return len(value) if is_array or isinstance(value, list | tuple) else None


def _joined(parts: list[Any]) -> Any:
    """One list or array with the items of all parts."""
    if arrays.is_array(type(parts[0])):
        return sys.modules["numpy"].concatenate(parts)
    return [item for part in parts for item in part]


def _copied(value: Any) -> Any:
    """A deep copy. For lists of numbers or texts, it is many times faster than `deepcopy`."""
    if type(value) is list:
        return [each if type(each) in _SCALARS else _copied(each) for each in value]
    return value if type(value) in _SCALARS else copy.deepcopy(value)


def _as_exception(error: BaseException) -> Exception:
    """`sys.exit` in a library must fail only its call."""
    if isinstance(error, Exception):
        return error
    failure = RuntimeError(f"it has raised {error!r}")
    failure.__cause__ = error
    return failure


def _set_in_trio(token: trio.lowlevel.TrioToken, events: list[trio.Event]) -> None:
    """Set these events from a thread, with one wake-up of trio."""

    def set_all() -> None:
        for event in events:
            event.set()

    with contextlib.suppress(trio.RunFinishedError):  # the process or the test has ended
        token.run_sync_soon(set_all)
