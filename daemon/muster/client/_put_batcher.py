"""Group commit: the `put`s of one client's threads to one queue share calls and Raft entries.

A lone put is an ordinary call. Those that come meanwhile are batched, and a thread makes one call
of `put_each` after the other. No caller makes that call, so a KeyboardInterrupt ends it for no
other. A job that the queue has not taken this way is put again alone, and gets its own error. A put
within a trace goes alone, too, because a call has only one context.

Only puts with the same timeout share a batch. So the call ahead of a put ends before that put's
deadline. The asynchronous client needs none of this: the puts of one turn share a write.
"""

from __future__ import annotations

import math
import os
import threading
import time
import weakref
from typing import TYPE_CHECKING, Any, Final

import msgspec

from muster.client._threads import start_thread
from muster.client.agents import CallRefused
from muster.client.calls import not_begun
from muster.client.typed.blocking.queue import PUT_BYTES_MAX, PUT_MAX
from muster_protocol.base.wire.framing import encoded
from muster_protocol.errors import UsageError

if TYPE_CHECKING:
    from muster.client.typed.blocking.queue import Queue

LINGER_S: Final = 0.002
"""How long the sender waits for the next puts of the threads that it has just answered. Otherwise
they would always just miss its next call."""

SPREAD_S: Final = 1.0
"""The deadlines of the puts in one call differ by this much at most, and the latest one counts.
Puts with a shorter timeout are not batched."""

LOCK_TIMEOUT_S: Final = 0.1
"""After this time without the lock, a put goes alone: it may be that of a signal handler, whose own
thread holds the lock."""

UNSUPPORTED_S: Final = 10.0
"""After a queue has refused `put_each`, as one of an earlier release does, puts go alone for this
time."""


class _Put(msgspec.Struct, eq=False):
    """A put that waits. If it is finished without an `id` or an `error`, it has to go alone."""

    job: msgspec.Raw
    since: float
    finished: threading.Event
    id: str = ""
    error: Exception | None = None


class PutBatcher:
    """The puts of one client."""

    def __init__(self) -> None:
        self._batchers = weakref.WeakValueDictionary[tuple[int, str, float], _Batcher]()
        """Those that are in use. A forked child has batchers of its own."""

    def put(self, queue: Queue, job: dict[str, Any], timeout_s: float) -> str:
        """Add a job with these parameters of the action `put`. Errors: those of `put`."""
        if not (isinstance(timeout_s, int | float) and SPREAD_S <= timeout_s < math.inf):
            return str(queue._call("put", timeout_s=timeout_s, **job))
        key = os.getpid(), queue.name, timeout_s
        batcher = self._batchers.get(key) or self._batchers.setdefault(
            key, _Batcher(queue, timeout_s)
        )
        return batcher.put(job)


class _Batcher:
    """The puts to one queue that have the same timeout."""

    def __init__(self, queue: Queue, timeout_s: float) -> None:
        self._queue = queue
        self._timeout_s = timeout_s
        self._lock = threading.Lock()
        self._waiting: dict[_Put, None] = {}
        self._has_lone_put = self._has_sender = False
        self._expected = 0
        """The number of waiting puts for which the sender lingers."""
        self._all_back = threading.Event()
        self._progress_at = -math.inf
        """The timeout restarts whenever the queue makes progress."""
        self._unsupported_until = -math.inf

    def put(self, job: dict[str, Any]) -> str:
        if self._has_lone_put or self._has_sender:
            return self._put_together(job) or self._put_alone(job)
        try:
            self._has_lone_put = True
            return self._put_alone(job)
        finally:
            self._has_lone_put = False

    def _put_alone(self, job: dict[str, Any]) -> str:
        return str(self._queue._call("put", timeout_s=self._timeout_s, **job))

    def _put_together(self, job: dict[str, Any]) -> str:
        """Returns the job's id, or "" if it was not added."""
        if (now := time.monotonic()) < self._unsupported_until:
            return ""
        put = _Put(msgspec.Raw(encoded(job, "the job", around=1)), now, threading.Event())
        try:
            if len(put.job) > PUT_BYTES_MAX or not self._join(put):
                return ""
            put.finished.wait()
        finally:
            self._waiting.pop(put, None)  # after a KeyboardInterrupt, it may still be there
        if put.error is not None:
            raise put.error
        return put.id

    def _join(self, put: _Put) -> bool:
        """Leave a put to the sender. False if that is not possible."""
        if not self._lock.acquire(timeout=LOCK_TIMEOUT_S):
            return False
        try:
            if not self._has_sender:
                start_thread(self._send_all)
                self._has_sender = True
            self._waiting[put] = None
            if len(self._waiting) == self._expected:
                self._all_back.set()
        except RuntimeError:  # no more threads, as at the end of the interpreter
            return False
        finally:
            self._lock.release()
        return True

    def _send_all(self) -> None:
        """The sender."""
        while group := self._next_group():
            self._send(group)
            with self._lock:
                self._expected = min(PUT_MAX, len(group) + len(self._waiting))
                must_linger = self._expected > max(1, len(self._waiting))
                self._all_back.clear()
            for put in group:
                put.finished.set()
            if must_linger:
                self._all_back.wait(LINGER_S)

    def _next_group(self) -> list[_Put]:
        """Take the puts for the next call. Without any, the sender ends."""
        group = list[_Put]()
        size = 0
        with self._lock:
            for put in [*self._waiting]:
                size += len(put.job)
                is_later = group and self._deadline(put) > self._deadline(group[0]) + SPREAD_S
                if len(group) == PUT_MAX or size > PUT_BYTES_MAX or is_later:
                    break
                group.append(put)
                self._waiting.pop(put, None)
            self._has_sender = bool(group)
        return group

    def _send(self, group: list[_Put]) -> None:
        """Make one call, and note the outcome of each put."""
        if (now := time.monotonic()) < self._unsupported_until:
            return
        try:
            if (left_s := self._deadline(group[-1]) - now) <= 0:
                raise not_begun(self._queue.name, self._timeout_s)
            ids = self._queue._call("put_each", timeout_s=left_s, jobs=[put.job for put in group])
            for put, id_ in zip(group, ids, strict=True):
                put.id = id_
            self._progress_at = time.monotonic()
        except UsageError:
            self._unsupported_until = time.monotonic() + UNSUPPORTED_S
        except CallRefused:
            pass  # nothing has changed, and each put goes alone
        except Exception as error:  # noqa: BLE001 (each caller raises it)
            for put in group:
                put.error = error

    def _deadline(self, put: _Put) -> float:
        return max(put.since, self._progress_at) + self._timeout_s
