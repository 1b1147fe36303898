"""Programs run on through everything that is no failure, and never twice after one.

Three hosts run a program each, one of them with a floating address. The programs' beats are the
judge: a new epoch is a needless stop, and lines of two epochs at one time are two instances.
"""

import contextlib
import os
import subprocess
import sys
import time

import pytest

from hostkit import faults
from hostkit.cluster import status_of
from hostkit.host import Service
from hostkit.waiting import TIMEOUT_S, until
from testkit.rolling import restart_one_by_one
from testkit.takeover import ADDRESS, run_beats, settle, settled_hosts

STALL_S = 1.0


def run_programs(cluster):
    web = run_beats(cluster, "web", f"--address {ADDRESS}/24 --prefer n1")
    return [web, *(run_beats(cluster, f"app-{host}", f"--prefer {host}") for host in cluster[1:])]


@contextlib.contextmanager
def no_stop(cluster, programs, setting="fast"):
    """The instances that run before the block must still run after it."""
    settle(cluster, setting)
    before = [beats.runs()[-1].epoch for beats in programs]
    yield
    settle(cluster, setting)
    now = time.monotonic()
    until(lambda: all(x.runs()[-1].last > now for x in programs), "not all programs run")
    logged = [line for host in cluster for line in host.log().splitlines() if "lease." in line]
    assert [beats.runs()[-1].epoch for beats in programs] == before, "\n".join(logged)
    assert not [line for beats in programs for line in beats.overlaps()]


@contextlib.contextmanager
def busy_loops(count):
    """Each has a session of its own, because Linux may share the CPU among sessions."""
    with contextlib.ExitStack() as stack:
        for _ in range(count):
            argv = [sys.executable, "-ISc", "while True: pass"]
            stack.callback(stack.enter_context(subprocess.Popen(argv, start_new_session=True)).kill)
        yield


@pytest.mark.soak
def test_daemons_restart_on_a_very_busy_machine_without_a_stop(lab):
    cluster = settled_hosts(lab, "default")
    with no_stop(cluster, run_programs(cluster), "default"), busy_loops(20):
        for number in range(10):
            host = cluster[number % 3]
            host.stop(Service.DAEMON)
            host.start(Service.DAEMON)
            settle(cluster, "default")


@pytest.fixture(scope="module")
def cluster(shared_lab):
    return settled_hosts(shared_lab, "fast")


@pytest.fixture(scope="module")
def programs(cluster):
    return run_programs(cluster)


def test_elections_stop_no_program(shared_lab, cluster, programs):
    term = status_of(cluster.leader()).term
    with no_stop(cluster, programs):
        for _ in range(shared_lab.size(2, 10)):
            settle(cluster, "fast")
            with faults.dropped("meta l4proto tcp")(cluster.leader()):
                time.sleep(2.0)  # the others wait for their election timeout, which is shorter
    assert status_of(cluster.leader()).term > term


def test_restarts_of_the_daemons_stop_no_program(cluster, programs):
    with no_stop(cluster, programs):
        restart_one_by_one(cluster[0].node.cluster)
    with no_stop(cluster, programs), faults.stopped(Service.DAEMON)(*cluster):
        pass


def test_a_short_stall_of_a_daemon_worker_or_host_stops_no_program(shared_lab, cluster, programs):
    stalls = faults.hung(Service.DAEMON), faults.hung(Service.WORKER), lambda host: host.frozen()
    for number in range(shared_lab.size(3, 10)):
        with no_stop(cluster, programs):
            with stalls[(number + number // 3) % 3](cluster[number % 3]):
                time.sleep(STALL_S)
            time.sleep(STALL_S)  # a needless stop would show in this time


def test_lost_packets_stop_no_program(shared_lab, cluster, programs):
    with no_stop(cluster, programs), faults.packet_loss(5)(*cluster):
        time.sleep(shared_lab.size(20, 300))


def test_busy_processors_stop_no_program(shared_lab, cluster, programs):
    with no_stop(cluster, programs), busy_loops(os.cpu_count()):
        time.sleep(shared_lab.size(20, 1800))


def await_address_elsewhere(cluster, old):
    """Wait until another host has had the address for a second. Never may both have it."""
    deadline, taken = time.monotonic() + TIMEOUT_S, None
    while not taken or time.monotonic() < taken + 1.0:
        if not taken and any(host.has_address(ADDRESS) for host in cluster.without(old)):
            taken = time.monotonic()
        assert not (taken and old.has_address(ADDRESS)), "two hosts have the address"
        assert time.monotonic() < deadline, "no other host takes the address"
        time.sleep(0.005)  # `until` would miss a short overlap


@pytest.mark.parametrize("hangs", [False, True], ids=["awake", "hung"])
def test_a_host_that_is_cut_off_lets_go_before_another_begins(shared_lab, cluster, programs, hangs):
    """If its worker hangs, too, only the kernel can act."""
    web = programs[0]
    for _ in range(shared_lab.size(1, 5)):
        settle(cluster, "fast")
        (host,) = until(lambda: [x for x in cluster if x.has_address(ADDRESS)], "no address")
        starts = len(web.runs())
        hung = faults.hung(Service.WORKER)(host) if hangs else contextlib.nullcontext()
        with faults.PARTITION(host), hung:
            await_address_elsewhere(cluster, host)
            until(lambda starts=starts: len(web.runs()) > starts, "web runs nowhere")
        host.start(Service.WORKER)  # the kernel has killed a hung one
    settle(cluster, "fast")
    assert not [line for beats in programs for line in beats.overlaps()]
