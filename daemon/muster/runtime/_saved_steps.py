"""`muster.step`: the saved steps of one attempt of a durable turn. All of this runs on asyncio.

A rerun executes the turn from its beginning, and each finished step returns its saved result. So
the rerun must take the path of the earlier attempts. These rules see to that:

* Steps are matched by name. Their results come in the order of the earlier attempts (`StepOrder`).
* A step's refusal is saved like a result. Any other error, or its cancellation, fails the attempt
  even if the turn catches it: the next attempt might not get that error.
* No new step starts until the rerun has asked for all saved ones. Otherwise, new code that has
  renamed a step would run it twice.
* A step that runs is never abandoned: the attempt waits for it, unless that is cancelled itself.

`agents.journal` has the saved form. Decision 58 gives the reasons.
"""

from __future__ import annotations

import contextlib
import contextvars
import functools
import inspect
import logging
import typing
from collections.abc import Awaitable, Callable, Coroutine
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, Final, ParamSpec, TypeVar, overload

import msgspec
from msgspec.structs import replace

from muster.client import _spans
from muster.client.errors import RequestError
from muster.runtime._arguments import copied
from muster.runtime._step_order import StepOrder
from muster_protocol.agents import offsets, values
from muster_protocol.agents.call_failures import REASONS, BrokenTurn, CallFailed, Unsavable
from muster_protocol.agents.entries import TooLarge
from muster_protocol.agents.journal import NAME_BYTES_MAX, SavedStep, digest
from muster_protocol.agents.type_hints import cached_if_hashable
from muster_protocol.base.wire.framing import CannotEncode
from muster_protocol.errors import LocalError, Refused, UsageError
from muster_protocol.text import is_printable

if TYPE_CHECKING:
    import asyncio  # only processes with such actions load it

P = ParamSpec("P")
T = TypeVar("T")

REPLAY_TIMEOUT_S: Final = 5.0
"""How much later than before a rerun may ask for a saved step. A replay does no I/O. A new step
waits twice as long, because new code with another order of steps goes on only after this time."""

MESSAGE_CHARS_MAX: Final = 10_000
"""The saved part of a refusal's message, which may quote all of a large value."""

ATTEMPT: Final = contextvars.ContextVar["Attempt | None"]("ATTEMPT", default=None)
STEP_KEY: Final = contextvars.ContextVar("STEP_KEY", default="")
"""That of the step to which the present task belongs."""
FIRST_RUN_WALL: Final = contextvars.ContextVar("FIRST_RUN_WALL", default=0.0)
"""When that step ran first."""
IS_RERUN: Final = contextvars.ContextVar("IS_RERUN", default=False)
"""Whether it has run before."""
_RESUMED_AT: Final = contextvars.ContextVar[float]("_RESUMED_AT")
"""When the present task got its last result, or else when its attempt began."""


@overload
async def step(
    name: str, function: Callable[P, Awaitable[T]], /, *args: P.args, **params: P.kwargs
) -> T: ...
@overload
async def step(name: str, function: Callable[P, T], /, *args: P.args, **params: P.kwargs) -> T: ...
async def step(name: str, function: Callable[..., Any], /, *args: Any, **params: Any) -> Any:
    """In a durable turn, call `function` with these arguments, and save its result. If the turn
    runs again, return that result without calling the function.

        refund = await muster.step("refund", pay_back, order)

    - `name`: unique within the turn, and the same in each attempt.
    - `function`: `async`, or a plain one that does not block. Its return annotation gives the saved
      result its type; without one, structs come back as dicts.
    - The arguments must be serializable, and the same in each attempt. Bind anything else, such as
      a connection, with `functools.partial`. The function gets copies, so return what it changes.

    A step that was interrupted runs again, so give `muster.step_key()` to the service that it asks.
    A `Refused` is saved like a result. Any other error fails the attempt, even if you catch it.

    Errors: those of the function; UsageError outside a turn with `durable=True`.
    """
    if (attempt := ATTEMPT.get()) is None:
        raise UsageError("muster.step works only in an action with durable=True")
    return await attempt.step(name, function, args, params)


def step_key() -> str:
    """Return the idempotency key of the running step: 32 hexadecimal digits. It is the same each
    time that this step of this turn runs, and differs for all others.

    Errors: UsageError outside the function of a `muster.step`.
    """
    if not (key := STEP_KEY.get()):
        raise UsageError("muster.step_key works only inside the function of a muster.step")
    return key


class Paused(LocalError):
    """A durable turn has stopped between two steps, because its agent stops."""


def is_own_refusal(error: BaseException) -> bool:
    """Whether this is an answer. muster's own refusals are none: they say that work is not done."""
    while isinstance(error, ExceptionGroup) and len(error.exceptions) == 1:
        error = error.exceptions[0]
    if isinstance(error, CallFailed | BrokenTurn | Unsavable | TooLarge):
        return False
    is_of_client = isinstance(error, RequestError)
    return isinstance(error, Refused) and not (is_of_client and error.reason in REASONS)


class StepLog:
    """The saved steps of one turn. This one keeps them in memory, for `AgentHarness`."""

    def __init__(self, agent: str, turn: str, steps: dict[str, SavedStep]) -> None:
        self.agent = agent
        self.turn = turn
        self.steps = steps

    @property
    def is_paused(self) -> bool:
        """No further step may start."""
        return False

    def wall(self) -> float:
        """The time at which a step begins."""
        return 0.0

    async def save(self, name: str, saved: SavedStep) -> None:
        """Return when the step is saved. Errors: BrokenTurn if it does not fit."""
        self.steps[name] = saved


class Attempt:
    """Replays the saved steps of a turn, and saves the others."""

    def __init__(self, log: StepLog) -> None:
        import asyncio

        self.names: dict[str, None] = {}
        """The steps for which this attempt has asked."""
        self._log = log
        self._saved = dict(log.steps)
        self._unclaimed = dict.fromkeys(self._saved)
        self._order = StepOrder(self._saved.values(), timeout_s=REPLAY_TIMEOUT_S)
        self._replayed = asyncio.Event()
        self._pause: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._tasks: dict[asyncio.Task[SavedStep | None], None] = {}
        self._has_returned = False
        self._error: Exception | None = None
        """The first error that is not saved. It ends the attempt even if the turn catches it."""
        self._retriable: dict[str, Exception] = {}
        """The errors that do so only if the turn goes on without asking for their step again."""

    async def run(self, turn: Coroutine[Any, Any, T]) -> T:
        """Run the turn, and all steps that it has begun. Errors: those of the turn or of a step;
        BrokenTurn; Paused. Cancellation: the steps are cancelled, too."""
        import asyncio

        context = contextvars.copy_context()
        context.run(ATTEMPT.set, self)
        context.run(_RESUMED_AT.set, asyncio.get_running_loop().time())
        body = asyncio.create_task(turn, context=context)
        try:
            await asyncio.wait((body, self._pause), return_when=asyncio.FIRST_COMPLETED)
            self._has_returned = True
            is_answer = body.done() and not body.cancelled() and _is_answer(body.exception())
            if is_answer and body.exception() and not self._error:
                await self._wait_for_replay()  # the siblings of a refused step may be behind
            while self._tasks:
                await asyncio.wait(self._tasks)
            self._check_errors()
            if self._pause.done():
                raise Paused("its agent stops")
            if is_answer and self._unclaimed:
                raise self._skipped()
            return body.result()
        finally:
            self._fail(BrokenTurn("gave-up", "a step was used after the end of its turn"))
            for task in (tasks := [body, *self._tasks]):
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)

    async def step(
        self,
        name: str,
        function: Callable[..., Any],
        args: tuple[Any, ...],
        params: dict[str, Any],
        *,
        is_retriable: bool = False,
    ) -> Any:
        """As `muster.step`. `is_retriable`: after an error, the turn may ask for this name again,
        as for a fallback model. A rerun then gets that result at its first request."""
        import asyncio

        try:
            kind, arguments = self._claim(name, function, (args, params))
        except BrokenTurn as error:
            self._fail(error)
            raise
        saved = self._saved.get(name)
        if saved is None or not saved.has_ended:
            work = functools.partial(_called, name, function, copied((args, params)), arguments)
            task = asyncio.create_task(self._execute(name, arguments, work, kind, is_retriable))
            self._tasks[task] = None
            task.add_done_callback(self._step_ended)
            try:
                if saved := await asyncio.shield(task):
                    await self._order.wait_for(saved.end_number)
            except asyncio.CancelledError:  # a rerun could not repeat this race
                self._fail(TimeoutError(f"step {name} was cancelled"))
                raise
        if saved is None:  # `run` cancels the turn, which must not take a pause for a failure
            await asyncio.get_running_loop().create_future()
        assert saved is not None
        try:
            await self._order.wait_for(saved.end_number)
        finally:
            self._order.happened(saved.end_number)
        _RESUMED_AT.set(asyncio.get_running_loop().time())
        if saved.refusal is not None:
            raise _refusal(saved.refusal_class, *saved.refusal)
        try:  # the first run gets the decoded value, too
            return values.convert(msgspec.msgpack.decode(saved.result), kind)
        except msgspec.ValidationError as error:
            reason = f"the result of step {name} does not fit its annotation: {error}"
            raise self._fail(BrokenTurn("steps-changed", reason)) from None

    def _claim(self, name: str, function: Callable[..., Any], given: Any) -> tuple[Any, str]:
        """Returns the type of the result, and the digest of the arguments. Errors: BrokenTurn."""
        is_text = isinstance(name, str) and is_printable(name)
        if not (is_text and 0 < len(name.encode()) <= NAME_BYTES_MAX):
            rule = f"the name of a step has 1 to {NAME_BYTES_MAX} bytes of printable text"
            raise BrokenTurn("gave-up", f"{rule}, unlike {name!r}")
        if STEP_KEY.get():
            raise BrokenTurn("gave-up", f"step {name} is inside another step")
        if name in self.names:
            raise BrokenTurn("gave-up", f"two steps are named {name}")
        self.names[name] = None
        try:
            kind = _result_type(function)
            arguments = digest(given)
        except (TypeError, ValueError, NameError, AttributeError, CannotEncode) as error:
            reason = f"the arguments or the result of step {name} cannot be saved: {error}"
            raise BrokenTurn("gave-up", reason) from None
        if name in self._saved and self._saved[name].arguments != arguments:
            raise BrokenTurn("steps-changed", f"step {name} has other arguments than before")
        if name in self._unclaimed:
            del self._unclaimed[name]
            self._order.happened(self._saved[name].number)
        if not self._unclaimed:
            self._replayed.set()
        return kind, arguments

    async def _execute(
        self, name: str, arguments: str, work: Callable[[], Any], kind: Any, is_retriable: bool
    ) -> SavedStep | None:
        """Run a step that has not ended, and save it. None: it does not start."""
        IS_RERUN.set(name in self._saved)
        try:
            if (begun := await self._begin(name, arguments)) is None:
                return None
            STEP_KEY.set(begun.key)
            FIRST_RUN_WALL.set(begun.begun_wall)
            with self._span(name) as span, span.as_parent():
                ended = await _ended(name, begun, work, kind)
            ended = replace(ended, end_number=self._order.add())
            await self._log.save(name, ended)
        except Exception as error:
            if is_retriable and STEP_KEY.get() and not isinstance(error, BrokenTurn):
                self._retriable[name] = error
                del self.names[name]
            else:
                self._fail(error)
            raise
        return ended

    async def _begin(self, name: str, arguments: str) -> SavedStep | None:
        import asyncio

        pause_s = round(asyncio.get_running_loop().time() - _RESUMED_AT.get(), 1)
        begun = self._saved.get(name)
        if begun is None and not await self._wait_for_replay():
            raise self._skipped()
        self._retriable.pop(name, None)
        self._check_errors()
        if self._log.is_paused and not self._pause.done():
            self._pause.set_result(None)
        if self._pause.done() or (begun is None and self._has_returned):
            return None
        if begun is None:
            self._order.happened(number := self._order.add())
            key = digest((self._log.agent, self._log.turn, name))
            begun = SavedStep(number, key, arguments, begun_wall=self._log.wall(), pause_s=pause_s)
            self._saved[name] = begun
            await self._log.save(name, begun)
        return begun

    def _span(self, name: str) -> _spans.Span:
        return _spans.start(f"step {name}", "INTERNAL", _spans.current(), {"muster.step": name})

    def _step_ended(self, task: asyncio.Task[SavedStep | None]) -> None:
        del self._tasks[task]
        if task.cancelled():
            self._fail(TimeoutError("a step was cancelled by its own code"))
        else:
            task.exception()  # `_execute` has recorded it, so asyncio need not log it

    async def _wait_for_replay(self) -> bool:
        """Whether the turn asks for all saved steps in time."""
        import asyncio

        before = 0
        while (count := len(self._unclaimed)) not in (0, before):
            before = count
            pause_s = max(self._saved[name].pause_s for name in self._unclaimed)
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._replayed.wait(), pause_s + 2 * REPLAY_TIMEOUT_S)
        return not self._unclaimed

    def _fail(self, error: Exception) -> Exception:
        if self._error is None:
            self._error = error
            self._order.drop()  # a step that has failed has no end to wait for
        return self._error

    def _check_errors(self) -> None:
        """Errors: that which fails this attempt, if there is one."""
        for error in self._retriable.values():
            self._fail(error)
        if self._error is not None:
            raise self._error

    def _skipped(self) -> BrokenTurn:
        first, *others = self._unclaimed
        more = f" and {len(others)} more" if others else ""
        return BrokenTurn("steps-changed", f"the turn no longer asks for step {first}{more}")


def _is_answer(error: BaseException | None) -> bool:
    return error is None or is_own_refusal(error)


async def _called(name: str, function: Callable[..., Any], copies: Any, arguments: str) -> Any:
    """Call a step's function with copies of its arguments, whose digest is `arguments`. A rerun
    would lack what it does to the turn's own objects."""
    args, params = copies
    try:
        result = function(*args, **params)
        if inspect.isawaitable(result):
            result = await result
    except SystemExit as error:  # each attempt would end all agents of the shard
        raise RuntimeError(f"step {name} has raised {error!r}") from error
    try:
        has_changed = digest(copies) != arguments
    except (TypeError, ValueError, CannotEncode):
        has_changed = True
    if has_changed:
        text = "step %s has changed its arguments, which are copies: return what the turn needs"
        logging.getLogger("muster").warning(text, name)
    return result


async def _ended(name: str, begun: SavedStep, work: Callable[[], Any], kind: Any) -> SavedStep:
    """Do the work of a step. Errors: those that are not saved."""
    try:
        result = await work()
    except Refused as refused:
        if not is_own_refusal(refused):
            raise
        message = str(refused)[:MESSAGE_CHARS_MAX].encode(errors="backslashreplace").decode()
        is_plain = type(refused) is Refused or isinstance(refused, RequestError)
        subclass = "" if is_plain else _name_of(type(refused))
        return replace(begun, refusal=(str(refused.reason), message), refusal_class=subclass)
    try:
        data = values.encoded(offsets.as_text(result, kind), f"the result of step {name}")
    except CannotEncode as error:
        raise BrokenTurn("gave-up", str(error)) from None
    return replace(begun, result=data)


def _name_of(kind: type) -> str:
    return f"{kind.__module__}.{kind.__qualname__}"


def _refusal(subclass: str, reason: str, message: str) -> Refused:
    """A saved refusal. It has its class, if the present code still has that, because the turn may
    catch only this one."""
    kinds = [Refused]
    for each in kinds:
        kinds += each.__subclasses__()
    kind = next((each for each in reversed(kinds) if _name_of(each) == subclass), Refused)
    refused = kind.__new__(kind)  # its own `__init__` may take anything
    Refused.__init__(refused, reason, message)
    return refused


def _result_type(function: Callable[..., Any]) -> Any:
    """The type of what the function returns, once that is awaited. Errors: TypeError, NameError."""
    while isinstance(function, functools.partial):
        function = function.func
    if not callable(function):
        raise TypeError(f"a step takes a function, and no {type(function).__name__}")
    if not (inspect.isroutine(function) or inspect.isclass(function)):
        function = type(function).__call__
    function = inspect.unwrap(function)
    hint = function if inspect.isclass(function) else _annotations(function).get("return", Any)
    only_result = SimpleNamespace(__annotations__={"return": hint})  # others may be unknown names
    names = getattr(function, "__globals__", {})
    return _checked(typing.get_type_hints(only_result, names, include_extras=True)["return"])


def _annotations(function: Callable[..., Any]) -> dict[str, Any]:
    return getattr(function, "__annotations__", {})


@cached_if_hashable
def _checked(kind: Any) -> Any:
    if typing.get_origin(kind) in (Awaitable, Coroutine):
        kind = typing.get_args(kind)[-1]
    values.check_annotations(kind)
    return kind
