"""Runs a command under a lock: it ends before anybody else gets the lock.

The command and all of its processes run below a subreaper (`muster.base.subreaper`). They end

* when the cluster has not answered for 6.5 s, and are killed after 7.75 s (`Holding`);
* when this process dies. The kernel ends it with the lease, also if it is blocked or stopped.

They stay in the process group of `muster`, as if the user had started the command alone. So Ctrl-C
reaches them, and they may use the terminal. What another process sends to `muster` is passed on.
"""

from __future__ import annotations

import functools
import os
import select
import signal
import subprocess
from collections.abc import Mapping, Sequence
from typing import Final

from muster.base.lease_timer import LeaseTimer
from muster.base.subreaper import PASSED_ON
from muster.base.subreaper_start import ENV, become_subreaper, under_subreaper
from muster.client._lease_clock import Holding, lease_lost, now

CHECK_INTERVAL_S: Final = 0.2
"""How often the lease is checked."""

STRAGGLERS_S: Final = 1.0
"""When the command has ended, what it has left running may need so long to follow."""

SIGNALS: Final = (signal.SIGCHLD, *PASSED_ON)


def run(command: Sequence[str], variables: Mapping[str, str], holding: Holding) -> int:
    """Run a command, with `variables` in its environment. Returns its exit code, as shells have it.
    Errors: LeaseLost if it was ended."""
    signal.pthread_sigmask(signal.SIG_BLOCK, SIGNALS)  # the subreaper inherits this
    report, writing = os.pipe2(os.O_CLOEXEC)
    os.set_inheritable(writing, True)
    subreaper = subprocess.Popen(  # noqa: S603 (the user's command)
        under_subreaper((ENV, "--", *command), report=writing, lock=writing),
        env={**os.environ, **variables},
        close_fds=False,  # the command gets the shell's descriptors, as in `<(...)` or `3>file`
        preexec_fn=functools.partial(become_subreaper, os.getpid()),
    )
    os.close(writing)
    is_lost = _watch(subreaper, report, holding)
    if is_lost:
        raise lease_lost(holding)
    code = int(os.read(report, 16) or -signal.SIGKILL)  # if somebody has killed the subreaper
    return code if code >= 0 else 128 - code


def _watch(subreaper: subprocess.Popen[bytes], report: int, holding: Holding) -> bool:
    """Wait until no process is left. Returns whether the lease was over before."""
    timer = LeaseTimer()
    is_lost = False
    kill_at = float("inf")
    while subreaper.poll() is None:
        if now() < holding.kill_at:
            timer.set(holding.over_at)
        if now() >= min(holding.kill_at, kill_at):
            subreaper.send_signal(signal.SIGUSR1)  # kill what is left
        elif now() >= holding.stop_at and not is_lost:
            subreaper.send_signal(signal.SIGTERM)
        is_lost = is_lost or now() >= holding.stop_at
        if kill_at == float("inf") and select.select([report], [], [], 0)[0]:  # it has ended
            kill_at = now() + STRAGGLERS_S
        left_s = holding.kill_at - now()  # the kernel ends this process soon after that
        timeout_s = min(CHECK_INTERVAL_S, left_s) if left_s > 0 else CHECK_INTERVAL_S
        received = signal.sigtimedwait(SIGNALS, timeout_s)
        if received is not None and received.si_signo in PASSED_ON and received.si_code <= 0:
            subreaper.send_signal(received.si_signo)
    timer.set(None)
    return is_lost
