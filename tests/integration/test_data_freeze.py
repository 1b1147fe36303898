"""A program stands still while its directory is read, and always goes on."""

from __future__ import annotations

import contextlib
import operator
import os
import signal
import subprocess
import sys
import textwrap
import time
from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest

from hostkit.control_groups import delegated
from muster.base.process_tree import Source, processes
from muster.node.commands.local_cluster import wait_for
from muster.volumes import freeze
from muster.volumes.freeze import PAUSE_MAX_S, frozen, mapped, outside_writer, thaw
from muster_protocol.errors import UsageError

pytestmark = [pytest.mark.integration, pytest.mark.quick]

WRITER = """
import mmap, os, sys, threading, time
os.fork()
mine = open(f"{sys.argv[1]}/{os.getpid()}", "w+b")
mine.truncate(4096)
page = mmap.mmap(mine.fileno(), 4096)
def count():
    while True:
        page[:8] = (int.from_bytes(page[:8], "little") + 1).to_bytes(8, "little")
        time.sleep(0.0001)
threading.Thread(target=count).start()
count()
"""
"""Two processes, each with two threads that count in a mapped file."""

WATCHDOG = freeze._WATCHDOG


@pytest.fixture(autouse=True)
def _long_pauses(monkeypatch):
    """No pause ends by itself while a test waits for progress, or while the machine is busy."""
    monkeypatch.setattr(freeze, "PAUSE_MAX_S", 60.0)
    monkeypatch.setattr(freeze, "_WATCHDOG", WATCHDOG.replace(str(PAUSE_MAX_S), "60"))
    assert freeze._WATCHDOG != WATCHDOG


@contextlib.contextmanager
def running(way: str, *command: str) -> Iterator[Source]:
    """A program, as a control group or as the process above all of its own."""
    with contextlib.ExitStack() as stack:
        group = stack.enter_context(delegated()) if way == "cgroup" else None

        def enter() -> None:
            if group:
                (group / "cgroup.procs").write_text("0")

        argv = ("sh", "-c", '"$@" & wait', "sh", *command)
        process = stack.enter_context(subprocess.Popen(argv, preexec_fn=enter))
        source = group or process.pid

        def end() -> None:
            for pid in processes(source):
                os.kill(pid, signal.SIGKILL)
            process.kill()

        stack.callback(end)
        yield source


@pytest.fixture(params=["cgroup", "processes"])
def program(request, tmp_path) -> Iterator[Source]:
    with running(request.param, sys.executable, "-c", WRITER, str(tmp_path)) as source:
        wait_for(lambda: all(counts(tmp_path)) and len(counts(tmp_path)) == 2, 20, "its start")
        yield source


def counts(path: Path) -> list[bytes]:
    return [file.read_bytes()[:8].strip(b"\0") for file in path.iterdir() if file.name.isdigit()]


def wait_for_progress(path: Path) -> None:
    before = counts(path)
    wait_for(lambda: all(map(operator.ne, before, counts(path))), 20, "its next count")


def test_nothing_is_written_while_a_program_is_frozen(program, tmp_path):
    for _ in range(5):
        with frozen(program, tmp_path / "lock"):
            before = counts(tmp_path)
            time.sleep(0.02)
            assert counts(tmp_path) == before
        wait_for_progress(tmp_path)


def test_a_program_goes_on_when_the_process_that_froze_it_is_killed(program, tmp_path):
    code = f"""
        import os, signal
        from pathlib import Path
        from muster.volumes import freeze
        freeze._WATCHDOG = {freeze._WATCHDOG!r}
        with freeze.frozen({program!r}, Path({str(tmp_path / "lock")!r})):
            os.kill(os.getpid(), signal.SIGKILL)
    """
    code = textwrap.dedent(code).replace("PosixPath", "Path")
    assert subprocess.run([sys.executable, "-c", code]).returncode == -signal.SIGKILL
    wait_for_progress(tmp_path)


def test_a_program_goes_on_after_the_longest_pause(program, tmp_path, monkeypatch):
    monkeypatch.setattr(freeze, "_WATCHDOG", WATCHDOG)
    with contextlib.ExitStack() as stack:
        began = time.monotonic()
        stack.enter_context(frozen(program, tmp_path / "lock"))
        wait_for_progress(tmp_path)
        assert time.monotonic() - began >= PAUSE_MAX_S
        with pytest.raises(UsageError, match="resumed while"):
            stack.close()


def test_a_pause_that_somebody_ended_counts_as_none(program, tmp_path):
    with contextlib.ExitStack() as stack:
        stack.enter_context(frozen(program, tmp_path / "lock"))
        thaw(program)
        wait_for_progress(tmp_path)
        with pytest.raises(UsageError, match="resumed while"):
            stack.close()


def test_a_program_that_resumes_and_ends_during_its_pause_gives_no_snapshot(program, tmp_path):
    def end():
        thaw(program)
        for pid in processes(program):
            os.kill(pid, signal.SIGKILL)
        wait_for(lambda: not processes(program), 20, "the program does not end")

    with pytest.raises(UsageError, match="resumed"), frozen(program, tmp_path / "lock"):
        end()


def test_mapped_files_and_outside_writers_are_found(program, tmp_path):
    files = {file.stat().st_ino for file in tmp_path.iterdir() if file.name.isdigit()}
    assert files <= mapped(program)
    identities = {(tmp_path.stat().st_dev, inode) for inode in files}
    assert outside_writer(program, lambda: identities) == ""
    with running("processes", sys.executable, "-c", WRITER, str(tmp_path)) as other:
        wait_for(lambda: len(counts(tmp_path)) == 4, 20, "its start")
        files = {file.stat().st_ino for file in tmp_path.iterdir()} - files
        identities = {(tmp_path.stat().st_dev, inode) for inode in files}
        assert outside_writer(program, lambda: identities).startswith("python")
        assert outside_writer(other, lambda: identities) == ""


@pytest.mark.parametrize("way", ["cgroup", "processes"])
def test_a_process_that_the_program_has_just_started_is_no_outside_writer(
    way, tmp_path, monkeypatch
):
    """It is missing in the first list of the program's processes."""
    file = tmp_path / "log"
    with running(way, "sh", "-c", f"exec sleep 1000 > {file}") as source:
        wait_for(file.exists, 20, "its start")
        lists = iter([set(), processes(source)])
        monkeypatch.setattr(freeze, "processes", lambda _: next(lists))
        assert outside_writer(source, lambda: {(file.stat().st_dev, file.stat().st_ino)}) == ""
        assert not list(lists)


def test_a_stranger_that_gets_the_inode_of_a_deleted_file_is_no_outside_writer(tmp_path):
    """SQLite deletes its journal at each commit, and ext4 reuses the inode at once."""
    file = tmp_path / "log"
    with (
        running("processes", "sleep", "1000") as source,
        running("processes", "sh", "-c", f"exec sleep 1000 > {file}"),
    ):
        wait_for(file.exists, 20, "its start")
        inodes = {(file.stat().st_dev, file.stat().st_ino)}
        wait_for(lambda: outside_writer(source, lambda: inodes) == "sleep", 20, "it is not found")
        assert outside_writer(source, iter([inodes, set()]).__next__) == ""


def test_processes_that_start_during_the_listing_cost_no_further_listing(tmp_path):
    """Listing a large volume takes a minute, in which PHP starts workers that all have its log."""
    gate, log = tmp_path / "gate", tmp_path / "log"
    os.mkfifo(gate)
    log.touch()
    script = f"read _ < {gate}; exec >> {log}; sleep 1000 & sleep 1000 & echo started; wait"
    listings = []

    def list_files():
        if not listings:
            gate.write_text("\n")
            wait_for(log.read_text, 20, "its workers")
        listings.append({(log.stat().st_dev, log.stat().st_ino)})
        return listings[-1]

    with running("processes", "sh", "-c", script) as source:
        assert (outside_writer(source, list_files), len(listings)) == ("", 1)


def test_a_program_freezes_although_it_waits_for_a_child_of_vfork(tmp_path):
    """Shells start commands with vfork. Until the child calls exec, its parent cannot stop."""
    gate = tmp_path / "gate"
    os.mkfifo(gate)
    code = f"""
        import os, time
        wait = (os.POSIX_SPAWN_OPEN, 0, {str(gate)!r}, os.O_RDONLY, 0)
        os.posix_spawnp("sleep", ["sleep", "60"], os.environ, file_actions=[wait])
        time.sleep(60)  # stay alive until the test kills this program
    """
    with running("processes", sys.executable, "-c", textwrap.dedent(code)) as program:
        wait_for(lambda: len(processes(program)) == 2, 20, "its child")
        with (
            running("processes", "sh", "-c", f"sleep 0.2; exec sleep 60 <>{gate}"),
            frozen(program, tmp_path / "lock"),
        ):
            states = [psutil.Process(pid).status() for pid in processes(program)]
    assert states == [psutil.STATUS_STOPPED] * 2
