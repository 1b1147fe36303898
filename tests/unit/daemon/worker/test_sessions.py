"""Sessions of earlier workers, which a new one may close when nothing of them runs."""

from __future__ import annotations

import os
import shutil
from pathlib import Path

import pytest
from trio.testing import MockClock

from muster.base.world import TrioClock
from muster.worker.sessions import LOCK_TIMEOUT_S, SessionFile, runtime_directory
from muster_protocol.errors import LocalError

FIRST = "1" * 32
SECOND = "2" * 32


async def test_the_next_worker_gets_the_sessions_of_the_last_one(tmp_path: Path) -> None:
    directory = tmp_path / "worker"
    sessions = SessionFile(directory)
    assert await sessions.take_over(TrioClock()) == ()
    assert not sessions.was_killed
    sessions.write((FIRST,))
    sessions.write((FIRST, SECOND))
    os.close(sessions.lock)
    following = SessionFile(directory)
    assert await following.take_over(TrioClock()) == (FIRST, SECOND)
    assert following.was_killed
    following.write((FIRST, SECOND))
    following.close()
    os.close(following.lock)
    last = SessionFile(directory)
    assert await last.take_over(TrioClock()) == (FIRST, SECOND)
    assert not last.was_killed


async def test_a_worker_waits_for_the_last_one(tmp_path: Path, autojump_clock: MockClock) -> None:
    holder = SessionFile(tmp_path)
    await holder.take_over(TrioClock())
    with pytest.raises(LocalError, match=f"another muster-worker uses {tmp_path}"):
        await SessionFile(tmp_path).take_over(TrioClock())
    assert autojump_clock.current_time() >= LOCK_TIMEOUT_S


async def test_a_damaged_file_names_no_sessions(tmp_path: Path) -> None:
    (tmp_path / "sessions").write_bytes(b"\0\0\xff\n" + FIRST.encode() + b"\nabc\n")
    assert await SessionFile(tmp_path).take_over(TrioClock()) == ()


async def _copied(tmp_path: Path, *, is_stopped: bool) -> SessionFile:
    original = SessionFile(tmp_path / "original")
    await original.take_over(TrioClock())
    original.write((FIRST,))
    if is_stopped:
        original.close()
    shutil.copytree(tmp_path / "original", tmp_path / "clone")
    return SessionFile(tmp_path / "clone")


async def test_a_clone_does_not_take_the_session_of_a_running_worker_for_over(
    tmp_path: Path,
) -> None:
    """Nor after its own graceful stop, or after it has been killed."""
    clone = await _copied(tmp_path, is_stopped=False)
    assert await clone.take_over(TrioClock()) == ()
    assert clone.may_be_copy
    clone.close()
    os.close(clone.lock)
    second = SessionFile(tmp_path / "clone")
    assert await second.take_over(TrioClock()) == ()
    second.write((SECOND,))
    os.close(second.lock)
    assert await SessionFile(tmp_path / "clone").take_over(TrioClock()) == (SECOND,)


async def test_a_clone_stays_one_until_it_gets_a_lease(tmp_path: Path) -> None:
    worker = await _copied(tmp_path, is_stopped=False)
    for has_lease in (False, True):
        await worker.take_over(TrioClock())
        assert worker.is_copy
        worker.write((SECOND,))
        worker.write((SECOND,), has_lease=has_lease)
        worker.close()
        os.close(worker.lock)
        worker = SessionFile(tmp_path / "clone")
    await worker.take_over(TrioClock())
    assert not worker.is_copy


async def test_a_graceful_stop_is_proof_on_any_machine(tmp_path: Path) -> None:
    moved = await _copied(tmp_path, is_stopped=True)
    assert await moved.take_over(TrioClock()) == (FIRST,)


def test_files_in_memory_have_a_directory_that_nobody_can_take(tmp_path: Path) -> None:
    """Other users may make any name in /dev/shm that they can guess."""
    first = runtime_directory({}, tmp_path)
    (first / "secrets").mkdir()
    second = runtime_directory({}, tmp_path)
    assert not first.exists(), "secrets of the last worker are left"
    assert first != second
    assert second.stat().st_mode & 0o777 == 0o711
    second.rmdir()
    assert runtime_directory({"RUNTIME_DIRECTORY": "/run/muster-worker:/x"}, tmp_path) == Path(
        "/run/muster-worker"
    )
