"""The executor of a real pool.

One thread puts jobs, and another one waits for their results. Both run only while calls are open.
So an idle executor costs nothing, and the interpreter waits for open futures at its exit, as with
the executors of the standard library. Each request is idempotent, and is retried without a limit.
"""

from __future__ import annotations

import contextlib
import itertools
import logging
import os
import sys
import threading
import time
from collections.abc import Callable
from concurrent.futures import BrokenExecutor
from typing import Any, Final

import msgspec

from muster.client.agents import CallRefused
from muster.client.batches.backlog import Backlog, Call
from muster.client.batches.futures import PicklingExecutor, resolve
from muster.client.batches.project import LocalProject
from muster.client.blocking_base import BaseClient
from muster.client.errors import Conflict, NotFound, NotQuorate, TimedOut, Unreachable
from muster.client.target import Target
from muster_protocol.agents.batches import Chunk, Collected, PoolCode
from muster_protocol.agents.entries import CHANGES_BYTES_MAX, CHANGES_MAX
from muster_protocol.base.wire.framing import encode
from muster_protocol.errors import MusterError, OutcomeUnknown, UsageError
from muster_protocol.programs.pools import queue_name

POLL_TIMEOUT_S: Final = 2.0
"""How long one request waits for results. The next one learns of new hosts and of lost jobs."""

REQUEST_TIMEOUT_S: Final = 10.0
"""A queue that is removed does not answer its open requests. Only the retry learns of that."""

RETRY_INTERVAL_S: Final = 0.5

WARN_AFTER_S: Final = 30.0
"""A batch that stands still for longer than a failover logs the reason."""

CHECK_INTERVAL_S: Final = 0.05
"""While calls are open, `submit` checks the project's files at most this often. Nobody edits and
reloads a file faster, and a check for each call would slow a large batch down."""

PASSING: Final = ("overload", "full", "not-saved")
"""Refusals of the queue that end by themselves."""


class PoolExecutor(PicklingExecutor):
    """A `concurrent.futures.Executor` whose functions run on a pool. Threads may share it."""

    def __init__(self, target: Target, name: str) -> None:
        super().__init__()
        self._name = name
        self._client = BaseClient(target)
        self._code = PoolCode("", {})
        self._connecting = threading.Lock()
        self._project: LocalProject | None = None
        self._checked_at = 0.0
        self._id = os.urandom(8).hex()
        self._pid = os.getpid()
        self._served_at = time.monotonic()
        """When the pool last had a process."""
        self._poll_s = 0.0
        """The first request does not wait, because the window needs the size of the pool."""
        self._changed = threading.Condition()
        """Guards all below."""
        self._backlog = Backlog(self._id)
        self._unsent: dict[str, Chunk] = {}
        """Jobs that the queue has not confirmed."""
        self._threads: dict[Callable[[], None], threading.Thread] = {}
        self._why_broken = ""

    def connect(self) -> None:
        """Check the pool and its code, once. Errors: as `Client.executor`."""
        with self._connecting:
            if not self._code.digest:
                with self._client:
                    code = _code_of(self._client, self._name)
                self._project = LocalProject(self._name, code)
                self._code = code

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        """As `Executor.shutdown`. The pool runs on."""
        with self._changed:
            self._is_shut_down = True
            cancelled = [*self._backlog.waiting] if cancel_futures else []
            threads = [*self._threads.values()] if wait else []
        for call in cancelled:
            call.future.cancel()
        if threading.current_thread() in threads:  # a callback would wait for itself
            return
        try:
            for thread in threads:
                thread.join()
        except KeyboardInterrupt as interrupt:
            self._break(interrupt)
            raise

    def __exit__(self, _kind: object, error: BaseException | None, _trace: object) -> None:
        if isinstance(error, KeyboardInterrupt):  # it would reach local processes, too
            self._break(error)
        self.shutdown()

    def _check_open(self) -> None:
        if self._pid != os.getpid():
            raise UsageError("a forked process needs an executor of its own")
        if self._why_broken:
            raise BrokenExecutor(self._why_broken)
        super()._check_open()
        if _is_exiting():
            raise RuntimeError("cannot schedule new futures after interpreter shutdown")

    def _check_code(self) -> None:
        is_due = not self._is_busy or time.monotonic() >= self._checked_at + CHECK_INTERVAL_S
        if self._project is not None and is_due:
            self._project.check()
            self._checked_at = time.monotonic()

    def _add(self, call: Call) -> None:
        with self._changed:
            self._check_open()
            if not self._backlog.waiting:  # otherwise the window is full, or the thread is awake
                self._changed.notify_all()
            self._backlog.waiting.append(call)
            for work in (self._send, self._collect):
                if work not in self._threads:
                    thread = threading.Thread(target=self._run, args=[work], name="muster-executor")
                    thread.daemon = False  # also if the caller is a daemon thread
                    thread.start()
                    self._threads[work] = thread

    # --- the threads ------------------------------------------------------------------------------

    @property
    def _is_busy(self) -> bool:
        return bool(self._backlog.waiting or self._backlog.jobs)

    def _run(self, work: Callable[[], None]) -> None:
        while True:
            try:
                self.connect()
                work()
            except BaseException as error:  # noqa: BLE001 (each open future gets it)
                self._break(error)
            with self._changed:
                if not self._is_busy:
                    del self._threads[work]
                    if not self._threads:
                        self._client.close()
                    return

    def _send(self) -> None:
        """Put some jobs, or wait until there may be some."""
        with self._changed:
            self._unsent |= self._backlog.new_jobs(self._code.digest)
            jobs = _first_jobs(self._unsent)
            if not jobs:
                if self._is_busy:
                    self._changed.wait()
                return
        added = self._call("add", jobs=jobs)
        with self._changed:
            for id_ in added:
                self._unsent.pop(id_, None)

    def _collect(self) -> None:
        """Set futures until none is open. Each request drops the jobs that the last one fetched."""
        fetched = list[str]()
        self._served_at = time.monotonic()
        while True:
            with self._changed:
                if not self._is_busy:
                    break
                expected = [id_ for id_ in self._backlog.jobs if id_ not in self._unsent]
            ids = {"executor": self._id, "fetched": fetched, "expected": expected}
            changes = msgspec.convert(
                self._call("collect", within_s=self._poll_s, **ids), Collected
            )
            self._poll_s = POLL_TIMEOUT_S
            fetched = [*changes.done, *changes.failed]
            with self._changed:
                ends = self._backlog.receive(changes)
                for id_ in fetched:
                    self._unsent.pop(id_, None)
                self._changed.notify_all()
            resolve(ends)
            if changes.processes:
                self._served_at = time.monotonic()
            self._warn_if_stalled("it runs on no host")
        with contextlib.suppress(MusterError):  # the queue drops them later by itself
            queue = self._client.agent(queue_name(self._name))
            if self._why_broken:
                if sender := self._threads.get(self._send):
                    sender.join()  # a job that arrived later would stay
                queue.call("abandon", timeout_s=POLL_TIMEOUT_S, executor=self._id)
            else:
                queue.call("collect", timeout_s=POLL_TIMEOUT_S, executor=self._id, fetched=fetched)

    def _call(self, action: str, **params: Any) -> Any:
        while True:
            if _exits_by_interrupt():
                self._break(KeyboardInterrupt())
            try:
                queue = self._client.agent(queue_name(self._name))
                return queue.call(action, timeout_s=REQUEST_TIMEOUT_S, **params)
            except (Unreachable, NotQuorate, TimedOut, OutcomeUnknown, CallRefused) as error:
                is_final = isinstance(error, CallRefused) and error.reason not in PASSING
                if is_final or self._why_broken:
                    raise
                self._warn_if_stalled(str(error))
            time.sleep(RETRY_INTERVAL_S)  # a daemon that is down refuses at once

    def _warn_if_stalled(self, reason: str) -> None:
        if time.monotonic() - self._served_at > WARN_AFTER_S:
            self._served_at = time.monotonic()
            logging.getLogger("muster").warning("waiting for the pool %s: %s", self._name, reason)

    def _break(self, cause: BaseException) -> None:
        """Fail all open futures, and take no more calls."""
        reason = f"the executor of {self._name} has ended: {str(cause) or type(cause).__name__}"
        with self._changed:
            self._why_broken = self._why_broken or reason
            calls = self._backlog.clear()
            self._unsent.clear()
            self._changed.notify_all()
        ends = [(call, BrokenExecutor(reason)) for call in calls]
        for _, error in ends:
            error.__cause__ = cause
        resolve(ends)


def _is_exiting() -> bool:
    """Whether Python has finished waiting for threads, so that it would not wait for a new call."""
    if threading.main_thread().is_alive():
        return False
    return not any(each.is_alive() and not each.daemon for each in threading.enumerate())


def _exits_by_interrupt() -> bool:
    """Whether Ctrl-C has ended the main thread, so that Python only waits for other threads."""
    last = getattr(sys, "last_value", None)
    return isinstance(last, KeyboardInterrupt) and not threading.main_thread().is_alive()


def _code_of(client: BaseClient, name: str) -> PoolCode:
    try:
        for each in (name, queue_name(name)):
            _check_runs(client, each)
        client.agent(queue_name(name)).call("show", limit=0)
        return msgspec.convert(client.agent(name).call("code"), PoolCode)
    except NotFound:
        hint = f"muster run --pool . --name {name} starts one"
        raise NotFound(f"there is no pool {name}", hint) from None


def _check_runs(client: BaseClient, name: str) -> None:
    """Errors: Conflict if a call to this agent would wait in vain."""
    for row in client.call("programs.list", name=name).programs:
        if row.program is not None and not row.program.is_wanted:
            raise Conflict(f"{name} is stopped: muster start {name}")


def _first_jobs(jobs: dict[str, Chunk]) -> dict[str, Chunk]:
    """As many as the queue takes at a time."""
    first = {}
    size = 0
    for id_, chunk in itertools.islice(jobs.items(), CHANGES_MAX):
        first[id_] = chunk
        size += len(encode(chunk))
        if size >= CHANGES_BYTES_MAX // 2:
            break
    return first
