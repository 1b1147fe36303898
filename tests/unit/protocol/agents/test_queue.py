"""The jobs of a queue, whatever consumers, hosts and the store do."""

from __future__ import annotations

import copy
import itertools
import math
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from muster_protocol.agents.entries import Entries
from muster_protocol.agents.job_parts import DATA_BYTES_MAX
from muster_protocol.agents.jobs import EndedJob
from muster_protocol.agents.queue import JOB_BYTES_MAX, KINDS_MAX, JobQueue, QueuePolicy
from muster_protocol.base.wire.framing import encode
from muster_protocol.errors import Refused, UsageError

LEASE_S = 10.0
RULES = QueuePolicy(LEASE_S, 3, 50.0, 1_000, 1_000_000, backoff_s=lambda failures: 2.0**failures)

KINDS = st.sampled_from(["", "a", "b"])
STEPS = st.lists(
    st.tuples(st.just("put"), KINDS, st.sampled_from([0.0, 5.0]))
    | st.tuples(st.just("take"), st.lists(KINDS, max_size=2), st.integers(1, 3))
    | st.tuples(st.just("take"), st.lists(KINDS, max_size=2), st.integers(1, 3), st.just(True))
    | st.tuples(st.just("end"), st.integers(0), st.sampled_from(["done", "failed", "back"]))
    | st.tuples(st.just("keep"), st.integers(0))
    | st.tuples(st.just("wait"), st.sampled_from([1.0, 6.0, 60.0]))
    | st.tuples(st.sampled_from(["save", "undo", "refuse", "die"])),
    max_size=60,
)


class World:
    """A queue with its store, and a simple model of what consumers know."""

    def __init__(self) -> None:
        self.store: dict[str, bytes] = {}
        self.now = 0.0
        self.newest = 0
        self.calls = itertools.count()
        self.known = _Known()
        self.saved = _Known()
        self.attempts: set[tuple[str, int]] = set()
        """All of which a consumer has heard."""
        self.start()

    def start(self) -> None:
        self.entries = Entries()
        self.entries.load(self.store)
        self.queue = JobQueue(self.entries, RULES)
        self.queue.refresh_index(self.now)

    def do(self, name: str, *given: Any) -> None:
        self.queue.refresh_index(self.now)
        getattr(self, name)(*given)
        self.queue.refresh_index(self.now)
        self.queue.tick(self.now)
        self.entries.commit()

    def put(self, kind: str, in_s: float) -> None:
        self.newest += 1
        due = self.now + in_s
        self.queue.put(str(self.newest), self.newest, encode(None), kind=kind, due=due)
        self.known.open[str(self.newest)] = kind, due

    def take(self, kinds: list[str], count: int, is_batch: bool = False) -> None:
        if is_batch:
            call = str(next(self.calls))
            jobs = self.queue.take_batch(kinds, count, idle=0, consumer="", call=call, now=self.now)
        else:
            jobs = self.queue.take(kinds, count, consumer="", call="", now=self.now)
        for job in jobs:
            kind, due = self.known.open[job.id]
            assert kind == job.kind
            assert kind in kinds or not kinds
            assert due <= self.now
            assert self.known.leases.get(job.id, (0, 0.0))[1] <= self.now
            assert (job.id, job.tries) not in self.attempts
            self.known.leases[job.id] = job.tries, self.now + LEASE_S
            self.known.fresh.append((job.id, job.tries))
            self.known.taken.insert(0, (job.id, job.tries))

    def end(self, number: int, how: str) -> None:
        """Any consumer ends its attempt, also one that has lost the job."""
        if not self.known.taken:
            return
        id_, tries = self.known.taken[number % len(self.known.taken)]
        before = self.queue.row(id_, self.now, 0.0)
        why = "no" if how == "failed" else ""
        ended = EndedJob(id_, tries, why=why, is_back=how == "back")
        has_ended = not self.queue.end(ended, self.now)
        assert has_ended == (before is not None and before.tries == tries)
        if has_ended:
            self.known.leases.pop(id_, None)
            if self.queue.row(id_, self.now, 0.0).state == "done":
                self.known.open.pop(id_, None)

    def keep(self, number: int) -> None:
        if self.known.leases:
            id_, (tries, _) = [*self.known.leases.items()][number % len(self.known.leases)]
            if self.queue.renew(id_, tries, self.now):
                self.known.leases[id_] = tries, self.now + LEASE_S

    def wait(self, seconds: float) -> None:
        self.now += seconds

    def save(self) -> None:
        self.store |= self.entries.begin_save()
        self.store = {key: value for key, value in self.store.items() if value}
        self.entries.saved()
        self.attempts |= set(self.known.fresh)
        self.known.fresh = []
        self.saved = copy.deepcopy(self.known)

    def undo(self) -> None:
        """An event fails after it has changed something."""
        self.queue.take([], 5, consumer="", call="", now=self.now)
        self.entries.undo()

    def refuse(self) -> None:
        self.entries.refused()
        self.known = copy.deepcopy(self.saved)

    def die(self) -> None:
        self.start()
        self.known = copy.deepcopy(self.saved)


class _Known:
    """`open`: the kind of each job that is not done, and when it is due. `leases`: try and end.
    `taken`: all attempts, the newest first. `fresh`: those of which no consumer has heard yet."""

    def __init__(self) -> None:
        self.open: dict[str, tuple[str, float]] = {}
        self.leases: dict[str, tuple[int, float]] = {}
        self.taken: list[tuple[str, int]] = []
        self.fresh: list[tuple[str, int]] = []


@pytest.mark.slow
@given(STEPS)
def test_no_job_is_lost_or_with_two_consumers_and_each_attempt_is_another_one(steps):
    world = World()
    for step in steps:
        world.do(*step)
    # Then all goes well: each job that is not done yet gets done.
    for _ in range(200):
        world.do("save")
        if not world.known.open:
            break
        world.do("take", [], 3)
        for number in range(3):
            world.do("end", number, "done")
        for id_ in [*world.queue.failed]:
            world.queue.retry(id_, world.now)
        world.do("wait", 1.0)
    assert world.known.open == {}
    assert world.queue.view("", 0, world.now, 0.0).counts["done"] == len(world.entries)


@pytest.mark.slow
@given(STEPS)
def test_the_index_is_as_if_made_anew(steps):
    world = World()
    for step in steps:
        world.do(*step)
    before = world.queue.view("", 1_000, world.now, 0.0)
    world.queue = JobQueue(world.entries, RULES)
    world.queue.refresh_index(world.now)
    after = world.queue.view("", 1_000, world.now, 0.0)
    # A job without its consumer waits. A new index gives that consumer another chance.
    expired = after.counts["running"] - before.counts["running"]
    assert expired == before.counts["waiting"] - after.counts["waiting"] >= 0
    assert {row.id for row in before.jobs} == {row.id for row in after.jobs}
    assert len(before.jobs) == sum(before.counts.values()) == len(world.entries)
    for name in ("planned", "failed", "done"):
        assert before.counts[name] == after.counts[name]


def _queue(**changes: Any) -> tuple[JobQueue, Entries]:
    rules = {name: getattr(RULES, name) for name in RULES.__struct_fields__} | changes
    entries = Entries()
    queue = JobQueue(entries, QueuePolicy(**rules))
    queue.refresh_index(0.0)
    return queue, entries


def test_a_repeated_call_gets_the_same_jobs():
    queue, _ = _queue()
    for number in range(3):
        queue.put(str(number), number, b"\x01", kind="", due=0.0)
    first = queue.take([], 2, consumer="", call="a", now=1.0)
    assert queue.take([], 2, consumer="", call="a", now=2.0) == first
    assert len(queue.take([], 2, consumer="", call="b", now=2.0)) == 1


def test_a_job_that_is_given_back_is_the_next_one():
    queue, _ = _queue()
    for number in range(3):
        queue.put(str(number), number, b"\x01", kind="", due=0.0)
    for tries in range(1, 9):  # this counts as no failure
        [job] = queue.take([], 1, consumer="", call="", now=1.0)
        assert (job.id, job.tries) == ("0", tries)
        assert queue.end(EndedJob("0", tries, is_back=True), 1.0) == ""


ENDS = ({}, {"result": 1}, {"why": "no"}, {"why": "never"}, {"is_back": True})


@pytest.mark.parametrize("first", ENDS)
def test_only_the_same_end_can_be_repeated_unless_it_has_no_token(first):
    queue, entries = _queue()
    queue.put("1", 1, b"\x01", kind="", due=0.0)
    [job] = queue.take([], 1, consumer="", call="a", now=1.0)
    assert queue.end(EndedJob("1", 1, token=job.token, **first), 1.0) == ""
    saved = entries["1"]
    for second in ENDS:
        why_not = queue.end(EndedJob("1", 1, token=job.token, **second), 2.0)
        assert why_not == "" if second == first else "already" in why_not
        assert queue.end(EndedJob("1", 1, **second), 2.0) == ""
    assert entries["1"] == saved


def test_old_results_make_space_for_jobs():
    queue, _ = _queue(jobs_max=10)
    for number in range(20):
        queue.put(str(number), number, b"\x01", kind="", due=0.0)
        [job] = queue.take([], 1, consumer="", call="", now=1.0)
        queue.end(EndedJob(job.id, 1, result=number), 1.0)
    rows = queue.view("done", 100, 1.0, 0.0).jobs
    assert [row.id for row in rows] == [str(number) for number in range(19, 9, -1)]
    for number in range(20, 30):
        queue.put(str(number), number, b"\x01", kind="", due=0.0)
    assert queue.view("", 0, 1.0, 0.0).counts["done"] == 0
    with pytest.raises(Refused, match="it has 10 jobs, and 10 fit"):
        queue.put("30", 30, b"\x01", kind="", due=0.0)


def test_a_queue_refuses_what_is_too_large():
    queue, entries = _queue(bytes_max=2 << 20)
    with pytest.raises(UsageError, match=f"and {DATA_BYTES_MAX} fit"):
        queue.put("1", 1, b"1" * (DATA_BYTES_MAX + 1), kind="", due=0.0)
    data = encode(b"1" * (JOB_BYTES_MAX - 5))
    for number in range(math.ceil((2 << 20) / JOB_BYTES_MAX)):
        queue.put(str(number), number, data, kind="", due=0.0)
    with pytest.raises(Refused, match=r"it has [0-9]+ bytes, and 2097152 fit"):
        queue.put("x", 99, data, kind="", due=0.0)
    entries.commit()
    [job] = queue.take([], 1, consumer="", call="", now=1.0)
    with pytest.raises(UsageError, match=f"the result of job {job.id} has "):
        queue.end(EndedJob(job.id, 1, result="1" * JOB_BYTES_MAX), 1.0)


def test_a_queue_has_a_limited_number_of_kinds():
    queue, _ = _queue()
    for number in range(KINDS_MAX):
        queue.put(str(number), number, b"\x01", kind=str(number), due=0.0)
    with pytest.raises(UsageError, match="'x' is a new kind of job"):
        queue.put("x", 1, b"\x01", kind="x", due=0.0)


def test_no_step_goes_through_all_jobs():
    class Counted(Entries):
        reads = 0

        def __getitem__(self, key: str) -> bytes:
            self.reads += 1
            return super().__getitem__(key)

    entries = Counted()
    queue = JobQueue(entries, RULES)
    queue.refresh_index(0.0)
    for number in range(900):
        queue.put(str(number), number, b"\x01", kind=str(number % 3), due=0.0)
        entries.commit()
    entries.reads = 0
    for number in range(100):
        [job] = queue.take([], 1, consumer="", call="", now=1.0)
        assert queue.renew(job.id, 1, 1.0)
        assert queue.end(EndedJob(job.id, 1, why="no" if number % 2 else ""), 1.0) == ""
        queue.tick(1.0)
        entries.commit()
        assert queue.view("planned", 1, 1.0, 0.0).counts["waiting"] == 899 - number
    assert entries.reads <= 100 * 10
