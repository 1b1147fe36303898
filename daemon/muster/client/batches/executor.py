"""The executor of a real pool.

One thread uploads inputs and puts jobs, and another one waits for their results and downloads them.
Both run only while calls are open. So an idle executor costs nothing, and the interpreter waits for
open futures at its exit, as with the executors of the standard library. Each request is idempotent,
and is retried without a limit.
"""

from __future__ import annotations

import contextlib
import functools
import itertools
import logging
import os
import sys
import threading
import time
from collections.abc import Callable
from concurrent.futures import BrokenExecutor, CancelledError
from typing import Any, Final, Self

import msgspec

from muster.client._blob_channel import BlobsUnavailable, NoSpace
from muster.client._decoding import analysed
from muster.client._threads import halt_if_forked
from muster.client.batches.backlog import Backlog, Call, chunk_of
from muster.client.batches.futures import PicklingExecutor, resolve
from muster.client.batches.link import Link, is_passing
from muster.client.batches.parts import Part, inline_size
from muster.client.batches.pickling import needs_blobs
from muster.client.batches.project import LocalProject
from muster.client.batches.transfers import Transfers, is_lost
from muster.client.errors import NotFound
from muster_protocol.agents.batches import (
    CALLER_VARIABLE,
    CHUNK_BLOB_BYTES,
    Chunk,
    ChunkResult,
    Collected,
    PoolCode,
    executor_id,
    refs_of,
)
from muster_protocol.agents.entries import CHANGES_BYTES_MAX, CHANGES_MAX
from muster_protocol.agents.link import CALL_S
from muster_protocol.base.wire.framing import encode
from muster_protocol.blobs.layout import Buffer
from muster_protocol.blobs.messages import BlobRef
from muster_protocol.errors import MusterError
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

SIZE_TIMEOUT_S: Final = 3.0
"""A queue that has just started knows the size of its pool after one round of heartbeats."""


class PoolExecutor(PicklingExecutor):
    """`main`: the module whose functions travel with each call."""

    def __init__(self, link: Link, name: str, main: str = "__main__") -> None:
        super().__init__()
        self._name = name
        self._queue = queue_name(name)
        self._link = link
        self._main = main
        self._code = PoolCode("", {})
        self._connecting = threading.Lock()
        self._project: LocalProject | None = None
        self._checked_at = 0.0
        self._id = executor_id(os.environ.get(CALLER_VARIABLE, ""), os.urandom(8).hex())
        self._pid = os.getpid()
        self._in_children: dict[int, Self] = {}
        """A forked child has an executor of its own, and never touches its parent's calls."""
        self._served_at = time.monotonic()
        """When the pool last had a process."""
        self._has_blobs = False
        self._transfers = Transfers(link, self._queue, self._id)
        # `_changed` guards all below.
        self._backlog = Backlog(self._id)
        self._unsent: dict[str, list[Call]] = {}
        """Jobs that the queue has not confirmed."""
        self._cancelled = list[str]()
        """Jobs that the queue has yet to drop."""
        self._threads: dict[Callable[[], None], threading.Thread] = {}
        self._why_broken = ""

    def connect(self) -> None:
        """Check the pool and its code, once. Errors: as `Client.executor`."""
        with self._connecting:
            if not self._code.digest:
                with contextlib.closing(self._link):
                    code = self._code_of_pool()
                self._project = LocalProject(self._name, code, self._main)
                self._code = code

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        """Accept no more calls. The pool runs on."""
        if (own := self._own()) is not self:
            own.shutdown(wait, cancel_futures=cancel_futures)
            return
        with self._changed:
            self._is_shut_down = True
            flows = [*self._flows]
            for flow in flows if wait or cancel_futures else ():
                flow.finish(cancel=cancel_futures)
            cancelled = self._backlog.unsent() if cancel_futures else []
            is_callback = threading.current_thread() in self._threads.values()
            self._close_if_idle()
        for call in cancelled:
            call.future.cancel()
        if is_callback or not wait:  # a callback would wait for itself
            return
        try:
            for flow in flows:
                if flow.feeder is not None:
                    flow.feeder.join()
            for thread in [*self._threads.values()]:
                thread.join()
        except KeyboardInterrupt as interrupt:
            self._break(interrupt)
            raise

    def cancel_all(self) -> None:
        if (own := self._own()) is not self:
            own.cancel_all()
            return
        with self._changed:
            for flow in [*self._flows]:
                flow.finish(cancel=True)
            self._cancelled += self._backlog.jobs
            calls = self._clear()
        for call in calls:
            call.future.cancel()
        resolve((call, CancelledError()) for call in calls if call.begin())

    def __exit__(self, _kind: object, error: BaseException | None, _trace: object) -> None:
        own = self._own()
        if isinstance(error, KeyboardInterrupt):  # it would reach local processes, too
            own._break(error)
        if error is not None:  # or the rest of a long `map` would fill the memory
            with own._changed:
                for flow in own._flows:
                    flow.finish(cancel=True)
        own.shutdown()

    @property
    def _max_workers(self) -> int:
        self.connect()
        deadline = time.monotonic() + SIZE_TIMEOUT_S
        with contextlib.closing(self._link):
            while not self._ask_size() and time.monotonic() < deadline:
                time.sleep(RETRY_INTERVAL_S)
        return self._backlog.processes

    def _known_processes(self) -> int:
        return self._backlog.processes

    def _own(self) -> Self:
        if (pid := os.getpid()) == self._pid:
            return self
        if pid not in self._in_children:
            own = self._in_children.setdefault(pid, self._copy())
            own._is_shut_down = self._is_shut_down
        return self._in_children[pid]

    def _sibling(self) -> PoolExecutor:
        own = self._own()
        own.connect()
        return own._copy()

    def _copy(self) -> Self:
        other = type(self)(self._link, self._name, self._main)
        other._code, other._project = self._code, self._project  # so it need not connect
        other._receive(Collected(processes=self._backlog.processes, has_blobs=self._has_blobs))
        return other

    def _ask_size(self) -> int:
        reply = self._link.call(self._queue, "collect", CALL_S, executor="nobody", fetched=[])
        news = msgspec.convert(reply, analysed(Collected))
        self._receive(news)
        return news.processes

    def _code_of_pool(self) -> PoolCode:
        try:
            for each in (self._name, self._queue):
                self._link.check_runs(each)
            self._ask_size()
            return msgspec.convert(self._link.call(self._name, "code", CALL_S), analysed(PoolCode))
        except NotFound:
            hint = f"muster run --pool . --name {self._name} starts one"
            raise NotFound(f"there is no pool {self._name}", hint) from None

    def _check_open(self) -> None:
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
            if call.flow is None or self._why_broken:  # a `map` goes on after `shutdown`
                self._check_open()
            elif call.flow.is_cancelled:
                raise CancelledError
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
        return bool(self._cancelled) or not self._backlog.is_empty

    def _run(self, work: Callable[[], None]) -> None:
        while True:
            try:
                self.connect()
                work()
            except BaseException as error:  # noqa: BLE001 (each open future gets it)
                self._break(error)
            halt_if_forked(self._pid)
            with self._changed:
                if not self._is_busy:
                    del self._threads[work]
                    self._close_if_idle()
                    return

    def _close_if_idle(self) -> None:
        if not self._threads:
            if self._is_shut_down or self._why_broken:
                self._transfers.release()
            self._link.close()

    def _send(self) -> None:
        """Drop or put some jobs, or wait until there may be some. One thread does both, so that no
        job arrives after its cancellation."""
        with self._changed:
            self._unsent |= self._backlog.new_jobs(self._jobs_max)
            cancelled = self._cancelled[
                -CHANGES_MAX:
            ]  # the waiting ones first, or they would begin
            if not (self._unsent or cancelled):
                if self._is_busy:
                    self._changed.wait()
                return
        if cancelled:
            self._call("collect", executor="nobody", fetched=cancelled)
            with self._changed:
                self._cancelled = [id_ for id_ in self._cancelled if id_ not in cancelled]
        elif jobs := self._first_jobs():
            added = self._call("add", jobs=jobs)
            with self._changed:
                for id_ in added:
                    self._unsent.pop(id_, None)

    def _first_jobs(self) -> dict[str, Chunk]:
        """The jobs that the queue takes at a time. None of them waits for a later one's upload."""
        with self._changed:
            unsent = [*itertools.islice(self._unsent.items(), CHANGES_MAX)]
        jobs: dict[str, Chunk] = {}
        size = 0
        for id_, calls in unsent:
            if jobs and sum(call.new_bytes for call in calls) > CHUNK_BLOB_BYTES:
                break
            if (chunk := self._uploaded(id_, calls)) is None:
                break
            jobs[id_] = chunk
            size += len(encode(chunk))
            if size >= CHANGES_BYTES_MAX // 2:
                break
        return jobs

    def _uploaded(self, id_: str, calls: list[Call]) -> Chunk | None:
        """None if the job has to wait, or is no more."""
        refs: dict[Part, BlobRef] = {}
        for call in calls:
            try:
                for part in call.parts:
                    if not self._has_blobs:
                        self._ask_size()  # the queue may have been upgraded
                    if not self._has_blobs:
                        raise BlobsUnavailable(f"{self._queue} runs an earlier release")
                    refs[part] = self._transfers.upload(part)
            except MusterError as error:
                self._upload_failed(id_, call, error)
                return None
        return chunk_of(calls, self._code.digest, refs.__getitem__, takes_blobs=self._has_blobs)

    def _upload_failed(self, id_: str, call: Call, error: MusterError) -> None:
        if is_lost(error):
            self._warn_if_stalled(str(error))
            time.sleep(RETRY_INTERVAL_S)
            return
        if isinstance(error, BlobsUnavailable):
            size = inline_size(call.function.data) + sum(map(len, call.parts))
            error = needs_blobs(f"the call of {call.function.name}", size, str(error))
        with self._changed:
            sent = (calls for job, calls in self._backlog.jobs.items() if job not in self._unsent)
            held = sum(each.new_bytes for calls in sent for each in calls)
            if isinstance(error, NoSpace) and held >= call.new_bytes > 0:
                self._changed.wait(POLL_TIMEOUT_S)  # it fits when these calls have ended
                return
            self._unsent.pop(id_, None)
            ends = self._backlog.refuse(id_, call, _detached(error))
        resolve(ends)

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
            reply = self._call("collect", within_s=POLL_TIMEOUT_S, **ids)
            changes = msgspec.convert(reply, analysed(Collected))
            fetched = [*changes.done, *changes.failed]
            self._receive(changes)
            if changes.processes:
                self._served_at = time.monotonic()
            self._warn_if_stalled("it runs on no host")
        with contextlib.suppress(MusterError):  # the queue drops them later by itself
            call = functools.partial(self._link.call, self._queue, timeout_s=POLL_TIMEOUT_S)
            if self._why_broken:
                if sender := self._threads.get(self._send):
                    sender.join()  # a job that arrived later would stay
                call("abandon", executor=self._id)
            else:
                call("collect", executor=self._id, fetched=fetched)

    def _receive(self, news: Collected) -> None:
        """Set the futures of each job as soon as its results are here."""
        self._has_blobs = news.has_blobs
        large = {}
        for id_, result in [*news.done.items()]:
            if result.missing:
                self._transfers.release(result.missing)
            if any(isinstance(returned.value, tuple) for returned in result.returned):
                large[id_] = news.done.pop(id_)
        self._resolve(news, {})
        for id_, result in large.items():
            if id_ in self._backlog.jobs:
                contents: dict[BlobRef, Buffer | MusterError] = {}
                self._resolve(Collected({id_: self._downloaded(result, contents)}), contents)

    def _downloaded(
        self, result: ChunkResult, contents: dict[BlobRef, Buffer | MusterError]
    ) -> ChunkResult:
        """Fill `contents`. Returns the result up to the first call whose outcome is lost."""
        for number, returned in enumerate(result.returned):
            for ref in refs_of(returned.value):
                try:
                    contents[ref] = self._transfers.download(ref)
                except MusterError as error:
                    if is_lost(error):
                        lost = f"on its way to the client: {error}"
                        return ChunkResult(result.returned[:number], result.seconds, lost=lost)
                    contents[ref] = _detached(error)
                    break
        return result

    def _resolve(self, news: Collected, contents: dict[BlobRef, Buffer | MusterError]) -> None:
        def read(ref: BlobRef) -> Buffer:
            if isinstance(content := contents.pop(ref), MusterError):
                raise content
            return content

        with self._changed:
            ends = self._backlog.receive(news)
            for id_ in (*news.done, *news.failed):
                self._unsent.pop(id_, None)
            self._changed.notify_all()
        resolve(ends, read)

    def _call(self, action: str, **params: Any) -> Any:
        while True:
            if _exits_by_interrupt():
                self._break(KeyboardInterrupt())
            halt_if_forked(self._pid)
            try:
                reply = self._link.call(self._queue, action, REQUEST_TIMEOUT_S, **params)
            except MusterError as error:
                if not is_passing(error) or self._why_broken:
                    raise
                self._warn_if_stalled(str(error))
            else:
                halt_if_forked(self._pid)
                return reply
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
            self._cancelled.clear()
            calls = self._clear()
        ends = [(call, BrokenExecutor(reason)) for call in calls if call.begin()]
        for _, error in ends:
            error.__cause__ = cause
        resolve(ends)

    def _clear(self) -> list[Call]:
        self._unsent.clear()
        self._changed.notify_all()
        return self._backlog.clear()


def _detached(error: MusterError) -> MusterError:
    """The error without its frames, through which a failed future would keep blobs alive."""
    error.__context__ = None
    return error.with_traceback(None)


def _is_exiting() -> bool:
    """Whether Python has finished waiting for threads, so that it would not wait for a new call."""
    if threading.main_thread().is_alive():
        return False
    return not any(each.is_alive() and not each.daemon for each in threading.enumerate())


def _exits_by_interrupt() -> bool:
    """Whether Ctrl-C has ended the main thread, so that Python only waits for other threads."""
    last = getattr(sys, "last_value", None)
    return isinstance(last, KeyboardInterrupt) and not threading.main_thread().is_alive()
