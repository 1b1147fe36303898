"""A volume beyond the limits is copied while its program runs, and that copy is no replica."""

from __future__ import annotations

import os
from pathlib import Path
from random import Random

import pytest

from muster.volumes import channel, engines, receive, send, snapshot
from muster.volumes.messages import Begin, Report, TakeSnapshot
from muster_protocol.errors import LocalError
from muster_protocol.programs.exchange import FinalStep
from testkit.volumes import Connection, Program, differences, never_frozen, prepare, tree

pytestmark = pytest.mark.slow


@pytest.fixture
def here(tmp_path):
    prepare([tmp_path / "1/db"])
    (tmp_path / "1/db/table").write_text("old")
    with never_frozen():
        yield tmp_path / "1/db"


@pytest.fixture
def there(tmp_path) -> Path:
    return tmp_path / "2/db"


def precopy(connection: Connection, monkeypatch, limit: str = "FILES_MAX") -> Report:
    monkeypatch.setattr(snapshot, limit, 0)  # a small volume exceeds this limit
    return connection._take(TakeSnapshot(900, os.getpid(), precopy=True))


@pytest.mark.parametrize("limit", ["FILES_MAX", "PAUSE_MAX_S"])
def test_a_precopy_is_no_replica(here, there, monkeypatch, limit):
    with Connection([here], [there]) as connection:
        report = precopy(connection, monkeypatch, limit)
    assert report.is_precopied
    assert "--data-engine btrfs --data-size SIZE" in report.why_not
    assert (there / "table").read_text() == "old"
    assert not engines.look(there, Begin()).exists


def test_a_failover_after_a_precopy_finds_the_older_replica(here, there, monkeypatch):
    with Connection([here], [there]) as connection:
        mark = connection.snapshot().mark
        before = tree(here)
        (here / "table").rename(here / "renamed")
        report = precopy(connection, monkeypatch)
    assert (report.is_precopied, report.mark) == (True, mark)
    prepare([there], term=2, base=mark)
    assert not differences(before, tree(there))


def test_a_refusal_arrives_before_the_program_stops(here, there, monkeypatch):
    def refuse(*_):
        raise LocalError("the disk is full")

    monkeypatch.setattr(receive, "write", refuse)  # a real full disk needs root
    monkeypatch.setattr(send, "REFUSAL_TIMEOUT_S", 30.0)  # for a slow machine
    with Connection([here], [there]) as connection:
        report = precopy(connection, monkeypatch)
    assert report.why_not == "the disk is full"
    assert (report.is_over_limit, report.is_precopied) == (False, False)


def test_the_final_snapshot_sends_only_the_rest_and_reports_its_steps(here, there, monkeypatch):
    paths = []
    steps = []

    encode = channel.encode

    def spy(message):
        if isinstance(message, channel.Data):
            paths.append(message.path)
        return encode(message)

    # The two spies see the heartbeats and the blocks, which `Connection` does not keep.
    monkeypatch.setattr(send.Sender, "_heartbeat", lambda it: steps.append(it._latest.final_step))
    with Connection([here], [there]) as connection:
        precopy(connection, monkeypatch)
        (here / "rest").write_text("new")
        monkeypatch.setattr(channel, "encode", spy)
        report = connection.finish()
    assert paths == [b"rest"]
    assert list(dict.fromkeys(steps)) == [None, FinalStep.SEND, FinalStep.VERIFY]
    assert (report.final_step, report.missing_bytes) == (None, 0)


@pytest.mark.parametrize("seed", range(10))
def test_random_changes_around_a_precopy_arrive_without_a_repair(here, there, monkeypatch, seed):
    program = Program(Random(seed), maps=False)
    program.tops = [here]
    program.change(30)
    with Connection([here], [there]) as connection:
        if seed % 2:
            connection.snapshot()
        program.change(20)
        assert precopy(connection, monkeypatch).is_precopied
        program.change(20)
        report = connection.finish()
    assert (report.why_not, report.repairs) == ("", 0)
    assert not differences(tree(here), tree(there))
