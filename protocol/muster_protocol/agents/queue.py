"""The jobs of a queue: which consumer gets the next one, and what becomes of it.

    put ─▶ waiting ──take──▶ running ──end──▶ done     its result is retained for a while
              ▲                 │
              ├──── backoff ◀───┼─ failed
              └─────────────────┴─ released, or the consumer's lease has expired
                                   after the last try ─▶ failed, until an operator decides

Each job is an entry of the queue's agent (`entries`), so a change of it costs the same however many
others wait. An index in memory finds the next job. It is built from the entries at the start, and
after changes were rolled back.

A lease is in memory only. The next host of the queue gives a new one to each running job, because
no consumer could renew its own meanwhile. A consumer whose lease has expired may still end its job,
if nobody else has it yet.

The token of an attempt is a hash of saved fields: the call that took the job, whose id is random,
and the time of that. It is not saved itself. So an attempt keeps its token while the queue moves
between hosts of this release and of an earlier one, which would drop a field that it does not know.

A consumer may prefetch, and gets a *batch* then. If it dies, nobody knows which job was the cause.
So the try of each job in a batch is *uncounted* at first: it uses up one of the allowed tries only
if the job fails. Only first tries go into a batch, so these jobs are handed out one by one
afterwards. This needs no field of its own, and a host of an earlier release errs towards one try
too many.

Times are those of a clock that never jumps (`runtime.queue`).
"""

from __future__ import annotations

from bisect import bisect_left, insort
from collections import OrderedDict
from collections.abc import Callable, Iterable, Sequence
from hashlib import blake2b
from heapq import merge
from itertools import chain, islice
from math import ceil, inf
from typing import Final

import msgspec
from msgspec.structs import replace

from muster_protocol.agents import job_parts, trace_context, traces
from muster_protocol.agents.entries import CHANGES_BYTES_MAX, CHANGES_MAX, Entries
from muster_protocol.agents.jobs import (
    ERROR_BYTES_MAX,
    PREFETCH_MAX,
    EndedJob,
    JobRow,
    QueueView,
    TakenJob,
)
from muster_protocol.base import features
from muster_protocol.base.wire.framing import Decoder, encode
from muster_protocol.errors import Refused, RemoteError, UsageError

JOB_BYTES_MAX: Final = CHANGES_BYTES_MAX // 2 - 4 * 1024
"""The result of a job, and the data in its own entry; `job_parts` holds more. An event may change
two of the largest, each with up to 4 KiB of other fields."""

TEXT_MAX: Final = 500
"""Characters of an error, and of the name of a consumer. Some errors quote all of a large value."""

_ATTEMPT_BYTES_MAX: Final = 5 * TEXT_MAX
"""The bytes that the start of an attempt adds to a job, or its error."""

ENDED_MAX: Final = CHANGES_MAX // 2
"""Jobs that one event ends. Each may push out an old result."""

BATCH_DIVISOR_MAX: Final = 4
"""A consumer gets at least a quarter of the batch that it asks for, even if others are idle. That
is some 10 ms of work, and a call of another consumer would cost the cluster nearly as much."""

KINDS_MAX: Final = 100
"""A consumer that takes any kind checks each."""

SHOWN_BYTES_MAX: Final = 256 * 1024
"""The jobs that operators see at a time; a quarter of a reply."""

EVICTION_DELAY_S: Final = 60.0
"""So long after its time, a result is deleted at the latest. Usually a job that ends deletes it, so
that it needs no save of its own."""

WAITING, RUNNING, FAILED, DONE = range(4)


class QueuePolicy(msgspec.Struct, frozen=True):
    """The options of a `muster.Queue`. `backoff_s`: the backoff after so many failures."""

    lease_s: float
    tries: int
    results_s: float
    jobs_max: int
    bytes_max: int
    backoff_s: Callable[[int], float]
    time_limit_s: float = inf
    kinds_max: int = KINDS_MAX


class _Job(msgspec.Struct, frozen=True, array_like=True):
    """A job as it is saved. `at`: when it is or was due; when it ended, if it has. `data`: encoded;
    the result, if it is done. `uncounted`: tries that do not count. `call`: the call that got it,
    at the time `since`. `context`: as in `agents.trace_context`."""

    number: int
    phase: int
    at: float
    data: msgspec.Raw
    kind: str = ""
    tries: int = 0
    uncounted: int = 0
    consumer: str = ""
    call: str = ""
    since: float = 0
    why: str = ""
    trace_id: str = ""
    traceback: str = ""
    context: str = ""

    @property
    def token(self) -> str:
        """The token of the newest attempt."""
        attempt = encode((self.call, self.since, self.number, self.tries))
        return blake2b(attempt, digest_size=12).hexdigest()

    @property
    def is_in_batch(self) -> bool:
        """Whether the newest attempt is open, and was handed out in a batch."""
        return self.phase == RUNNING and self.uncounted >= self.tries

    def is_attempt(self, tries: int, token: str) -> bool:
        """Whether this is the newest attempt. Without a token, `tries` decides."""
        return self.tries == tries and (not token or token == self.token)

    def has_ended_as(self, ended: EndedJob) -> bool:
        """Whether the newest attempt, which is over, had this end."""
        if ended.is_back:
            return self.phase == WAITING and not self.why
        if ended.why:
            return self.why == ended.why[:TEXT_MAX]
        return self.phase == DONE and bytes(self.data) == encode(ended.result)

    @property
    def outcome(self) -> str:
        """How the newest attempt has ended, for operators."""
        if self.phase == DONE:
            return "it is done already"
        return f"it has failed already: {self.why}" if self.why else "it was given back already"


_JOBS: Final[Decoder[_Job]] = Decoder(_Job)
_ARRAY_HEADERS: Final = frozenset(bytes([first]) for first in (*range(0x90, 0xA0), 0xDC))


def is_unfinished(entry: bytes) -> bool:
    """Whether this entry of an agent is a job that waits or runs."""
    if entry[:1] not in _ARRAY_HEADERS:  # a backup asks for each entry, and an error is slow
        return False
    try:
        return _JOBS.decode(entry).phase in (WAITING, RUNNING)
    except RemoteError:
        return False  # the agent is no queue


class LargeJob(msgspec.Struct, eq=False):
    """A job that is added once all its `parts` are written."""

    id: str
    job: _Job
    parts: list[bytes]
    written: int = 0


_SortKey = tuple[float, int, str]
"""A job in the order of its kind: when it is due, its number, its id."""


class JobQueue:
    """All jobs of one queue."""

    def __init__(self, entries: Entries, rules: QueuePolicy) -> None:
        self._entries = entries
        self._rules = rules
        self._rollbacks = -1
        self._leases: OrderedDict[str, float] = OrderedDict()
        """When each lease ends. The first one comes first."""
        self.arriving: list[LargeJob] = []
        """The large jobs that are not added yet, in order."""

    @property
    def is_stale(self) -> bool:
        """Changes were rolled back, and `refresh_index` has to rebuild the index."""
        return self._rollbacks != self._entries.rollbacks

    def refresh_index(self, now: float) -> None:
        """Rebuild the index, if changes were rolled back. Call this before anything else."""
        if not self.is_stale:
            return
        self._rollbacks = self._entries.rollbacks
        leases = self._leases
        self._leases = OrderedDict()
        self._waiting: dict[str, list[_SortKey]] = {}
        self._calls: dict[str, dict[str, None]] = {}
        """The running jobs that each call got."""
        self._running: list[tuple[float, str]] = []
        """The start and the id of each job with a lease. The oldest comes first."""
        self.failed: dict[str, None] = {}
        """The ids of the jobs that have failed for good."""
        self._done: OrderedDict[str, tuple[float, int]] = OrderedDict()
        """When each job ended, and its size. The oldest comes first."""
        self._done_bytes = 0
        self._parts = 0
        """The number of entries that are no jobs."""
        self._orphans: dict[str, None] = {}
        """The ids that have parts, but no job."""
        jobs = []
        for key, value in self._entries.items():
            if owner := job_parts.job_of_part(key):
                self._parts += 1
                if owner not in self._entries:
                    self._orphans[owner] = None
            else:
                jobs.append((key, _JOBS.decode(value)))
        for id_, job in sorted(jobs, key=lambda pair: pair[1].at):
            self._index(id_, job, now)
        self._leases.update({id_: leases[id_] for id_ in self._leases if id_ in leases})
        self._leases = OrderedDict(sorted(self._leases.items(), key=lambda pair: pair[1]))

    # --- the lifecycle of a job ----------------------------------------------------------------

    def put(
        self,
        id_: str,
        number: int,
        data: bytes,
        *,
        kind: str,
        due: float,
        trace_id: str = "",
        context: str = "",
    ) -> None:
        """Add a job, unless its id is known. A large one joins `arriving` instead.

        Errors: UsageError; Refused "full".
        """
        if id_ in self._entries:
            return
        if len(data) > JOB_BYTES_MAX:
            self._check_large(len(data))
        kinds_max = self._rules.kinds_max
        if kind not in self._waiting and len(self._waiting) >= kinds_max:
            raise UsageError(f"{kind!r} is a new kind of job, and a queue has {kinds_max} at most")
        for name, (used, limit) in self.usage.items():
            if used >= limit:
                raise Refused("full", f"the queue is full: it has {used} {name}, and {limit} fit")
        job = _Job(
            number, WAITING, due, msgspec.Raw(data), kind, trace_id=trace_id, context=context
        )
        if len(data) > JOB_BYTES_MAX:
            summary = msgspec.Raw(encode(f"({len(data)} bytes)"))
            self.arriving.append(LargeJob(id_, replace(job, data=summary), job_parts.split(data)))
            return
        if id_ in self._orphans:
            self._delete_parts(id_)
        self._write(id_, None, job, due)
        self._evict_results(-inf)

    def _check_large(self, size: int) -> None:
        """Errors: UsageError if no job can have so much data."""
        has = f"the data of a job has {size} bytes"
        if size > job_parts.DATA_BYTES_MAX:
            raise UsageError(f"{has}, and {job_parts.DATA_BYTES_MAX} fit")
        if not self._entries.stores_large_jobs():
            needed = f"cluster version {features.LARGE_JOBS.cluster_version} (muster upgrade)"
            raise UsageError(f"{has}, and {JOB_BYTES_MAX} fit: more needs {needed}")

    def write_part(self) -> bool:
        """Write the next part of the first job in `arriving`, and the job with the last one. True
        if it is added. Errors: Refused "not-saved" if earlier parts were rolled back."""
        large = self.arriving[0]
        if large.id in self._entries:
            return True
        if self._done and self._entries.size > self._rules.bytes_max:
            self._evict_results(-inf)
            return False
        if not large.written:
            self._delete_parts(large.id)
        written = [self._entries[key] for key in job_parts.part_keys(self._entries, large.id)]
        if written != large.parts[: large.written]:
            raise Refused("not-saved", "the data of the job was not saved: the store may be full")
        self._entries[job_parts.part_key(large.id, large.written)] = large.parts[large.written]
        self._parts += 1
        self._orphans[large.id] = None
        large.written += 1
        if large.written < len(large.parts):
            return False
        del self._orphans[large.id]
        self._write(large.id, None, large.job, large.job.at)
        return True

    def take(
        self, kinds: Sequence[str], count: int, *, consumer: str, call: str, now: float
    ) -> list[TakenJob]:
        """Begin the next jobs. The same `call` gets the same jobs again, unless it is ""."""
        taken = self.taken_by(call)
        while self.has_capacity and not (taken and len(taken) >= count):
            has_large = taken and self._is_large(taken[-1].id)  # one is enough for a reply
            if has_large or (id_ := self._next(kinds, now)) is None:
                break
            taken.append(self._begin(id_, self._job(id_), consumer, call, now))
        return taken

    def take_batch(
        self,
        kinds: Sequence[str],
        prefetch: int,
        *,
        idle: int,
        consumer: str,
        call: str,
        now: float,
    ) -> list[TakenJob]:
        """Begin the next job, and up to `prefetch` more. `idle`: other consumers that wait for
        such jobs. Each of them is left an equal portion, unless that is less work than its call."""
        if taken := self.taken_by(call):
            return taken
        due = sum(bisect_left(sort_keys, (now, inf)) for sort_keys in self._waiting_of(kinds))
        wanted = 1 + min(prefetch, PREFETCH_MAX)
        portion = ceil(due / (1 + idle))
        # A job that was handed out before may have been released beside others that are slow.
        if (first := self._next(kinds, now)) is not None and not self._job(first).call:
            portion = max(portion, min(due, ceil(wanted / BATCH_DIVISOR_MAX)))
        count = min(wanted, portion)
        # A consumer's death must not repeat a job that has only one try. And a time limit needs to
        # know which job has begun, and when.
        may_batch = self._rules.tries > 1 and self._rules.time_limit_s == inf
        batch = self._first_tries(kinds, count) if may_batch and call else []
        if len(batch) < 2:
            return self.take(kinds, 1, consumer=consumer, call=call, now=now)
        return [self._begin(id_, job, consumer, call, now, uncounted=1) for id_, job in batch]

    def end(self, ended: EndedJob, now: float) -> str:
        """End an attempt. Returns "" if it has ended so, now or earlier; otherwise the reason why
        nothing has changed. Without a token, any earlier end counts. Errors: UsageError."""
        if (job := self._find(ended.id)) is None:
            return "the queue does not have it any more"
        if not job.is_attempt(ended.tries, ended.token):
            if job.tries > ended.tries:
                return f"the queue has handed it out again, as try {job.tries}"
            return "it was deleted, and another job has its id now"
        if job.phase != RUNNING:
            return "" if not ended.token or job.has_ended_as(ended) else job.outcome
        if ended.is_back:
            tries = job.tries - 1 if ended.is_unbegun and job.is_in_batch else job.tries
            released = replace(
                job, phase=WAITING, tries=tries, uncounted=min(job.uncounted + 1, tries)
            )
            if ended.again_in_s is not None:
                released = replace(released, at=now + ended.again_in_s)
            self._write(ended.id, job, released, now)
        elif ended.why:
            self._fail(
                ended.id,
                job,
                ended.why,
                now,
                again_in_s=ended.again_in_s,
                traceback=ended.traceback,
            )
        else:
            result = encode(ended.result)
            if len(result) > JOB_BYTES_MAX:
                reason = f"the result of job {ended.id} has {len(result)} bytes"
                raise UsageError(f"{reason}, and {JOB_BYTES_MAX} fit")
            done = replace(job, phase=DONE, at=now, data=msgspec.Raw(result))
            self._write(ended.id, job, done, now)
            if self._entries.event_changes[0] < ENDED_MAX:  # the other ends of this event must fit
                self._evict_results(now, 2)
        return ""

    def renew(self, id_: str, tries: int, now: float, token: str = "") -> bool:
        """Renew the lease of an attempt. False if the consumer has lost the job."""
        job = self._find(id_)
        if job is None or job.phase != RUNNING or not job.is_attempt(tries, token):
            return False
        self._unindex(id_, job)
        self._index(id_, job, now)
        return True

    def retry(self, id_: str, now: float) -> None:
        """Try a job again, with all its tries, if it has failed."""
        if id_ in self.failed:
            job = self._job(id_)
            self._write(id_, job, replace(job, phase=WAITING, at=now, uncounted=job.tries), now)

    def drop(self, id_: str, now: float) -> None:
        """Forget a job."""
        if id_ in self._entries:
            self._write(id_, self._job(id_), None, now)

    def tick(self, now: float) -> None:
        """End the attempts whose time limit or lease is over, and delete old results."""
        limit_s = self._rules.time_limit_s
        while self.running_since + limit_s <= now and self.has_capacity:
            id_ = self._running[0][1]
            reason = f"it ran for longer than its time limit of {limit_s:g} s"
            self._fail(id_, self._job(id_), reason, now)
        while self.has_capacity and self._leases and next(iter(self._leases.values())) <= now:
            id_ = next(iter(self._leases))
            job = self._job(id_)
            if job.tries - job.uncounted >= self._rules.tries:
                reason = f"its consumer was unresponsive for {self._rules.lease_s:g} s"
                self._fail(id_, job, f"{reason}: {job.consumer}" if job.consumer else reason, now)
            else:  # it waits, and its entry need not change
                self._unindex(id_, job)
                self._index_waiting(id_, job)
        while self._orphans and not self.arriving and self.has_capacity:
            self._delete_parts(next(iter(self._orphans)))
        self._evict_results(now - EVICTION_DELAY_S)

    @property
    def deadline(self) -> float:
        """When `tick` or `write_part` has something to do; `inf` if never."""
        if self.arriving or self._orphans:
            return 0.0
        lease = next(iter(self._leases.values()), inf)
        old, _ = next(iter(self._done.values()), (inf, 0))
        limit = self.running_since + self._rules.time_limit_s
        return min(lease, limit, old + self._rules.results_s + EVICTION_DELAY_S)

    @property
    def running_since(self) -> float:
        """When the oldest running attempt began; `inf` if there is none."""
        return self._running[0][0] if self._running else inf

    def kinds_due(self, at: float) -> list[str]:
        """The kinds with a waiting job that was due at this time."""
        return sorted(kind for kind, sort_keys in self._waiting.items() if sort_keys[0][0] <= at)

    def due(self, kinds: Sequence[str]) -> float:
        """When a consumer can take the next job of these kinds; `inf` if there is none."""
        return min((sort_keys[0][0] for sort_keys in self._waiting_of(kinds)), default=inf)

    @property
    def ended(self) -> Iterable[str]:
        """The ids of the jobs that are done, or have failed for good."""
        return chain(self.failed, self._done)

    def has_ended(self, id_: str) -> bool:
        """Whether nothing more happens to this job by itself."""
        return id_ in self._done or id_ in self.failed or id_ not in self._entries

    @property
    def has_capacity(self) -> bool:
        """Whether the present event may change one more job of any size, and delete a result."""
        count, size = self._entries.event_changes
        return count < CHANGES_MAX - 1 and size < CHANGES_BYTES_MAX // 2

    # --- for operators -------------------------------------------------------------------------

    @property
    def usage(self) -> dict[str, tuple[float, float]]:
        """How much there is, and how much fits. Results do not count, because they are evicted to
        make space."""
        entries = self._entries
        rules = self._rules
        size = entries.size - self._done_bytes
        for large in self.arriving:
            size += sum(map(len, large.parts[large.written :]))
        jobs = len(entries) - len(self._done) - self._parts + len(self.arriving)
        return {"jobs": (jobs, rules.jobs_max), "bytes": (size, rules.bytes_max)}

    def row(self, id_: str, now: float, ahead_s: float) -> JobRow | None:
        """One job; None if it is not known. `ahead_s`: by how much the times here are ahead of the
        wall clock."""
        if (job := self._find(id_)) is None:
            return None
        state = ("waiting", "running", "failed", "done")[job.phase]
        if job.phase <= RUNNING and id_ not in self._leases:
            state = "planned" if job.at > now else "waiting"
        wall = (job.since if state == "running" else job.at) - ahead_s
        return JobRow(
            id_,
            state,
            wall,
            job.kind,
            job.tries,
            job.consumer,
            job.why,
            job.data,
            job.trace_id,
            job.traceback,
            trace_context.w3c_id(job.context),
        )

    def view(self, state: str, limit: int, now: float, ahead_s: float) -> QueueView:
        """The queue at this moment, with up to `limit` jobs in this state, or in any."""
        cuts = [
            (sort_keys, bisect_left(sort_keys, (now, inf))) for sort_keys in self._waiting.values()
        ]
        shown: dict[str, Iterable[str]] = {
            "failed": self.failed,
            "running": (id_ for _, id_ in self._running),
            "waiting": (
                sort_key[2]
                for sort_key in merge(*(sort_keys[: min(at, limit)] for sort_keys, at in cuts))
            ),
            "planned": (
                sort_key[2]
                for sort_key in merge(*(sort_keys[at : at + limit] for sort_keys, at in cuts))
            ),
            "done": reversed(self._done),
        }
        counts = {
            "failed": len(self.failed),
            "running": len(self._leases),
            "waiting": sum(at for _, at in cuts),
            "planned": sum(len(sort_keys) - at for sort_keys, at in cuts),
            "done": len(self._done),
        }
        if state and state not in counts:
            raise UsageError(f"{state!r} is no state of a job: {', '.join(counts)}")
        rows: list[JobRow] = []
        free_bytes = SHOWN_BYTES_MAX
        for id_ in islice(shown[state] if state else chain(*shown.values()), limit):
            row = self.row(id_, now, ahead_s)
            assert row is not None
            free_bytes -= len(self._entries[id_])
            if free_bytes < 0:
                break
            rows.append(row)
        oldest = self.due(()) - ahead_s if counts["waiting"] else 0.0
        return QueueView(counts, self._rules.jobs_max, oldest, rows)

    # --- the index --------------------------------------------------------------------------------

    def _find(self, id_: str) -> _Job | None:
        return self._job(id_) if id_ in self._entries else None

    def _job(self, id_: str) -> _Job:
        return _JOBS.decode(self._entries[id_])

    def _is_large(self, id_: str) -> bool:
        return self._parts > 0 and job_parts.part_key(id_, 0) in self._entries

    def _delete_parts(self, id_: str) -> None:
        self._orphans.pop(id_, None)
        for key in job_parts.part_keys(self._entries, id_):
            del self._entries[key]
            self._parts -= 1

    def _taken(self, id_: str, job: _Job) -> TakenJob:
        return TakenJob(
            id_,
            job.tries,
            msgspec.Raw(job_parts.joined(self._entries, id_)) if self._is_large(id_) else job.data,
            job.kind,
            self._rules.lease_s,
            job.token,
            job.trace_id,
            job.context or msgspec.UNSET,
        )

    def taken_by(self, call: str) -> list[TakenJob]:
        """The running jobs that an earlier run of this call got."""
        return [self._taken(id_, self._job(id_)) for id_ in self._calls.get(call, ()) if call]

    def _next(self, kinds: Sequence[str], now: float) -> str | None:
        """The id of the first job of these kinds, if it is due."""
        at, _, id_ = min(
            (sort_keys[0] for sort_keys in self._waiting_of(kinds)), default=(inf, 0, "")
        )
        return id_ if at <= now else None

    def _first_tries(self, kinds: Sequence[str], count: int) -> list[tuple[str, _Job]]:
        """The next jobs up to the first retry, as far as they fit into the present event. The ends
        of all of them fit into one event, too."""
        changes, size = self._entries.event_changes
        batch = []
        for _, _, id_ in islice(merge(*self._waiting_of(kinds)), min(count, CHANGES_MAX - changes)):
            job = self._job(id_)
            size += len(self._entries[id_]) + _ATTEMPT_BYTES_MAX
            if (
                job.tries
                or self._is_large(id_)
                or size > CHANGES_BYTES_MAX - 2 * _ATTEMPT_BYTES_MAX
            ):
                break
            batch.append((id_, job))
        return batch

    def _begin(
        self, id_: str, job: _Job, consumer: str, call: str, now: float, *, uncounted: int = 0
    ) -> TakenJob:
        begun = replace(
            job,
            phase=RUNNING,
            tries=job.tries + 1,
            uncounted=job.uncounted + uncounted,
            consumer=consumer[:TEXT_MAX],
            call=call,
            since=now,
            why="",
            traceback="",
        )
        self._write(id_, job, begun, now)
        return self._taken(id_, begun)

    def _waiting_of(self, kinds: Sequence[str]) -> Iterable[list[_SortKey]]:
        """The waiting jobs of these kinds, or of all. No list is empty."""
        waiting = self._waiting
        if not kinds:
            return waiting.values()
        return (waiting[kind] for kind in dict.fromkeys(kinds) if kind in waiting)

    def _fail(
        self,
        id_: str,
        job: _Job,
        reason: str,
        now: float,
        *,
        again_in_s: float | None = None,
        traceback: str = "",
    ) -> None:
        failures = max(1, job.tries - job.uncounted)  # in a batch, this try was uncounted so far
        phase = FAILED
        delay_s = 0.0
        if failures < self._rules.tries:
            phase = WAITING
            delay_s = self._rules.backoff_s(failures - 1) if again_in_s is None else again_in_s
        uncounted = job.tries - failures
        failed = replace(
            job, phase=phase, at=now + delay_s, uncounted=uncounted, why=reason[:TEXT_MAX]
        )
        # Tracebacks must not fill the queue when all jobs fail.
        if phase == FAILED and self.usage["bytes"][0] < self._rules.bytes_max / 2:
            free_bytes = ERROR_BYTES_MAX - len(failed.why.encode())
            failed = replace(failed, traceback=traces.shortened(traceback, free_bytes))
        self._write(id_, job, failed, now)

    def _write(self, id_: str, before: _Job | None, job: _Job | None, now: float) -> None:
        """Add a job, change it, or delete it."""
        if before is not None:
            self._unindex(id_, before)
        if self._parts and (job is None or job.phase == DONE):
            self._delete_parts(id_)
        if job is None:
            del self._entries[id_]
        else:
            self._entries[id_] = encode(job)
            self._index(id_, job, now)

    def _index(self, id_: str, job: _Job, now: float) -> None:
        if job.phase == WAITING:
            self._index_waiting(id_, job)
        elif job.phase == RUNNING:
            self._leases[id_] = now + self._rules.lease_s
            self._calls.setdefault(job.call, {})[id_] = None
            insort(self._running, (job.since, id_))
        elif job.phase == FAILED:
            self.failed[id_] = None
        else:
            size = len(id_.encode()) + len(self._entries[id_])
            self._done[id_] = job.at, size
            self._done_bytes += size

    def _index_waiting(self, id_: str, job: _Job) -> None:
        insort(self._waiting.setdefault(job.kind, []), (job.at, job.number, id_))

    def _unindex(self, id_: str, job: _Job) -> None:
        if self._leases.pop(id_, None) is not None:
            del self._running[bisect_left(self._running, (job.since, id_))]
            del self._calls[job.call][id_]
            if not self._calls[job.call]:
                del self._calls[job.call]
        elif job.phase <= RUNNING:
            sort_keys = self._waiting[job.kind]
            del sort_keys[bisect_left(sort_keys, (job.at, job.number, id_))]
            if not sort_keys:
                del self._waiting[job.kind]
        elif job.phase == FAILED:
            del self.failed[id_]
        else:
            self._done_bytes -= self._done.pop(id_)[1]

    def _evict_results(self, now: float, count: int = ENDED_MAX) -> None:
        """Delete up to `count` of the oldest results: those whose time is over, and others if the
        queue has too many jobs with them."""
        rules = self._rules
        entries = self._entries
        while count and self._done and entries.event_changes[0] < CHANGES_MAX:
            id_, (at, _) = next(iter(self._done.items()))
            is_full = len(entries) - self._parts > rules.jobs_max or entries.size > rules.bytes_max
            if at + rules.results_s > now and not is_full:
                break
            self._write(id_, self._job(id_), None, now)
            count -= 1
