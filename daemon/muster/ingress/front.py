"""The ingress on one of several hosts. It orders nothing, and serves the published certificates."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import psutil
import trio

from muster.ingress import caddy
from muster.ingress.backend_list import BackendList
from muster.ingress.children import START_POLL_INTERVAL_S, caddy_modules, note
from muster.ingress.controller import Controller
from muster.ingress.instance import Instance
from muster.ingress.published import Subscriber
from muster_protocol.programs.ingress import IngressReport, NameReport

REPLACE_INTERVAL_S: Final = 3.0
"""Certificates that come within this time share one new Caddy."""

HANDOVER_POLL_INTERVAL_S: Final = 0.1
IDLE_AFTER_S: Final = 2.0
"""A busy client learns from a response that its connection ends. Closing that connection earlier
could coincide with its next request."""


class Front(Controller):
    def __init__(
        self, instance: Instance, backends: BackendList, published: Subscriber, *, closed_port: int
    ) -> None:
        super().__init__(instance, backends)
        self._published = published
        self._closed_port = closed_port
        self._replacing = trio.Lock()
        self._former: list[trio.Process] = []
        """The Caddy processes that finish their requests."""

    async def _until_ready(self) -> None:
        """Clients turn from a closed port to another host, but not from a failed handshake."""
        await super()._until_ready()
        if not self._published.is_ready.is_set():
            note("it listens once the program ingress has published its certificates")
        await self._published.is_ready.wait()
        await self._apply()

    async def _start_caddy(self, ask_port: int) -> None:
        files = caddy.Files(self._instance.storage, self._instance.given)
        config = caddy.of_front(
            self._settings, files, ask_port, await caddy_modules(), closed_port=self._closed_port
        )
        self._published.needs_new_caddy = False
        self._caddy = await self._children.start_caddy(config)
        self._nursery.start_soon(self._follow_certificates, config)
        self._nursery.start_soon(self._follow_handovers, config)
        self._nursery.start_soon(self._instance.keep_reporting, self._report)

    async def _follow_certificates(self, config: caddy.Json) -> None:
        """Caddy forgets no certificate on request."""
        while True:
            await self._clock.sleep(REPLACE_INTERVAL_S)
            if self._published.needs_new_caddy:
                await self._replace_caddy(config, "a certificate was replaced early or late")

    async def _follow_handovers(self, config: caddy.Json) -> None:
        """Caddy closes idle connections only when it stops. See `worker.host.handover`."""
        while True:
            await self._until_handing_over(is_wanted=True)
            await self._apply()
            with self._clock.move_on_after(IDLE_AFTER_S):
                await self._until_handing_over(is_wanted=False)
            if self._instance.is_handing_over:
                await self._replace_caddy(config, "the floating address moves")
                await self._until_handing_over(is_wanted=False)
            await self._apply()

    async def _until_handing_over(self, *, is_wanted: bool) -> None:
        while self._instance.is_handing_over != is_wanted:
            await self._clock.sleep(HANDOVER_POLL_INTERVAL_S)

    async def _replace_caddy(self, config: caddy.Json, reason: str) -> None:
        """A new one joins it on the same ports, and the old one finishes its requests."""
        async with self._replacing:
            note(f"{reason}, so a new Caddy takes over")
            self._published.needs_new_caddy = False
            old = self._caddy
            self._caddy = await self._children.start_caddy(config)
            while not _listens(self._caddy):
                await self._clock.sleep(START_POLL_INTERVAL_S)
            self._former = [old, *(each for each in self._former if each.returncode is None)]
            self._nursery.start_soon(self._children.stop, old)

    async def _stop_caddy(self) -> None:
        note(f"its health path fails now, and it closes its ports in {self._settings.drain_s:g} s")
        await self._apply()
        await self._clock.sleep(self._settings.drain_s)
        await self._until_handing_over(is_wanted=False)  # a closed port would refuse visitors
        await self._replacing.acquire()  # for good
        await self._children.stop(self._caddy)
        for each in self._former:
            await each.wait()

    def _entries_for(self, names: Sequence[str]) -> dict[str, str]:
        entries = {f"name:{name}/": "yes" for name in names if name in self._published.certificates}
        if self._published.thumbprint:
            entries["thumbprint"] = self._published.thumbprint
        if self._instance.is_stopping:
            entries["drains"] = "yes"
        if self._instance.is_handing_over:
            entries["closes"] = "yes"
        return entries

    def _report(self) -> IngressReport:
        found = self._backend_probes.unreachable().items()
        node = self._instance.node
        return IngressReport(
            names={n: NameReport(unreachable=f"{x} (from {node})") for n, x in found}
        )


def _listens(process: trio.Process) -> bool:
    """Whether this Caddy has both of its ports. A connection might reach the other one."""
    try:
        sockets = psutil.Process(process.pid).net_connections("tcp")
    except psutil.Error:  # it has ended, which `Children` reports
        return False
    return sum(each.status == psutil.CONN_LISTEN for each in sockets) >= 2
