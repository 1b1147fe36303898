"""Actions: the named operations of an agent, with validated parameters.

Users write actions as methods: see `action`. The runtime turns each method into a function of the
form that is described here (`method_actions`), and the daemon's own components use it directly.

A **pure** action decides: `(state, params, context) -> (state, effects)`. It is an ordinary
function, runs inside the agent's machine, and must not touch anything else. An **effectful** one
is an `async` function with the same arguments that does something and returns a result; the
executor runs it beside the agent, under a timeout and with retries, and the outcome comes back as
an event. If an agent needs the result to go on, use an effectful action. If it can leave the work
to the runtime, let a pure action return an effect. (This is Jido's rule.)

    class Announce(msgspec.Struct, frozen=True):
        load: float

    @action(name="AnnouncePresence", params=Announce)
    def announce_presence(state, params, context):
        return state, (Emit("load.announced", {"load": params.load}),)

An action that needs a resource is made from a bound method when the agent is built:
`action(name="Probe", params=Probe)(self._probe)`.

An effectful action may end with an error that it declares: by default those of the outside world
(`ERRORS_OF_THE_WORLD`) and refusals. Any other error, such as a `ValueError`, is a bug. It ends the
agent, and the supervisor restarts it. If the runtime swallowed the error, the agent would go on
with half of its work undone. An action is retried only after declared errors that a retry can fix.
"""

from __future__ import annotations

import contextlib
import functools
import inspect
import math
import warnings
from collections.abc import Callable, Mapping, MutableMapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final, NoReturn, TypedDict, TypeVar, Unpack, overload

import msgspec
import trio

from muster.client import _spans
from muster.runtime import _constraints, asyncio_actions
from muster.runtime._arguments import copied
from muster.runtime._inference import Batch, checked_threads
from muster.runtime._slots import Slots, SlotTable
from muster.runtime._test_variables import as_in_test
from muster.runtime.directives import Fail, Forget, Reply
from muster.runtime.tracing import TRACE
from muster_protocol.agents import trace_context, values
from muster_protocol.agents.link import CALL_S_MAX
from muster_protocol.agents.method_calls import ACTION_ATTRIBUTE, AsyncCalls
from muster_protocol.backoff import ExponentialBackoff
from muster_protocol.effects import Effect, Notify
from muster_protocol.errors import (
    LocalError,
    MusterError,
    OutcomeUnknown,
    Refused,
    RemoteError,
    UsageError,
)
from muster_protocol.signals.signal import Signal

if TYPE_CHECKING:
    from muster.base.world import Clock
    from muster.client.batches.futures import PicklingExecutor
    from muster.client.typed.queue import AsyncQueue
    from muster.client.typed.shared import AsyncShared
    from muster.client.typed.variable import AsyncVariableCalls
    from muster.runtime._saved_steps import StepLog
    from muster.runtime.directives import Cause, RequestId
    from muster.runtime.generators import Outlet
    from muster_protocol.types import Rng

Method = TypeVar("Method", bound=Callable[..., Any])

_encode: Final = msgspec.msgpack.Encoder(enc_hook=values.pack).encode
"""Shows a change of a state, which may be a pydantic model."""

ACTIONS_MAX: Final = 64
"""The default of `Agent.async_actions_max`."""

ACTION_TIMEOUT_S: Final = 30.0
ACTION_RETRIES: Final = 1
"""Timeout and retries of an action that declares none: Jido's defaults."""

DURABLE_RETRIES: Final = 5
"""Those of a durable turn that declares none. Each of its host's deaths takes one."""


class ActionTimedOut(MusterError):
    """One attempt of an effectful action took too long. It may have taken effect all the same."""


class CallerLeft(OutcomeUnknown):
    """The action was cancelled, because it has `ends_with_call`, and its caller waits no longer."""


def _is_service_away(error: object) -> bool:
    """Whether the error's class, or a base of it, is named like a connection error. Most libraries
    have errors of their own for an unreachable server: `redis.ConnectionError` is no `OSError`."""
    words = ("Connect", "Network", "Timeout", "Shutdown")
    return any(word in kind.__name__ for kind in type(error).__mro__ for word in words)


class _MatchesByName(type):
    """Keeps `isinstance(error, ServiceAway)` working for users. muster calls `is_one_of`."""

    def __instancecheck__(cls, error: object) -> bool:
        return _is_service_away(error)


class ServiceAway(Exception, metaclass=_MatchesByName):
    """In `errors` and `retry_on`, this stands for the connection errors of all libraries."""


def is_one_of(error: Exception, kinds: tuple[type[Exception], ...]) -> bool:
    """Whether the error is of one of these kinds, which may include `ServiceAway`."""
    return any(
        _is_service_away(error) if kind is ServiceAway else isinstance(error, kind)
        for kind in kinds
    )


def is_transient(error: Exception, retry_on: tuple[type[Exception], ...]) -> bool:
    """Whether a retry may help. For the group of a `TaskGroup`, it must with each error."""
    if isinstance(error, ExceptionGroup) and not isinstance(error, retry_on):
        return all(is_transient(each, retry_on) for each in error.exceptions)
    return is_one_of(error, retry_on)


ERRORS_OF_THE_WORLD: Final[tuple[type[Exception], ...]] = (
    OSError,
    ServiceAway,
    RemoteError,
    ActionTimedOut,
    trio.BrokenResourceError,
    trio.ClosedResourceError,
)
"""Transient errors, which a retry may fix."""

REFUSALS: Final[tuple[type[Exception], ...]] = (Refused, UsageError, OutcomeUnknown)
"""Errors after which the runtime does not retry. Another attempt would be refused, too. After
OutcomeUnknown, only a retry with the same request id is safe."""


@dataclass(frozen=True, slots=True)
class Backoff:
    """Exponential backoff: the delays between the attempts of an action or a job.

    - `first_s`: the first delay, in seconds.
    - `factor`: each further delay is this many times longer.
    - `max_s`: the longest delay, in seconds.
    - `jitter`: each delay is shortened by a random fraction up to this, so that agents that failed
      together do not retry together. Queues ignore it.

    For a service that may be down for hours:

        patiently = muster.Backoff(first_s=1.0, max_s=3600.0)
    """

    first_s: float = 0.25
    factor: float = 2.0
    max_s: float = 30.0
    jitter: float = 0.5

    def delay_s(self, attempt: int, rng: Rng) -> float:
        """The delay in seconds after failed attempt number `attempt`, counted from 0."""
        return self.longest_s(attempt) * (1.0 - self.jitter * rng.random())

    def longest_s(self, attempt: int) -> float:
        """The delay in seconds after that attempt, without jitter."""
        return ExponentialBackoff(self.first_s, self.max_s, self.factor).delay_s(attempt)


class NoParams(msgspec.Struct, frozen=True):
    """The parameters of an action that takes none. It ignores the data of its signal."""


OtherAgent = AsyncCalls
"""An agent that another one calls."""


class OtherAgents:
    """`self.cluster` offers other agents, queues, variables, pools and shared data. Only
    `async` actions can use it, because only they can wait for a reply."""

    def agent(
        self,
        name: str,
        key: str = "",  # noqa: ARG002 (it refuses all)
        *,
        timeout_s: float | None = None,  # noqa: ARG002 (the same)
    ) -> OtherAgent:
        """Return a handle to the agent `name`, or to the one with this `key` of a keyed class. Its
        calls time out after `timeout_s` seconds, by default 29.

        Errors: UsageError in a plain action, or if `timeout_s` is above an hour.
        """
        raise UsageError(f"only an async action can call {name}, or any other agent")

    def queue(self, name: str) -> AsyncQueue:
        """Return a handle to the queue `name`, with a client's `put`, `put_all`, `result` and
        `view`. An action cannot take jobs.

        Errors: UsageError in a plain action.
        """
        from muster.runtime._queue_handle import AgentQueue  # few agents need it

        return AgentQueue(functools.partial(self.agent, name), name)

    def variable(self, name: str) -> AsyncVariableCalls:
        """Return a handle to the `muster.Variable` called `name`, with `ask`, `tell` and `best`.

        Errors: UsageError in a plain action.
        """
        from muster.client.typed.variable import AsyncVariableCalls  # few agents need it

        return AsyncVariableCalls(self.agent(name))

    @property
    def shared(self) -> AsyncShared:
        """Shared data, like a client's `cluster.shared`, but without `watch`.

        Errors: UsageError in a plain action.
        """
        raise UsageError("only an async action can use shared data")

    def executor(self, name: str) -> PicklingExecutor:
        """Return an executor of the pool `name`, like a client's. Await its calls with
        `run_in_executor`. Its `with` block never waits, and cancels the open calls after an error.

        Errors: UsageError in a plain action.
        """
        raise UsageError(f"only an async action can use the pool {name}")

    def begin_again(self) -> None:
        """The action has failed, and is retried now."""

    if not TYPE_CHECKING:  # type checkers go on to report a wrong name

        def __getattr__(self, name: str) -> NoReturn:
            raise AttributeError(
                f"self.cluster has no {name!r}, only agent, queue, variable, shared and executor: "
                "for the rest of the client, such as kv and lock, use muster.connect()"
            )


NO_OTHERS: Final = OtherAgents()


def checked_timeout(timeout_s: float | None, default_s: float) -> float:
    """The timeout of a handle to another agent. Errors: UsageError."""
    if timeout_s is None:
        return default_s
    if not (isinstance(timeout_s, int | float) and 0 < timeout_s <= CALL_S_MAX):
        rule = f"timeout_s is a number of seconds above 0, and at most {CALL_S_MAX:g}"
        raise UsageError(f"{rule}, but not {timeout_s!r}")
    return timeout_s


@dataclass(frozen=True, slots=True)
class ActionContext:
    """Facts about the running action. A method finds them in `self.current`.

    - `wall`: Unix time in seconds. Use this for timestamps in the state.
    - `now`: monotonic seconds, which mean nothing on another host.
    - `agent`, `key`, `node`: the agent's name, its key, and the host that runs it.
    - `call_id`: identifies the call or planned action, across all retries and all steps of a
      workflow. Pass it to other services as an idempotency key.
    - `signal`: the `Signal` that started the action, or None.
    - `request`: the number of the caller's request, or None if no caller is waiting.

    An action that is written as a function gets this as its third argument, and also uses
    `cluster`, `entries`, `reply` and `forget`.
    """

    agent: str
    node: str
    now: float
    signal: Signal | None = None
    request: RequestId | None = None
    cause: Cause | None = None
    clock: Clock | None = None
    call_id: str = ""
    """An idempotency key: it stays the same when the call or planned action is retried."""
    cluster: OtherAgents = NO_OTHERS
    """Other agents and shared data, for `async` actions. Methods use `self.cluster`."""
    wall: float = 0.0
    key: str = ""
    """The key of this agent, if its class is `keyed`."""
    entries: MutableMapping[str, Any] = field(default_factory=dict)
    """The agent's entries, which plain actions and turns change. Methods use `self.entries`."""
    instance: Any = field(default=None, repr=False, compare=False)
    """The agent itself, for its methods."""
    outlet: Outlet | None = field(default=None, repr=False, compare=False)
    """Takes the items of an action that yields."""
    steps: StepLog | None = field(default=None, repr=False, compare=False)
    """Saves the steps of a durable turn."""

    @property
    def trace_id(self) -> str:
        """The id for `muster logs --call`. Unlike `call_id`, it is shared by all calls, planned
        actions and jobs that follow from one call, so it is no idempotency key."""
        return TRACE.get()

    @property
    def w3c_trace_id(self) -> str:
        """The id of the trace in OpenTelemetry, or "". `muster logs --call` takes it, too."""
        return trace_context.w3c_id(_spans.current())

    @property
    def traceparent(self) -> str:
        """The W3C header by which another service continues that trace, or ""."""
        return trace_context.headers(_spans.current())[0]

    def forget(self) -> Forget:
        """Return the effect that deletes the agent's state, entries and planned actions. This is
        for actions written as functions; a method calls `self.forget()`."""
        return Forget()

    def reply(self, value: Any = None) -> Reply:
        """Return the effect that sends `value` to the caller, if one is waiting. This is for
        actions written as functions; a method just returns the value."""
        return Reply(self.request or 0, value)


class ActionParamsInvalid(UsageError):
    """The parameters of an action are invalid. The message names the action and the field."""


@dataclass(frozen=True, slots=True)
class Action:
    """An action with its options, as `muster.action` records them. You do not create one yourself.

    `@muster.action(name=...)` on a function returns an `Action`, which goes into an agent's
    `actions`. Calling it with `(state, params, context)` calls the function. A decorated method
    stays an ordinary method.
    """

    name: str
    function: Callable[..., Any]
    params: type[msgspec.Struct] = NoParams
    timeout_s: float = ACTION_TIMEOUT_S
    retries: int = ACTION_RETRIES
    backoff: Backoff = field(default_factory=Backoff)
    errors: tuple[type[Exception], ...] = ERRORS_OF_THE_WORLD + REFUSALS
    retry_on: tuple[type[Exception], ...] = ERRORS_OF_THE_WORLD
    may_repeat: bool = False
    """Whether the action may be done twice: its author has set `retries` or `read_only`."""
    ends_with_call: bool = False
    """The action is cancelled if its caller waits no longer."""
    answer: Any = None
    """The type of the reply of a method."""
    asyncio: bool = False
    """It runs with asyncio (`asyncio_actions`), not with trio."""
    read_only: bool = False
    """It changes nothing, so nothing is saved, and any instance may repeat it."""
    exclusive: bool = False
    """It is a turn (`runtime.exclusive`)."""
    is_effectful: bool = field(init=False, repr=False, compare=False)
    """Its function is `async`."""
    is_stream: bool = False
    """Its method yields, and `answer` is the type of an item."""
    threads: int = 0
    """With any, it is an inference action (`_inference`)."""
    batch: Batch | None = None
    has_own_retries: bool = False
    """Its author has set `retries`, so they also limit the tries of a planned action."""
    durable: bool = False
    """It is a turn with saved steps (`_saved_steps`), and only its journal allows a repetition."""
    refuse_while_parked: bool = False

    def __post_init__(self) -> None:
        is_async = inspect.iscoroutinefunction(inspect.unwrap(self.function))
        # Each call asks, so compute it only once.
        object.__setattr__(self, "is_effectful", is_async)

    @property
    def expected(self) -> tuple[type[Exception], ...]:
        """Errors that the action may raise without a bug. A nursery raises them as a group."""
        return (*self.errors, *self.retry_on, ExceptionGroup)

    @property
    def slot_group(self) -> str:
        """The slots that it takes: its own, or with "", those of `async_actions_max`."""
        return self.name if self.threads else ""

    @property
    def own_slots(self) -> int:
        """The slots of an inference action. While a batch runs, they let the next one fill."""
        return self.threads * (2 * self.batch.size if self.batch else 1)

    def slots_for(self, arguments: Mapping[str, Any]) -> int:
        """The slots that a call takes: one for each item. The limit of half a batch leaves slots
        for other calls beside three very large ones."""
        if self.batch is None:
            return 1
        items = arguments.get(self.params.__struct_fields__[0], ())
        return max(1, min(len(items), self.batch.size // 2)) if getattr(items, "ndim", 1) else 1

    def timed_out(self) -> ActionTimedOut:
        """The error of an attempt that has exceeded the timeout."""
        return ActionTimedOut(f"action {self.name}: took longer than {self.timeout_s} s")

    def __call__(self, state: Any, params: Any, context: ActionContext) -> Any:
        return self.function(state, params, context)

    def _is_only_parameter(self, raw: Any) -> bool:
        types = self.params.__annotations__
        is_one = self.answer is not None and len(types) == 1 and not isinstance(raw, Mapping)
        return is_one and (not isinstance(raw, msgspec.Struct) or type(raw) in types.values())

    def validate(
        self,
        raw: Any,
        *,
        allow_unknown: bool,
        is_text: bool = False,
        is_json: bool = False,
        is_final: bool = False,
    ) -> msgspec.Struct:
        """Convert `raw`, a mapping or a struct, to this action's parameters. The only parameter of
        a method can also be `raw` itself: another value, or a struct of its type.

        `allow_unknown`: skip unknown fields, because a member with another version may have sent
        them. Refuse them in a client's request. `is_text`: "3" is also a number, and "true" a bool.
        `is_json`: a text for the bytes of a model is base64.
        `is_final`: the action gets this result. Otherwise pydantic's validators only check the
        values, because the result is validated again, and they must not change a value twice.
        Errors: ActionParamsInvalid, which names the field.
        """
        if isinstance(raw, self.params):
            raw = given_arguments(raw)
        elif self._is_only_parameter(raw):
            raw = dict.fromkeys(self.params.__struct_fields__, raw)
        elif isinstance(raw, msgspec.Struct):
            sent = values.plain(raw, f"the input of {self.name}")
            raw = msgspec.to_builtins(raw) if sent is raw else sent
        if not isinstance(raw, Mapping):
            raise ActionParamsInvalid(
                f"action {self.name}: expected named parameters, got {type(raw).__name__}"
            )
        if not allow_unknown:
            for key in raw:
                if key not in self.params.__struct_encode_fields__:
                    raise ActionParamsInvalid(f"action {self.name}: unknown parameter {key!r}")
        try:
            params: msgspec.Struct = values.convert(
                dict(raw), self.params, is_text=is_text, is_json=is_json
            )
            if _constraints.has_constraints(self.params):
                validated = _constraints.validated(params)
                params = validated if is_final else params
        except (msgspec.ValidationError, RecursionError) as error:
            raise ActionParamsInvalid(f"action {self.name}: {_naming_the_field(error)}") from error
        return params

    def with_words(self, data: dict[str, Any], words: Mapping[str, str]) -> dict[str, Any]:
        """Replace each value that does not fit its parameter by its word, converted as for
        `muster call`. If the word does not fit either, `validate` reports the value."""
        for param in msgspec.structs.fields(self.params) if words else ():
            if (name := param.encode_name) in words:
                try:
                    values.convert(data[name], param.type)
                except msgspec.ValidationError:
                    with contextlib.suppress(msgspec.ValidationError):
                        data = data | {name: values.convert(words[name], param.type, is_text=True)}
        return data


def given_arguments(params: msgspec.Struct) -> dict[str, Any]:
    """The arguments by name, without the omitted ones whose defaults pydantic fills in."""
    arguments = msgspec.structs.asdict(params)
    return {name: value for name, value in arguments.items() if value is not msgspec.UNSET}


def _naming_the_field(error: Exception) -> str:
    """Put the field first. msgspec's message is "Expected `int`, got `str` - at `$.count`"."""
    reason, separator, path = str(error).partition(" - at `$.")
    return f"parameter {path.rstrip('`')!r}: {reason}" if separator else reason


class Options(TypedDict, total=False):
    """The parameters of `action` that each kind of action may have."""

    timeout_s: float
    retries: int | None
    backoff: Backoff | None
    errors: tuple[type[Exception], ...]
    retry_on: tuple[type[Exception], ...]
    ends_with_call: bool
    read_only: bool
    exclusive: bool
    durable: bool
    refuse_while_parked: bool
    threads: int | None
    batch: Batch | None


@overload
def action(function: Method, /) -> Method: ...


@overload
def action(
    *,
    name: str,
    params: type[msgspec.Struct] = NoParams,
    asyncio: bool = False,
    **options: Unpack[Options],
) -> Callable[[Callable[..., Any]], Action]: ...


@overload
def action(**options: Unpack[Options]) -> Callable[[Method], Method]: ...


def action(
    function: Callable[..., Any] | None = None,
    /,
    *,
    name: str = "",
    params: type[msgspec.Struct] = NoParams,
    timeout_s: float = ACTION_TIMEOUT_S,
    retries: int | None = None,
    backoff: Backoff | None = None,
    errors: tuple[type[Exception], ...] = ERRORS_OF_THE_WORLD + REFUSALS,
    retry_on: tuple[type[Exception], ...] = ERRORS_OF_THE_WORLD,
    ends_with_call: bool = False,
    asyncio: bool = False,
    read_only: bool = False,
    exclusive: bool = False,
    durable: bool = False,
    refuse_while_parked: bool = False,
    threads: int | None = None,
    batch: Batch | None = None,
) -> Any:
    """Mark a method of an `Agent` as an action, which callers, signals and timers can run.

    Arguments are checked against the annotations, and the return value is the reply. Both may be
    plain values, `msgspec.Struct`s, dataclasses, pydantic models or numpy arrays
    (docs/python/arguments-and-results.md). Raise `Refused` to reject a call.

        class Mailer(muster.Agent):
            @muster.action
            def order(self, to: str) -> None:
                if "@" not in to:
                    raise muster.Refused("address", f"{to} is not an address")
                self.plan(0.0, Mailer.send, to)

            @muster.action(retries=3, timeout_s=5.0)
            async def send(self, to: str) -> None:
                print("a mail to", to, "with the id", self.current.call_id)

    A plain action may change the state, and should not block. An `async` action runs on asyncio in
    the background, and **cannot change the state**, unless it is `exclusive`.

    - `timeout_s`: seconds after which an attempt of an `async` action is cancelled. It counts
      towards `async_actions_max` until its threads have ended. A plain action that blocks for 5 s
      longer ends its process.
    - `retries`: further attempts of an `async` action, after the death of its host or an error in
      `retry_on`. Without it, the action starts at most once; with it, make it idempotent. (The
      daemon's own components retry once by default.) A planned action, plain or `async`, is retried
      after any error but a refusal. After its last attempt, it waits for `muster state retry`.
    - `backoff`: the delays between these attempts.
    - `retry_on`: the exceptions that cause a retry. By default `OSError`, timeouts, and those with
      `Connect`, `Network`, `Timeout` or `Shutdown` in their class name.
    - `ends_with_call`: cancel an `async` action when its caller stops waiting. That counts as a
      failure.
    - `read_only`: the action changes nothing. Its calls save nothing, and another instance repeats
      them if the host dies. A change of the state or the entries, a plan or a signal fails the
      call. It does not wait for a turn.
    - `exclusive`: this `async` method is a *turn*. It may change state and entries, plan and emit
      across `await`. All of that is saved when it ends, and dropped if it fails. Other calls wait.
    - `durable`: this `async` method is a durable turn. It is `exclusive`, and outlives its caller
      and its host. It is retried after any error but its own refusal, by default five times, and
      each attempt reuses the results of `muster.step`. Then it waits for `muster state retry`.
    - `refuse_while_parked`: while a turn of this durable action waits for that, its agent begins no
      new one. Use it if the state decides whether to pay, because a parked turn has not changed it.
    - `threads`: this plain `read_only` method is an *inference action*. It runs in so many threads
      of its own, which all agents of the process share, and may block. Calls wait for a thread in
      order of arrival. `timeout_s` counts from the start of the method.
    - `batch`: a `Batch`. An inference action, by default with one thread, gets the items of
      concurrent calls together in its first parameter, and returns one result for each item.
    - `errors`: for the daemon's components, the exceptions that do not count as bugs.

    `name`, `params` and `asyncio` are for the older style, a function `(state, params, context)`
    that returns `(state, effects)`. `params` is the struct of its arguments. An `async` function
    returns only its result, and runs on trio unless `asyncio` is true.

    Errors: UsageError if `params` is given without `name`, or if `exclusive` is given for anything
    but an `async` method, or with `read_only`; if `threads` or `batch` is given for anything but a
    plain `read_only` method; if `durable` is given with `ends_with_call` or `retry_on`, or
    `refuse_while_parked` without `durable`.
    """
    assert timeout_s > 0
    assert retries is None or retries >= 0
    has_own_retries = retries is not None
    if read_only and retries is None:
        retries = 0
    if durable and retries is None:
        retries = DURABLE_RETRIES

    def declare(function: Callable[..., Any]) -> Any:
        if not name and (params is not NoParams or not inspect.isfunction(function)):
            raise UsageError("@muster.action needs `name=...`, unless it stands before a method")
        if exclusive or durable:
            _check_turn(function, "durable" if durable else "exclusive", name, read_only=read_only)
        if durable:
            _check_durable(function, ends_with_call=ends_with_call, retry_on=retry_on)
        elif refuse_while_parked:
            raise UsageError(f"{function.__qualname__} has refuse_while_parked: add durable=True")
        own_threads = checked_threads(function, threads, batch, is_allowed=read_only and not name)
        declared = Action(
            name=name,
            function=function,
            params=params,
            timeout_s=timeout_s,
            retries=ACTION_RETRIES if retries is None else retries,
            backoff=backoff or Backoff(),
            errors=errors,
            retry_on=retry_on,
            may_repeat=(bool(retries) and not durable) or read_only,
            read_only=read_only,
            exclusive=exclusive or durable,
            durable=durable,
            refuse_while_parked=refuse_while_parked,
            ends_with_call=ends_with_call or own_threads > 0,  # nobody else needs its result
            asyncio=asyncio,
            threads=own_threads,
            batch=batch,
            has_own_retries=has_own_retries,
        )
        if name:
            return declared
        vars(function)[ACTION_ATTRIBUTE] = declared  # `method_actions.declared` completes it
        return function

    return declare if function is None else declare(function)


def _check_turn(function: Callable[..., Any], option: str, name: str, *, read_only: bool) -> None:
    """Errors: UsageError if this cannot have the `option` that makes it a turn."""
    if name:
        raise UsageError(f"action {name}: only a method can be {option}, without `name=...`")
    place = function.__qualname__
    if read_only:
        raise UsageError(f"{place}: an action is either {option} or read_only")
    if not (inspect.iscoroutinefunction(function) or inspect.isasyncgenfunction(function)):
        raise UsageError(f"{place}: a plain action runs alone anyway: remove {option}=True")


def _check_durable(function: Callable[..., Any], *, ends_with_call: bool, retry_on: object) -> None:
    place = function.__qualname__
    if ends_with_call:
        raise UsageError(f"{place}: a durable turn outlives its call: remove ends_with_call")
    if retry_on is not ERRORS_OF_THE_WORLD:
        raise UsageError(f"{place}: a durable turn is retried after any error: remove retry_on")


class PureActionInvalid(LocalError):
    """A pure action did not return (state, effects). This is a bug in the action."""


class SerializationError(PureActionInvalid):
    """An action has produced a value that cannot be sent or saved."""


def apply(
    declared: Action, state: Any, params: Any, context: ActionContext
) -> tuple[Any, tuple[Effect, ...]]:
    """Call a pure action, and check that it returns (state, effects).

    Errors: PureActionInvalid, and all errors of the action. The state has not changed then.
    """
    before = _encode(state) if declared.read_only else b""
    outcome = asyncio_actions.call_plain(declared.function, state, params, context)
    match outcome:
        case (new_state, tuple(effects)) if all(isinstance(e, Effect) for e in effects):
            if declared.read_only:
                _check_unchanged(declared, before, new_state, effects)
            return new_state, effects
        case _:
            raise PureActionInvalid(
                f"action {declared.name}: expected (state, (effect, ...)), got {outcome!r}"
            )


def _check_unchanged(
    declared: Action, before: bytes, state: Any, effects: tuple[Effect, ...] = ()
) -> None:
    """Errors: Refused if a `read_only` action has done more than to answer."""
    rule = f"action {declared.name} is read_only, so it cannot"
    if _encode(state) != before:
        raise Refused("read-only", f"{rule} change the state")
    if not all(isinstance(effect, Reply | Fail | Notify) for effect in effects):
        raise Refused("read-only", f"{rule} plan, emit or forget")


@dataclass(frozen=True, slots=True)
class Outcome:
    """The end of an effectful action. `error` is None if it succeeded. `lost_change`: a warning for
    the user, if it has changed its copy of the state. `cause`: for all that follows from it, if
    that is not the action's own cause."""

    result: Any
    error: Exception | None
    attempts: int
    lost_change: str = ""
    cause: Cause | None = None


async def attempt(
    declared: Action,
    state: Any,
    params: Any,
    context: ActionContext,
    *,
    clock: Clock,
    rng: Rng,
    slots: Slots | None = None,
) -> Outcome:
    """Run an effectful action to its end, with its retries. Each attempt takes one of `slots`.

    Errors: those that the action did not declare.
    Cancellation: the attempt is cancelled, and nothing is retried.
    """
    before = _encode(state)
    begin = functools.partial(asyncio_actions.run, declared) if declared.asyncio else declared
    slots = slots or Slots(SlotTable(), context.agent, ACTIONS_MAX, clock)
    timeout_s = declared.timeout_s
    if declared.threads:  # it begins its timeout itself, when it gets a thread
        timeout_s = math.inf
        slots = msgspec.structs.replace(slots, count=declared.own_slots, group=declared.slot_group)
    for number in range(declared.retries + 1):
        own_params = copied(params) if number < declared.retries else params  # it may change them
        once = functools.partial(begin, state, own_params, context)
        try:
            if not await slots.wait(declared.timeout_s):
                reason = "it got no slot, because the thread of a cancelled action still runs"
                raise ActionTimedOut(f"action {declared.name}: {reason}")
            with clock.move_on_after(timeout_s), as_in_test():
                result = await slots.run(declared.name, timeout_s, once)
                if declared.read_only:
                    _check_unchanged(declared, before, state)
                if declared.is_stream and _encode(state) != before:  # its end would mean "saved"
                    reason = f"{declared.name} changes the state: declare it with exclusive=True"
                    raise Refused("unsupported", reason)
                lost_change = _warn_of_lost_change(declared, state, before, result)
                return Outcome(result, None, number + 1, lost_change)
            raise declared.timed_out()
        except Exception as raised:  # noqa: BLE001 (`_declared_error` raises bugs again)
            error = _declared_error(raised, declared)
            if number == declared.retries or not is_transient(error, declared.retry_on):
                return Outcome(None, error, number + 1)  # no attempt is left, or none would help
        await clock.sleep(declared.backoff.delay_s(number, rng))
        context.cluster.begin_again()
    raise AssertionError("the loop returns or raises")


def _warn_of_lost_change(declared: Action, state: Any, before: bytes, result: Any) -> str:
    """An effectful action gets a copy of the state. Warn an author who tries to change it. Returns
    the warning, or ""."""
    kind = type(state) if isinstance(state, msgspec.Struct) else ()
    is_pair = isinstance(result, tuple) and isinstance(next(iter(result), None), kind)
    if not is_pair and _encode(state) == before:
        return ""
    hint = "declare it with exclusive=True, or let the action that `outcomes` names change it"
    text = f"action {declared.name} is async, so its change of the state is lost: {hint}"
    warnings.warn(text, stacklevel=1)
    return text


def _declared_error(raised: Exception, declared: Action) -> Exception:
    """The declared error in `raised`, which may be a nursery's group with one error. If the action
    did not declare it, it is a bug, and `raised` is raised again."""
    error = raised
    while isinstance(error, ExceptionGroup) and len(error.exceptions) == 1:
        error = error.exceptions[0]
    if not is_one_of(error, (*declared.errors, *declared.retry_on)):
        raise raised
    return error
