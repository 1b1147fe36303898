"""One server of a database: reports to its daemon, and runs Patroni while it has a generation.

It takes no part in Patroni's decisions. While the daemon does not answer, nothing changes.
"""

from __future__ import annotations

import fcntl
import http.client
import math
import os
import signal
import threading
import time
import traceback
from typing import Final

from msgspec.structs import replace

from muster.base.atomic_files import replacing, sync_directory
from muster.base.lease_timer import LeaseTimer
from muster.client.blocking import Client
from muster.postgres import scram
from muster.postgres.server import config, copies
from muster.postgres.server.adapter import Adapter
from muster.postgres.server.host_check import why_not_directory
from muster.postgres.server.keys import REQUEST_TIMEOUT_S, Keys
from muster.postgres.server.observer import REPLY_TIMEOUT_S, Observer
from muster.postgres.server.patroni import (
    STOP_TIMEOUT_S,
    Patroni,
    runs_as_primary,
    signal_postmaster,
)
from muster.postgres.server.place import PSQL, Place, log, run_tool, try_lock
from muster.postgres.server.stamps import Stamps
from muster_protocol.control.postgres import ServerOrdersResult, ServerSecretsResult
from muster_protocol.errors import LocalError, MusterError
from muster_protocol.programs.postgres.declaration import PRIMARY_LOCK
from muster_protocol.programs.postgres.generations import Report
from muster_protocol.programs.postgres.servers import standbys_of

REPORT_INTERVAL_S: Final = 3.0
FAST_INTERVAL_S: Final = 0.5
FAST_FOR_S: Final = 5.0
"""After a change, more are likely to follow."""

NETWORKS_INTERVAL_S: Final = 0.2
"""Less than a container needs from the creation of its network to its first query."""

PROBE_INTERVAL_S: Final = 5.0
"""A failure is checked again before it raises an alert."""

CHECKPOINT_TIMEOUT_S: Final = 10.0
SUCCESSOR_TIMEOUT_S: Final = 25.0
"""These two are part of `STOP_TIMEOUT_S`."""

STORE_TIMEOUT_S: Final = 5.0
"""How long a stop waits for a store that does not answer. An election fits into this."""

RECOVERY_TIMEOUT_S: Final = 10.0
"""How long a stop waits for a crashed primary. If its recovery ends just before, Patroni has the
rest of `SUCCESSOR_TIMEOUT_S` to choose a synchronous standby again."""

OLD_COPY: Final = "its data are an old copy, so it waits for another primary"

SET_PASSWORDS: Final = """
SET synchronous_commit = local;
SET default_transaction_read_only = off;
SET log_statement = none;
ALTER ROLE postgres PASSWORD '{postgres}';
ALTER ROLE replicator LOGIN REPLICATION PASSWORD '{replicator}';
REVOKE CONNECT ON DATABASE template1 FROM PUBLIC;
"""
"""No standby can connect before this, so it must not wait for one. Each new primary repeats it,
because a dump or an operator may have changed a password that `pg_rewind` needs."""


class Supervisor:
    """Errors: LocalError or OSError if the directory is not this database's."""

    def __init__(self, place: Place) -> None:
        self._place = place
        self._claim_directory()
        self._primary_lock = (place.directory / PRIMARY_LOCK).open("a")
        self._client = Client(timeout_s=REQUEST_TIMEOUT_S)
        self._timer = LeaseTimer()
        self._has_news = threading.Event()
        self._is_stopping = False
        self._running: tuple[Patroni, Observer] | None = None
        self._stamps: Stamps | None = None
        """While Patroni runs."""
        self._started_with = "", ""
        """The generation and the host's address."""
        self._report: Report | None = None
        self._delivered: Report | None = None
        """The newest report that the daemon has taken. Until the next one, the status shows it."""
        self._orders: ServerOrdersResult | None = None
        self._closed_ports: dict[str, int] = {}
        self._passwords: dict[str, str] = {}
        self._has_set_passwords = False
        self._may_set_aside = True
        self._hosts: tuple[str, ...] = ()

    def _claim_directory(self) -> None:
        place = self._place
        if reason := why_not_directory(place):
            raise LocalError(reason)
        place.directory.mkdir(parents=True, exist_ok=True)
        self._owner = place.owner_file.open("a")
        fcntl.flock(self._owner, fcntl.LOCK_EX)  # a check or a former server may still have it
        if not self._owner.tell():
            print(place.name, end="", file=self._owner, flush=True)
            os.fsync(self._owner)
            for directory in (place.directory, *place.directory.parents[:2]):
                if os.access(directory, os.R_OK):
                    sync_directory(directory)

    def run(self) -> None:
        """Serve until SIGTERM. Meanwhile, this thread keeps the list of clients current."""
        threading.excepthook = _crash
        signal.signal(signal.SIGTERM, self._ask_to_stop)
        following = threading.Thread(target=self._follow, daemon=True)
        following.start()
        threading.Thread(target=self._probe, daemon=True).start()
        networks = frozenset(self._place.settings.allow)
        written = None
        while not self._is_stopping:
            networks = networks.union(config.container_networks())
            if written != (clients := (self._hosts, networks)):
                with replacing(self._place.runtime / config.HBA_FILE, sync=False) as file:
                    file.write(config.hba_text(*clients).encode())
                signal_postmaster(self._place, signal.SIGHUP)
                written = clients
            time.sleep(NETWORKS_INTERVAL_S)  # podman does not announce a new network
        self._has_news.set()
        following.join()

    def _ask_to_stop(self, _number: int, _frame: object) -> None:
        self._is_stopping = True

    def _probe(self) -> None:
        """This has its own thread, because a dead host would delay the report of a promotion."""
        while True:
            time.sleep(PROBE_INTERVAL_S)  # only an attempt reveals a changed firewall
            running, orders = self._running, self._orders
            self._closed_ports = running[1].closed_ports(orders) if running and orders else {}

    def _follow(self) -> None:
        logged = ""
        changed_at = time.monotonic()
        while not self._is_stopping:
            before = self._report
            try:
                self._step()
                logged = ""
            except (MusterError, OSError, http.client.HTTPException) as error:
                if str(error) != logged:
                    log(logged := str(error))
            is_known = self._report == before == self._delivered
            is_calm = is_known and time.monotonic() > changed_at + FAST_FOR_S
            has_news = self._has_news.wait(REPORT_INTERVAL_S if is_calm else FAST_INTERVAL_S)
            self._has_news.clear()
            if has_news or self._report != before:
                changed_at = time.monotonic()
        self._shut_down()

    def _shut_down(self) -> None:
        deadline = time.monotonic() + STOP_TIMEOUT_S
        stamps = self._stamps if self._report and self._report.is_serving else None
        if runs_as_primary(self._place):
            _checkpoint()
        if self._running:
            _await_successor(*self._running)
        self._stop_patroni(deadline - time.monotonic())
        if stamps is not None and self._place.generation():
            try:
                stamps.advance()
            except (MusterError, OSError) as error:
                log(f"the last stamp of its data is not stored: {error}")

    def _step(self) -> None:
        place = self._place
        report = self._running[1].report() if self._running else self._report or _at_rest(place)
        report = replace(
            report,
            closed_ports=self._closed_ports,
            is_disk_low=place.is_disk_low(),
            is_archive_late=report.role == "primary" and place.is_archive_late(wall=time.time()),
        )
        self._report = report
        if report.role == "primary":
            try_lock(self._primary_lock)
        elif not runs_as_primary(place):  # a slow or restarting Patroni must not cost the address
            self._has_set_passwords = False
            fcntl.flock(self._primary_lock, fcntl.LOCK_UN)
        orders: ServerOrdersResult = self._client.call(
            "patroni.report", name=place.name, report=report
        )
        self._delivered = report
        if place.node not in orders.hosts:
            raise LocalError("this host has left the cluster")
        self._orders = orders
        self._hosts = tuple(sorted(orders.hosts.values()))
        database = orders.database
        if self._running and self._started_with == (database.generation, orders.hosts[place.node]):
            self._running[1].repair_after_restart()
            is_repairing = self._repair(self._running[1], orders)
            if report.role == "primary":
                self._set_passwords()
            if self._stamps and report.is_serving and not is_repairing:
                self._stamps.advance_if_due(time.monotonic())
        elif self._running:
            log("Patroni stops, because of a restore, a recovery or a new address of this host")
            self._stop_patroni()
        elif database.generation:
            if report.generation != database.generation:
                self._report = None
            copies.enter_generation(place, database)
            if not database.source:  # the store knows that the founder has its data
                self._start_patroni(orders)

    def _repair(self, observer: Observer, orders: ServerOrdersResult) -> bool:
        """Clone a standby again that cannot catch up. Unless two other servers have each commit,
        its data are kept, but only once, or they would fill the disk. False if it is not stuck."""
        standbys = standbys_of(orders.database.reports)
        self._may_set_aside |= self._place.node in standbys
        if not observer.is_stuck(orders, now=time.monotonic()):
            return False
        log("this standby cannot catch up, so it needs a new clone")
        if "synchronous" in standbys.values():
            observer.reinitialize()
        elif self._may_set_aside and self._place.generation():
            self._may_set_aside = False
            self._stop_patroni()
            copies.set_aside(self._place)
        return True

    def _start_patroni(self, orders: ServerOrdersResult) -> None:
        place = self._place
        generation = orders.database.generation
        host = orders.hosts[place.node]
        keys = Keys(self._client, place.name, generation, node=place.node)
        stamps = Stamps(place, keys)
        if not stamps.may_start():
            self._report = replace(self._report or _at_rest(place), note=OLD_COPY)
            raise LocalError(OLD_COPY)
        secrets: ServerSecretsResult = self._client.call("patroni.secrets", name=place.name)
        adapter = Adapter(keys, place.name, self._has_news)
        config.write_config(place, host, adapter, secrets)
        patroni = Patroni(place, adapter, self._timer)
        self._running = patroni, Observer(place, patroni, host, secrets.passwords["patroni-api"])
        self._stamps = stamps
        self._started_with = generation, host
        self._passwords = secrets.passwords

    def _set_passwords(self) -> None:
        if not self._has_set_passwords:
            salt = os.urandom(scram.SALT_BYTES)
            verifiers = {user: scram.verifier(each, salt) for user, each in self._passwords.items()}
            run_tool(*PSQL, text=SET_PASSWORDS.format(**verifiers), timeout_s=REPLY_TIMEOUT_S)
            self._has_set_passwords = True

    def _stop_patroni(self, timeout_s: float = STOP_TIMEOUT_S) -> None:
        fcntl.flock(self._primary_lock, fcntl.LOCK_UN)
        if self._running is not None:
            self._running[0].stop(timeout_s)
        self._running = self._stamps = self._report = None


def _await_successor(patroni: Patroni, observer: Observer) -> None:
    """Delay the stop of a leader until another server can be promoted."""
    began = time.monotonic()
    first_error_s = math.inf
    while (waited_s := time.monotonic() - began) < SUCCESSOR_TIMEOUT_S:
        if not observer.needs_successor():
            return
        # A report may rest on the keys of Patroni's previous loop, so the store has the last word.
        if waited_s > RECOVERY_TIMEOUT_S or "synchronous" in observer.report().standbys.values():
            try:
                if patroni.keys.keep_successor():
                    return
                first_error_s = math.inf
            except MusterError as error:
                first_error_s = min(first_error_s, waited_s)
                if waited_s >= first_error_s + STORE_TIMEOUT_S:  # Patroni cannot choose one either
                    log(f"it is unknown whether a standby can be promoted: {error}")
                    return
        time.sleep(FAST_INTERVAL_S)  # Patroni chooses one in its next loop
    log("no standby is ready for a promotion, but this server has to stop")


def _checkpoint() -> None:
    """Write the dirty buffers while clients are still served. No standby is promoted until the
    shutdown has written the rest."""
    try:
        run_tool(*PSQL, text="CHECKPOINT", timeout_s=CHECKPOINT_TIMEOUT_S)
    except (LocalError, OSError) as error:
        log(f"the checkpoint before the stop is not complete: {error}")


def _at_rest(place: Place) -> Report:
    """The report of a server whose Patroni does not run."""
    if not (generation := place.generation()):
        return Report(role="waiting", note="it has no data")
    timeline, end = copies.wal_end(place)
    note = f"its WAL ends at {end >> 32:X}/{end % 2**32:X}"
    return Report(role="waiting", generation=generation, timeline=timeline, wal_end=end, note=note)


def _crash(failure: threading.ExceptHookArgs) -> None:
    """No thread is dispensable. The worker ends the other processes, and starts this again."""
    traceback.print_exception(failure.exc_value)
    os._exit(1)
