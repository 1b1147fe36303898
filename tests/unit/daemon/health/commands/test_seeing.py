"""The requests and the output of `monitor`, `events` and `debug bundle`."""

from __future__ import annotations

import hashlib
import io
import json
import os
import re
import stat
import tarfile
from pathlib import Path
from typing import Any

import msgspec
import pytest

from muster.control.cli.context import Exit
from muster.health.commands.moments import moment
from muster.health.events.records import encode_as_record, encode_header
from muster_protocol.control.connection import Code
from muster_protocol.control.health import LearntRow, PaceRow, PerformanceResult, ProblemRow
from muster_protocol.control.methods import EventItem, FileSlice, LogItem, MetricsResult
from muster_protocol.control.programs import InstanceRow, ProgramRow, ProgramsResult
from muster_protocol.health.events import Draft
from testkit.client_time import hold_time
from testkit.commandline import Outcome, muster
from testkit.fake_daemon import HANG_UP, SILENCE, FakeDaemon, Stream, a_status, refusal


def at(daemon: FakeDaemon, *argv: str) -> Outcome:
    return muster(*argv, environ={"MUSTER_SOCKET": str(daemon.path), "HOME": "/nonexistent"})


def a_line(text: str = "12:00:00.000 info a.b  part=node", level: str = "info") -> LogItem:
    return LogItem(time="2026-11-29T12:00:00.000Z", level=level, part="node", event="a.b",
                   fields={"n": 1}, text=text)  # fmt: skip


def an_event(number: int = 1, **changes: Any) -> EventItem:
    usual = EventItem(number=number, wall=1_795_953_600.0, type="member.failed", severity="error",
                      subject="web2", words="web2 has failed", cause="no ack")  # fmt: skip
    return msgspec.structs.replace(usual, **changes)


# --- monitor ------------------------------------------------------------------------------------


@pytest.mark.parametrize("option", ["--component", "--part"])
def test_monitor_shows_lines_and_how_many_were_lost(daemon: FakeDaemon, option: str) -> None:
    daemon.answers("monitor", Stream([a_line(), LogItem(lost=42), a_line("first\n    second")]))
    outcome = at(daemon, "monitor", "--level", "debug", option, "node", "--last", "3")
    assert outcome.code == 3, "its end is the daemon's"
    assert outcome.out.splitlines() == [
        "12:00:00.000 info a.b  part=node",
        "… 42 lines lost: the reader is too slow",
        "first",
        "    second",
    ]
    (asked,) = daemon.params("monitor")
    assert (asked.level, asked.part, asked.last, asked.follow) == ("debug", "node", 3, True)


def test_monitor_gives_a_line_of_json_for_each(daemon: FakeDaemon) -> None:
    daemon.answers("monitor", Stream([a_line(), LogItem(lost=2)]))
    first, second = map(json.loads, at(daemon, "monitor", "--json").out.splitlines())
    assert (first["event"], first["fields"], first["lost"]) == ("a.b", {"n": 1}, 0)
    assert second["lost"] == 2


def test_a_terminal_obeys_nothing_that_a_line_holds(daemon: FakeDaemon) -> None:
    daemon.answers("monitor", Stream([a_line("\x1b]0;owned\x07")]))
    assert "\x1b" not in at(daemon, "monitor").out


@pytest.mark.parametrize("end", [[], [HANG_UP]], ids=["in order", "killed"])
@pytest.mark.parametrize("argv", [("monitor",), ("events", "-f")])
def test_the_end_of_the_daemon_is_reported_and_has_its_exit_code(
    daemon: FakeDaemon, argv: tuple[str, ...], end: list[Any]
) -> None:
    daemon.answers("monitor", Stream([a_line(), *end]))
    daemon.answers("events", Stream([an_event(), *end]))
    outcome = at(daemon, *argv)
    assert outcome.code == 3
    assert outcome.stderr.startswith("muster: the daemon has ended")


def test_monitor_without_a_daemon_says_where_it_looked(tmp_path: Path) -> None:
    outcome = muster("monitor", environ={"MUSTER_SOCKET": str(tmp_path / "none")})
    assert outcome.code == 3
    assert "the socket does not exist" in outcome.stderr


def test_a_daemon_that_is_too_old_is_reported(daemon: FakeDaemon) -> None:
    outcome = at(daemon, "monitor")
    assert (outcome.code, outcome.stderr) == (1, "muster: no monitor here\n")


# --- events -------------------------------------------------------------------------------------


def test_events_are_shown_with_words_and_cause(daemon: FakeDaemon) -> None:
    daemon.answers("events", Stream([an_event(), an_event(2, cause="", severity="info")]))
    wrongs = {
        "member": "did you mean 'member.*'?",
        "member.faild": "did you mean member.failed?",
        "x.*": "agent.*, ",
    }
    for wrong, hint in wrongs.items():
        outcome = at(daemon, "events", "--follow", "--type", wrong)
        assert outcome.code == 2
        assert hint in outcome.stderr
    lines = at(daemon, "events", "--limit", "7", "--type", "member.*").out.splitlines()
    assert lines[0][20:] == " error    member.failed       web2 has failed (no ack)"
    assert lines[1].endswith("info     member.failed       web2 has failed")
    (asked,) = daemon.params("events")
    assert (asked.limit, asked.pattern, asked.since, asked.follow) == (7, "member.*", 0.0, False)


def test_all_events_since_a_time_are_shown(daemon: FakeDaemon) -> None:
    daemon.answers("events", Stream([an_event()]))
    for words in ([], ["--since", "1h"], ["--since", "1h", "--limit", "3"]):
        at(daemon, "events", *words)
    newest, since, some = (asked.limit for asked in daemon.params("events"))
    assert newest == 50 < 10**6 < since
    assert some == 3


def test_events_as_json_are_one_result_and_followed_one_line_each(daemon: FakeDaemon) -> None:
    daemon.answers("events", Stream([an_event(), an_event(2)]))
    result = at(daemon, "events", "--json").json
    assert result["schema"] == "muster.events/1"
    assert [event["number"] for event in result["events"]] == [1, 2]
    lines = at(daemon, "events", "-f", "--json").out.splitlines()
    assert [json.loads(line)["type"] for line in lines] == ["member.failed"] * 2
    assert daemon.params("events")[-1].follow


def test_no_events_are_said_to_be_none(daemon: FakeDaemon) -> None:
    daemon.answers("events", Stream([]))
    assert at(daemon, "events").out == "no events\n"


def test_events_that_are_gone_are_counted(daemon: FakeDaemon) -> None:
    daemon.answers("events", Stream([an_event(9, missed=5)]))
    assert at(daemon, "events", "-f").out.splitlines()[0] == "… 5 older events are no longer stored"


def test_since_is_an_age_or_a_moment(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("time.time", lambda: 1_000_000.0)
    assert moment("90s") == 999_910.0
    assert moment("1.5h") == 994_600.0
    assert moment("3d") == 740_800.0
    assert moment("2026-11-29T03:00:00+00:00") == 1_795_921_200.0


@pytest.mark.parametrize("text", ["yesterday", "-5m", "5x", "2026-13-01", "9" * 12 + "d"])
def test_what_is_no_time_is_reported_with_what_is(daemon: FakeDaemon, text: str) -> None:
    outcome = at(daemon, "events", f"--since={text}")
    assert outcome.code == 2
    assert "30s, 10m, 2h" in outcome.stderr


# --- debug bundle -------------------------------------------------------------------------------


def a_full_daemon(daemon: FakeDaemon) -> None:
    """Answers what a bundle asks, as far as the fake knows it; the rest is refused."""
    daemon.answers("status", a_status())
    daemon.answers("debug.metrics", MetricsResult(text="muster_members 3\n"))
    daemon.answers("events", Stream([an_event()]))
    daemon.answers("monitor", Stream([a_line()]))
    slices = [FileSlice(name="flight-0.rec", offset=0, data=b"one"),
              FileSlice(name="flight-0.rec", offset=3, data=b"two")]  # fmt: skip
    daemon.answers("debug.flight", Stream(slices))


def contents(path: Path) -> dict[str, bytes]:
    """What is in a bundle, by name below its directory."""
    with tarfile.open(fileobj=io.BytesIO(path.read_bytes())) as tar:
        return {
            info.name.partition("/")[2]: tar.extractfile(info).read()  # type: ignore[union-attr]
            for info in tar
        }


def test_a_bundle_holds_what_was_answered_and_says_what_was_not(
    daemon: FakeDaemon, tmp_path: Path
) -> None:
    a_full_daemon(daemon)
    path = tmp_path / "b.tar.gz"
    outcome = at(daemon, "debug", "bundle", "--output", str(path), "--json")
    assert outcome.code == 0
    held = contents(path)
    assert json.loads(held["status.json"])["verdict"] == "HEALTHY"
    assert held["metrics.txt"] == b"muster_members 3\n"
    assert held["log.txt"] == b"2026-11-29T12:00:00.000Z 12:00:00.000 info a.b  part=node\n"
    assert json.loads(held["events.jsonl"])["words"] == "web2 has failed"
    manifest = json.loads(held.pop("MANIFEST.json"))
    assert {file["name"] for file in manifest["files"]} == set(held)
    for file in manifest["files"]:
        data = held[file["name"]]
        assert (file["size_bytes"], file["sha256"]) == (len(data), hashlib.sha256(data).hexdigest())
    missing = {lack["name"]: lack["reason"] for lack in manifest["missing"]}
    assert missing["raft.json"] == "no raft here"
    assert "--with-flight" in missing["flight"]
    assert outcome.json["missing"] == manifest["missing"]
    assert daemon.params("debug.flight") == []


def test_a_flight_record_is_put_together_where_it_is_asked_for(
    daemon: FakeDaemon, tmp_path: Path
) -> None:
    a_full_daemon(daemon)
    path = tmp_path / "b.tar.gz"
    assert at(daemon, "debug", "bundle", "--with-flight", "--output", str(path)).code == 0
    assert contents(path)["flight/flight-0.rec"] == b"onetwo"


def test_a_bundle_has_no_token(daemon: FakeDaemon, tmp_path: Path) -> None:
    token = f"muster_{'7' * 48}_{'a' * 32}"
    a_full_daemon(daemon)
    daemon.answers("status", a_status(reason=f"a program has printed {token}"))
    path = tmp_path / "b.tar.gz"
    environ = {"MUSTER_SOCKET": str(daemon.path), "MUSTER_TOKEN": token}
    assert muster("debug", "bundle", "--output", str(path), environ=environ).code == 0
    held = b"".join(contents(path).values())
    assert b"has printed muster_(hidden)" in held
    assert b"7" * 48 not in held


def test_a_bundle_is_its_owners_alone_and_overwrites_nothing(
    daemon: FakeDaemon, tmp_path: Path
) -> None:
    a_full_daemon(daemon)
    path = tmp_path / "b.tar.gz"
    umask = os.umask(0)
    try:
        assert at(daemon, "debug", "bundle", "--output", str(path)).code == 0
    finally:
        os.umask(umask)
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    before = path.read_bytes()
    outcome = at(daemon, "debug", "bundle", "--output", str(path))
    assert outcome.code == 1
    assert "does not overwrite it" in outcome.stderr
    assert path.read_bytes() == before
    dangling = tmp_path / "link"
    dangling.symlink_to(tmp_path / "elsewhere")
    assert at(daemon, "debug", "bundle", "--output", str(dangling)).code == 1
    assert sorted(entry.name for entry in tmp_path.iterdir() if "tmp" in entry.name) == []
    assert not (tmp_path / "elsewhere").exists()


def test_a_bundle_that_cannot_be_written_leaves_nothing(daemon: FakeDaemon, tmp_path: Path) -> None:
    a_full_daemon(daemon)
    outcome = at(daemon, "debug", "bundle", "--output", str(tmp_path / "no" / "b.tar.gz"))
    assert outcome.code == 1
    assert "No such file or directory" in outcome.stderr
    assert ".tmp" not in outcome.stderr, "nobody asked for that one"


def test_without_a_daemon_a_bundle_holds_what_can_be_read_and_says_so(tmp_path: Path) -> None:
    state = tmp_path / "state"
    state.mkdir()
    event = Draft("node.started", "the node has started").numbered(1, 0.0)
    (state / "events.0").write_bytes(encode_header(1) + encode_as_record(event) + b"torn")
    (state / "flight-0.rec").write_bytes(b"record")
    path = tmp_path / "b.tar.gz"
    outcome = muster(
        "debug", "bundle", "--output", str(path), "--state-dir", str(state), "--with-flight",
        environ={"MUSTER_SOCKET": str(tmp_path / "none")},
    )  # fmt: skip
    assert outcome.code == 3
    assert "no daemon answered" in outcome.stderr
    held = contents(path)
    assert json.loads(held["events.jsonl"])["type"] == "node.started"
    assert held["flight/flight-0.rec"] == b"record"
    missing = {lack["name"] for lack in json.loads(held["MANIFEST.json"])["missing"]}
    assert {"status.json", "metrics.txt", "log.txt"} <= missing
    assert "platform.json" in held


def test_what_a_daemons_user_has_linked_into_its_directory_is_not_bundled(tmp_path: Path) -> None:
    """The bundle leaves this host, and may be made by root."""
    state = tmp_path / "state"
    state.mkdir()
    (tmp_path / "shadow").write_bytes(b"somebody's password")
    (state / "flight-0.rec").symlink_to(tmp_path / "shadow")
    os.mkfifo(state / "flight-1.rec")
    path = tmp_path / "b.tar.gz"
    muster(
        "debug", "bundle", "--output", str(path), "--state-dir", str(state), "--with-flight",
        environ={"MUSTER_SOCKET": str(tmp_path / "none")},
    )  # fmt: skip
    held = contents(path)
    assert not any("flight" in name for name in held)
    missing = {lack["name"] for lack in json.loads(held["MANIFEST.json"])["missing"]}
    assert {"flight/flight-0.rec", "flight/flight-1.rec"} <= missing


def test_without_a_daemon_a_bundle_says_that_there_are_no_events_and_records(
    tmp_path: Path,
) -> None:
    path = tmp_path / "b.tar.gz"
    muster(
        "debug", "bundle", "--output", str(path), "--state-dir", str(tmp_path), "--with-flight",
        environ={"MUSTER_SOCKET": str(tmp_path / "none")},
    )  # fmt: skip
    missing = {
        lack["name"]: lack["reason"]
        for lack in json.loads(contents(path)["MANIFEST.json"])["missing"]
    }
    for name in ("events.jsonl", "flight/flight-0.rec", "flight/flight-1.rec"):
        assert missing[name] == f"there is none in {tmp_path}"


def test_without_a_daemon_and_a_directory_a_bundle_says_what_it_lacks(tmp_path: Path) -> None:
    path = tmp_path / "b.tar.gz"
    outcome = muster(
        "debug", "bundle", "--output", str(path), "--state-dir", str(tmp_path / "none"),
        environ={"MUSTER_SOCKET": str(tmp_path / "none")},
    )  # fmt: skip
    assert outcome.code == 3
    lacking = [line for line in outcome.out.splitlines() if "events.jsonl" in line]
    assert len(lacking) == 1
    assert "there is no such directory" in lacking[0]


def test_a_daemon_that_hangs_is_asked_once_and_its_files_are_read(
    daemon: FakeDaemon, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    hold_time(monkeypatch, until=lambda: daemon.requests)
    daemon.answers("status", SILENCE)
    path = tmp_path / "b.tar.gz"
    outcome = at(
        daemon, "--timeout", "0.3", "debug", "bundle", "--output", str(path), "--state-dir",
        str(tmp_path),
    )  # fmt: skip
    assert outcome.code == 7
    assert len(daemon.requests) == 1
    reasons = {lack["reason"] for lack in json.loads(contents(path)["MANIFEST.json"])["missing"]}
    assert "no answer within 0.3 s" in reasons


def test_a_daemon_that_refuses_one_thing_gives_the_others(
    daemon: FakeDaemon, tmp_path: Path
) -> None:
    a_full_daemon(daemon)
    daemon.answers("events", refusal(Code.FAILED, "the disk is on fire"))
    path = tmp_path / "b.tar.gz"
    assert at(daemon, "debug", "bundle", "--output", str(path)).code == 0
    missing = json.loads(contents(path)["MANIFEST.json"])["missing"]
    assert {"name": "events.jsonl", "reason": "the disk is on fire"} in missing


def test_performance_shows_paces_and_what_to_do(daemon: FakeDaemon) -> None:
    paces = [
        PaceRow(what="writes", last_s=600.0, per_s=120.0, mean_s=0.041),
        PaceRow(what="writes", last_s=86_400.0, per_s=80.0, mean_s=0.012),
        PaceRow(what="calls", last_s=86_400.0, per_s=0.5, mean_s=0.02),
    ]
    advice = ProblemRow(key="write", node="web3", severity="info", text="they wait", next="do this")
    learnt = LearntRow(text="writes take 3 ms now", age_s=7_200.0)
    result = PerformanceResult(paces=paces, advice=[advice], lately=[learnt])
    daemon.answers("health.performance", result)
    outcome = muster("performance", environ={"MUSTER_SOCKET": str(daemon.path)})
    table, output = outcome.out.split("\n\n")
    assert [re.split("  +", line) for line in table.splitlines()] == [
        ["", "LAST 10 MINUTES", "LAST 24 HOURS"],
        ["writes", "120 per second, 41 ms each", "80 per second, 12 ms each"],
        ["calls", "-", "0.5 per second, 20 ms each"],
    ]
    assert output.splitlines() == ["they wait", "next: do this", "2.0 h ago: writes take 3 ms now"]


def test_performance_of_a_program_shows_each_instance(daemon: FakeDaemon) -> None:
    agent = InstanceRow(
        copy="0", state="running", node="web1", restarts=2, calls=1204, errors=3, median_s=0.004,
        p99_s=0.021, cores=0.12, memory_bytes=50_331_648,
    )  # fmt: skip
    new = InstanceRow(copy="1", state="running", node="web2")
    row = ProgramRow(name="cart", state="running", copies=[agent, new])
    daemon.answers("programs.list", ProgramsResult(is_held=False, programs=[row], hosts=[]))
    environ = {"MUSTER_SOCKET": str(daemon.path)}
    outcome = muster("performance", "cart", environ=environ)
    assert [re.split("  +", line) for line in outcome.out.splitlines()] == [
        ["NAME", "HOST", "CALLS BY OTHERS IN 10 MIN", "ERRORS", "MEDIAN", "99 %", "RESTARTS",
         "CORES", "MEMORY"],
        ["cart", "web1", "1204", "3", "4 ms", "21 ms", "2", "0.12", "48 MiB"],
        ["cart", "web2", "-", "-", "-", "-", "0", "-", "-"],
    ]  # fmt: skip
    assert muster("performance", "card", environ=environ).code == Exit.NOT_FOUND
    daemon.answers("health.performance", PerformanceResult(paces=[], advice=[], lately=[]))
    output = json.loads(muster("performance", "--json", environ=environ).out)
    assert [copy["calls"] for copy in output["programs"][0]["copies"]] == [1204, 0]
