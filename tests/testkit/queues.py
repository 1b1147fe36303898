"""The real client and the real `muster.Queue`, joined by function calls on a clock of the test.

Only the socket and the library's thread are missing: the test calls `Consumer.turn` instead.
`QueueHost` also runs with the previous release.
"""

from __future__ import annotations

import uuid
from collections.abc import Callable, Iterator
from typing import Any

import msgspec

import muster
from muster.runtime.directives import Asked, Fail, Invoke, Reply
from muster_protocol.effects import DeadlineReached


class Idle(BaseException):
    """A consumer would wait for a job. It passes through the library like a cancellation."""


class QueueHost:
    """Runs a queue. `saved`: its entries in the store."""

    def __init__(self, kind: type[muster.Queue], saved: Any = (), now: float = 0.0) -> None:
        self.kind = kind
        self.saved = dict(saved)
        self.now = now
        self.fail_over()

    def fail_over(self) -> None:
        """Start the queue from the store."""
        self.queue = self.kind()
        self.queue.own_entries.encoded.load(self.saved)
        self.queue.mount(now=self.now)

    def advance(self, seconds: float) -> None:
        self.now += seconds
        self._handle(DeadlineReached())

    def call(self, action: str, params: dict[str, Any]) -> tuple[str, Any]:
        """Returns the refusal or "", and the reason or the answer. No call waits."""
        params = as_sent({name: params[name] for name in params if name != "within_s"})
        for effect in self._handle(Asked(1, Invoke(action, params, uuid.uuid4().hex))):
            if isinstance(effect, Reply):
                return "", as_sent(effect.value)
            if isinstance(effect, Fail):
                return getattr(effect.error, "reason", "usage"), str(effect.error)
        raise AssertionError(f"{action} has no answer")

    def _handle(self, event: Any) -> tuple[Any, ...]:
        effects = self.queue.handle(event, now=self.now)
        entries = self.queue.own_entries.encoded
        if any(isinstance(effect, Fail) for effect in effects):
            entries.undo()
        assert not entries.why_too_large
        if hasattr(entries, "commit"):
            entries.commit()
            changes = entries.begin_save()
        else:  # the previous release
            entries.keep()
            changes = entries.take()
        self.saved = {key: value for key, value in (self.saved | changes).items() if value}
        entries.saved()
        return effects


def as_sent(value: Any) -> Any:
    """A value as its receiver decodes it."""
    return msgspec.msgpack.decode(msgspec.msgpack.encode(value))


def loop(work: Any) -> Iterator[Any]:
    """A `for` loop that the test advances with `next`. Closing it is a `break`."""
    for job in work:  # noqa: UP028 (`yield from` would not be a loop)
        yield job


class _NoDaemon:
    def publish(self, jobs: list[Any]) -> None:
        pass

    def mark(self, token: str, stage: int) -> None:
        pass


class Consumer(muster.Client):
    """The client of one process. `on_answer` runs between the queue's answer and its arrival."""

    def __init__(self, host: QueueHost) -> None:
        from muster.client.job_leases import Leases  # the previous release has none

        super().__init__("no socket")
        self.host = host
        self.on_answer: Callable[[str], object] = lambda _action: None
        self._renewer.now = lambda: self.host.now
        self._leases = Leases(self, _NoDaemon(), self._renewer.now)
        self._renewer._start = lambda: self._leases

    def turn(self) -> None:
        """Let the library's thread do all that is due."""
        self._leases.turn(0.0)
        while not self._leases.left.empty():
            self._leases.turn(0.0)

    def call(self, _method: str, /, *, action: str, params: Any, **_: Any) -> Any:
        from muster_protocol.control.programs import CallResult  # as above

        refusal, value = self.host.call(action, as_sent(params))
        self.on_answer(action)
        if refusal:
            return CallResult(refusal=refusal, why=value)
        if action == "take" and not value:
            raise Idle
        return CallResult(value=value)
