"""Queues: `cluster.queue(name)`. docs/python/queues.md says what happens when something fails."""

from __future__ import annotations

import contextlib
import inspect
import logging
import os
from collections.abc import Callable, Iterable, Sequence
from datetime import timedelta
from typing import TYPE_CHECKING, Any, Final, Protocol, Self

import msgspec

from muster.client import _spans
from muster.client._decoding import analysed
from muster.client._own_cancellation import own_cancellation_as_error
from muster.client.agents import CallRefused
from muster.client.errors import LeaseLost, TimedOut, Unreachable
from muster.client.job_leases import Attempt, consumer_name
from muster.client.loops import Position, is_explicit_call, position
from muster.client.typed.store import RETRY_INTERVAL_S, TRANSIENT
from muster_protocol.agents import trace_context, traces, values
from muster_protocol.agents.entries import CHANGES_BYTES_MAX, CHANGES_MAX
from muster_protocol.agents.jobs import (
    ERROR_BYTES_MAX,
    PREFETCH_MAX,
    EndedJob,
    JobRow,
    QueueView,
    TakenJob,
)
from muster_protocol.agents.link import CALL_S
from muster_protocol.control.queues import renewals
from muster_protocol.errors import MusterError, OutcomeUnknown, UsageError

if TYPE_CHECKING:
    from muster.client.agents import AsyncAgentOf
    from muster.client.job_leases import LeaseRenewer

TAKE_TIMEOUT_S: Final = 3.0
"""How long a consumer waits for a job before it asks again. `AsyncWork.stop` takes so long at most,
which is less than the 5 s that a program has to end."""

BATCH_S: Final = 0.05
"""A consumer takes as many jobs at a time as it has lately done in this time. That is several round
trips to the queue, and well below `HOLD_S`."""

PUT_MAX: Final = CHANGES_MAX - 1
PUT_BYTES_MAX: Final = CHANGES_BYTES_MAX // 2
"""One call puts jobs until they reach this number or size. The queue takes no more at a time."""

RESULT_TIMEOUT_S: Final = 20.0
"""How long one request waits for a result, before the client asks again."""

NEXT_ITERATION: Final = "the next iteration of its loop has marked it as done"

_DONE: Final = "it is done already"

_UNSEEN_END: Final = (
    "the job %s of %s counts as done, but its loop has ended early. If an exception has ended it, "
    "a wrapper such as map() has hidden that: use `async with job:` or queue.consume(handler)"
)

_LOG: Final = logging.getLogger("muster")


class AsyncQueueClient(Protocol):
    """What a queue's handle needs from its client."""

    @property
    def _renewer(self) -> LeaseRenewer: ...

    def agent(self, name: str) -> AsyncAgentOf: ...

    async def _put_job(self, queue: AsyncQueue, job: dict[str, Any], timeout_s: float) -> str: ...

    async def _pause(self, seconds: float) -> None: ...


class AsyncQueue:
    """A handle to a deployed `muster.Queue`, as `cluster.queue(name)` returns it."""

    def __init__(self, client: AsyncQueueClient, name: str) -> None:
        self.name = name
        self._client = client
        self._agent = client.agent(name)
        self._has_answered = False
        self._has_warned = False
        self._takes_tags = True
        """False once the queue has refused a tag, as one of an earlier release does."""
        self._is_async = inspect.iscoroutinefunction(client._pause)

    async def put(
        self,
        data: Any = None,
        *,
        kind: str = "",
        in_s: float | timedelta = 0.0,
        id: str = "",  # noqa: A002 (its name everywhere)
        timeout_s: float = CALL_S,
    ) -> str:
        """Add a job, and return its id once it is saved on a majority of the voters.

        - `data`: the payload: numbers, strings, lists and dicts, up to 1 MiB. A `date`, a
          `Decimal`, a `UUID` and a `datetime` without a zone arrive as strings.
        - `kind`: a label by which consumers can select jobs.
        - `in_s`: seconds before the job is due, or a `timedelta`.
        - `id`: your own id. While the queue knows a job with this id, the call changes nothing.
        - `timeout_s`: seconds to wait for the queue, as during a failover.

        Errors: Refused if the queue is full; UsageError if the job is too large; NotFound if there
        is no such queue; TimedOut; OutcomeUnknown if the job may exist. With an `id`, you can then
        safely put it again.
        """
        added = {"data": data, "kind": kind, "in_s": _seconds(in_s), "id": id}
        with _spans.of_put(self.name) as span:
            if span.context:
                return str(await self._call("put", span.context, timeout_s=timeout_s, **added))
            return await self._client._put_job(self, added, timeout_s)

    async def put_all(
        self, data: Iterable[Any], *, kind: str = "", in_s: float | timedelta = 0.0
    ) -> list[str]:
        """Add a job for each item of `data`, and return their ids. This is much faster than `put`
        in a loop, but it is not atomic.

        Errors: those of `put`; some jobs may have been added by then.
        """
        ids = list[str]()
        # Encode each at once, because a generator may change it for the next one.
        jobs = [msgspec.Raw(values.encoded(item, "the data of a job")) for item in data]
        options = {"kind": kind, "in_s": _seconds(in_s)}
        with _spans.of_put(self.name, len(jobs)) as span:
            while left := jobs[len(ids) : len(ids) + PUT_MAX]:
                batch = left[: _fitting(map(len, left))]
                ids += await self._call("put_all", span.context, data=batch, **options)
        return ids

    async def consume(
        self,
        handler: Callable[[AsyncJob], Any],
        kinds: str | Sequence[str] = (),
        *,
        prefetch: int = PREFETCH_MAX,
        until: Callable[[], object] = lambda: False,
    ) -> None:
        """Call `handler(job)` for one job after the other.

        If the handler returns, the job is done, and the returned value is its result. If it raises
        an exception, the job fails with the traceback, the error is logged, and the next job
        follows. `KeyboardInterrupt`, `SystemExit` and cancelling its task also end this call.

        - `handler`: a function. With `muster.connect()`, it may be a coroutine function.
        - `kinds`, `prefetch`: as for `work`.
        - `until`: a function such as an event's `is_set`. Once it returns true, `consume` returns
          after the current job, or within 3 s if it is idle.

        Errors: UsageError for an invalid argument; NotFound if there is no such queue.
        """
        _check_handler(handler, is_async=self._is_async)
        if not callable(until) or inspect.iscoroutinefunction(until):
            raise UsageError(f"until is a plain function, such as event.is_set, but not {until!r}")
        consumer = _Consumer(self, kinds, prefetch, until)
        try:
            while (attempt := await consumer.take(may_prefetch=True)) is not None:
                await AsyncJob(self, attempt)._run(handler)
        finally:
            consumer.leave()

    def work(self, kinds: str | Sequence[str] = (), *, prefetch: int = PREFETCH_MAX) -> AsyncWork:
        """Iterate over jobs, one at a time, until you leave the loop or call `stop()` on the
        iterator. `kinds` selects one kind or several; by default, all jobs are taken.

            async for job in cluster.queue("mails").work():
                async with job:
                    print("a mail to", job.data)

        Without that block, the next iteration marks the previous job as done, and leaving the loop
        by an exception or `break` fails it. A wrapper around the iterator, such as `map`, can hide
        the exception, and then the job counts as done.

        Finish each job inside the loop, and do not hand it to a pool. For concurrency, run several
        loops in tasks or threads.

        A loop over short jobs takes up to `prefetch` jobs ahead (0 to 30), and reports their ends
        together. If this process dies, that whole batch runs again. 0 turns this off.

        `await anext(queue.work())` takes a single job. It stays yours until you end it, and fails
        if you drop both the job and the iterator before that.

        The loop waits while there is no job, and while the queue or the cluster is down. A job's
        lease is renewed while this process lives and is not stopped.

        Errors: UsageError if `prefetch` is out of range.
        """
        return AsyncWork(_Consumer(self, kinds, prefetch))

    async def result(self, job: str, *, timeout_s: float = CALL_S) -> Any:
        """Wait up to `timeout_s` seconds for the job with the id `job`, and return what its
        consumer passed to `done`.

        Errors: Refused if it has failed its last try, or if the queue does not know it (any more);
        TimedOut if it is not done yet.
        """
        left_s = timeout_s
        while True:
            within_s = min(left_s, RESULT_TIMEOUT_S)
            reply = await self._call("result", id=job, within_s=within_s)
            row = msgspec.convert(reply, analysed(JobRow))
            if row.state == "done":
                return row.data
            if row.state == "failed":
                error = CallRefused(f"the job {job} has failed: {row.why}", "failed")
                tracebacks = [(f"{self.name}/{job}", row.traceback)] if row.traceback else []
                error.w3c_trace_id = row.w3c_trace_id
                raise traces.attach(error, row.trace_id, tracebacks)
            left_s -= within_s
            if left_s <= 0:
                raise TimedOut(f"the job {job} is not done yet: it is {row.state}")

    async def view(self, state: str = "", *, limit: int = 100) -> QueueView:
        """Return the `counts` of jobs by state, and up to `limit` `jobs`. `state` lists only those
        that are "waiting", "planned", "running", "failed" or "done"."""
        reply = await self._call("show", state=state, limit=limit)
        return msgspec.convert(reply, analysed(QueueView))

    async def _call(self, action: str, context: str = "", /, **params: Any) -> Any:
        """Call the queue, and retry while it is overloaded. `context`: of the producer's span."""
        while True:
            try:
                with _spans.calls_without_spans(context):
                    return await self._agent.call(action, **params)
            except CallRefused as error:
                if error.reason != "overload":
                    raise
            await self._client._pause(RETRY_INTERVAL_S)

    async def _call_with_retries(self, action: str, **params: Any) -> Any:
        """Call the queue, and retry while it is unreachable. Errors: Unreachable if it never
        answered."""
        while True:
            try:
                reply = await self._call(action, **params)
            except (*TRANSIENT, OutcomeUnknown) as error:
                if isinstance(error, Unreachable) and not self._has_answered:
                    raise
                await self._client._pause(RETRY_INTERVAL_S)
            else:
                self._has_answered = True
                return reply


class AsyncJob:
    """A job that this consumer has leased, as `queue.work()` yields it.

    `data` and `kind` are what was put, and `tries` counts the attempts from 1. A job may run more
    than once. Its `id` stays the same, so use that as an idempotency key. `trace_id` is that of the
    call that put it: `muster logs --call` finds each line that contains it. `w3c_trace_id` is that
    of its trace in OpenTelemetry, and `traceparent` the header that continues it. Both may be "".

    `async with job:` marks the job as done when the block ends. If the block raises an exception,
    the job fails with the traceback, and the exception propagates. A job that you have ended inside
    the block stays as it is. If the job is lost, the end of the block logs a warning. Spans
    and calls inside the block belong to the job's trace.

    An attempt ends once. Repeating the same end is harmless. Any other end that changes nothing
    raises `LeaseLost`, which gives the reason.
    """

    def __init__(self, queue: AsyncQueue, attempt: Attempt, work: AsyncWork | None = None) -> None:
        """`work`: an iterator that this job keeps alive, because its end would fail the job."""
        job = attempt.job
        self.id = job.id
        self.tries = job.tries
        self.kind = job.kind
        self.data = job.data
        self.trace_id = job.trace_id
        self._span = attempt.span = _span_of(queue.name, job)
        self._in_span = contextlib.ExitStack()
        self.w3c_trace_id = trace_context.w3c_id(self._span.context)
        self.traceparent = trace_context.headers(self._span.context)[0]
        self._queue = queue
        self._attempt = attempt
        self._work = work

    @property
    def is_lost(self) -> bool:
        """True once this consumer has learned that the job is no longer its own: its lease or its
        time limit ran out, or it was dropped. A long job can check this to stop early."""
        return self._attempt.is_lost

    async def done(self, result: Any = None) -> None:
        """Mark the job as done. `queue.result` returns `result`, which may have 60 KiB.

        Errors: LeaseLost if the job is lost, or this attempt has already ended in another way.
        """
        # `finally: job.done()` is harmless.
        if result is not None or self._attempt.ended_by != _DONE:
            await self._end(self._attempt.ending(result=result), _DONE)

    async def failed(self, why: object, *, again_in_s: float | timedelta | None = None) -> None:
        """Mark this attempt as failed. `why` is a string or an exception, which `muster queue`
        shows. The queue logs an exception's traceback, and keeps that of the last try.

        Unless this was the last try, the queue retries the job after its backoff, or after
        `again_in_s` seconds. Call this before the loop's next iteration, which marks the job as
        done.

        Errors: LeaseLost if the job is lost, or this attempt has already ended in another way.
        """
        end = self._failure(why, None if again_in_s is None else _seconds(again_in_s))
        self._span.end(why if isinstance(why, BaseException) else "failed")
        await self._end(end, f"it has failed already: {end.why}")

    async def requeue(self) -> None:
        """Return the job to the queue, which hands it out again at once. This try does not count.

        Errors: LeaseLost if the job is lost, or this attempt has already ended in another way.
        """
        await self._end(self._attempt.ending(is_back=True), "it was given back already")

    give_back = requeue

    async def __aenter__(self) -> Self:
        if self._span.context:
            self._in_span.enter_context(self._span.as_parent())
        return self

    async def __aexit__(self, _kind: object, error: BaseException | None, _trace: object) -> None:
        attempt = self._attempt
        renewer = self._queue._client._renewer
        if attempt.is_inherited:
            return
        if self._span.context:
            self._in_span.close()
            self._span.end(error or ("failed" if attempt.failure else None))
        if attempt.ended_by:
            if error is not None and attempt.ended_by is NEXT_ITERATION:
                _LOG.warning("the job %s has raised %r, but %s", self.id, error, NEXT_ITERATION)
            return
        end = attempt.ending(why=attempt.failure) if error is None else self._failure(error)
        attempt.end = end
        attempt.ended_by = f"its `with` block has marked it as {'failed' if end.why else 'done'}"
        if not (end.why or attempt.is_alone or attempt.is_lost):
            renewer.finish(attempt)  # the ends of a batch are reported together
            return
        began_at = renewer.now()
        try:
            if isinstance(error, Exception | None):  # Ctrl-C and a cancellation must not wait
                await self._end(end, attempt.ended_by)
        except MusterError as refusal:
            _LOG.warning("the job %s of %s may run again: %s", self.id, self._queue.name, refusal)
        finally:
            attempt.reporting_s = renewer.now() - began_at
            renewer.leave(attempt)  # if the queue does not have the end yet, the thread sends it

    async def _run(self, handler: Callable[[AsyncJob], Any]) -> None:
        try:
            async with self:
                returned = handler(self)
                result = returned
                if inspect.isawaitable(returned):
                    with own_cancellation_as_error():
                        result = await returned
                if result is not None and not self._attempt.is_inherited:
                    await self.done(result)
        except Exception:  # noqa: BLE001 (the user's handler; one job must not stop the others)
            text = "the job %s of %s has raised an exception in try %d (call %s)"
            ids = ", trace ".join(filter(None, (self.trace_id, self.w3c_trace_id)))
            _LOG.exception(text, self.id, self._queue.name, self.tries, ids)

    def _failure(self, reason: object, again_in_s: float | None = None) -> EndedJob:
        """Note that this attempt must not count as done, and return its end."""
        self._attempt.failure = type(reason).__name__  # in case that its `__str__` raises
        text = (
            f"{type(reason).__name__}: {reason}"
            if isinstance(reason, BaseException)
            else str(reason)
        )
        # An error may quote a file name that is not UTF-8, or be too large for a call.
        text = text[:ERROR_BYTES_MAX].encode(errors="backslashreplace").decode() or "failed"
        self._attempt.failure = text
        traceback = ""
        if isinstance(reason, BaseException) and reason.__traceback__ is not None:
            traceback = traces.shortened(traces.format_error(reason)[0], ERROR_BYTES_MAX)
        return self._attempt.ending(why=text, again_in_s=again_in_s, traceback=traceback)

    async def _end(self, end: EndedJob, outcome: str) -> None:
        attempt = self._attempt
        if attempt.ended_by and not end.repeats(attempt.end):
            hint = "end each job once, inside its loop, and do not hand it to a pool"
            raise LeaseLost(f"the job {self.id} cannot end this way: {attempt.ended_by}", hint)
        if attempt.has_ended:
            return
        renewer = self._queue._client._renewer
        earlier = renewer.finished_before(attempt)
        reply, *_ = await self._queue._call_with_retries(
            "end", ended=[end, *(each.end for each in earlier)]
        )
        for each in earlier:
            each.is_reported = True
        renewer.ended(attempt, earlier)
        if reply is not True:
            attempt.is_lost = True
            reason = reply or "another consumer has it, or it was dropped"  # an earlier release
            hint = f"muster queue {self._queue.name} shows its state"
            raise LeaseLost(f"the job {self.id} cannot end this way: {reason}", hint)
        attempt.end = end
        attempt.ended_by = outcome
        attempt.has_ended = True
        attempt.is_lost = False
        self._span.end()


class AsyncWork:
    """The iterator over jobs that `queue.work()` returns."""

    def __init__(self, consumer: _Consumer, parent: AsyncWork | None = None) -> None:
        self._consumer = consumer
        self._parent = parent
        self._identity = object()
        """Stands for this iterator without keeping it alive."""
        self._in_loop: tuple[Attempt, Position] | None = None
        """The job that a loop has taken last, and where that loop asks for its jobs."""

    def stop(self) -> None:
        """End the loop after the current job, or within 3 s if it is idle. This is safe to call
        from a signal handler or another thread."""
        self._consumer.is_stopping = True

    def __aiter__(self) -> AsyncWork:
        # Each loop has an iterator of its own, which ends with it even if this one has a name.
        return AsyncWork(self._consumer, self)

    async def __anext__(self) -> AsyncJob:
        consumer = self._consumer
        called_at = position()
        is_held = self._parent is None or is_explicit_call()
        consumer.note_loop((self._identity, None if is_held else called_at))
        try:
            if (attempt := await consumer.take(may_prefetch=not is_held)) is not None:
                self._in_loop = None if is_held else (attempt, called_at)
                return AsyncJob(consumer.queue, attempt, self if is_held else None)
        except BaseException:
            consumer.leave()
            raise
        finally:
            # The traceback of an error, even of a handled one, may keep this frame for long. It
            # must not delay `__del__`.
            del self
        raise StopAsyncIteration

    def __del__(self) -> None:
        if self._parent is None:
            self._consumer.leave()
        elif self._in_loop is not None:
            # A loop that ends where it asks for a job, as over `islice`, was not left by `break` or
            # an error. Its last job stays with the parent, whose next iteration ends it.
            attempt, called_at = self._in_loop
            if attempt is self._consumer.attempt and position() != called_at:
                self._consumer.leave()


class _Consumer:
    """Takes one batch of jobs after the other for an iterator."""

    def __init__(
        self,
        queue: AsyncQueue,
        kinds: str | Sequence[str],
        prefetch: int,
        until: Callable[[], object] = lambda: False,
    ) -> None:
        if type(prefetch) is not int or not 0 <= prefetch <= PREFETCH_MAX:
            rule = f"prefetch is a number of jobs from 0 to {PREFETCH_MAX}"
            raise UsageError(f"{rule}, but not {prefetch!r}")
        self.queue = queue
        self.is_stopping = False
        """A flag, because an `Event` is not safe in a signal handler."""
        self._renewer = queue._client._renewer
        self._kinds = [kinds] if isinstance(kinds, str) else [*kinds]
        self._until = until
        self._loop: object = None
        """Identifies the loop that has asked for a job last."""
        self._batch: list[Attempt] = []
        self._begun = 0
        """The number of jobs of the batch that have begun."""
        self._begun_at = 0.0
        self._prefetch = 0
        self._prefetch_max = prefetch if self._renewer.can_prefetch else 0

    @property
    def attempt(self) -> Attempt | None:
        """The job that has begun last."""
        return self._batch[self._begun - 1] if self._batch else None

    def note_loop(self, loop: object) -> None:
        """Warn once if a loop is about to mark the job of another loop as done. The other loop may
        have ended by an exception, which looks the same from here as the end of an `islice`."""
        attempt = self.attempt
        if attempt is not None and loop != self._loop:
            is_open = not (attempt.ended_by or attempt.failure or attempt.is_lost)
            if is_open and not self.queue._has_warned:
                self.queue._has_warned = True
                _LOG.warning(_UNSEEN_END, attempt.job.id, self.queue.name)
        self._loop = loop

    def _goes_on(self) -> bool:
        if self._until():
            self.is_stopping = True
        return not self.is_stopping

    async def take(self, *, may_prefetch: bool) -> Attempt | None:
        """End the previous job, and begin the next one. None if the loop has stopped."""
        if await self._advance():
            return self.attempt
        ended = [
            each.end
            for each in self._batch
            if not (each.has_ended or each.is_reported or each.is_lost)
        ]
        while self._goes_on():
            requested_at = self._renewer.now()
            taken = await self._request_jobs(ended, self._prefetch if may_prefetch else 0)
            if taken is None:
                continue
            ended = []
            self._release()
            if not taken:
                continue
            batch = [Attempt(self.queue.name, job, requested_at) for job in taken]
            first, *others = batch
            self._begun = 1
            self._batch = batch
            self._renewer.keep(first, others)
            if self._renewer.now() < first.renew_at or await self._confirm(first):
                self._begun_at = self._renewer.now()
                return first
            ended = [each.end for each in others]
        try:
            if ended:
                await self.queue._call_with_retries("end", ended=ended)
        except MusterError:
            self.leave()  # the thread tries once more, and then the leases expire
        self._release()
        return None

    async def _advance(self) -> bool:
        """Give the previous job its end, unless it has one. True if the next job of the batch has
        begun; otherwise the batch is over."""
        if (attempt := self.attempt) is None:
            return False
        if attempt.is_inherited:
            self._batch = []
            return False
        attempt.span.end()
        if not (attempt.ended_by or attempt.is_lost):
            attempt.end = attempt.ending(why=attempt.failure)
            attempt.ended_by = NEXT_ITERATION
        is_failing = attempt.failure and not attempt.has_ended  # the daemon would report it as done
        if len(self._batch) > 1 and not is_failing:
            self._renewer.finish(attempt)
            has_next = self._begun < len(self._batch)
            if has_next and self.queue._is_async:
                await self.queue._client._pause(0.0)  # for other tasks, and for a cancellation
            if has_next and self._goes_on() and self._renewer.begin(self._batch[self._begun]):
                self._begun += 1
                return True
        self._adapt(attempt)
        return False

    def _adapt(self, last: Attempt) -> None:
        """Choose the size of the next batch from the speed of this one. It grows step by step."""
        job_s = (self._renewer.now() - self._begun_at - last.reporting_s) / self._begun
        size = 2 * (1 + self._prefetch)
        if size * job_s > BATCH_S:
            size = max(1, int(BATCH_S / job_s))
        # A queue of an earlier release has neither tokens nor batches.
        self._prefetch = min(size - 1, self._prefetch_max) if last.job.token else 0

    async def _request_jobs(self, ended: list[EndedJob], prefetch: int) -> list[TakenJob] | None:
        """End these attempts, and take a batch. None if the request has to be repeated."""
        more: dict[str, object] = {"prefetch": prefetch} if prefetch else {}
        tag = os.urandom(16).hex() if self.queue._takes_tags else ""
        if tag:
            more["tag"] = tag
        try:
            taken = await self.queue._call_with_retries(
                "take",
                kinds=self._kinds,
                within_s=TAKE_TIMEOUT_S,
                worker=consumer_name(),
                ended=ended,
                **more,
            )
        except CallRefused as error:
            if error.reason != "not-saved":
                raise
            # The store is full, which the status reports.
            await self.queue._client._pause(TAKE_TIMEOUT_S)
            return None
        except UsageError:
            if not more:
                raise
            # The queue runs on a host of an earlier release.
            if tag:
                self.queue._takes_tags = False
            else:
                self._prefetch = 0
            return None
        except BaseException as error:
            if tag and not isinstance(error, MusterError | GeneratorExit):
                self._renewer.cancel_take(self.queue.name, tag)  # its reply may be on its way
            raise
        return msgspec.convert(taken, analysed(list[TakenJob]))

    async def _confirm(self, attempt: Attempt) -> bool:
        """Renew the lease of a job that has come late: it counts from the request, so another
        consumer may have the job by now. Returns whether it may begin."""
        now = self._renewer.now
        current, earlier = renewals([attempt.held])
        attempt.end = attempt.ending(is_back=True)  # it has not begun
        while True:
            requested_at = now()
            try:
                is_lost = bool(await self.queue._call_with_retries("keep", **current))
            except UsageError:
                is_lost = bool(await self.queue._call_with_retries("keep", **earlier))
            if is_lost or now() < requested_at + attempt.job.lease_s:
                if not is_lost:
                    attempt.end = None
                attempt.renew_at = attempt.next_renewal(requested_at)
                return not is_lost

    def _release(self) -> None:
        """Forget the batch, because the queue knows that its attempts are over."""
        if self._batch:
            self._renewer.ended(self._batch[0], self._batch[1:])
        self._batch = []

    def leave(self) -> None:
        """Let the thread end the batch."""
        if (attempt := self.attempt) is not None and not attempt.is_inherited:
            attempt.span.end(None if attempt.ended_by else "failed")
            self._renewer.leave(self._batch[0], self._batch[1:])
        self._batch = []


def _span_of(queue: str, job: TakenJob) -> _spans.Span:
    if not (job.trace_context or _spans.are_recorded()):
        return _spans.NO_SPAN
    more = {"messaging.message.id": job.id, "muster.trace_id": job.trace_id}
    return _spans.of_job(queue, job.trace_context or "", {**more, "muster.job.tries": job.tries})


def _check_handler(handler: object, *, is_async: bool) -> None:
    """Errors: UsageError if calling the handler would not run its code."""
    if not callable(handler):
        raise UsageError(f"the handler is a function that takes a job, but not {handler!r}")
    if inspect.isgeneratorfunction(handler) or inspect.isasyncgenfunction(handler):
        raise UsageError("the handler must return its result, and cannot yield")
    if inspect.iscoroutinefunction(handler) and not is_async:
        raise UsageError("the handler is async: use muster.connect() instead of muster.Client()")


def _fitting(sizes: Iterable[int]) -> int:
    """How many of the jobs with these sizes go into one call."""
    count = total = 0
    for size in sizes:
        count += 1
        total += size
        if total >= PUT_BYTES_MAX:
            break
    return count


def _seconds(delay: float | timedelta) -> float:
    return delay.total_seconds() if isinstance(delay, timedelta) else delay
