"""Commands find the user's only `muster dev`, as their last source."""

from __future__ import annotations

import contextlib
import os
import socket
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from muster.base import dev_clusters
from muster.base.config import paths
from muster.client.blocking import Client
from muster.client.errors import Unreachable
from muster_protocol.control.programs import ProgramsResult
from testkit.commandline import Outcome, muster
from testkit.fake_daemon import FakeDaemon

Start = Callable[[str], Path]


@pytest.fixture(autouse=True)
def _no_installation(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("XDG_RUNTIME_DIR", str(tmp_path / "run"))
    monkeypatch.setattr(paths, "SYSTEM_SOCKET", str(tmp_path / "system.sock"))
    monkeypatch.setattr(paths, "SYSTEM_CONFIG", str(tmp_path / "system.toml"))
    monkeypatch.setattr(paths, "SYSTEM_STATE", str(tmp_path / "system"))


@pytest.fixture
def start(tmp_path: Path, daemon: FakeDaemon) -> Iterator[Start]:
    """Announces a cluster in which n1 answers and n2 is killed. Returns its directory."""
    daemon.answers("programs.list", ProgramsResult(programs=[], hosts=[], is_held=False))
    with contextlib.ExitStack() as stack:

        def start(name: str) -> Path:
            directory = tmp_path / name
            for host in ("n1", "n2"):
                (directory / host).mkdir(parents=True)
                (directory / host / "muster.toml").touch()
            (directory / "n1/muster.sock").symlink_to(daemon.path)
            listener = stack.enter_context(socket.socket(socket.AF_UNIX))
            listener.bind(f"{directory}/dev.sock")
            listener.listen()
            stack.enter_context(dev_clusters.announced(str(directory), os.environ))
            return directory

        yield start


def ps(**variables: str) -> Outcome:
    return muster("ps", "-q", environ={**os.environ, **variables})


def test_a_command_uses_a_living_host_of_the_only_cluster_and_says_so(start: Start) -> None:
    directory = start("a")
    assert ps() == Outcome(0, b"", f"muster: using your test cluster in {directory}\n")


def test_two_clusters_are_named_and_none_is_used(start: Start) -> None:
    directories = start("a"), start("b")
    for outcome, code in ((ps(), 3), (muster("dev", "stop", environ=os.environ), 2)):
        assert outcome.code == code
        assert all(str(each) in outcome.stderr for each in directories)


@pytest.mark.parametrize("file", ["system.toml", "system.sock", "run/muster/muster.sock"])
def test_a_host_whose_daemon_is_down_does_not_fall_back(
    start: Start, tmp_path: Path, file: str
) -> None:
    start("a")
    (tmp_path / file).parent.mkdir(parents=True, exist_ok=True)
    (tmp_path / file).touch()
    assert ps().code == 3


@pytest.mark.parametrize("name", ["MUSTER_SOCKET", "MUSTER_CONFIG", "MUSTER_TOKEN"])
def test_a_variable_for_another_cluster_wins(start: Start, tmp_path: Path, name: str) -> None:
    directory = start("a")
    outcome = ps(**{name: str(tmp_path / "other")})
    assert outcome.code == 3
    assert f"export MUSTER_SOCKET={directory}/n1/muster.sock" in outcome.stderr


def test_the_library_and_commands_about_this_host_only_name_the_cluster(start: Start) -> None:
    advice = f"export MUSTER_SOCKET={start('a')}/n1/muster.sock"
    with pytest.raises(Unreachable) as raised, Client() as client:
        client.status()
    assert advice in raised.value.hint
    assert "systemctl" not in raised.value.hint
    outcome = muster("leave", "--yes", environ=os.environ)
    assert (outcome.code, advice in outcome.stderr) == (3, True)


def test_a_killed_cluster_does_not_count_and_its_socket_says_how_to_start_it(start: Start) -> None:
    directory = start("a")
    (directory / "dev.sock").unlink()
    with socket.socket(socket.AF_UNIX) as left_over:
        left_over.bind(f"{directory}/dev.sock")
    assert dev_clusters.running_clusters(os.environ) == []
    hint = ps(MUSTER_SOCKET=f"{directory}/n2/muster.sock").stderr
    assert f"muster dev --dir {directory}" in hint
    assert "systemctl" not in hint


def test_another_user_s_cluster_does_not_count(
    start: Start, monkeypatch: pytest.MonkeyPatch
) -> None:
    directory = start("a")
    other = os.geteuid() + 1
    monkeypatch.setattr(os, "geteuid", lambda: other)
    assert not dev_clusters.is_running(str(directory))
    assert dev_clusters.running_clusters(os.environ) == []
