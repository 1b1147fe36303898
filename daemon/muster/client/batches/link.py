"""How an executor reaches its pool."""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Iterator
from typing import Any, Final, Protocol

from muster.client._blobs import Blobs
from muster.client._spans import calls_without_spans
from muster.client.blocking_base import BaseClient
from muster.client.errors import Conflict, NotQuorate, TimedOut, Unreachable
from muster.client.target import Target
from muster_protocol.errors import MusterError, OutcomeUnknown, Refused

PASSING: Final = ("overload", "full", "not-saved", "not-quorate", "timed-out")
"""Refusals that end by themselves."""


class Link(Protocol):
    """Its methods block, and threads may share it."""

    blobs: Blobs

    def call(self, agent: str, action: str, timeout_s: float, **params: Any) -> Any:
        """Call an agent. Errors: NotFound, and the others of a call."""

    def check_runs(self, name: str) -> None:
        """Errors: Conflict if a call to this agent would wait in vain."""

    def close(self) -> None:
        """Close idle connections. The link stays usable."""


class ClientLink:
    """The `Link` of a client."""

    def __init__(self, target: Target) -> None:
        self._client = BaseClient(target)
        self._lock = threading.Lock()
        self._requests = 0
        """In flight. A client must not be closed while another thread takes a connection."""
        self.blobs = Blobs(target)

    def call(self, agent: str, action: str, timeout_s: float, **params: Any) -> Any:
        with self._in_use(), calls_without_spans():
            return self._client.agent(agent).call(action, timeout_s=timeout_s, **params)

    def check_runs(self, name: str) -> None:
        with self._in_use():
            rows = self._client.call("programs.list", name=name).programs
        for row in rows:
            if row.program is not None and not row.program.is_wanted:
                raise Conflict(f"{name} is stopped: muster start {name}")

    def close(self) -> None:
        with self._lock:
            if not self._requests:
                self._client.close()
        self.blobs.close()

    @contextlib.contextmanager
    def _in_use(self) -> Iterator[None]:
        with self._lock:
            self._requests += 1
        try:
            yield
        finally:
            with self._lock:
                self._requests -= 1


def is_passing(error: MusterError) -> bool:
    """Whether a retry may succeed."""
    if isinstance(error, Refused):
        return error.reason in PASSING
    return isinstance(error, Unreachable | NotQuorate | TimedOut | OutcomeUnknown)
