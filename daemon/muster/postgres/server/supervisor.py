"""One server of a database: feeds the supervisor's machine, and carries out its effects.

The machine is in `muster_protocol.programs.postgres.supervision`. The thread that has an event
calls it under one lock, so the kernel's timer is set before Patroni gets a reply. Each effect that
can block has a thread of its own.
"""

from __future__ import annotations

import fcntl
import os
import signal
import threading
import time
import traceback
from collections.abc import Callable
from typing import Final

from muster.base.atomic_files import replacing, sync_directory
from muster.base.lease_timer import LeaseTimer
from muster.postgres.server import config
from muster.postgres.server.figures import Figures
from muster.postgres.server.gate import Gate
from muster.postgres.server.host_check import why_not_directory
from muster.postgres.server.patroni import Patroni, signal_postmaster
from muster.postgres.server.place import Place, log, try_lock
from muster.postgres.server.scratch import Scratch
from muster.postgres.server.steps import Steps
from muster_protocol.effects import DeadlineReached, Effect
from muster_protocol.errors import LocalError
from muster_protocol.programs.postgres.declaration import PRIMARY_LOCK
from muster_protocol.programs.postgres.supervision import messages as m
from muster_protocol.programs.postgres.supervision.machine import SupervisorMachine

POLL_INTERVAL_S: Final = 0.2
"""For SIGTERM and for new hosts. A new network of containers does not wait for this."""


class Supervisor:
    """Errors: LocalError or OSError if the directory is not this database's."""

    def __init__(self, place: Place) -> None:
        self._place = place
        self._claim_directory()
        self._primary_lock = (place.directory / PRIMARY_LOCK).open("a")
        self._timer = LeaseTimer()
        self._machine = SupervisorMachine(place.node, now=_now())
        self._changed = threading.Condition()
        """Its lock guards the machine."""
        self._patroni = Patroni(place, self._post)
        self._gate = Gate(place)
        self._steps = Steps(place, self._patroni, self._gate, self._post)
        self._is_asked_to_stop = False
        self._has_stopped = threading.Event()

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
        threading.excepthook = lambda failure: _crash(failure.exc_value)
        signal.signal(signal.SIGTERM, self._ask_to_stop)
        _in_thread(self._keep_time)
        _in_thread(self._gate.run)
        _in_thread(self._steps.archiver.run)
        _in_thread(Figures(self._place, lambda: self._steps.archiver.report).run)
        _in_thread(self._steps.consumers.run)
        _in_thread(Scratch(self._place).keep_clean)
        networks = frozenset(self._place.settings.allow)
        news = config.AddressNews()
        written = None
        while not self._is_asked_to_stop:
            networks = networks.union(config.container_networks())
            rejected = self._steps.consumers.rejected
            clients = self._steps.addresses, networks, self._gate.source, rejected
            if written != clients:
                with replacing(self._place.runtime / config.HBA_FILE, sync=False) as file:
                    file.write(config.hba_text(*clients).encode())
                signal_postmaster(self._place, signal.SIGHUP)
                written = clients
            news.wait(POLL_INTERVAL_S)
        news.close()
        self._post(m.StopRequested())
        self._has_stopped.wait()

    def _ask_to_stop(self, _number: int, _frame: object) -> None:
        self._is_asked_to_stop = True

    def _keep_time(self) -> None:
        with self._changed:
            while True:
                deadline = self._machine.deadline
                if deadline is not None and deadline <= _now():
                    self._post(DeadlineReached())
                else:
                    self._changed.wait(None if deadline is None else deadline - _now())

    def _post(self, event: m.SupervisorEvent) -> None:
        with self._changed:
            try:
                for effect in self._machine.handle(event, now=_now()):
                    self._carry_out(effect)
            except Exception as error:  # noqa: BLE001 (the adapter's server would swallow it)
                _crash(error)
            self._changed.notify()

    def _carry_out(self, effect: Effect) -> None:
        match effect:
            case m.Step():
                _in_thread(lambda: self._post(self._steps.take(effect)))
            case m.Check():
                _in_thread(lambda: self._post(self._steps.check(effect)))
            case m.SetTimer(at):
                self._timer.set(at)
            case m.HoldAddress(True):
                try_lock(self._primary_lock)
                self._gate.is_primary = True
            case m.HoldAddress(False):
                fcntl.flock(self._primary_lock, fcntl.LOCK_UN)
                self._gate.is_primary = False
            case m.StartPatroni():
                self._patroni.start()
            case m.AskToStop():
                self._patroni.ask_to_stop()
            case m.KillServer(yields):
                _in_thread(lambda: self._kill(yields=yields))
            case m.EndServer(timeout_s):
                _in_thread(lambda: self._end(timeout_s))
            case m.Log(text):
                log(text)
            case m.Exit():
                self._has_stopped.set()
            case _:
                raise AssertionError(effect)

    def _kill(self, *, yields: bool) -> None:
        self._patroni.kill()
        self._post(m.Silenced())
        if yields:
            self._steps.give_up_lead()

    def _end(self, timeout_s: float) -> None:
        """Patroni gives up the leader key after PostgreSQL's stop, so the adapter ends last."""
        self._patroni.end(timeout_s)
        self._steps.close_adapter()
        self._post(m.ServerEnded())


def _in_thread(work: Callable[[], None]) -> None:
    threading.Thread(target=work, daemon=True).start()


def _now() -> float:
    """The clock of the kernel's timer."""
    return time.clock_gettime(time.CLOCK_BOOTTIME)


def _crash(error: BaseException | None) -> None:
    """No thread is dispensable. The worker ends the other processes, and starts this again."""
    traceback.print_exception(error)
    os._exit(1)
