"""Runs Patroni for one generation, and is its watchdog.

A frozen Patroni would leave its primary running beside the next one. So if its requests cease, it
is killed together with PostgreSQL, before its leader key can expire. If this process freezes, too,
a timer of the kernel kills it, and the worker ends the rest.
"""

from __future__ import annotations

import contextlib
import json
import os
import signal
import subprocess
import sys
import threading
import time
from pathlib import Path
from typing import IO, Final

import psutil

from muster.base.lease_timer import LeaseTimer
from muster.postgres.server.adapter import Adapter
from muster.postgres.server.config import libpq_variables
from muster.postgres.server.place import WAL_SEGMENT, Place, log
from muster_protocol.programs.postgres.generations import CONFIG_KEY

POLL_INTERVAL_S: Final = 0.5
RESTART_DELAY_S: Final = 1.0

START_TIMEOUT_S: Final = 120.0
"""Until Patroni's first request. No PostgreSQL runs meanwhile."""

STOP_TIMEOUT_S: Final = 110.0
"""For the whole stop of a server. This is less than the worker waits."""

DEFAULT_TTL_S: Final = 30
"""Patroni's own default."""

MARGIN_S: Final = 4.0
"""The watchdog strikes so long before the TTL ends. The last request may follow the last renewal by
one loop of Patroni."""

TIMER_DELAY_S: Final = 1.5
"""The kernel's timer strikes so long after the watchdog should have. This is within the margin."""


class Patroni:
    """Keeps Patroni and its adapter running until `stop`."""

    def __init__(self, place: Place, adapter: Adapter, timer: LeaseTimer) -> None:
        self.keys = adapter.keys
        self.restarts = 0
        """How often Patroni has started again while PostgreSQL may have kept running."""
        self._place = place
        self._adapter = adapter
        self._timer = timer
        self._is_stopping = threading.Event()
        self._is_closed = threading.Event()
        self._process = self._start()
        self._watchdog = threading.Thread(target=self._watch, daemon=True)
        self._watchdog.start()
        threading.Thread(target=adapter.serve_forever, daemon=True).start()
        threading.Thread(target=self.keys.expire, args=[self._is_closed], daemon=True).start()

    def _start(self) -> subprocess.Popen[bytes]:
        self._started_at = time.monotonic()
        argv = "patroni", str(self._place.runtime / "patroni.yml")
        environ = os.environ | libpq_variables(self._place)
        environ.pop("PGPORT", None)  # a subscription without a port must still connect to 5432
        process = subprocess.Popen(argv, env=environ, stderr=subprocess.PIPE)  # noqa: S603 (fixed words)
        threading.Thread(target=_copy_log, args=[process.stderr], daemon=True).start()
        return process

    def _watch(self) -> None:
        while not self._is_stopping.wait(POLL_INTERVAL_S):
            limit_s = self._ttl_s() - MARGIN_S
            heard_at = self._adapter.heard_at
            deadline = heard_at + limit_s if heard_at else self._started_at + START_TIMEOUT_S
            if (left_s := deadline - time.monotonic()) < 0:
                log("Patroni does not respond, so it is killed together with PostgreSQL")
                self._kill()
                self._adapter.heard_at = None
                left_s = limit_s
            self._set_timer(min(limit_s, left_s + TIMER_DELAY_S))
            if (code := self._process.poll()) is not None:
                log(f"Patroni has ended with {code}, and starts again")
                time.sleep(RESTART_DELAY_S)  # one that fails at once must not take a whole core
                self._adapter.is_restarting = self._adapter.heard_at is not None
                if self._adapter.is_restarting:
                    self.restarts += 1
                self._process = self._start()

    def _set_timer(self, delay_s: float) -> None:
        self._timer.set(time.clock_gettime(time.CLOCK_BOOTTIME) + delay_s)

    def _ttl_s(self) -> int:
        entry = self.keys.newest.keys.get(CONFIG_KEY)
        ttl = str(json.loads(entry[1].value).get("ttl")) if entry else ""
        return max(20, int(ttl)) if ttl.isdigit() else DEFAULT_TTL_S  # Patroni has that minimum

    @property
    def is_copying(self) -> bool:
        """Whether a rewind or a clone is under way."""
        with contextlib.suppress(psutil.NoSuchProcess):
            return any(each.name() in ("pg_rewind", "pg_basebackup") for each in self._children())
        return False

    def _children(self) -> list[psutil.Process]:
        with contextlib.suppress(psutil.NoSuchProcess):
            if self._process.poll() is None:
                return psutil.Process(self._process.pid).children(recursive=True)
        return []

    def _kill(self) -> None:
        children = self._children()
        self._process.kill()
        for process in (*children, *postgres_processes(self._place)):
            with contextlib.suppress(psutil.NoSuchProcess):
                process.kill()
        self._timer.set(None)  # nothing serves any more, and a stalled disk may delay their end
        self._process.wait()

    def stop(self, timeout_s: float = STOP_TIMEOUT_S) -> None:
        """Patroni stops PostgreSQL, and then gives up the leader key, so the adapter ends last."""
        self._is_stopping.set()
        self._watchdog.join()
        self._process.terminate()
        now = time.monotonic()
        left_s = (self._adapter.heard_at or now) + self._ttl_s() - MARGIN_S - now
        self._set_timer(max(left_s, 0) + TIMER_DELAY_S)
        try:
            self._process.wait(min(left_s, timeout_s))
        except subprocess.TimeoutExpired:  # it may hang, and a second request does no harm
            signal_postmaster(self._place, signal.SIGINT)
        self._timer.set(None)
        try:
            self._process.wait(now + timeout_s - time.monotonic())
        except subprocess.TimeoutExpired:
            log("Patroni does not stop, so it is killed")
        else:  # a paused Patroni leaves PostgreSQL running
            psutil.wait_procs(signal_postmaster(self._place, signal.SIGINT), timeout_s)
        self._kill()
        self._is_closed.set()
        self._adapter.shutdown()
        self._adapter.server_close()


def postgres_processes(place: Place) -> list[psutil.Process]:
    """PostgreSQL is no child of Patroni, but all its processes work in the data directory."""
    own = {"name": "postgres", "cwd": os.path.realpath(place.data)}
    return [each for each in psutil.process_iter(list(own)) if each.info == own]


def runs_as_primary(place: Place) -> bool:
    """Whether PostgreSQL accepts clients and is no standby, by its own files."""
    try:
        is_ready = (place.data / "postmaster.pid").read_text().split()[-1:] == ["ready"]
    except FileNotFoundError:
        return False
    is_standby = (place.data / "standby.signal").exists()
    return is_ready and not is_standby and bool(postgres_processes(place))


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


def _copy_log(lines: IO[bytes]) -> None:
    """Patroni repeats its state in each loop, which would displace all else from the logs."""
    last = b""
    with lines:
        for line in lines:
            if line != last:
                sys.stdout.buffer.write(line)
                sys.stdout.buffer.flush()
            last = line
