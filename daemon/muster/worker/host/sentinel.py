"""A process that kills all instances as soon as the worker has died.

systemd would do that, too, but too late for a short lease. It does nothing while it reloads its
units, and after a timeout of its watchdog it first waits for `ExecStopPost=`, which took a second
on a busy host. This shell is already running, and needs no other program.
"""

from __future__ import annotations

import signal
import subprocess
from pathlib import Path
from typing import Final

from muster.base import libc

SCRIPT: Final = """
trap : HUP
read -r _
for kill in "$1"/copy-*/cgroup.kill; do [ ! -e "$kill" ] || echo 1 >"$kill"; done
"""
"""It waits for SIGHUP, or for the end of its input. The kernel sends the signal when the worker's
main thread ends, even if another thread waits for a dead disk, and so keeps the pipe open."""


def start(cgroup: Path) -> subprocess.Popen[bytes]:
    """Start it, from the main thread. `cgroup`: the parent of the instances' groups. Keep the
    result as long as instances run. Errors: OSError."""
    return subprocess.Popen(  # noqa: S603 (our own script)
        ["/bin/sh", "-c", SCRIPT, "muster-sentinel", cgroup],
        stdin=subprocess.PIPE,
        preexec_fn=_follow_parent,
    )


def _follow_parent() -> None:
    signal.signal(signal.SIGHUP, signal.SIG_DFL)  # under nohup, the shell could not trap it
    libc.prctl(libc.PR_SET_PDEATHSIG, signal.SIGHUP)
