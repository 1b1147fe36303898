"""Run jobs while hosts and consumers are killed and paused, and check them against a ledger.

Each host has three consumers. Some jobs raise an error at their first try, and some hold the GIL
for longer than the lease. Each fault also has a burst of jobs without any work, one of which kills
its consumer at each try.
"""

import collections
import contextlib
import functools
import os
import signal
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from acceptance.jobs_consumer import BURST, LEASE_S, SHORT, is_poison
from hostkit import control_groups, faults
from hostkit.host import Service
from hostkit.waiting import until
from muster.client.errors import NotQuorate, TimedOut
from muster_protocol.errors import OutcomeUnknown

QUEUE = f"""
import muster

class Jobs(muster.Queue):
    lease_s = {LEASE_S}
    tries = 6
    backoff = muster.Backoff(first_s=0.5, max_s=2.0)
"""
CONSUMER = "acceptance.jobs_consumer"
"""The module, and so the name of its control group on each host."""
PER_HOST = 3
PAUSE_S = (LEASE_S + 1.0, LEASE_S + 10.0)
"""The shortest pause ends a lease, and the longest one also moves the queue."""

FAULTS = (
    faults.POWER_CUT,
    lambda host: host.frozen(),
    faults.hung(Service.DAEMON),
    lambda host: contextlib.nullcontext(control_groups.kill(host.control_group / CONSUMER)),
    lambda host: control_groups.frozen(host.control_group / CONSUMER),
)


def start_consumers(lab, consumers, ledger):
    """Start those that the hosts lack."""
    for host, processes in consumers.items():
        assert {each.poll() for each in processes} <= {None, -signal.SIGKILL}, "one has crashed"
        variables = {"MUSTER_SOCKET": host.socket, "PYTHONPATH": str(Path(__file__).parents[1])}
        argv = [*host.node.prefix, sys.executable, "-P", "-m", CONSUMER, ledger]
        while sum(each.returncode is None for each in processes) < PER_HOST:
            processes.append(lab.enter_context(subprocess.Popen(argv, env=os.environ | variables)))
            lab.callback(processes[-1].kill)


def put(client, number):
    """As the manual says, put a job again with its id if the outcome is unclear."""

    def is_put():
        with contextlib.suppress(NotQuorate, TimedOut, OutcomeUnknown):
            return client.queue("jobs").put(number, id=f"job-{number}")

    until(is_put, f"job {number} cannot be put")


def violations(ledger, jobs, failed):
    tries = collections.Counter()
    ended = collections.defaultdict(set)
    was_batched = False
    for what, *numbers in map(str.split, ledger.splitlines()):
        job, attempt = map(int, numbers)
        if what in ("began", "done") and job in ended["done"]:
            yield f"job {job}: try {attempt} {what} after the job was done"
        if what == "began":
            was_batched |= job >= SHORT and attempt > 1 and job not in tries
            if attempt <= tries[job]:
                yield f"job {job}: try {attempt} began after try {tries[job]}"
            tries[job] = attempt
        ended[what].add(job)
    poison = set(filter(is_poison, jobs))
    yield from (f"job {job} is lost" for job in sorted(set(jobs) - ended["finished"] - poison))
    yield from (f"job {job} has failed" for job in sorted(failed - poison))
    yield from (f"job {job} kills, but has not failed" for job in sorted(poison - failed))
    if not was_batched:
        yield "no consumer has died with a batch"


def test_no_job_is_lost_or_repeated_without_a_higher_try(lab):
    jobs, count = lab.size((1_500, 2), (10_000, 3 * len(FAULTS)))
    bursts = range(SHORT, SHORT + count * BURST)
    cluster = lab.namespaces()
    (lab.shared / "jobs.py").write_text(QUEUE)
    cluster.run(f"muster run {lab.shared}/jobs.py")
    (ledger := lab.shared / "ledger").touch()
    consumers = {host: [] for host in cluster}

    for number in range(count):
        start_consumers(lab, consumers, ledger)
        home = cluster.named(cluster.run("muster where jobs").split()[0])
        victim = lab.random.choice(cluster.without(home)) if number % 2 else home
        other = lab.random.choice(cluster.without(victim))
        with other.client() as client, ThreadPoolExecutor(4) as pool:
            putting = pool.map(functools.partial(put, client), range(number, jobs, count))
            enough = ledger.stat().st_size + lab.random.randint(1_000, 3_000)
            until(lambda enough=enough: ledger.stat().st_size > enough, "no consumer works")
            client.queue("jobs").put_all(bursts[number * BURST :][:BURST])
            with FAULTS[number % len(FAULTS)](victim):
                time.sleep(lab.random.uniform(*PAUSE_S))  # the length of the fault
            list(putting)
        cluster.await_healthy()
        victim.start(Service.WORKER)  # it ends if it was paused beyond its lease

    def is_empty():
        start_consumers(lab, consumers, ledger)
        counts = queue.view(limit=0).counts
        return not (counts["waiting"] or counts["planned"] or counts["running"])

    with cluster[0].client() as client:
        queue = client.queue("jobs")
        until(is_empty, "the queue does not become empty")
        failed = {row.data for row in queue.view("failed", limit=1_000).jobs}
    assert not list(violations(ledger.read_text(), [*range(jobs), *bursts], failed))
