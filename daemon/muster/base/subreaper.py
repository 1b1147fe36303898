"""The subreaper: runs a command, and can end all of its processes. `muster lock` and pools use it,
and so does the worker on hosts where it has no cgroup of its own.

`subreaper_start` runs `python -IS subreaper.py REPORT LOCK PARENT COMMAND...` in place of the
command, with PR_SET_CHILD_SUBREAPER: if a process of the command ends, its children become the
subreaper's. So the subreaper can end all processes of the command, and ends when none is left.
Signals to the subreaper:

    SIGUSR1   It kills all processes of the command.
    SIGUSR2   It sends SIGTERM only to the command itself, which stops its other processes.
    SIGCONT   The kernel sends it when PARENT dies, with the same effect. No other signal that a
              process can handle would also wake a subreaper that was stopped.
    others    If PARENT sent them, they go on to all processes of the command. Signals from the
              terminal reach these anyway.

It writes the command's exit code to the descriptor REPORT as soon as the command itself has ended.
It keeps the descriptor LOCK open, so that the next worker knows when the last process is gone.

Only the standard library is imported, and little of it: this runs once for each program.
"""

from __future__ import annotations

import contextlib
import os
import signal
import sys

PASSED_ON = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGQUIT)
SIGNALS = (signal.SIGCHLD, signal.SIGCONT, signal.SIGUSR1, signal.SIGUSR2, *PASSED_ON)

KILL_INTERVAL_S = 0.02
"""A process may start another one while it is being killed. So the killing is repeated."""


def supervise(report: int, lock: int, parent: int, command: list[str]) -> None:
    """Run the command, and return when none of its processes is left."""
    for fd in (report, lock):
        os.set_inheritable(fd, False)
    signal.pthread_sigmask(signal.SIG_BLOCK, SIGNALS)
    ignored = (signal.SIGPIPE, signal.SIGXFSZ)  # Python ignores them, but the command must not
    first = os.posix_spawn(command[0], command, os.environ, setsigmask=(), setsigdef=ignored)
    is_killing = False
    requested = 0
    while _has_children(first, report):
        is_killing = is_killing or requested == signal.SIGUSR1 or os.getppid() != parent
        if is_killing or requested in PASSED_ON:
            for pid in _descendants():
                # We may not signal processes of root, such as `sudo`.
                with contextlib.suppress(ProcessLookupError, PermissionError):
                    os.kill(pid, signal.SIGKILL if is_killing else requested)
        elif requested == signal.SIGUSR2 and first in _descendants():
            with contextlib.suppress(PermissionError):
                os.kill(first, signal.SIGTERM)
        received = signal.sigtimedwait(SIGNALS, KILL_INTERVAL_S if is_killing else 3600.0)
        requested = received.si_signo if received is not None and received.si_pid == parent else 0


def _has_children(first: int, report: int) -> bool:
    """Whether a process of the command is left. Reports the exit code of the `first` when it has
    ended."""
    while True:
        try:
            pid, status = os.waitpid(-1, os.WNOHANG)
        except ChildProcessError:
            return False
        if not pid:
            return True
        if pid == first:
            with contextlib.suppress(BrokenPipeError):  # PARENT is dead
                os.write(report, str(os.waitstatus_to_exitcode(status)).encode())


def _descendants() -> list[int]:
    """All processes below this one."""
    parents = {}
    for name in os.listdir("/proc"):
        if name.isdigit():
            with contextlib.suppress(OSError), open(f"/proc/{name}/stat", "rb") as file:
                parents[int(name)] = int(file.read().rpartition(b")")[2].split()[1])
    pids = [os.getpid()]
    for pid in pids:  # the loop also visits the processes that it appends
        pids += [child for child, parent in parents.items() if parent == pid]
    return pids[1:]


if __name__ == "__main__":
    supervise(int(sys.argv[1]), int(sys.argv[2]), int(sys.argv[3]), sys.argv[4:])
