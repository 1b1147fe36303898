"""A customer outside the hosts, who knows only what the site answers."""

from __future__ import annotations

import contextlib
import ssl
import time
import uuid
from collections.abc import Iterator
from typing import Any, Final

from acceptance.site.clients import ERRORS, ask
from systemd.background import Background
from systemd.journey import expect

REQUEST_INTERVAL_S: Final = 0.25
REQUEST_TIMEOUT_S: Final = 300.0


class Visit(Background):
    """Places orders one after the other, and never repeats one."""

    def __init__(self, tls: ssl.SSLContext) -> None:
        self._tls = tls
        self.answers: dict[str, Any] = {}
        self.failures: list[str] = []
        self.longest_s = 0.0
        super().__init__()

    def _run(self) -> None:
        self._order()
        while not self._is_closed.wait(REQUEST_INTERVAL_S):
            self._order()
        self._order()

    def _order(self) -> None:
        token = uuid.uuid4().hex
        began = time.monotonic()
        try:
            self.answers[token] = ask(self._tls, "orders", token, timeout_s=REQUEST_TIMEOUT_S)
        except ERRORS as error:
            self.failures.append(f"after {time.monotonic() - began:.1f} s: {error!r}")
        self.longest_s = max(self.longest_s, time.monotonic() - began)

    def seen(self, field: str) -> list[Any]:
        return list(dict.fromkeys(answer[field] for answer in self.answers.values()))

    def __str__(self) -> str:
        counts = f"{len(self.answers)} orders, {len(self.failures)} failed"
        return f"{counts}, the longest took {self.longest_s:.1f} s"


class Judge:
    """Remembers each order that the site has confirmed. Errors: Failed."""

    def __init__(self, authority: str) -> None:
        self._tls = ssl.create_default_context(cadata=authority)
        self._confirmed: set[str] = set()

    def is_served(self) -> bool:
        try:
            return bool(ask(self._tls, "orders", timeout_s=10))
        except ERRORS:
            return False

    @contextlib.contextmanager
    def watching(self, *releases: int, may_restart: bool = False) -> Iterator[Visit]:
        """No request fails during the block, exactly these releases answer, and no order is lost.
        `may_restart`: the database may."""
        with contextlib.closing(Visit(self._tls)) as visit:
            yield visit
        self._confirmed.update(visit.answers)
        stored = ask(self._tls, "orders", timeout_s=REQUEST_TIMEOUT_S)["tokens"] or []
        lost = self._confirmed.difference(stored)
        expect(not lost, f"{len(lost)} of {len(self._confirmed)} confirmed orders are lost")
        expect(not visit.failures, f"{visit}: {visit.failures[:3]}")
        expect(visit.seen("release") == list(releases), f"releases: {visit.seen('release')}")
        expect(may_restart or len(visit.seen("started")) == 1, "the database has restarted")
