"""`--record` saves samples and failures, and refuses bad conditions."""

from __future__ import annotations

from argparse import Namespace

import psutil
import pytest

from testkit.recording import read, recording


@pytest.fixture
def arguments(tmp_path, monkeypatch):
    monkeypatch.setattr(psutil, "cpu_percent", lambda *_, **__: [1.0, 2.0])
    return Namespace(record=tmp_path / "results.json", runs=2)


def test_a_record_replaces_only_that_of_the_same_benchmark(arguments):
    for name, rate in (("etcd", 1), ("calls", 2), ("etcd", 3)):
        with recording(name, arguments, round_s=3) as record:
            record.add("one", rate=rate)
            record.add("one", rate=9)
    saved = read(arguments.record)
    assert [each.samples["one"]["muster"]["rate"] for each in saved.values()] == [[3, 9], [2, 9]]
    assert (saved["etcd"].options, saved["etcd"].busy_cores) == ({"runs": 2}, 0.03)


def test_a_failure_is_saved_and_raised(arguments):
    with pytest.raises(TimeoutError), recording("etcd", arguments):
        raise TimeoutError("no leader")
    assert read(arguments.record)["etcd"].failures == ["TimeoutError: no leader"]


def test_an_interrupted_run_is_not_saved(arguments):
    with pytest.raises(KeyboardInterrupt), recording("etcd", arguments):
        raise KeyboardInterrupt
    assert not arguments.record.exists()


@pytest.mark.parametrize(("round_s", "percent", "why"), [(2.9, 0, "3 s"), (3, 15, "quiet")])
def test_only_recording_needs_long_rounds_and_quiet(arguments, monkeypatch, round_s, percent, why):
    monkeypatch.setattr(psutil, "cpu_percent", lambda *_, **__: [percent, percent])
    with pytest.raises(SystemExit, match=why), recording("etcd", arguments, round_s=round_s):
        pass
    with recording("etcd", Namespace(record=None), round_s=round_s):
        pass
    assert not arguments.record.exists()
