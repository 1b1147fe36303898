"""The worker's socket: the daemon of this host sends the leader's replies, and asks for output.

The first frame of a connection names its purpose (`worker.messages`). Only the newest connection
for renewals is used: after a restart of the daemon, the old one may look alive for a while.

All programs end with the worker, so no connection may end it. `Server._serve` is the one place that
catches the errors of all purposes. After a failed accept, trio tries again.
"""

from __future__ import annotations

import contextlib
import functools
import grp
import os
import pwd
import socket
import struct
import traceback
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Final

import msgspec
import trio

from muster.base.installation import read_stamp
from muster.base.logs import Logger
from muster.base.polling import until_poll
from muster.base.world import LOG_SEARCHES, Clock, Offload
from muster.runtime.lines import Frames
from muster.worker.output.access_log import AccessLog
from muster.worker.output.log_readers import Tail, find_lines
from muster.worker.output.logs import Logs
from muster.worker.output.request_search import find_requests
from muster_protocol.base.wire.framing import encode
from muster_protocol.base.wire.heartbeats import Heartbeat
from muster_protocol.errors import LocalError, RemoteError, first_of
from muster_protocol.programs.exchange import (
    MESSAGES,
    CodeWanted,
    DataStreamWanted,
    FromWorker,
    ToWorker,
    WorkerRenewal,
)
from muster_protocol.programs.failover import DaemonNotice
from muster_protocol.worker.messages import (
    HELLOS,
    LINES_MAX,
    LOGS_WANTED,
    LogLine,
    LogLines,
    LogsWanted,
    Progress,
    WorkerHello,
    WorkerStatus,
    gap_note,
)

DAEMON: Final = "muster"
"""The user and the group of musterd, as in its systemd unit."""

HELLO_TIMEOUT_S: Final = 5.0
KEEPALIVE_INTERVAL_S: Final = 5.0
"""How often a reader of output gets an empty message while nothing is written."""

SOCKET_POLL_INTERVAL_S: Final = 2.0
"""How often to check that the socket's file exists. A program's lease outlasts this time."""

FLUSH_POLL_INTERVAL_S: Final = 0.01
"""How often `flush` checks whether the renewal has left."""

TRACEBACK_FRAMES_MAX: Final = 8

_CREDENTIALS: Final = struct.Struct("3i")
"""struct ucred: process, user, group."""


class Server(msgspec.Struct, eq=False, kw_only=True):
    """Serves the worker's socket: to daemons, and to readers of programs' output."""

    clock: Clock
    logger: Logger
    offload: Offload
    logs: Logs
    access_log: AccessLog
    deliver: Callable[[ToWorker], object]
    """Passes an event to `WorkerMachine`."""
    status: Callable[[], WorkerStatus]
    serve_agents: Callable[[Frames, WorkerHello], Awaitable[None]]
    serve_volume: Callable[[Frames], Awaitable[None]]
    serve_archive: Callable[[Frames], Awaitable[None]]
    serve_code: Callable[[Frames], Awaitable[None]]
    serve_exec: Callable[[Frames], Awaitable[None]]
    serve_files: Callable[[Frames], Awaitable[None]]
    """These six take over a connection with their purpose."""
    _stamp: int = msgspec.field(default_factory=read_stamp)
    _renewal: WorkerRenewal | None = None
    """The newest one, until it is sent. It replaces those that were not sent."""
    _heartbeat: Heartbeat | None = None
    """The newest heartbeat, until it is sent."""
    _stream_requests: list[DataStreamWanted | CodeWanted] = []
    _has_outgoing: trio.Event = msgspec.field(default_factory=trio.Event)
    """Set if anything has to be sent."""
    _daemon: trio.CancelScope | None = None
    """Ends the connection over which renewals leave."""

    def send(self, renew: WorkerRenewal) -> None:
        """Send a renewal to the daemon. Without a connection, it is lost."""
        if self._daemon is not None:
            self._renewal = msgspec.structs.replace(renew, stamp=self._stamp)
            self._has_outgoing.set()

    def send_heartbeat(self, beat: Heartbeat) -> None:
        """Send a heartbeat to the daemon. Without a connection, it is lost."""
        if self._daemon is not None:
            self._heartbeat = beat
            self._has_outgoing.set()

    def request_stream(self, stream: DataStreamWanted | CodeWanted) -> bool:
        """Ask the daemon for a connection to another host, or one with code. False if there is no
        daemon."""
        if self._daemon is None:
            return False
        self._stream_requests.append(stream)
        self._has_outgoing.set()
        return True

    async def flush(self) -> None:
        """Wait until the newest renewal has left, or there is no daemon."""
        while self._daemon is not None and self._renewal is not None:
            await self.clock.sleep(FLUSH_POLL_INTERVAL_S)

    async def run(self, listener: socket.socket) -> None:
        """Serve until cancelled. If somebody deletes the socket's file, make it again. Without
        it, a restarted daemon cannot renew the lease."""
        async with trio.open_nursery() as connections:
            while True:
                bound = trio.SocketListener(trio.socket.from_stdlib_socket(listener))
                serve = functools.partial(trio.serve_listeners, handler_nursery=connections)
                async with trio.open_nursery() as accepting:
                    accepting.start_soon(serve, self._serve, [bound])
                    path = Path(listener.getsockname())
                    restored = None
                    while restored is None:
                        await until_poll(self.clock, SOCKET_POLL_INTERVAL_S)
                        restored = self._restore(path)
                    listener = restored
                    accepting.cancel_scope.cancel()

    def _restore(self, path: Path) -> socket.socket | None:
        """A new listener if the socket's file is gone and can be made again."""
        if os.path.lexists(path):
            return None
        try:
            listener = listen(path)
        except LocalError as error:
            self.logger.warning("socket.lost", why=str(error))
            return None
        self.logger.warning("socket.restored", path=str(path))
        return listener

    async def _serve(self, stream: trio.SocketStream) -> None:
        try:
            await self._serve_purpose(Frames(stream))
        except* RemoteError as errors:
            self.logger.warning("connection.refused", why=str(first_of(errors)))
        except* (trio.BrokenResourceError, ConnectionError):
            pass  # the daemon has closed it
        except* OSError as errors:
            self.logger.warning("connection.failed", why=str(first_of(errors)))
        except* Exception as errors:  # noqa: BLE001 (a bug in one connection must end no program)
            lines = traceback.format_exception(first_of(errors), limit=-TRACEBACK_FRAMES_MAX)
            self.logger.error("connection.failed", why="".join(lines))

    async def _serve_purpose(self, frames: Frames) -> None:
        first = None
        with self.clock.move_on_after(HELLO_TIMEOUT_S):
            first = await frames.receive()
        if first is None:  # no purpose came, or the connection was closed
            return
        hello = HELLOS.decode(first)
        purpose = hello.purpose
        if purpose == "logs":
            await self._serve_output(frames)
            return
        if purpose == "status":
            await frames.send(encode(self.status()))
            return
        _check_user(frames.stream)  # the other purposes decide what runs here
        if purpose in ("agents", "scope"):
            await self.serve_agents(frames, hello)
        else:
            services = {
                "data": self.serve_volume,
                "code": self.serve_code,
                "archives": self.serve_archive,
                "exec": self.serve_exec,
                "files": self.serve_files,
                "renewals": self._exchange,
            }
            await services[purpose](frames)

    # --- renewals ---------------------------------------------------------------------------

    async def _exchange(self, frames: Frames) -> None:
        """Exchange renewals and answers with the daemon, until a newer connection comes."""
        if self._daemon is not None:
            self._daemon.cancel()
        async with trio.open_nursery() as nursery:
            scope = nursery.cancel_scope
            self._daemon = scope
            nursery.start_soon(self._send_renewals, frames)
            try:
                self.deliver(DaemonNotice())  # until this daemon says more; it brings a renewal
                while (payload := await frames.receive()) is not None:
                    message = MESSAGES.decode(payload)
                    if isinstance(message, FromWorker):
                        raise RemoteError("garbage", "a worker takes answers only")
                    self.deliver(message)
            finally:
                if self._daemon is scope:  # otherwise, a newer connection has taken its place
                    self._daemon = None
            scope.cancel()

    async def _send_renewals(self, frames: Frames) -> None:
        while True:
            await self._has_outgoing.wait()
            self._has_outgoing = trio.Event()
            beat, self._heartbeat = self._heartbeat, None
            if beat is not None:
                await frames.send(encode(beat))
            renew = self._renewal
            if renew is not None:
                await frames.send(encode(renew))
            if self._renewal is renew:  # otherwise, a newer renewal came meanwhile
                self._renewal = None
            while self._stream_requests:
                await frames.send(encode(self._stream_requests.pop()))

    # --- output -----------------------------------------------------------------------------

    async def _serve_output(self, frames: Frames) -> None:
        payload = await frames.receive()
        if payload is None:
            return
        request = LOGS_WANTED.decode(payload)
        if request.epoch:
            job = self.logs.jobs.get((request.name, request.epoch))
            output = None if job is None else await job.read(request.at)
            await frames.send(encode(LogLines((), output)))
            return
        if request.search is not None:
            await self._search(frames, request)
            return
        await self.logs.flushed()
        open_tail = functools.partial(
            Tail, self.logs.directory, request.name, request.last, request.containing
        )
        tail = await self.offload.run(open_tail, kind=LOG_SEARCHES if request.containing else "log")
        try:
            while True:
                written = self.logs.written
                lines = await self.offload.run(tail.more, kind="log")
                if lines is not None:
                    await _send_lines(frames, [line for line in lines if _is_wanted(line, request)])
                elif not request.follow:
                    return
                else:  # wait for the next line
                    with self.clock.move_on_after(KEEPALIVE_INTERVAL_S) as quiet:
                        await written.wait()
                    if quiet.cancelled_caught:
                        await frames.send(encode(LogLines(())))
        finally:
            tail.close()

    async def _search(self, frames: Frames, request: LogsWanted) -> None:
        """A slow reader holds the search up, so that no more than one reply is in memory."""
        assert request.search is not None
        # Without any reply, a worker that ends now would look like an older one that has no lines.
        await frames.send(encode(LogLines((), progress=Progress.GOING)))
        if request.search.requests is None:
            await self.logs.flushed()
            gaps = tuple(self.logs.gaps.get(request.name, ()))
            replies = find_lines(self.logs.directory, request, gaps)
        else:
            replies = find_requests(self.access_log, request)
        step = functools.partial(next, replies, None)
        with contextlib.closing(replies):
            try:
                while (reply := await self.offload.run(step, kind=LOG_SEARCHES)) is not None:
                    await frames.send(encode(reply))
            except OSError as error:
                note = gap_note(self.clock.wall(), f"it cannot read its lines: {error.strerror}")
                await frames.send(encode(LogLines((note,), progress=Progress.FAILED)))


async def _send_lines(frames: Frames, lines: list[LogLine]) -> None:
    for at in range(0, len(lines), LINES_MAX):
        await frames.send(encode(LogLines(tuple(lines[at : at + LINES_MAX]))))


def _is_wanted(line: LogLine, request: LogsWanted) -> bool:
    return line.wall >= request.since_wall and request.slot in ("", line.slot)


def _check_user(stream: trio.SocketStream) -> None:
    """Refuse everybody but the daemon, which decides what runs here. Other members of its group may
    only read output and the status. Errors: RemoteError."""
    credentials = stream.socket.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size)
    _, uid, _ = _CREDENTIALS.unpack(credentials)
    if uid in (0, os.geteuid()):
        return
    with contextlib.suppress(KeyError):
        if uid == pwd.getpwnam(DAEMON).pw_uid:
            return
    raise RemoteError("forbidden", f"user {uid} is not the daemon's")


def listen(path: Path) -> socket.socket:
    """Bind the socket. The caller holds the lock of the worker's directory, so nobody listens on a
    socket that is already there. Errors: LocalError."""
    sock = None
    try:
        sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        if not path.parent.is_dir():
            path.parent.mkdir(mode=0o755, parents=True, exist_ok=True)
            path.parent.chmod(0o755)  # whatever the umask is
        if path.is_socket():
            path.unlink()
        previous = os.umask(0o177)  # nobody else can connect before the group is set
        try:
            sock.bind(str(path))
        finally:
            os.umask(previous)
        if os.geteuid() == 0:
            with contextlib.suppress(KeyError):  # without this group, the daemon is root, too
                os.chown(path, 0, grp.getgrnam(DAEMON).gr_gid)
                path.chmod(0o660)
        sock.listen()
        sock.setblocking(False)
    except OSError as error:
        if sock is not None:
            sock.close()
        raise LocalError(f"worker.socket {path}: {error.strerror or error}") from error
    return sock
