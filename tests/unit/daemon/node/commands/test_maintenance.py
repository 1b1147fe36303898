"""The requests and the output of the maintenance commands."""

from __future__ import annotations

from pathlib import Path

import pytest
from msgspec.structs import replace

from muster.node.commands.keys import why_early
from muster_protocol.base.crypto.keyring import format_secrets
from muster_protocol.control.connection import Code, Failure
from muster_protocol.control.methods import (
    DoneResult,
    KeyRing,
    KeyStatusResult,
    ReleaseRow,
    ReloadResult,
    SafeToStopResult,
    UpgradeResult,
)
from muster_protocol.control.store import KvDeletedResult
from testkit.commandline import Outcome, muster
from testkit.fake_daemon import SILENCE, FakeDaemon, Stream

OLD, NEW = (bytes([number]) * 32 for number in (1, 2))


def at(daemon: FakeDaemon, *argv: str) -> Outcome:
    return muster(*argv, environ={"MUSTER_SOCKET": str(daemon.path)})


def test_many_keys_are_removed_page_by_page(daemon: FakeDaemon) -> None:
    pages = [
        KvDeletedResult(outcome="committed", revision=7, keys=1000, more=True),
        KvDeletedResult(outcome="committed", revision=8, keys=3, more=False),
    ]
    daemon.answers("kv.delete-prefix", *pages)
    outcome = at(daemon, "kv", "del", "--prefix", "app/")
    assert outcome.code == 0
    assert outcome.out == "committed: 1003 keys removed at revision 8\n"
    first, second = daemon.params("kv.delete-prefix")
    assert (first.prefix, second.prefix) == ("app/", "app/")
    assert first.request != second.request, "each page is a change of its own"


@pytest.mark.parametrize(
    "argv", [(), ("k", "--prefix", "a"), ("--prefix", "a", "--revision", "3"), ("--prefix", "")]
)
def test_a_deletion_without_a_clear_object_is_refused(
    daemon: FakeDaemon, argv: tuple[str, ...]
) -> None:
    daemon.answers("kv.delete-prefix", Failure(0, Code.USAGE, "the prefix is empty"))
    outcome = at(daemon, "kv", "del", *argv)
    assert outcome.code == 2
    assert len(outcome.stderr.splitlines()) <= 2


@pytest.mark.parametrize(("is_safe", "code"), [(True, 0), (False, 1)])
def test_whether_a_node_may_be_stopped_is_an_exit_code(
    daemon: FakeDaemon, is_safe: bool, code: int
) -> None:
    result = SafeToStopResult(node="1" * 32, safe=is_safe, reason="for a reason")
    daemon.answers("safe-to-stop", result)
    outcome = at(daemon, "safe-to-stop")
    assert outcome.code == code
    assert "for a reason" in outcome.out


def test_an_upgrade_shows_who_is_left_and_what_keeps_the_version(daemon: FakeDaemon) -> None:
    rows = [
        ReleaseRow(name="n1", state="alive", build="0.2.0", oldest=0, newest=1),
        ReleaseRow(name="n2", state="failed", build="0.1.0", oldest=0, newest=0),
    ]
    result = UpgradeResult(
        node="1" * 32,
        version=0,
        newest=1,
        wanted=1,
        hindrances=["n2 runs an older release, which supports version 0"],
        automatic=True,
        members=rows,
    )
    daemon.answers("upgrade", result)
    out = at(daemon, "upgrade").out
    assert out.startswith(
        "cluster version 0; this release supports 1\ncannot move to version 1 yet:\n  n2 runs"
    )
    assert "0 to 0" in out


def test_maintenance_says_what_becomes_of_the_programs_here(daemon: FakeDaemon) -> None:
    result = SafeToStopResult(node="1" * 32, safe=True, reason="all level", programs=3)
    daemon.answers("safe-to-stop", result)
    assert "3 programs run here" in at(daemon, "safe-to-stop").out
    versions = {"version": 1, "newest": 1, "wanted": 1, "hindrances": [], "automatic": True}
    upgrade = UpgradeResult(node="1" * 32, members=[], programs=1, **versions)
    daemon.answers("upgrade", upgrade)
    assert "1 program runs here" in at(daemon, "upgrade").out


def test_an_upgrade_is_finished_by_command(daemon: FakeDaemon) -> None:
    daemon.answers("upgrade.finish", DoneResult(message="the cluster's version is 1"))
    assert at(daemon, "upgrade", "--finish").out == "the cluster's version is 1\n"


def test_a_reload_says_what_came_of_it(daemon: FakeDaemon) -> None:
    waiting = ["node.port", "worker.users"]
    taken = ReloadResult(applied=["log.level"], waiting=waiting, secrets=["ab12"], note="so")
    nothing = ReloadResult(applied=[], waiting=[], secrets=[])
    refused = Failure(0, Code.USAGE, "muster.toml:3: there is no such section")
    daemon.answers("config.reload", taken, nothing, refused)
    assert at(daemon, "config", "reload").out.splitlines() == [
        "reloaded the secrets; in use: ab12",
        "applied: log.level",
        "only muster-worker reads worker.users: systemctl reload muster-worker",
        "needs a restart of musterd: node.port",
        "so",
    ]
    assert at(daemon, "config", "reload").out == "no setting has changed\n"
    outcome = at(daemon, "config", "reload")
    assert outcome.code == 2
    assert "muster.toml:3" in outcome.stderr


@pytest.mark.parametrize("cluster", ["", "[cluster]\ninsecure = true\n"])
def test_a_reload_finds_the_daemon_where_its_configuration_says(
    daemon: FakeDaemon, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, cluster: str
) -> None:
    """Also one that was started without a secret, where there is one by now."""
    file = tmp_path / "muster.toml"
    secret = tmp_path / "secret"
    file.write_text(f'[control]\nsocket = "{daemon.path}"\n{cluster}')
    secret.write_text(format_secrets([NEW]))
    secret.chmod(0o600)
    monkeypatch.setattr("muster.base.config.paths.SYSTEM_SECRET", str(secret))
    monkeypatch.setattr("muster.base.config.paths.SYSTEM_CONFIG", str(file))
    daemon.answers("config.reload", ReloadResult(applied=[], waiting=[], secrets=[]))
    unit = {"STATE_DIRECTORY": str(tmp_path), "RUNTIME_DIRECTORY": str(tmp_path / "run")}
    assert muster("config", "reload", environ=unit).code == 0


@pytest.mark.parametrize("cluster", ["", '[cluster]\nsecret_file = ""\n'])
def test_root_hands_a_changed_secret_over_to_a_daemon_that_may_not_read_it(
    daemon: FakeDaemon, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, cluster: str
) -> None:
    """As systemd runs ExecReload=: it names the credential, which is the copy of the start."""
    config = tmp_path / "muster.toml"
    secret = tmp_path / "secret"
    config.write_text(f'{cluster}[control]\nsocket = "{daemon.path}"\n')
    (tmp_path / "muster.secret").write_text(format_secrets([OLD]))
    secret.write_text(format_secrets([NEW, OLD]))
    secret.chmod(0o600)
    monkeypatch.setattr("muster.base.config.paths.SYSTEM_CONFIG", str(config))
    monkeypatch.setattr("muster.base.config.paths.SYSTEM_SECRET", str(secret))
    daemon.answers("config.reload", ReloadResult(applied=[], waiting=[], secrets=[]))
    unit = {"CREDENTIALS_DIRECTORY": str(tmp_path), "STATE_DIRECTORY": str(tmp_path)}

    monkeypatch.setattr("os.geteuid", lambda: 0)
    assert muster("config", "reload", environ=unit).code == 0
    assert at(daemon, "config", "reload").code == 0
    monkeypatch.setattr("os.geteuid", lambda: 1000)
    assert muster("config", "reload", environ=unit).code == 0
    items = [params.secrets for params in daemon.params("config.reload")]
    assert items == [[NEW, OLD], [], []], "only by root, and to this host's daemon"

    monkeypatch.setattr("os.geteuid", lambda: 0)
    secret.chmod(0o644)
    outcome = muster("config", "reload", environ=unit)
    assert outcome.code != 0
    assert "lets others read it" in outcome.stderr


def test_root_hands_no_secret_to_who_listens_at_a_users_place(
    daemon: FakeDaemon, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """`su` and `sudo -E` keep XDG_RUNTIME_DIR, and whoever it belongs to may listen there."""
    config = tmp_path / "muster.toml"
    secret = tmp_path / "secret"
    config.write_text("")
    secret.write_text(format_secrets([NEW, OLD]))
    secret.chmod(0o600)
    (tmp_path / "muster").mkdir()
    (tmp_path / "muster" / "muster.sock").symlink_to(daemon.path)
    monkeypatch.setattr("muster.base.config.paths.SYSTEM_CONFIG", str(config))
    monkeypatch.setattr("muster.base.config.paths.SYSTEM_SECRET", str(secret))
    monkeypatch.setattr("muster.base.config.paths.SYSTEM_SOCKET", str(tmp_path / "none"))
    monkeypatch.setattr("os.geteuid", lambda: 0)
    daemon.answers("config.reload", ReloadResult(applied=[], waiting=[], secrets=[]))
    outcome = muster("config", "reload", environ={"XDG_RUNTIME_DIR": str(tmp_path)})
    assert [params.secrets for params in daemon.params("config.reload")] == []
    assert outcome.code == 3


def test_a_daemon_of_before_the_upgrade_is_asked_as_it_knows_it(daemon: FakeDaemon) -> None:
    unknown = Failure(0, Code.USAGE, "unknown parameter will_stop")
    yes = SafeToStopResult(node="1" * 32, safe=True, reason="all level")
    daemon.answers("safe-to-stop", unknown, yes)
    assert at(daemon, "safe-to-stop", "--wait", "5").code == 0
    assert at(daemon, "safe-to-stop").code == 0
    assert [params.will_stop for params in daemon.params("safe-to-stop")] == [True, False, False]


@pytest.mark.slow
def test_waiting_for_a_safe_moment_ends_with_the_answer_or_the_time(daemon: FakeDaemon) -> None:
    no = SafeToStopResult(node="1" * 32, safe=False, reason="n3 lacks 900 entries")
    yes = SafeToStopResult(node="1" * 32, safe=True, reason="all level")
    daemon.answers("safe-to-stop", no, no, yes)
    assert at(daemon, "safe-to-stop", "--wait", "60").code == 0
    daemon.answers("safe-to-stop", no)
    assert at(daemon, "safe-to-stop", "--wait", "0.6").code == 1


def test_which_members_hold_which_secret_is_shown_and_a_difference_is_an_exit_code(
    daemon: FakeDaemon, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("muster.node.commands.keys.GOSSIP_WAIT_S", 0.0)
    rings = [
        KeyRing(node="1" * 32, name="web1", state="alive", ids=["aaaaaa", "bbbbbb"]),
        KeyRing(node="2" * 32, name="web2", state="failed", ids=None),
    ]
    for alike, code in ((True, 0), (False, 1)):
        daemon.answers("keys", KeyStatusResult(node="1" * 32, alike=alike, members=rings))
        outcome = at(daemon, "keys", "status")
        assert outcome.code == code
        assert "aaaaaa" in outcome.out
        assert "?" in outcome.out


def members_hold(*rings: list[str] | None) -> KeyStatusResult:
    rows = [
        KeyRing(node=str(i) * 32, name=f"web{i}", state="alive", ids=ids)
        for i, ids in enumerate(rings, start=1)
    ]
    return KeyStatusResult(node="1" * 32, alike=False, members=rows)


OLD_FIRST = ["old", "new"]
NEW_FIRST = ["new", "old"]


@pytest.mark.parametrize(
    ("verb", "key", "file", "rings", "why"),
    [
        ("use", "new", OLD_FIRST, [OLD_FIRST, OLD_FIRST], ""),
        ("use", "new", OLD_FIRST, [OLD_FIRST, ["old"]], "web2 (alive) does not accept new"),
        ("use", "new", OLD_FIRST, [OLD_FIRST, None], "web2 (alive) does not accept new"),
        ("use", "new", OLD_FIRST, [["old"], OLD_FIRST], "this node, web1, does not use"),
        ("use", "old", NEW_FIRST, [OLD_FIRST, OLD_FIRST], "this node, web1, does not use"),
        ("remove", "old", NEW_FIRST, [NEW_FIRST, NEW_FIRST], ""),
        ("remove", "old", NEW_FIRST, [NEW_FIRST, OLD_FIRST], "web2 (alive) still sends with old"),
        ("remove", "old", NEW_FIRST, [NEW_FIRST, None], "web2 (alive) still sends with old"),
        ("remove", "old", NEW_FIRST, [NEW_FIRST, ["xyz"]], "web2 (alive) does not accept new"),
        ("remove", "new", OLD_FIRST, [OLD_FIRST, ["old"]], ""),
    ],
)
def test_a_step_that_would_isolate_a_member_is_early(
    verb: str, key: str, file: list[str], rings: list[list[str] | None], why: str
) -> None:
    found = why_early(verb, key, tuple(file), members_hold(*rings))
    assert found.startswith(why)
    assert bool(found) == bool(why)


def test_a_secret_that_seals_files_of_programs_is_not_removed() -> None:
    members = replace(members_hold(NEW_FIRST, NEW_FIRST), files=["old"])
    assert "still sealed with old" in why_early("remove", "old", tuple(NEW_FIRST), members)


@pytest.fixture
def two_secrets(tmp_path):
    """The secret file, the settings that name it, and the ids of its secrets."""
    secret = tmp_path / "secret"
    config = tmp_path / "config.toml"
    config.write_text(f'[cluster]\nlabel = "lan"\nsecret_file = "{secret}"\n')
    muster("keys", "generate", str(secret))
    muster("keys", "add", "--config", str(config))
    listed = muster("keys", "list", "--config", str(config), "--json").json
    return secret, config, [key["id"] for key in listed["keys"]]


@pytest.mark.parametrize("verb", [["status"], ["use", "other"]])
def test_the_news_of_a_reload_may_come_late(daemon, two_secrets, verb):
    _, config, held = two_secrets
    complete = replace(members_hold(held, held), alike=True)
    daemon.answers("keys", members_hold(held, held[:1]), complete)
    assert at(daemon, "keys", *verb, "--config", str(config)).code == 0


@pytest.mark.parametrize(("wait_s", "code"), [(60.0, 0), (0.0, 8)])
def test_a_removal_waits_until_no_file_is_sealed_with_the_secret(
    daemon, two_secrets, monkeypatch, wait_s, code
):
    monkeypatch.setattr("muster.node.commands.keys.GOSSIP_WAIT_S", 0.0)
    monkeypatch.setattr("muster.node.commands.keys.RESEAL_WAIT_S", wait_s)
    _, config, held = two_secrets
    done = members_hold(held, held)
    sealed = replace(done, files=[held[1]])
    daemon.answers("keys", sealed, sealed, done)
    assert at(daemon, "keys", "remove", "other", "--config", str(config)).code == code


def test_a_step_that_is_early_changes_nothing_unless_forced(daemon, two_secrets, monkeypatch):
    monkeypatch.setattr("muster.node.commands.keys.GOSSIP_WAIT_S", 0.0)
    secret, config, held = two_secrets
    before = secret.read_text()
    daemon.answers("keys", members_hold(held, held[:1]))

    early = at(daemon, "keys", "use", "other", "--config", str(config))
    assert early.code == 8
    assert f"web2 (alive) does not accept {held[1]}" in early.stderr
    assert secret.read_text() == before

    assert at(daemon, "keys", "use", "other", "--force", "--config", str(config)).code == 0
    status = at(daemon, "keys", "status", "--config", str(config))
    assert status.code == 1
    assert "web1 does not use the current" in status.stderr


def test_a_backup_of_a_daemon_that_is_just_stopped_is_none(
    daemon: FakeDaemon, tmp_path: Path
) -> None:
    """It ends its streams gracefully, also one that waits for the quorum and has sent nothing."""
    daemon.answers("store.backup", Stream())
    outcome = at(daemon, "store", "backup", str(tmp_path / "b"))
    assert outcome.code == 1
    assert "the daemon stopped before the backup was complete" in outcome.stderr
    assert not (tmp_path / "b").exists()


def test_a_backup_does_not_wait_for_ever(daemon: FakeDaemon, tmp_path: Path) -> None:
    daemon.answers("store.backup", SILENCE)
    assert at(daemon, "store", "backup", str(tmp_path / "b"), "--timeout", "0.3").code == 7
    assert not (tmp_path / "b").exists()
