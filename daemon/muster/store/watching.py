"""Watches deliver the changes of the store as they are committed, on every node.

A node with a replica of the store reads its own history (`muster_protocol.store.history`), through
its `feed`. Any other node streams the history of a voter. A slow watcher only gets its next page
later.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing
from typing import TYPE_CHECKING, Final

import trio

from muster.base.net.peers import CONNECTION_ERRORS, end_with
from muster_protocol.base.wire.framing import encode
from muster_protocol.base.wire.hello import Purpose
from muster_protocol.errors import Refused
from muster_protocol.store.history import (
    PAGES,
    WATCHES,
    Compacted,
    Forgotten,
    Page,
    WatchKeys,
    is_too_large,
)

if TYPE_CHECKING:
    from muster.base.net.peers import PeerConnection
    from muster.store.ports import Ports
    from muster.store.voter import Voter


DIAL_TIMEOUT_S: Final = 1.0


class Watching:
    """The watches of one node."""

    def __init__(self, ports: Ports, *, voter: Callable[[], Voter | None]) -> None:
        """`voter` returns this node's voter; None unless it runs."""
        self._ports = ports
        self._clock = ports.world.clock
        self._voter = voter

    def follow(self, watch: WatchKeys) -> AsyncGenerator[Page]:
        """All changes from now on. Errors: Compacted; Refused("not-quorate"), after which the
        watcher can resume."""
        voter = self._voter()
        return self._remote_pages(watch) if voter is None else self._local_pages(voter, watch)

    async def _local_pages(self, voter: Voter, watch: WatchKeys) -> AsyncGenerator[Page]:
        after = watch.after
        while True:
            page = await voter.feed.next_page(after, watch.prefix)
            if not page.changes and not self._ports.verdict().may_act:
                raise Refused("not-quorate", f"not quorate: {self._ports.verdict().reason}")
            if is_too_large(page):
                raise Compacted(page.revision)
            if page.revision > after:
                yield page
                after = page.revision

    async def _remote_pages(self, watch: WatchKeys) -> AsyncGenerator[Page]:
        connection = await self._dial()
        try:
            await connection.send(encode(watch))
            while data := await connection.receive():
                page = PAGES.decode(data)
                if isinstance(page, Forgotten):
                    raise Compacted(page.revision)
                yield page
        except CONNECTION_ERRORS:
            pass
        finally:
            with trio.CancelScope(shield=True):
                await connection.aclose()
        raise Refused("not-quorate", "the connection to the voter was lost")

    async def _dial(self) -> PeerConnection:
        """A stream to any voter. Errors: Refused."""
        for voter in self._ports.live_replicas():
            address = self._ports.address_of(voter)
            if address is None:
                continue
            try:
                with self._clock.move_on_after(DIAL_TIMEOUT_S):
                    return await self._ports.streams.dial(voter, address, Purpose.WATCH)
            except CONNECTION_ERRORS:
                pass  # the streams count refusals
        raise Refused("not-quorate", "no voter can be reached")

    async def serve(self, voter: Voter, connection: PeerConnection) -> None:
        """Send the changes of this node's history to another node. Errors: `CONNECTION_ERRORS`."""
        watch = WATCHES.decode(await connection.receive())
        async with trio.open_nursery() as nursery:
            nursery.start_soon(end_with, connection, nursery.cancel_scope)
            async with aclosing(self._local_pages(voter, watch)) as pages:
                try:
                    async for page in pages:
                        await connection.send(encode(page))
                except Compacted as compacted:
                    await connection.send(encode(Forgotten(compacted.revision)))
                except Refused:
                    pass  # the watcher sees the closed stream, and starts again
            nursery.cancel_scope.cancel()
