"""The commands about programs, on the model of hosts and leaders."""

from __future__ import annotations

import os
import re
import shlex
from collections.abc import Callable
from datetime import datetime
from pathlib import Path
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from muster.client.errors import Unreachable
from muster.scheduler.commands import option_values
from muster_protocol.control.programs import (
    ChoiceRow,
    ExplainResult,
    HostRow,
    ProgramRow,
    ProgramsResult,
)
from muster_protocol.errors import MusterError, RemoteError
from muster_protocol.programs.agent_names import shard_of
from muster_protocol.programs.exchange import InstanceState, Phase
from muster_protocol.programs.postgres.declaration import Settings, declarations
from muster_protocol.programs.records import PROGRAMS, record_bytes
from muster_protocol.scheduler.overview import Overview
from muster_protocol.store.commands import Delete, Put
from muster_protocol.worker.messages import Output
from testkit.commandline import Outcome, muster
from testkit.fake_daemon import FakeDaemon
from testkit.program_cluster import ProgramsDaemon

Muster = Callable[..., Outcome]

OPTIONS = """
--user www-data --directory /srv --env A=1 -e B=2=3 --memory 1.5GiB --cpus 0.5 --health tcp:5432
--stop-after 30 --on h0,h1 --on h2 --prefer h1 --label disk=ssd --needs-mount /mnt/nas --replicas 2
--when-alone keep -d
"""


@pytest.fixture
def cluster(daemon: FakeDaemon, monkeypatch: pytest.MonkeyPatch) -> ProgramsDaemon:
    """Time passes in the cluster while a command waits."""
    programs = ProgramsDaemon()
    programs.answer_at(daemon)
    clock = SimpleNamespace(sleep=programs.run, monotonic=lambda: programs.cluster.heap.now)
    monkeypatch.setattr("muster.scheduler.commands.waiting.time", clock)
    monkeypatch.setattr("muster.scheduler.commands.job_streams.time", clock)
    return programs


@pytest.fixture
def at(daemon: FakeDaemon, cluster: ProgramsDaemon) -> Muster:
    environ = {"MUSTER_SOCKET": str(daemon.path), "TZ": "Europe/Berlin"}
    return lambda *argv, **more: muster(*argv, environ=environ, **more)


def serve(at: Muster, name: str = "web", *options: str) -> str:
    """Run a program. Returns its node."""
    outcome = at("run", "--name", name, *options, "--", "serve")
    assert outcome.code == 0, outcome.stderr
    return outcome.out.split()[-1]


# --- run ------------------------------------------------------------------------------------------


def test_run_returns_when_the_program_has_stayed_up(at: Muster, cluster: ProgramsDaemon) -> None:
    began = cluster.cluster.heap.now
    node = serve(at)
    assert cluster.cluster.heap.now - began > 3.0
    assert at("where", "web").out.split() == [node, f"10.0.0.{node[1:]}"]
    assert at("where", "-q", "web").out == f"10.0.0.{node[1:]}\n"


def test_run_shows_why_a_program_did_not_stay_up(at: Muster) -> None:
    outcome = at("run", "--name", "web", "--", "exit", "3", "1")
    assert outcome.code == 1
    assert outcome.out == ""
    first, second, hint = outcome.stderr.splitlines()
    assert first.startswith("muster: web did not stay up on h")
    assert first.endswith(": exit code 3")
    assert second == "muster:   this is exit 3 1"
    assert "muster rm web" in hint


def test_run_says_soon_why_no_host_can_run_a_program(at: Muster, cluster: ProgramsDaemon) -> None:
    began = cluster.cluster.heap.now
    outcome = at("run", "--name", "web", "--", "missing")
    assert outcome.code == 1
    assert "web waits: no host can run it: there is no program `missing`" in outcome.stderr
    assert cluster.cluster.heap.now - began < 4.5, "the leader gives the hosts 3 s"
    assert "waiting" in at("ps").out
    corrected = at("run", "--name", "web", "--replace", "--", "serve")
    assert corrected.code == 0, "the old refusal is not meant for it"
    again = at("run", "--name", "web", "--replace", "--", "missing")
    assert "web runs on as before: no host can run it: there is no program" in again.stderr
    assert "the new version takes over once a host can run it" in again.stderr


@pytest.mark.parametrize(
    ("options", "is_told"),
    [
        ("", True),
        ("--data /srv/shop", False),
        ("--needs-mount /srv", False),
        ("--on h1", False),
    ],
)
def test_run_says_that_a_volume_stays_on_its_host(at: Muster, options: str, is_told: bool) -> None:
    words = f"--name shop --image shop:7 --volume /srv/shop:/data -d {options}"
    expected = (
        "the container finds other files in /srv/shop on each host: --data /srv/shop takes them"
    )
    assert (expected in at("run", *words.split()).stderr) is is_told


@pytest.mark.slow
def test_run_waits_until_a_host_has_the_image(at: Muster, cluster: ProgramsDaemon) -> None:
    has_it_at = str(cluster.cluster.heap.now + 60)
    outcome = at("run", "--name", "web", "--", "pulled", has_it_at)
    assert outcome.out.startswith("web runs on h")
    assert outcome.stderr == "muster: web: pulling the image on h0, h1, h2\n"
    assert at("run", "--name", "job", "--cron", "@daily", "--", "pulled", "1e9").code == 0


def test_run_waits_for_hosts_that_check_a_program_slowly(at: Muster) -> None:
    """A busy host takes seconds."""
    assert at("run", "--name", "web", "--", "slow", "8").out == "web runs on h0\n"


def test_a_program_that_only_one_host_can_run_is_a_warning(at: Muster) -> None:
    """Nothing would replace it when that host dies."""
    outcome = at("run", "--name", "web", "--", "only", "h1")
    assert (outcome.code, outcome.out) == (0, "web runs on h1\n")
    why = "no host but h1 can run it (h0, h2: there is no program `only`)"
    assert outcome.stderr == f"muster: web: {why}\n"
    assert why in at("explain", "web").out
    planned = at("run", "--name", "nightly", "--cron", "@daily", "--", "only", "h1")
    assert (planned.code, planned.stderr) == (0, f"muster: nightly: {why}\n")


@pytest.mark.parametrize("options", ["--on h1", "--replicas 2", "--everywhere"])
def test_a_program_that_is_meant_for_its_hosts_is_no_warning(at: Muster, options: str) -> None:
    outcome = at("run", "--name", "web", *options.split(), "--", "only", "h1")
    assert (outcome.code, outcome.stderr) == (0, "")


def test_run_says_once_what_only_differs_in_its_numbers(
    at: Muster, cluster: ProgramsDaemon, monkeypatch: pytest.MonkeyPatch
) -> None:
    """curl reports after how many milliseconds it has failed."""
    overview = cluster.overview

    async def with_times(explain: str, **options) -> Overview:
        found = await overview(explain, **options)
        now = cluster.cluster.heap.now
        return replace(
            found, instances=tuple(replace(c, note=f"{now} ms") for c in found.instances)
        )

    monkeypatch.setattr(cluster, "overview", with_times)
    cluster.cluster.heap.at(20.0, lambda: cluster.cluster.change(Delete(PROGRAMS + "web")))
    assert at("run", "--name", "web", "--", "sick").stderr.count(" ms)\n") == 1


def test_run_says_what_it_waits_for(at: Muster, cluster: ProgramsDaemon) -> None:
    """The model's program never works, and would be waited for."""
    cluster.cluster.heap.at(20.0, lambda: cluster.cluster.change(Delete(PROGRAMS + "web")))
    outcome = at("run", "--name", "web", "--health", "127.0.0.1:80", "--", "sick")
    assert outcome.stderr.splitlines()[:2] == [
        "muster: web: waiting for its health check on h0",
        "muster: web: waiting for its health check on h0 (so far: Connection refused)",
    ]


def test_run_survives_a_moment_without_a_leader(
    at: Muster, cluster: ProgramsDaemon, monkeypatch: pytest.MonkeyPatch
) -> None:
    def pass_time(seconds: float) -> None:
        cluster.run(seconds)
        cluster.is_quorate = not 5.0 < cluster.cluster.heap.now < 7.0

    monkeypatch.setattr("muster.scheduler.commands.waiting.time.sleep", pass_time)
    serve(at)
    cluster.is_quorate = False
    assert at("ps").code == 4


def test_ps_shows_what_runs_here_without_a_quorum(at: Muster, cluster: ProgramsDaemon) -> None:
    cluster.is_quorate = False
    assert "no programs run on this host" in at("ps").out
    cluster.states = (InstanceState("web", "0", 7, Phase.RUNNING, 60.0),)
    shown = at("ps")
    assert shown.code == 4
    assert shown.out.splitlines()[-1].split() == ["web", "running", "60", "s"]


def test_run_ends_when_somebody_removes_the_program(at: Muster, cluster: ProgramsDaemon) -> None:
    cluster.cluster.heap.at(1.5, cluster.cluster.change, Delete(f"{PROGRAMS}web"))
    outcome = at("run", "--name", "web", "--", "serve")
    assert (outcome.code, outcome.stderr) == (1, "muster: web was removed\n")


def test_a_taken_name_is_a_conflict_with_a_hint(at: Muster) -> None:
    serve(at)
    outcome = at("run", "--name", "web", "--", "other")
    assert outcome.code == 8
    assert "--replace changes it" in outcome.stderr
    assert at("run", "--name", "web", "--replace", "--", "other").code == 0


@pytest.mark.parametrize(
    ("argv", "why"),
    [
        (("serve",), "give the program a name"),
        (("--image", "x.org/shop:7"), "give the program a name"),
        (("--name", "web"), "name one thing that it runs, also to change it"),
        (("--name", "web", "--", "docker", "run", "x"), "name its `image` or `unit` instead"),
        (("--name", "web", "--memory", "lots", "serve"), "'lots' is no size such as 200M"),
        (("--name", "web", "--memory", "200", "serve"), "'200' is no size such as 200M"),
        (("--name", "web", "--memory", "0M", "serve"), "'0M' is no size such as 200M"),
        (("--name", "web", "--once", "--cron", "@daily", "serve"), "not both"),
        (("--name", "web", "--stop-after", "2d", "serve"), "'2d' is not a valid time"),
        (("--name", "web", "--cpus", "0", "serve"), "expected a number above 0"),
        (("--name", "web", "--env", "A", "serve"), "expected NAME=VALUE"),
        (("--name", "web", "--replicas", "0", "serve"), "at least one instance"),
        (("--name", "web", "--replicas", "101", "serve"), "at most 100 instances"),
        (("--name", "web", "--", ""), "the command is empty: give it a value"),
        (("--name", "web", "--secret", "a", "--secret", "b", "serve"), "one secret"),
        (("--name", "web", "--secret", "a=/nonexistent", "serve"), "No such file"),
        (("--name", "web", "--cron", "daily", "serve"), "it needs five fields"),
        (("--name", "w/b", "serve"), "'w/b' is no name for a program"),
        (("--name", "w" * 64, "serve"), "use up to 63 letters"),
        (("--name", "web", "--cron", "", "serve"), "--cron: it is empty: give it"),
        (("--name", "web", "--on=", "serve"), "--on: it is empty: give it a value"),
        (("--name", "web", "--on", ",", "serve"), "',' names no node"),
        (("--name", "web", "--secret", "a=", "serve"), "--secret a=: name its file"),
        (("--name", "web", "--cron", "*/90 * * * *", "serve"), "a step of the minute is at most"),
        (("--name", "web", "--like-cron", "serve"), "only a job that is a command can run"),
        (("--name", "web", "--kill-mode", "mixed", "--unit", "a"), "only a command of the host"),
        (("--name", "web", "docker", "compose", "up"), "leave a container behind"),
        (("--nam", "web", "serve"), "unrecognized arguments: --nam"),
        (("--name", "web", "serve", "--on=h1"), "--on comes after the command, so serve would"),
        (("--name", "web", "--health", "https", "serve"), "a health check is a URL"),
        (("--name", "web", "--health", "host:http", "serve"), "a health check is a URL"),
    ],
)
def test_a_mistake_gets_one_clear_line(at: Muster, argv: tuple[str, ...], why: str) -> None:
    outcome = at("run", *argv)
    assert outcome.code == 2
    assert why in outcome.stderr.splitlines()[0]


def test_a_file_may_be_a_word_for_a_container(
    at: Muster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It has nothing to do with a file of the same name here."""
    monkeypatch.chdir(tmp_path)
    (tmp_path / "app.py").write_text("")
    assert at("run", "--name", "web", "--image", "python:3", "--", "app.py", "--on").code == 0
    assert "python:3 app.py --on" in at("ps").out


def test_a_misspelt_option_gets_a_suggestion(at: Muster) -> None:
    outcome = at("run", "--name", "web", "--replcias", "2", "--", "serve")
    assert outcome.code == 2
    assert "hint: did you mean --replicas?" in outcome.stderr


def test_options_after_dashes_belong_to_the_command(at: Muster, daemon: FakeDaemon) -> None:
    assert at("run", "-d", "--name", "a", "--", "serve", "--on", "h1").code == 0
    assert at("run", "-d", "--name", "b", "serve", "-m", "--command", "x").code == 0
    first, second = (params.program.task.command for params in daemon.params("programs.put"))
    assert first == ("serve", "--on", "h1")
    assert second == ("serve", "-m", "--command", "x"), "these are no options of muster run"


@pytest.mark.parametrize(
    ("text", "target"),
    [
        ("tcp:5432", "127.0.0.1:5432"),
        ("5432", "127.0.0.1:5432"),
        ("db:5432", "db:5432"),
        ("https://localhost/", "https://localhost/"),
        ("pg_isready", ""),
        ("curl -f http://localhost/", ""),
    ],
)
def test_a_health_check_is_a_place_or_a_command(text: str, target: str) -> None:
    health = option_values.health(text)
    assert health.target == target
    assert health.command == (() if target else ("/bin/sh", "-c", text))


def test_every_option_reaches_the_record(at: Muster, daemon: FakeDaemon, tmp_path: Path) -> None:
    (tmp_path / "key").write_bytes(b"k")
    options = shlex.split(OPTIONS)
    secrets = ("--secret", "password", "--secret", f"key={tmp_path}/key")
    assert (
        at("run", "--name", "web", *options, *secrets, "--", "serve", "-x", stdin=b"pw").code == 0
    )
    (params,) = daemon.params("programs.put")
    assert params.secrets == {"password": b"pw", "key": b"k"}
    program = params.program
    task = params.program.task
    assert (task.command, task.user, task.directory) == (("serve", "-x"), "www-data", "/srv")
    assert task.environment == {"A": "1", "B": "2=3"}
    assert (task.memory_bytes_max, task.cpus_max, task.stop_within_s) == (3 * 2**29, 0.5, 30.0)
    assert (task.health.target, task.mounts, task.may_overlap) == (
        "127.0.0.1:5432",
        ("/mnt/nas",),
        True,
    )
    assert (program.on, program.prefer) == (("h0", "h1", "h2"), ("h1",))
    assert (program.labels, program.replicas) == ({"disk": "ssd"}, 2)


def test_each_data_directory_reaches_the_record(at: Muster) -> None:
    at("run", "-d", "--name", "web", "--data", "/srv/b", "--data=/srv/a", "serve")
    assert at("ps", "--json").json["programs"][0]["program"]["task"]["more_data"] == ["/srv/a"]
    assert b"its data stay in /srv/b, /srv/a" in at("rm", "web").stdout


LAST = "is given more than once: the last value counts\n"


def test_a_repeated_option_warns_and_the_last_value_wins(at: Muster) -> None:
    words = ["-u", "a", "--user", "b", "-u", "c", "-e", "A=1", "-e", "B=1", "--env", "A=2"]
    outcome = at("run", "-d", "--name", "web", *words, "-m", "1G", "--memory", "1024M", "serve")
    assert (outcome.code, outcome.stderr) == (0, f"muster: --user {LAST}muster: --env A {LAST}")
    listed = at("--timeout", "3", "ps", "--json", "--timeout", "4")
    assert listed.stderr == f"muster: --timeout {LAST}"
    task = listed.json["programs"][0]["program"]["task"]
    assert (task["user"], task["environment"]) == ("c", {"A": "2", "B": "1"})


def test_a_list_in_a_file_for_one_value_warns(at: Muster, tmp_path: Path) -> None:
    file = tmp_path / "programs.toml"
    file.write_text("[web]\ncommand = 'serve'\nuser = ['a', 'b']")
    outcome = at("apply", str(file), "--yes")
    assert (outcome.code, outcome.stderr) == (0, f"muster: {file}: [web]: --user {LAST}")


def test_a_unit_has_more_time_to_stop(at: Muster, daemon: FakeDaemon) -> None:
    for options in ("--unit db", "--unit db --stop-after 10m", "--name web -- serve"):
        at("run", "-d", *options.split())
    tasks = [params.program.task for params in daemon.params("programs.put")]
    assert [task.stop_within_s for task in tasks] == [90.0, 600.0, 5.0]


def test_an_existing_unit_needs_no_name(at: Muster, daemon: FakeDaemon) -> None:
    assert at("run", "--unit", "postgresql@15-main.service", "-d").code == 0
    assert daemon.params("programs.put")[0].name == "postgresql@15-main"
    # No host may have it there.
    expected = (
        "a host with postgresql@15-main.service in its [worker] units does not start it until"
    )
    assert expected in at("rm", "postgresql@15-main").out


@pytest.mark.slow
@pytest.mark.parametrize("code", [0, 3])
def test_a_job_shows_its_output_and_ends_with_its_exit_code(at: Muster, code: int) -> None:
    outcome = at("run", "--name", "job", "--once", "--", "exit", str(code), "60")
    assert (outcome.code, outcome.out) == (code, f"this is exit {code} 60\n")


JOB = ("run", "--name", "job", "--once", "--", "exit", "0", "1")
AWAY = RemoteError("logs", "no connection")


def test_a_job_passes_on_each_byte(at: Muster, cluster: ProgramsDaemon) -> None:
    """Also when its host does not answer for a while. Standard error stays apart."""
    cluster.written = [
        Output(b"\xff\0\rhalf", 0, is_last=False, errors=((3, 7),)),
        AWAY,
        Output(b"\n\x1b[0m way\n", 7, is_last=False, errors=((12, 17),)),
        AWAY,
        Output(b"end", 17, is_last=True),
    ]
    outcome = at(*JOB)
    assert (outcome.code, outcome.stdout) == (0, b"\xff\0\r\n\x1b[0mend")
    assert outcome.stderr == "half way\n"


@pytest.mark.parametrize(
    ("answers", "why"),
    [
        ([Output(b"b", 7, is_last=True)], "7 bytes of its output on h0 are missing"),
        ([Output(b"a", 0, is_last=False)], "its output on h0 is missing after 1 bytes"),
        ([AWAY] * 200, "its output on h0 is missing after 0 bytes"),
    ],
)
def test_a_job_fails_if_output_is_missing(
    at: Muster, cluster: ProgramsDaemon, answers: list[Output | MusterError], why: str
) -> None:
    cluster.written = list(answers)
    outcome = at(*JOB[:3], "--on", "h0", *JOB[3:])
    assert (outcome.code, outcome.stderr.splitlines()[0]) == (1, f"muster: job: {why}")
    assert outcome.stdout == b"".join(each.data for each in answers if isinstance(each, Output))


def test_a_file_as_input_is_refused(at: Muster, tmp_path: Path) -> None:
    """Unless a part of it was read: then it is the list or the script of a loop."""
    (tmp_path / "rows").write_text("one\ntwo\n")
    with (tmp_path / "rows").open("rb", buffering=0) as file:
        refused = at(*JOB, stdin=file)
        assert (refused.code, "gets no input from here" in refused.stderr) == (2, True)
        assert at("ps", "job").code == 5
        file.read(4)
        assert at(*JOB, stdin=file).code == 0
        file.seek(0)
        assert at("start", "job", stdin=file).code == 2


def test_a_job_says_that_it_ignores_a_pipe(at: Muster) -> None:
    reading, writing = os.pipe()
    with open(reading, "rb") as pipe, open(writing, "wb", buffering=0) as file:
        assert at(*JOB, stdin=pipe).stderr == ""
        file.write(b"row")
        assert "got nothing of what is piped" in at("start", "job", stdin=pipe).stderr


@pytest.mark.slow
def test_a_second_start_says_that_the_job_runs_already(at: Muster, cluster: ProgramsDaemon) -> None:
    assert at("run", "-d", "--name", "job", "--once", "--", "exit", "0", "60").code == 0
    cluster.run(5.0)
    assert "job runs already, and another command may get" in at("start", "job").stderr
    assert "runs already" not in at("start", "job").stderr, "the job has ended"


@pytest.mark.parametrize(
    ("end", "code", "why"),
    [
        (KeyboardInterrupt(), 130, "job goes on: muster stop job ends it"),
        (Unreachable("no daemon"), 3, "job may go on, but its output ends here: muster ps job"),
    ],
)
def test_a_command_that_ends_before_its_job_says_so(
    at: Muster, cluster: ProgramsDaemon, end: BaseException, code: int, why: str
) -> None:
    def interrupt() -> None:
        raise end

    cluster.cluster.heap.at(20.0, interrupt)
    outcome = at("run", "--name", "job", "--once", "--", "exit", "0", "60")
    assert outcome.code == code
    assert f"muster: {why}\n" in outcome.stderr


def test_a_job_runs_again_when_it_is_replaced(at: Muster) -> None:
    job = ("run", "--name", "job", "--once", "--replace", "--", "exit", "0", "1")
    assert at(*job).out == at(*job).out == "this is exit 0 1\n"


@pytest.mark.parametrize(
    ("other", "reason"),
    [
        ("run --name job --once --replace -d -- exit 0 1", "replaced or restarted by another"),
        ("stop job", "stopped by another"),
    ],
)
def test_a_job_that_another_command_ends_fails_its_own(
    at: Muster, cluster: ProgramsDaemon, monkeypatch: pytest.MonkeyPatch, other: str, reason: str
) -> None:
    job = ("run", "--name", "job", "--once", "--replace")
    others = [other.split()]
    waits = []

    def sleep(seconds: float) -> None:
        waits.append(seconds)
        assert sum(waits) < 120, "it waits for ever"
        cluster.run(seconds)
        if others and "running" in at("ps", "job").out:
            assert at(*others.pop()).code == 0

    monkeypatch.setattr("muster.scheduler.commands.waiting.time.sleep", sleep)
    outcome = at("--json", *job, "--", "exit", "3", "60")
    assert (outcome.code, others) == (1, [])
    assert reason in outcome.stderr


def test_a_schedule_is_shown_with_its_next_run_and_the_hosts(at: Muster) -> None:
    outcome = at("run", "--name", "backup", "--cron", "0 3 * * *", "--", "exit", "0", "1")
    assert outcome.code == 0
    assert f"next run {datetime.fromtimestamp(7200):%Y-%m-%d %H:%M}" in outcome.out
    assert "h2" in outcome.out
    wrong = at("run", "--name", "other", "--cron", "0 3 * * *", "--", "missing")
    assert wrong.code == 1, "nobody would notice before the night"
    assert "no host can run it (h0, h1, h2: there is no program `missing`)" in wrong.stderr
    assert wrong.stderr.endswith("; muster run --replace changes it\n")
    started = at("start", "other")
    assert (started.code, started.out) == (1, "")


def test_a_schedule_has_the_zone_of_its_user(at: Muster, daemon: FakeDaemon) -> None:
    at("run", "--name", "a", "--cron", "@daily", "--", "serve")
    at("run", "--name", "b", "--cron", "@daily", "--zone", "Asia/Tokyo", "--", "serve")
    zones = [params.program.zone for params in daemon.params("programs.put")]
    assert zones == ["Europe/Berlin", "Asia/Tokyo"]


# --- what runs ------------------------------------------------------------------------------------


def test_ps_shows_every_instance(at: Muster) -> None:
    assert "muster run --name web" in at("ps").out
    serve(at, "web", "--replicas", "2")
    at("run", "--name", "job", "--once", "--", "exit", "0", "1")
    at("stop", "job")
    headings, *lines = [line.split() for line in at("ps").out.splitlines()]
    assert headings == ["NAME", "INSTANCE", "STATE", "NODE", "FOR", "PROGRAM", "NOTE"]
    assert [line[:3] for line in lines] == [
        ["job", "0", "stopped"],
        ["web", "0", "running"],
        ["web", "1", "running"],
    ]
    shown = at("ps", "web", "--json").json
    assert shown["schema"] == "muster.programs/1"
    assert shown["programs"][0]["program"]["task"]["command"] == ["serve"]


def test_a_long_note_is_cut_in_the_table_alone(at: Muster) -> None:
    why = f"the host lacks the label disk={'x' * 60}"
    refused = at("run", "--name", "web", f"--label=disk={'x' * 60}", "--", "serve")
    assert why in refused.stderr
    _, row, below = at("ps").out.splitlines()
    assert why not in row
    assert below.endswith(why)
    assert why in at("explain", "web").out


def test_a_program_that_runs_everywhere_has_no_numbered_instances(at: Muster) -> None:
    serve(at, "web", "--everywhere")
    assert "INSTANCE" not in at("ps").out
    serve(at, "db", "--replicas", "2")
    assert {line.split()[1] for line in at("ps").out.splitlines()} == {"INSTANCE", "-", "0", "1"}


def test_instances_without_a_host_are_reported(at: Muster) -> None:
    outcome = at("run", "--name", "web", "--replicas", "4", "--", "serve")
    assert outcome.code == 0
    assert "instance 3 waits: no host can run it: an instance runs there already" in outcome.out
    at("run", "--name", "web", "--replace", "--replicas", "6", "--", "serve")
    assert at("explain", "web").out.count("an instance runs there already") == 1


def test_where_is_an_exit_code(at: Muster) -> None:
    for word in ("where", "ps"):
        unknown = at(word, "web", "--json")
        assert (unknown.code, unknown.out) == (5, "")
        assert "there is no program 'web'" in unknown.stderr
    serve(at)
    assert at("where", "").code == 5
    at("stop", "web")
    stopped = at("where", "web")
    assert stopped.code == 1
    assert "web runs nowhere: it is stopped" in stopped.stderr


def test_explain_shows_every_host(at: Muster) -> None:
    node = serve(at, "web", "--on", "h0,h1")
    out = at("explain", "web").out
    assert "it runs here" in next(line for line in out.splitlines() if line.startswith(node))
    assert "it may run on h0, h1 only" in out


def test_explain_says_why_the_best_score_is_not_enough(at: Muster, daemon: FakeDaemon) -> None:
    choices = [
        ChoiceRow(name="h0", score=0.5),
        ChoiceRow(name="h1", score=0.9, has_room=False),
    ]
    row = ProgramRow(name="web", state="waiting", copies=[])
    daemon.answers("programs.explain", ExplainResult(program=row, choices=choices))
    assert "h1     0.90  it lacks the memory" in at("explain", "web").out


@pytest.mark.parametrize("word", ["list", "ls"])
def test_words_of_other_tools_work(at: Muster, word: str) -> None:
    serve(at)
    assert "web" in at(word).out


def test_output_has_time_and_host_unless_only_the_text_is_wanted(at: Muster) -> None:
    node = serve(at)
    assert at("logs", "web").out.split(maxsplit=1)[1] == f"{node}  this is serve\n"
    assert at("logs", "-q", "web").out == "this is serve\n"
    assert at("logs", "web", "--json").json["text"] == "this is serve"
    assert at("logs", "").stderr.startswith("muster: there is no program ''\n")
    assert at("logs", "web", "--since", "1h").code == 0, "the model lives in 1970"
    assert at("logs", "nothing").code == 5
    for option in ("--instance", "--copy"):
        assert at("logs", "web", option, "7").stderr.endswith("hint: instances: 0\n")


def test_output_of_one_instance_or_shard_is_named_as_its_agent(at: Muster) -> None:
    at("run", "--module", "shop:Cart", "--keyed", "--name", "cart")
    at("run", "--module", "shop:Hits", "--replicas", "2", "--name", "hits")
    for agent, instance in ("cart/anna", shard_of("anna")), ("hits/1", "1"):
        assert at("logs", agent, "--json").json["copy"] == instance
    assert "there is no program" in at("logs", "wbe/anna").stderr
    assert at("logs", "cart", "--instance", "64").stderr.endswith(
        "hint: muster logs cart shows all\n"
    )
    (line,) = (line for line in at("ps").out.splitlines() if line.startswith("cart"))
    assert "h0, h1, h2" in line
    for agent in "cart/anna", "hits/1":
        (host,) = (line.split()[0] for line in at("where", agent).out.splitlines())
        assert at("logs", agent, "--json").json["node"] == host


# --- changes --------------------------------------------------------------------------------------


def test_stop_and_rm_return_when_the_program_has_ended(at: Muster, cluster: ProgramsDaemon) -> None:
    serve(at)
    serve(at, "db")
    assert at("stop", "web").out == "web has stopped\n"
    assert len(cluster.cluster.running()) == 1
    assert at("start", "web").out.startswith("web runs on h")
    assert at("restart", "web").out.startswith("web runs on h")
    assert at("rm", "web", "db").out == "web is removed\ndb is removed\n"
    assert not cluster.cluster.running()
    assert at("stop", "web").code == 5


def test_an_unknown_name_does_not_spare_the_others(at: Muster, cluster: ProgramsDaemon) -> None:
    serve(at)
    serve(at, "db")
    outcome = at("rm", "web", "wbe", "db")
    assert (outcome.code, outcome.out) == (5, "web is removed\ndb is removed\n")
    assert outcome.stderr == "muster: there is no program 'wbe'\n  hint: muster ps\n"
    assert not cluster.cluster.running()


def test_an_ordinary_stop_is_no_failure(at: Muster) -> None:
    serve(at)
    at("stop", "web")
    assert "signal" not in at("ps").out
    assert "ended on h" in at("ps").out


@pytest.mark.slow
def test_a_job_that_is_started_again_shows_its_output(at: Muster) -> None:
    job = ("run", "--name", "job", "--once", "--", "exit", "3", "60")
    assert at(*job).code == 3
    for word in ("start", "restart"):
        again = at(word, "job")
        assert (again.code, again.out) == (3, "this is exit 3 60\n")


@pytest.mark.parametrize("option", ["--instance", "--copy"])
def test_a_move_takes_the_chosen_instance(at: Muster, daemon: FakeDaemon, option: str) -> None:
    serve(at, "db", "--replicas", "2")
    (free,) = {"h0", "h1", "h2"} - set(at("where", "db").out.split())
    assert at("move", "db", option, "1", "--to", free).out == f"db runs on {free}\n"
    assert [params.copy for params in daemon.params("programs.move")] == ["1"]


@pytest.mark.slow
def test_a_move_returns_when_the_program_runs_there(at: Muster, cluster: ProgramsDaemon) -> None:
    node = serve(at)
    there = "h0" if node != "h0" else "h1"
    id_of = {name: node for node, name in cluster.cluster.names.items()}
    assert at("move", "web", "--to", there).out == f"web runs on {there}\n"
    assert at("move", "web", "--to", id_of[node]).out == f"web runs on {node}\n"
    assert at("move", "web").out in ("web runs on h0\n", "web runs on h1\n", "web runs on h2\n")
    assert at("where", "web").out.split()[0] != node
    serve(at, "db", "--replicas", "2")
    assert "--instance N chooses one" in at("move", "db", "--to", there).stderr
    assert at("move", "web", "--to", "h9").code == 5


@pytest.mark.slow
def test_rebalance_moves_what_it_has_shown(at: Muster) -> None:
    assert "nothing to move" in at("rebalance").out
    for host in ("h1", "h2"):
        at("drain", host)
    for name in ("a", "b", "c"):
        serve(at, name, "--balance")
    serve(at, "fixed")
    at("run", "--name", "z", "--balance", "--", "only", "h0")
    for host in ("h1", "h2"):
        at("undrain", host)
    shown = at("rebalance")
    assert (shown.code, "confirm this with --yes" in shown.stderr) == (2, True)
    assert at("rebalance").out == shown.out, "nothing has moved yet"
    moved = at("rebalance", "--yes")
    assert (moved.code, moved.out) == (0, shown.out)
    assert "h0 has 5 programs, h1 has 0" in moved.out
    assert at("where", "z").out.split()[0] == "h0", "no other host can run it"
    assert at("where", "fixed").out.split()[0] == "h0"
    assert "nothing to move" in at("rebalance").out


def test_a_drain_returns_when_the_host_is_empty(at: Muster, cluster: ProgramsDaemon) -> None:
    serve(at, "web", "--prefer", "h1")
    assert at("drain", "h1").out == "h1 is empty\n"
    assert at("undrain", "h1").code == 0
    serve(at, "db", "--on", "h1")
    at("run", "-d", "--name", "other", "--on", "h2", "--", "sick")  # it starts for ever
    began = cluster.cluster.heap.now
    stuck = at("drain", "h1")
    assert stuck.code == 1
    assert "db stays on h1: no other host can run it: it may run on h1 only" in stuck.stderr
    assert cluster.cluster.heap.now - began < 3.0
    assert "the host is drained" in at("explain", "web").out


def test_a_drain_that_fails_has_moved_the_other_programs(at: Muster) -> None:
    serve(at, "web", "--prefer", "h1")
    serve(at, "db", "--on", "h1")
    stuck = at("drain", "h1")
    assert (stuck.code, "db stays on h1" in stuck.stderr, "web" in stuck.stderr) == (1, True, False)
    (instance,) = at("ps", "web", "--json").json["programs"][0]["copies"]
    assert instance["node"] != "h1"
    assert instance["age_s"] >= 3.0


@pytest.mark.parametrize(
    ("answer", "options", "code"),
    [(b"n\n", [], 1), (b"y\n", [], 0), (b"", ["--yes"], 0), (None, [], 0)],
)
def test_a_drain_names_the_programs_without_capacity_first(
    at: Muster, daemon: FakeDaemon, answer: bytes | None, options: list[str], code: int
) -> None:
    """A script gets a note, and goes on."""
    hosts = [HostRow(name="h1", copies=2, is_drained=False, homeless=["shop", "db"])]
    daemon.answers("programs.list", ProgramsResult(is_held=False, programs=[], hosts=hosts))
    outcome = at("drain", "h1", *options, stdin=answer or b"", stdin_tty=answer is not None)
    assert outcome.stderr.startswith("muster: no other host has enough memory for shop, db\n")
    assert (outcome.code, len(daemon.params("hosts.drain"))) == (code, 1 - code)


@pytest.mark.slow
def test_a_drain_waits_for_a_job(at: Muster, cluster: ProgramsDaemon) -> None:
    at("run", "--name", "job", "--once", "-d", "--on", "h1", "--", "exit", "0", "100")
    cluster.run(5.0)
    assert at("drain", "h1").code == 0
    assert cluster.cluster.heap.now > 100.0


@pytest.mark.slow
def test_a_job_that_hangs_promises_no_run_and_holds_no_drain(
    at: Muster, cluster: ProgramsDaemon
) -> None:
    at("run", "--name", "backup", "--cron", "* * * * *", "-d", "--on", "h1", "--", "serve")
    cluster.run(100.0)
    assert "next run" in at("ps").out, "the second run is not due yet"
    cluster.run(60.0)
    assert "next run" not in at("ps").out
    began = cluster.cluster.heap.now
    stuck = at("drain", "h1")
    assert stuck.code == 1
    assert "backup stays on h1: it still runs, so planned runs are left out" in stuck.stderr
    assert "muster stop ends" in stuck.stderr
    assert cluster.cluster.heap.now - began < 10.0


def test_an_address_is_declared_by_itself(at: Muster, daemon: FakeDaemon) -> None:
    outcome = at("address", "192.0.2.9/24", "--where", "is-primary")
    assert outcome.code == 0
    assert outcome.out.startswith("192.0.2.9/24 is on h")
    (params,) = daemon.params("programs.put")
    assert params.name == "address-192.0.2.9"
    assert params.program.task.where == ("/bin/sh", "-c", "is-primary")
    assert at("address", "192.0.2.9/24").code == 2


# --- a file ---------------------------------------------------------------------------------------

FILE = """
[web]
command = "serve 'two words'"
replicas = 2
env = { A = "1", PORT = 8080, MASK = "= 0x10" }
secret = { password = "web.password" }
on = ["h0", "h1"]

[db]
command = ["serve", "db"]
everywhere = false
"""


@pytest.fixture
def file(tmp_path: Path) -> Path:
    (tmp_path / "web.password").write_bytes(b"pw")
    (tmp_path / "programs.toml").write_text(FILE)
    return tmp_path / "programs.toml"


def test_apply_neither_prunes_a_database_nor_suggests_it(
    at: Muster, cluster: ProgramsDaemon, file: Path
) -> None:
    settings = Settings(directory="/srv/db", version=15)
    program = declarations("orders", settings, user="postgres", on=("h0", "h1", "h2"))["orders"]
    cluster.cluster.change(Put(PROGRAMS + "orders", record_bytes(program)))
    for options in ((), ("--prune",)):
        assert "orders" not in at("apply", str(file), "--yes", *options).out
    assert "orders" in at("ps").out


def test_a_file_declares_many_programs(
    at: Muster, daemon: FakeDaemon, cluster: ProgramsDaemon, file: Path
) -> None:
    serve(at, "old")
    outcome = at("apply", str(file), "--yes")
    *plan, web_hosts, db_host = outcome.out.splitlines()
    assert plan == [
        "create web: serve 'two words'",
        "create db: serve db",
        "not in the file, and kept: old",
    ]
    hosts = {
        process.copy: cluster.cluster.names[host.node]
        for host, process in cluster.cluster.running()
    }
    assert web_hosts == f"web runs on {hosts['web', '0']}, {hosts['web', '1']}"
    assert db_host == f"db runs on {hosts['db', '0']}"
    web = next(p for p in daemon.params("programs.put") if p.name == "web")
    assert web.program.task.command == ("serve", "two words")
    assert dict(web.program.task.environment) == {"A": "1", "PORT": "8080", "MASK": "= 0x10"}
    assert (web.program.replicas, web.program.on) == (2, ("h0", "h1"))
    assert web.secrets == {"password": b"pw"}
    again = at("apply", str(file), "--prune", "--yes")
    assert again.out.splitlines() == ["remove old", "unchanged: web, db", "removed: old"]
    empty = at("apply", "/dev/null", "--prune", "--yes")
    assert (empty.code, "--prune would remove all" in empty.stderr) == (2, True)
    cluster.run(3.0)
    assert [row["name"] for row in at("ps", "--json").json["programs"]] == ["db", "web"]
    at("stop", "db")
    assert at("apply", str(file), "--yes").out.startswith("start db\nunchanged: web\ndb runs on ")


def test_a_file_returns_when_its_programs_run_and_names_the_others(
    at: Muster, cluster: ProgramsDaemon, tmp_path: Path
) -> None:
    file = tmp_path / "programs.toml"
    commands = {"bad": "missing", "crash": "exit 3 1", "web": "serve"}
    tables = [f"[{name}]\ncommand = '{command}'\n" for name, command in commands.items()]
    jobs = [f"[{name}]\ncommand = 'missing'\ncron = '@{name}'\n" for name in ("daily", "weekly")]
    file.write_text("".join(tables + jobs))
    outcome = at("apply", str(file), "--yes")
    assert outcome.code == 1
    assert "bad waits: no host can run it: there is no program `missing`" in outcome.stderr
    assert "crash did not stay up on h" in outcome.stderr
    assert "daily waits: no host can run it" in outcome.stderr
    assert outcome.stderr.endswith("weekly: the same as daily\n")
    assert "web" not in outcome.stderr
    assert at("where", "web").code == 0


def test_a_file_fails_as_long_as_one_of_its_programs_is_down(at: Muster, tmp_path: Path) -> None:
    """Also if the command changes nothing."""
    file = tmp_path / "programs.toml"
    file.write_text("[bad]\ncommand = 'missing'\n[web]\ncommand = 'serve'\n")
    assert at("apply", str(file), "--yes").code == 1
    again = at("apply", str(file), "--yes")
    assert (again.code, again.out) == (1, "unchanged: bad, web\n")
    assert "bad waits: no host can run it: there is no program `missing`" in again.stderr
    assert "web" not in again.stderr


def test_a_file_that_does_not_fit_changes_nothing(
    at: Muster, file: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    serve(at, "old")
    monkeypatch.setattr("muster.scheduler.commands.apply.PROGRAMS_MAX", 2)
    outcome = at("apply", str(file), "--yes")
    assert outcome.code == 2
    assert "a cluster has at most 2 programs, and this would make 3" in outcome.stderr
    assert [row["name"] for row in at("ps", "--json").json["programs"]] == ["old"]


def test_a_file_is_counted_before_the_daemon_is_asked(tmp_path: Path) -> None:
    file = tmp_path / "programs.toml"
    file.write_text("".join(f"[p{number}]\ncommand = 'x'\n" for number in range(1001)))
    outcome = muster("apply", str(file), "--socket", str(tmp_path / "none"))
    assert "at most 1000 programs, and this would make 1001" in outcome.stderr


def test_a_file_that_is_interrupted_names_what_is_missing(
    at: Muster, file: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Somebody else has declared a program meanwhile, and there is no capacity for the second
    one."""
    monkeypatch.setattr("muster.scheduler.handlers.declarations.PROGRAMS_MAX", 1)
    outcome = at("apply", str(file), "--yes")
    assert outcome.code == 1
    assert "not changed yet: db; repeat this command" in outcome.stderr


@pytest.mark.slow
def test_a_file_gives_an_address_to_another_program(at: Muster, tmp_path: Path) -> None:
    file = tmp_path / "programs.toml"
    address = "address = '192.0.2.9/24'\n"
    web = "[web]\ncommand = 'serve'\n"
    db = "[db]\ncommand = 'serve'\n"
    file.write_text(web + address + db)
    assert at("apply", str(file), "--yes").code == 0
    assert at("run", "--name", "x", "--address", "192.0.2.9/32", "--", "serve").code == 2
    file.write_text(db + address + web)
    assert at("apply", str(file), "--yes").code == 0
    file.write_text("[new]\ncommand = 'serve'\n" + address)
    assert at("apply", str(file), "--yes").code == 2, "db would keep the address"
    assert at("apply", str(file), "--yes", "--prune").code == 0


def test_a_file_says_what_restarts(at: Muster, tmp_path: Path) -> None:
    serve(at)
    file = tmp_path / "programs.toml"
    file.write_text("[web]\ncommand = 'serve'\nenv = { A = '1' }\n")
    assert at("apply", str(file)).out == "change web (it restarts):\n  env A: added\n"
    file.write_text("[web]\ncommand = 'serve'\nprefer = ['h1']\n")
    assert at("apply", str(file)).out == "change web:\n  prefer: (none) -> h1\n"
    file.write_text("[web]\ncommand = 'serve'\nemail-to = ['a@example.org']\nstop-after = 9\n")
    assert at("apply", str(file)).out.splitlines() == [
        "change web (it restarts):",
        "  stop-after: 5s -> 9s",
        "  email-to: (none) -> a@example.org",
    ]


def test_a_file_is_shown_and_confirmed_before_it_changes_anything(at: Muster, file: Path) -> None:
    shown = at("apply", str(file))
    assert shown.code == 2, "nobody can confirm"
    assert shown.out == "create web: serve 'two words'\ncreate db: serve db\n"
    assert "confirm this with --yes" in shown.stderr
    no = at("apply", str(file), stdin=b"n\n", stdin_tty=True)
    assert no.code == 1
    assert no.out == shown.out
    assert "no programs" in at("ps").out
    assert at("apply", str(file), stdin=b"y\n", stdin_tty=True).code == 0
    assert at("apply", str(file)).code == 0, "nothing is left to confirm"


@pytest.mark.parametrize(
    ("text", "why"),
    [
        ("web = 1", "[web]: expected a table"),
        ("[web]\ncomand = 'x'", "[web]: unknown key 'comand' (did you mean command?)"),
        ("[web]\ncommand = 'x'\nname = 'y'", "[web]: unknown key 'name'"),
        ("[web]\ncommand = 'x'\nmemory = 'lots'", "[web]: memory: 'lots' is no size such as"),
        ("[web]\ncommand = 'x'\nwhen-alone = 'go'", "[web]: when-alone: unknown value 'go'"),
        ("[web]\ncommand = 'x'\nmemory = true", "[web]: memory: write each value in quotes"),
        ("[web]\ncommand = 'x'\nenv = { V = 1.10 }", "[web]: env.V: write each value in quotes"),
        (
            "[web]\ncommand = 'x'\nlabel = { rack = 0o7 }",
            "programs.toml: write 0o7 in quotes: a program would get 7",
        ),
        ("[web]\ncommand = 'x'\non = ['h1', 2.0]", "[web]: on: write each value in quotes"),
        ("[web]\ncommand = ['x', 1.10, true]", "[web]: command: write each value in quotes"),
        ("[web]\ncommand = 5.0", "[web]: command: write each value in quotes"),
        ("[web]\ncommand = 'x'\nonce = 'no'", "[web]: once: write true or false, without quotes"),
        ("[web]\ncommand = 'x'\non = ''", "[web]: on: it is empty: give it a value"),
        ("[web]\ncommand = 'x'\nsecret = { a = '' }", "[web]: --secret a=: name its file"),
        ("[web]\ncommand = 'x'\naddress = 'nas/24'", "[web]: 'nas/24' is no address"),
        (
            "address = '192.0.2.9/24'\n[web]\ncommand = 'x'\naddress = '192.0.2.9/32'",
            "[good]: 192.0.2.9 belongs to web: an address can be on one host only",
        ),
        ("[web]\ncommand = 'x'\ndata = ['/a', '/a/b']", "[web]: /a/b is inside /a"),
        ("[web]\ncommand = 'x'\non = 'h9'", "[web]: there is no member 'h9'"),
        ('[web]\ncommand = "it\'s"', "[web]: command: No closing quotation"),
        ("[web]\ncommand = 'x > /tmp/y'", "no shell reads the command: use sh -c 'x > /tmp/y'"),
        ("[web]\ncommand = './x'", "[web]: ./x: give the whole path"),
        ("[web]\ncommand = 'serve\u00a08000'", "[web]: command: it contains a no-break space"),
        ("[web]\nunits = 'nginx'", "[web]: units: write a list, such as"),
        ("[web]\nunits = []", "[web]: name one thing that it runs"),
        ("[web]\nmembers = ['nginx']", "[web]: members: write a list, such as"),
        ("[web]\nmembers = [{ comand = 'x' }]", "member 1: unknown key 'comand' (did you mean"),
        (
            "[web]\nmembers = [{ command = 'x' }, { command = 'y', address = '192.0.2.9/24' }]",
            "[web]: member 2: address is about the whole group: write it above the members",
        ),
        ("[web", "programs.toml:3: not valid TOML: expected"),
    ],
)
def test_a_wrong_file_changes_nothing_and_names_the_program(
    at: Muster, tmp_path: Path, text: str, why: str
) -> None:
    file = tmp_path / "programs.toml"
    file.write_text(f"[good]\ncommand = 'serve'\n{text}" if text != "web = 1" else text)
    outcome = at("apply", str(file), "--yes")
    assert outcome.code == 2
    assert why in outcome.stderr
    assert "no programs" in at("ps").out


def test_a_file_declares_groups(at: Muster, daemon: FakeDaemon, tmp_path: Path) -> None:
    file = tmp_path / "programs.toml"
    file.write_text("""
        [shop]
        units = ["mnt-nas.mount", "redis-server", "nginx.service"]
        address = "192.0.2.9/24"
        port = { http = 80 }
        health = "80"

        [wiki]
        stop-after = "20s"
        members = [
            { command = "redis-server --port 0", user = "redis", health = "redis-cli ping" },
            { command = "serve", memory = "200M", env = { A = "b" }, port = { wiki = 8000 } },
        ]
    """)
    assert at("apply", str(file)).out.splitlines() == [
        "create shop: mnt-nas.mount, redis-server, nginx.service; address 192.0.2.9/24",
        "create wiki: redis-server --port 0, serve",
    ]
    shop, wiki = (params.program for params in daemon.params("programs.put"))
    assert [each.unit for each in shop.task.members] == [
        *("mnt-nas.mount", "redis-server", "nginx.service")
    ]
    assert (shop.task.address, shop.task.stop_within_s) == ("192.0.2.9/24", 270.0)
    assert wiki.task.stop_within_s == 20.0
    assert wiki.ports == {"wiki": 8000}
    first, second = wiki.task.members
    assert (first.user, first.health.command) == ("redis", ("/bin/sh", "-c", "redis-cli ping"))
    assert (second.memory_bytes_max, second.environment) == (200 * 2**20, {"A": "b"})


def test_all_mistakes_of_a_file_are_named_at_once(at: Muster, tmp_path: Path) -> None:
    """First those that need no cluster."""
    file = tmp_path / "programs.toml"
    daily = "[a]\ncommand = 'x'\ncron = 'daily'\n"
    away = "[b]\ncommand = 'x'\non = 'h9'\n"
    file.write_text(f"{daily}{away}[c]\ncommand = 'x'\nmemory = 'lots'\n[d]\ncomand = 'x'\n")
    outcome = at("apply", str(file), "--yes")
    assert (outcome.code, re.findall(r"\[.\]", outcome.stderr)) == (2, ["[c]", "[d]"])
    file.write_text(daily + away)
    assert re.findall(r"\[.\]", at("apply", str(file), "--yes").stderr) == ["[a]", "[b]"]


def test_a_program_waits_for_the_slow_check_of_its_preferred_host(at: Muster) -> None:
    started = at("run", "--name", "web", "--prefer", "h2", "--", "slow", "3", "h2")
    assert started.out == "web runs on h2\n"


def test_a_move_waits_for_a_host_that_checks_slowly(at: Muster) -> None:
    """The daemon waits 8 s for that check, and must not take its absence for a refusal."""
    assert at("run", "--name", "web", "--prefer", "h0", "--", "slow", "20", "h1").code == 0
    moved = at("move", "web", "--to", "h1")
    assert (moved.code, moved.out) == (0, "web runs on h1\n")
    assert moved.stderr == "muster: web: the hosts check whether they can run it: waiting for h1\n"
