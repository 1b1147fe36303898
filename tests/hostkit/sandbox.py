"""Run a program in namespaces for mounts and processes, and remove all that it leaves.

The hosts' processes, mounts and networks end with these namespaces, even if the program is killed.
Only stalled disks, control groups and files remain, and this process or the next one removes those.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from hostkit import control_groups
from hostkit.disks import releasing
from hostkit.network import in_network

VARIABLE: Final = "HOSTKIT_SANDBOX"
LOCK: Final = "sandbox.lock"
UNSHARE: Final = ("unshare", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc")

INIT: Final = """
mkdir -p /run/netns /run/systemd/nspawn
mount -t tmpfs tmpfs /run/netns
mount -t tmpfs tmpfs /run/systemd/nspawn
mount --make-rshared /
"$@"
exit
"""
"""The shell stays as process 1, which collects orphans. Each host has a copy of all mounts, and
would keep the disks of the others in use if the mounts were not shared."""

TOP: Final = Path("/var/tmp")
"""Other users can enter it, its path is short enough for sockets, and it is not in memory."""


def is_possible() -> bool:
    if os.geteuid() != 0 or not shutil.which("unshare"):
        return False
    return not subprocess.run([*UNSHARE, "true"], capture_output=True).returncode


def directory() -> Path | None:
    """The directory of the sandbox in which this process runs. Its control group has that name."""
    return Path(os.environ[VARIABLE]) if VARIABLE in os.environ else None


def online() -> contextlib.AbstractContextManager[None]:
    """Let this thread use the machine's own network, although it is in a lab."""
    return in_network(Path("/proc/1/ns/net")) if directory() else contextlib.nullcontext()


def run(argv: Sequence[str]) -> int:
    """Returns the exit code. Ctrl-C reaches the program by itself, and SIGTERM kills it."""
    with contextlib.ExitStack() as stack:
        _remove_abandoned()
        work = Path(tempfile.mkdtemp(prefix="muster-", dir=TOP))
        work.chmod(0o755)
        fcntl.flock(stack.enter_context((work / "new").open("w")), fcntl.LOCK_EX)
        (work / "new").rename(work / LOCK)
        stack.callback(_remove, work)
        stack.enter_context(releasing(work))
        command = [*UNSHARE, "sh", "-ec", INIT, "sh", *argv]
        inside = subprocess.Popen(command, env={**os.environ, VARIABLE: str(work)})
        signal.signal(signal.SIGINT, lambda *_: None)
        signal.signal(signal.SIGTERM, lambda *_: inside.kill())
        if signal.getsignal(signal.SIGHUP) is not signal.SIG_IGN:  # as under nohup
            signal.signal(signal.SIGHUP, lambda *_: inside.kill())
        code = inside.wait()
    return code if code >= 0 else 128 + signal.SIGTERM


def _remove(work: Path) -> None:
    control_groups.remove_all(work.name)
    shutil.rmtree(work)


def _remove_abandoned() -> None:
    """Remove the sandboxes whose `run` was killed."""
    for path in TOP.glob(f"muster-*/{LOCK}"):
        with contextlib.suppress(BlockingIOError, FileNotFoundError), path.open() as lock:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            if os.fstat(lock.fileno()).st_uid == 0:
                _remove(path.parent)


def enter() -> None:
    """Start this script again in the sandbox and exit with its code, unless it is there."""
    if directory() is None:
        sys.exit(run([sys.executable, *sys.orig_argv[1:]]))
