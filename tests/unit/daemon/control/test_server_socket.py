"""The control socket's file: who may use it, and when a daemon replaces an old one."""

from __future__ import annotations

import contextlib
import os
import socket
import stat
from collections.abc import Iterator
from pathlib import Path

import pytest

from muster.control.socket_files import ACCEPT_MAX, accept, bind_control_socket
from muster_protocol.errors import LocalError


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "run" / "muster.sock"


@pytest.fixture
def bound(path: Path) -> Iterator[socket.socket]:
    sock = bind_control_socket(path, "")
    yield sock
    os.close(sock.detach())


def test_only_its_user_and_group_may_use_it(path: Path, bound: socket.socket) -> None:
    assert stat.S_IMODE(path.stat().st_mode) == 0o660
    assert stat.S_IMODE(path.parent.stat().st_mode) & 0o022 == 0


def test_a_socket_that_nobody_answers_on_is_taken_over(path: Path) -> None:
    path.parent.mkdir()
    with socket.socket(socket.AF_UNIX) as left_behind:
        left_behind.bind(str(path))
    sock = bind_control_socket(path, "")
    with socket.socket(socket.AF_UNIX) as client:
        client.connect(str(path))
    os.close(sock.detach())


def test_a_socket_that_somebody_answers_on_is_left_alone(path: Path, bound: socket.socket) -> None:
    inode = path.stat().st_ino
    with pytest.raises(LocalError, match="another musterd answers there"):
        bind_control_socket(path, "")
    assert path.stat().st_ino == inode


def test_who_listens_and_has_no_time_is_left_alone(path: Path) -> None:
    """A daemon that is busy, or stopped: its queue is full."""
    path.parent.mkdir()
    with (
        socket.socket(socket.AF_UNIX) as busy,
        socket.socket(socket.AF_UNIX) as first,
    ):
        busy.bind(str(path))
        busy.listen(0)
        first.connect(str(path))
        with pytest.raises(LocalError, match="another musterd answers there"):
            bind_control_socket(path, "")
        assert path.is_socket()


def test_a_file_that_is_no_socket_is_never_removed(path: Path) -> None:
    path.parent.mkdir()
    path.write_text("somebody's notes")
    with pytest.raises(LocalError, match="this file exists and is not a socket"):
        bind_control_socket(path, "")
    assert path.read_text() == "somebody's notes"


def test_a_group_that_is_not_there_is_named(path: Path) -> None:
    with pytest.raises(LocalError, match="there is no group 'nobody-has-this'"):
        bind_control_socket(path, "nobody-has-this")


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root, to give files to other groups")
def test_a_configured_group_gets_it(path: Path) -> None:
    sock = bind_control_socket(path, "daemon")
    assert path.group() == "daemon"
    os.close(sock.detach())


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root, to give files to other groups")
def test_a_configured_group_gets_to_it(path: Path) -> None:
    """It was told to join the group that it was in."""
    os.close(bind_control_socket(path, "").detach())  # a start before there was a group
    path.parent.chmod(0o750)  # as an earlier release has made it
    os.close(bind_control_socket(path, "daemon").detach())
    assert path.parent.group() == "daemon"
    assert stat.S_IMODE(path.parent.stat().st_mode) == 0o750


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root, to give files to other groups")
def test_a_directory_that_others_made_keeps_its_group(path: Path) -> None:
    path.parent.mkdir(mode=0o700)
    os.close(bind_control_socket(path, "daemon").detach())
    assert path.parent.group() == "root"


def test_clients_that_come_together_are_taken_together(bound: socket.socket) -> None:
    with contextlib.ExitStack() as clients:
        for _ in range(ACCEPT_MAX + 1):
            clients.enter_context(socket.socket(socket.AF_UNIX)).connect(bound.getsockname())
        for expected in (ACCEPT_MAX, 1):
            accepted = accept(bound)
            assert len(accepted) == expected
            for sock in accepted:
                sock.close()
