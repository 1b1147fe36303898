"""Where a server has its files, and how it runs PostgreSQL's tools."""

from __future__ import annotations

import contextlib
import fcntl
import ipaddress
import os
import re
import shutil
import subprocess
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import IO, Final

import msgspec

from muster_protocol.errors import LocalError
from muster_protocol.programs.postgres.declaration import MARKER, Settings

PSQL: Final = ("psql", "-XAtq", "--set=ON_ERROR_STOP=1", "--dbname=postgres")
WAL_SEGMENT: Final = re.compile("[0-9A-F]{24}")

REPLY_TIMEOUT_S: Final = 5.0
"""For a new connection and a short query, to PostgreSQL or Patroni."""

ERROR_LENGTH_MAX: Final = 300
"""It is stored with a report, and shown in one line."""

FREE_BYTES_MIN: Final = 10 * 2**30
"""More than the WAL that a primary keeps for a standby."""

FULL_BELOW_BYTES: Final = 32 * 2**20
"""A promotion needs two new WAL segments."""

ARCHIVE_DELAY_MAX_S: Final = 300.0
"""PostgreSQL retries a failed `archive_command` each minute."""

TABLESPACES: Final = "the server has tablespaces, which a restore on its host would overwrite"


class Place:
    """One server's settings and paths, from the variables that the worker sets."""

    def __init__(self, environ: Mapping[str, str]) -> None:
        self.settings = msgspec.json.decode(environ["MUSTER_POSTGRES"], type=Settings)
        self.name = environ["MUSTER_PROGRAM"]
        self.node = environ["MUSTER_NODE"]
        self.runtime = Path(environ["PGHOST"])
        """A directory in memory that only this user can enter."""
        self.data = Path(environ["PGDATA"])
        self.directory = self.data.parent
        self.incoming = self.directory / "incoming"
        """New data, until they are complete and on the disk."""
        self.owner_file = self.directory / "muster-database"
        """Has the database's name. Its server locks it."""

    def generation(self) -> str:
        """The generation of the data; "" if there are none, or only the rest of a deletion."""
        is_whole = all((self.data / each).exists() for each in (MARKER, "global/pg_control"))
        return (self.data / MARKER).read_text(errors="replace").strip("\0\n") if is_whole else ""

    def is_disk_low(self) -> bool:
        usage = shutil.disk_usage(self.directory)
        return usage.free < min(FREE_BYTES_MIN, usage.total // 10)

    def is_disk_full(self) -> bool:
        return shutil.disk_usage(self.directory).free < FULL_BELOW_BYTES

    def has_tablespaces(self) -> bool:
        return any(self.data.glob("pg_tblspc/*"))

    def waiting_segments(self) -> list[str]:
        """Those that wait for `archive_command`, the oldest first."""
        files = self.data.glob(f"pg_wal/archive_status/{'[0-9A-F]' * 24}.ready")
        return sorted(each.stem for each in files)

    def is_archive_late(self, *, wall: float, delay_s: float = ARCHIVE_DELAY_MAX_S) -> bool:
        """Whether a WAL segment has waited for `archive_command` for too long."""
        return self.archive_age_s(wall) > delay_s and self._may_archive()

    def archive_age_s(self, wall: float) -> float:
        """How long the oldest segment has waited for `archive_command`; 0 if none waits."""
        with contextlib.suppress(FileNotFoundError):  # it was archived meanwhile
            for oldest in self.waiting_segments()[:1]:
                ready = self.data / f"pg_wal/archive_status/{oldest}.ready"
                return max(wall - ready.stat().st_mtime, 0.0)
        return 0.0

    def _may_archive(self) -> bool:
        """A recovery leaves `.ready` files even while archiving is off. These retain no WAL."""
        try:
            mode = run_tool(
                "postgres", "-C", "archive_mode", "-D", self.data, timeout_s=REPLY_TIMEOUT_S
            )
        except (LocalError, OSError):  # a mistake in the configuration must not hide the warning
            return True
        return mode.strip() != "off"

    def listen_addresses(self, host: str) -> list[str]:
        """A floating address comes and goes, so it needs the wildcard of its family."""
        if not self.settings.address:
            return [host]
        families = {ipaddress.ip_address(x).version for x in (host, self.settings.floating_ip)}
        return [{4: "0.0.0.0", 6: "::"}[each] for each in sorted(families)]  # noqa: S104 (pg_hba.conf limits the clients)


def try_lock(file: IO[str]) -> bool:
    """Take the exclusive lock of a file, unless another process has one."""
    try:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


def tail_of(errors: str) -> str:
    return " ".join(errors.split())[-ERROR_LENGTH_MAX:]


def run_tool(
    *argv: str | Path,
    text: str = "",
    timeout_s: float | None = None,
    variables: Mapping[str, str] | None = None,
    reason: Callable[[str], str] = tail_of,
    into: IO[bytes] | None = None,
) -> str:
    """The output of a command, which reads `text`, unless that goes `into` a file. `reason`
    shortens its errors. Errors: LocalError, OSError."""
    environ = {**os.environ, **(variables or {})}
    try:
        done = subprocess.run(  # noqa: S603 (PostgreSQL's own tools)
            argv,
            input=text,
            stdout=into or subprocess.PIPE,
            stderr=subprocess.PIPE,
            errors="replace",
            timeout=timeout_s,
            env=environ,
            check=False,
        )
    except subprocess.TimeoutExpired as error:
        raise LocalError(f"{argv[0]} did not end within {timeout_s:g} s") from error
    if done.returncode:
        raise LocalError(f"{argv[0]} failed: {reason(done.stderr)}")
    return done.stdout or ""


def last_error(output: str) -> str:
    """The last fatal error in a log of PostgreSQL or in a message of psql, or "". It is only shown,
    because its words depend on the version and the language. Clients that arrive during a start
    get an error, too, which would hide the reason why that start fails."""
    found = re.findall(r"\b(?:FATAL|PANIC): +(?! |the database system is )(.*)", output)
    return found[-1].strip()[:ERROR_LENGTH_MAX] if found else ""


def log(text: str) -> None:
    print(f"muster: {text}", flush=True)  # noqa: T201 (for `muster logs`)
