"""The temporary server in which a restore replays its WAL. Errors: LocalError, OSError.

A host runs one restore at a time. An interrupted one is killed without warning, so the supervisor
removes what it leaves: a directory here, and an unfinished database on the primary.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import signal
import subprocess
import time
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Final

from muster.postgres.server.patroni import has_files_of_primary
from muster.postgres.server.place import PSQL, Place, last_error, log, run_tool, try_lock
from muster.postgres.server.repairs import SESSION
from muster_protocol.errors import LocalError

UNFINISHED: Final = "muster restore"
"""The name of the copy until it is complete, the comment on its new roles, and the name of the
sessions that load it."""

PORT: Final = 1
"""It only names the socket's file."""

POLL_INTERVAL_S: Final = 0.2
SWEEP_INTERVAL_S: Final = 2.0
LOCK_TIMEOUT_S: Final = 10.0
"""The supervisor may be sweeping."""

RESTORED_KEPT_S: Final = 600.0
"""Longer than the servers may take to stop."""

INHERITED: Final = ("shared_preload_libraries", "wal_level")
LIMITS: Final = ("max_connections", "max_locks_per_transaction", "max_prepared_transactions")
"""The replay and the dump may need these. All other settings of the backup are left out, because
they name the live server's files, standbys and archive."""

ISOLATED: Final = {
    "port": str(PORT),
    "listen_addresses": "",
    "hot_standby": "off",
    "max_worker_processes": "0",  # subscriptions and scheduled jobs would act on the world
    "autovacuum": "off",
    "fsync": "off",
    "full_page_writes": "off",
    "dynamic_shared_memory_type": "mmap",  # the default would outlive a killed server
    "cluster_name": "restore",
    "lc_messages": "C",
}

DROP_UNFINISHED: Final = f"""
SET statement_timeout = 0;
SET lock_timeout = '1min';
SET client_min_messages = error;
SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE application_name = '{UNFINISHED}';
DROP DATABASE IF EXISTS "{UNFINISHED}" WITH (FORCE);
SELECT format('DROP ROLE %I', rolname) FROM pg_roles
    WHERE shobj_description(oid, 'pg_authid') = '{UNFINISHED}' \\gexec
"""  # noqa: S608 (constants)


class Scratch:
    """The files of a restore on one host."""

    def __init__(self, place: Place) -> None:
        self._place = place
        self.directory = place.directory / "restore"
        self.data = self.directory / "data"
        self.restored = place.directory / "restored"
        """All databases, from the end of the replay until the present servers have stopped."""
        self._lock = place.runtime / "restore.lock"

    @contextlib.contextmanager
    def claimed(self) -> Iterator[None]:
        deadline = time.monotonic() + LOCK_TIMEOUT_S
        with self._lock.open("a") as lock:
            while not try_lock(lock):
                if time.monotonic() > deadline:
                    raise LocalError("another restore of this database is running")
                time.sleep(POLL_INTERVAL_S)  # flock has no timeout
            self._sweep()
            self.data.mkdir(mode=0o700, parents=True)
            try:
                yield
            finally:
                with contextlib.suppress(LocalError, OSError):  # the supervisor tries again
                    self._sweep()

    def keep_clean(self) -> None:
        """The supervisor's thread. A new primary may have inherited an unfinished database."""
        is_swept = False
        logged = ""
        while True:
            time.sleep(SWEEP_INTERVAL_S)  # a killed process announces nothing
            try:
                is_primary = has_files_of_primary(self._place)
                is_swept &= is_primary
                if self.directory.exists() or self._is_abandoned() or (is_primary and not is_swept):
                    with self._lock.open("a") as lock:
                        if try_lock(lock):
                            self._sweep()
                            is_swept = is_primary
            except Exception as error:  # noqa: BLE001 (no leftover may end the live server)
                if str(error) != logged:
                    log(f"the rest of a restore cannot be removed yet: {error}")
                logged = str(error)

    def _is_abandoned(self) -> bool:
        return (
            self.restored.exists() and time.time() - self.restored.stat().st_ctime > RESTORED_KEPT_S
        )

    def _sweep(self) -> None:
        """The data go first, because the disk may be full. Their directory goes last, because it
        marks the work as unfinished."""
        with contextlib.suppress(FileNotFoundError, IndexError, LocalError):  # it has stopped
            key = (self.data / "postmaster.pid").read_text().split("\n")[6].split()[0]
            run_tool("ipcrm", f"--shmem-key={key}")
        for file in self._place.runtime.glob(f".s.PGSQL.{PORT}.lock"):
            file.with_suffix("").unlink(missing_ok=True)
            file.unlink()
        if self.data.exists():
            shutil.rmtree(self.data)
        if self._is_abandoned():
            self.directory.mkdir(exist_ok=True)
            self.restored.rename(self.data)  # half of it must not keep that name
        if has_files_of_primary(self._place):
            run_tool(*PSQL, text=DROP_UNFINISHED, variables=SESSION)
        if self.directory.exists():
            shutil.rmtree(self.directory)

    @contextlib.contextmanager
    def server(
        self, recovery: Mapping[str, str], variables: Mapping[str, str], poll: Callable[[], None]
    ) -> Iterator[None]:
        """Replay the WAL, and serve until the block ends. `poll` is called during the replay.

        The server is promoted, because a paused recovery would keep the locks of the transaction
        that it has stopped before, which is usually the `DROP`.
        """
        settings = self._inherited()
        hba = self.directory / "pg_hba.conf"
        hba.write_text("local all postgres trust\n")
        settings |= {"hba_file": str(hba), "unix_socket_directories": str(self._place.runtime)}
        settings |= {"config_file": os.devnull, "data_directory": str(self.data)}
        words = [
            f"--{key}={value}" for key, value in (settings | ISOLATED | dict(recovery)).items()
        ]
        altered = self.data / "postgresql.auto.conf"
        kept = altered.read_bytes() if altered.exists() else b""
        altered.write_bytes(b"")
        (self.data / "standby.signal").unlink(missing_ok=True)
        if recovery:
            (self.data / "recovery.signal").touch()
        with self._postgres(words, variables) as process:
            while not self._is_ready():
                if process.poll() is not None:
                    raise LocalError(f"the WAL cannot be replayed: {self._failure()}")
                poll()
                time.sleep(POLL_INTERVAL_S)  # PostgreSQL only writes a file when it is ready
            yield
            process.send_signal(signal.SIGINT)
            if process.wait():
                raise LocalError(f"the restored server has not stopped: {self._failure()}")
        altered.write_bytes(kept)

    def _inherited(self) -> dict[str, str]:
        """A limit may have been raised since the backup."""

        def setting(name: str, data: Path = self.data) -> str:
            return run_tool("postgres", "-D", data, "-C", name).strip()

        sources = [x for x in (self.data, self._place.data) if (x / "postgresql.conf").exists()]
        limits = {name: max((setting(name, x) for x in sources), key=int) for name in LIMITS}
        return {name: setting(name) for name in INHERITED} | limits

    @contextlib.contextmanager
    def _postgres(
        self, words: list[str], variables: Mapping[str, str]
    ) -> Iterator[subprocess.Popen[bytes]]:
        argv = "postgres", "-D", str(self.data), *words
        environ = {**os.environ, **variables}
        with (
            (self.directory / "log").open("wb") as output,
            subprocess.Popen(argv, env=environ, stdout=output, stderr=output) as process,  # noqa: S603 (PostgreSQL itself)
        ):
            try:
                yield process
            finally:
                process.send_signal(signal.SIGQUIT)

    def _is_ready(self) -> bool:
        with contextlib.suppress(FileNotFoundError):
            return (self.data / "postmaster.pid").read_bytes().split()[-1:] == [b"ready"]
        return False

    def _failure(self) -> str:
        output = (self.directory / "log").read_text(errors="replace")
        return last_error(output) or output.strip().rpartition("\n")[2]

    def size_bytes(self) -> int:
        """The blocks in use, because the databases that are left out become sparse files."""
        total = 0
        for directory, _, names in os.walk(self.data):
            for name in names:
                with contextlib.suppress(FileNotFoundError):
                    total += Path(directory, name).lstat().st_blocks * 512
        return total
