"""A thread that renews the leases of this program's jobs.

It also ends the jobs that the program has abandoned: by `break`, by an error, or by its own end.
And while a slow job holds up its batch, it reports the finished jobs and requeues the prefetched
ones. The daemon does that and the renewals, too, because the thread needs the GIL (`vouching`).
"""

from __future__ import annotations

import collections
import contextlib
import itertools
import os
import queue as queues
import socket
import sys
import threading
import weakref
from collections.abc import Callable, Iterable, Sequence
from typing import Any, Final

from muster.client import _lease_clock
from muster.client._forks import PerProcess
from muster.client._spans import NO_SPAN, calls_without_spans
from muster.client._threads import halt_if_forked, start_thread
from muster.client.agents import AgentOf
from muster.client.blocking_base import BaseClient
from muster.client.portable import block_signals  # noqa: F401 (released programs import it here)
from muster.client.settings import target_of
from muster.client.target import Target
from muster.client.vouching import Vouching
from muster_protocol.agents.jobs import PREFETCH_HOLD_S, EndedJob, TakenJob
from muster_protocol.control.queues import BEGUN, FINISHED, PREFETCHED, RENEWALS, HeldJob, renewals
from muster_protocol.errors import MusterError, UsageError

POLL_INTERVAL_S: Final = 0.5
"""How often the thread checks which leases are due."""

REPLY_TIMEOUT_S: Final = 5.0
"""The longest wait of the thread for a reply."""

CANCEL_TIMEOUT_S: Final = 1.0
"""The same after a cancelled request. It has rarely got a job, and the program may be ending."""

LEFT: Final = "its consumer has left it before it was done, by an error or a break"


class Attempt:
    """An attempt that this program holds."""

    def __init__(self, queue: str, job: TakenJob, requested_at: float | None = None) -> None:
        """`requested_at`: when the request for the job was sent, from which its lease counts."""
        self.queue = queue
        self.job = job
        self.batch = 0
        """Jobs that were taken together have the same number."""
        self.is_alone = True
        """No other job was taken together with this one."""
        self.reporting_s = 0.0
        """How long the end of its `with` block has waited for the queue."""
        self.stage = BEGUN
        self.begin_by = 0.0
        """After this time, no job of its batch begins."""
        self._end: EndedJob | None = None
        self.ended_by = ""
        """The cause of its end, for an error message; "" while it is open."""
        self.failure = ""
        """Why the program has tried to fail it. The next iteration must not mark it as done
        then."""
        self.has_ended = False
        """The queue has confirmed the end."""
        self.is_reported = False
        """The queue has got the end of this prefetched or finished job."""
        self.is_lost = False
        self.renew_at = self.next_renewal(requested_at)
        self.span = NO_SPAN
        """Its consumer sets it when the job begins."""
        self._pid = os.getpid()

    @property
    def is_inherited(self) -> bool:
        """Whether this is a forked child, which ends its parent's attempt only if it says so."""
        return self._pid != os.getpid()

    @property
    def held(self) -> HeldJob:
        """The attempt as the daemon sees it."""
        job = self.job
        return HeldJob(
            self.queue, job.id, job.tries, job.token, job.lease_s, self.batch, self.stage
        )

    @property
    def end(self) -> EndedJob:
        """The end that the attempt has, or that it gets if the program abandons it now."""
        if self._end is not None:
            return self._end
        if self.stage != BEGUN:
            return self.held.end
        program = os.environ.get("MUSTER_PROGRAM")
        return self.ending(why=f"{LEFT}: muster logs {program}" if program else LEFT)

    @end.setter
    def end(self, end: EndedJob | None) -> None:
        self._end = end

    def ending(self, **fields: Any) -> EndedJob:
        """An end of this attempt, with these fields."""
        return EndedJob(self.job.id, self.job.tries, token=self.job.token, **fields)

    def next_renewal(self, requested_at: float | None = None) -> float:
        """When the next renewal is due, if the last one was requested at this time, or now."""
        return (
            _lease_clock.now() if requested_at is None else requested_at
        ) + self.job.lease_s / RENEWALS


Work = Sequence[Attempt] | threading.Event | None
"""Work for the thread: a batch to end; an event to set; None to end all, and then itself."""


class Leases:
    """The attempts that one client holds in one process. Threads share it."""

    def __init__(self, client: BaseClient, vouching: Vouching, now: Callable[[], float]) -> None:
        self.attempts: dict[Attempt, None] = {}
        self.left: queues.SimpleQueue[Work] = queues.SimpleQueue()  # gevent replaces this class
        self.cancelled = collections.deque[tuple[str, str]]()
        """The queue and the tag of each request for jobs whose reply nobody has read."""
        self._pid = os.getpid()
        self.vouching = vouching
        self._client = client
        self._now = now
        self._lock = threading.RLock()  # a signal handler may end a job
        self._batches = itertools.count(1)

    def add(self, batch: Sequence[Attempt]) -> None:
        """Renew the leases of jobs that have just arrived. All but the first are prefetched."""
        number = next(self._batches)
        begin_by = min(self._now() + PREFETCH_HOLD_S, batch[0].renew_at)
        for attempt in batch:
            attempt.batch = number
            attempt.is_alone = len(batch) == 1
            attempt.begin_by = begin_by
            attempt.stage = BEGUN if attempt is batch[0] else PREFETCHED
        self.attempts.update(dict.fromkeys(batch))
        self._publish()

    def remove(self, attempts: Iterable[Attempt]) -> None:
        """Stop renewing these leases."""
        with self._lock:
            for attempt in attempts:
                self.attempts.pop(attempt, None)
            self._publish()

    def finish(self, attempt: Attempt) -> None:
        """Note that a job of a batch is over, so that others can send its end."""
        with self._lock:
            if attempt in self.attempts:
                self._set_stage(attempt, FINISHED)

    def begin(self, attempt: Attempt) -> bool:
        """Begin a prefetched job. False if it must not begin: somebody may be requeuing it."""
        with self._lock:
            if attempt not in self.attempts:
                return False
            # Set the stage before reading the clock: the daemon must not miss a job that does
            # begin.
            self._set_stage(attempt, BEGUN)
            may_begin = self._now() < attempt.begin_by
            if not may_begin:
                self._set_stage(attempt, PREFETCHED)
            return may_begin

    def _set_stage(self, attempt: Attempt, stage: int) -> None:
        attempt.stage = stage
        self.vouching.mark(attempt.job.token, stage)

    def _publish(self) -> None:
        with self._lock:
            self.vouching.publish([attempt.held for attempt in [*self.attempts]])

    def run(self) -> None:
        """The thread."""
        with self._client:
            while self.turn(POLL_INTERVAL_S):
                pass
        with self._lock:
            self.vouching.close()

    def turn(self, wait_s: float) -> bool:
        """Renew the leases that are due, end the jobs that wait for a slow one, and end one batch
        that is abandoned within `wait_s`. Returns False if the thread has to end."""
        if self.attempts:
            self._publish()  # the daemon may have restarted
        now = self._now()
        due = (attempt for attempt in [*self.attempts] if attempt.renew_at <= now)
        for group in _grouped(due, lambda attempt: attempt.queue):
            # After an error, the next turn retries. A queue that moves renews all leases.
            with contextlib.suppress(MusterError):
                self._renew(group[0].queue, group)
        self._end_overdue()
        try:
            left = self.left.get(timeout=wait_s)
        except queues.Empty:
            left = ()
        halt_if_forked(self._pid)
        self._cancel_takes()
        if isinstance(left, threading.Event):
            left.set()
            return True
        for batch in _grouped(
            [*self.attempts] if left is None else left, lambda attempt: attempt.batch
        ):
            self.remove(batch)
            with contextlib.suppress(MusterError):  # then the leases expire
                self._call(batch[0].queue, "end", ended=[attempt.end for attempt in batch])
        return left is not None

    def _cancel_takes(self) -> None:
        tags: dict[str, list[str]] = {}
        while self.cancelled:
            queue, tag = self.cancelled.popleft()
            tags.setdefault(queue, []).append(tag)
        for queue, of_queue in tags.items():
            with contextlib.suppress(MusterError):  # then the leases expire
                self._call(queue, "cancel_takes", CANCEL_TIMEOUT_S, tags=of_queue)

    def _end_overdue(self) -> None:
        """End the finished and the prefetched jobs of each batch whose time is over."""
        with self._lock:  # `begin` changes a stage for a moment, and with it the end
            now = self._now()
            idle = [
                attempt
                for attempt in [*self.attempts]
                if attempt.stage != BEGUN and attempt.begin_by <= now
            ]
            ends = {attempt: attempt.end for attempt in idle}
        unreachable = set[str]()
        for batch in _grouped(idle, lambda attempt: attempt.batch):
            if (queue := batch[0].queue) in unreachable:
                continue
            try:
                self._call(queue, "end", ended=[ends[attempt] for attempt in batch])
            except MusterError:
                unreachable.add(queue)  # the next turn retries
                continue
            for attempt in batch:
                attempt.is_reported = True
            self.remove(batch)

    def _renew(self, queue: str, due: list[Attempt]) -> None:
        requested_at = self._now()
        current, earlier = renewals([attempt.held for attempt in due])
        try:
            lost = self._call(queue, "keep", **current)
        except UsageError:
            lost = self._call(queue, "keep", **earlier)
        for attempt in due:
            attempt.renew_at = attempt.next_renewal(requested_at)
            name = attempt.job.token if attempt.job.token in lost else attempt.job.id
            if name in lost:
                lost.remove(name)  # of two attempts with one id, the later one may go on
                attempt.is_lost = not attempt.ended_by
                self.remove([attempt])

    def _call(
        self, queue: str, action: str, limit_s: float = REPLY_TIMEOUT_S, **params: Any
    ) -> Any:
        """An unreachable queue must not use up the leases in other queues."""
        others_s = [
            attempt.job.lease_s / RENEWALS for attempt in [*self.attempts] if attempt.queue != queue
        ]
        timeout_s = min([limit_s, *others_s])
        with calls_without_spans():
            return AgentOf(self._client, queue).call(action, timeout_s=timeout_s, **params)


class LeaseRenewer:
    """Renews the leases of the jobs that were taken with one client. `attempts`: an attempt.
    `others`: more attempts of the same batch."""

    can_prefetch = True

    def __init__(self, path: str | Target) -> None:
        """`path`: of the daemon's socket."""
        self.now = _lease_clock.now
        """The clock of the leases."""
        self._target = target_of(path, os.environ)
        self._by_pid: dict[int, Leases] = {}
        """A forked child has neither the jobs of its parent, nor its thread."""
        self._starting = PerProcess(lambda: threading.Lock())

    def keep(self, kept: Attempt, others: Sequence[Attempt] = ()) -> None:
        """Renew the lease of a job from now on. The `others` are prefetched."""
        self._leases().add([kept, *others])

    def cancel_take(self, queue: str, tag: str) -> None:
        """Have the thread give back the jobs that an interrupted request may have taken."""
        leases = self._leases()
        leases.cancelled.append((queue, tag))
        leases.left.put(())

    def _leases(self) -> Leases:
        if (pid := os.getpid()) not in self._by_pid:
            with self._starting.get():
                if pid not in self._by_pid:
                    for inherited in self._by_pid.values():
                        inherited.vouching.close()
                    self._by_pid = {pid: self._start()}
        return self._by_pid[pid]

    def _start(self) -> Leases:
        leases = Leases(BaseClient(self._target), Vouching(self._target), self.now)
        thread = start_thread(leases.run)
        weakref.finalize(self, _end, thread, leases.left)
        if (util := sys.modules.get("multiprocessing.util")) is not None:
            # Its processes end without `atexit`.
            util.Finalize(None, _flush, (thread, leases.left), exitpriority=0)
        return leases

    def finish(self, kept: Attempt) -> None:
        if (leases := self._by_pid.get(os.getpid())) is not None:
            leases.finish(kept)

    def begin(self, kept: Attempt) -> bool:
        """A forked child begins no job of its parent."""
        leases = self._by_pid.get(os.getpid())
        return leases is not None and leases.begin(kept)

    def finished_before(self, kept: Attempt) -> list[Attempt]:
        """The jobs of the same batch whose ends the queue does not have yet."""
        leases = self._by_pid.get(os.getpid())
        held = [*leases.attempts] if leases is not None and kept in leases.attempts else []
        batch = (attempt for attempt in held if attempt.batch == kept.batch and attempt is not kept)
        return [attempt for attempt in batch if attempt.stage == FINISHED]

    def ended(self, kept: Attempt, others: Sequence[Attempt] = ()) -> None:
        """Stop renewing a lease, because the queue knows that the attempt is over."""
        if (leases := self._by_pid.get(os.getpid())) is not None:
            leases.remove([kept, *others])

    def leave(self, kept: Attempt, others: Sequence[Attempt] = ()) -> None:
        """Have the thread send `attempts.end`. This never waits, and may run at any moment."""
        if (leases := self._by_pid.get(os.getpid())) is None:
            return
        left = [attempt for attempt in (kept, *others) if attempt in leases.attempts]
        for attempt in left:
            attempt.ended_by = attempt.ended_by or "it has failed, because its loop was left"
        if left:
            leases.left.put(left)


def consumer_name() -> str:
    """A description of this process for `muster queue`."""
    return f"{socket.gethostname()}: {_lease_clock.who()}"


def _end(thread: threading.Thread, left: queues.SimpleQueue[Work]) -> None:
    """Runs when nobody uses the client any more, and at the end of the program."""
    left.put(None)
    if not threading.main_thread().is_alive():
        thread.join(REPLY_TIMEOUT_S)


def _flush(thread: threading.Thread, left: queues.SimpleQueue[Work]) -> None:
    """Wait until the thread has ended the batches that are abandoned so far."""
    left.put(flushed := threading.Event())
    deadline = _lease_clock.now() + REPLY_TIMEOUT_S
    while thread.is_alive() and not flushed.is_set() and _lease_clock.now() < deadline:
        flushed.wait(POLL_INTERVAL_S / 10)  # a thread that is ending does not set it


def _grouped(
    attempts: Iterable[Attempt], key: Callable[[Attempt], object]
) -> Iterable[list[Attempt]]:
    groups: dict[object, list[Attempt]] = {}
    for attempt in attempts:
        groups.setdefault(key(attempt), []).append(attempt)
    return groups.values()
