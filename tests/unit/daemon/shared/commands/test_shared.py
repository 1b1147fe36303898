"""`muster shared`, against a daemon that answers what the test says."""

from __future__ import annotations

import threading
from pathlib import Path

import pytest

from muster_protocol.control.connection import Code
from muster_protocol.control.methods import VersionResult
from muster_protocol.control.shared import (
    SharedConflict,
    SharedConflictsResult,
    SharedItem,
    SharedLag,
    SharedListResult,
    SharedRow,
    SharedWrittenResult,
)
from testkit.commandline import Outcome, muster
from testkit.fake_daemon import FakeDaemon, Stream, refusal

BANS = SharedRow(key="bans", type="set", elements=2)


def at(daemon: FakeDaemon, *argv: str, stdin: bytes = b"", tty: bool = False) -> Outcome:
    environ = {"MUSTER_SOCKET": str(daemon.path)}
    return muster("shared", *argv, stdin=stdin, tty=tty, environ=environ)


def written(now: SharedRow | None = BANS, *, changes: int = 1) -> SharedWrittenResult:
    return SharedWrittenResult(changes=changes, now=now)


def an_item(kind: str, parts: dict[str, str | None]) -> Stream:
    return Stream([SharedItem(type=kind, parts=parts)])


def test_without_a_verb_it_lists_keys_conflicts_and_hosts_that_lag(daemon: FakeDaemon) -> None:
    rows = [BANS, SharedRow(key="door", type="value", elements=1, text="open", rivals=1)]
    lags = [SharedLag(name="shop1", for_s=40.0), SharedLag(name="shop2", for_s=0.1)]
    daemon.answers("shared", SharedListResult(keys=rows, lags=lags))
    assert at(daemon).out.splitlines() == [
        "KEY   TYPE   VALUE",
        "bans  set    2 elements",
        "door  value  open",
        "door has conflicts  ->  muster shared conflicts door",
        "shop1 has lacked changes of this host for 40 s",
    ]
    assert at(daemon, "ls", "d", "-q").out == "bans\ndoor\n"
    assert at(daemon, "ls", "--json").json["lags"][0] == {"name": "shop1", "for_s": 40.0}
    assert [params.prefix for params in daemon.params("shared")] == ["", "d", ""]


@pytest.mark.parametrize(
    ("kind", "parts", "out"),
    [
        ("set", {"b": "", "a": ""}, "a\nb\n"),
        ("map", {"tea": "3", "milk": "119"}, "milk=119\ntea=3\n"),
        ("value", {"": "two\nlines\n"}, "two\nlines\n"),
        ("counter", {"": "7"}, "7"),
    ],
)
def test_get_writes_a_whole_value_for_scripts(
    daemon: FakeDaemon, kind: str, parts: dict[str, str | None], out: str
) -> None:
    daemon.answers("shared.read", an_item(kind, parts))
    assert at(daemon, "get", "k").out == out
    assert at(daemon, "get", "k", "--json").json["parts"] == parts


def test_get_writes_one_field(daemon: FakeDaemon) -> None:
    daemon.answers("shared.read", an_item("map", {"tea": "3", "milk": "\x1b119"}))
    assert at(daemon, "get", "prices", "milk").out == "\x1b119"
    assert at(daemon, "get", "prices", "milk", "--json").json["parts"] == {"milk": "\x1b119"}
    assert at(daemon, "get", "prices", tty=True).out == "milk=\ufffd119\ntea=3\n"
    missing = at(daemon, "get", "prices", "beer")
    assert (missing.code, missing.stderr) == (5, "muster: there is no field 'beer' of prices\n")


@pytest.mark.parametrize(
    ("argv", "stdin", "kind", "parts"),
    [
        (("put", "door", "open"), b"", "value", {"": "open"}),
        (("put", "door", "-"), b"a\n", "value", {"": "a\n"}),
        (("put", "prices", "milk", "119"), b"", "map", {"milk": "119"}),
        (("put", "prices", "milk", "--file", "-"), b"119", "map", {"milk": "119"}),
        (("add", "bans", "c", "a"), b"", "set", {"c": "", "a": ""}),
        (("add", "bans", "c", "-"), b"a\r\n\nb", "set", {"c": "", "a": "", "b": ""}),
    ],
)
def test_the_words_say_the_type_of_a_key(
    daemon: FakeDaemon, argv: tuple[str, ...], stdin: bytes, kind: str, parts: dict[str, str]
) -> None:
    daemon.answers("shared.put", written())
    assert at(daemon, *argv, stdin=stdin).out == f"{argv[1]}: 2 elements\n"
    (params,) = daemon.params("shared.put")
    assert (params.type, params.parts, params.after) == (kind, parts, None)


def test_many_elements_come_in_several_requests(daemon: FakeDaemon) -> None:
    daemon.answers("shared.put", written())
    daemon.answers("shared.remove", written(None))
    lines = "".join(f"{number}\n" for number in range(1_500)).encode()
    assert at(daemon, "add", "bans", "-", stdin=lines).out == "bans: 2 elements\n"
    assert at(daemon, "remove", "bans", "-", stdin=lines).out == "bans: empty\n"
    assert [len(params.parts) for params in daemon.params("shared.put")] == [1_000, 500]
    assert [len(params.parts) for params in daemon.params("shared.remove")] == [1_000, 500]


def test_removing_no_elements_does_not_delete_the_key(daemon: FakeDaemon) -> None:
    outcome = at(daemon, "remove", "bans", "-", stdin=b"\n")
    assert (outcome.code, outcome.out, daemon.requests) == (0, "", [])
    assert "nothing changes" in outcome.stderr


def test_elements_from_a_file_have_no_blanks_around_them(daemon: FakeDaemon) -> None:
    """A blank at the end of a line made an address that no firewall takes."""
    daemon.answers("shared.put", written())
    at(daemon, "add", "bans", "-", stdin=b"192.0.2.7  \r\n\n  192.0.2.8\n")
    assert [*daemon.params("shared.put")[0].parts] == ["192.0.2.7", "192.0.2.8"]


def test_remove_says_if_nothing_was_there(daemon: FakeDaemon) -> None:
    """After a typing error, it looked as if the address was free."""
    daemon.answers("shared.remove", written(changes=0), written())
    assert "bans had none of these elements" in at(daemon, "remove", "bans", "192.0.2.77").stderr
    assert at(daemon, "remove", "bans", "192.0.2.7").stderr == ""


def test_only_text_can_be_shared(daemon: FakeDaemon) -> None:
    for argv in (("put", "door", "-"), ("add", "bans", "-")):
        outcome = at(daemon, *argv, stdin=b"\xff")
        assert (outcome.code, daemon.connections) == (2, 0)
        assert "muster kv" in outcome.stderr


def test_del_says_if_nothing_was_there(daemon: FakeDaemon) -> None:
    daemon.answers("shared.remove", written(None), written(), written(None, changes=0))
    assert at(daemon, "del", "bans").out == "bans: deleted\n"
    assert at(daemon, "del", "prices", "milk").code == 0
    missing = at(daemon, "del", "bans")
    assert (missing.code, missing.stderr) == (5, "muster: there is no key 'bans'\n")
    assert [params.parts for params in daemon.params("shared.remove")] == [[], ["milk"], []]


def test_count_takes_whole_numbers(daemon: FakeDaemon) -> None:
    row = SharedRow(key="visits", type="counter", elements=1, text="-4")
    daemon.answers("shared.count", written(row))
    assert at(daemon, "count", "visits").out == "visits: -4\n"
    assert at(daemon, "count", "visits", "-5").code == 0
    assert at(daemon, "count", "visits", "1.5").code == 2
    assert "number that is too large" in at(daemon, "count", "visits", "9" * 30).stderr
    assert [params.amount for params in daemon.params("shared.count")] == [1, -5]


@pytest.mark.parametrize("verb", ["conflicts", "rivals"])
def test_a_user_sees_conflicts_and_keeps_one(daemon: FakeDaemon, verb: str) -> None:
    conflicts = [
        SharedConflict(
            key="prices", field="milk", id=f"{n:016x}:1", value=str(n), host=f"n{n}", wall=0
        )
        for n in (2, 1)
    ]
    daemon.answers("shared.rivals", SharedConflictsResult(rivals=conflicts))
    daemon.answers("shared.put", written())
    heading, first, second, hint = at(daemon, verb).out.splitlines()
    assert heading.split() == ["KEY", "FIELD", "VALUE", "HOST", "WRITTEN"]
    assert (first.split()[:4], second.split()[:4]) == (
        ["prices", "milk", "2", "n2"],
        ["prices", "milk", "1", "n1"],
    )
    assert "muster shared keep" in hint
    assert at(daemon, "keep", "prices", "milk", "n1").code == 0
    (params,) = daemon.params("shared.put")
    assert (params.parts, params.after) == ({"milk": "1"}, [conflict.id for conflict in conflicts])
    assert "has no value of n3, only of n2, n1" in at(daemon, "keep", "prices", "milk", "n3").stderr
    asked = [(params.key, params.field) for params in daemon.params("shared.rivals")]
    assert asked == [("", None), ("prices", "milk"), ("prices", "milk")]


def test_conflicts_name_a_key_with_two_types(daemon: FakeDaemon) -> None:
    types = {"seen": ["set", "counter"]}
    daemon.answers("shared.rivals", SharedConflictsResult(rivals=[], types=types))
    assert "seen is a set and a counter: muster shared del seen" in at(daemon, "conflicts").out


def test_conflicts_and_rivals_give_the_same_json(daemon: FakeDaemon) -> None:
    conflict = SharedConflict(
        key="door", field="", id=f"{1:016x}:1", value="open", host="n1", wall=0
    )
    daemon.answers("shared.rivals", SharedConflictsResult(rivals=[conflict]))
    usual = at(daemon, "conflicts", "door", "--json")
    assert (usual.json["schema"], len(usual.json["rivals"])) == ("muster.shared-rivals/1", 1)
    assert at(daemon, "rivals", "door", "--json") == usual


def watched(daemon: FakeDaemon) -> None:
    """Two states, and then an error that ends the watch."""
    version = VersionResult(build="1", control_protocol="1", wire_protocol="1")
    daemon.answers("version", version)
    states = (an_item("set", {"b": "", "a": ""}), an_item("set", {"c": "", "a": ""}))
    daemon.answers("shared.read", *states, refusal(Code.USAGE, "enough"))


@pytest.mark.slow
def test_watch_shows_what_has_changed(daemon: FakeDaemon) -> None:
    watched(daemon)
    assert at(daemon, "watch", "bans").out == "+ a\n+ b\n- b\n+ c\n"
    watched(daemon)
    lines = at(daemon, "watch", "bans", "--json").out.splitlines()
    assert ['"parts":{"a":"","b":""}' in lines[0], len(lines)] == [True, 2]


def test_a_command_gets_each_whole_value_and_runs_again_if_it_fails(
    daemon: FakeDaemon, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A firewall stayed empty until the next ban."""
    monkeypatch.setattr("muster.shared.commands.shared.RETRY_INTERVAL_S", 0.0)
    watched(daemon)
    script = f'(echo "$MUSTER_CHANGE $MUSTER_KEY"; cat) >> {tmp_path}/out; exit 3'
    outcome = at(daemon, "watch", "bans", "--", "sh", "-c", script)
    assert (tmp_path / "out").read_text() == "put bans\na\nb\nput bans\na\nc\n"
    assert outcome.stderr.count("bans: sh failed with 3") == 2


@pytest.mark.slow
def test_a_command_waits_for_a_daemon_that_starts_later(tmp_path: Path) -> None:
    """It failed at once, so systemd soon gave up, and a firewall followed nothing any more."""
    daemon = FakeDaemon(tmp_path / "muster.sock")
    watched(daemon)
    start = threading.Timer(0.2, daemon.__enter__)
    start.start()
    outcome = at(daemon, "watch", "bans", "--", "true")
    start.join()
    daemon.__exit__(None, None, None)
    assert outcome.stderr == "muster: enough\n"


def test_the_help_says_when_to_use_the_other_store() -> None:
    assert "`muster kv`" in muster("shared", "--help").out
    assert "`muster shared`" in muster("kv", "--help").out


def test_a_byte_order_mark_is_no_part_of_the_first_element(daemon: FakeDaemon) -> None:
    daemon.answers("shared.put", written())
    at(daemon, "add", "bans", "-", stdin="a\nb\n".encode("utf-8-sig"))
    assert daemon.params("shared.put")[0].parts == {"a": "", "b": ""}
