"""`muster keys` and `muster config` work on files, without a daemon."""

from __future__ import annotations

import base64
import os
import stat
import subprocess
import sys
from pathlib import Path

import pytest

from muster.backups.commands.founding import restored_cluster
from muster.base.identity import IDENTITY_NAME
from muster.store.commands.recovery import opened_state
from muster.store.disk.backups import BackupFileHeader, write_backup
from muster.store.disk.state_replacement import WITNESS_NAME
from muster_protocol.base.crypto.keyring import Keyring, parse_secrets
from muster_protocol.store import versions
from muster_protocol.store.registry import Registry
from testkit.commandline import muster

LEVELS = "debug, info, warning, error"


def mode(path: Path) -> int:
    return stat.S_IMODE(path.stat().st_mode)


def test_a_generated_secret_is_closed_to_others_and_named_by_its_id(tmp_path: Path) -> None:
    path = tmp_path / "secret"
    previous = os.umask(0)
    try:
        outcome = muster("keys", "generate", str(path))
    finally:
        os.umask(previous)
    assert (outcome.code, outcome.out, mode(path)) == (0, "", 0o600)
    ring = Keyring(parse_secrets(path.read_text()), label="lan")
    listed = muster("keys", "list", str(path), "--label", "lan", "--json").json
    assert listed["schema"] == "muster.keys/1"
    assert listed["keys"] == [{"id": ring.primary.id, "primary": True}]


def test_the_secret_itself_is_never_shown(tmp_path: Path) -> None:
    path = tmp_path / "secret"
    muster("keys", "generate", str(path))
    secret = path.read_text().splitlines()[-1]
    shown = muster("keys", "list", str(path), "--label", "lan")
    assert secret not in shown.out + shown.stderr


def test_two_secrets_are_two_secrets(tmp_path: Path) -> None:
    assert muster("keys", "generate", "-").out != muster("keys", "generate", "-").out


@pytest.mark.slow
def test_of_two_operators_at_once_none_undoes_what_the_other_did(tmp_path: Path) -> None:
    path = tmp_path / "secret"
    muster("keys", "generate", str(path))
    command = [sys.executable, "-m", "muster.control.cli.main", "keys", "add", "--label", "lan"]
    both = [subprocess.Popen([*command, path], stderr=subprocess.DEVNULL) for _ in range(6)]
    added = [process.wait() for process in both].count(0)
    assert added > 0
    assert len(parse_secrets(path.read_text())) == 1 + added


def test_an_existing_file_is_not_replaced(tmp_path: Path) -> None:
    path = tmp_path / "secret"
    path.write_text("precious")
    outcome = muster("keys", "generate", str(path))
    assert (outcome.code, path.read_text()) == (1, "precious")
    assert "exists already" in outcome.stderr


@pytest.mark.slow
def test_a_redirected_secret_is_closed_to_others(tmp_path: Path) -> None:
    path = tmp_path / "secret"
    with path.open("wb") as output:
        os.fchmod(output.fileno(), 0o644)
        command = [sys.executable, "-m", "muster.control.cli.main", "keys", "generate", "-"]
        subprocess.run(command, stdout=output, check=True)
    assert mode(path) == 0o600
    assert len(parse_secrets(path.read_text())) == 1


@pytest.mark.parametrize("wide", [0o640, 0o604, 0o660])
def test_a_secret_that_others_may_read_is_refused(tmp_path: Path, wide: int) -> None:
    path = tmp_path / "secret"
    muster("keys", "generate", str(path))
    path.chmod(wide)
    outcome = muster("keys", "list", str(path), "--label", "lan")
    assert outcome.code == 1
    assert f"chmod 600 {path}" in outcome.stderr


def test_the_configured_secret_is_listed(tmp_path: Path) -> None:
    path = tmp_path / "secret"
    config = tmp_path / "muster.toml"
    muster("keys", "generate", str(path))
    config.write_text(f'[cluster]\nlabel = "prod"\nsecret_file = "{path}"\n')
    listed = muster("keys", "list", "--config", str(config), "--json").json
    ring = Keyring(parse_secrets(path.read_text()), label="prod")
    assert (listed["label"], listed["keys"][0]["id"]) == ("prod", ring.primary.id)


def ids(path: Path) -> list[str]:
    shown = muster("keys", "list", str(path), "--label", "lan", "--json").json
    return [key["id"] for key in shown["keys"]]


def test_a_secret_is_exchanged_in_three_steps(tmp_path: Path) -> None:
    path = tmp_path / "secret"
    muster("keys", "generate", str(path))
    (old,) = ids(path)
    added = muster("keys", "add", str(path), "--label", "lan")
    assert added.code == 0
    assert "muster keys status" in added.stderr
    first, new = ids(path)
    assert first == old, "what is added is not used yet"
    assert muster("keys", "use", new, str(path), "--label", "lan").code == 0
    assert ids(path) == [new, old]
    assert muster("keys", "remove", "other", str(path), "--label", "lan").code == 0
    assert ids(path) == [new]
    assert muster("keys", "use", "other", str(path), "--label", "lan").code == 2
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    assert [file.name for file in tmp_path.iterdir()] == ["secret"]


@pytest.mark.parametrize(
    ("argv", "expected"),
    [
        (("use", "000000"), "no key 000000"),
        (("remove", "000000"), "no key 000000"),
        (("remove", "PRIMARY"), "is the primary"),
    ],
)
def test_a_step_that_makes_no_sense_changes_nothing(
    tmp_path: Path, argv: tuple[str, str], expected: str
) -> None:
    path = tmp_path / "secret"
    muster("keys", "generate", str(path))
    before = path.read_bytes()
    verb, key = argv
    key = ids(path)[0] if key == "PRIMARY" else key
    outcome = muster("keys", verb, key, str(path), "--label", "lan")
    assert (outcome.code, expected in outcome.stderr) == (2, True)
    assert path.read_bytes() == before


def test_without_a_name_the_daemons_own_file_is_checked(tmp_path: Path) -> None:
    config = tmp_path / "muster.toml"
    config.write_text("[node]\nname = 'n1'\n")
    checked = muster("config", "check", environ={"MUSTER_CONFIG": str(config)})
    assert (checked.code, checked.out) == (0, f"{config}: valid\n")
    config.write_text("[node]\nnom = 'n1'\n")
    checked = muster("config", "check", "--json", environ={"MUSTER_CONFIG": str(config)})
    assert (checked.json["path"], checked.json["valid"]) == (str(config), False)


def test_a_valid_file_is_said_to_be_valid(tmp_path: Path) -> None:
    config = tmp_path / "muster.toml"
    config.write_text("[node]\nport = 7500\n")
    assert muster("config", "check", str(config)).out == f"{config}: valid\n"
    checked = muster("config", "check", str(config), "--json").json
    assert checked == {
        "schema": "muster.config-check/1",
        "path": str(config),
        "valid": True,
        "faults": [],
    }


@pytest.mark.parametrize(
    ("bind", "join", "family"), [("127.0.0.1", "::1", "IPv4"), ("::1", "127.0.0.1", "IPv6")]
)
def test_an_address_to_join_by_of_the_other_family_is_reported(
    tmp_path: Path, bind: str, join: str, family: str
) -> None:
    """No fault: the node starts, and others may find it."""
    config = tmp_path / "muster.toml"
    config.write_text(f'[node]\nbind = "{bind}"\n[cluster]\njoin = ["{bind}", "{join}"]\n')
    outcome = muster("config", "check", str(config))
    assert (outcome.code, outcome.out) == (0, f"{config}: valid\n")
    (line,) = outcome.stderr.splitlines()
    assert f"but the node listens on {family} only" in line


def test_an_ipv6_address_that_may_end_with_a_port_is_reported(tmp_path: Path) -> None:
    config = tmp_path / "muster.toml"
    text = '[cluster]\ninsecure = true\njoin = ["{}"]\n[node]\nbind = "::"\n'
    config.write_text(text.format("2001:db8::7:7411"))
    outcome = muster("config", "check", str(config))
    assert (outcome.code, outcome.out) == (0, f"{config}: valid\n")
    assert outcome.stderr.endswith("if it has one, write [2001:db8::7]:7411\n")
    for clear in ("2001:db8::7411", "2001:db8::7:8000", "[2001:db8::7]:7411"):
        config.write_text(text.format(clear))
        assert not muster("config", "check", str(config)).stderr


def test_every_fault_of_a_file_is_one_line_with_its_place(tmp_path: Path) -> None:
    config = tmp_path / "muster.toml"
    config.write_text('[node]\nprot = 1\n[log]\nlevel = "loud"\n')
    outcome = muster("config", "check", str(config))
    assert outcome.code == 2
    assert outcome.stderr.splitlines() == [
        f"muster: {config}:2: node.prot: there is no such setting; did you mean port?",
        f"muster: {config}:4: log.level: 'loud' is not one of the choices; one of {LEVELS}",
    ]
    checked = muster("config", "check", str(config), "--json")
    assert (checked.code, checked.json["valid"]) == (2, False)
    assert [fault["key"] for fault in checked.json["faults"]] == ["node.prot", "log.level"]


def test_what_musterd_would_miss_at_its_start_is_a_fault(tmp_path: Path) -> None:
    secret = tmp_path / "secret"
    config = tmp_path / "muster.toml"
    text = f'[cluster]\nsecret_file = "{secret}"\n'
    config.write_text(f'{text}[control]\ngroup = "nonesuch"\n')
    outcome = muster("config", "check", str(config))
    assert outcome.code == 2
    assert f"{config}:4: control.group: there is no group 'nonesuch'" in outcome.stderr
    config.write_text(text)
    assert f"{config}:2: cluster.secret_file: secret file {secret}: No such file" in outcome.stderr
    muster("keys", "generate", str(secret))
    assert muster("config", "check", str(config)).code == 0
    secret.chmod(0o644)
    checked = muster("config", "check", str(config), "--json")
    assert [fault["key"] for fault in checked.json["faults"]] == ["cluster.secret_file"]


def test_the_version_is_shown_in_json_too(tmp_path: Path) -> None:
    nobody = str(tmp_path / "none")
    for argv in (("--json", "--version"), ("--version", "--json")):
        result = muster(*argv, "--socket", nobody).json
        assert result["schema"] == "muster.version-report/1"


def test_a_file_whose_name_is_not_utf_8_is_shown_in_json(tmp_path: Path) -> None:
    """It ended with a trace, and a backup that was written looked as if it had failed."""
    file = f"{tmp_path}/s\udcff"
    muster("keys", "generate", file)
    result = muster("keys", "list", file, "--json").json
    assert base64.b64decode(result["file_base64"]) == os.fsencode(file)
    assert result["keys"][0]["primary"] is True


def test_shown_settings_say_where_they_come_from(tmp_path: Path) -> None:
    config = tmp_path / "muster.toml"
    config.write_text("[node]\nport = 7500\n")
    environ = {"MUSTER_LOG_LEVEL": "debug"}
    brief = muster("config", "show", str(config), "--json", environ=environ).json
    assert brief["schema"] == "muster.config/1"
    assert brief["items"] == [
        {"key": "node.port", "value": 7500, "origin": f"{config}:2"},
        {"key": "log.level", "value": "debug", "origin": "environment MUSTER_LOG_LEVEL"},
    ]
    full = muster("config", "show", str(config), "--effective", environ=environ).out
    assert "gossip.probe_interval_s" in full
    assert "profile lan" in full


@pytest.mark.parametrize("name", ["default.toml", "profile lan.toml"])
def test_what_a_file_sets_is_shown_whatever_it_is_called(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    (tmp_path / name).write_text("[node]\nport = 7500\n")
    monkeypatch.chdir(tmp_path)
    (item,) = muster("config", "show", name, "--json", environ={}).json["items"]
    assert (item["key"], item["value"], item["origin"]) == ("node.port", 7500, f"{name}:2")


def a_backup(tmp_path: Path) -> str:
    header = BackupFileHeader(1, "c" * 32, "lab", "n1", "1", 0.0, 0, 0, 3)
    write_backup(tmp_path / "b", header, Registry().capture().slices(), replace=False)
    return str(tmp_path / "b")


def test_the_state_of_a_newer_release_does_not_keep_a_backup_from_being_restored(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The way back from an upgrade is the older release with a backup from before."""
    header = BackupFileHeader(1, "c" * 32, "lab", "n1", "1", 0.0, 0, 0, 3)
    newer = Registry()
    newer.version = versions.NEWEST
    write_backup(tmp_path / "b", header, newer.capture().slices(), replace=False)
    state = tmp_path / "state"
    state.mkdir()
    done = muster("store", "restore", str(tmp_path / "b"), "--yes", "--state-dir", str(state))
    assert done.code == 0
    monkeypatch.setattr(versions, "NEWEST", versions.NEWEST - 1)
    with opened_state(state) as files:
        assert restored_cluster(files, "older", None) == ""


def test_a_restore_on_a_witness_changes_nothing(tmp_path: Path) -> None:
    """It put the promises aside, and the daemon refused to start with what was there then."""
    state = tmp_path / "state"
    state.mkdir()
    for name in (IDENTITY_NAME, WITNESS_NAME):
        (state / name).write_bytes(b"")
    outcome = muster("store", "restore", a_backup(tmp_path), "--yes", "--state-dir", str(state))
    assert outcome.code == 5
    assert "this node is a witness" in outcome.stderr
    assert {path.name for path in state.iterdir()} == {IDENTITY_NAME, WITNESS_NAME, "lock"}


def test_a_restore_into_a_directory_of_somebody_else_changes_nothing(tmp_path: Path) -> None:
    """`--state-dir /etc/muster`."""
    backup = a_backup(tmp_path)
    configured = tmp_path / "etc"
    configured.mkdir()
    (configured / "muster.toml").write_text("")
    outcome = muster("store", "restore", backup, "--yes", "--state-dir", str(configured))
    assert outcome.code == 1
    assert "no node's state" in outcome.stderr
    assert [path.name for path in configured.iterdir() if path.name != "lock"] == ["muster.toml"]


def test_what_is_no_file_is_no_backup(tmp_path: Path) -> None:
    os.mkfifo(tmp_path / "pipe")
    outcome = muster("store", "check", str(tmp_path / "pipe"))
    assert outcome.code == 1
    assert "not a regular file" in outcome.stderr


def test_a_bundle_is_not_written_to_a_file_called_minus() -> None:
    outcome = muster("debug", "bundle", "--output", "-")
    assert outcome.code == 2
    assert "--output FILE" in outcome.stderr
