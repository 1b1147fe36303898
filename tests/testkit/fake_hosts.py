"""Fake daemons that a client takes for remote hosts. Their transport is a Unix socket."""

from __future__ import annotations

import contextlib
import socket
from collections.abc import Iterator
from pathlib import Path

import pytest

from muster.client import calls
from muster.client._remote import hosts
from muster.control.cli import failover
from muster_protocol.control.access import WhoamiResult
from testkit.fake_daemon import FakeDaemon, a_status, hello

ADDRESSES = "ssh://a,ssh://b"


class _Unix:
    def __init__(self, path: Path) -> None:
        self._path = path

    def connect(self) -> socket.socket:
        with socket.socket(socket.AF_UNIX) as sock:
            sock.connect(str(self._path))
            return sock.dup()

    def close(self, sock: socket.socket) -> str:
        sock.close()
        return ""


@contextlib.contextmanager
def fake_hosts(directory: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[list[FakeDaemon]]:
    """The hosts of `ADDRESSES`. A failover takes only moments."""
    monkeypatch.setattr(hosts.Remote, "_transport", lambda _, to: _Unix(directory / to.host))
    for name in ("PROBE_INTERVAL_S", "WATCH_INTERVAL_S", "FALLBACK_S"):
        monkeypatch.setattr(hosts, name, 0.01)
    monkeypatch.setattr(calls, "RETRY_MIN_S", 0.005)
    monkeypatch.setattr(failover, "RETRY_INTERVAL_S", 0.0)
    with FakeDaemon(directory / "a") as first, FakeDaemon(directory / "b") as second:
        for daemon in (first, second):
            name = daemon.path.name
            daemon.greeting = hello(name=name)
            daemon.answers("status", a_status(name=name))
            daemon.answers("whoami", WhoamiResult(kind="user", name="me", grants=[], node=name))
        yield [first, second]


def die(daemon: FakeDaemon, answer: object) -> object:
    """An answer for `FakeDaemon.answers`, after which the host does the same with new
    connections."""

    def answering(_request: object) -> object:
        daemon.greeting = answer
        daemon.answers("status", answer)
        return answer

    return answering
