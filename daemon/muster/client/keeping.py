"""A thread that renews the leases of this program's jobs.

It also ends the jobs that the program has left: by `break`, by an error, or by its own end. The
daemon renews the leases, too, because the thread needs the GIL (`vouching`).
"""

from __future__ import annotations

import contextlib
import os
import signal
import threading
import weakref
from collections.abc import Callable, Iterable
from queue import Empty, SimpleQueue
from typing import Any, Final

from muster.client import holding
from muster.client.agents import AgentOf
from muster.client.blocking import Client
from muster.client.vouching import Vouching
from muster_protocol.control.queues import RENEWALS as RENEWALS
from muster_protocol.control.queues import HeldJob, renewals
from muster_protocol.errors import MusterError, UsageError
from muster_protocol.user_agents.jobs import EndedJob, TakenJob

LOOK_S: Final = 0.5
"""How often the thread checks which leases are due."""

ANSWER_S: Final = 5.0
"""How long the thread waits for an answer at most."""

LEFT: Final = "its consumer has left it before it was done, by an error or a break"


class Kept:
    """An attempt that this program holds."""

    def __init__(self, queue: str, job: TakenJob, asked_at: float | None = None) -> None:
        """`asked_at`: when the request for the job was sent, from which its lease counts."""
        self.queue = queue
        self.job = job
        self.held = HeldJob(queue, job.id, job.tries, job.token, job.lease_s)
        program = os.environ.get("MUSTER_PROGRAM")
        self.end = self.ending(why=f"{LEFT}: muster logs {program}" if program else LEFT)
        """The end that the attempt has, or that it gets if the program leaves it now."""
        self.ended_by = ""
        """The cause of its end, for an error message; "" while it is open."""
        self.failure = ""
        """Why the program has tried to fail it. The next turn must not mark it as done then."""
        self.has_ended = False
        """The queue has confirmed the end."""
        self.is_lost = False
        self.renew_at = self.next_renewal(asked_at)

    def ending(self, **how: Any) -> EndedJob:
        """An end of this attempt, with these fields."""
        return EndedJob(self.job.id, self.job.tries, token=self.job.token, **how)

    def next_renewal(self, asked_at: float | None = None) -> float:
        """When the next renewal is due, if the last one was requested at this time, or now."""
        return (holding.now() if asked_at is None else asked_at) + self.job.lease_s / RENEWALS


class Leases:
    """The attempts that one client holds in one process. Threads share it."""

    def __init__(self, client: Client, vouching: Vouching, now: Callable[[], float]) -> None:
        self.kept: dict[Kept, None] = {}
        self.left: SimpleQueue[Kept | None] = SimpleQueue()
        """The attempts to end. None asks the thread to end all, and then itself."""
        self.vouching = vouching
        self._client = client
        self._now = now
        self._changing = threading.RLock()  # a signal handler may end a job

    def add(self, kept: Kept) -> None:
        """Renew a lease from now on."""
        self.kept[kept] = None
        self._publish()

    def remove(self, kept: Kept) -> None:
        """Stop renewing a lease."""
        self.kept.pop(kept, None)
        self._publish()

    def _publish(self) -> None:
        with self._changing:
            self.vouching.publish([each.held for each in [*self.kept]])

    def run(self) -> None:
        """The thread."""
        # Signals must interrupt the main thread and not this one.
        signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
        with self._client:
            while self.turn(LOOK_S):
                pass
        with self._changing:
            self.vouching.close()

    def turn(self, wait_s: float) -> bool:
        """Renew the leases that are due, and end one attempt that is left within `wait_s`. Returns
        False if the thread has to end."""
        if self.kept:
            self._publish()  # the daemon may have restarted
        now = self._now()
        for queue, due in _by_queue(each for each in [*self.kept] if each.renew_at <= now).items():
            # After an error, the next turn tries again. A queue that moves renews all leases.
            with contextlib.suppress(MusterError):
                self._renew(queue, due)
        try:
            left = self.left.get(timeout=wait_s)
        except Empty:
            return True
        for each in [*self.kept] if left is None else [left]:
            self.remove(each)
            with contextlib.suppress(MusterError):  # then the lease ends by itself
                self._call(each.queue, "end", ended=[each.end])
        return left is not None

    def _renew(self, queue: str, due: list[Kept]) -> None:
        asked_at = self._now()
        current, earlier = renewals([each.held for each in due])
        try:
            lost = self._call(queue, "keep", **current)
        except UsageError:
            lost = self._call(queue, "keep", **earlier)
        for each in due:
            each.renew_at = each.next_renewal(asked_at)
            name = each.job.token if each.job.token in lost else each.job.id
            if name in lost:
                lost.remove(name)  # of two attempts with one id, the later one may go on
                each.is_lost = not each.ended_by
                self.remove(each)

    def _call(self, queue: str, action: str, **params: Any) -> Any:
        """A queue that is away must not use up the leases in other queues."""
        others_s = [each.job.lease_s / RENEWALS for each in [*self.kept] if each.queue != queue]
        timeout_s = min([ANSWER_S, *others_s])
        return AgentOf(self._client, queue).call(action, timeout_s=timeout_s, **params)


class Keeper:
    """Keeps the jobs that were taken with one client."""

    def __init__(self, path: str) -> None:
        """`path`: of the daemon's socket."""
        self.now = holding.now
        """The clock of the leases."""
        self._path = path
        self._by_pid: dict[int, Leases] = {}
        """A forked child has neither the jobs of its parent, nor its thread."""
        self._starting = threading.Lock()

    def keep(self, kept: Kept) -> None:
        """Renew the lease of a job from now on."""
        if (pid := os.getpid()) not in self._by_pid:
            with self._starting:
                if pid not in self._by_pid:
                    for inherited in self._by_pid.values():
                        inherited.vouching.close()
                    self._by_pid = {pid: self._start()}
        self._by_pid[pid].add(kept)

    def _start(self) -> Leases:
        leases = Leases(Client(self._path), Vouching(self._path), self.now)
        thread = threading.Thread(target=leases.run, daemon=True)
        thread.start()
        weakref.finalize(self, _end, thread, leases.left)
        return leases

    def ended(self, kept: Kept) -> None:
        """Stop renewing a lease, because the queue knows that the attempt is over."""
        if (leases := self._holder(kept)) is not None:
            leases.remove(kept)

    def leave(self, kept: Kept) -> None:
        """Have the thread send `kept.end`. This never waits, and may run at any moment."""
        if (leases := self._holder(kept)) is not None:
            kept.ended_by = kept.ended_by or "it has failed, because its loop was left"
            leases.left.put(kept)

    def _holder(self, kept: Kept) -> Leases | None:
        leases = self._by_pid.get(os.getpid())
        return leases if leases is not None and kept in leases.kept else None


def worker() -> str:
    """A description of this process for `muster queue`."""
    return f"{os.uname().nodename}: {holding.who()}"


def _end(thread: threading.Thread, left: SimpleQueue[Kept | None]) -> None:
    """Runs when nobody uses the client any more, and at the end of the program."""
    left.put(None)
    if not threading.main_thread().is_alive():
        thread.join(ANSWER_S)


def _by_queue(attempts: Iterable[Kept]) -> dict[str, list[Kept]]:
    found: dict[str, list[Kept]] = {}
    for each in attempts:
        found.setdefault(each.queue, []).append(each)
    return found
