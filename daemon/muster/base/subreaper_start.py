"""Starts the `subreaper` above a command. `muster lock` uses this too, so it loads no trio."""

from __future__ import annotations

import os
import signal
import sys
from collections.abc import Sequence
from typing import Final

from muster.base import libc, subreaper

ENV: Final = "/usr/bin/env"
"""Finds the command in PATH, and says why it cannot start."""


def under_subreaper(argv: Sequence[str], *, report: int, lock: int) -> tuple[str, ...]:
    """The command line that runs `argv` under a subreaper, as a child of this process. `report`,
    `lock`: descriptors that it must inherit."""
    numbers = map(str, (report, lock, os.getpid()))
    return (sys.executable, "-IS", subreaper.__file__, *numbers, *argv)


def become_subreaper(parent: int) -> None:
    """Prepare a child process, in which the subreaper then starts. `parent`: this process."""
    libc.prctl(libc.PR_SET_CHILD_SUBREAPER, 1)
    libc.prctl(libc.PR_SET_PDEATHSIG, signal.SIGCONT)  # after the user, because that would clear it
    if os.getppid() != parent:
        os._exit(1)  # the parent died before the kernel could promise the signal
