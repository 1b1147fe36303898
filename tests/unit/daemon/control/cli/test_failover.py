"""Commands with remote addresses: what they repeat at another host, and what they refuse."""

from __future__ import annotations

import stat

import pytest
from msgspec.structs import replace

from muster.control.cli import main
from muster.control.cli.catalog import ON_HOST_ONLY
from muster_protocol.control.connection import Code
from muster_protocol.control.programs import ProgramLogItem, PutResult
from testkit.commandline import muster
from testkit.fake_daemon import HANG_UP, Stream, refusal
from testkit.fake_hosts import ADDRESSES, die, fake_hosts

REMOTE = {"MUSTER_ADDRESS": ADDRESSES}


@pytest.fixture
def daemons(tmp_path, monkeypatch):
    with fake_hosts(tmp_path, monkeypatch) as made:
        yield made


@pytest.mark.parametrize(
    ("options", "answers", "code"),
    [
        (["--replace"], ["unchanged"], 0),
        ([], ["created"], 0),
        ([], ["exists", "unchanged"], 0),  # the first attempt has created it
        ([], ["exists", "changed"], 8),
        (["--replace", "--once"], [], 9),  # the job could run twice
    ],
)
def test_run_is_repeated_only_where_that_is_safe(daemons, options, answers, code):
    first, second = daemons
    first.answers("programs.put", die(first, HANG_UP))
    second.answers(
        "programs.put",
        *(
            refusal(Code.CONFLICT) if each == "exists" else PutResult(name="web", outcome=each)
            for each in answers
        ),
    )
    ended = muster("run", "-d", "--name", "web", *options, "--", "true", environ=REMOTE)
    assert ended.code == code, ended.stderr
    assert [each.dry_run for each in second.params("programs.put")] == [False, True][: len(answers)]


def test_a_remote_schedule_says_whose_time_zone_it_gets(daemons):
    daemons[0].answers("programs.put", PutResult(name="job", outcome="created"))
    argv = ("run", "-d", "--name", "job", "--cron", "0 3 * * *", "--", "true")
    assert "zone, Asia/Tokyo" in muster(*argv, environ=REMOTE | {"TZ": "Asia/Tokyo"}).stderr


def test_a_followed_log_has_each_line_once_although_a_clock_lags(daemons):
    first, second = daemons
    walls = {"a1": 1000.0, "b1": 1001.0, "a2": 1009.0, "b2": 1002.0, "a3": 1010.0}
    lines = [
        ProgramLogItem(wall=wall, node=text[0], copy="", epoch=1, text=text)
        for text, wall in walls.items()
    ]

    def three_lines(request):
        die(first, HANG_UP)(request)
        return Stream([*lines[:3], HANG_UP])

    def since(request):
        return Stream(line for line in lines if line.wall >= request.params["since"])

    first.answers("programs.logs", three_lines)
    second.answers("programs.logs", since, refusal(Code.PERMISSION))
    ended = muster("logs", "-f", "-q", "web", environ=REMOTE)
    assert (ended.code, ended.out.split()) == (6, list(walls))
    assert "b answers now" in ended.stderr


ARGUMENTS = {"join": "web1", "bootstrap": "reset", "restore": "dir", "debug": "bundle"}
ARGUMENTS |= {"config": "reload", "keys": "add", "store": "restore file"}


@pytest.mark.parametrize("word", ON_HOST_ONLY)
def test_a_command_for_the_host_itself_refuses_a_remote_address(monkeypatch, word):
    harmless = replace(main.command_of(word), run=lambda *_: 0)  # the real one changes this host
    monkeypatch.setattr(main, "command_of", lambda _: harmless)
    ended = muster(word, *ARGUMENTS.get(word, "").split(), environ=REMOTE)
    assert ended.code == 2
    assert "works only on the host itself" in ended.stderr


def test_login_stores_only_what_works_and_only_for_its_user(daemons, tmp_path):
    home = {"HOME": str(tmp_path)}
    stored = tmp_path / ".config/muster/login.json"
    assert muster("login", "ssh://nowhere", environ=home).code == 3
    assert not stored.exists()
    assert "logged in at b" in muster("login", "ssh://b", environ=home).out
    assert stat.S_IMODE(stored.stat().st_mode) == 0o600
    assert muster("status", "--json", environ=home).json["name"] == "b"
    assert muster("logout", environ=home).code == 0
    assert not stored.exists()


def test_login_without_a_token_says_where_it_looks_for_one(tmp_path):
    ended = muster("login", "https://127.0.0.1:1", environ={"HOME": str(tmp_path)})
    assert ended.code == 2
    assert "standard input" in ended.stderr
    assert "use muster login" not in ended.stderr


def test_a_token_that_is_given_as_an_argument_is_not_printed():
    ended = muster("login", "https://a", f"muster_{'1' * 48}_{'a' * 32}")
    assert ended.code == 2
    assert "1111" not in ended.stderr
