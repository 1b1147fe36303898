"""Process 1 of a container, which the kernel does not kill at the end of a lease."""

from __future__ import annotations

import os
import signal
import subprocess
import sys

from testkit.privileges import needs_pid_namespaces

pytestmark = needs_pid_namespaces

CONTAINER = ("unshare", "--pid", "--fork", "--kill-child")
BEGIN = f"""
import os, signal, subprocess, sys, time
sys.path[:0] = {sys.path!r}
from muster.base.lease_timer import LeaseTimer
from muster.base.container_init import fork_if_pid_1
assert os.getpid() == 1
fork_if_pid_1()
"""


def start(text: str) -> subprocess.Popen[str]:
    command = [*CONTAINER, sys.executable, "-c", BEGIN + text]
    return subprocess.Popen(command, stdout=subprocess.PIPE, text=True)


def test_a_lease_ends_a_container() -> None:
    """With all of its processes: they have the pipe."""
    text = """
subprocess.Popen(["sleep", "1000"], start_new_session=True)
LeaseTimer().set(time.clock_gettime(time.CLOCK_BOOTTIME) + 0.1)
time.sleep(1000)
"""
    process = start(text)
    assert process.communicate(timeout=30) == ("", None)
    assert process.returncode == 128 + signal.SIGKILL


def test_a_container_passes_signals_on_and_has_the_exit_code_of_its_program() -> None:
    text = """
subprocess.run(["sh", "-c", "true & exit"])  # leaves an orphan to process 1
signal.signal(signal.SIGTERM, lambda *_: sys.exit(7))
print(os.getppid(), flush=True)
time.sleep(1000)
"""
    process = start(text)
    assert process.stdout is not None
    assert process.stdout.readline() == "1\n"
    children = f"/proc/{process.pid}/task/{process.pid}/children"
    with open(children) as file:
        os.kill(int(file.read()), signal.SIGTERM)
    process.communicate(timeout=30)
    assert process.returncode == 7
