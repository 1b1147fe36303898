"""`contextlib`'s decorators, for the blocks that hold a lock or a lease.

Such a block can itself decorate a function. A blocking one would end as soon as the function has
returned its coroutine or generator, so the body would run without the lock.
"""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable, Generator
from contextlib import asynccontextmanager
from typing import Any, ParamSpec, TypeVar

from muster_protocol.errors import UsageError

__all__ = ["asynccontextmanager", "contextmanager"]

P = ParamSpec("P")
T = TypeVar("T")
Function = TypeVar("Function", bound=Callable[..., Any])


class Block(contextlib._GeneratorContextManager[T]):
    """A `with` block that decorates only functions whose body runs during the call."""

    def __call__(self, function: Function) -> Function:
        """Errors: UsageError."""
        import inspect  # commands start faster without it

        kinds = inspect.iscoroutinefunction, inspect.isasyncgenfunction, inspect.isgeneratorfunction
        if any(is_kind(function) for is_kind in kinds):
            raise UsageError(
                "an async function or a generator would run after this decorator has released its"
                " lock or lease: use a with block inside the function"
            )
        return super().__call__(function)


def contextmanager(function: Callable[P, Generator[T]]) -> Callable[P, Block[T]]:
    """Turn a generator function into one that returns a `Block`."""

    @functools.wraps(function)
    def block(*args: P.args, **kwargs: P.kwargs) -> Block[T]:
        return Block(function, args, kwargs)

    return block
