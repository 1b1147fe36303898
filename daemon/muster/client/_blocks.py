"""`contextlib`'s decorators, for the blocks that hold a lock or a lease.

Such a block can itself decorate a function. A blocking one would end as soon as the function has
returned its coroutine or generator, so the body would run without the lock.
"""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable, Generator
from contextlib import AbstractContextManager, asynccontextmanager
from types import TracebackType
from typing import ParamSpec, TypeVar

from muster_protocol.errors import UsageError

__all__ = ["asynccontextmanager", "contextmanager"]

P = ParamSpec("P")
T = TypeVar("T")
R = TypeVar("R")


class Block(AbstractContextManager[T]):
    """A `with` block that decorates only functions whose body runs during the call."""

    def __init__(self, make: Callable[[], AbstractContextManager[T]]) -> None:
        self._make = make
        self._block = make()

    def __enter__(self) -> T:
        return self._block.__enter__()

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> bool | None:
        return self._block.__exit__(kind, error, traceback)

    def __call__(self, function: Callable[P, R]) -> Callable[P, R]:
        """Errors: UsageError."""
        import inspect  # commands start faster without it

        kinds = inspect.iscoroutinefunction, inspect.isasyncgenfunction, inspect.isgeneratorfunction
        if any(is_kind(function) for is_kind in kinds):
            raise UsageError(
                "an async function or a generator would run after this decorator has released its"
                " lock or lease: use a with block inside the function"
            )

        @functools.wraps(function)
        def decorated(*args: P.args, **kwargs: P.kwargs) -> R:
            with self._make():
                return function(*args, **kwargs)

        return decorated


def contextmanager(function: Callable[P, Generator[T]]) -> Callable[P, Block[T]]:
    """Turn a generator function into one that returns a `Block`."""
    make = contextlib.contextmanager(function)

    @functools.wraps(function)
    def block(*args: P.args, **kwargs: P.kwargs) -> Block[T]:
        return Block(functools.partial(make, *args, **kwargs))

    return block
