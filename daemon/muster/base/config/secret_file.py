"""Reads and writes the file with the cluster secret. Only its owner may be able to read it.

`muster_protocol.base.crypto.keyring` describes the format of the file and the use of the secrets.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import stat
from collections.abc import Iterator, Mapping
from pathlib import Path
from shlex import quote
from typing import Final

from muster.base.atomic_files import replacing, sync_directory
from muster_protocol.base.crypto.keyring import parse_secrets
from muster_protocol.errors import IdentityError
from muster_protocol.text import NotUtf8, decode_text

MODE: Final = 0o600
OTHERS: Final = 0o077
FILE_BYTES_MAX: Final = 16 * 1024
"""The largest secret file: eight secrets of 45 bytes, and space for comments."""


def is_credential(path: str, environ: Mapping[str, str]) -> bool:
    """Whether systemd handed the file at `path` over as a credential."""
    return os.path.dirname(path) == environ.get("CREDENTIALS_DIRECTORY")


def read_secret_file(path: str, *, environ: Mapping[str, str], uid: int) -> tuple[bytes, ...]:
    """The secrets, the primary first.

    systemd's credentials are exempt from the check of owner and mode: it owns them and lets the
    service read them by an access list, which shows as group permission.
    Errors: IdentityError naming the file, never its contents.
    """
    try:
        descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC | os.O_NONBLOCK)
    except OSError as error:
        raise IdentityError(f"secret file {path}: {os.strerror(error.errno or 0)}") from error
    if stat.S_ISDIR(os.fstat(descriptor).st_mode):
        os.close(descriptor)
        raise IdentityError(f"secret file {path}: is a directory")
    with open(descriptor, "rb") as handle:  # check the same file that is read
        status = os.fstat(descriptor)
        if not stat.S_ISREG(status.st_mode):
            raise IdentityError(f"secret file {path}: not a regular file")
        if not is_credential(path, environ):
            _check_access(path, status, uid)
        data = handle.read(FILE_BYTES_MAX + 1)
    if len(data) > FILE_BYTES_MAX:
        raise IdentityError(f"secret file {path}: larger than {FILE_BYTES_MAX} bytes")
    try:
        return parse_secrets(decode_text(data, errors="replace"))
    except (IdentityError, NotUtf8) as error:
        raise IdentityError(f"secret file {path}: {error}") from error


def write_secret_file(path: str, text: str) -> None:
    """Create the file with mode 0600. It never replaces a file.

    Errors: IdentityError. A file that could not be written completely is removed again.
    """
    try:
        descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, MODE)
    except FileExistsError as error:
        raise IdentityError(
            f"secret file {path}: exists already; muster does not replace it"
        ) from error
    except OSError as error:
        raise IdentityError(f"secret file {path}: {os.strerror(error.errno or 0)}") from error
    try:
        with open(descriptor, "w") as handle:
            os.fchmod(descriptor, MODE)  # whatever the umask was
            handle.write(text)
            handle.flush()
            os.fsync(descriptor)
        sync_directory(os.path.dirname(path) or ".")
    except OSError as error:
        with contextlib.suppress(OSError):
            os.unlink(path)
        raise IdentityError(f"secret file {path}: {os.strerror(error.errno or 0)}") from error


@contextlib.contextmanager
def lock_secret_file(path: str) -> Iterator[None]:
    """Lock the file, so that other processes that want to change it have to wait.

    The lock is not on its directory, which `muster dev` keeps locked for as long as it runs.
    Errors: IdentityError.
    """
    with contextlib.ExitStack() as files:
        try:
            while True:  # again if the previous holder of the lock has replaced the file
                file = files.enter_context(open(path, "rb"))
                fcntl.flock(file, fcntl.LOCK_EX)
                if os.path.samestat(os.fstat(file.fileno()), os.stat(path)):
                    break
        except OSError as error:
            raise IdentityError(f"secret file {path}: {os.strerror(error.errno or 0)}") from error
        yield


def replace_secret_file(path: str, text: str) -> None:
    """Replace the contents of the file with `text`, completely or not at all. The file keeps its
    owner, and gets mode 0600.

    Errors: IdentityError; the file is then unchanged.
    """
    path = os.path.realpath(path)  # if the name is a link, replace its target
    try:
        old = os.stat(path)
        with replacing(Path(path), mode=MODE, owner=(old.st_uid, old.st_gid)) as file:
            file.write(text.encode())
    except OSError as error:
        raise IdentityError(f"secret file {path}: {os.strerror(error.errno or 0)}") from error


def _check_access(path: str, status: os.stat_result, uid: int) -> None:
    mode = stat.S_IMODE(status.st_mode)
    if mode & OTHERS:
        raise IdentityError(
            f"secret file {path}: mode {mode:04o} lets others read it; run: chmod 600 {quote(path)}"
        )
    if uid != 0 and status.st_uid not in (0, uid):
        raise IdentityError(
            f"secret file {path}: belongs to user {status.st_uid}, but must belong to "
            f"root or to user {uid}, who runs this program; run: chown {uid} {quote(path)}"
        )
