"""Starts the library's background threads, which gevent and eventlet turn into greenlets."""

from __future__ import annotations

import os
import sys
import threading
import time
from collections.abc import Callable

from muster.client.portable import block_signals


def start_thread(work: Callable[..., None], *arguments: object) -> threading.Thread:
    """Run `work` in a daemon thread. Errors: RuntimeError, as at the end of the interpreter."""
    args = (threading.get_native_id(), work, *arguments)
    thread = threading.Thread(target=_run, args=args, name=f"muster {work.__name__}", daemon=True)
    thread.start()
    return thread


def start_system_thread(work: Callable[[], None]) -> None:
    """Like `start_thread`, but `work` also goes on while a greenlet computes, or waits in a driver
    that is written in C. It must share nothing with other greenlets but an event."""
    monkey = sys.modules.get("gevent.monkey")
    if monkey is None or not monkey.is_module_patched("threading"):
        start_thread(work)
        return

    def run(starter: int) -> None:
        try:
            _run(starter, work)
        finally:
            sys.modules["gevent"].get_hub().destroy(destroy_loop=True)  # that of this thread

    monkey.get_original("_thread", "start_new_thread")(run, (threading.get_native_id(),))


def halt_if_forked(pid: int) -> None:
    """Never return, unless this is the process `pid`. A forked child has no threads of its parent,
    but it has its greenlets. They must not go on with the parent's work. Nor may they end, because
    `threading` has forgotten them, and would print a KeyError."""
    while os.getpid() != pid:
        time.sleep(86_400)


def _run(starter: int, work: Callable[..., None], *arguments: object) -> None:
    """Signals must reach the program's own threads, so a thread of the library blocks them. A
    greenlet must not: it shares the mask of the thread that has started it."""
    if threading.get_native_id() != starter:
        block_signals()
    pid = os.getpid()
    work(*arguments)
    halt_if_forked(pid)
