"""Starts, signals and finds the processes of Patroni and PostgreSQL."""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from pathlib import Path

import psutil

from muster.postgres.server.config import libpq_variables
from muster.postgres.server.place import WAL_SEGMENT, Place, last_error, log
from muster_protocol.programs.postgres.supervision import messages as m


class Patroni:
    """The newest process of Patroni. The machine's watchdog decides when it starts and ends."""

    def __init__(self, place: Place, post: Callable[[m.SupervisorEvent], None]) -> None:
        self._place = place
        self._post = post
        self._process: subprocess.Popen[bytes] | None = None
        self.last_error = ""
        """The newest fatal error of PostgreSQL, which writes to Patroni's log."""

    def start(self) -> None:
        self.last_error = ""
        argv = "patroni", str(self._place.runtime / "patroni.yml")
        environ = os.environ | libpq_variables(self._place)
        environ.pop("PGPORT", None)  # a subscription without a port must still connect to 5432
        self._process = subprocess.Popen(argv, env=environ, stderr=subprocess.PIPE)  # noqa: S603 (fixed words)
        for follow in (self._copy_log, self._await_exit):
            threading.Thread(target=follow, args=[self._process], daemon=True).start()

    def _await_exit(self, process: subprocess.Popen[bytes]) -> None:
        self._post(m.PatroniExited(process.wait()))

    def _copy_log(self, process: subprocess.Popen[bytes]) -> None:
        """Patroni repeats its state in each loop, which would displace all else from the logs."""
        assert process.stderr is not None
        last = b""
        with process.stderr as lines:
            for line in lines:
                if line != last:
                    sys.stdout.buffer.write(line)
                    sys.stdout.buffer.flush()
                    self.last_error = last_error(line.decode(errors="replace")) or self.last_error
                last = line

    @property
    def is_copying(self) -> bool:
        """Whether a rewind or a clone is under way."""
        with contextlib.suppress(psutil.NoSuchProcess):
            return any(each.name() in ("pg_rewind", "pg_basebackup") for each in self._family())
        return False

    def _family(self) -> list[psutil.Process]:
        with contextlib.suppress(psutil.NoSuchProcess):
            if self._process is not None and self._process.returncode is None:
                parent = psutil.Process(self._process.pid)
                return [parent, *parent.children(recursive=True)]
        return []

    def ask_to_stop(self) -> None:
        assert self._process is not None
        self._process.terminate()

    def kill(self) -> None:
        """Patroni dies first, so that it starts no further server."""
        for find in (self._family, lambda: postgres_processes(self._place)):
            for process in find():
                with contextlib.suppress(psutil.NoSuchProcess):
                    process.kill()

    def end(self, timeout_s: float) -> None:
        """Patroni may hang in its stop, and a paused one leaves PostgreSQL running."""
        deadline = time.monotonic() + timeout_s
        signal_postmaster(self._place, signal.SIGINT)
        self._post(m.Silenced())
        try:
            if self._process is not None:
                self._process.wait(timeout_s)
        except subprocess.TimeoutExpired:
            log("Patroni does not stop, so it is killed")
        else:
            left = signal_postmaster(self._place, signal.SIGINT)
            psutil.wait_procs(left, max(deadline - time.monotonic(), 0))
        self.kill()
        if self._process is not None:
            self._process.wait()


def postgres_processes(place: Place) -> list[psutil.Process]:
    """PostgreSQL is no child of Patroni, but all its processes work in the data directory."""
    own = {"name": "postgres", "cwd": os.path.realpath(place.data)}
    return [each for each in psutil.process_iter(list(own)) if each.info == own]


def _ready_postmaster(place: Place) -> int:
    """Its process id if its file says that it is ready, and otherwise 0."""
    try:
        words = (place.data / "postmaster.pid").read_bytes().split()
    except FileNotFoundError:
        return 0
    return int(words[0]) if words[-1:] == [b"ready"] and words[0].isdigit() else 0


def is_ready(place: Place) -> bool:
    """Whether PostgreSQL should accept clients, by its own files."""
    return bool(_ready_postmaster(place) and postgres_processes(place))


def has_files_of_primary(place: Place) -> bool:
    """This is cheap, but takes any process with the postmaster's id for it. Errors: OSError."""
    pid = 0 if (place.data / "standby.signal").exists() else _ready_postmaster(place)
    return bool(pid) and psutil.pid_exists(pid)


def runs_as_primary(place: Place) -> bool:
    return not (place.data / "standby.signal").exists() and is_ready(place)


def open_segment(place: Place) -> str:
    """The newest WAL segment that PostgreSQL has open, or "". This shows the progress of a recovery
    that accepts no clients yet."""
    names: list[str] = []
    for process in postgres_processes(place):
        with contextlib.suppress(psutil.Error):  # it has ended meanwhile
            names += (Path(each.path).name for each in process.open_files())
    return max(filter(WAL_SEGMENT.fullmatch, names), default="")


def signal_postmaster(place: Place, number: int) -> list[psutil.Process]:
    """Returns all processes of PostgreSQL."""
    processes = postgres_processes(place)
    for process in processes:
        with contextlib.suppress(psutil.NoSuchProcess):
            if process.parent() not in processes:
                process.send_signal(number)
    return processes
