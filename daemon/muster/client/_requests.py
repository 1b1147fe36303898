"""Calls of durable turns under an id that the caller has chosen: `agent.request(id)`.

The agent's receipt makes each repetition safe. So a request sends its call again whenever the
outcome is unknown, until its timeout.

Each opening of a stream gives the turn's items from the first one on. The request skips those that
its reader has, and yields `Rewind` at the first difference.
"""

from __future__ import annotations

import contextlib
import hashlib
import time
from collections.abc import AsyncGenerator, Callable, Generator, Iterator
from typing import TYPE_CHECKING, Any, Final, overload

import msgspec

from muster.client.errors import AnswerLost, NotQuorate, TimedOut, Unknown, Unreachable
from muster.client.streamed_calls import EndsWithError
from muster_protocol.agents import values
from muster_protocol.agents.method_calls import Async, P, R, Yields
from muster_protocol.errors import MusterError, OutcomeUnknown, UsageError
from muster_protocol.text import is_printable

if TYPE_CHECKING:
    from muster_protocol.agents.method_calls import AsyncCalls

ID_CHARS_MAX: Final = 255
"""As for the header `Idempotency-Key`."""

RETRY_DELAY_S: Final = 0.1
"""The delay before a call is sent again. The daemon itself waits for an agent that moves."""

_INTERRUPTIONS: Final = (OutcomeUnknown, TimedOut, NotQuorate, Unreachable)


class Rewind(msgspec.Struct, frozen=True):
    """An item in the stream of a request: discard all earlier items but the first `keep`.

    The turn was interrupted, and has now yielded other items, as a language model would.

        if isinstance(item, muster.Rewind):
            del items[item.keep :]
        else:
            items.append(item)
    """

    keep: int


def id_digest(id_: str) -> str:
    """The form in which a request id travels. Errors: UsageError."""
    if not (isinstance(id_, str) and is_printable(id_) and 0 < len(id_) <= ID_CHARS_MAX):
        raise UsageError(f"a request id has 1 to {ID_CHARS_MAX} printable characters: {id_!r}")
    return hashlib.blake2b(id_.encode(), digest_size=16).hexdigest()


class _Progress:
    """Tracks the items that one request has delivered, and the time left to wait for more."""

    def __init__(self, now: Callable[[], float], timeout_s: float) -> None:
        self._now = now
        self._timeout_s = timeout_s
        self._progress_at = now()
        self._may_have_begun = False
        self._seen: list[bytes] = []
        """The digests of the reader's items."""
        self._position = 0
        """How many items the present opening has given."""

    @property
    def left_s(self) -> float:
        if not self._may_have_begun:
            return self._timeout_s
        return max(RETRY_DELAY_S, self._progress_at + self._timeout_s - self._now())

    def __enter__(self) -> None:
        """The call is sent."""
        self._position = 0

    def __exit__(self, _kind: object, error: BaseException | None, _traceback: object) -> bool:
        """Swallow an interruption, unless the time is up. Errors: OutcomeUnknown."""
        if isinstance(error, AnswerLost) or not isinstance(error, _INTERRUPTIONS):
            return False
        self._may_have_begun |= isinstance(error, OutcomeUnknown)
        is_late = self._now() + RETRY_DELAY_S >= self._progress_at + self._timeout_s
        if self._may_have_begun and is_late:
            raise _unknown(str(error)) from error
        return self._may_have_begun

    def take(self, item: Any) -> Iterator[Any]:
        """Turn the next item of this opening into the items that the reader gets."""
        digest = hashlib.blake2b(values.encoded(item, "an item"), digest_size=16).digest()
        if self._seen[self._position : self._position + 1] != [digest]:
            yield from self.discard_rest()
            self._seen.append(digest)
            yield item
            self._progress_at = self._now()  # the reader's own time does not count
        self._position += 1

    def discard_rest(self) -> Iterator[Rewind]:
        """Take back the items that this opening has not repeated."""
        if self._position < len(self._seen):
            del self._seen[self._position :]
            yield Rewind(self._position)


def _unknown(reason: str) -> MusterError:
    return Unknown(reason, "repeat the request with the same id, which joins its turn")


class Request:
    """One request to a durable turn, as `cluster.agent(...).request(id)` returns it."""

    def __init__(self, agent: Any, timeout_s: float) -> None:
        """`agent`: a blocking handle that sends the id with each call."""
        self._agent = agent
        self._timeout_s = timeout_s

    @overload
    def call(self, action: Async[P, R], /, *args: P.args, **params: P.kwargs) -> R: ...
    @overload
    def call(self, action: str, /, **params: Any) -> Any: ...
    def call(self, action: Any, /, *args: Any, timeout_s: Any = None, **params: Any) -> Any:
        """Start the turn and return its reply. If it has begun already, wait for it, or return the
        outcome that it has had.

        Errors: those of an agent's `call`; Refused("request-reused") if the id was used with other
        arguments; Refused("gave-up" or "steps-changed") if the turn is parked; UsageError if the
        action is not durable; AnswerLost if a saved reply was too large to keep.
        """
        progress = _Progress(time.monotonic, self._timeout_s if timeout_s is None else timeout_s)
        while True:
            with progress:
                return self._agent.call(action, *args, timeout_s=progress.left_s, **params)
            time.sleep(RETRY_DELAY_S)  # a dead daemon refuses at once

    @overload
    def stream(
        self, action: Yields[P, R], /, *args: P.args, **params: P.kwargs
    ) -> Generator[R | Rewind]: ...
    @overload
    def stream(self, action: str, /, **params: Any) -> Generator[Any]: ...
    def stream(
        self, action: Any, /, *args: Any, timeout_s: Any = None, **params: Any
    ) -> Generator[Any]:
        """As `call`, for a turn that yields: iterate over all its items, from the first one on.

        The stream continues after a failover. If the turn then yields other items than before, a
        `Rewind` says which to discard. The timeout applies to each item. To stop reading does not
        stop the turn.
        """
        wait_s = self._timeout_s if timeout_s is None else timeout_s
        progress = _Progress(time.monotonic, wait_s)
        while True:
            items = self._agent.stream(action, *args, timeout_s=wait_s, **params)
            with progress, contextlib.closing(items):
                for item in items:
                    yield from progress.take(item)
                yield from progress.discard_rest()
                return
            time.sleep(RETRY_DELAY_S)  # a dead daemon refuses at once


class AsyncRequest:
    """One request to a durable turn, as `cluster.agent(...).request(id)` returns it."""

    def __init__(self, agent: AsyncCalls, timeout_s: float) -> None:
        """`agent`: a handle that sends the id with each call."""
        self._agent: Any = agent
        self._timeout_s = timeout_s

    @overload
    async def call(self, action: Async[P, R], /, *args: P.args, **params: P.kwargs) -> R: ...
    @overload
    async def call(self, action: str, /, **params: Any) -> Any: ...
    async def call(self, action: Any, /, *args: Any, timeout_s: Any = None, **params: Any) -> Any:
        """Start the turn and return its reply. If it has begun already, wait for it, or return the
        outcome that it has had.

        Errors: those of an agent's `call`; Refused("request-reused") if the id was used with other
        arguments; Refused("gave-up" or "steps-changed") if the turn is parked; UsageError if the
        action is not durable; AnswerLost if a saved reply was too large to keep.
        """
        import anyio  # the blocking client does without it

        wait_s = self._timeout_s if timeout_s is None else timeout_s
        progress = _Progress(anyio.current_time, wait_s)
        while True:
            with progress:
                return await self._agent.call(action, *args, timeout_s=progress.left_s, **params)
            await anyio.sleep(RETRY_DELAY_S)

    @overload
    def stream(
        self, action: Yields[P, R], /, *args: P.args, **params: P.kwargs
    ) -> AsyncGenerator[R | Rewind]: ...
    @overload
    def stream(self, action: str, /, **params: Any) -> AsyncGenerator[Any]: ...
    def stream(
        self, action: Any, /, *args: Any, timeout_s: Any = None, **params: Any
    ) -> AsyncGenerator[Any]:
        """As `call`, for a turn that yields: iterate over all its items, from the first one on.

        The stream continues after a failover. If the turn then yields other items than before, a
        `Rewind` says which to discard. The timeout applies to each item. To stop reading does not
        stop the turn.
        """
        wait_s = self._timeout_s if timeout_s is None else timeout_s
        return EndsWithError(self._items(action, args, params, wait_s), _unknown)

    async def _items(
        self, action: Any, args: tuple[Any, ...], params: dict[str, Any], wait_s: float
    ) -> AsyncGenerator[Any]:
        import anyio

        progress = _Progress(anyio.current_time, wait_s)
        while True:
            items = self._agent.stream(action, *args, timeout_s=wait_s, **params)
            with progress:
                async with contextlib.aclosing(items):
                    async for item in items:
                        for each in progress.take(item):
                            yield each
                for rewind in progress.discard_rest():
                    yield rewind
                return
            await anyio.sleep(RETRY_DELAY_S)
