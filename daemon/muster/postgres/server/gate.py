"""Runs the gate while this server is the primary (`proxies`).

It opens once Patroni has seen the promotion, and closes as soon as PostgreSQL's own files say
otherwise. So it needs no session, and stays open if the server is full.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Mapping
from typing import Final

from muster.postgres import haproxy
from muster.postgres.server import pooled_sessions
from muster.postgres.server.patroni import has_files_of_primary
from muster.postgres.server.place import Place, log, try_lock
from muster_protocol.errors import LocalError
from muster_protocol.programs.postgres.proxies import GRACE_S

POLL_INTERVAL_S: Final = 0.1
"""A restart as a standby takes longer than this."""

OPEN_LOCK: Final = "gate-open"
WITHDRAWAL_LOCK: Final = "gate-withdrawn"
"""In the runtime directory. The gate holds the first one while it runs, and stops when another
process takes the second."""

WITHDRAWN: Final = f'flock "$PGHOST/{WITHDRAWAL_LOCK}" flock "$PGHOST/{OPEN_LOCK}"'
"""Runs a command while the gate is closed. It opens again however the command ends."""


class Gate:
    """One thread calls `run`, and others steer it."""

    def __init__(self, place: Place) -> None:
        self._place = place
        self.is_primary = False
        self.port = 0
        """It is 0 while the database has no proxies."""
        self.source = ""
        """The address from which it connects; "" without a port."""
        self._config = ""
        self._is_withdrawn = False
        self._is_configured = threading.Event()
        self._running = threading.Lock()

    def configure(self, host: str, port: int, files: Mapping[str, str]) -> None:
        for name, content in files.items():
            (self._place.runtime / name).write_text(content)
        self.port = port
        self.source = haproxy.gate_source(host) if port else ""
        self._config = haproxy.gate_config(host, port, self._place.settings.port) if port else ""
        if port:
            self._is_configured.set()

    def withdraw(self) -> None:
        """Returns once it has ended, and will not start again."""
        self._is_withdrawn = True
        with self._running:
            return

    def run(self) -> None:
        """Serve until `withdraw`."""
        self._is_configured.wait()
        while not self._is_withdrawn:
            with self._running, (self._place.runtime / OPEN_LOCK).open("a") as lock:
                config = self._config
                has_failed = self._may_admit(config) and try_lock(lock) and not self._serve(config)
            time.sleep(haproxy.RESTART_DELAY_S if has_failed else POLL_INTERVAL_S)  # a poll

    def _serve(self, config: str) -> bool:
        """False if HAProxy has ended by itself."""
        try:
            process = haproxy.start(self._place.runtime, config)
        except OSError as error:
            log(f"the gate cannot start: {error}")
            return False
        while self._may_admit(config):
            if process.poll() is not None:
                log(f"the gate has ended with {process.returncode}, and starts again")
                return False
            time.sleep(POLL_INTERVAL_S)  # files and locks have no watch
        threading.Thread(target=self._end_pooled_sessions, daemon=True).start()
        haproxy.stop(process)
        return True

    def _end_pooled_sessions(self) -> None:
        """The gate does not wait for this, because the server may hang."""
        try:
            if self.source and has_files_of_primary(self._place):
                pooled_sessions.end_when_idle(self.source, GRACE_S)
        except (LocalError, OSError) as error:
            log(f"the sessions of pools end only with the gate: {error}")

    def _may_admit(self, config: str) -> bool:
        if not (config and config == self._config and self.is_primary) or self._is_withdrawn:
            return False
        with (self._place.runtime / WITHDRAWAL_LOCK).open("a") as lock:
            if not try_lock(lock):
                return False
        try:
            return has_files_of_primary(self._place)
        except OSError:  # the checks report a disk that fails
            return False
