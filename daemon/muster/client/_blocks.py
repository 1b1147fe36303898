"""`contextlib`'s decorators, for the blocks that hold a lock or a lease.

Such a block can itself decorate a function. A blocking one would end as soon as the function has
returned its coroutine or generator, so the body would run without the lock.

A block that was entered stays in `_ENTERED` until it exits. A script may drop it after `__enter__`,
and collecting its generator would release the lock in silence.
"""

from __future__ import annotations

import contextlib
import functools
from collections.abc import AsyncGenerator, Awaitable, Callable, Coroutine, Generator
from contextlib import AbstractAsyncContextManager, AbstractContextManager
from typing import Any, Final, ParamSpec, TypeVar

from muster_protocol.errors import UsageError

P = ParamSpec("P")
T = TypeVar("T")
R = TypeVar("R")

_ENTERED: Final = set[object]()


class Block(AbstractContextManager[T]):
    """A `with` block that decorates only functions whose body runs during the call."""

    def __init__(self, make: Callable[[], AbstractContextManager[T]]) -> None:
        self._make = make
        self._block = make()

    def __enter__(self) -> T:
        value = self._block.__enter__()
        _ENTERED.add(self)
        return value

    def __exit__(self, *raised: Any) -> bool | None:
        _ENTERED.discard(self)
        return self._block.__exit__(*raised)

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


class AsyncBlock(AbstractAsyncContextManager[T]):
    """An `async with` block, which can also decorate an async function."""

    def __init__(self, make: Callable[[], AbstractAsyncContextManager[T]]) -> None:
        self._make = make
        self._block = make()

    def __call__(self, function: Callable[P, Awaitable[R]]) -> Callable[P, Coroutine[Any, Any, R]]:
        @functools.wraps(function)
        async def within(*args: P.args, **kwargs: P.kwargs) -> R:
            async with self._make():
                return await function(*args, **kwargs)

        return within

    async def __aenter__(self) -> T:
        value = await self._block.__aenter__()
        _ENTERED.add(self)
        return value

    async def __aexit__(self, *raised: Any) -> bool | None:
        _ENTERED.discard(self)
        return await self._block.__aexit__(*raised)


def asynccontextmanager(function: Callable[P, AsyncGenerator[T]]) -> Callable[P, AsyncBlock[T]]:
    """Turn an async generator function into one that returns an `AsyncBlock`."""
    make = contextlib.asynccontextmanager(function)

    @functools.wraps(function)
    def block(*args: P.args, **kwargs: P.kwargs) -> AsyncBlock[T]:
        return AsyncBlock(functools.partial(make, *args, **kwargs))

    return block
