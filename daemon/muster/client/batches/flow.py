"""Bounds the large inputs and results that one `map` holds.

`map` submits its inputs at once, as the standard library does. If the open calls hold too much, a
thread submits the rest as calls end, as in `multiprocessing.Pool.imap`. If too many results are
unread, the backlog sends no further call of this `map`.
"""

from __future__ import annotations

import contextlib
import functools
import queue
import threading
import time
import weakref
from collections.abc import Callable, Iterator
from concurrent.futures import CancelledError, Future
from typing import Any, Final

HELD_BYTES_MAX: Final = 256 * 1024 * 1024
"""For inputs, and for results: two seconds of a gigabit network. So that no process idles, there
may always be one value for each."""


class Flow:
    """One `map`. `processes`: the size of the pool. `wake`: called when it is no longer paused."""

    def __init__(self, processes: Callable[[], int], wake: Callable[[], None]) -> None:
        self._processes = processes
        self._wake = wake
        self._futures = queue.SimpleQueue[Future[Any] | BaseException | None]()
        """In order. None or an error of the inputs ends them."""
        self._changed = threading.Condition()
        self._large_calls = 0
        self._input_bytes = 0
        self._unread = weakref.WeakKeyDictionary[Future[Any], int]()
        self._unread_bytes = 0
        self._has_reader = True
        self.is_cancelled = False
        self._is_discarded = False
        self.feeder: threading.Thread | None = None

    @property
    def is_paused(self) -> bool:
        """Never while Python exits: it waits for all calls, and nobody may read their results."""
        is_full = self._unread_bytes > HELD_BYTES_MAX and len(self._unread) > self._processes()
        return is_full and self._has_reader and threading.main_thread().is_alive()

    def count_input(self, future: Future[Any], size: int) -> None:
        """This call holds so many bytes until it ends."""
        self._change_inputs(1, size)
        future.add_done_callback(functools.partial(self._change_inputs, -1, -size))

    def count_result(self, future: Future[Any], size: int) -> None:
        """This result holds so many bytes until it is read."""
        with self._changed:
            self._unread[future] = size
            self._unread_bytes += size

    def finish(self, *, cancel: bool = False) -> None:
        """Wait for the reader no longer. `cancel`: submit no more inputs."""
        with self._changed:
            self._has_reader = False
            self.is_cancelled |= cancel
            self._changed.notify_all()
        self._wake()

    def start(self, futures: Iterator[Future[Any]], timeout_s: float | None) -> Iterator[Any]:
        """Returns the results. `futures` submits a call at each step."""
        deadline = None if timeout_s is None else time.monotonic() + timeout_s
        for future in futures:
            self._futures.put(future)
            if not self._has_capacity():
                self.feeder = threading.Thread(
                    target=self._feed, args=[futures], name="muster-map", daemon=False
                )
                self.feeder.start()
                break
        else:
            self._futures.put(None)
        results = self._results(deadline)
        weakref.finalize(results, self._discard_results).atexit = False
        return results

    def _discard_results(self) -> None:
        """The iterator is gone. If it was never started, all calls still run. The garbage collector
        may call this in any thread, so it takes no lock."""
        self._has_reader = False
        self._is_discarded = True
        with contextlib.suppress(queue.Empty):
            while True:
                self._futures.get_nowait()

    def _change_inputs(self, calls: int, size: int, _future: object = None) -> None:
        with self._changed:
            self._large_calls += calls
            self._input_bytes += size
            self._changed.notify_all()

    def _has_capacity(self) -> bool:
        return self._input_bytes <= HELD_BYTES_MAX or self._large_calls <= self._processes()

    def _feed(self, futures: Iterator[Future[Any]]) -> None:
        try:
            while True:
                with self._changed:
                    self._changed.wait_for(lambda: self.is_cancelled or self._has_capacity())
                if self.is_cancelled:
                    raise CancelledError
                self._futures.put(next(futures))
                if self._is_discarded:
                    self._discard_results()
        except StopIteration:
            self._futures.put(None)
        except BaseException as error:  # the user's iterator; the reader gets it
            self._futures.put(error)
            if self._is_discarded and not self.is_cancelled:
                raise  # there is no reader, so Python prints it

    def _results(self, deadline: float | None) -> Iterator[Any]:
        try:
            while result := self._next_result(deadline):
                yield result.pop()  # this frame must not keep it alive
        finally:
            self.finish(cancel=True)
            while not self._futures.empty():
                if isinstance(future := self._futures.get(), Future):
                    future.cancel()

    def _next_result(self, deadline: float | None) -> list[Any]:
        """One result, or none at the end."""
        try:
            future = self._futures.get(timeout=_left_s(deadline))
        except queue.Empty:
            raise TimeoutError from None
        if future is None:
            return []
        if isinstance(future, BaseException):
            raise future
        try:
            result = future.result(_left_s(deadline))
        finally:
            future.cancel()
        if future in self._unread:
            with self._changed:
                self._unread_bytes -= self._unread.pop(future)
            self._wake()
        return [result]


def _left_s(deadline: float | None) -> float | None:
    return None if deadline is None else max(0.0, deadline - time.monotonic())
