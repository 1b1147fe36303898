"""The workloads of job queues. A turn lasts from the first put until the last job has run."""

from __future__ import annotations

import abc
import os
import subprocess
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final

from support.drivers.callers import one_by_one
from support.drivers.ledger import Ledger
from support.drivers.serving import Done

CONSUMERS: Final = {"one": 1, "eight": 8, "put_all": 1, "latency": 1}
"""The consumers in each cell. Cells with the same number share a queue."""

THREADS: Final = 8
JOBS_MIN: Final = 200
JOBS_MAX: Final = 50_000
"""The jobs of one batch. muster warns of 80,000 in a queue."""

MARGIN: Final = 1.1
"""A batch is a little too large for its turn, so that most turns need only one."""

CONSUMER_START_S: Final = 0.5
"""The time that each consumer gets to start, after the first one has run a job."""


def queue_name(consumers: int) -> str:
    return f"jobs{consumers}"


def start_python(*arguments: str, **environment: str) -> None:
    """Start a consumer, which ends with the namespace. Like muster's daemons, it gets its own
    session: Linux may share CPU time by session."""
    subprocess.Popen(
        [sys.executable, *arguments],
        env={**os.environ, **environment},
        stdin=subprocess.DEVNULL,
        start_new_session=True,
    )


class Broker(abc.ABC):
    """A system with job queues. The data of a job is its number."""

    version: str

    def __init__(self) -> None:
        self._queues: dict[int, Queue] = {}

    @abc.abstractmethod
    def start_consumers(self, queue: str, count: int, ledger: Path) -> None:
        """Start consumers that pass each job to `ledger.record`."""

    @abc.abstractmethod
    def put(self, queue: str, number: int) -> None:
        """Add one job."""

    def put_all(self, queue: str, numbers: range) -> None:
        """Add jobs from one thread, as fast as the library can."""
        for number in numbers:
            self.put(queue, number)

    def workload(self, cell: str) -> Batches | SingleJobs | None:
        consumers = CONSUMERS[cell]
        if consumers not in self._queues:
            self._queues[consumers] = Queue(self, consumers)
        queue = self._queues[consumers]
        if cell == "latency":
            return SingleJobs(queue)
        return Batches(queue, queue.run_all if cell == "put_all" else queue.run_from_threads)


class Queue:
    """A queue with its consumers. Its methods put jobs, and wait until they have run.
    Errors: WrongResult."""

    def __init__(self, broker: Broker, consumers: int) -> None:
        self._broker = broker
        self._name = queue_name(consumers)
        self._jobs = 0
        self.ledger = Ledger(Path(f"{self._name}.ledger").absolute())
        broker.start_consumers(self._name, consumers, self.ledger.path)
        self.run_one()
        time.sleep(CONSUMER_START_S * consumers)  # not all libraries report that they are ready

    def run_one(self) -> None:
        numbers = self._next(1)
        self._broker.put(self._name, numbers[0])
        self.ledger.wait_for(numbers)

    def run_from_threads(self, count: int) -> None:
        numbers = self._next(count)

        def put(first: int) -> None:
            for number in numbers[first::THREADS]:
                self._broker.put(self._name, number)

        with ThreadPoolExecutor(THREADS) as pool:
            list(pool.map(put, range(THREADS)))
        self.ledger.wait_for(numbers)

    def run_all(self, count: int) -> None:
        numbers = self._next(count)
        self._broker.put_all(self._name, numbers)
        self.ledger.wait_for(numbers)

    def _next(self, count: int) -> range:
        self._jobs += count
        return range(self._jobs - count, self._jobs)


class SingleJobs:
    """One job at a time."""

    def __init__(self, queue: Queue) -> None:
        self._queue = queue

    def prepare(self) -> None:
        self._queue.run_one()

    def run(self, seconds: float) -> Done:
        latencies = one_by_one(self._queue.run_one, seconds)
        return Done(len(latencies), latencies)

    def check(self, _done: Done, /) -> None:
        self._queue.ledger.verify_silence()


class Batches:
    """As many jobs as fill a turn at the rate of the previous one. So fast and slow sides take
    about the same time. If the batch ends early, another one follows."""

    def __init__(self, queue: Queue, run_jobs: Callable[[int], None]) -> None:
        self._queue = queue
        self._run_jobs = run_jobs
        self._rate = 0.0
        self.prepare()
        self.run(0.0)

    def prepare(self) -> None:
        """Wake a consumer: one that polls pauses for longer when it has been idle."""
        self._queue.run_one()

    def run(self, seconds: float) -> Done:
        count = 0
        took_s = 0.0
        began = time.perf_counter()
        while took_s <= seconds:
            batch = min(max(JOBS_MIN, round(self._rate * (MARGIN * seconds - took_s))), JOBS_MAX)
            self._run_jobs(batch)
            count += batch
            took_s = time.perf_counter() - began
            self._rate = count / took_s
        return Done(count)

    def check(self, _done: Done, /) -> None:
        self._queue.ledger.verify_silence()
