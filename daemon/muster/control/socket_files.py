"""Binds the sockets of the control server, with their modes and group, and accepts clients."""

from __future__ import annotations

import contextlib
import errno
import grp
import os
import socket
import stat
from pathlib import Path
from typing import Final

from muster.base.net.tcp import OVERLOAD
from muster_protocol.errors import LocalError

BACKLOG: Final = 1_024
SOCKET_MODE: Final = 0o660
OPEN_SOCKET_MODE: Final = 0o666
DIRECTORY_MODE: Final = 0o755
EARLIER_DIRECTORY_MODE: Final = 0o750
"""Releases up to 0.3.0 have made the directory so."""

ACCEPT_MAX: Final = 32
"""How many clients the daemon accepts in one turn of the loop. They take some milliseconds."""


def accept(listener: socket.socket) -> list[socket.socket]:
    """Accept the clients that wait, at most `ACCEPT_MAX`. Stop early if the process runs out of
    descriptors or memory."""
    accepted: list[socket.socket] = []
    while len(accepted) < ACCEPT_MAX:
        try:
            sock, _ = listener.accept()
        except BlockingIOError:
            break
        except OSError as error:
            if error.errno == errno.ECONNABORTED:
                continue
            if error.errno not in OVERLOAD:
                raise
            break
        sock.setblocking(False)
        accepted.append(sock)
    return accepted


def bind_control_socket(path: Path, group: str, mode: int = SOCKET_MODE) -> socket.socket:
    """Bind and listen. This replaces a socket file on which no process listens.

    Errors: LocalError, one line, if another daemon answers there or the path cannot be used.
    """
    try:
        gid = grp.getgrnam(group).gr_gid if group else -1
        if not path.parent.is_dir():
            path.parent.mkdir(parents=True, exist_ok=True)
            path.parent.chmod(DIRECTORY_MODE)  # whatever the umask is
        _set_directory_group(path.parent, gid)
        _remove_stale(path)
        return _listening(path, gid, mode)
    except KeyError as error:
        raise LocalError(f"control socket {path}: there is no group {group!r}") from error
    except OSError as error:
        reason = os.strerror(error.errno) if error.errno else str(error)
        raise LocalError(f"control socket {path}: {reason}") from error


def _listening(path: Path, gid: int, mode: int) -> socket.socket:
    """Errors: OSError; the socket is closed then."""
    sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    try:
        previous = os.umask(0o177)  # no other user can connect before mode and group are set
        try:
            sock.bind(str(path))
        finally:
            os.umask(previous)
        _set_group(path, gid)
        path.chmod(mode)
        sock.listen(BACKLOG)
        sock.setblocking(False)
    except (OSError, LocalError):
        sock.close()
        raise
    return sock


def _set_group(path: Path, gid: int) -> None:
    """Give the file to the group. Errors: OSError; LocalError if the daemon may not do that. The
    systemd unit forbids chown, so this does not call it if the file already has the right group."""
    if gid in (-1, path.stat().st_gid):
        return
    try:
        os.chown(path, -1, gid)
    except PermissionError as error:
        raise LocalError(
            f"control socket {path}: the daemon may not give it to that group: add the "
            "daemon's user to the group (SupplementaryGroups=), and allow the call "
            "(SystemCallFilter=@chown)"
        ) from error


def _set_directory_group(directory: Path, gid: int) -> None:
    """Let the group enter a directory that an earlier release has made. With another owner or mode,
    an operator made it, and this changes nothing. Nor does it if chown is forbidden."""
    status = directory.stat()
    mode = stat.S_IMODE(status.st_mode)
    is_ours = status.st_uid == os.geteuid() and mode == EARLIER_DIRECTORY_MODE
    if is_ours and gid not in (-1, status.st_gid):
        with contextlib.suppress(PermissionError):
            os.chown(directory, -1, gid)


def _remove_stale(path: Path) -> None:
    """Delete a socket file on which no process listens. Errors: OSError; LocalError if a process
    may listen there, or if the file is not a socket."""
    try:
        mode = path.lstat().st_mode
    except FileNotFoundError:
        return
    if not stat.S_ISSOCK(mode):
        raise LocalError(f"control socket {path}: this file exists and is not a socket")
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as probe:
        probe.settimeout(1.0)
        try:
            probe.connect(str(path))
        except (ConnectionRefusedError, FileNotFoundError):
            path.unlink(missing_ok=True)  # its listener is gone
            return
        except (BlockingIOError, TimeoutError):
            pass  # a process listens, and is slow to accept
    raise LocalError(f"control socket {path}: another musterd answers there")
