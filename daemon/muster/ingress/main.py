"""The process of the single ingress, of the issuer, or of a front.

If Caddy or HAProxy ends, it fails, and the cluster starts it again. Without a leader nobody would,
so it then starts both again by itself, with its last list of backends.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import socket
import sys
import tempfile
import zlib
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Final

import trio

from muster.base.world import BootClock
from muster.client.aio import connect
from muster.ingress import caddy, storage
from muster.ingress.backend_list import BackendList
from muster.ingress.children import ProxyEnded, note
from muster.ingress.controller import Controller
from muster.ingress.front import Front
from muster.ingress.haproxy_config import LOG_SOCKET
from muster.ingress.instance import Instance
from muster.ingress.issuer import Issuer
from muster.ingress.published import Subscriber
from muster.ingress.single import Single
from muster_protocol.errors import MusterError, first_of
from muster_protocol.programs.access_log import SOCKET_VARIABLE
from muster_protocol.programs.ingress import ISSUER_ARGUMENT

RESTART_INTERVAL_S: Final = 5.0
"""Proxies that keep failing start no more often than this."""

IN_MEMORY: Final = "/dev/shm"  # noqa: S108 (for `tempfile`)
"""In /tmp, a periodic clean-up could delete its sockets."""


async def _run() -> None:
    async with connect(name="ingress") as client:
        instance = Instance(client, BootClock())
        if log_socket := os.environ.get(SOCKET_VARIABLE):
            await trio.Path(LOG_SOCKET).symlink_to(log_socket)
        if ISSUER_ARGUMENT in sys.argv:
            await Issuer(instance).run()
        elif instance.is_front:
            await _serve_as_front(instance)
        else:
            await _serve(instance, Single)


async def _serve_as_front(instance: Instance) -> None:
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        port = closed.getsockname()[1]
        folder = instance.storage / storage.CERTIFICATES / caddy.closed_authority(port)
        published = Subscriber(instance, folder)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(published.run)
            await _serve(instance, partial(Front, published=published, closed_port=port))
            nursery.cancel_scope.cancel()


async def _serve(instance: Instance, make: Callable[[Instance, BackendList], Controller]) -> None:
    clock = instance.clock
    backends = BackendList(instance.epoch)
    while True:
        began = clock.now()
        try:
            return await make(instance, backends).run()
        except* (ProxyEnded, ConnectionError, trio.BrokenResourceError) as errors:
            if instance.is_stopping or not backends.is_alone(clock.now()):
                raise
            note(f"{first_of(errors)}; no leader answers, so the proxies restart here")
        await clock.sleep_until(began + RESTART_INTERVAL_S)


@contextlib.contextmanager
def _working_directory() -> Iterator[None]:
    """A killed front leaves private keys there, so its successor removes that directory. The
    daemon's socket tells apart the nodes that share a machine."""
    node = zlib.crc32(os.environ["MUSTER_SOCKET"].encode())
    prefix = f"muster-{os.environ['MUSTER_PROGRAM']}.{node:08x}."
    for left in Path(IN_MEMORY).glob(f"{prefix}*"):
        shutil.rmtree(left, ignore_errors=True)  # it may belong to another user
    with tempfile.TemporaryDirectory(prefix=prefix, dir=IN_MEMORY) as directory:
        os.chdir(directory)
        yield


def main() -> int:
    """Returns the exit code."""
    code = 0
    try:
        with _working_directory():
            trio.run(_run)
    except* (MusterError, OSError, trio.BrokenResourceError) as errors:
        note(str(first_of(errors)))
        code = 1
    return code
