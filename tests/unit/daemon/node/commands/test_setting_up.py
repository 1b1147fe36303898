"""What `muster init` and `muster join` write, and whom `muster join` asks."""

from __future__ import annotations

import os
import tomllib
from pathlib import Path
from types import SimpleNamespace

import pytest

from muster.base.config.load import ONLY_LOOPBACK
from muster.node.commands import setting_up
from muster.node.commands.setting_up import with_settings
from muster.scheduler.commands.waiting import NotDone
from muster_protocol.control.methods import ConfigItem, ConfigResult, JoinResult, Problem
from muster_protocol.errors import UsageError
from testkit.commandline import muster
from testkit.fake_daemon import FakeDaemon, a_status

PACKAGED = Path(__file__).parents[5] / "packaging" / "muster.toml"
SETTINGS = {"join": ["web1", "fd00::7"], "secret_file": '/etc/"muster"'}


@pytest.mark.parametrize(
    "text",
    [
        "",
        "[cluster]",
        '[node]\nname = "a"',
        '[cluster]\r\nlabel = "shop"\r\n[node]\r\nname = "a"\r\n',
        '  [ cluster ]  # ours\n\nlabel = "shop"\n',
        "[cluster]\n[worker]\n",
        PACKAGED.read_text(),
    ],
)
def test_settings_are_added_to_what_is_there(text: str) -> None:
    before = tomllib.loads(text)
    after = tomllib.loads(with_settings(text, SETTINGS))
    assert after.pop("cluster") == {**before.pop("cluster", {}), **SETTINGS}
    assert after == before
    kept = iter(with_settings(text, SETTINGS).splitlines())
    assert all(line in kept for line in text.splitlines()), "each line stays, in its place"


@pytest.mark.parametrize("text", ['cluster = {label = "shop"}\n', 'cluster.label = "shop"\n'])
def test_a_cluster_that_is_no_section_is_refused(text: str) -> None:
    with pytest.raises(UsageError, match="as a section"):
        with_settings(text, SETTINGS)


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root, to set a host up")
@pytest.mark.parametrize(
    ("origin", "address", "is_told"),
    [
        (f"default ({ONLY_LOOPBACK})", "10.0.0.7", False),
        (f"default ({ONLY_LOOPBACK})", "127.0.0.7", True),
        ("/etc/muster/muster.toml:2", "10.0.0.7", True),
    ],
)
def test_join_asks_a_daemon_that_can_reach_the_others(
    tmp_path: Path, origin: str, address: str, is_told: bool
) -> None:
    """A daemon that was started right after the installation has no secret yet."""
    (tmp_path / "muster").mkdir()
    with FakeDaemon(tmp_path / "muster" / "muster.sock") as daemon:
        bind = ConfigItem(key="node.bind", value="0.0.0.0", origin=origin)
        daemon.answers("config", ConfigResult(path="", items=[bind]))
        daemon.answers("join", JoinResult(hinted=[f"{address}:7411"]))
        daemon.answers("status", a_status())
        outcome = muster("join", address, environ={"XDG_RUNTIME_DIR": str(tmp_path)})
        assert len(daemon.params("join")) == is_told
    assert (outcome.code == 0) == is_told
    assert ("no secret was given" in outcome.stderr) == (not is_told)


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root, to set a host up")
def test_a_host_joins_a_cluster_that_has_another_problem(
    tmp_path: Path, daemon: FakeDaemon, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Such as a program that no host can run: perhaps this one is to run it."""
    config = tmp_path / "muster.toml"
    config.write_text(f'[control]\nsocket = "{daemon.path}"\n[node]\nstate_dir = "{tmp_path}"\n')
    changes = {"SYSTEM_CONFIG": str(config), "BOOTED": tmp_path, "HEALTHY_TIMEOUT_S": 0.0}
    for name, value in {**changes, "_systemctl": lambda *_: True}.items():
        monkeypatch.setattr(setting_up, name, value)
    terminal = SimpleNamespace(progress=lambda _: None)
    node = setting_up.NewNode(None, SimpleNamespace(environ={}, terminal=terminal))
    daemon.answers("status", a_status(verdict="DEGRADED"), a_status(verdict="NOT QUORATE"))
    status = node.start()
    assert status is not None
    assert status.verdict == "DEGRADED"
    with pytest.raises(NotDone, match="not healthy yet"):
        node.start()
    # A restored cluster stays on hold until all hosts have joined, so waiting would not help.
    monkeypatch.setattr(setting_up, "HEALTHY_TIMEOUT_S", 60.0)
    held = a_status(verdict="DEGRADED", problems=[Problem(what="", next="", key="programs")])
    daemon.answers("status", held, a_status())
    assert node.start() == held


def test_a_configuration_with_a_byte_order_mark_is_read(tmp_path: Path) -> None:
    config = tmp_path / "muster.toml"
    config.write_text('[cluster]\nsecret_file = "/x"\n', encoding="utf-8-sig")
    outcome = muster("init", "--config", str(config))
    assert f"{config} sets cluster.secret_file" in outcome.stderr


def test_other_users_than_root_set_up_only_nodes_of_their_own(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    monkeypatch.setattr("muster.base.config.paths.SYSTEM_SOCKET", str(tmp_path / "none"))
    refused = muster("init")
    assert (refused.code, refused.out) == (6, "")
    assert refused.stderr.startswith("muster: only root can set this host up")
    gone = muster("join", "10.0.0.7", environ={"XDG_RUNTIME_DIR": str(tmp_path)})
    assert gone.code == 3, "as ever, if a daemon does not run"
    assert "to set up a new host, run this command as root" in gone.stderr


@pytest.mark.parametrize(
    "text",
    [
        "# mine",
        '[worker] # mine\n#users = ["x"]\n[node]\n',
        "[worker]\nusers = [] # mine",
        '[worker]\nunits = ["a"]\nusers = [\n  "a", # mine ]\n]\n',
        '[worker]\nusers = ["a" # mine\n]\n',
        'worker.users = ["a"] # mine',
    ],
)
def test_an_entry_of_the_worker_is_added_once_and_comments_stay(text: str) -> None:
    wanted = tomllib.loads(text)
    wanted.setdefault("worker", {}).setdefault("users", []).append('b"]')
    after = setting_up.with_worker_entry(text, "users", 'b"]')
    assert tomllib.loads(after) == wanted
    assert "# mine" in after
    assert setting_up.with_worker_entry(after, "users", 'b"]') == after


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root, to set a host up")
def test_a_worker_that_does_not_start_is_reported(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    config = tmp_path / "muster.toml"
    config.write_text(f'[node]\nstate_dir = "{tmp_path}"\n')
    calls = []

    def systemctl(verb: str, *_options: str, unit: str = "musterd") -> bool:
        calls.append(f"{verb} {unit}")
        return verb != "restart"

    changes = {"SYSTEM_CONFIG": str(config), "BOOTED": tmp_path, "_systemctl": systemctl}
    for name, value in changes.items():
        monkeypatch.setattr(setting_up, name, value)
    with pytest.raises(NotDone, match="set up, but muster-worker does not start"):
        setting_up.NewNode(None, SimpleNamespace(environ={}), worker={}).start()
    assert calls[1:] == ["enable musterd", "enable muster-worker", "restart muster-worker"]
