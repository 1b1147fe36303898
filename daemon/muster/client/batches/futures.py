"""The side of an executor that faces its user. `muster.testing` shares it."""

from __future__ import annotations

import abc
import functools
import inspect
import threading
import weakref
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Executor, Future
from typing import Any, ParamSpec, Self, TypeVar, cast

from msgspec.structs import replace

from muster.client import _spans
from muster.client.batches.backlog import CHUNK_CALLS_MAX, Call, End, Function
from muster.client.batches.flow import Flow
from muster.client.batches.generators import GeneratorIds
from muster.client.batches.parts import Parts, count_new_bytes, inline_size, parts_of
from muster.client.batches.pickling import Read, SharedValue, pickled_input, unpickled
from muster_protocol.agents.batches import PICKLE_BYTES_MAX
from muster_protocol.errors import UsageError

P = ParamSpec("P")
T = TypeVar("T")


class PicklingExecutor(Executor, abc.ABC):
    """A `concurrent.futures.Executor` whose functions run on a pool. Threads may share it."""

    def __init__(self) -> None:
        self._is_shut_down = False
        self._generators = GeneratorIds()
        self._parts = Parts()
        self._changed = threading.Condition()
        """Guards the flows and the open calls."""
        self._flows = weakref.WeakSet[Flow]()
        self._jobs_max: int | None = None
        """For joblib's `n_jobs`."""

    def submit(self, fn: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> Future[T]:
        """Schedule `fn(*args, **kwargs)`, and return its future at once. If the call cannot be
        pickled, or is too large, the future has that error.

        Errors: RuntimeError after `shutdown`, or in an `atexit` handler;
        BrokenExecutor if the pool is gone.
        """
        own = self._own()
        own._check_open()
        return own._submit(fn, args, kwargs, _spans.current())

    def put(self, value: T) -> T:
        """Pickle `value` once, and return a handle that stands for it anywhere in the arguments or
        the closure of a call. The function gets its own copy of the value.

        A large value reaches each host once, with the first call that needs it. It is freed when
        the handle and its calls are gone. Type checkers take the handle for the value.

        Errors: UsageError above 2 GiB; whatever pickling raises; those of `submit`.
        """
        own = self._own()
        own._check_open()
        sections, _ = pickled_input(value, "the value", own._generators)
        return cast("T", SharedValue(own._parts.input_of(sections, PICKLE_BYTES_MAX)))

    @abc.abstractmethod
    def cancel_all(self) -> None:
        """Cancel all open calls of this executor, and kill those that run. Their futures raise
        `CancelledError`. The executor stays usable."""

    def map(
        self,
        fn: Callable[..., T],
        *iterables: Iterable[Any],
        timeout: float | None = None,
        chunksize: int = CHUNK_CALLS_MAX,
        **options: Any,
    ) -> Iterator[T]:
        """Apply a function to each input, and yield the results in order. Chunks adapt to the
        function, and `chunksize` is only their limit. Large inputs are read as calls end, and calls
        wait while many large results are unread."""
        if (own := self._own()) is not self:
            return own.map(fn, *iterables, timeout=timeout, chunksize=chunksize, **options)
        if chunksize < 1:
            raise ValueError("chunksize must be at least 1")
        function = self._prepared(fn, min(chunksize, CHUNK_CALLS_MAX), is_shared=True)
        if any(value is not None for value in options.values()):  # `buffersize` of Python 3.14
            return super().map(cast("Any", function), *iterables, timeout=timeout, **options)
        flow = Flow(self._known_processes, self._wake)
        with self._changed:
            self._check_open()
            self._flows.add(flow)
        inputs = zip(*iterables, strict=False)
        context = _spans.current()  # another thread may submit the calls
        futures = (self._submit(function, args, {}, context, flow) for args in inputs)
        return flow.start(futures, timeout)

    @property
    def _max_workers(self) -> int:
        """The processes of the pool. Dask reads this name."""
        return self._known_processes()

    def _own(self) -> Self:
        """The executor that serves this process."""
        return self

    def _known_processes(self) -> int:
        return 1

    def _wake(self) -> None:
        with self._changed:
            self._changed.notify_all()

    def _submit(
        self, fn: object, args: object, kwargs: object, context: str, flow: Flow | None = None
    ) -> Future[Any]:
        future = Future[Any]()
        try:
            function = self._prepared(fn)
            what = f"the call of {function.name}"
            sections, code = pickled_input((args, kwargs), what, self._generators)
            free = PICKLE_BYTES_MAX - inline_size(function.data)
            arguments = self._parts.input_of(sections, free)
            if inline_size(arguments) > free:  # not even its references fit beside the function
                assert isinstance(function.data, bytes)
                function = replace(function, data=self._parts.input_of([function.data], 0))
        except Exception as error:  # noqa: BLE001 (the user's classes; the future gets it)
            future.set_exception(error)
            return future
        call = Call(future, function, arguments, code, flow=flow, context=context)
        if isinstance(function.data, tuple) or isinstance(arguments, tuple):
            call.parts = parts_of(function.data, arguments)
            call.new_bytes = count_new_bytes(call.parts)
            if flow is not None and call.new_bytes:
                flow.count_input(future, call.new_bytes)
        self._add(call)
        return future

    def _prepared(
        self, function: object, calls_max: int = CHUNK_CALLS_MAX, *, is_shared: bool = False
    ) -> Function:
        if isinstance(function, Function):
            return function
        inner = function.func if isinstance(function, functools.partial) else function
        name = getattr(inner, "__qualname__", type(inner).__qualname__)
        if inspect.iscoroutinefunction(inner):
            raise UsageError(f"{name} is async: submit a plain function that calls asyncio.run")
        self._check_code()
        what = f"{name}, with the data that it uses,"
        sections, code = pickled_input(function, what, self._generators, is_shared=is_shared)
        return Function(name, self._parts.input_of(sections, PICKLE_BYTES_MAX), calls_max, code)

    def _check_open(self) -> None:
        if self._is_shut_down:
            raise RuntimeError("cannot schedule new futures after shutdown")

    def _check_code(self) -> None:
        """Errors: UsageError if the pool has other code than this process."""

    @abc.abstractmethod
    def _sibling(self) -> PicklingExecutor:
        """Another executor of the same pool."""

    @abc.abstractmethod
    def _add(self, call: Call) -> None:
        """Make sure that the call runs."""


def resolve(ends: Iterable[End], read: Read | None = None) -> None:
    """Set the futures of these calls, which runs their callbacks. If one raises what `Future` does
    not catch, such as SystemExit, the other futures are set first."""
    escaped = None
    for call, end in ends:
        value, error = (None, end) if isinstance(end, Exception) else unpickled(end, read)
        try:
            if error is None:
                call.future.set_result(value)
            else:
                call.future.set_exception(error)
        except BaseException as raised:  # noqa: BLE001 (raised below)
            escaped = raised
    if escaped is not None:
        raise escaped
