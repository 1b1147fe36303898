"""What the typed methods need from their client."""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import Any, Protocol

from muster.client.calls import Seen


class AsyncTransport(Protocol):
    """Sends raw requests. `fields` are the parameters of the `method`, and `timeout_s`."""

    _seen: Seen

    async def call(self, method: str, /, **fields: Any) -> Any:
        """Send a request, and return its result."""

    async def _change(self, method: str, /, **fields: Any) -> Any:
        """Send a write that need not wait for the client's other writes."""

    def _items(self, method: str, /, **fields: Any) -> AsyncIterator[Any]:
        """Iterate over the items of a streaming request."""

    async def _tidy(self, method: str, /, **fields: Any) -> None:
        """Release a lock or a lease, and ignore errors."""

    async def _pause(self, seconds: float) -> None:
        """Sleep, by the client's clock."""
