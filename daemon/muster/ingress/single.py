"""The ingress that runs once in the cluster. Its Caddy orders the certificates that it serves."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

import trio
from msgspec.structs import replace

from muster.ingress import accounts, caddy, storage
from muster.ingress.backend_list import BackendList
from muster.ingress.children import caddy_modules
from muster.ingress.controller import Controller
from muster.ingress.instance import Instance
from muster.ingress.probes import Probes
from muster_protocol.programs.ingress import IngressReport, NameReport
from muster_protocol.programs.routes import is_wildcard


class Single(Controller):
    def __init__(self, instance: Instance, backends: BackendList) -> None:
        super().__init__(instance, backends)
        settings = instance.settings
        self._dial = partial(trio.open_tcp_stream, settings.local_address, settings.https_port)
        self._probes = Probes(
            settings, instance.storage, self._clock, instance.given, dial=self._dial
        )

    async def _start_caddy(self, ask_port: int) -> None:
        instance = self._instance
        await trio.to_thread.run_sync(storage.repair_all, instance.storage)
        await trio.to_thread.run_sync(accounts.prepare_accounts, instance.storage, self._settings)
        files = caddy.Files(instance.storage, instance.given, instance.acme_root)
        config = caddy.of_single(
            self._settings, files, ask_port, await caddy_modules(), also_on=instance.second_listen
        )
        self._caddy = await self._children.start_caddy(config, self._probes.read_log)
        self._nursery.start_soon(self._probe)

    async def _stop_caddy(self) -> None:
        await self._children.stop(self._caddy)

    def _entries_for(self, names: Sequence[str]) -> dict[str, str]:
        return {f"name:{name}/": "yes" for name in names if not is_wildcard(name)}

    def _on_applied(self, names: Sequence[str]) -> None:
        self._probes.follow(names)

    async def _probe(self) -> None:
        await self._children.until_listening(self._dial)
        self._nursery.start_soon(self._probes.run)
        await self._instance.keep_reporting(self._report)

    def _report(self) -> IngressReport | None:
        if (report := self._probes.report()) is None:
            return None
        names = dict(report.names)
        for prefix, reason in self._backend_probes.unreachable().items():
            names[prefix] = replace(names.get(prefix, NameReport()), unreachable=reason)
        return replace(report, names=names)
