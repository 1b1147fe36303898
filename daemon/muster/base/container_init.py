"""Process 1 of a container, for programs that the kernel has to kill at the end of a lease.

The kernel ignores SIGKILL for process 1 if it comes from inside the container, and a timer does. So
the program goes on in a child. Process 1 only waits for it: with process 1, all others end.
"""

from __future__ import annotations

import os
import signal

from muster.base.subreaper import PASSED_ON


def fork_if_pid_1() -> None:
    """If this is process 1, go on in a child. Call this before anything else is open or runs."""
    if os.getpid() != 1:
        return
    before = signal.pthread_sigmask(signal.SIG_BLOCK, (signal.SIGCHLD, *PASSED_ON))
    child = os.fork()
    if child == 0:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)
        return
    while True:
        received = signal.sigwaitinfo((signal.SIGCHLD, *PASSED_ON))
        # The terminal signals the child, too.
        if received.si_signo in PASSED_ON and received.si_code <= 0:
            os.kill(child, received.si_signo)
        ended, status = os.waitpid(-1, os.WNOHANG)
        while ended not in (0, child):  # orphans
            ended, status = os.waitpid(-1, os.WNOHANG)
        if ended:
            code = os.waitstatus_to_exitcode(status)
            os._exit(code if code >= 0 else 128 - code)
