"""What other commands do with the record of an interrupted round."""

import time
from argparse import Namespace
from pathlib import Path
from unittest.mock import MagicMock

import msgspec
import pytest

from muster.hosts.commands import hosts_file, rounds, serving
from muster.hosts.commands.facts import Facts
from muster.hosts.commands.plan import Stage, Step
from muster.hosts.commands.setting_up import Setup

ARGS = Namespace(wait=1, package=None)
FILE = hosts_file.parse(Path("hosts.toml"), '[hosts.a]\nssh = "a"')


@pytest.fixture
def fleet(monkeypatch):
    """The round has stopped `wiki`."""
    record = rounds.Record(
        began=time.time(), baseline={"standbys": 2}, pinned={"a": ["wiki"]}, boots={}
    )
    fleet = MagicMock(facts={"a": Facts(hostname="a", round=msgspec.json.encode(record).decode())})
    wiki = Namespace(name="wiki", program=Namespace(is_wanted=False))
    fleet.context.client.programs.list.return_value.programs = [wiki]
    monkeypatch.setattr(rounds, "call_with_retry", lambda _, call, *args, **__: call(*args))
    return fleet


def test_an_abandoned_round_leaves_no_program_stopped(fleet):
    rounds.Round(ARGS, fleet, FILE).abandon()
    fleet.context.client.programs.start.assert_called_once_with("wiki")


def test_a_repeated_setup_restarts_no_host_until_all_serves_as_before(fleet, monkeypatch):
    events = []
    plan = Namespace(sponsors=["a"], steps=lambda: [Step("a", Stage.RESTART, "")])
    monkeypatch.setattr(Setup, "plan", plan)
    monkeypatch.setattr(serving, "until_reached", lambda _, targets, **__: events.append(targets))
    monkeypatch.setattr(rounds, "restart", lambda *_: events.append("restart"))
    Setup(ARGS, fleet, FILE).carry_out()
    assert events == [{"standbys": 2}, "restart"]


@pytest.fixture
def rolling(fleet, monkeypatch):
    """A new round, which waits for nothing."""
    monkeypatch.setattr(serving, "until_reached", lambda *_, **__: None)
    monkeypatch.setattr(rounds.Round, "in_order", lambda _, names: names)
    fleet.facts = {}
    return rounds.Round(ARGS, fleet, FILE)


def test_a_round_starts_only_the_programs_that_the_last_turn_has_stopped(
    fleet, rolling, monkeypatch
):
    """A user stops `wiki` again after its host's turn, and `mail` before that of its host."""
    pinned = {"a": ["wiki"], "b": ["mail"]}
    monkeypatch.setattr(rounds, "_pinned", lambda _: pinned)
    monkeypatch.setattr(serving, "until_jobs_end", lambda *_, **__: None)
    programs = fleet.context.client.programs
    programs.list.return_value.programs += [
        Namespace(name="mail", program=Namespace(is_wanted=False))
    ]
    record = rounds.Record(began=0.0, baseline={}, pinned=dict(pinned), boots={})
    rolling.run(record, ["a", "b"], lambda _: pinned.clear())
    programs.start.assert_called_once_with("wiki")
    assert not rolling.record.pinned


@pytest.mark.parametrize(
    ("baseline", "pinned"),
    [({"the worker of a": 0}, {}), ({"the worker of a": 1}, {"a": ["wiki"]})],
    ids=["the operator has drained the host", "the job may need a pinned program"],
)
def test_a_turn_begins_after_the_running_jobs(fleet, rolling, monkeypatch, baseline, pinned):
    """The next run of `backup` follows at once, and is left to the drain."""
    epochs = [1, 1, 1, 2]
    job = Namespace(is_wanted=True, task=Namespace(once=True))

    def listed():
        run = Namespace(node="a", epoch=epochs.pop(0) if epochs else 2)
        return Namespace(programs=[Namespace(name="backup", program=job, copies=[run])])

    fleet.context.client.programs.list = listed
    monkeypatch.setattr(serving, "call_with_retry", rounds.call_with_retry)
    monkeypatch.setattr(serving, "time", Namespace(monotonic=lambda: 0, sleep=lambda _: None))
    monkeypatch.setattr(rounds, "_pinned", lambda _: pinned)
    record = rounds.Record(began=0.0, baseline=baseline, pinned={}, boots={})
    at_turn = []
    rolling.run(record, ["a"], lambda _: at_turn.append(list(epochs)))
    assert at_turn == [[]]


@pytest.mark.parametrize(("updates", "turns"), [("", []), ("Inst openssl", ["a"])])
def test_a_host_that_an_interrupted_round_has_rebooted_still_gets_its_updates(
    monkeypatch, updates, turns
):
    rolling, fleet = MagicMock(), MagicMock()
    rolling.connect.return_value = []
    rolling.record.boots = {"a": "first"}
    fleet.named.return_value = {"a": Facts(hostname="a", boot="second")}
    fleet.shells["a"].run.return_value = updates
    monkeypatch.setattr(rounds, "Round", lambda *_: rolling)
    monkeypatch.setattr(hosts_file, "read", lambda _: FILE)
    rounds.reboot(Namespace(file="", names=[], apt_upgrade=True, if_needed=False), fleet)
    assert rolling.run.call_args.args[1] == turns


@pytest.mark.parametrize("is_witness", [False, True], ids=["drained", "witness"])
def test_a_setup_does_not_wait_for_a_host_that_should_take_no_programs(monkeypatch, is_witness):
    """It has started the services of `a` again."""
    fleet = MagicMock()
    fleet.named.return_value = {"a": Facts(hostname="a", settings={"cluster.witness": is_witness})}
    fleet.context.requests.members().members = [Namespace(name="a", state="alive")]
    client = fleet.context.client
    client.programs.list().hosts = [] if is_witness else [Namespace(name="a", is_drained=True)]
    client.admin.raft().voters_wanted = client.status().voters_reachable = 1
    monkeypatch.setattr(serving, "data_of", lambda *_: [])
    monkeypatch.setattr(serving, "POLL_INTERVAL_S", 0)
    Setup(Namespace(wait=0, package=None), fleet, FILE).until_working(["a"], counts_drained=True)
    fleet.context.terminal.note.assert_not_called()
