"""A job with `--once --everywhere` runs once on each host, and its command reports every run."""

from __future__ import annotations

import signal

import pytest

from muster_protocol.programs import exchange
from muster_protocol.programs.reasons import Plain
from muster_protocol.programs.records import DRAINS, Drain, record_bytes
from muster_protocol.store.commands import Put
from testkit.program_site import Site

RUN = "run", "--name", "job", "--replace", "--once", "--everywhere", "--", "exit"


@pytest.fixture
def site(daemon, monkeypatch):
    return Site(daemon, monkeypatch)


def starts(site):
    """How often each host has started a program."""
    return [len(site.cluster.lines.get(host.node, ())) for host in site.cluster.hosts]


@pytest.mark.parametrize("returns", [False, True])
def test_a_run_whose_host_dies_has_failed_and_is_not_repeated(site, returns):
    host = site.cluster.hosts[2]
    site.heap.at(3.0, site.cluster.end_worker, host)
    if returns:
        site.heap.at(18.0, site.cluster.start_worker, host)
    outcome, _ = site.muster(*RUN, "0", "20")
    assert (outcome.code, starts(site)) == (1, [1, 1, 1])
    assert "job on h2: its host was dead" in outcome.stderr


def test_a_run_that_a_drain_ends_gives_the_exit_code(site):
    drain = Put(DRAINS + site.cluster.hosts[2].node, record_bytes(Drain()))
    site.heap.at(3.0, site.cluster.change, drain)
    assert site.muster(*RUN, "0", "10")[0].code == 128 + signal.SIGTERM


def test_a_finished_run_is_not_repeated_after_a_reboot_or_a_drain(site):
    assert site.muster(*RUN, "0", "1")[0].code == 0
    site.muster("drain", "h1")
    site.boot(2, worker_after_s=1.0)
    site.muster("undrain", "h1")
    site.programs.run(10.0)
    assert starts(site) == [1, 1, 1]


def test_the_next_run_does_not_report_an_earlier_one_of_an_absent_host(site):
    assert site.muster(*RUN, "3", "1")[0].code == 3
    site.muster("drain", "h2")
    outcome, took_s = site.muster(*RUN, "0", "1")
    assert (outcome.code, took_s < 5.0, starts(site)) == (0, True, [2, 2, 1])


@pytest.mark.slow
@pytest.mark.parametrize("is_drained", [False, True])
def test_a_run_that_awaits_its_retry_is_no_success(site, is_drained):
    host = site.cluster.hosts[2]
    if is_drained:
        site.heap.at(3.0, site.cluster.change, Put(DRAINS + host.node, record_bytes(Drain())))
    else:
        site.heap.at(3.0, site.cluster.end_worker, host)
    outcome, took_s = site.muster("run", "--retry", *RUN[1:], "0", "20")
    assert (outcome.code, took_s < 40.0) == (1, True)
    assert "job waits: its run on h2 was interrupted" in outcome.stderr
    if is_drained:
        site.muster("undrain", "h2")
    else:
        site.cluster.start_worker(host)
    site.programs.run(30.0)
    assert starts(site) == [1, 1, 2]
    assert site.muster("ps")[0].out.count("done") == 3


@pytest.mark.slow
def test_a_run_that_is_retried_in_time_is_a_success(site):
    host = site.cluster.hosts[2]
    site.heap.at(3.0, site.cluster.end_worker, host)
    site.heap.at(18.0, site.cluster.start_worker, host)
    outcome, _ = site.muster("run", "--retry", *RUN[1:], "0", "20")
    assert (outcome.code, starts(site)) == (0, [1, 1, 2])


@pytest.mark.parametrize("limit", [(), ("--time-limit", "2s")])
def test_a_run_that_is_cut_short_has_failed_even_if_it_exits_with_0(site, monkeypatch, limit):
    """Many programs end like that after SIGTERM."""
    end = site.cluster._exit
    monkeypatch.setattr(site.cluster, "_exit", lambda *run: end(*run[:-1], 0))
    if not limit:
        drain = Put(DRAINS + site.cluster.hosts[2].node, record_bytes(Drain()))
        site.heap.at(3.0, site.cluster.change, drain)
    outcome, _ = site.muster("run", *limit, *RUN[1:], "0", "10")
    assert outcome.code == 1
    assert ("job on h0: " if limit else "job on h2: its run was interrupted") in outcome.stderr
    assert site.muster("ps")[0].out.count("failed") == (3 if limit else 1)


def test_a_run_that_has_ended_by_itself_keeps_its_exit_code(site, monkeypatch):
    """It may leave a process behind, such as gpg-agent."""
    why = Plain("its background processes were killed")
    exited = exchange.Exited
    monkeypatch.setattr(exchange, "Exited", lambda epoch, code, *_: exited(epoch, code, why))
    outcome, _ = site.muster(*RUN, "0", "1")
    assert (outcome.code, why in outcome.stderr) == (0, True), outcome.stderr
