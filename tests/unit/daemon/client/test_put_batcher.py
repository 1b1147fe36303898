"""The puts of several threads share calls, and each keeps its own outcome."""

from __future__ import annotations

import random
import signal
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

import muster
from muster.client.errors import Unknown
from testkit.queues import Consumer, QueueHost


class Mails(muster.Queue):
    jobs_max = 150


class Checked(muster.Queue):
    @muster.action
    def put(self, data: int = 0, kind: str = "", in_s: float = 0.0, id: str = "") -> str:  # noqa: A002 (as in `Queue`)
        return super().put(-data, kind, in_s, id)


class Producer(Consumer):
    """Its first call lasts until `release` is set, and other puts gather meanwhile."""

    def __init__(self, kind):
        super().__init__(QueueHost(kind))
        self.calls = []
        self.release = threading.Event()
        self._one_at_a_time = threading.Lock()

    def call(self, method, /, *, action, **fields):
        self.calls.append(action)
        assert self.release.wait(10)
        with self._one_at_a_time:
            return super().call(method, action=action, **fields)

    def waiting(self):
        return sum(len(batcher._waiting) for batcher in self._put_batcher._batchers.values())

    def put_at_once(self, pool, jobs):
        """The first job goes alone, and the second begins the sender. The others wait."""
        futures = []
        for number, job in enumerate(jobs, 1):
            futures.append(pool.submit(self.queue("mails").put, **job))
            until(lambda number=number: len(self.calls) >= min(number, 2))
            until(lambda number=number: len(self.calls) + self.waiting() == number)
        return futures

    def saved(self):
        _, view = self.host.call("show", {"limit": 1_000})
        return {job["id"]: job for job in view["jobs"]}


def until(condition):
    deadline = time.monotonic() + 10
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.0005)  # other threads have to get on


def outcomes(producer, jobs):
    with ThreadPoolExecutor(len(jobs)) as pool:
        futures = producer.put_at_once(pool, jobs)
        producer.release.set()
        return [future.exception() or future.result() for future in futures]


def test_waiting_puts_are_one_call_and_keep_their_parameters():
    producer = Producer(Mails)
    jobs = [{"data": 1}, {"data": 2}, {"data": 3, "kind": "a"}, {"data": 4, "in_s": 9, "id": "x"}]
    ids = outcomes(producer, jobs)
    saved = producer.saved()
    assert producer.calls == ["put", "put_each", "put_each"]
    assert [saved[each]["data"] for each in ids] == [1, 2, 3, 4]
    assert (saved[ids[2]]["kind"], ids[3], saved["x"]["state"]) == ("a", "x", "planned")


@pytest.mark.parametrize("bad", [{"id": "a\nb"}, {"kind": 5}, {"data": "x" * 1_100_000}])
def test_a_bad_job_does_not_fail_the_others(bad):
    producer = Producer(Mails)
    producer.host.queue.own_entries.encoded.stores_large_jobs = lambda: False
    *ids, error = outcomes(producer, [{"data": 1}, {"data": 2}, {"data": 3}, bad])
    assert isinstance(error, muster.UsageError)
    assert sorted(producer.saved()) == sorted(ids)


def test_a_queue_with_a_put_of_its_own_gets_each_job_there():
    producer = Producer(Checked)
    ids = outcomes(producer, [{"data": number} for number in range(4)])
    assert [producer.saved()[each]["data"] for each in ids] == [0, -1, -2, -3]


def test_an_unknown_outcome_reaches_each_caller_and_nothing_is_put_again():
    producer = Producer(Mails)

    def lose_the_answer(action):
        if action == "put_each":
            raise Unknown("no answer", "ask")

    producer.on_answer = lose_the_answer
    _, *errors = outcomes(producer, [{"data": number} for number in range(4)])
    assert [type(each) for each in errors] == [Unknown] * 3
    assert len(producer.saved()) == 4


def test_an_interrupted_put_that_still_waits_is_never_sent():
    producer = Producer(Mails)
    handled = []

    def raise_once(number, _frame):
        if not handled:
            handled.append(number)
            raise KeyboardInterrupt

    def interrupt():
        """A signal that comes just before a thread blocks does not wake it, so it is repeated."""
        until(producer.waiting)
        until(lambda: handled or signal.pthread_kill(threading.main_thread().ident, signal.SIGUSR2))

    before = signal.signal(signal.SIGUSR2, raise_once)
    with ThreadPoolExecutor(3) as pool:
        futures = producer.put_at_once(pool, [{"data": 1}, {"data": 2}])
        pool.submit(interrupt)
        with pytest.raises(KeyboardInterrupt):
            producer.queue("mails").put(3)
        producer.release.set()
    signal.signal(signal.SIGUSR2, before)
    assert sorted(producer.saved()) == sorted(future.result() for future in futures)


@pytest.mark.parametrize("seed", range(5))
def test_the_queue_has_exactly_the_jobs_whose_puts_have_returned(seed):
    """Some are large, and the queue becomes full."""
    producer = Producer(Mails)
    rng = random.Random(seed)
    producer.release.set()
    sizes = rng.choices([1, 30_000, 1_100_000], [30, 3, 1], k=200)

    def put(number):
        try:
            return producer.queue("mails").put([number, "x" * sizes[number]])
        except (muster.Refused, muster.UsageError):
            return None

    with ThreadPoolExecutor(16) as pool:
        ids = [*pool.map(put, range(len(sizes)))]
    added = {each: number for number, each in enumerate(ids) if each}
    assert len(added) == Mails.jobs_max
    taken = {}
    while jobs := producer.host.call("take", {"count": 30})[1]:
        taken |= {job["id"]: job["data"][0] for job in jobs}
    assert taken == added
