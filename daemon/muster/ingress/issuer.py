"""The process that orders the certificates for all fronts. No visitor reaches it.

Its Caddy ends TLS only for the probes, on a private socket. The fronts answer the CA's challenges.
"""

from __future__ import annotations

import signal
import socket
from functools import partial
from typing import Final

import trio
from msgspec.structs import replace

from muster.ingress import accounts, caddy, storage
from muster.ingress.children import Children, caddy_modules
from muster.ingress.instance import Instance
from muster.ingress.probes import Probes
from muster.ingress.published import POLL_INTERVAL_S, Publisher
from muster_protocol.errors import LocalError
from muster_protocol.programs.ingress import IngressReport
from muster_protocol.programs.listings import Receipt

FRONTS_DELAY_S: Final = 3.0
"""So long after the first front, the others have the thumbprint, and one has the address."""

CHECK_INTERVAL_S: Final = 10.0
CHECK_TIMEOUT_S: Final = 60.0


class Issuer:
    def __init__(self, instance: Instance) -> None:
        self._instance = instance
        self._clock = instance.clock
        self._dial = partial(trio.open_unix_socket, caddy.ISSUER_SOCKET)
        self._probes = Probes(
            instance.settings, instance.storage, self._clock, instance.given, dial=self._dial
        )
        self._publisher = Publisher(instance)
        self._may_order = trio.Event()

    async def run(self) -> None:
        """Run until SIGTERM. Errors, in groups: LocalError, OSError."""
        instance = self._instance
        await trio.to_thread.run_sync(storage.repair_all, instance.storage)
        await trio.to_thread.run_sync(
            accounts.prepare_accounts, instance.storage, instance.settings
        )
        await self._take_back()
        with socket.socket() as reserved, trio.open_signal_receiver(signal.SIGTERM) as signals:
            reserved.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)  # as Caddy does
            reserved.bind(("127.0.0.1", 0))
            port = reserved.getsockname()[1]
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._publish)
                children = Children(nursery, self._clock)
                files = caddy.Files(instance.storage, instance.given, instance.acme_root)
                config = caddy.of_issuer(instance.settings, files, port, await caddy_modules())
                process = await children.start_caddy(config, self._probes.read_log)
                await children.until_listening(self._dial)
                async with trio.open_nursery() as users:
                    users.start_soon(self._order, users)
                    users.start_soon(self._check_caddy, port)
                    await anext(signals)
                    users.cancel_scope.cancel()
                await children.stop(process)
                nursery.cancel_scope.cancel()

    async def _take_back(self) -> None:
        is_done = False
        while not is_done:
            with self._instance.trying("read the published certificates"):
                await self._publisher.take_back()
                is_done = True
            if not is_done:
                await self._clock.sleep(POLL_INTERVAL_S)

    async def _publish(self) -> None:
        instance = self._instance
        receipt = Receipt(instance.epoch)
        while True:
            with instance.trying("publish the certificates"):
                table = await instance.client.call("ingress.backends", list_receipt=receipt)
                names = list(dict.fromkeys(row.name for row in table.all_routes))
                self._probes.follow(names)
                await self._publisher.publish(names)
                if table.are_fronts_up:
                    self._may_order.set()
            await self._clock.sleep(POLL_INTERVAL_S)

    async def _order(self, nursery: trio.Nursery) -> None:
        """An earlier order would fail, and count against the CA's limits."""
        await self._may_order.wait()
        await self._clock.sleep(FRONTS_DELAY_S)
        nursery.start_soon(self._probes.run)
        await self._instance.keep_reporting(self._report)

    def _report(self) -> IngressReport | None:
        if (report := self._probes.report()) is None:
            return None
        names = dict(report.names)
        for name, (issued, expires) in self._publisher.inherited.items():
            if name in names and not names[name].expires:
                names[name] = replace(names[name], issued=issued, expires=expires)
        return replace(report, names=names)

    async def _check_caddy(self, port: int) -> None:
        """The worker has no port to check. Errors: LocalError if Caddy hangs; OSError."""
        while True:
            await self._clock.sleep(CHECK_INTERVAL_S)
            with self._clock.move_on_after(CHECK_TIMEOUT_S) as scope:
                async with await trio.open_tcp_stream("127.0.0.1", port) as stream:
                    await stream.send_all(b"GET / HTTP/1.0\r\n\r\n")
                    await stream.receive_some()
            if scope.cancelled_caught:
                raise LocalError(f"caddy has not answered for {CHECK_TIMEOUT_S:g} s")
