"""Asks this host's daemon for locks and code from the store (`scheduler.code_link`)."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

import trio

from muster.base.logs import Logger
from muster.base.world import Clock
from muster.runtime.lines import Frames
from muster_protocol.programs.exchange import CodeWanted
from muster_protocol.worker.messages import STORED_CODE, StoredCode

RETRY_INTERVAL_S: Final = 3.0


class CodeRequests:
    """The requests that wait for the daemon's reply."""

    def __init__(self, clock: Clock, logger: Logger, send: Callable[[CodeWanted], object]) -> None:
        """`send` may lose a request."""
        self._clock = clock
        self._send = send
        self._logger = logger
        self._waiting: dict[trio.MemorySendChannel[StoredCode], CodeWanted] = {}

    async def fetch(self, digest: str) -> bytes | None:
        """The file with this digest; None if the store has none. Waits for a leader."""
        return await self._ask(CodeWanted(digest))

    async def has_blob(self, owner: str, digest: str) -> bool:
        """Whether a version of this program names such a blob. Waits for a leader."""
        return await self._ask(CodeWanted(digest, owner)) is not None

    async def _ask(self, wanted: CodeWanted) -> bytes | None:
        sender, replies = trio.open_memory_channel[StoredCode](1)
        self._waiting[sender] = wanted
        try:
            while True:
                self._send(wanted)
                with self._clock.move_on_after(RETRY_INTERVAL_S):
                    return (await replies.receive()).content
        finally:
            self._waiting.pop(sender, None)

    async def serve(self, frames: Frames) -> None:
        """Take a connection with the purpose "code". Errors: RemoteError."""
        payload = await frames.receive()
        if payload is None:
            return
        reply = STORED_CODE.decode(payload)
        if reply.error:
            self._logger.warning("code.unread", why=reply.error)
            return
        for sender, wanted in list(self._waiting.items()):
            if wanted == CodeWanted(reply.digest, reply.owner):
                del self._waiting[sender]
                sender.send_nowait(reply)
