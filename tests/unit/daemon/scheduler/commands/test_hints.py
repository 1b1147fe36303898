"""Hints say what a command deletes, and fit the user's situation."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace

import pytest

from muster.scheduler.commands import program_views, verdicts
from muster_protocol.control.programs import ProgramRow
from muster_protocol.programs.pools import CONSUMER_MODULE
from muster_protocol.programs.records import AgentCode, Program, Task
from muster_protocol.programs.removal import deleted_with
from testkit.commandline import muster
from testkit.fake_daemon import FakeDaemon
from testkit.program_cluster import ProgramsDaemon

ALL = "(with any jobs and planned actions)"
COUNTER = Program(task=Task(agent=AgentCode(module="counter")))


@pytest.fixture
def environ(daemon: FakeDaemon, monkeypatch: pytest.MonkeyPatch) -> dict[str, str]:
    """Names a model of a cluster, in which time passes while a command waits."""
    programs = ProgramsDaemon()
    programs.answer_at(daemon)
    clock = SimpleNamespace(sleep=programs.run, monotonic=lambda: programs.cluster.heap.now)
    monkeypatch.setattr("muster.scheduler.commands.waiting.time", clock)
    monkeypatch.setattr("muster.scheduler.commands.job_streams.time", clock)
    return {"MUSTER_SOCKET": str(daemon.path)}


@pytest.mark.parametrize(
    ("task", "deleted"),
    [
        (Task(command=("serve",), data="/srv"), ""),
        (Task(command=("serve",), secrets=("key",)), "its secrets"),
        (
            Task(agent=AgentCode(module="a"), secrets=("key",)),
            f"its saved state {ALL} and its secrets",
        ),
        (
            Task(agent=AgentCode(module="a", keyed=True)),
            f"the saved states of all its agents {ALL}",
        ),
        (Task(agent=AgentCode(module=CONSUMER_MODULE)), "its jobs"),
    ],
)
def test_a_removal_names_the_data_that_it_deletes(task: Task, deleted: str) -> None:
    assert deleted_with(Program(task=task)) == deleted


def test_the_hints_for_a_failed_agent_warn_of_its_state() -> None:
    row = ProgramRow(name="counter", state="failed", copies=[], program=COUNTER)
    assert "rm counter gives up, which deletes its saved state" in verdicts._after_failure(row)
    assert "may discard the data" in program_views.way_back("counter", COUNTER, 2, 1)


def test_rm_and_prune_say_what_they_delete_and_rm_does_not_ask(
    environ: dict[str, str], tmp_path: Path
) -> None:
    assert muster("run", "-d", "--module", "counter", environ=environ).code == 0
    (tmp_path / "all.toml").write_text('[web]\ncommand = ["serve"]\n')
    plan = muster("apply", str(tmp_path / "all.toml"), "--prune", "--dry-run", environ=environ)
    assert "removing counter deletes its saved state" in plan.stderr
    removed = muster("rm", "counter", environ=environ, stdin_tty=True)
    assert (removed.code, removed.stderr) == (0, "")
    assert "counter is removed; this has deleted its saved state" in removed.out
