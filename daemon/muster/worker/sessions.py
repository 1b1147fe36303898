"""The worker's directory: its sessions on disk, and a lock that is free when none of them runs.

A worker that starts again reports that its earlier sessions are over. The leader then gives their
instances to other hosts at once, not after 10 s. So no process of them may be left, and `take_over`
first waits for the lock. The last worker held it, and so does each subreaper
(`muster.base.subreaper`) as long as a process is left.

The lock of a copied directory is free while the original's programs run. So the file names the
place of its lock (`muster.base.file_places`). Its sessions count as over only at that place, or if
their worker has stopped gracefully. All others end when nobody has renewed them for their timeout.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import re
import shutil
import tempfile
from collections.abc import Mapping
from pathlib import Path
from typing import Final

import msgspec

from muster.base.atomic_files import replacing
from muster.base.config import paths
from muster.base.file_places import FilePlace, place_of
from muster.base.world import Clock
from muster_protocol.errors import LocalError

LOCK_TIMEOUT_S: Final = 10.0
LOCK_POLL_INTERVAL_S: Final = 0.05
CLEAN_STOP: Final = "ended in order\n"
"""The last line of the file, if nobody has killed the worker."""

COPIED: Final = "copied\n"
"""A line of the file while `SessionFile.is_copy` holds."""


class SessionFile:
    """The ids of the sessions whose instances may still count as running here."""

    def __init__(self, directory: Path) -> None:
        """Errors: OSError."""
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        self._directory = directory
        self._path = directory / "sessions"
        self._written: tuple[str, ...] = ()
        self.was_killed = False
        """Whether the last worker has not stopped gracefully."""
        self.may_be_copy = False
        """Whether the file has sessions that may still run on another host."""
        self.is_copy = False
        """Whether it was copied from a running worker, and no lease has been granted here since."""
        self.lock = os.open(directory / "lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        self._place = place_of(self.lock)

    async def take_over(self, clock: Clock) -> tuple[str, ...]:
        """Wait until nothing of earlier workers is left. Returns the sessions that are over.

        Errors: LocalError if another worker uses this directory.
        """
        with clock.move_on_after(LOCK_TIMEOUT_S):
            while not self._try_lock():
                await clock.sleep(LOCK_POLL_INTERVAL_S)
            text = self._path.read_text(errors="replace") if self._path.exists() else ""
            is_open = bool(text) and not text.endswith(CLEAN_STOP)
            written_at = _place_in(text)
            self.may_be_copy = is_open and not (written_at and self._place.is_same_as(written_at))
            has_moved = written_at is not None and self._place.is_copy_of(written_at)
            self.is_copy = COPIED in text or (is_open and has_moved)
            self.was_killed = is_open and not self.may_be_copy
            if self.may_be_copy:
                return ()
            # After a power failure, the file may hold anything. A session that is lost here ends
            # when nobody has renewed it for 10 s.
            return tuple(re.findall(r"^[0-9a-f]{32}$", text, flags=re.MULTILINE))
        raise LocalError(f"another muster-worker uses {self._directory}")

    def write(self, sessions: tuple[str, ...], *, has_lease: bool = False) -> None:
        """Store the sessions. Call this before the leader learns of them. Errors: OSError."""
        is_copy = self.is_copy and not has_lease
        if (sessions, is_copy) != (self._written, self.is_copy):
            new = self._path.with_suffix(".new")
            with replacing(self._path, temporary=new, sync=False) as file:
                file.write(msgspec.json.encode(self._place) + b"\n")
                file.write(("\n".join(sessions) + "\n" + COPIED * is_copy).encode())
            self._written = sessions
            self.is_copy = is_copy

    def close(self) -> None:
        """Note that this worker stops gracefully. Errors: OSError."""
        if self._written:  # otherwise, the file may still have the sessions of another host
            with self._path.open("a") as file:
                file.write(CLEAN_STOP)

    def _try_lock(self) -> bool:
        try:
            fcntl.flock(self.lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return False
        return True


def _place_in(text: str) -> FilePlace | None:
    with contextlib.suppress(msgspec.DecodeError):  # damaged, or of an earlier release
        return msgspec.json.decode(text.partition("\n")[0], type=FilePlace)
    return None


def runtime_directory(environ: Mapping[str, str], state: Path) -> Path:
    """A directory in memory, for a worker that has taken over. Errors: OSError.

    systemd deletes its own when the worker has ended. Elsewhere, the name is random, because other
    users could take any name that they can guess. `state` has a link to it for the next worker,
    which deletes it.
    """
    if given := paths.first_directory(environ, "RUNTIME_DIRECTORY"):
        return Path(given)
    link = state / "memory"
    if link.is_symlink():
        shutil.rmtree(link.readlink(), ignore_errors=True)  # a graceful stop has deleted it
        link.unlink()
    made = Path(tempfile.mkdtemp(prefix="muster-", dir="/dev/shm"))
    link.symlink_to(made)
    made.chmod(0o711)  # the programs' users pass through
    return made
