"""The routes of job queues. Each is a call of the queue's agent (`runtime/queue.py`)."""

from __future__ import annotations

from typing import Annotated, Any, Final, Literal, TypeVar

import msgspec

from muster.api.http.declarations import IDEMPOTENCY_KEY, Incoming, Named, Route, Wait
from muster.api.http.errors import ApiError
from muster.api.http.routes.agents import call
from muster_protocol.agents import trace_context
from muster_protocol.agents.jobs import PREFETCH_MAX, EndedJob, JobRow, QueueView, TakenJob
from muster_protocol.agents.link import CALL_S
from muster_protocol.control.bases import DoneResult, Params, Result
from muster_protocol.errors import UsageError
from muster_protocol.programs.agent_names import KEY_BYTES_MAX

T = TypeVar("T")

Label = Annotated[str, msgspec.Meta(max_length=KEY_BYTES_MAX)]
Delay = Annotated[float, msgspec.Meta(ge=0, le=1e9)]

LOST_HINT: Final = "stop working on it, and take the next job"


class QueueQuery(Named, frozen=True, kw_only=True):
    """Selects a queue's jobs to list."""

    state: Literal["waiting", "planned", "running", "failed", "done"] | msgspec.UnsetType = (
        msgspec.UNSET
    )
    limit: Annotated[int, msgspec.Meta(ge=0, le=1_000)] = 100


class JobPath(Named, frozen=True, kw_only=True):
    """Names a job."""

    id: Annotated[str, msgspec.Meta(min_length=1, max_length=KEY_BYTES_MAX)]


class JobQuery(JobPath, frozen=True, kw_only=True):
    """The parameters of a request for a result."""

    wait_s: Wait = 0.0


class NewJob(Params, frozen=True, kw_only=True):
    """`data`: the payload, up to 60 KiB. `kind`: a label by which consumers can select jobs.
    `delay_s`: seconds before it is due. `id`: your own. While the queue knows a job with this id,
    the request changes nothing."""

    data: Any = None
    kind: Label = ""
    delay_s: Delay = 0.0
    id: Label = ""


class JobId(Result, frozen=True, kw_only=True):
    """The id of the job."""

    id: str


class Take(Params, frozen=True, kw_only=True):
    """`kinds`: only jobs of these; by default, all. `count`: at most so many. `wait_s`: how long to
    wait if none is due. `consumer`: a name for `muster queue`."""

    kinds: Annotated[list[Label], msgspec.Meta(max_length=100)] = []
    count: Annotated[int, msgspec.Meta(ge=1, le=PREFETCH_MAX)] = 1
    wait_s: Wait = 0.0
    consumer: Label = "http"


class LeasedJob(Result, frozen=True, kw_only=True):
    """One attempt at a job. `tries`: its number, from 1. `receipt`: names it in later requests.
    `lease_s`: another consumer gets the job unless it is ended or extended within this time.
    `trace_id`: of the call that put it, for `muster logs --call`. `traceparent`, `tracestate`: the
    W3C headers by which a consumer continues that call's trace; "" if it has none."""

    id: str
    data: Any
    kind: str
    tries: int
    lease_s: float
    receipt: str
    trace_id: str
    traceparent: str = ""
    tracestate: str = ""


class LeasedJobs(Result, frozen=True, kw_only=True):
    """`jobs` is empty if none was due in time."""

    jobs: list[LeasedJob]


class Receipt(Params, frozen=True, kw_only=True):
    """`receipt`: as it came with the job."""

    receipt: Annotated[str, msgspec.Meta(pattern=r"^[0-9]{1,9}-[0-9a-f]{24}\Z")]

    @property
    def tries(self) -> int:
        return int(self.receipt.partition("-")[0])

    @property
    def token(self) -> str:
        return self.receipt.partition("-")[2]


class Success(Receipt, frozen=True, kw_only=True):
    """`result`: for those who ask for the job, up to 60 KiB."""

    result: Any = None


class Failure(Receipt, frozen=True, kw_only=True):
    """`error`: why this attempt has failed. `delay_s`: seconds before the next one; by default,
    the queue's backoff."""

    error: Annotated[str, msgspec.Meta(min_length=1)] = "failed"
    delay_s: Delay | None = None


class Job(Result, frozen=True, kw_only=True):
    """`state`: waiting, planned, running, failed or done. `result`: null unless it is done.
    `error`: why its last attempt has failed."""

    id: str
    state: str
    kind: str
    tries: int
    result: Any
    error: str


async def _ask(
    request: Incoming[Any, Any], action: str, kind: type[T], wait_s: float = 0.0, /, **params: Any
) -> T:
    """Call the request's queue. `kind`: the type of the reply. `wait_s`: how long it may wait."""
    name = request.params.name
    value = await call(
        request, name, action, params, CALL_S + wait_s, takes_chunks=action == "take"
    )
    try:
        return msgspec.convert(value, kind)
    except msgspec.ValidationError as error:
        raise UsageError(f"{name} is not a queue: its reply to {action} is another one") from error


async def get_queue(request: Incoming[QueueQuery, None]) -> QueueView:
    query = request.params
    return await _ask(request, "show", QueueView, state=query.state or "", limit=query.limit)


async def put_job(request: Incoming[Named, NewJob]) -> JobId:
    job = request.body
    # A queue remembers the id of a job for much longer than its reply to a call.
    derived = request.idempotent_id(request.params.name, job)
    if job.id and derived is not None:
        raise UsageError(f"a job with an id is put only once: leave out the {IDEMPOTENCY_KEY}")
    params = {"data": job.data, "kind": job.kind, "in_s": job.delay_s, "id": derived or job.id}
    without_key = msgspec.structs.replace(request, headers={})
    return JobId(id=await _ask(without_key, "put", str, **params))


async def take_jobs(request: Incoming[Named, Take]) -> LeasedJobs:
    take = request.body
    params = {"kinds": take.kinds, "count": take.count, "worker": take.consumer}
    taken = await _ask(request, "take", list[TakenJob], take.wait_s, within_s=take.wait_s, **params)
    return LeasedJobs(jobs=[*map(_leased, taken)])


def _leased(job: TakenJob) -> LeasedJob:
    if not job.token:
        raise ApiError("unsupported", "the queue runs on a host of an earlier release")
    traceparent, tracestate = trace_context.headers(job.trace_context or "")
    return LeasedJob(
        id=job.id,
        data=job.data,
        kind=job.kind,
        tries=job.tries,
        lease_s=job.lease_s,
        receipt=f"{job.tries}-{job.token}",
        trace_id=job.trace_id,
        traceparent=traceparent,
        tracestate=tracestate,
    )


async def get_job(request: Incoming[JobQuery, None]) -> Job:
    query = request.params
    row = await _ask(request, "result", JobRow, query.wait_s, id=query.id, within_s=query.wait_s)
    result = row.data if row.state == "done" else None
    return Job(
        id=row.id, state=row.state, kind=row.kind, tries=row.tries, result=result, error=row.why
    )


async def extend_job(request: Incoming[JobPath, Receipt]) -> DoneResult:
    id_ = request.params.id
    attempt = request.body
    if await _ask(request, "keep", list[str], jobs=[(id_, attempt.tries)], tokens=[attempt.token]):
        raise ApiError("conflict", f"this attempt at the job {id_} is over", LOST_HINT)
    return DoneResult(message="the lease is extended")


async def finish_job(request: Incoming[JobPath, Success]) -> DoneResult:
    await _end(request, result=request.body.result)
    return DoneResult(message="the job is done")


async def fail_job(request: Incoming[JobPath, Failure]) -> DoneResult:
    await _end(request, why=request.body.error, again_in_s=request.body.delay_s)
    return DoneResult(message="the attempt has failed")


async def release_job(request: Incoming[JobPath, Receipt]) -> DoneResult:
    await _end(request, is_back=True)
    return DoneResult(message="the job waits again")


async def _end(request: Incoming[JobPath, Any], **outcome: Any) -> None:
    id_ = request.params.id
    ended = EndedJob(id_, request.body.tries, token=request.body.token, **outcome)
    replies = await _ask(request, "end", tuple[bool | str], ended=[ended])
    if replies[0] is not True:
        raise ApiError("conflict", f"the job {id_} cannot end this way: {replies[0]}", LOST_HINT)


ROUTES: Final = (
    Route(
        id="getQueue",
        call="GET /v1/queues/{name}",
        summary="Count a queue's jobs by state, and list some",
        request="programs.call",
        handler=get_queue,
        params=QueueQuery,
        result=QueueView,
        errors=(404,),
    ),
    Route(
        id="putJob",
        call="POST /v1/queues/{name}/jobs",
        summary="Add a job",
        request="programs.call",
        handler=put_job,
        params=Named,
        body=NewJob,
        result=JobId,
        status=201,
        headers=(IDEMPOTENCY_KEY,),
        errors=(404,),
    ),
    Route(
        id="takeJobs",
        call="POST /v1/queues/{name}/take",
        summary="Lease jobs, or wait for one",
        request="programs.call",
        handler=take_jobs,
        params=Named,
        body=Take,
        result=LeasedJobs,
        headers=(IDEMPOTENCY_KEY,),
        errors=(404,),
    ),
    Route(
        id="getJob",
        call="GET /v1/queues/{name}/jobs/{id:path}",
        summary="The state and the result of a job",
        description="With `wait_s`, it waits until the job is done, or has failed its last try.",
        request="programs.call",
        handler=get_job,
        params=JobQuery,
        result=Job,
        errors=(404,),
    ),
    *(
        Route(
            id=id_,
            call=f"POST /v1/queues/{{name}}/jobs/{{id:path}}/{verb}",
            summary=summary,
            description="It is safe to repeat. 409: the job is no longer this consumer's.",
            request="programs.call",
            handler=handler,
            params=JobPath,
            body=body,
            result=DoneResult,
            headers=() if verb == "extend" else (IDEMPOTENCY_KEY,),
            errors=(404, 409),
        )
        for id_, verb, summary, handler, body in (
            ("extendJob", "extend", "Renew the lease of a job", extend_job, Receipt),
            ("finishJob", "done", "Mark a job as done", finish_job, Success),
            ("failJob", "failed", "Mark an attempt as failed", fail_job, Failure),
            (
                "releaseJob",
                "release",
                "Give a job back, and do not count this try",
                release_job,
                Receipt,
            ),
        )
    ),
)
