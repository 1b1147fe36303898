"""`muster data`, and what `muster run` says about the data of a program."""

from __future__ import annotations

import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import asdict, replace

from muster.scheduler.commands.declaring import from_table
from muster_protocol.control.bases import DoneResult
from muster_protocol.control.connection import Code
from muster_protocol.control.methods import InfoResult
from muster_protocol.control.programs import (
    DataResult,
    DataRow,
    ExplainResult,
    HostDataRow,
    InstanceRow,
    ProgramRow,
    ProgramsResult,
    PutResult,
)
from muster_protocol.programs.records import LIVE, DataRules, Program, Task, VolumeVersion
from testkit.commandline import Outcome, muster
from testkit.fake_daemon import FakeDaemon, a_member, refusal

Muster = Callable[..., Outcome]
MB = 2**20
GB = 2**30


@pytest.fixture
def at(daemon: FakeDaemon, monkeypatch: pytest.MonkeyPatch) -> Muster:
    monkeypatch.setattr("muster.scheduler.commands.waiting.time.sleep", lambda seconds: None)
    return lambda *argv, **more: muster(*argv, environ={"MUSTER_SOCKET": str(daemon.path)}, **more)


def host(
    node: str, *mark: int, ago_s: float = 12.0, size: int = 12 * MB, **more: Any
) -> HostDataRow:
    wall = time.time() - ago_s
    return HostDataRow(node=node, mark=VolumeVersion(*mark), wall=wall, size_bytes=size, **more)


def wiki(*hosts: HostDataRow, node: str = "n1", pause_s: float = 0.02, **rules: Any) -> DataResult:
    row = DataRow(
        name="wiki",
        directory="/srv/wiki",
        node=node,
        pause_s=pause_s,
        rules=DataRules(**rules),
        hosts=list(hosts),
    )
    return DataResult(programs=[row])


def answer_run(daemon: FakeDaemon, instance: InstanceRow, *, is_held: bool = False) -> None:
    """A daemon that has a program `wiki` with this instance."""
    program = Program(task=Task(command=("wiki",), data="/srv/wiki"), data=DataRules())
    row = ProgramRow(name="wiki", state=instance.state, copies=[instance], program=program)
    daemon.answers("programs.list", ProgramsResult(is_held=is_held, programs=[row], hosts=[]))
    daemon.answers("programs.explain", ExplainResult(program=row, choices=[]))
    daemon.answers("programs.put", PutResult(name="wiki", outcome="created"))


UP = InstanceRow(copy="0", state="running", node="n1", age_s=9.0, version=1)
RUN = ("run", "--name", "wiki", "--data", "/srv/wiki", "--", "wiki")


# --- muster data ----------------------------------------------------------------------------------


def test_data_shows_where_the_replicas_are(at: Muster, daemon: FakeDaemon) -> None:
    here = host("n1", 7, LIVE)
    replica = host("n2", 7, 900, aside=["/srv/.wiki.muster/aside-1"])
    daemon.answers("programs.data", wiki(here, replica))
    _, row, kept = at("data").out.splitlines()
    assert " ".join(row.split()) == "wiki /srv/wiki n1 12 MiB n2 (12 s ago) 0.02 s not yet"
    assert kept == "kept aside on n2: /srv/.wiki.muster/aside-1"


def test_a_program_is_not_protected_until_its_first_replica_is_complete(
    at: Muster, daemon: FakeDaemon
) -> None:
    partial = host("n2", size=0, missing_bytes=38 * GB)
    daemon.answers("programs.data", wiki(host("n1", 7, LIVE, size=50 * GB), partial))
    assert "not protected: 12 GiB of 50 GiB" in at("data").out
    partial = replace(partial, trouble="it has 51,000 files")
    daemon.answers("programs.data", wiki(host("n1", 7, LIVE, size=50 * GB), partial))
    assert "GiB of 50 GiB" not in at("data").out
    daemon.answers("programs.data", wiki(host("n1", 7, LIVE), host("n2", trouble="no space left")))
    row, note = at("data").out.splitlines()[1:]
    assert "not protected" in row
    assert note == "wiki: no space left (for n2)"


def test_data_shows_a_trial_and_who_keeps_its_snapshot(at: Muster, daemon: FakeDaemon) -> None:
    result = wiki(host("n1", 8, LIVE), host("n2", 7, LIVE))
    row = replace(result.programs[0], kept_on=["n2"])
    daemon.answers("programs.data", replace(result, programs=[row]))
    how, n1, n2 = at("data", "wiki").out.splitlines()
    assert ("on trial" in how, "rollback" in n1, "kept for the rollback" in n2) == (
        True,
        False,
        True,
    )
    assert "on trial: the rollback's snapshot is on n2" in at("data").out


def test_data_says_each_reason_once_and_whole(at: Muster, daemon: FakeDaemon) -> None:
    why = "it has 60,013 files" + ", and so on" * 20
    result = wiki(host("n1", 7, LIVE), host("n2", trouble=why), host("n3", trouble=why))
    row = replace(result.programs[0], why_not=f"n2, n3: {why}", warnings=["a link leads outside"])
    daemon.answers("programs.data", replace(result, programs=[row]))
    for out in (at("data").out, at("data", "wiki").out):
        assert (out.count("60,013"), out.count(why), out.count("a link leads")) == (1, 1, 1)


def test_data_shows_the_oldest_verification(at: Muster, daemon: FakeDaemon) -> None:
    replicas = (host(f"n{n}", 7, 9, verified=time.time() - 600 * n) for n in (2, 3))
    daemon.answers("programs.data", wiki(host("n1", 7, LIVE), *replicas))
    assert at("data").out.rstrip().endswith("30 min ago")


def test_move_names_why_the_final_snapshot_failed(
    at: Muster, daemon: FakeDaemon, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("muster.scheduler.commands.waiting.STALL_TIMEOUT_S", 0.0)
    answer_run(daemon, UP)
    daemon.answers("info", InfoResult(member=a_member(2, name="n2")))
    daemon.answers("programs.move", DoneResult(message="wiki moves to n2"))
    (row,) = wiki(host("n1", 7, LIVE)).programs
    row = replace(row, home="n1", failure="n2: verification failed: /srv/wiki/db still differs")
    daemon.answers("programs.data", DataResult(programs=[row]))
    outcome = at("move", "wiki", "--to", "n2")
    assert outcome.code == 1
    assert f"wiki stays on n1: its final snapshot failed on {row.failure}" in outcome.stderr
    elsewhere = replace(row, failure="n3: it cannot write a; n2: b", failed_on=["n3"])
    daemon.answers("programs.data", DataResult(programs=[elsewhere]))
    assert "final snapshot" not in at("move", "wiki", "--to", "n2").stderr


@pytest.mark.parametrize(
    ("warning", "outside", "asks"),
    [("reworded", "reworded", True), ("the link a", "", False), ("the link a", None, True)],
)
def test_move_asks_about_a_link_that_leads_outside(at, daemon, monkeypatch, warning, outside, asks):
    monkeypatch.setattr("muster.scheduler.commands.waiting.STALL_TIMEOUT_S", 0.0)
    monkeypatch.setattr("muster.control.cli.context.Context.may_prompt", True)
    answer_run(daemon, UP)
    daemon.answers("programs.move", DoneResult(message="wiki moves to n2"))
    (row,) = wiki(host("n1", 7, LIVE)).programs
    row = replace(row, warnings=[warning], outside=outside)
    daemon.answers("programs.data", DataResult(programs=[row]))
    assert ("without these files?" in at("move", "wiki").stderr) is asks
    assert len(daemon.params("programs.move")) == (0 if asks else 1), "an empty reply means no"


def test_data_shows_why_a_program_waits(at: Muster, daemon: FakeDaemon) -> None:
    result = wiki(host("n1"), host("n2"), node="")
    (row,) = result.programs
    why = "its volume exists on n1, n2: muster data use NAME HOST"
    daemon.answers("programs.data", replace(result, programs=[replace(row, why_not=why)]))
    assert why in at("data").out


def test_data_shows_one_program_by_its_name(at: Muster, daemon: FakeDaemon) -> None:
    daemon.answers("programs.data", wiki(host("n1", 7, LIVE), host("n2", 7, 900), max_loss_s=0.0))
    out = at("data", "wiki").out
    assert out == at("data", "--json", "show", "wiki").out or "n2 (12 s ago)" in out
    assert "it never fails over by itself" in out
    assert [params.name for params in daemon.params("programs.data")] == ["wiki", "wiki"]


def test_use_says_which_host_has_newer_data_and_asks(at: Muster, daemon: FakeDaemon) -> None:
    answer_run(daemon, UP)
    daemon.answers("info", InfoResult(member=a_member(1, name="n1")))
    (row,) = wiki(host("n1", 5, LIVE), host("n2", 7, LIVE, size=MB), node="").programs
    waits = "it waits for n3, which has its newest data"
    daemon.answers("programs.data", DataResult(programs=[replace(row, why_not=waits)]))
    outcome = at("data", "use", "wiki", "n1")
    assert outcome.code == 2
    assert waits in outcome.stderr
    assert "/srv/wiki on n2: 1 MiB, from 20" in outcome.stderr
    daemon.answers("programs.use", DoneResult(message=""))
    assert at("data", "use", "wiki", "n1", "--yes").code == 0
    assert [params.node for params in daemon.params("programs.use")] == ["n1"]


# --- muster run -----------------------------------------------------------------------------------


def test_run_says_how_long_the_program_stands_still(at: Muster, daemon: FakeDaemon) -> None:
    answer_run(daemon, UP)
    none_yet = wiki(host("n1", 7, LIVE), pause_s=0.0)
    daemon.answers("programs.data", none_yet, wiki(host("n1", 7, LIVE), host("n2", 7, 900)))
    outcome = at(*RUN)
    assert outcome.code == 0
    assert "/srv/wiki on n1: 12 MiB, from 20" in outcome.stderr
    assert "frozen for 0.02 s every 30 seconds; replicas: n2 (12 s ago)" in outcome.stderr


def test_run_reports_that_a_program_began_with_an_empty_directory(
    at: Muster, daemon: FakeDaemon
) -> None:
    """Somebody may have mistyped it, and nothing would be safe."""
    answer_run(daemon, UP)
    (row,) = wiki(host("n1", 7, LIVE), host("n2", 7, 900)).programs
    daemon.answers("programs.data", DataResult(programs=[replace(row, was_empty=True)]))
    assert "no host had files in /srv/wiki: it began with an empty one" in at(*RUN).stderr


def test_run_names_the_directories_among_which_to_choose(at: Muster, daemon: FakeDaemon) -> None:
    answer_run(daemon, replace(UP, state="waiting", node="", is_refused=True, note="choose one"))
    daemon.answers("programs.data", wiki(host("n1"), host("n2", size=MB, ago_s=5.0), node=""))
    outcome = at(*RUN)
    assert outcome.code == 1
    assert "/srv/wiki on n1: 12 MiB" in outcome.stderr
    assert "--replace --data-from n2" in outcome.stderr


@pytest.mark.parametrize("option", ["--data-replicas", "--data-copies"])
def test_the_options_become_rules(at: Muster, daemon: FakeDaemon, option: str) -> None:
    answer_run(daemon, UP)
    options = f"--data-every 10s {option} 0 --max-loss 0 --data-from n2"
    at("run", "--name", "wiki", "-d", "--data", "/srv/wiki", *options.split(), "--", "wiki")
    (params,) = daemon.params("programs.put")
    assert params.program.task.data == "/srv/wiki"
    rules = {"every_s": 10.0, "copies": 0, "max_loss_s": 0.0, "use": "n2"}
    assert asdict(params.program.data) == asdict(DataRules(**rules))


@pytest.mark.parametrize("option", ["--data-replicas", "--data-copies"])
def test_the_number_of_replicas_is_refused_after_the_command(at: Muster, option: str) -> None:
    outcome = at("run", "--name", "wiki", "--data", "/srv/wiki", "wiki", option, "2")
    assert (outcome.code, f"{option} comes after the command" in outcome.stderr) == (2, True)


@pytest.mark.parametrize(
    "keys", [["data-replicas"], ["data-copies"], ["data-copies", "data-replicas"]]
)
def test_a_file_names_the_number_of_replicas_by_either_key(keys: list[str]) -> None:
    assert from_table(dict.fromkeys(keys, 2)).data_replicas == 2


def test_a_file_with_two_numbers_of_replicas_is_refused(at: Muster, tmp_path: Path) -> None:
    file = tmp_path / "programs.toml"
    file.write_text('[wiki]\ncommand = "wiki"\ndata = "/srv"\ndata-replicas = 1\ndata-copies = 2\n')
    outcome = at("apply", str(file), "--yes")
    why = "data-replicas and data-copies are one option, but differ: keep only data-replicas"
    assert (outcome.code, outcome.stderr) == (2, f"muster: {file}: [wiki]: {why}\n")


# --- other commands -------------------------------------------------------------------------------


def test_drain_waits_for_the_first_snapshot_after_a_move(
    at: Muster, daemon: FakeDaemon, monkeypatch: pytest.MonkeyPatch
) -> None:
    def replicate(_result: object) -> None:
        daemon.answers("programs.data", wiki(host("n1", 7, LIVE), host("n2", 7, 1)))
        answer_run(daemon, replace(UP, node="n2"))

    monkeypatch.setattr("muster.scheduler.commands.waiting.sleep", replicate)
    answer_run(daemon, replace(UP, age_s=3.0))
    daemon.answers("info", InfoResult(member=a_member(1, name="n1")))
    daemon.answers("programs.data", wiki(host("n1", 7, LIVE), host("n2", 6, LIVE)))
    daemon.answers("hosts.drain", DoneResult(message=""))
    assert at("drain", "n1", "--yes").code == 0
    assert daemon.params("programs.stop") == []


def test_drain_asks_before_it_stops_what_has_its_data_there_only(
    at: Muster, daemon: FakeDaemon
) -> None:
    answer_run(daemon, UP)
    daemon.answers("info", InfoResult(member=a_member(1, name="n1")))
    daemon.answers("programs.data", wiki(host("n1", 7, LIVE), copies=0))
    outcome = at("drain", "n1")
    assert outcome.code == 2
    assert "no other host has the data of wiki" in outcome.stderr
    assert "confirm this with --yes" in outcome.stderr
    assert daemon.params("hosts.drain") == []
    answer_run(daemon, replace(UP, state="stopped", node=""))
    for method in ("programs.stop", "hosts.drain"):
        daemon.answers(method, DoneResult(message=""))
    outcome = at("drain", "n1", "--yes")
    assert outcome.code == 0
    assert "muster start wiki" in outcome.stderr
    assert [params.name for params in daemon.params("programs.stop")] == ["wiki"]


@pytest.mark.parametrize(("had_replica", "code"), [(False, 0), (True, 2)])
def test_drain_goes_by_the_replicas_after_a_temporary_refusal(
    at: Muster, daemon: FakeDaemon, monkeypatch: pytest.MonkeyPatch, had_replica: bool, code: int
) -> None:
    """It must not stop a program that has got a replica, nor go on without asking."""
    alone = wiki(host("n1", 7, LIVE), copies=0)
    replicated = wiki(host("n1", 7, LIVE), host("n2", 7, 900))

    def change(_result: object) -> None:
        daemon.answers("programs.data", alone if had_replica else replicated)

    monkeypatch.setattr("muster.scheduler.commands.waiting.sleep", change)
    answer_run(daemon, replace(UP, node="n2"))
    daemon.answers("info", InfoResult(member=a_member(1, name="n1")))
    daemon.answers("programs.data", replicated if had_replica else alone)
    refused = replace(refusal(Code.CONFLICT, "db has no standby yet"), details={"temporary": True})
    daemon.answers("hosts.drain", refused, DoneResult(message=""))
    daemon.answers("programs.stop", DoneResult(message=""))
    outcome = at("drain", "n1", *([] if had_replica else ["--yes"]))
    assert (outcome.code, daemon.params("programs.stop")) == (code, [])


def test_drain_does_not_stop_a_program_beyond_the_limits(at: Muster, daemon: FakeDaemon) -> None:
    answer_run(daemon, replace(UP, node="n2"))
    daemon.answers("info", InfoResult(member=a_member(1, name="n1")))
    data = wiki(host("n1", 7, LIVE))
    large = replace(data.programs[0], is_over_limit=True)
    daemon.answers("programs.data", replace(data, programs=[large]))
    daemon.answers("hosts.drain", DoneResult(message=""))
    assert at("drain", "n1").code == 0
    assert daemon.params("programs.stop") == []


def test_drain_asks_nothing_if_there_is_a_replica(at: Muster, daemon: FakeDaemon) -> None:
    answer_run(daemon, replace(UP, node="n2"))
    daemon.answers("info", InfoResult(member=a_member(1, name="n1")))
    daemon.answers("programs.data", wiki(host("n1", 7, LIVE), host("n2", 7, 900)))
    daemon.answers("hosts.drain", DoneResult(message=""))
    assert at("drain", "n1").code == 0


def test_resume_shows_with_which_data_programs_start_and_asks(
    at: Muster, daemon: FakeDaemon
) -> None:
    answer_run(daemon, replace(UP, node=""), is_held=True)
    daemon.answers("programs.data", wiki(host("n1", 7, LIVE), host("n2", 7, 900)))
    outcome = at("resume")
    assert outcome.code == 2
    assert "wiki ran on n1; replicas: n2 (12 s ago)" in outcome.stderr
    daemon.answers("programs.resume", DoneResult(message="they start"))
    assert at("resume", "--yes").out == "they start\n"


def test_resume_says_if_the_cluster_is_not_on_hold(at: Muster, daemon: FakeDaemon) -> None:
    answer_run(daemon, UP)
    daemon.answers("programs.resume", DoneResult(message="they start"))
    outcome = at("resume")
    assert (outcome.code, "the cluster is not on hold" in outcome.out) == (0, True)


def test_rm_says_where_the_data_stay(at: Muster, daemon: FakeDaemon) -> None:
    answer_run(daemon, replace(UP, node=""))
    daemon.answers("programs.data", wiki(host("n1", 7, LIVE), host("n2", 7, 900)))
    daemon.answers("programs.remove", DoneResult(message=""))
    assert at("rm", "wiki").out == "wiki is removed; its data stay in /srv/wiki on n1, n2\n"
