"""Commands that run under a lock: nothing of them outlives the lease."""

from __future__ import annotations

import os
import pty
import signal
import subprocess
import sys

import psutil
import pytest

from muster_protocol.store.leases import KILL_S

pytestmark = pytest.mark.slow

HOLDER = f"""
import signal
import sys
signal.signal(signal.SIGINT, signal.SIG_DFL)  # a shell lets background jobs ignore it
sys.path[:0] = {sys.path!r}
from muster.store.commands import leased
from muster.client.errors import LeaseLost
from muster.client._lease_clock import Holding, now

holding = Holding()
holding.renewed(now() - float(sys.argv[1]))
try:
    sys.exit(leased.run(["/bin/sh", "-c", sys.argv[2]], {{}}, holding))
except LeaseLost:
    sys.exit("lost")
"""

FAMILY = """
trap '' TERM
sleep 1000 & setsid sleep 1000 &
echo up; wait; wait
"""
"""Processes that ignore SIGTERM, one of them in a session of its own."""

CHATTY = """
trap 'echo INT' INT; trap 'echo TERM; exit 5' TERM
echo up; while :; do sleep 0.01; done
"""


START_S = 5.5
"""A command has begun after this time, also on a slow and busy machine."""


def words(script: str, age_s: float = 0.0) -> list[str]:
    """Runs a script under a lease of this age."""
    return [sys.executable, "-c", HOLDER, str(age_s), script]


def begun(script: str, age_s: float = 0.0) -> subprocess.Popen[bytes]:
    """A holder whose command has written "up"."""
    holder = subprocess.Popen(words(script, age_s), stdout=subprocess.PIPE, stderr=subprocess.PIPE)
    assert holder.stdout is not None
    assert holder.stdout.readline() == b"up\n"
    return holder


@pytest.mark.parametrize(("end", "code"), [("exit 3", 3), ("kill -ABRT $$", 134)])
def test_the_exit_code_is_that_of_the_command(end: str, code: int) -> None:
    with begun(f"echo up; {end}") as holder:
        holder.communicate(timeout=30)
        assert holder.returncode == code


def test_what_a_command_leaves_running_has_a_moment_to_end() -> None:
    with begun("echo up; (sleep 0.3; echo more; sleep 1000) & exit 2") as holder:
        assert holder.communicate(timeout=30)[0] == b"more\n"
        assert holder.returncode == 2


def test_signals_reach_the_command() -> None:
    with begun(CHATTY) as holder:
        holder.send_signal(signal.SIGINT)
        assert holder.stdout is not None
        assert holder.stdout.readline() == b"INT\n"
        holder.terminate()
        assert holder.communicate(timeout=30)[0] == b"TERM\n"
        assert holder.returncode == 5


def test_ctrl_c_reaches_the_command_once() -> None:
    pid, terminal = pty.fork()
    if not pid:
        os.execv(sys.executable, words(CHATTY))
    output = os.read(terminal, 1000)
    os.write(terminal, b"\x03")
    while b"INT\r\n" not in output:
        output += os.read(terminal, 1000)
    os.kill(pid, signal.SIGTERM)
    while b"TERM\r\n" not in output:
        output += os.read(terminal, 1000)
    assert output.count(b"INT") == 1
    assert os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) == 5
    os.close(terminal)


def test_a_command_ends_before_the_lease() -> None:
    with begun(FAMILY, KILL_S - START_S) as holder:
        family = psutil.Process(holder.pid).children(recursive=True)
        assert holder.communicate(timeout=30)[1] == b"lost\n"
        _, alive = psutil.wait_procs(family, timeout=1)  # the kernel needs a moment to end them
        assert not alive


@pytest.mark.parametrize("end", ["killed", "stopped"])
def test_a_command_ends_with_its_holder(end: str) -> None:
    """The kernel ends a holder that is stopped, and wakes the subreaper."""
    with begun(FAMILY, KILL_S - START_S if end == "stopped" else 0.0) as holder:
        family = psutil.Process(holder.pid).children(recursive=True)
        assert len(family) >= 4
        if end == "stopped":
            for process in (psutil.Process(holder.pid), *family):
                process.suspend()
        else:
            holder.kill()
        assert holder.wait(30) == -signal.SIGKILL
        _, alive = psutil.wait_procs(family, timeout=30)
        assert not alive
