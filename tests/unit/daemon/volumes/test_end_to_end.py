"""Snapshots go from one process to another one, which is killed again and again."""

from __future__ import annotations

import contextlib
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from random import Random

import msgspec
import pytest

from muster.volumes.messages import MESSAGE_BYTES_MAX, REPORTS, Begin, TakeSnapshot
from muster.volumes.metadata import VolumeMetadata
from muster.volumes.replica import replay_journal
from muster_protocol.programs.records import NO_MARK, VolumeVersion
from testkit.snapshots import change, view
from testkit.volumes import prepare

BEGIN = Begin(term=3, key=bytes(32), users=("root", "daemon", "bin"))


@contextlib.contextmanager
def started(
    work: str, directory: Path, connection: socket.socket
) -> Iterator[tuple[subprocess.Popen[bytes], socket.socket]]:
    """The process, and the worker's end of its socket."""
    words = [sys.executable, "-m", "muster.volumes", work, directory, connection.fileno()]
    ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
    with connection, theirs:
        process = subprocess.Popen(
            [str(word) for word in words], stdin=theirs, pass_fds=[connection.fileno()]
        )
    with process, ours:
        ours.send(msgspec.json.encode(BEGIN))
        yield process, ours


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(20))
def test_a_replica_is_complete_whenever_its_receiver_dies(tmp_path: Path, seed: int) -> None:
    random = Random(seed)
    source = tmp_path / "source"
    metadata = VolumeMetadata(tmp_path / "copy")
    prepare([source], term=BEGIN.term)  # as the worker does before a start
    change(source, random, 30)
    views = {}
    number = 0
    newest = NO_MARK
    for _ in range(5):
        ours, theirs = socket.socketpair()
        with (
            started("send", source, ours) as (_, sender),
            started("receive", metadata.directory, theirs) as (receiver, _),
        ):
            for step in range(random.randrange(1, 4)):
                reply = REPORTS.decode(sender.recv(MESSAGE_BYTES_MAX))
                while not reply.why_not and (reply.is_busy or (step and reply.mark < newest)):
                    reply = REPORTS.decode(sender.recv(MESSAGE_BYTES_MAX))  # after a heartbeat
                confirmed = reply.mark
                assert confirmed == newest
                change(source, random)
                number += 1
                newest = VolumeVersion(3, number)
                views[number] = view(source)
                sender.send(msgspec.json.encode(TakeSnapshot(number)))
            time.sleep(random.random() * 0.1)
            receiver.kill()
            with contextlib.suppress(ConnectionResetError):  # the sender had orders left to read
                while report := sender.recv(MESSAGE_BYTES_MAX):
                    confirmed = max(confirmed, REPORTS.decode(report).mark)
        replay_journal(metadata)
        found = metadata.present()
        newest = found.mark if found else NO_MARK
        assert newest >= confirmed
        assert found is None or view(metadata.directory) == views[newest.number]


@pytest.mark.slow
def test_a_receiver_ends_with_its_worker_that_has_not_read_all(tmp_path: Path) -> None:
    """Otherwise, it would hold the lock of the directory for ever."""
    (tmp_path / "source").mkdir()
    (tmp_path / ".source.muster").mkdir()
    ours, theirs = socket.socketpair()
    with (
        started("send", tmp_path / "source", ours) as (_, sender),
        started("receive", tmp_path / "copy", theirs) as (receiver, worker),
    ):
        assert sender.recv(MESSAGE_BYTES_MAX), "the receiver has told something, too"
        worker.close()
        try:
            assert receiver.wait(timeout=20) == 0
        finally:
            receiver.kill()
