"""The settings and the connection that each process of the ingress gets from its worker."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final

import msgspec
from msgspec.structs import replace

from muster.base.world import Clock
from muster.client.aio import AsyncClient
from muster.ingress.children import note
from muster.ingress.probes import latest_first
from muster_protocol.errors import MusterError
from muster_protocol.programs import fronts, ingress

REPORT_INTERVAL_S: Final = 1.0


class Instance:
    """`given`: the files with the user's own certificates. `storage`: Caddy's, which is in the
    volume, or for a front in the working directory."""

    def __init__(self, client: AsyncClient, clock: Clock) -> None:
        """Errors: OSError, LocalError."""
        self.client = client
        self.clock = clock
        self.node = os.environ["MUSTER_NODE"]
        self.epoch = int(os.environ["MUSTER_EPOCH"])
        self.is_front = os.environ["MUSTER_PROGRAM"] == ingress.FRONT
        self.storage = Path(Path.cwd() if self.is_front else os.environ["MUSTER_DATA"], "caddy")
        files = Path(os.environ["MUSTER_FILES"])
        content = (files / ingress.SETTINGS_FILE).read_bytes()
        settings = msgspec.json.decode(content, type=ingress.Settings)
        listen = os.environ.get(ingress.LISTEN_VARIABLE, settings.listen)
        self.settings = replace(settings, listen=listen)
        self.second_listen = os.environ.get(ingress.SECOND_LISTEN_VARIABLE, "")
        acme_root = files / ingress.ACME_ROOT_FILE
        self.acme_root = acme_root if acme_root.exists() else None
        secrets = os.environ.get("MUSTER_SECRETS")
        self.given = latest_first(Path(secrets).iterdir()) if secrets else []
        self._handover_flag = os.environ.get(fronts.HANDOVER_VARIABLE, "")
        self.is_stopping = False
        self._failing: set[str] = set()

    @property
    def is_handing_over(self) -> bool:
        """Whether the worker waits for the end of the connections, to move the floating address."""
        return bool(self._handover_flag) and Path(self._handover_flag).exists()

    @contextlib.contextmanager
    def trying(self, action: str) -> Iterator[None]:
        """For requests that the caller repeats. A lasting failure is logged only once."""
        try:
            yield
        except MusterError as error:
            if action not in self._failing:
                note(f"cannot {action}: {error}")
            self._failing.add(action)
        else:
            self._failing.discard(action)

    async def keep_reporting(self, make: Callable[[], ingress.IngressReport | None]) -> None:
        """Store each new report. `make` returns None while it has no complete one."""
        stored = None
        while True:
            await self.clock.sleep(REPORT_INTERVAL_S)
            if (report := make()) is not None and report != stored:
                with self.trying("store its report"):
                    await self.client.call("ingress.report", report=report)
                    stored = report
