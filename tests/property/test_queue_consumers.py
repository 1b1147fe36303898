"""The real client against the real queue, with consumers that hang, die, drop their iterator, and
end jobs late or twice. A model predicts each job's state, and whether each end takes effect."""

from __future__ import annotations

import itertools
from dataclasses import dataclass
from typing import Any

import pytest
from hypothesis import given, seed, settings
from hypothesis import strategies as st
from hypothesis.stateful import (
    RuleBasedStateMachine,
    initialize,
    invariant,
    precondition,
    rule,
    run_state_machine_as_test,
)

import muster
from testkit.queues import Consumer, Idle, QueueHost, loop

LEASE_S = 9.0
LIMIT_S = 40.0
TRIES = 2
STEP_S = 2.0
IDS = st.sampled_from("ab")
PROCESSES = st.integers(0, 1)
ENDS = {
    "done": lambda job: job.done(),
    "result": lambda job: job.done("sent"),
    "failed": lambda job: job.failed("no"),
    "back": lambda job: job.give_back(),
}


class Mails(muster.Queue):
    lease_s = LEASE_S
    time_limit_s = LIMIT_S
    tries = TRIES
    backoff = muster.Backoff(first_s=0.001, max_s=0.001)


@dataclass(eq=False)
class Job:
    """The model of one `put`. `attempt`: the one that may still end it."""

    number: int
    state: str = "open"
    result: Any = None
    tries: int = 0
    failures: int = 0
    attempt: Attempt | None = None


@dataclass(eq=False)
class Attempt:
    """`handle`: the library's job. `is_renewed`: its consumer has never hung while it held it."""

    job: Job
    since: float
    handle: Any = None
    is_renewed: bool = True
    end: str = ""
    """The end that has taken effect."""
    meant: str = ""
    """The end that its iterator has chosen."""


class Process:
    """A consumer with one iterator. `attempt`: the newest one of that."""

    def __init__(self, host: QueueHost) -> None:
        self.client = Consumer(host)
        self.work: Any = None
        self.attempt: Attempt | None = None
        self.attempts: list[Attempt] = []


class Consumers(RuleBasedStateMachine):
    def __init__(self) -> None:
        super().__init__()
        self.host = QueueHost(Mails)
        self.processes = [Process(self.host), Process(self.host)]
        self.queue = Consumer(self.host).queue("mails")
        self.jobs: dict[str, Job] = {}
        self.numbers = itertools.count()

    # --- the model ------------------------------------------------------------------------------

    def ends(self, attempt: Attempt, end: str) -> None:
        job = attempt.job
        if job.attempt is attempt:
            job.attempt = None
            attempt.end = end
            job.failures -= end == "back"
            if end in ("done", "result"):
                job.state = "done"
                job.result = "sent" if end == "result" else None
            elif job.failures >= TRIES:
                job.state = "failed"

    def begins(self, id_: str) -> Attempt:
        job = self.jobs[id_]
        assert job.state == "open", "a job has begun after its end"
        assert job.attempt is None or not job.attempt.is_renewed, "a live consumer has lost its job"
        job.tries = job.tries + 1
        job.failures = job.failures + 1
        job.attempt = Attempt(job, self.host.now)
        return job.attempt

    def rows(self) -> dict[str, Any]:
        return {row.id: row for row in self.queue.view().jobs}

    def passes(self, seconds: float, hung: Process | None) -> None:
        for attempt in hung.attempts if hung else ():
            attempt.is_renewed = False
        for _ in range(int(seconds / STEP_S)):
            before = self.rows()
            self.host.advance(STEP_S)
            for id_, row in self.rows().items():
                if (attempt := self.jobs[id_].attempt) is None:
                    continue
                is_over = self.host.now >= attempt.since + LIMIT_S
                if (is_over and before[id_].state == "running") or "unresponsive" in row.why:
                    assert is_over or not attempt.is_renewed
                    self.ends(attempt, "lost")
            for process in self.processes:
                if process is not hung:
                    process.client.turn()
            self.settle()

    def settle(self) -> None:
        """An attempt whose lease has come back after its time limit fails at once."""
        for id_, row in self.rows().items():
            attempt = self.jobs[id_].attempt
            if attempt is not None and "time limit" in row.why:
                assert self.host.now >= attempt.since + LIMIT_S
                self.ends(attempt, "lost")

    # --- producers and operators ----------------------------------------------------------------

    @initialize()
    def start(self) -> None:
        self.put("a")
        self.take(0)

    @rule(id_=IDS)
    def put(self, id_: str) -> None:
        job = self.jobs.setdefault(id_, Job(next(self.numbers)))
        self.queue.put(job.number, id=id_)

    @rule(id_=IDS)
    def drop_and_put_again(self, id_: str) -> None:
        if id_ in self.jobs:
            assert self.host.call("drop", {"ids": [id_]}) == ("", 1)
            self.jobs.pop(id_).attempt = None
        self.put(id_)

    @precondition(lambda self: any(process.attempts for process in self.processes))
    @rule(number=PROCESSES, is_new_queue=st.booleans(), end=st.sampled_from(sorted(ENDS)))
    def end_after_the_id_is_reused(self, number: int, is_new_queue: bool, end: str) -> None:
        """Single rules rarely bring two attempts with the same id and `tries` together."""
        if is_new_queue:
            self.make_a_new_queue()
        else:
            self.drop_and_put_again("a")
        self.take(1 - number)
        self.end(number, 1, end)

    def make_a_new_queue(self) -> None:
        for job in self.jobs.values():
            job.attempt = None
        self.jobs = {}
        self.host.saved = {}
        self.host.fail_over()
        self.put("a")

    @rule()
    def fail_over(self) -> None:
        self.host.fail_over()
        self.host.advance(0.0)
        self.settle()

    # --- consumers ------------------------------------------------------------------------------

    @rule(number=PROCESSES)
    def take(self, number: int) -> None:
        process = self.processes[number]
        last = process.attempt
        if last is not None and last.end in ("", "lost") and not last.handle.is_lost:
            last.meant = "done"
            self.ends(last, "done")
        process.work = process.work or process.client.queue("mails").work()
        try:
            handle = next(process.work)
        except Idle:
            process.attempt = None
            process.client.turn()
            self.settle()
            assert all(row.state != "waiting" for row in self.rows().values())
            return
        process.attempt = attempt = self.begins(handle.id)
        assert (handle.data, handle.tries) == (attempt.job.number, attempt.job.tries)
        attempt.handle = handle
        process.attempts.append(attempt)

    @precondition(lambda self: any(row.state == "waiting" for row in self.rows().values()))
    @rule(number=PROCESSES)
    def get_a_late_answer(self, number: int) -> None:
        """The answer hangs for longer than the lease, and another consumer takes a job."""
        client = Consumer(self.host)
        before = self.rows()

        def hang(_action: str) -> None:
            client.on_answer = lambda _action: None
            [id_] = [id_ for id_, row in self.rows().items() if row.tries != before[id_].tries]
            late.append(self.begins(id_))
            late[0].is_renewed = False
            self.passes(LEASE_S + STEP_S, None)
            self.take(number)

        late: list[Attempt] = []
        client.on_answer = hang
        try:
            handle = next(client.queue("mails").work())
        except Idle:
            assert late[0].job.attempt is not late[0]
            return
        job = self.jobs[handle.id]
        attempt = late[0] if job.attempt is late[0] and handle.tries == job.tries else None
        attempt = attempt or self.begins(handle.id)
        assert (handle.tries, self.rows()[handle.id].state) == (job.tries, "running")
        handle.done()
        self.ends(attempt, "done")

    @rule(number=PROCESSES, end=st.sampled_from(sorted(ENDS)))
    def hang_and_end_late(self, number: int, end: str) -> None:
        self.take(number)
        self.passes(LEASE_S + STEP_S, self.processes[number])
        self.end(number, 1, end)

    @rule(number=PROCESSES, age=st.integers(1, 2), end=st.sampled_from(sorted(ENDS)))
    def end(self, number: int, age: int, end: str) -> None:
        for attempt in self.processes[number].attempts[-age:][:1]:
            if attempt.meant in ("", end):
                self.ends(attempt, end)
            is_same = attempt.end == end or (attempt.end, end) == ("result", "done")
            if is_same and self.is_known(attempt):
                ENDS[end](attempt.handle)
                attempt.meant = ""
            else:
                with pytest.raises(muster.LeaseLost, match=r"cannot end this way: .+"):
                    ENDS[end](attempt.handle)

    def is_known(self, attempt: Attempt) -> bool:
        """Only the queue can confirm the end that a loop has sent, while it has the job."""
        return not attempt.meant or attempt.job in self.jobs.values()

    @rule(number=PROCESSES)
    def drop_the_iterator_but_hold_the_job(self, number: int) -> None:
        process = self.processes[number]
        process.work = process.attempt = None

    @rule(number=PROCESSES)
    def drop_everything(self, number: int) -> None:
        process = self.processes[number]
        for attempt in process.attempts:
            if not attempt.handle.is_lost:
                self.ends(attempt, "left")
            attempt.handle = None
        process.work = None
        process.attempt = None
        process.attempts = []
        process.client.turn()
        self.settle()

    @rule(number=PROCESSES)
    def break_out_of_a_loop(self, number: int) -> None:
        process = self.processes[number]
        try:
            for handle in process.client.queue("mails").work():
                attempt = self.begins(handle.id)
                break
        except Idle:
            return
        attempt.handle = handle
        attempt.meant = "left"
        process.attempts.append(attempt)
        process.client.turn()
        self.ends(attempt, "left")
        self.settle()

    @rule(number=PROCESSES)
    def die(self, number: int) -> None:
        self.passes(0.0, self.processes[number])
        self.processes[number] = Process(self.host)

    @rule(seconds=st.sampled_from([2.0, 12.0, 30.0]), hung=st.none() | PROCESSES)
    def wait(self, seconds: float, hung: int | None) -> None:
        self.passes(seconds, None if hung is None else self.processes[hung])

    # --- what always holds ----------------------------------------------------------------------

    @invariant()
    def the_queue_agrees_with_the_model(self) -> None:
        rows = self.rows()
        assert rows.keys() == self.jobs.keys()
        for id_, job in self.jobs.items():
            row = rows[id_]
            state = row.state if row.state in ("done", "failed") else "open"
            data = job.result if job.state == "done" else job.number
            assert (state, row.tries, row.data) == (job.state, job.tries, data)
            if job.attempt is None:
                assert row.state != "running"
            elif job.attempt.is_renewed:
                assert row.state == "running"
                assert not job.attempt.handle.is_lost

    def teardown(self) -> None:
        """Once all consumers have died, a new one ends each job that is left."""
        self.die(0)
        self.die(1)
        self.passes(LEASE_S + STEP_S, None)
        self.host.advance(Mails.backoff.max_s)
        for _ in range(len(self.jobs) + 1):
            self.take(0)
        assert all(row.state in ("done", "failed") for row in self.rows().values())


@pytest.mark.slow
@pytest.mark.parametrize("seed_", [1, pytest.param(2, marks=pytest.mark.thorough)])
def test_each_attempt_ends_once_and_only_its_own_job(seed_: int) -> None:
    options = settings(max_examples=100, stateful_step_count=30, database=None)
    run_state_machine_as_test(seed(seed_)(Consumers), settings=options)


FATES = st.sampled_from(["break", "stop", "slow", "die"])


@seed(1)
@settings(max_examples=40, database=None)
@given(st.lists(st.tuples(st.integers(1, 4), FATES, st.booleans()), min_size=1, max_size=3))
def test_a_batch_ends_as_its_loop_does(loops: list[tuple[int, str, bool]]) -> None:
    """Each loop takes batches of 1, 2 and 4 jobs, and meets its fate in the last one. `Mails` has
    a time limit, and so gives no batches."""
    host = QueueHost(muster.Queue)
    held = []
    for number, (begun, fate, fails_over) in enumerate(loops):
        queue = (client := Consumer(host)).queue("mails")
        ids = queue.put_all(range(7), kind=str(number))
        held.append(jobs := loop(work := queue.work(str(number))))
        assert [next(jobs).data for _ in range(3 + begun)] == [*range(3 + begun)]
        if fails_over:
            host.fail_over()
        if fate == "break":
            jobs.close()
        elif fate == "stop":
            work.stop()
            assert [*jobs] == []
        else:
            host.advance(1.0 if fate == "slow" else muster.Queue.lease_s)
        if fate != "die":
            client.turn()
        last = {"break": "planned", "stop": "done", "slow": "running", "die": "waiting"}[fate]
        batch = [("done", 1)] * (begun - 1) + [(last, 1)] + [("waiting", 0)] * (4 - begun)
        rows = {row.id: (row.state, row.tries) for row in queue.view().jobs}
        expected = [("done", 1)] * 3 + ([(last, 1)] * 4 if fate == "die" else batch)
        assert [rows[id_] for id_ in ids] == expected
        host.call("drop", {"ids": ids})
