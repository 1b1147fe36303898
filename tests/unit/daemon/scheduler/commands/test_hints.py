"""Hints say what a command deletes, and fit the user's situation."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace

import pytest

from muster.scheduler.commands import program_views, verdicts
from muster.scheduler.commands.volume_status import directories_on
from muster_protocol.control.programs import DataResult, DataRow, ProgramRow
from muster_protocol.programs.pools import CONSUMER_MODULE
from muster_protocol.programs.records import AgentCode, DataRules, Program, Task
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


@pytest.mark.parametrize(
    ("line", "is_named"),
    [
        ("-- exit 3 1 serve.py", True),
        ("-- exit 3 1 serve:app", True),
        ("--once -- exit 3 1 serve.py", True),
        ("-- missing serve.py", True),
        ("-- exit 3 1 other.py", False),
        ("--directory /srv -- exit 3 1 serve.py", False),
    ],
)
def test_a_failed_command_hears_that_its_file_is_only_here(
    environ: dict[str, str],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    line: str,
    is_named: bool,
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("serve.py").touch()
    outcome = muster("run", "--name", "web", *line.split(), environ=environ)
    assert outcome.code != 0
    for advice in (
        "serve.py is in this directory",
        "--deps --project .",
        f"--directory {tmp_path}",
    ):
        assert (advice in outcome.stderr) is is_named


@pytest.mark.parametrize("option", ["--directory", "--needs-mount"])
def test_a_relative_path_is_refused_with_its_option(environ: dict[str, str], option: str) -> None:
    outcome = muster("run", "--name", "web", option, "srv", "--", "serve", environ=environ)
    assert f"{option} srv: a path must begin with /" in outcome.stderr


@pytest.mark.parametrize("host", ["n1", "run"])
def test_a_port_in_use_is_explained_only_in_a_test_cluster(
    environ: dict[str, str], tmp_path: Path, host: str
) -> None:
    link = tmp_path / host / "muster.sock"
    link.parent.mkdir()
    link.symlink_to(environ["MUSTER_SOCKET"])
    command = ("exit", "3", "1", "Address already in use")
    outcome = muster("run", "--socket", str(link), "--name", "web", "--", *command)
    assert ("MUSTER_HOST_ADDRESS" in outcome.stderr) is (host == "n1")


def test_ctrl_c_says_that_the_deployment_continues(
    environ: dict[str, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    def interrupt(_result: object) -> None:
        raise KeyboardInterrupt

    monkeypatch.setattr("muster.scheduler.commands.waiting.sleep", interrupt)
    outcome = muster("run", "--name", "web", "--", "serve", environ=environ)
    assert outcome.code == 130
    assert "the deployment continues: muster ps web" in outcome.stderr


def test_ps_and_completion_list_bare_names(environ: dict[str, str], tmp_path: Path) -> None:
    assert muster("run", "--name", "web", "--", "serve", environ=environ).code == 0
    assert muster("ps", "-aq", environ=environ).out == "web\n"
    names = ("completion", "--names", "programs")
    assert muster(*names, environ=environ).out == "web\n"
    silent = muster(*names, "--socket", str(tmp_path / "none"))
    assert (silent.code, silent.out, silent.stderr) == (0, "", "")


@pytest.mark.parametrize(("below", "path"), [("", "/srv"), ("/t/n1/data", "/t/n2/data/srv")])
def test_a_volume_is_shown_where_its_host_has_it(below: str, path: str) -> None:
    row = DataRow(name="w", directory="/srv", node="", pause_s=0, rules=DataRules(), hosts=[])
    assert directories_on("n2", row, DataResult(programs=[row], here="n1", below=below)) == [path]
