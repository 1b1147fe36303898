"""The process that kills all instances when the worker has died."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from muster.node.commands.local_cluster import wait_for

WORKER = """
import os, pathlib, signal, sys, time
from muster.worker.host import sentinel
signal.signal(signal.SIGHUP, signal.SIG_IGN)  # as under nohup
shell = sentinel.start(pathlib.Path(sys.argv[1]))
if sys.argv[2] == "stays open" and not os.fork():
    os.read(0, 1)  # like a thread that waits for a dead disk, it keeps the pipe open
    os._exit(0)
print(shell.pid, flush=True)
time.sleep(60)  # until the test kills this process
"""


def waits_for_sighup(pid: int) -> bool:
    """The shell sleeps only in `read`, which misses a signal that comes between `trap` and it."""
    status = Path(f"/proc/{pid}/status").read_text()
    is_caught = int(status.partition("SigCgt:")[2].split()[0], 16) & 1
    return bool(is_caught) and "State:\tS" in status


@pytest.mark.parametrize("pipe", ["closes", "stays open"])
def test_all_groups_of_instances_are_killed_when_the_worker_dies(tmp_path: Path, pipe: str) -> None:
    files = [tmp_path / name / "cgroup.kill" for name in ("copy-a-1", "copy-b-2", "guard")]
    for file in files:
        file.parent.mkdir()
        file.touch()
    command = [sys.executable, "-c", WORKER, str(tmp_path), pipe]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as worker:
        try:
            pid = int(worker.stdout.readline())
            wait_for(lambda: waits_for_sighup(pid), 30.0, "the shell is not ready")
            assert [file.read_text() for file in files] == ["", "", ""]
        finally:
            worker.kill()
        wait_for(files[1].read_text, 30.0, "the groups are not killed")
    assert [file.read_text() for file in files] == ["1\n", "1\n", ""]
