"""A client's transient blobs: it puts them on the host of its daemon, and reads those of any host.

A hold belongs to one connection, so the server drops the blobs of a killed client by itself.
"""

from __future__ import annotations

import collections
import contextlib
import mmap
import os
import socket
import threading
import time
import weakref
from collections.abc import Iterator, Sequence
from typing import Final

from muster.client import calls
from muster.client._blob_channel import (
    SILENCE_TIMEOUT_S,
    BlobMissing,
    BlobsUnavailable,
    Channel,
    ChannelBroken,
)
from muster.client.errors import BadRequest, RequestError, error_of
from muster.client.target import Target
from muster_protocol.blobs.layout import Buffer
from muster_protocol.blobs.messages import BlobRef, Get, Held, Keep, Put, Ready, Release
from muster_protocol.control.blobs import OPEN
from muster_protocol.control.connection import Code, Failure, FromServer, Item, Request
from muster_protocol.limits import BLOB_BYTES_MAX

CONNECTIONS_MAX: Final = 8
"""Transfers of one client at a time. More would only share the same disk and network."""

MAPPED_BYTES_MIN: Final = 16 * 1024 * 1024
"""A smaller blob is copied. Python keeps a descriptor open for each mapping, and a program that
collects a thousand results would run out of them."""

SEND_BUFFER_BYTES: Final = 1024 * 1024


def open_channel(target: Target) -> Channel:
    """A new connection to the blob server. Errors: BlobsUnavailable, Unreachable, Forbidden,
    NotQuorate."""
    deadline = time.monotonic() + SILENCE_TIMEOUT_S
    while (sock := target.dial("muster")) is None:
        if time.monotonic() > deadline:
            raise target.turned_away()
        time.sleep(calls.CROWDED_S)
    channel = Channel(sock)
    with contextlib.ExitStack() as on_error:
        on_error.callback(channel.close)
        try:
            channel.send_bytes(target.hello("muster"))
            target.greeted(channel.receive(FromServer))
            channel.send(Request(1, OPEN, {}))
            reply = channel.receive(FromServer)
        except ChannelBroken:
            raise target.turned_away() from None
        if isinstance(reply, Failure):
            is_older = reply.code is Code.UNSUPPORTED
            raise BlobsUnavailable(reply.message) if is_older else error_of(reply)
        if not isinstance(reply, Item):
            raise target.turned_away()
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, SEND_BUFFER_BYTES)
        on_error.pop_all()
    return channel


class _Connection:
    """Only the thread that has `in_use` may use the channel."""

    def __init__(self, channel: Channel) -> None:
        self.channel = channel
        self.in_use = threading.Lock()
        self.holds: set[int] = set()
        self.released = collections.deque[int]()
        """Holds whose end the server does not know yet."""
        weakref.finalize(self, channel.socket.close).atexit = False

    def send_releases(self) -> None:
        """This waits for no lock, so a finalizer may call it. The lock's holder calls it next."""
        while self.released and self.in_use.acquire(blocking=False):
            try:
                while self.released:
                    if (number := self.released.popleft()) in self.holds:
                        self.holds.remove(number)
                        self.channel.send(Release(number))
            except ChannelBroken:
                self.channel.close()  # which ends all of its holds
            finally:
                self.in_use.release()


class Hold:
    """Keeps a blob on a host until `release`, or until nothing refers to this object."""

    def __init__(self, connection: _Connection, held: Held) -> None:
        self.ref = held.ref
        connection.holds.add(held.hold)
        self._release = weakref.finalize(self, self._end, connection, held.hold)
        self._release.atexit = False

    def release(self) -> None:
        """This neither waits nor fails, and may be repeated."""
        self._release()

    @staticmethod
    def _end(connection: _Connection, number: int) -> None:
        connection.released.append(number)
        connection.send_releases()


class Blobs:
    """All methods block, and threads may share it. Errors of each request: BlobMissing, also if a
    connection breaks; NoSpace; those of `open_channel`."""

    def __init__(self, target: Target | None = None) -> None:
        self.target = target
        """None while a process of agents has no daemon with blobs."""
        self._begin()

    def _begin(self) -> None:
        self._pid = os.getpid()
        self._connections: list[_Connection] = []
        self._slots = threading.Semaphore(CONNECTIONS_MAX)

    def put(self, owner: str, parts: Sequence[Buffer]) -> Hold:
        """Make a blob of these parts. `owner`: as in `BlobRef`. Errors: also BadRequest."""
        if (size := sum(map(len, parts))) > BLOB_BYTES_MAX:
            raise BadRequest(f"the value has {size} bytes, and {BLOB_BYTES_MAX} fit (2 GiB)")
        with self._connection() as connection:
            channel = connection.channel
            channel.send(Put(owner, size))
            channel.expect(Ready)
            for part in parts:
                channel.send_bytes(part)
            return Hold(connection, channel.expect(Held))

    def hold(self, ref: BlobRef) -> Hold:
        """Fetch a blob to this host, and keep it there."""
        with self._connection() as connection:
            connection.channel.send(Keep(ref))
            return Hold(connection, connection.channel.expect(Held))

    def get(self, ref: BlobRef, *, map_small: bool = False) -> memoryview:
        """The content. The caller may change it, which nobody else sees. A mapped blob stays on
        this host for as long as any view of it does."""
        with self._connection() as connection:
            assert self.target is not None
            channel = connection.channel
            as_file = (map_small or ref.size >= MAPPED_BYTES_MIN) and not self.target.is_remote
            channel.send(Get(ref, as_file))
            if not as_file:
                channel.expect(Ready)
                content = memoryview(bytearray(ref.size))
                channel.read_into(content)
                return content
            hold = Hold(connection, channel.expect(Held))
            descriptor = channel.receive_descriptor()
        try:
            if _are_descriptors_short(descriptor):
                return _copy_of(descriptor, ref.size)
            mapping = mmap.mmap(descriptor, ref.size, access=mmap.ACCESS_COPY)
        except OSError as error:
            raise BlobMissing(f"the value cannot be mapped: {error}") from error
        finally:
            os.close(descriptor)
        weakref.finalize(mapping, hold.release).atexit = False
        return memoryview(mapping)

    def close(self) -> None:
        """Close the connections that have neither a transfer nor a hold. It stays usable."""
        for connection in self._unused():
            if not connection.holds:
                self._drop(connection)
            connection.in_use.release()
            connection.send_releases()

    def _unused(self) -> Iterator[_Connection]:
        """Each comes with its lock taken."""
        if self._pid != os.getpid():
            self._begin()  # the connections are those of the parent
        return (each for each in self._connections[:] if each.in_use.acquire(blocking=False))

    def _drop(self, connection: _Connection) -> None:
        connection.channel.close()
        if connection in self._connections:
            self._connections.remove(connection)

    def _take(self) -> _Connection:
        for connection in self._unused():
            if not connection.channel.has_ended:
                return connection
            self._drop(connection)
        if self.target is None:
            raise BlobsUnavailable("the daemon of this host has an earlier release")
        connection = _Connection(open_channel(self.target))
        connection.in_use.acquire()
        self._connections.append(connection)
        return connection

    @contextlib.contextmanager
    def _connection(self) -> Iterator[_Connection]:
        if self._pid != os.getpid():
            self._begin()
        with self._slots:
            connection = self._take()
            try:
                yield connection
            except BaseException as error:
                if isinstance(error, ChannelBroken) or not isinstance(error, RequestError):
                    self._drop(connection)  # it is in the middle of a request
                raise
            finally:
                connection.in_use.release()
                connection.send_releases()


def _are_descriptors_short(descriptor: int) -> bool:
    """Whether half of them are in use. A new one gets the lowest free number."""
    os.close(lowest_free := os.dup(descriptor))
    return lowest_free > os.sysconf("SC_OPEN_MAX") // 2


def _copy_of(descriptor: int, size: int) -> memoryview:
    with mmap.mmap(descriptor, size, access=mmap.ACCESS_READ) as mapping:
        return memoryview(bytearray(mapping))
