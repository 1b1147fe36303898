"""Commands that wait, against scripted answers: their progress, and their exit code as verdict."""

from __future__ import annotations

import fcntl
import os
import pty
import random
import re
import struct
import termios
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from msgspec.structs import replace

from muster.client.blocking import Client
from muster.client.errors import Unreachable
from muster.control.cli.main import run
from muster.control.cli.render import Terminal
from muster.scheduler.commands.progress import Activity, Reporter, activity_of
from muster_protocol.control.bases import DoneResult
from muster_protocol.control.connection import Code
from muster_protocol.control.methods import InfoResult
from muster_protocol.control.postgres import DatabaseRow, DatabasesResult, ServerRow
from muster_protocol.control.programs import (
    EndedRow,
    ExplainResult,
    InstanceRow,
    ProgramLogItem,
    ProgramRow,
    ProgramsResult,
    PutResult,
    RolloutRow,
)
from muster_protocol.programs.postgres.declaration import PRIMARY_LOCK
from muster_protocol.programs.reasons import Cause
from muster_protocol.programs.records import Health, Program, Task
from muster_protocol.programs.workloads import POSTGRES_COMMAND
from testkit.commandline import Outcome, muster
from testkit.fake_daemon import FakeDaemon, Stream, a_member, hello, refusal

Muster = Callable[..., Outcome]

POLL_S = 2.0
"""The time that passes between two answers."""

WEB = Program(
    task=Task(command=("serve",), health=Health(target="localhost:80")), version=9, number=2
)
RUN = ("run", "--name", "web", "--replace", "--", "serve")
TRIAL = RolloutRow(number=2, state="trial", good=1, is_new=True)
HEALTHY = replace(TRIAL, state="healthy", good=2)
FAILED = replace(
    TRIAL, state="failed", why="it was not healthy within 30 s", copy="0", node="n1", epoch=7
)
NO_QUORUM = refusal(Code.NOT_QUORATE, "no quorum")
ALARMING = re.compile(
    "cannot|fail(?!over)|no (other )?host|missing|hangs|refused|hint", re.IGNORECASE
)


def waiting(note: str = "", **fields: Any) -> InstanceRow:
    return InstanceRow(copy="0", state="waiting", note=note, **fields)


def on(node: str, state: str = "running", **fields: Any) -> InstanceRow:
    usual = InstanceRow(copy="0", state=state, node=node, age_s=60.0, epoch=7, version=9)
    return replace(usual, **fields)


def web(
    *instances: InstanceRow, rollout: RolloutRow | None = None, **fields: Any
) -> ProgramsResult:
    copies = [replace(each, copy=str(slot)) for slot, each in enumerate(instances)]
    program = replace(WEB, **fields)
    row = ProgramRow(
        name="web", state=copies[0].state, copies=copies, program=program, rollout=rollout
    )
    return ProgramsResult(is_held=False, programs=[row], hosts=[])


CRASHED = waiting(
    version=9, failures=1, ended=EndedRow(node="n1", epoch=7, code=3, why="", wall=0.0)
)
COPYING = "it moves to n2: its data go there first"

UNDER_WAY = (
    waiting(),
    waiting("the hosts check whether they can run it"),
    waiting("the hosts check whether they can run it: that takes long on n1"),
    waiting("the new leader waits for the hosts to report"),
    waiting("it pulls the image", pulling=["n1"]),
    waiting("it waits for n2, whose data somebody has chosen"),
    waiting("n1 is unresponsive, and is fenced before this starts elsewhere"),
    on(
        "n1", version=8, note=f"{COPYING}: 3 MiB to go", volume_bytes=2**23, missing_bytes=3 * 2**20
    ),
    on("n1", version=8, is_leaving=True),
    on("n1", "stopping", version=8),
    on("n1", note="musterd does not answer there"),
    on("n2", "starting", note="waiting for its health check (so far: status 503)"),
    on("n2", age_s=1.0),
    # The notes of earlier releases:
    waiting("no host can run it: the last check still hangs", is_refused=True),
    waiting("no host can run it (n1: the last check still hangs; n3: no user)", is_refused=True),
    waiting("it waits for n2, whose data somebody has chosen", is_refused=True),
    on("n1", version=8, note="it cannot move to n2: it has not checked yet whether it can"),
    on("n1", version=8, note="it cannot move to n2: its data go there first: 6 MiB are missing"),
    on("n1", version=8, note="it cannot move to n2: it has no replica of its volume yet"),
    on("n1", version=8, note="it cannot move to n2: it pulls the image"),
    on("n1", version=8, note="no other host can run it: its data go there first", is_refused=True),
    on("n2", "starting", note="its health check fails: status 503"),
)


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> SimpleNamespace:
    clock = SimpleNamespace(now=0.0, step_s=POLL_S, monotonic=lambda: clock.now)
    clock.sleep = lambda _seconds: setattr(clock, "now", clock.now + clock.step_s)
    monkeypatch.setattr("muster.scheduler.commands.waiting.time", clock)
    return clock


@pytest.fixture
def at(daemon: FakeDaemon, clock: SimpleNamespace) -> Muster:
    lines = [(7, "migrating"), (7, "no such table"), (8, "of the good version")]
    items = [ProgramLogItem(wall=0.0, node="n1", copy="0", epoch=e, text=t) for e, t in lines]
    daemon.answers("programs.logs", Stream(items))
    daemon.answers("programs.put", PutResult(name="web", outcome="changed", number=2))
    daemon.answers("programs.explain", ExplainResult(program=web(on("n1")).programs[0], choices=[]))
    daemon.answers("info", InfoResult(member=a_member(2, name="n2")))
    for method in ("programs.move", "programs.restart", "programs.start", "hosts.drain"):
        daemon.answers(method, DoneResult(message="web moves to n2"))
    return lambda *argv, **more: muster(*argv, environ={"MUSTER_SOCKET": str(daemon.path)}, **more)


# --- progress -------------------------------------------------------------------------------------


@pytest.mark.parametrize("argv", [RUN, ("restart", "web"), ("move", "web", "--to", "n2")])
def test_any_progress_that_ends_well_succeeds_and_never_reads_like_an_error(
    at: Muster, daemon: FakeDaemon, clock: SimpleNamespace, argv: tuple[str, ...]
) -> None:
    clock.step_s = 5.0  # three answers outlast the time for which a command waits for nothing
    rng = random.Random(len(argv))
    steps = [*UNDER_WAY, NO_QUORUM]
    rng.shuffle(steps)
    for first in range(0, len(steps), 6):
        trial, healthy = rng.choice([(TRIAL, HEALTHY), (None, None)])
        answers = [web(waiting(), rollout=trial)]
        for step in steps[first : first + 6]:
            answers += [step if step is NO_QUORUM else web(step, rollout=trial)] * 3
        daemon.answers("programs.list", *answers, web(on("n2"), rollout=healthy))
        outcome = at(*argv)
        assert (outcome.code, outcome.out) == (0, "web runs on n2\n"), outcome.stderr
        assert not ALARMING.search(outcome.stderr)
        lines = outcome.stderr.splitlines()
        assert len(set(lines)) == len(lines) > 0


@pytest.mark.parametrize("instance", UNDER_WAY[:13], ids=lambda instance: instance.note)
def test_ps_shows_progress_as_such(at: Muster, daemon: FakeDaemon, instance: InstanceRow) -> None:
    daemon.answers("programs.list", web(instance))
    assert not ALARMING.search(at("ps").out)


def test_each_piece_of_news_is_one_line_unless_it_is_over_at_once(
    at: Muster, daemon: FakeDaemon
) -> None:
    size = 6_710_886
    copies = [on("n1", note=COPYING, volume_bytes=size, missing_bytes=left) for left in (9, 5, 1)]
    steps = [
        on("n1"),
        *[on("n1", note="it pulls the image", pulling=["n2"])] * 2,
        *copies,
        on("n1", "stopping"),
        *[on("n2", "starting")] * 2,
        on("n2"),
    ]
    daemon.answers("programs.list", *map(web, steps))
    assert at("move", "web", "--to", "n2").stderr.splitlines() == [
        "muster: web: pulling the image on n2",
        "muster: web: copying 6.4 MiB to n2",
        "muster: web: waiting for its health check on n2",
    ]
    daemon.answers("programs.list", *map(web, steps))
    assert at("move", "web", "--to", "n2", "--json").stderr == ""


def test_a_rollout_counts_its_instances(at: Muster, daemon: FakeDaemon) -> None:
    two = web(on("n1"), on("n2"), on("n3", version=8), rollout=TRIAL)
    daemon.answers("programs.list", two, two, web(on("n1"), on("n2"), on("n3"), rollout=HEALTHY))
    assert at(*RUN).stderr == "muster: web: 2 of 3 instances run the new version\n"


def test_a_terminal_gets_a_bar_that_fits_its_width(at: Muster, daemon: FakeDaemon) -> None:
    copying = on("n1", note=COPYING, volume_bytes=2**32, missing_bytes=2**30)
    daemon.answers("programs.list", web(copying), web(copying), web(on("n2")))
    ours, theirs = pty.openpty()
    fcntl.ioctl(theirs, termios.TIOCSWINSZ, struct.pack("HHHH", 24, 50, 0, 0))
    with open(theirs, "w", encoding="utf-8") as tty, open(ours, "rb", buffering=0) as screen:
        terminal = Terminal(stdout=tty, stderr=tty, environ={"NO_COLOR": "1"})
        argv = ["move", "web", "--to", "n2", "--socket", str(daemon.path)]
        assert run(argv, terminal, environ={}) == 0
        shown = b""
        while not shown.endswith(b"\n"):
            shown += os.read(screen.fileno(), 4_096)
    lines = shown.decode().split("\r\x1b[2K")
    assert "[###############-----]  75 % web: copying 4 GiB …" in lines
    assert lines[-1] == "web runs on n2\r\n"


def test_a_terminal_gets_each_name_once_and_no_routine_step_beside_another() -> None:
    lines: list[str] = []
    terminal = SimpleNamespace(is_terminal=True, progress=lines.append)
    context: Any = SimpleNamespace(terminal=terminal, as_json=False)
    current = [
        Activity(name="shop", text="starting", is_routine=True),
        Activity(name="shop", text="rolling back"),
        Activity(name="shop", text="stopping on n1"),
        Activity(name="web", text="starting", is_routine=True),
    ]
    Reporter(context).show(current, now=0.0)
    assert lines == ["shop: rolling back; stopping on n1; web: starting"]


# --- stalls ---------------------------------------------------------------------------------------


def test_a_check_that_never_ends_leaves_the_outcome_open(
    at: Muster, daemon: FakeDaemon, clock: SimpleNamespace
) -> None:
    """Even if it alternates with another state."""
    clock.step_s = 20.0
    daemon.answers("programs.list", *[web(each) for each in UNDER_WAY[1:3]] * 20)
    outcome = at(*RUN)
    assert outcome.code == 1
    assert "this has not advanced for 2 min: the outcome is open" in outcome.stderr
    assert 120 < clock.now < 200


@pytest.mark.parametrize(("lefts", "code"), [(range(9, 0, -1), 0), ([5] * 9, 1)])
def test_a_copy_may_take_any_time_while_it_advances(
    at: Muster, daemon: FakeDaemon, clock: SimpleNamespace, lefts: list[int], code: int
) -> None:
    clock.step_s = 400.0
    steps = [on("n1", note=COPYING, volume_bytes=10, missing_bytes=left) for left in lefts]
    daemon.answers("programs.list", *map(web, steps), web(on("n2")))
    outcome = at("move", "web", "--to", "n2")
    assert (outcome.code, "the outcome is open" in outcome.stderr) == (code, bool(code))


def test_a_lost_quorum_leaves_the_outcome_open(
    at: Muster, daemon: FakeDaemon, clock: SimpleNamespace
) -> None:
    clock.step_s = 20.0
    daemon.answers("programs.list", NO_QUORUM)
    outcome = at(*RUN)
    assert outcome.code == 4
    assert "the change is stored, but no leader answers: the outcome is open" in outcome.stderr


@pytest.mark.parametrize("options", [(), ("--timeout", "3")])
def test_a_status_without_a_quorum_claims_no_change(
    at: Muster, daemon: FakeDaemon, clock: SimpleNamespace, options: tuple[str, ...]
) -> None:
    clock.step_s = 20.0
    daemon.answers("postgres.list", NO_QUORUM)
    began = clock.now
    outcome = at("postgres", "status", *options)
    assert (outcome.code, "stored" in outcome.stderr) == (4, False)
    assert (clock.now > began) == (not options)


# --- moves and drains -----------------------------------------------------------------------------


def test_a_move_asks_an_older_daemon_again_while_the_host_checks(
    at: Muster, daemon: FakeDaemon
) -> None:
    busy = refusal(Code.CONFLICT, "n2 cannot run web: it has not checked yet whether it can")
    daemon.answers("programs.list", web(on("n1")))
    daemon.answers("programs.move", busy, DoneResult(message="web moves to n2"))
    assert at("move", "web", "--to", "n2").code == 8, "from this release, that is a program's text"
    daemon.greeting = hello(minor=4)
    daemon.answers("programs.move", busy, busy, DoneResult(message="web moves to n2"))
    daemon.answers("programs.list", web(on("n1")), web(on("n2")))
    assert at("move", "web", "--to", "n2").code == 0
    daemon.answers("programs.move", refusal(Code.CONFLICT, "n2 cannot run web: no such user"))
    assert at("move", "web", "--to", "n2").code == 8


def test_a_refused_move_says_nothing_of_a_new_version(at: Muster, daemon: FakeDaemon) -> None:
    daemon.answers("programs.list", web(on("n1", note="it cannot move to n2: its disk is full")))
    outcome = at("move", "web", "--to", "n2")
    assert outcome.code == 1
    assert "web has not moved: it cannot move to n2: its disk is full" in outcome.stderr
    assert "version" not in outcome.stderr


def test_a_move_fails_if_the_program_crashes_there(at: Muster, daemon: FakeDaemon) -> None:
    crashed = replace(CRASHED, ended=replace(CRASHED.ended, node="n2"))
    daemon.answers("programs.list", web(on("n1")), web(on("n1")), web(crashed))
    outcome = at("move", "web", "--to", "n2")
    assert (outcome.code, "web did not stay up on n2: exit code 3" in outcome.stderr) == (1, True)


@pytest.mark.parametrize(("last", "code"), [(on("n1"), 0), (CRASHED, 1)])
def test_a_drain_waits_until_its_programs_work_elsewhere(
    at: Muster, daemon: FakeDaemon, last: InstanceRow, code: int
) -> None:
    """Another instance that was down before does not count."""
    steps = [on("n2"), *[on("n1", "starting")] * 6, last]
    daemon.answers("programs.list", *(web(each, CRASHED) for each in steps))
    outcome = at("drain", "n2")
    assert len(daemon.params("programs.list")) == len(steps)
    assert (outcome.code, outcome.out) == (code, "" if code else "n2 is empty\n")
    assert ("do not work elsewhere yet: web" in outcome.stderr) == bool(code)


@pytest.mark.parametrize(("promotion_s", "code"), [(30, 0), (300, 1)])
def test_a_drain_waits_for_the_next_primary_of_a_database(at, daemon, promotion_s, code):
    address = Task(address="192.0.2.9/24", where=("flock", PRIMARY_LOCK))
    staying = on("n2", note="it is not the primary", cause=Cause("no-other-host"), is_refused=True)
    steps = [on("n2"), *[staying] * int(promotion_s / POLL_S), on("n1")]
    daemon.answers("programs.list", *(web(each, task=address) for each in steps))
    outcome = at("drain", "n2")
    assert outcome.code == code
    assert "waiting for the next primary" in outcome.stderr
    assert "it is not the primary" in outcome.stderr


def database(running, *, commits=False):
    servers = [ServerRow(node=f"n{each}", role="standby", instance=each) for each in running]
    row = DatabaseRow(
        name="web", version=15, url="", primary="", servers=servers, is_writable=commits,
        is_stopped=False, needs_recovery=False, is_restoring=False, problems={},
    )  # fmt: skip
    return DatabasesResult(databases=[row])


WHOLE = database("123", commits=True)


@pytest.mark.parametrize(
    ("states", "options", "code"),
    [
        ([WHOLE, WHOLE, database("13"), database("13", commits=True)], (), 0),
        ([WHOLE, WHOLE, database("13")], (), 1),
        ([WHOLE, database("3"), database("13", commits=True)], (), 1),  # without any delay
        ([WHOLE, database("3")], ("--no-vote",), 0),
        ([database("23")], (), 0),  # this host was of no use to it before, either
    ],
)
def test_a_drain_checks_the_commits_itself_if_the_leader_does_not(
    at, daemon, states, options, code
):
    server = {"task": Task(command=POSTGRES_COMMAND), "everywhere": True}
    daemon.answers("programs.list", web(on("n2"), **server), web(on("n1"), **server))
    daemon.answers("postgres.list", *states)
    daemon.answers("hosts.undrain", DoneResult(message=""))
    outcome = at("drain", "n2", *options)
    assert outcome.code == code
    assert ("web cannot commit without n2, so the drain is undone" in outcome.stderr) == bool(code)
    assert len(daemon.params("hosts.undrain")) == code


@pytest.mark.parametrize(
    ("details", "refusals", "code", "waited_s"),
    [({"temporary": True}, 10, 0, 20), ({"temporary": True}, 99, 8, 122), ({}, 10, 8, 0)],
)
def test_a_drain_waits_for_a_limited_time_while_its_refusal_is_temporary(
    at, daemon, clock, details, refusals, code, waited_s
):
    refused = replace(refusal(Code.CONFLICT, "db has no standby yet"), details=details)
    daemon.answers("hosts.drain", *[refused] * refusals, DoneResult(message=""))
    daemon.answers("programs.list", web(on("n1")))
    outcome = at("drain", "n2")
    assert (outcome.code, clock.now) == (code, waited_s)
    assert ("not yet: db has no standby yet" in outcome.stderr) == bool(details)


def test_a_drain_follows_a_program_that_has_arrived_while_it_was_refused(at, daemon):
    refused = replace(refusal(Code.CONFLICT, "db has no standby yet"), details={"temporary": True})
    daemon.answers("hosts.drain", refused, DoneResult(message=""))
    daemon.answers("programs.list", *map(web, [on("n1"), on("n2"), CRASHED]))
    outcome = at("drain", "n2")
    assert (outcome.code, "do not work elsewhere yet: web" in outcome.stderr) == (1, True)


def test_a_drain_is_no_crash_of_a_program_that_has_failed_before(
    at: Muster, daemon: FakeDaemon
) -> None:
    stopped = replace(CRASHED, ended=replace(CRASHED.ended, code=0, was_interrupted=True))
    steps = [on("n2"), *[stopped] * 4, on("n1")]
    daemon.answers("programs.list", *map(web, steps))
    outcome = at("drain", "n2")
    assert (outcome.code, outcome.out) == (0, "n2 is empty\n")


# --- rollouts -------------------------------------------------------------------------------------


def test_a_version_that_runs_has_not_passed_until_the_leader_says_so(
    at: Muster, daemon: FakeDaemon
) -> None:
    failed = replace(FAILED, note="there is no rollback: no snapshot is kept")
    trial = [web(on("n1"), rollout=TRIAL)] * 6
    daemon.answers("programs.list", *trial, web(on("n1", "starting"), rollout=failed))
    outcome = at(*RUN)
    assert (outcome.code, outcome.out) == (1, "")
    *lines, hint = outcome.stderr.splitlines()
    assert lines == [
        "muster: version 2 of web has failed on n1: it was not healthy within 30 s",
        "muster:   migrating",
        "muster:   no such table",
        "muster: there is no rollback: no snapshot is kept",
    ]
    assert "muster rollback web returns to version 1" in hint


def test_a_failure_names_no_rollback_without_a_good_version(at: Muster, daemon: FakeDaemon) -> None:
    daemon.answers("programs.list", web(CRASHED, rollout=replace(FAILED, good=0, is_new=False)))
    daemon.answers("programs.logs", NO_QUORUM)
    outcome = at(*RUN)
    assert (outcome.code, "rollback" in outcome.stderr) == (1, False)
    assert "web did not stay up on n1: exit code 3" in outcome.stderr


@pytest.mark.parametrize(
    ("last", "ending"),
    [
        (on("n2", version=10), "web runs version 1 again on n2"),
        (replace(CRASHED, version=10), "the rollback has not brought it back: web did not stay up"),
    ],
)
def test_a_rollback_by_the_leader_is_awaited_and_is_a_failure(
    at: Muster, daemon: FakeDaemon, last: InstanceRow, ending: str
) -> None:
    rollout = replace(FAILED, state="rolled-back", note="its data are set aside on n1")
    steps = [CRASHED, *[on("n2", "starting", version=10)] * 5, last]
    daemon.answers("programs.list", *(web(s, rollout=rollout, number=1, version=10) for s in steps))
    outcome = at(*RUN)
    assert outcome.code == 1
    for part in ("no such table", "was rolled back to version 1", "set aside on n1", ending):
        assert part in outcome.stderr
    assert "muster rollback" not in outcome.stderr


def test_a_version_that_somebody_replaces_is_a_failure(at: Muster, daemon: FakeDaemon) -> None:
    later = replace(HEALTHY, number=3)
    trial = web(on("n1"), rollout=TRIAL)
    daemon.answers("programs.list", trial, web(on("n1"), rollout=later, number=3))
    assert at(*RUN).code == 0, "that declaration has not changed what runs"
    replaced = web(on("n1", version=10), rollout=later, number=3, version=10)
    daemon.answers("programs.list", trial, replaced)
    outcome = at(*RUN)
    assert outcome.code == 1
    assert "somebody has replaced version 2 of web by version 3" in outcome.stderr


def test_an_earlier_failure_is_not_this_commands(at: Muster, daemon: FakeDaemon) -> None:
    rollout = replace(FAILED, state="rolled-back")
    daemon.answers("programs.list", web(on("n1"), rollout=rollout, number=1))
    daemon.answers("programs.put", PutResult(name="web", outcome="unchanged", number=1))
    assert (at("start", "web").code, at(*RUN).code) == (0, 0)


def test_apply_sees_a_failure_while_it_waits_for_another_program(
    at: Muster, daemon: FakeDaemon, tmp_path: Path
) -> None:
    """When the first one runs, the second one is between two of its crashes."""

    def both(slow: InstanceRow, other: InstanceRow) -> ProgramsResult:
        rows = [replace(web(slow).programs[0], name="slow"), *web(other).programs]
        return ProgramsResult(is_held=False, programs=rows, hosts=[])

    (tmp_path / "two.toml").write_text("[slow]\ncommand = 'a'\n[web]\ncommand = 'b'\n")
    daemon.answers("programs.put", lambda r: PutResult(name=r.params["name"], outcome="created"))
    starting = on("n1", "starting")
    steps = [both(starting, CRASHED)] * 3 + [both(starting, on("n1")), both(on("n1"), on("n1"))]
    daemon.answers("programs.list", *steps)
    outcome = at("apply", str(tmp_path / "two.toml"), "--yes")
    assert (outcome.code, "web did not stay up on n1" in outcome.stderr) == (1, True)


@pytest.mark.parametrize(
    ("rollout", "note"),
    [
        (TRIAL, "version 2 is on trial"),
        (FAILED, "within 30 s; muster rollback web returns to version 1"),
        (replace(FAILED, good=3), "within 30 s; muster rollback web --to 3 returns to version 3"),
        (replace(FAILED, state="rolled-back"), "within 30 s; it was rolled back to version 1"),
        (HEALTHY, ""),
    ],
)
def test_ps_and_explain_show_a_rollout(
    at: Muster, daemon: FakeDaemon, rollout: RolloutRow, note: str
) -> None:
    listed = web(on("n1"), rollout=rollout)
    daemon.answers("programs.list", listed)
    daemon.answers("programs.explain", ExplainResult(program=listed.programs[0], choices=[]))
    for out in (at("ps").out, at("explain", "web").out):
        assert note in out
        assert ("version" in out) == bool(note)


def test_ps_does_not_show_the_new_command_for_an_old_instance(
    at: Muster, daemon: FakeDaemon
) -> None:
    daemon.answers("programs.list", web(on("n1"), on("n2", version=8), rollout=FAILED))
    new, old = at("ps").out.splitlines()[1:3]
    assert new.endswith("serve")
    assert old.endswith("(earlier version)")


def test_a_repeated_failure_is_reported_at_once_unless_it_is_up_again(
    at: Muster, daemon: FakeDaemon, clock: SimpleNamespace
) -> None:
    daemon.answers("programs.put", PutResult(name="web", outcome="unchanged", number=2))
    daemon.answers("programs.list", web(on("n1", "starting"), rollout=FAILED))
    outcome = at(*RUN)
    assert (outcome.code, clock.now) == (1, 0.0)
    assert "version 2 of web has failed on n1" in outcome.stderr
    steps = [on("n2", version=8), on("n2", "starting"), on("n2")]
    recovering = [web(on("n1"), each, rollout=FAILED) for each in steps]
    daemon.answers("programs.list", *recovering, web(on("n1"), on("n2"), rollout=HEALTHY))
    assert at(*RUN).code == 0
    daemon.answers("programs.list", *recovering, web(CRASHED, on("n2"), rollout=FAILED))
    assert at(*RUN).code == 1


def test_a_command_whose_token_expires_says_that_the_rollout_goes_on(
    at: Muster, daemon: FakeDaemon
) -> None:
    expired = refusal(Code.PERMISSION, "the token ci has expired")
    daemon.answers("programs.list", web(on("n1", "starting"), rollout=TRIAL), expired)
    outcome = at(*RUN)
    assert outcome.code != 0
    assert "the token ci has expired" in outcome.stderr
    assert "the change is stored, and goes on: muster ps web" in outcome.stderr


@pytest.mark.parametrize("state", ["starting", "running"])
def test_a_member_that_crashes_is_news_without_a_health_check(
    at: Muster, daemon: FakeDaemon, state: str
) -> None:
    notes = ["db: it is slow"] * 7 + ["app: it restarts, because it ended with exit code 1"] * 2
    task = Task(command=("serve",))
    steps = [web(on("n1", state, note=note), rollout=TRIAL, task=task) for note in notes]
    daemon.answers("programs.list", *steps, web(on("n1"), rollout=HEALTHY))
    assert at(*RUN).stderr.count(notes[-1]) == 1


def test_the_step_of_a_rollout_fits_into_80_columns(
    at: Muster, daemon: FakeDaemon, monkeypatch: pytest.MonkeyPatch
) -> None:
    lines: list[str] = []
    monkeypatch.setattr(Terminal, "progress", lambda _self, text: lines.append(text))
    trial = web(on("n1"), on("n2", "starting"), on("n3", version=8), rollout=TRIAL)
    daemon.answers("programs.list", trial, web(on("n1"), rollout=HEALTHY))
    at(*RUN)
    assert "[######--------------]  33 % web: 1 of 3; waiting for its health check on n2" in lines


def test_a_wait_outlasts_a_restart_of_the_daemon_but_not_its_end(
    at: Muster, daemon: FakeDaemon, clock: SimpleNamespace, monkeypatch: pytest.MonkeyPatch
) -> None:
    ask = Client.call
    back_at = 20.0

    def ask_unless_down(client: Client, method: str, **fields: Any) -> Any:
        if method == "programs.list" and clock.now < back_at:
            raise Unreachable("no daemon at its socket")
        return ask(client, method, **fields)

    monkeypatch.setattr(Client, "call", ask_unless_down)
    daemon.answers("programs.list", web(on("n1"), rollout=HEALTHY))
    assert at(*RUN).code == 0
    back_at = 999.0
    outcome = at(*RUN)
    assert outcome.code == 3
    assert "the change is stored, and goes on: muster ps web" in outcome.stderr


@pytest.mark.parametrize(
    ("count", "verdict"), [(2, "p1 runs on n1"), (21, "21 programs run: muster ps shows where")]
)
def test_apply_says_what_it_creates_and_where_that_runs(
    at: Muster, daemon: FakeDaemon, tmp_path: Path, count: int, verdict: str
) -> None:
    names = [f"p{number}" for number in range(count)]
    group = (
        "data = '/srv/a'\naddress = '192.0.2.1/24'\nmembers = [{image = 'a:1'}, {command = 'b'}]"
    )
    file = tmp_path / "all.toml"
    file.write_text(f"[p0]\n{group}\n" + "".join(f"[{n}]\ncommand = 'c'\n" for n in names[1:]))
    daemon.answers("programs.put", lambda r: PutResult(name=r.params["name"], outcome="created"))
    up = web(on("n1"))
    daemon.answers(
        "programs.list", replace(up, programs=[replace(up.programs[0], name=n) for n in names])
    )
    first, *_, last = at("apply", str(file), "--yes").out.splitlines()
    assert (first, last) == ("create p0: a:1, b; data in /srv/a; address 192.0.2.1/24", verdict)
    assert len(at("apply", str(file), "--yes", "--json").json["programs"]) == count


def test_a_hint_after_apply_names_the_file(at: Muster, daemon: FakeDaemon, tmp_path: Path) -> None:
    (tmp_path / "web.toml").write_text("[web]\ncommand = 'b'\n")
    daemon.answers("programs.list", web(CRASHED, rollout=FAILED))
    assert "edit its file" in at("apply", str(tmp_path / "web.toml"), "--yes").stderr


def test_an_unknown_value_names_its_option(at: Muster) -> None:
    outcome = at("run", "--on-failure", "revert", "--name", "web", "--", "serve")
    assert "muster run --on-failure: unknown value 'revert'" in outcome.stderr


def test_a_stopping_instance_shows_the_progress_of_its_final_snapshot() -> None:
    note = "verifying the final snapshot"
    instance = on("n1", "stopping", note=note, volume_bytes=10, missing_bytes=3)
    activity = activity_of(ProgramRow(name="wiki", state="stopping", copies=[]), instance)
    assert (activity.text, activity.done, activity.total) == (note, 7, 10)
