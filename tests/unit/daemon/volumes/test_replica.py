"""A snapshot from another host is in the files as a whole, or not at all."""

from __future__ import annotations

import contextlib
import os
import signal
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from random import Random

import pytest

from muster.volumes.channel import End, Record
from muster.volumes.metadata import VolumeMetadata, VolumeState
from muster.volumes.replica import replay_journal, store_snapshot, write
from muster_protocol.programs.records import VolumeVersion
from testkit.snapshots import change, picture, view

USERS = ("root", "daemon", "bin")


def killed(work: Callable[[], None], after_s: float) -> None:
    """Do this in another process, and kill it."""
    pid = os.fork()
    if not pid:
        with contextlib.suppress(BaseException):  # the fork must not go on as a test
            work()
            os._exit(0)
        os._exit(1)
    time.sleep(after_s)
    os.kill(pid, signal.SIGKILL)
    _, status = os.waitpid(pid, 0)
    assert status in (0, signal.SIGKILL)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(100))
def test_a_killed_receiver_has_the_old_or_the_new_snapshot(tmp_path: Path, seed: int) -> None:
    """Also if it is killed again while it recovers. A snapshot has two scans, as a real one."""
    random = Random(seed)
    source = tmp_path / "source"
    metadata = VolumeMetadata(tmp_path / "copy")
    source.mkdir()
    metadata.directory.mkdir()
    metadata.path.mkdir()
    change(source, random, 20)
    write(metadata.directory, picture({}, source))
    metadata.write(VolumeState(VolumeVersion(1, 0)))
    for number in range(1, 6):
        old = view(source)
        records = []
        for _ in range(2):
            before = view(source)
            change(source, random)
            records += picture(before, source)

        def receive(records: list[Record] = records, number: int = number) -> None:
            store_snapshot(metadata, records, partial(End, VolumeVersion(1, number), 5.0))
            replay_journal(metadata)

        for _ in range(3):
            is_safe = metadata.read().mark.number == number
            killed(
                (lambda: replay_journal(metadata)) if is_safe else receive, random.random() * 0.02
            )
        replay_journal(metadata)
        if metadata.read().mark.number < number:
            assert view(metadata.directory) == old
            receive()
        assert metadata.read() == VolumeState(VolumeVersion(1, number), 5.0)
        assert view(metadata.directory) == view(source)
