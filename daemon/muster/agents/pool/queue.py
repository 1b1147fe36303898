"""The queue of a pool. It serves executors, and never looks into their pickles.

An executor names its jobs, fetches many results in a call, and drops them with the next one. Who
has called when is in memory only. So each executor gets its full time again after a failover.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Iterator
from typing import Any, Final

from muster.runtime.actions import action
from muster.runtime.directives import Reply
from muster.runtime.queue import Group, Queue, Waiter
from muster_protocol.agents.batches import (
    ABANDONED_AFTER_S,
    BLOB_LEASE_S,
    Collected,
    caller_of,
    executor_of,
)
from muster_protocol.agents.queue import ENDED_MAX, SHOWN_BYTES_MAX
from muster_protocol.effects import Effect

SWEEP_INTERVAL_S: Final = 10.0
"""How often the queue checks all jobs for silent executors."""


class PoolQueue(Queue):
    """A `Waiter` with an `id` waits for any job of the executor with that id."""

    lease_s = 15.0
    warn_waiting_s = None  # a backlog is normal, and a function may take hours
    warn_running_s = None

    def __init__(self, **options: Any) -> None:
        super().__init__(**options)
        self._heard_at: dict[str, float] = {}
        """By executor."""
        self._hosts: dict[str, tuple[int, float]] = {}
        """The processes of each host, and when it has reported them."""
        self._sweep_at = 0.0
        self._leases: dict[str, tuple[frozenset[str] | None, float]] = {}
        """By executor: the inputs that it retains, or None before its first report, and when."""

    def _kinds_max(self) -> int:
        """Each process that submits nested jobs has a kind, and a pool may have any number."""
        return self.jobs_max

    @action
    def add(self, jobs: dict[str, Any]) -> list[str]:
        """Put these jobs, as far as they fit into one save and into the queue. Returns their ids.
        Errors: as `put`, for the first job."""
        added = []
        for id_, data in jobs.items():
            added.append(self.put(data, kind=caller_of(id_), id=id_))
            is_full = any(used >= limit for used, limit in self._jobs.usage.values())
            if is_full or not self._jobs.has_capacity:
                break
        return added

    @action
    def collect(
        self,
        executor: str,
        fetched: list[str],
        expected: list[str] = [],  # noqa: B006 (copied)
        within_s: float = 0.0,
    ) -> Any:
        """Drop the jobs in `fetched`, and wait until others of this executor have ended. Returns a
        `Collected`, at once if one of `expected` is missing."""
        self._heard_at[executor] = self._now
        for id_ in fetched:
            self._jobs.drop(id_, self._now)
        if missing := [id_ for id_ in expected if id_ not in self._entries]:
            return Collected(missing=missing, has_blobs=True)
        return self._reply_later(Waiter(self._now + within_s, id=executor))

    @action
    def abandon(self, executor: str) -> None:
        """Drop all jobs of this executor, or of the pool's process with this name."""
        nested = (executor_of(id_) for id_ in self._entries if caller_of(id_) == executor)
        self._heard_at |= dict.fromkeys((executor, *nested), -math.inf)
        self._sweep_at = 0.0

    @action
    def heartbeat(
        self, host: str, processes: int, jobs: list[tuple[str, int]], tokens: list[str]
    ) -> list[str]:
        """Count the processes of a host, and `keep` its jobs."""
        self._hosts[host] = processes, self._now
        return self.keep(jobs, tokens)

    @action
    def retain(self, executor: str, blobs: list[str]) -> None:
        """Let the hosts keep these inputs of an executor for `BLOB_LEASE_S`, and no others."""
        self._leases[executor] = frozenset(blobs), self._now
        if self._heard_at.get(executor) != -math.inf:
            self._heard_at[executor] = self._now

    @action
    def unused(self, blobs: dict[str, tuple[str, bool]]) -> list[str]:
        """Return the blobs that a host may delete. Each comes with its last job, and with whether
        it is an input."""
        return [id_ for id_, use in blobs.items() if not self._is_needed(id_, *use)]

    def _is_needed(self, blob: str, job: str, is_input: bool) -> bool:
        """An ended job stays until its executor confirms it, which a killed one never does. Only
        its results wait for that."""
        if is_input:
            return not self._jobs.has_ended(job) or self._is_retained(blob, job)
        return job in self._entries

    def _is_retained(self, blob: str, job: str) -> bool:
        ids, at = self._leases.setdefault(executor_of(job), (None, self._now))
        return self._now < at + BLOB_LEASE_S and (ids is None or blob in ids)

    def _ended(self, executor: str) -> Iterator[str]:
        return (id_ for id_ in self._jobs.ended if executor_of(id_) == executor)

    def _is_ready(self, group: Group, at: float) -> bool:
        return any(self._ended(group)) if isinstance(group, str) else super()._is_ready(group, at)

    def _answer(self, request: int, wait: Waiter, at: float) -> Effect:
        if not wait.id:
            return super()._answer(request, wait, at)
        alive = (count for count, heard_at in self._hosts.values() if at < heard_at + self.lease_s)
        changes = Collected(processes=sum(alive), has_blobs=True)
        size = 0
        for id_ in itertools.islice(self._ended(wait.id), ENDED_MAX):
            row = self._jobs.row(id_, at, 0.0)
            assert row is not None
            if row.state == "done":
                changes.done[id_] = row.data
            else:
                changes.failed[id_] = row.why
            size += len(self._entries[id_])
            if size >= SHOWN_BYTES_MAX:
                break
        return Reply(request, changes, is_kept=False)

    def _serve(self, now: float) -> tuple[Effect, ...]:
        if now >= self._sweep_at and self._sweep(now + self._clock_offset):
            self._sweep_at = now + SWEEP_INTERVAL_S
        effects = super()._serve(now)
        if self._entries and (self._wake_at is None or self._wake_at > self._sweep_at):
            self._wake_at = max(now, self._sweep_at)
        return effects

    def _sweep(self, at: float) -> bool:
        """Drop the jobs of silent executors. False if the next event has to go on."""
        since = at - 2 * ABANDONED_AFTER_S
        self._leases = {each: lease for each, lease in self._leases.items() if lease[1] > since}
        executors = {id_: executor_of(id_) for id_ in self._entries}
        self._heard_at = {each: self._heard_at.get(each, at) for each in executors.values()}
        for id_, executor in executors.items():
            if self._heard_at[executor] + ABANDONED_AFTER_S <= at:
                if not self._jobs.has_capacity:
                    return False
                self._jobs.drop(id_, at)
        return True
