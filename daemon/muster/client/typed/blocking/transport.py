# Generated from transport.py: edit that, and run `make update-client`.
"""What the typed methods need from their client."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Protocol

from muster.client.calls import Seen


class Transport(Protocol):
    """Sends raw requests. `fields` are the parameters of the `method`, and `timeout_s`."""

    _seen: Seen

    def call(self, method: str, /, **fields: Any) -> Any:
        """Send a request, and return its result."""

    def _change(self, method: str, /, **fields: Any) -> Any:
        """Send a write that need not wait for the client's other writes."""

    def _items(self, method: str, /, **fields: Any) -> Iterator[Any]:
        """Iterate over the items of a streaming request."""

    def _tidy(self, method: str, /, **fields: Any) -> None:
        """Release a lock or a lease, and ignore errors."""

    def _pause(self, seconds: float) -> None:
        """Sleep, by the client's clock."""
