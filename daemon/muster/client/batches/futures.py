"""The side of an executor that faces its user. `muster.testing` shares it."""

from __future__ import annotations

import abc
import functools
import inspect
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Executor, Future
from typing import Any, ParamSpec, TypeVar, cast

from muster.client.batches.backlog import CHUNK_CALLS_MAX, Call, End, Function
from muster.client.batches.generators import GeneratorIds
from muster.client.batches.pickling import pickled_input, unpickled
from muster_protocol.errors import UsageError

P = ParamSpec("P")
T = TypeVar("T")


class PicklingExecutor(Executor, abc.ABC):
    """Turns `submit` and `map` into pickled calls."""

    def __init__(self) -> None:
        self._is_shut_down = False
        self._generators = GeneratorIds()

    def submit(self, fn: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> Future[T]:
        """Schedule `fn(*args, **kwargs)`, and return its future at once. If the call cannot be
        pickled, or is too large, the future has that error.

        Errors: RuntimeError after `shutdown`, or in an `atexit` handler;
        BrokenExecutor if the pool is gone.
        """
        self._check_open()
        future = Future[T]()
        try:
            function = self._prepared(fn)
            what = f"the call of {function.name}"
            arguments, code = pickled_input(
                (args, kwargs), what, self._generators, beside=len(function.data)
            )
        except Exception as error:  # noqa: BLE001 (the user's classes; the future gets it)
            future.set_exception(error)
        else:
            self._add(Call(future, function, arguments, code))
        return future

    def map(
        self,
        fn: Callable[..., T],
        *iterables: Iterable[Any],
        timeout: float | None = None,
        chunksize: int = CHUNK_CALLS_MAX,
        **options: Any,
    ) -> Iterator[T]:
        """As `Executor.map`. Chunks adapt to the function, and `chunksize` is only their limit."""
        if chunksize < 1:
            raise ValueError("chunksize must be at least 1")
        function = self._prepared(fn, min(chunksize, CHUNK_CALLS_MAX), is_shared=True)
        return super().map(cast("Any", function), *iterables, timeout=timeout, **options)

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
        data, code = pickled_input(function, what, self._generators, is_shared=is_shared)
        return Function(name, data, calls_max, code)

    def _check_open(self) -> None:
        if self._is_shut_down:
            raise RuntimeError("cannot schedule new futures after shutdown")

    def _check_code(self) -> None:
        """Errors: UsageError if the pool has other code than this process."""

    @abc.abstractmethod
    def _add(self, call: Call) -> None:
        """See to it that the call runs."""


def resolve(ends: Iterable[End]) -> None:
    """Set the futures of these calls, which runs their callbacks. If one raises what `Future` does
    not catch, such as SystemExit, the other futures are set first."""
    escaped = None
    for call, end in ends:
        value, error = (None, end) if isinstance(end, Exception) else unpickled(end)
        try:
            if error is None:
                call.future.set_result(value)
            else:
                call.future.set_exception(error)
        except BaseException as raised:  # noqa: BLE001 (raised below)
            escaped = raised
    if escaped is not None:
        raise escaped
