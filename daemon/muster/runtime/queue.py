"""A queue: an agent that gives jobs to consumers, and stores each until it is done.

    class Mails(muster.Queue):
        lease_s = 60.0

`muster_protocol.agents.queue` has the rules, and `jobs` the types of parameters and answers.
This class has the callers that wait: consumers for a job, others for a result. They are in memory
only. When the queue moves, their calls are retried.

A cancelled call of `take` gets no job. If one is retried, because its reply got
lost with a host, it gets the same jobs again. A consumer that is cancelled while the reply is on
its way gives those jobs back with `cancel_takes`.

**Ids.** Consumers give the id of a job to other services, as an idempotency key. So no
other queue may have the same id, nor this one again after it was deleted or rolled back. Each id
begins with a random number of the queue's run.

**Time.** A job that is due in an hour must be due then whatever the clocks of the hosts say. So the
queue has a clock of its own, which only begins with that of a host, and never jumps. Each save has
the time of both. The next host adds what has passed by its own clock since.
"""

from __future__ import annotations

import contextlib
import heapq
import logging
import math
from collections.abc import Callable, Container, Iterator
from typing import Any, ClassVar, Final

import msgspec

from muster.client._spans import CONTEXT
from muster.runtime.actions import Backoff, action
from muster.runtime.agent import Agent, StateInvalid
from muster.runtime.directives import AnswerLater, Asked, Fail, Reply
from muster.runtime.mailbox import is_refused
from muster_protocol.agents.entries import ENTRIES_BYTES_MAX, SaveBegins
from muster_protocol.agents.jobs import EndedJob, JobRow, NewJob, QueueView, TakenJob
from muster_protocol.agents.queue import (
    ENDED_MAX,
    JOB_BYTES_MAX,
    KINDS_MAX,
    TEXT_MAX,
    JobQueue,
    LargeJob,
    QueuePolicy,
)
from muster_protocol.base.wire.framing import encode
from muster_protocol.effects import Effect, Notify
from muster_protocol.errors import Refused, RemoteError, UsageError
from muster_protocol.health.signs import nearly_full
from muster_protocol.programs.agent_names import check_key
from muster_protocol.types import Severity
from muster_protocol.units import rounded_duration

JOBS_MAX: Final = 100_000
"""Jobs of one queue. So many small ones take 40 MB in the process of the queue and in each daemon,
a tenth of the store, and a second before the next host can give one away. A million would fill the
store."""

BYTES_MAX: Final = ENTRIES_BYTES_MAX * 3 // 4
"""All jobs of one queue together. The rest is for what consumers add to them."""

Group = str | tuple[str, ...]
"""Those who wait for the end of this job, or for a job of these kinds."""

MISSPELT: Final = {"retries": "tries", "lease": "lease_s", "time_limit": "time_limit_s"}
"""Attributes that look like settings, and the settings' names."""

NEEDS_OWN_CALL: Final = f"a job of more than {JOB_BYTES_MAX} bytes needs a call of its own"

PUTS: Final = ("put", "put_each")

POLLS: Final = frozenset({"take", "cancel_takes", "end", "keep", "result", "show", "put_each"})
"""Clients call these actions by themselves, so they get no spans."""

BATCHED_MAX: Final = 16
BATCHED_BYTES_MAX: Final = 2 * 1024
"""So many jobs wait for their save, from calls of up to this size. It can still lease them."""


class QueueState(msgspec.Struct):
    """The times of the queue's own clock and of the host's, when this was saved."""

    at: float = 0.0
    wall: float = 0.0


class Waiter(msgspec.Struct, frozen=True):
    """A call that waits for jobs, or with an `id` for the end of that job. `call`: its tag, or
    else as in `ActionContext`."""

    until: float
    kinds: tuple[str, ...] = ()
    count: int = 1
    worker: str = ""
    call: str = ""
    id: str = ""
    prefetch: int = 0
    is_cancelled: bool = False

    @property
    def group(self) -> Group:
        return self.id or self.kinds


class Queue(Agent):
    """A durable job queue. Subclass it, deploy it with `muster run mails.py`, and use it through a
    client's `cluster.queue("mails")`.

        class Mails(muster.Queue):
            tries = 3
            lease_s = 60.0

    A job is saved on a majority of the voters before `put` returns. It is done at least once: if
    its consumer dies, another one gets it. So make jobs idempotent.

    The class attributes below configure it. A queue is an agent, so `schedules` and `routes` can
    name `Queue.put`, and other agents can call it. The other actions serve the client and
    `muster queue`.
    """

    state: QueueState
    lease_s: ClassVar[float] = 30.0
    """Seconds after which the job of an unresponsive consumer goes to another one."""
    tries: ClassVar[int] = 5
    """Attempts per job. After the last one, it stays failed until `muster queue NAME --retry`."""
    backoff: ClassVar[Backoff] = Backoff(first_s=5.0, max_s=600.0)
    """The delays between the attempts of a job."""
    results_s: ClassVar[float] = 3600.0
    """Seconds for which a finished job's id and result are retained; less if the queue fills up."""
    jobs_max: ClassVar[int] = JOBS_MAX
    """The most jobs that the queue holds. It can be lowered, but not raised."""
    time_limit_s: ClassVar[float | None] = None
    """Seconds after which an attempt fails, even if its consumer lives. None means no limit."""
    warn_waiting_s: ClassVar[float | None] = 900.0
    """`muster status` warns of a job that has been due for so many seconds, and still waits. None
    turns the warning off."""
    warn_running_s: ClassVar[float | None] = 3600.0
    """`muster status` warns of an attempt that has run for so many seconds. None turns the warning
    off."""

    def __init__(self, *, name: str = "", key: str = "", state: Any = None) -> None:
        """Create a queue, as in a test. Errors: UsageError if a class attribute is out of range."""
        super().__init__(name=name, key=key, state=state)
        if not (0 < self.jobs_max <= JOBS_MAX and self.lease_s > 0 and self.tries > 0):
            rules = f"jobs_max is at most {JOBS_MAX}, and all of them are above 0"
            raise UsageError(f"queue {self.name}: check jobs_max, lease_s and tries: {rules}")
        for setting in ("time_limit_s", "warn_waiting_s", "warn_running_s"):
            seconds = getattr(self, setting)
            if not (seconds is None or (isinstance(seconds, int | float) and seconds > 0)):
                rule = f"{setting} is a number of seconds above 0, or None"
                raise UsageError(f"queue {self.name}: {rule}, but not {seconds!r}")
        if not isinstance(self.backoff, Backoff):
            raise UsageError(f"queue {self.name}: backoff is a muster.Backoff(first_s=, max_s=)")
        for wrong in filter(lambda name: hasattr(self, name), MISSPELT):
            text = f"queue {self.name}: {wrong} has no effect; did you mean {MISSPELT[wrong]}?"
            logging.getLogger("muster").warning(text)
        self._id_prefix = ""
        self._newest = 0
        """The number of the newest job. Both it and the prefix belong to this run."""
        self._waiters: dict[int, Waiter] = {}
        self._groups: dict[Group, dict[int, None]] = {}
        """The same calls by what they wait for."""
        self._deadlines: list[tuple[float, int]] = []
        """A heap of their deadlines, also of calls that have their reply."""
        self._held_replies: dict[LargeJob, Reply] = {}
        """The reply of each call whose large job is not added yet."""
        self._wake_at: float | None = None
        self._clock_offset = 0.0
        """The queue's own clock minus that of the events."""
        self._index(0.0)

    def _index(self, at: float) -> None:
        rules = QueuePolicy(
            lease_s=self.lease_s,
            tries=self.tries,
            results_s=self.results_s,
            jobs_max=self.jobs_max,
            bytes_max=BYTES_MAX,
            backoff_s=self.backoff.longest_s,
            time_limit_s=self.time_limit_s or math.inf,
            kinds_max=self._kinds_max(),
        )
        self.own_entries.takes_receipts = False
        self._entries = self.own_entries.encoded
        self._jobs = JobQueue(self._entries, rules)
        self._jobs.refresh_index(at)

    def _kinds_max(self) -> int:
        return KINDS_MAX

    # --- actions ----------------------------------------------------------------------------------

    @action
    def put(
        self,
        data: Any = None,
        kind: str = "",
        in_s: float = 0.0,
        id: str = "",  # noqa: A002 (what callers write)
    ) -> str:
        """Add a job, and return its id.

        - `data`: the payload, up to 1 MiB.
        - `kind`: a label by which consumers can select jobs.
        - `in_s`: seconds before the job is due.
        - `id`: your own id. While the queue knows a job with this id, the call changes nothing.

        Errors: Refused with the reason "full", or "unsupported" before all hosts are upgraded;
        UsageError for an invalid `id`, `kind` or `in_s`.
        """
        if reason := self.own_entries.why_not:
            raise Refused("unsupported", reason)
        for text in filter(None, (id, kind)):
            check_key(text)
        _check_delay("in_s", in_s)
        if id in self._entries:
            return id
        self._newest += 1
        id = id or f"{self._id_prefix}{self._newest}"  # noqa: A001 (as above)
        due = self._now + max(0.0, in_s)
        trace = {"trace_id": self.current.trace_id, "context": CONTEXT.get()}
        stored = trace if self.own_entries.stores_traces else {}
        self._jobs.put(id, self._newest, encode(data), kind=kind, due=due, **stored)
        if len(self._jobs.arriving) > len(self._held_replies):
            self._accept_large()
        return id

    def _accept_large(self) -> None:
        """A large job takes several saves, so a caller must wait who repeats the action after a
        failover. Errors: UsageError if there is none, or if that would repeat other jobs."""
        arriving = self._jobs.arriving
        if self._entries.saves_in_bulk is None:  # nobody saves the entries, so all parts fit
            while not self._jobs.write_part():
                pass
            arriving.pop()
            return
        is_alone = len(arriving) == len(self._held_replies) + 1
        if self.current.request is None or not is_alone or self._entries.event_changes[0]:
            del arriving[len(self._held_replies) :]
            raise UsageError(NEEDS_OWN_CALL)

    @action
    def put_all(self, data: list[Any], kind: str = "", in_s: float = 0.0) -> list[str]:
        """Add a job for each item, as far as they fit into one save and into the queue, and return
        their ids. If there are fewer ids than items, call it again with the rest.

        Errors: those of `put`; no job is added then.
        """
        ids: list[str] = []
        for item in data:
            is_full = any(used >= limit for used, limit in self._jobs.usage.values())
            is_large = _is_large(item)
            if ids and (is_full or is_large or not self._jobs.has_capacity):
                break
            ids.append(self.put(item, kind, in_s))
            if is_large:
                break
        return ids

    @action
    def put_each(self, jobs: list[NewJob]) -> list[str]:
        """For the client: add the jobs of several callers. Returns the id of each, or "" if it is
        refused or does not fit into this save. Then `put` adds it, or gives the reason."""
        if type(self).put is not Queue.put:  # its errors must undo its changes of the state
            raise UsageError("this queue has a `put` of its own, which takes one job at a time")
        ids = [""] * len(jobs)
        for number, job in enumerate(jobs):
            if self._jobs.has_capacity and not _is_large(job.data):
                with contextlib.suppress(Refused, UsageError):
                    ids[number] = self.put(job.data, job.kind, job.in_s, job.id)
        return ids

    @action
    def take(
        self,
        kinds: list[str] = [],  # noqa: B006 (copied)
        count: int = 1,
        within_s: float = 0.0,
        worker: str = "",
        ended: list[EndedJob] = [],  # noqa: B006 (copied)
        prefetch: int = 0,
        tag: str = "",
    ) -> list[TakenJob]:
        """For the client: end the jobs in `ended`, and lease up to `count` others. If none is due,
        wait up to `within_s` seconds. `prefetch`: lease one job and up to so many more, as a
        batch. `worker`: the name of the consumer. `tag`: a random id for `cancel_takes`."""
        if prefetch < 0 or (prefetch and count != 1):
            raise UsageError("prefetch must be 0 or more, and cannot be combined with count")
        self.end(ended)
        until = self._now + within_s
        call = tag[:TEXT_MAX] or self.current.call_id
        wait = Waiter(until, tuple(kinds), count, worker, call, prefetch=prefetch)
        taken: list[TakenJob] = self._reply_later(wait)
        return taken

    @action
    def cancel_takes(self, tags: list[str]) -> None:
        """For the client: nobody reads the replies of the calls of `take` with these tags. Their
        jobs go back, and the tries do not count."""
        cancelled = set(tags)
        for request, wait in self._waiters.items():
            if wait.call in cancelled:
                self._waiters[request] = msgspec.structs.replace(wait, is_cancelled=True)
        taken = [job for tag in tags for job in self._jobs.taken_by(tag)]
        for job in taken[:ENDED_MAX]:
            back = EndedJob(job.id, job.tries, token=job.token, is_back=True, is_unbegun=True)
            self._jobs.end(back, self._now)
        if len(taken) > ENDED_MAX:  # one save cannot hold them all
            self.plan(0.0, Queue.cancel_takes, tags)

    @action
    def end(self, ended: list[EndedJob]) -> list[bool | str]:
        """For the client: end these attempts. Returns True for each that has ended so, now or
        earlier. For the others, it returns the reason, or False if they have no token."""
        if len(ended) > ENDED_MAX:
            raise UsageError(f"{len(ended)} jobs cannot end at a time, but {ENDED_MAX}")
        replies: list[bool | str] = []
        for attempt in ended:
            _check_delay("again_in_s", attempt.again_in_s or 0.0)
            reason = self._end_attempt(attempt)
            if reason and attempt.token:
                replies.append(reason)
            else:
                replies.append(not reason)
        return replies

    @action
    def keep(
        self,
        jobs: list[tuple[str, int]],
        tokens: list[str] = [],  # noqa: B006 (copied)
    ) -> list[str]:
        """For the client: renew the leases of these attempts (id and tries), with a token for each.
        Returns the tokens of those that are lost, or the ids of those that have none."""
        if tokens and len(tokens) != len(jobs):
            raise UsageError(f"there are {len(jobs)} jobs, but {len(tokens)} tokens")
        return [
            token or id_
            for (id_, tries), token in zip(jobs, tokens or [""] * len(jobs), strict=True)
            if not self._jobs.renew(id_, tries, self._now, token)
        ]

    @action
    def result(self, id: str, within_s: float = 0.0) -> JobRow:  # noqa: A002 (as in `put`)
        """Wait up to `within_s` seconds for a job to end, and return its state and result.

        Errors: Refused with the reason "not-found".
        """
        if id not in self._entries:
            raise _unknown(id)
        row: JobRow = self._reply_later(Waiter(self._now + within_s, id=id))
        return row

    @action
    def show(self, state: str = "", limit: int = 100) -> QueueView:
        """Return the number of jobs in each state, and up to `limit` jobs, optionally of one
        `state`."""
        now = self.current.now
        return self._jobs.view(state, limit, self._now, self._now - self._wall(now))

    @action
    def again(self, ids: list[str] = []) -> int:  # noqa: B006 (copied)
        """Retry these failed jobs, or all failed jobs if `ids` is empty. Returns their number."""
        chosen = ids or [*self._jobs.failed]
        return self._change_jobs(self._jobs.retry, self._jobs.failed, chosen, Queue.again, not ids)

    @action
    def drop(self, ids: list[str]) -> int:
        """Delete these jobs. Returns their number."""
        return self._change_jobs(self._jobs.drop, self._entries, ids, Queue.drop)

    # --- the machine ------------------------------------------------------------------------------

    def mount(self, *, now: float) -> tuple[Effect, ...]:
        """Let the queue's own clock go on. Errors: StateInvalid if it cannot read its jobs."""
        passed_s = max(0.0, self._wall(now) - self.state.wall)
        self._clock_offset = self.state.at + passed_s - now
        try:
            self._index(now + self._clock_offset)  # the saved entries are there now
        except RemoteError as error:
            raise StateInvalid(f"this release cannot read the saved jobs: {error}") from error
        if self.surroundings is not None:
            self._id_prefix = self.surroundings.entropy.token_bytes(4).hex() + "-"
        return super().mount(now=now)

    @property
    def deadline(self) -> float | None:
        return 0.0 if self._jobs.is_stale else self._wake_at

    @property
    def own_trouble(self) -> str:
        """Jobs that have failed for good, that wait or run for too long, and a lack of capacity."""
        problems = "; ".join(filter(None, self._problems()))
        return f"{problems} (muster queue {self.name})" if problems else ""

    def _problems(self) -> Iterator[str]:
        """The texts name the thresholds and not the ages, so that they do not change with time."""
        if count := len(self._jobs.failed):
            yield f"{count} jobs have failed for good" if count > 1 else "a job has failed for good"
        usage = self._jobs.usage
        yield nearly_full({f"its space for {name}": used for name, used in usage.items()})
        if self.surroundings is None:
            return
        at = self.surroundings.clock.now() + self._clock_offset
        if self.warn_waiting_s and (kinds := self._jobs.kinds_due(at - self.warn_waiting_s)):
            job = f"a job of the kind {kinds[-1]!r}" if kinds[-1] else "a job"
            age = rounded_duration(self.warn_waiting_s)
            yield f"{job} has waited for over {age}: start a consumer, or raise warn_waiting_s"
        if self.warn_running_s and self._jobs.running_since <= at - self.warn_running_s:
            age = rounded_duration(self.warn_running_s)
            yield f"a job has run for over {age}: restart its consumer, or raise warn_running_s"

    def handle(self, event: Any, *, now: float) -> tuple[Effect, ...]:
        self._jobs.refresh_index(now + self._clock_offset)
        try:
            effects = () if isinstance(event, SaveBegins) else super().handle(event, now=now)
            if len(self._jobs.arriving) > len(self._held_replies):
                effects = self._hold_reply(event, effects)
        finally:
            del self._jobs.arriving[len(self._held_replies) :]  # its action has failed
        if is_refused(effects, event.request if isinstance(event, Asked) else None):
            return effects  # all that this event changes is rolled back
        changed, _ = self._entries.event_changes
        self._entries.deferred = self._entries.deferred + changed if self._may_batch(event) else 0
        if not self._entries.deferred:
            effects += self._serve(now)
        if self._held_replies and self._jobs.has_capacity:
            effects += self._write_part()
            self._wake_at = now
        if self._entries.event_changes[0]:
            self.state.at = now + self._clock_offset
            self.state.wall = self._wall(now)
        return effects

    def _hold_reply(self, event: Any, effects: tuple[Effect, ...]) -> tuple[Effect, ...]:
        """Take the reply out of the effects of an action that has put a large job."""
        request = event.request if isinstance(event, Asked) else None
        if is_refused(effects, request):
            return effects
        for effect in effects:
            if isinstance(effect, Reply) and effect.request == request:
                self._held_replies[self._jobs.arriving[-1]] = effect
                return tuple(other for other in effects if other is not effect)
        raise UsageError(NEEDS_OWN_CALL)

    def _write_part(self) -> tuple[Effect, ...]:
        """Go on with the first large job. Returns the reply to its caller, if that is due."""
        reply: Reply | Fail = self._held_replies[self._jobs.arriving[0]]
        try:
            if not self._jobs.write_part():
                return ()
        except Refused as error:
            reply = Fail(reply.request, error)
        del self._held_replies[self._jobs.arriving.pop(0)]
        return (reply,)

    def _may_batch(self, event: Any) -> bool:
        """Whether the jobs of this put are handed out only when their save begins. They could not
        leave earlier anyway, and so one consumer can get several."""
        is_put = isinstance(event, Asked) and getattr(event.command, "action", "") in PUTS
        count, size = self._entries.event_changes
        is_small = self._entries.deferred + count <= BATCHED_MAX and size <= BATCHED_BYTES_MAX
        return is_put and is_small and self._entries.is_save_pending

    def _serve(self, now: float) -> tuple[Effect, ...]:
        """Answer those who wait, if there is something for them, or their time is over."""
        at = now + self._clock_offset
        effects = list[Effect]()
        self._jobs.tick(at)
        for request in self._ready(at):
            if not self._jobs.has_capacity:
                self._wake_at = now  # the next event goes on
                return tuple(effects)
            wait = self._waiters.pop(request)
            del self._groups[wait.group][request]
            if not self._groups[wait.group]:
                del self._groups[wait.group]
            is_awaited = self.surroundings is None or self.surroundings.is_awaited(request)
            if wait.id or (is_awaited and not wait.is_cancelled):
                effects.append(self._answer(request, wait, at))
            else:
                # The consumer has left, so it gets no job. Its call still needs a reply: an open
                # call counts against the agent's limit, and a retry would wait for it for ever.
                effects.append(Reply(request, [], is_kept=False))
        due = (self._jobs.due(group) for group in self._groups if isinstance(group, tuple))
        until = self._deadlines[0][0] if self._deadlines else math.inf
        wakes = min((self._jobs.deadline, until, *due))
        self._wake_at = None if wakes == math.inf else wakes - self._clock_offset
        return tuple(effects)

    def _ready(self, at: float) -> Iterator[int]:
        """The calls that get a reply now. Whoever iterates takes each out of `_waiters`."""
        while self._deadlines and self._deadlines[0][0] <= at:
            if self._deadlines[0][1] in self._waiters:
                yield self._deadlines[0][1]
            else:
                heapq.heappop(self._deadlines)
        for group, requests in [*self._groups.items()]:
            while requests and self._is_ready(group, at):
                yield next(iter(requests))

    def _is_ready(self, group: Group, at: float) -> bool:
        if isinstance(group, str):
            return self._jobs.has_ended(group)
        return self._jobs.due(group) <= at

    def _answer(self, request: int, wait: Waiter, at: float) -> Effect:
        if not wait.id:
            return Reply(request, self._lease(wait, at), is_kept=False)
        row = self._jobs.row(wait.id, at, at - self._wall(at - self._clock_offset))
        return (
            Fail(request, _unknown(wait.id)) if row is None else Reply(request, row, is_kept=False)
        )

    def _lease(self, wait: Waiter, at: float) -> list[TakenJob]:
        kinds = wait.kinds
        worker = wait.worker
        call = wait.call
        if not wait.prefetch:
            return self._jobs.take(kinds, wait.count, consumer=worker, call=call, now=at)
        idle = sum(
            len(requests)
            for group, requests in self._groups.items()
            if isinstance(group, tuple) and (not group or not kinds or set(group) & set(kinds))
        )
        return self._jobs.take_batch(
            kinds, wait.prefetch, idle=idle, consumer=worker, call=call, now=at
        )

    # --- what the actions use ---------------------------------------------------------------------

    def _end_attempt(self, attempt: EndedJob) -> str:
        """A failure is logged in the trace of its job."""
        if not attempt.why:
            return self._jobs.end(attempt, self._now)
        error = attempt.traceback or attempt.why[:TEXT_MAX]
        if not self.own_entries.stores_traces:
            attempt = msgspec.structs.replace(attempt, traceback="")
        before = self._jobs.row(attempt.id, self._now, 0.0)
        reason = self._jobs.end(attempt, self._now)
        if before is not None and not (reason or before.why):
            fields = {
                "call": before.trace_id,
                "w3c_trace_id": before.w3c_trace_id,
                "job": before.id,
                "try": before.tries,
                "error": error,
            }
            self.do(Notify("job.failed", Severity.WARNING, fields))
        return reason

    def _change_jobs(
        self,
        change: Callable[[str, float], None],
        known: Container[str],
        ids: list[str],
        then: Callable[[Any, list[str]], int],
        is_all: bool = False,
    ) -> int:
        """Change these jobs. One save cannot hold many, so `then` is planned for the others."""
        wrong = next((id_ for id_ in ids if id_ not in known), None)
        if wrong is not None and self.current.request is not None:
            raise _unknown(wrong)
        for id_ in ids[:ENDED_MAX]:
            change(id_, self._now)
        if more := ids[ENDED_MAX:]:
            self.plan(0.0, then, [] if is_all else more)
        return len(ids)

    def _reply_later(self, wait: Waiter) -> Any:
        """Answer the caller of this action as soon as there is a reply. If nobody waits, return
        the one of this moment."""
        if (request := self.current.request) is None:
            return getattr(self._answer(0, wait, self._now), "value", None)
        self._waiters[request] = wait
        self._groups.setdefault(wait.group, {})[request] = None
        heapq.heappush(self._deadlines, (wait.until, request))
        self.do(AnswerLater(request))
        return None

    @property
    def _now(self) -> float:
        return self.current.now + self._clock_offset

    def _wall(self, now: float) -> float:
        return now if self.surroundings is None else self.surroundings.clock.wall()


def _is_large(data: Any) -> bool:
    return len(encode(data)) > JOB_BYTES_MAX


def _check_delay(name: str, seconds: float) -> None:
    if not math.isfinite(seconds):
        raise UsageError(f"{name} must be a finite number of seconds, not {seconds}")


def _unknown(id_: str) -> Refused:
    return Refused("not-found", f"the queue does not know the job {id_}, or not any more")
