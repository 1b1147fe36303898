"""Resources: what an agent needs and does not save, such as a model or a pool of connections.

`loaded` loads those of a class. `with_values` puts them into the attributes of an agent, where they
hide the descriptors. So an action finds them like any attribute, also in its copy of the agent.
"""

from __future__ import annotations

import contextlib
import contextvars
import functools
import inspect
import queue
import threading
import traceback
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterator, Mapping
from typing import Any, Generic, Self, TypeVar, overload

import outcome
import trio

from muster.base.introspection import parameters_of
from muster.runtime import asyncio_actions
from muster_protocol.agents.method_calls import ACTION_ATTRIBUTE
from muster_protocol.errors import LocalError, UsageError

T = TypeVar("T")


class ResourceFailed(LocalError):
    """A resource has raised an error while it was loaded. That error is the cause."""


class Resource(Generic[T]):
    """A method with `@muster.resource`."""

    def __init__(self, function: Callable[[Any], Any]) -> None:
        self.function = function
        self.__doc__ = function.__doc__

    @overload
    def __get__(self, agent: None, kind: type) -> Self: ...
    @overload
    def __get__(self, agent: object, kind: type) -> T: ...
    def __get__(self, agent: object, kind: type) -> Any:
        if agent is None:
            return self
        raise UsageError(
            f"{self.function.__qualname__} is not loaded: use it in an action of a running agent, "
            "or in a resource below it"
        )


@overload
def resource(function: Callable[[Any], AsyncIterator[T]], /) -> Resource[T]: ...
@overload
def resource(function: Callable[[Any], Coroutine[Any, Any, T]], /) -> Resource[T]: ...
@overload
def resource(function: Callable[[Any], Iterator[T]], /) -> Resource[T]: ...
@overload
def resource(function: Callable[[Any], T], /) -> Resource[T]: ...
def resource(function: Callable[[Any], Any], /) -> Resource[Any]:
    """Mark a method of an `Agent` that loads something costly, such as a model. Actions get the
    result as an attribute.

        class Speller(muster.Agent):
            @muster.resource
            def words(self) -> frozenset[str]:
                return frozenset(["tea", "milk"])

            @muster.action(read_only=True)
            def knows(self, word: str) -> bool:
                return word in self.words

    It is loaded once for each process, only where the agent runs, and before the instance gets
    calls. If it raises, the instance has failed, and a new version is rolled back. All keys in a
    process share it, so it has neither the saved `state` nor a `key`.

    The method returns the value, or yields it once. The code after the `yield` runs when the last
    agent of the process stops. A plain method runs in a thread, and an `async` one on the event
    loop of the `async` actions. A resource may use those above it.

    In a test, `muster.testing.with_resources` replaces it.

    Errors: UsageError if the method has parameters besides `self`, or is an action.
    """
    is_method = inspect.isfunction(function) and len(parameters_of(function)) == 1
    if not is_method or hasattr(function, ACTION_ATTRIBUTE):
        raise UsageError("@muster.resource stands alone, before a method that takes only `self`")
    return Resource(function)


def resources_of(kind: type) -> dict[str, Resource[Any]]:
    """The resources of a class by name, in the order of their first definition."""
    members = {name: each for cls in reversed(kind.__mro__) for name, each in vars(cls).items()}
    return {name: each for name, each in members.items() if isinstance(each, Resource)}


def check_names(kind: type, base: type) -> None:
    """Errors: UsageError if a resource hides a member of `base`, the class of all agents."""
    for name in resources_of(kind):
        if hasattr(base, name) or name in inspect.get_annotations(base):
            reason = "each agent has something else of this name"
            raise UsageError(f"{kind.__name__}.{name} cannot be a resource: {reason}")


def with_values(kind: Callable[[], T], values: Mapping[str, Any]) -> T:
    """A new agent with these loaded resources."""
    agent = asyncio_actions.call_plain(kind)
    vars(agent).update(values)
    return agent


@contextlib.asynccontextmanager
async def loaded(agent: object) -> AsyncIterator[dict[str, Any]]:
    """Load the resources of this agent, and close them after the block, the last one first. Yields
    their values by name. One that the agent has as an attribute already is not loaded.

    Errors: ResourceFailed. An error while one is closed is printed.
    """
    declared = resources_of(type(agent))
    attributes = vars(agent)
    async with contextlib.AsyncExitStack() as stack:
        for name, each in declared.items():
            if name in attributes:
                continue
            try:
                attributes[name] = await _load(each.function, agent, stack)
            except (Exception, SystemExit) as error:
                raise ResourceFailed(f"resource {name}: {type(error).__name__}: {error}") from error
            stack.callback(attributes.pop, name, None)
        yield {name: attributes[name] for name in declared}


async def _load(
    function: Callable[[Any], Any], agent: object, stack: contextlib.AsyncExitStack
) -> Any:
    """Call a resource's method. The kind of its result counts, since it may have decorators."""
    thread = _Thread()
    stack.callback(thread.end)
    result = await thread.run(function, agent)
    if inspect.iscoroutine(result):
        return await asyncio_actions.run(lambda: result)
    manager = _manager(function, result)
    if isinstance(manager, contextlib.AbstractAsyncContextManager):
        value, leave = await asyncio_actions.run(_enter_in_task, manager)
        stack.push_async_callback(_close, asyncio_actions.run, leave)
        return value
    if isinstance(manager, contextlib.AbstractContextManager):
        value = await thread.run(manager.__enter__)
        stack.push_async_callback(_close, thread.run, manager.__exit__, None, None, None)
        return value
    return result


def _manager(function: Callable[[Any], Any], result: Any) -> object:
    """The context manager of a method that yields, with or without `contextlib`'s decorators. None
    for any other: a lock that it returns must not be entered."""
    if inspect.isasyncgen(result):
        return contextlib.asynccontextmanager(lambda: result)()
    if inspect.isgenerator(result):
        return contextlib.contextmanager(lambda: result)()
    bare = inspect.unwrap(function)
    return result if inspect.isgeneratorfunction(bare) or inspect.isasyncgenfunction(bare) else None


class _Thread:
    """The thread and the context variables of one resource, until it is closed.

    A `with` around the `yield` may need the same ones at both ends, as `numpy.errstate` does. And
    trio's threads end when they are idle, which kills their children that have `PR_SET_PDEATHSIG`.
    """

    def __init__(self) -> None:
        self._jobs: queue.SimpleQueue[Callable[[], Any] | None] = queue.SimpleQueue()
        self._results: queue.SimpleQueue[outcome.Outcome[Any]] = queue.SimpleQueue()
        serve = functools.partial(contextvars.copy_context().run, self._serve)
        threading.Thread(target=serve, name="muster-resource", daemon=True).start()

    def _serve(self) -> None:
        while (job := self._jobs.get()) is not None:
            self._results.put(outcome.capture(job))

    async def run(self, function: Callable[..., T], *args: object) -> T:
        """Call it in the thread. After a cancellation, only `end` may follow."""
        self._jobs.put(functools.partial(function, *args))
        result = await trio.to_thread.run_sync(self._results.get, abandon_on_cancel=True)
        value: T = result.unwrap()
        return value

    def end(self) -> None:
        self._jobs.put(None)


async def _enter_in_task(
    manager: contextlib.AbstractAsyncContextManager[T],
) -> tuple[T, Callable[[], Awaitable[None]]]:
    """Returns the value, and the function that leaves the manager. One task of asyncio enters and
    leaves it, as task groups require."""
    import asyncio

    entered: asyncio.Future[T] = asyncio.Future()
    is_unused = asyncio.Event()

    async def hold() -> None:
        try:
            async with manager as value:
                entered.set_result(value)
                await is_unused.wait()
        except Exception:  # a task of the user's group may fail at any time: show that at once
            if not entered.done():
                raise
            traceback.print_exc()

    async def leave() -> None:
        is_unused.set()
        (await task).unwrap()

    task = asyncio.create_task(outcome.acapture(hold))  # a bare `SystemExit` would end the loop
    try:
        await asyncio.wait((entered, task), return_when=asyncio.FIRST_COMPLETED)
    except asyncio.CancelledError:
        task.cancel()
        raise
    if not entered.done():
        await leave()  # raises the error of the load
    return entered.result(), leave


async def _close(run: Callable[..., Awaitable[object]], *args: object) -> None:
    """Run the code after a `yield`. As in a fixture of pytest, it needs no `finally`."""
    with trio.CancelScope(shield=True):
        try:
            await run(*args)
        except Exception:  # noqa: BLE001 (the user's code; the other resources must close, too)
            traceback.print_exc()
