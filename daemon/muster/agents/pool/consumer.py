"""The agent of a pool on one host: it takes jobs, and gives each to a child process.

It imports none of the user's code and loads no pickles. So it renews the leases whatever a function
does. A job that it has lost, or that its executor has abandoned, is killed.

**Nested calls.** A call that waits for jobs of its own pool occupies its process, and all processes
may do so. So each busy process can get one *assistant*: a further process that takes only the jobs
of its calls, which have its name as their kind. Idle processes of any host take these jobs, too. An
assistant may need one itself, so a host has at most its processes times the depth of the calls.

Rejected: giving the place of a waiting call to any job, which starts a process for each inner node
of a recursion. Running nested calls in their caller's process, which would use only one core.
"""

from __future__ import annotations

import contextlib
import functools
import logging
import os
import sys
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any, Final

import msgspec
import trio

from muster.agents.pool.cores import usable_cores, with_thread_limits
from muster.agents.pool.held_blobs import HeldBlobs
from muster.agents.pool.runner import Runner
from muster.agents.process.agent_client import AgentClient
from muster.agents.process.services import ServiceAgent
from muster.agents.process.telemetry import FLUSH_TIMEOUT_S
from muster.client.batches.project import code_in
from muster.runtime.actions import action
from muster_protocol.agents.batches import Chunk, ChunkResult, PoolCode, caller_of
from muster_protocol.agents.jobs import EndedJob, TakenJob
from muster_protocol.errors import OutcomeUnknown, Refused
from muster_protocol.programs.pools import NAME_VARIABLE, PROCESSES_VARIABLE, queue_name

HEARTBEAT_INTERVAL_S: Final = 2.0
"""Several fit into a lease."""

TAKE_TIMEOUT_S: Final = 20.0
"""How long an idle host waits for a job before it asks again: less than the timeout of a call."""

RETRY_INTERVAL_S: Final = 0.5

REPORT_AFTER_S: Final = 30.0
"""A queue that refuses for longer than a failover is a problem."""

RELEASE_TIMEOUT_S: Final = 0.5
"""A host that stops has a second after `drain`. If it cannot release a job, the lease expires."""

ASSIST_AFTER_S: Final = 0.25
"""A chunk of short calls has ended by then, so they cause no requests for nested jobs."""

NESTED_TIMEOUT_S: Final = 1.0
"""One request waits so long for nested jobs. The next one also names the calls that have begun."""

ASSISTANT_IDLE_S: Final = 5.0
"""An assistant ends after so long without a job. Starting one takes about a tenth of this."""

NESTING_MAX: Final = 64
"""Each level takes a process, so an endless recursion must fail before the memory is full."""


class Pool(ServiceAgent):
    """Runs the functions that executors submit."""

    def __init__(self, **options: Any) -> None:
        super().__init__(**options)
        self._pool = os.environ[NAME_VARIABLE]
        self._host = os.environ["MUSTER_NODE"]
        self._directory = Path(sys.path[0])  # see `loading.make_importable`
        self._code = code_in(self._directory)
        self._held: dict[str, tuple[TakenJob, trio.CancelScope]] = {}
        """The jobs that run, by token."""
        self._callers: dict[str, tuple[int, float]] = {}
        """The busy processes: the depth of each, and from when it may get an assistant."""
        self._assisted = set[str]()
        self._has_callers = trio.Event()
        self._one_poll = trio.Lock()
        """Only one idle process of a host waits at the queue, which has a limit of callers."""
        self._poll = trio.CancelScope()
        self._is_draining = False
        self._is_drained = trio.Event()
        self._problem = ""

    @action(read_only=True)
    def code(self) -> PoolCode:
        """Return the digests of the project's Python files."""
        return self._code

    @property
    def own_trouble(self) -> str:
        """A queue that cannot be used."""
        return self._problem

    async def serve(self) -> None:
        assert self.surroundings is not None
        self._clock = self.surroundings.clock
        cores = usable_cores()
        processes = int(os.environ.get(PROCESSES_VARIABLE, cores))
        environ = with_thread_limits(os.environ, max(1, cores // processes))
        logging.getLogger("muster").info("processes: %d, cores: %d", processes, cores)
        blobs = HeldBlobs(self.blobs)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(blobs.release_unused, self._clock, self._call)
            nursery.start_soon(self._send_heartbeats, processes)
            self._new_runner = functools.partial(
                Runner, nursery, self._clock, self._directory, environ, blobs
            )
            nursery.start_soon(self._start_assistants, nursery)
            async with trio.open_nursery() as consumers:
                for _ in range(processes):
                    consumers.start_soon(self._consume)
            await blobs.wait_until_fetched(self._clock)
            self._is_drained.set()

    async def drain(self) -> None:
        self._is_draining = True
        self._poll.cancel()
        await self._is_drained.wait()

    async def _consume(self) -> None:
        async with self._runner() as (runner, ended):
            while not self._is_draining:
                jobs = await self._take(ended=ended) if ended else await self._wait_for_job()
                await self._run_jobs(runner, jobs, ended, depth=0)
            with self._clock.move_on_after(FLUSH_TIMEOUT_S):
                await runner.finish()

    async def _start_assistants(self, nursery: trio.Nursery) -> None:
        """One request of a host waits for all of its processes, because callers are limited."""
        while True:
            if not self._callers:
                self._has_callers = trio.Event()
                await self._has_callers.wait()
            now = self._clock.now()
            depths = {
                caller: depth
                for caller, (depth, due) in self._callers.items()
                if due <= now and caller not in self._assisted
            }
            jobs = await self._take(kinds=[*depths], within_s=NESTED_TIMEOUT_S) if depths else []
            if jobs:
                caller = caller_of(jobs[0].id)
                self._assisted.add(caller)
                await nursery.start(self._assist, caller, jobs, depths[caller] + 1)
            else:
                await self._clock.sleep(ASSIST_AFTER_S)

    async def _assist(
        self, caller: str, jobs: list[TakenJob], depth: int, task_status: trio.TaskStatus[None]
    ) -> None:
        """Run the jobs of one process, also while this host drains: its call waits for them."""
        async with self._runner() as (runner, ended):
            task_status.started()
            while jobs:
                await self._run_jobs(runner, jobs, ended, depth=depth)
                jobs = await self._take(kinds=[caller], ended=ended, within_s=ASSISTANT_IDLE_S)
            ended.clear()
            self._assisted.remove(caller)
            await runner.retire()

    @contextlib.asynccontextmanager
    async def _runner(self) -> AsyncIterator[tuple[Runner, list[EndedJob]]]:
        """A runner, and a list for the ends that the queue has not confirmed."""
        runner = self._new_runner()
        ended = list[EndedJob]()
        try:
            yield runner, ended
        finally:
            await runner.close()
            if ended:
                with trio.CancelScope(shield=True), self._clock.move_on_after(RELEASE_TIMEOUT_S):
                    await self._call("end", ended=ended)

    async def _run_jobs(
        self, runner: Runner, jobs: list[TakenJob], ended: list[EndedJob], *, depth: int
    ) -> None:
        """Run the job that a request has taken, if any, and replace `ended` with its end."""
        ended.clear()
        for job in jobs:
            ended[:] = [EndedJob(job.id, job.tries, token=job.token, is_back=True)]
            if (result := await self._run_job(runner, job, depth)) is not None:
                ended[:] = [EndedJob(job.id, job.tries, result, token=job.token)]

    async def _wait_for_job(self) -> list[TakenJob]:
        async with self._one_poll:
            with trio.CancelScope() as self._poll:
                if not self._is_draining:
                    return await self._take(within_s=TAKE_TIMEOUT_S)
        return []

    async def _take(self, **params: Any) -> list[TakenJob]:
        taken = await self._call("take", worker=self._host, **params)
        return msgspec.convert(taken, list[TakenJob])

    async def _run_job(self, runner: Runner, job: TakenJob, depth: int) -> ChunkResult | None:
        """None if the job is lost."""
        try:
            chunk = msgspec.convert(job.data, Chunk)
        except msgspec.ValidationError as error:
            return ChunkResult(refusal=f"{self._pool} cannot read this job: {error}")
        if chunk.digest != self._code.digest:
            reason = f"the code of {self._pool} on {self._host} was replaced"
            return ChunkResult(refusal=f"{reason}: open a new executor once the rollout has ended")
        if depth > NESTING_MAX:
            return ChunkResult(refusal=f"calls in {self._pool} are nested over {NESTING_MAX} deep")
        result = None
        caller = runner.caller
        self._callers[caller] = depth, self._clock.now() + (0.0 if depth else ASSIST_AFTER_S)
        self._has_callers.set()
        with trio.CancelScope() as scope:
            self._held[job.token] = job, scope
            result = await runner.run(chunk, job.id)
        del self._held[job.token], self._callers[caller]
        if runner.caller != caller:  # its process has ended, so nobody waits for its nested calls
            await self._call("abandon", executor=caller)
        if result is not None and result.crash:
            logging.getLogger("muster").warning("a process has died %s", result.crash)
        return result

    async def _send_heartbeats(self, processes: int) -> None:
        while True:
            jobs = [(job.id, job.tries) for job, _ in self._held.values()]
            lost = await self._call(
                "heartbeat", host=self._host, processes=processes, jobs=jobs, tokens=[*self._held]
            )
            for token in lost:
                if token in self._held:
                    self._held[token][1].cancel()
            await self._clock.sleep(HEARTBEAT_INTERVAL_S)

    async def _call(self, action: str, **params: Any) -> Any:
        """Call the queue until it answers. It may start later than this agent, or fail over."""
        began_at = self._clock.now()
        while True:
            try:
                client = AgentClient(self.send_call, "")
                reply = await client.call(queue_name(self._pool), action, params)
            except (Refused, OutcomeUnknown) as error:
                if self._is_draining and isinstance(error, Refused) and error.reason == "not-found":
                    return []  # the pool was removed, with its queue
                if self._clock.now() - began_at > REPORT_AFTER_S:
                    self._problem = f"it cannot use its queue: {error}"
                await self._clock.sleep(RETRY_INTERVAL_S)
            else:
                self._problem = ""
                return reply
