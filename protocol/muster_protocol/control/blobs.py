"""The control method that connects a client with the blob server."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from muster_protocol.control.bases import USE, DoneResult, Method, NoParams

OPEN: Final = "blobs.open"
"""It must be the first request of its connection. After its only item, the connection carries the
messages of `blobs.messages`. The daemon closes it if the client's rights change."""

BLOB_METHODS: Final[Mapping[str, Method]] = {OPEN: Method("items", USE, NoParams, DoneResult)}
