"""Connections through the system's `ssh`, which runs `muster relay` on the host.

Each connection is a process. All share one login (ControlMaster), which outlasts a command, so that
the next one starts faster. `ssh` never prompts, because several run at once in the background.
"""

from __future__ import annotations

import contextlib
import functools
import hashlib
import os
import shutil
import signal
import socket
import subprocess
import tempfile
from pathlib import Path
from typing import IO, Final

from muster.client._remote.addresses import CONNECT_TIMEOUT_S, KEEPALIVE_S, KEEPALIVES, Address
from muster_protocol.errors import UsageError

COMMAND: Final = "muster relay"

OPTIONS: Final = (
    "-Tax",
    "-oBatchMode=yes",
    "-oClearAllForwardings=yes",
    "-oPermitLocalCommand=no",
    "-oRemoteCommand=none",
    f"-oServerAliveInterval={KEEPALIVE_S}",
    f"-oServerAliveCountMax={KEEPALIVES}",
    f"-oConnectTimeout={CONNECT_TIMEOUT_S:.0f}",
)

PERSIST_S: Final = 30
"""How long a shared login stays without connections."""

DIRECTORY_BYTES_MAX: Final = 38
"""A socket's path has at most 103 bytes on macOS, and its name here has 65."""


class Ssh:
    """The way to one host's sshd."""

    def __init__(self, address: Address) -> None:
        """Errors: UsageError."""
        if not hasattr(os, "posix_spawnp"):
            raise UsageError("ssh:// does not work on this system: use https://")
        if shutil.which("ssh") is None:
            raise UsageError(f"{address.text} needs the program ssh: install OpenSSH's client")
        user = ["-l", address.user] if address.user else []
        port = ["-p", str(address.port)] if address.port else []
        self._destination = [*user, *port, "--", address.host]
        self._processes: dict[socket.socket, tuple[int, IO[bytes]]] = {}
        """The pid and the standard error of each connection."""

    def connect(self) -> socket.socket:
        """A socket that is the input and the output of a new process. Errors: OSError."""
        argv = ["ssh", *OPTIONS, *self._sharing, *self._destination, COMMAND]
        errors = tempfile.TemporaryFile()  # noqa: SIM115 (`close` closes it)
        ours, theirs = socket.socketpair()
        with theirs:
            streams = (theirs.fileno(), theirs.fileno(), errors.fileno())
            actions = [(os.POSIX_SPAWN_DUP2, file, number) for number, file in enumerate(streams)]
            # `subprocess` would pass on this thread's blocked signals. In a process group of its
            # own, ssh survives Ctrl-C, so that the client can still release its locks.
            pid = os.posix_spawnp(
                "ssh", argv, os.environ, file_actions=actions, setsigmask=(), setpgroup=0
            )
        self._processes[ours] = (pid, errors)
        return ours

    def close(self, sock: socket.socket) -> str:
        """End a connection's process. Returns the last line of its errors, or ""."""
        pid, errors = self._processes.pop(sock)
        with contextlib.suppress(ChildProcessError):  # the program reaps all children itself
            if os.waitpid(pid, os.WNOHANG)[0] == 0:
                os.kill(pid, signal.SIGKILL)
                os.waitpid(pid, 0)
        sock.close()
        with errors:
            errors.seek(0)
            lines = errors.read().decode(errors="replace").strip().split("\n")
        return next(
            (line.strip() for line in reversed(lines) if not line.startswith("  hint:")), ""
        )

    @functools.cached_property
    def _sharing(self) -> list[str]:
        """The options for a shared login; none if the user's configuration has its own."""
        argv = ["ssh", "-G", *self._destination]
        settings = subprocess.run(  # noqa: S603 (`addresses` has checked the names)
            argv, stdin=subprocess.DEVNULL, capture_output=True, check=False
        )
        private = os.environ.get("XDG_RUNTIME_DIR") or os.path.expanduser("~/.ssh")  # noqa: PTH111 (it never raises)
        is_usable = Path(private).is_dir() and len(os.fsencode(private)) <= DIRECTORY_BYTES_MAX
        if b"\ncontrolpath " in settings.stdout or not (is_usable and os.access(private, os.W_OK)):
            return []
        # ssh's own %C is equal for hosts with one address behind different proxies. Several
        # machines may share a home directory, so this one's name counts, too.
        route = repr((socket.gethostname(), argv, settings.stdout)).encode()
        name = hashlib.blake2b(route, digest_size=20).hexdigest()
        path = f'-oControlPath="{private}/muster-{name}"'
        return ["-oControlMaster=auto", path, f"-oControlPersist={PERSIST_S}"]
