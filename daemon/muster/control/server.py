"""The control socket: requests of this host's users and programs.

The file system decides who may connect to it: the socket has a mode and a group. Two more sockets
beside it are open to all, one for users with grants and one for tokens (`logins`). The kernel
reports the user, and the log names them with every change.

One task reads all clients, one writes to them, and one begins their requests (`scheduler`). Each
does a limited part in a turn of the loop, which the node needs too. Each client is a `Connection`.
The folder `handlers` of each package says what its methods do.

A daemon that stops answers the requests that it has read, and reads no more. To its clients, this
looks like a lost connection, so they retry later or elsewhere.
"""

from __future__ import annotations

import contextlib
import functools
import os
import socket
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Final

import trio

from muster.base.config.paths import tokens_socket, users_socket
from muster.base.notices import RateLimitedNotices
from muster.base.polling import next_poll
from muster.control import requests
from muster.control.connection import INTERNAL, Connection, Service
from muster.control.logins import Door, Logins
from muster.control.socket_files import OPEN_SOCKET_MODE, accept, bind_control_socket
from muster_protocol.control.connection import ServerHello
from muster_protocol.control.methods import METHODS
from muster_protocol.effects import Notify
from muster_protocol.errors import LocalError, OutcomeUnknown
from muster_protocol.types import Severity

if TYPE_CHECKING:
    from muster.base.world import Clock


CHECK_INTERVAL_S: Final = 1.0
"""Time between two checks of the socket's file and the clients' deadlines."""

DRAIN_TIMEOUT_S: Final = 3.0
"""How long a daemon that stops goes on answering. A request that has to wait for a new leader takes
a fraction of this time."""

DRAIN_POLL_INTERVAL_S: Final = 0.02


class ControlServer:
    """Listens, and answers from a table of handlers."""

    def __init__(
        self,
        *,
        path: Path,
        group: str,
        clock: Clock,
        handlers: Mapping[str, requests.Handler],
        stream_handlers: Mapping[str, requests.StreamHandler],
        greeting: Callable[[], ServerHello],
        notify: Callable[[Notify], None],
        turn_handlers: Mapping[str, requests.TurnHandler] | None = None,
        connections_max: int = requests.CONNECTIONS_MAX,
        logins: Logins | None = None,
    ) -> None:
        """`greeting()` returns the first message to a new client. Without `logins`, there is only
        the control socket."""
        assert handlers.keys() | stream_handlers.keys() <= METHODS.keys()
        self.handlers = handlers
        self._paths: dict[Door, Path] = {"control": path}
        if logins is not None:
            self._paths["users"] = Path(users_socket(str(path)))
            self._paths["tokens"] = Path(tokens_socket(str(path)))
        self._group = group
        self._clock = clock
        self._connections_max = connections_max
        self._listeners: dict[Door, socket.socket] = {}
        """Empty before the start, and as soon as the daemon stops."""
        self._has_checked = False
        notices = RateLimitedNotices(clock, notify)
        self._service = Service(
            clock, handlers, stream_handlers, turn_handlers or {}, greeting, notify, notices, logins
        )

    @property
    def statistics(self) -> requests.ControlStatistics:
        return self._service.statistics

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Serve clients until cancelled. Errors: LocalError if the socket cannot be made."""
        self._listen("control", self._bind("control"))
        try:
            for door in list(self._paths)[1:]:
                self._try_to_listen(door)
            async with trio.open_nursery() as nursery:
                await nursery.start(self._service.scheduler.run)
                nursery.start_soon(self._read)
                nursery.start_soon(self._write)
                task_status.started()
        finally:
            self._stop_listening()
            for connection in tuple(self._service.connections):
                connection.close()
            self._service.poller.close()

    async def drain(self) -> None:
        """Take no more clients and requests. Return when all requests have been answered, or after
        `DRAIN_TIMEOUT_S`."""
        self._stop_listening()
        for connection in tuple(self._service.connections):
            connection.drain()
        with self._clock.move_on_after(DRAIN_TIMEOUT_S):
            while self._service.connections:
                await self._clock.sleep(DRAIN_POLL_INTERVAL_S)

    # --- the two loops ------------------------------------------------------------------------

    async def _read(self) -> None:
        """Accept new clients, and read the requests of the others."""
        poller = self._service.poller
        while True:
            self._check()
            with self._clock.move_on_at(next_poll(self._clock.now(), CHECK_INTERVAL_S)):
                while True:
                    await poller.wait()
                    poller.call_ready()
                    self._dispatch_batches()

    async def _write(self) -> None:
        """Write the replies of each turn."""
        service = self._service
        while True:
            await service.has_unwritten.wait()
            service.has_unwritten = trio.Event()
            if self._has_checked:
                service.statistics.rounds += 1
            self._has_checked = False
            connections = service.unwritten
            service.unwritten = {}
            for connection in connections:
                connection.write()

    def _dispatch_batches(self) -> None:
        """Begin the requests of this turn that have no tasks."""
        service = self._service
        batches = service.asks
        service.asks = {}
        for handle, batch in batches.items():
            asks = [ask for ask in batch if ask.connection.awaits(ask)]
            if not asks:
                continue
            try:
                handle(asks)
            except Exception as error:  # noqa: BLE001 (a bug in one request must not end the daemon)
                service.log_bug(asks[0].method, error)
                for ask in asks:
                    ask.answer(OutcomeUnknown(INTERNAL))

    def _check(self) -> None:
        """Check the deadlines, the logins and the sockets' files. Runs once in
        `CHECK_INTERVAL_S`."""
        now = self._clock.now()
        self._service.writes.check()
        for connection in tuple(self._service.connections):
            if now >= connection.deadline:
                connection.time_out()
            elif connection.is_open:
                connection.check_writes()
                connection.check_login()
        for door, listener in tuple(self._listeners.items()):
            self._service.poller.watch(listener.fileno(), reads=True)
            # A cleaner of /tmp or a logout may have deleted the file, so no client can connect.
            if not os.path.lexists(self._paths[door]) and self._try_to_listen(door):
                fields = {"path": str(self._paths[door])}
                self._service.notify(Notify("control.socket.restored", Severity.WARNING, fields))
        self._has_checked = True
        self._service.has_unwritten.set()

    # --- new clients --------------------------------------------------------------------------

    def _bind(self, door: Door) -> socket.socket:
        """Errors: LocalError."""
        if door == "control":
            return bind_control_socket(self._paths[door], self._group)
        return bind_control_socket(self._paths[door], "", OPEN_SOCKET_MODE)

    def _try_to_listen(self, door: Door) -> bool:
        """Make a socket's file, or log why that fails. The other sockets work without it."""
        try:
            self._listen(door, self._bind(door))
        except LocalError as error:
            notice = Notify("control.socket.lost", Severity.WARNING, {"reason": str(error)})
            self._service.notices.report(door, notice)
            return False
        return True

    def _listen(self, door: Door, listener: socket.socket) -> None:
        if door in self._listeners:
            self._close_listener(door)
        self._listeners[door] = listener
        self._service.poller.add(listener.fileno(), functools.partial(self._accept, door))

    def _stop_listening(self) -> None:
        for door in tuple(self._listeners):
            self._close_listener(door)
            with contextlib.suppress(OSError):
                self._paths[door].unlink()

    def _close_listener(self, door: Door) -> None:
        listener = self._listeners.pop(door)
        self._service.poller.remove(listener.fileno())
        listener.close()

    def _accept(self, door: Door) -> None:
        listener = self._listeners[door]
        accepted = accept(listener)
        if not accepted:  # no descriptors or memory are left: try again at the next check
            self._service.poller.watch(listener.fileno(), reads=False)
        for sock in accepted:
            caller = requests.caller_of(sock)
            if slots := self._taken_slots(door, caller.uid):
                reason = f"all {slots} connection slots for its user are taken"
                self._service.log_client("control.client.refused", caller, reason)
                sock.close()
            else:
                Connection(self._service, sock, caller, door)

    def _taken_slots(self, door: Door, uid: int) -> int:
        """The limit of connections that a new client would exceed; 0 if there is none."""
        connections = self._service.connections
        slots = self._connections_max - (0 if uid == 0 else 1)  # the last slot is for root
        if door != "control":
            slots = int(self._connections_max * requests.OPEN_SOCKETS_FRACTION)
            own_slots = int(self._connections_max * requests.USER_FRACTION)
            if len(connections) >= own_slots <= sum(each.uid == uid for each in connections):
                return own_slots
        return slots if len(connections) >= slots else 0
