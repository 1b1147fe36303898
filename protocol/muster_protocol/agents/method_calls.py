"""Calls of an agent by its methods: `await cluster.agent("cart").call(Cart.add, item="tea")`.

So type checkers know the parameters and the reply. They do not allow a `timeout_s` in such a call,
because it might be a parameter of the method: `cluster.agent` takes it instead.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, AsyncIterable, Callable, Coroutine
from typing import Any, Concatenate, Final, ParamSpec, TypeVar, overload

import msgspec

from muster_protocol.agents import payloads, values
from muster_protocol.agents.link import CALL_S
from muster_protocol.errors import UsageError

P = ParamSpec("P")
R = TypeVar("R")

Plain = Callable[Concatenate[Any, P], R]
"""A method of an agent."""

Async = Callable[Concatenate[Any, P], Coroutine[Any, Any, R]]
"""An `async` one."""

Yields = Callable[Concatenate[Any, P], AsyncIterable[R]]
"""An `async` generator."""

ACTION_ATTRIBUTE: Final = "muster_action"
"""The attribute of a method that has its `Action`."""


class Called:
    """An action, as a caller gives it: its name, or a method. Errors: UsageError."""

    def __init__(self, action: Any, args: tuple[Any, ...], params: dict[str, Any]) -> None:
        self.name = action
        self.params = params
        self._reply_type: Any = Any
        if isinstance(action, str):
            if args:
                raise UsageError(f"a call by name takes keyword arguments: call({action!r}, x=...)")
            return
        declared = getattr(action, ACTION_ATTRIBUTE, None)
        if declared is None:
            raise UsageError(f"{action!r} is no method with @muster.action")
        names = declared.params.__struct_fields__
        positional = dict(zip(names, args, strict=False))
        if len(args) > len(names) or positional.keys() & params.keys():
            raise UsageError(f"{declared.name} takes {', '.join(names) or 'no parameters'}")
        self.name = declared.name
        self.params = positional | params
        self._reply_type = declared.answer

    def typed(self, reply: Any) -> Any:
        """The reply in the type that the method names. Errors: UsageError."""
        return self._converted(reply, "was done, and its answer has")

    def typed_item(self, item: Any) -> Any:
        """An item of a stream, in the type that the method names. Errors: UsageError."""
        return self._converted(item, "has yielded an item of")

    def _converted(self, value: Any, what: str) -> Any:
        if self._reply_type is Any:
            return payloads.decoded(value)
        try:
            return values.convert(payloads.decoded(value, self._reply_type), self._reply_type)
        except msgspec.ValidationError as error:
            reason = f"{self.name} {what} another type than its annotation"
            raise UsageError(f"{reason}: {error}") from error


class AsyncCalls:
    """A handle to one agent, as `cluster.agent(...)` returns it."""

    @overload
    async def call(self, action: Async[P, R], /, *args: P.args, **params: P.kwargs) -> R: ...
    @overload
    async def call(self, action: Plain[P, R], /, *args: P.args, **params: P.kwargs) -> R: ...
    @overload
    async def call(self, action: str, /, **params: Any) -> Any: ...
    async def call(self, action: Any, /, *args: Any, timeout_s: Any = None, **params: Any) -> Any:
        """Call an action of the agent, and return its reply.

        `action` is a method such as `Counter.add`, or its name. Type checkers check a call with a
        method; mypy reports a wrong one as `No overload variant`. With a name, arguments go by
        keyword, and structs in the reply arrive as dicts.

            total = await cluster.agent("counter").call(Counter.add, amount=2)

        The call waits while the agent moves or restarts, for `timeout_s` seconds (default 30). It
        changes the state once, even if the library has to resend it.

        Errors: Refused if the action rejected the call or raised an exception; UsageError for an
        unknown action or wrong arguments; NotFound if there is no such agent; TimedOut if the agent
        did not get the call in time; OutcomeUnknown if it may have, and may still carry it out.
        Inside an action, NotFound and TimedOut arrive as Refused.
        """
        called = Called(action, args, params)
        limit = {} if timeout_s is None else {"timeout_s": timeout_s}
        return called.typed(await self._call(called.name, called.params, **limit))

    @overload
    def stream(
        self, action: Yields[P, R], /, *args: P.args, **params: P.kwargs
    ) -> AsyncGenerator[R]: ...
    @overload
    def stream(self, action: str, /, **params: Any) -> AsyncGenerator[Any]: ...
    def stream(
        self, action: Any, /, *args: Any, timeout_s: Any = None, **params: Any
    ) -> AsyncGenerator[Any]:
        """Call an action that yields, and iterate over its items as they come.

            async for token in cluster.agent("chat", "anna").stream(Chat.say, text="hi"):
                print(token, end="")

        The call begins with the iteration, and the timeout applies to each item. Only the normal
        end of the loop means that the action's changes are saved. To stop early, wrap the
        stream in `contextlib.aclosing`.

        Errors: those of `call`; UsageError if the action does not yield; OutcomeUnknown if the
        stream breaks off, as when its host dies.
        """
        return self._stream(Called(action, args, params), timeout_s)

    def _stream(self, called: Called, timeout_s: float | None) -> AsyncGenerator[Any]:
        raise NotImplementedError

    async def _call(self, action: str, params: dict[str, Any], *, timeout_s: float = CALL_S) -> Any:
        raise NotImplementedError
