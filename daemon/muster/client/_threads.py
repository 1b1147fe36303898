"""Starts the library's background threads, which gevent and eventlet turn into greenlets."""

from __future__ import annotations

import atexit
import functools
import os
import sys
import threading
import time
from collections.abc import Callable
from typing import Final

from muster.client.portable import block_signals

EXIT_TIMEOUT_S: Final = 3.0
"""The exit waits so long for a system thread, which may be in a request."""


def start_thread(work: Callable[..., None], *arguments: object) -> threading.Thread:
    """Run `work` in a daemon thread. Errors: RuntimeError, as at the end of the interpreter."""
    args = (threading.get_native_id(), work, *arguments)
    thread = threading.Thread(target=_run, args=args, name=f"muster {work.__name__}", daemon=True)
    thread.start()
    return thread


def start_system_thread(work: Callable[[], None], stop: Callable[[], None]) -> None:
    """Like `start_thread`, but `work` also goes on while a greenlet computes, or waits in a driver
    that is written in C. It must share nothing with other greenlets but an event. `stop` must
    make it return."""
    monkey = sys.modules.get("gevent.monkey")
    if monkey is None or not monkey.is_module_patched("threading"):
        start_thread(work)
        return
    threads = _system_threads()
    threads -= {thread for thread in [*threads] if thread.has_ended}
    threads.add(thread := _SystemThread(stop))
    start = monkey.get_original("_thread", "start_new_thread")
    start(thread.run, (threading.get_native_id(), work))


class _SystemThread:
    """A real thread under gevent. It must be gone before the interpreter ends, which would crash
    while the thread switches or frees its greenlets."""

    def __init__(self, stop: Callable[[], None]) -> None:
        self.stop = stop
        self._pid = os.getpid()
        self._id = 0

    @property
    def has_ended(self) -> bool:
        if self._pid != os.getpid():
            return True
        return bool(self._id) and not os.access(f"/proc/self/task/{self._id}", os.F_OK)

    def run(self, starter: int, work: Callable[[], None]) -> None:
        self._id = threading.get_native_id()
        try:
            _run(starter, work)
        finally:
            sys.modules["gevent"].get_hub().destroy(destroy_loop=True)  # that of this thread


@functools.cache
def _system_threads() -> set[_SystemThread]:
    threads = set[_SystemThread]()
    atexit.register(_end_all, threads)
    return threads


def _end_all(threads: set[_SystemThread]) -> None:
    running = [thread for thread in threads if not thread.has_ended]
    for thread in running:
        thread.stop()
    deadline = time.monotonic() + EXIT_TIMEOUT_S
    while time.monotonic() < deadline and not all(thread.has_ended for thread in running):
        time.sleep(0.001)  # such a thread cannot be joined


def halt_if_forked(pid: int) -> None:
    """Never return, unless this is the process `pid`. A forked child has no threads of its parent,
    but it has its greenlets. They must not go on with the parent's work. Nor may they end, because
    `threading` has forgotten them, and would print a KeyError."""
    while os.getpid() != pid:
        time.sleep(86_400)  # under gevent, the other greenlets run meanwhile


def _run(starter: int, work: Callable[..., None], *arguments: object) -> None:
    """Signals must reach the program's own threads, so a thread of the library blocks them. A
    greenlet must not: it shares the mask of the thread that has started it."""
    if threading.get_native_id() != starter:
        block_signals()
    pid = os.getpid()
    work(*arguments)
    halt_if_forked(pid)
