"""The benchmarks beside peers refuse wrong results, and compute their ratios by round."""

from __future__ import annotations

import importlib
import os
import sys
import time
from pathlib import Path
from types import SimpleNamespace

import psutil
import pytest

from muster_protocol.errors import LocalError

BENCHMARKS = Path(__file__).parents[3] / "benchmarks"


def load(name):
    """A module of the benchmarks. They are no package, and only these tests may see them."""
    sys.path.insert(0, str(BENCHMARKS))
    try:
        return importlib.import_module(f"support.{name}")
    finally:
        sys.path.remove(str(BENCHMARKS))


callers, ledger, serving = map(load, ["drivers.callers", "drivers.ledger", "drivers.serving"])
isolation = load("comparison.isolation")
packages = load("comparison.packages")
report = load("comparison.report")
servers = load("comparison.servers")


@pytest.mark.parametrize("adds", [0, 1, 2])
def test_a_turn_counts_only_if_each_call_had_one_effect(adds):
    effects = []
    calls = callers.one_caller(lambda: effects.append(adds), callers.Tally(lambda: sum(effects)))
    if adds == 1:
        assert all(serving.measure(calls, 0.001, []).rate > 0 for _ in range(2))
    else:
        with pytest.raises(serving.WrongResult, match="calls were answered, but the total is"):
            serving.measure(calls, 0.001, [])


@pytest.mark.parametrize(
    ("ran", "says"), [([0, 2], "1 of 3 jobs have not run"), ([0, 1, 1], "job 1 has run twice")]
)
def test_the_ledger_wants_each_job_once(tmp_path, ran, says):
    book = ledger.Ledger(tmp_path / "pipe")
    book.path.write_bytes(b"".join(map(ledger.RECORD.pack, ran)))
    with pytest.raises(serving.WrongResult, match=says):
        book.wait_for(range(3), silence_s=0)


def test_the_ledger_takes_any_order_but_no_late_repetition(tmp_path):
    book = ledger.Ledger(tmp_path / "pipe")
    book.path.write_bytes(b"".join(map(ledger.RECORD.pack, [2, 0, 1])))
    book.wait_for(range(3), silence_s=0)
    book.verify_silence()
    book.path.write_bytes(ledger.RECORD.pack(2))
    with pytest.raises(serving.WrongResult, match="job 2 has run twice"):
        book.verify_silence()


def test_a_turn_of_jobs_lasts_its_time_even_if_a_batch_ends_early():
    batches = []
    workload = load("drivers.producers").Batches(SimpleNamespace(run_one=list), batches.append)
    batches.clear()
    began = time.perf_counter()
    assert workload.run(0.01).count == sum(batches)
    assert time.perf_counter() - began >= 0.01


def test_a_headline_divides_the_turns_of_the_same_round():
    def turns(*latencies):
        return [serving.Turn(1.0, each, {}) for each in latencies]

    results = {"call": {"muster": turns(2, 9, 40)}, "put": {"muster": turns(2, 1, 10)}}
    headlines = [
        report.Headline("call ÷ put", "call", "muster", "latency_ms", other_cell="put"),
        report.Headline("a peer that has not run", "call", "ray"),
    ]
    rows = report.headline_table(headlines, results).splitlines()[2:]
    assert rows == ["| call ÷ put | 4.00 (1.00 to 9.00) |"]


def test_only_a_loopback_may_be_up(monkeypatch):
    interfaces = {"lo": SimpleNamespace(isup=True), "eth0": SimpleNamespace(isup=False)}
    monkeypatch.setattr(psutil, "net_if_stats", lambda: interfaces)
    isolation.require_only_loopback()
    interfaces["eth0"].isup = True
    with pytest.raises(LocalError, match="eth0 is up"):
        isolation.require_only_loopback()


def test_a_missing_program_or_root_is_named(monkeypatch, tmp_path):
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    with pytest.raises(LocalError, match="apt-get install redis-server"):
        servers.find("redis-server")
    with pytest.raises(LocalError, match="needs root"):
        isolation.require_namespaces()


def test_a_peer_of_another_version_is_installed_again(monkeypatch, tmp_path):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    for name, version in (("ray", "1.0"), ("redis", packages.PINNED["redis"])):
        info = packages.site_packages() / f"{name}-{version}.dist-info"
        assert info.is_relative_to(tmp_path)
        info.mkdir(parents=True)
        (info / "METADATA").write_text(f"Name: {name}\nVersion: {version}\n")
    wanted = [f"{name}=={packages.PINNED[name]}" for name in ("dbos", "ray")]
    assert packages.missing(["redis", "ray", "dbos"]) == wanted
