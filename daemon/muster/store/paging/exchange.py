"""Moves pages between voters.

A follower that has fetched a Raft snapshot asks for the pages of it that it lacks. By the time it
has them, the leader's log may have moved on. It then fetches the next snapshot, and now lacks only
the pages that have changed meanwhile. So each round is shorter, until the log reaches back far
enough. If two rounds were not enough, the leader slows its writes during the next ones.
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Sequence
from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec
import trio

from muster.base.net.peers import CONNECTION_ERRORS
from muster.store.disk.page_files import batches
from muster_protocol.base.wire.framing import encode
from muster_protocol.base.wire.hello import Purpose
from muster_protocol.errors import RemoteError, StorageError
from muster_protocol.store import page_messages as m
from muster_protocol.store.pages import PageName, intact

if TYPE_CHECKING:
    from muster.store.disk.journal import Journal
    from muster.store.paging.stored_pages import StoredPages
    from muster.store.paging.writer import PageWriter
    from muster.store.ports import Ports
    from muster_protocol.types import NodeId

REPLY_TIMEOUT_S: Final = 30.0
"""For two megabytes of pages on a bad link, or for a new snapshot."""

DISK_STATE_TIMEOUT_S: Final = 2.0

PIN_S: Final = 120.0
"""The pages of a snapshot stay for so long after a follower's last request."""

FETCHING_S: Final = 5.0
"""A follower counts as fetching for so long after its last request."""

ROUNDS_MAX: Final = 2

REQUESTS_IN_FLIGHT: Final = 2
"""The peer reads the next pages while this voter receives and verifies the previous ones."""

FETCHED_BATCHES_MAX: Final = 2
"""So many replies may wait while the disk writes an earlier one. They share the next write."""


class _Transfer(msgspec.Struct):
    index: int
    """The snapshot covers the log up to this index."""
    lost_rounds: int
    """How many snapshots before this one were overtaken by the log."""
    active_at: float


class PageServer:
    """The sending side."""

    def __init__(self, stored: StoredPages, journal: Journal) -> None:
        self._stored = stored
        self._journal = journal
        self._clock = stored.world.clock
        self._transfers: dict[NodeId, _Transfer] = {}
        self.throttle_until = -math.inf

    def pin_snapshot(self, peer: NodeId) -> None:
        """Keep the pages of the newest snapshot, which this peer is about to fetch."""
        self.drop_idle_pins()
        if (manifest := self._journal.manifest) is None:
            return
        lost_rounds = 0
        if (former := self._transfers.get(peer)) is not None:
            lost_rounds = former.lost_rounds + (former.index < self._journal.first_index)
        self._transfers[peer] = _Transfer(manifest.last.index, lost_rounds, self._clock.now())
        self._stored.pins[peer] = self._stored.of_snapshot

    def drop_idle_pins(self) -> None:
        """Forget the transfers that have ended."""
        for peer, transfer in list(self._transfers.items()):
            if self._clock.now() >= transfer.active_at + PIN_S:
                del self._transfers[peer], self._stored.pins[peer]

    async def pages(self, peer: NodeId, names: Sequence[PageName]) -> dict[PageName, bytes]:
        """Those of these pages that this voter has. Errors: StorageError."""
        if (transfer := self._transfers.get(peer)) is not None:
            transfer.active_at = self._clock.now()
            if transfer.lost_rounds >= ROUNDS_MAX:
                self.throttle_until = transfer.active_at + FETCHING_S
        names = next(batches(names), [])  # more would not fit a frame
        unwritten = self._stored.table.cache.unwritten
        pages = {name: unwritten[name] for name in names if name in unwritten}
        stored = [name for name in names if name not in pages]
        pages |= await self._stored.read(stored, is_bulk=True)
        if damaged := self._stored.damaged.intersection(names).difference(pages):
            pages |= {name: b"" for name in self._stored.table.names if name in damaged}
        return pages


class Fetched(NamedTuple):
    """`lacking`: how many pages the peer has not sent. `shares_damage`: its state has such a page,
    so no snapshot of it can help."""

    lacking: int
    shares_damage: bool


async def fetch_pages(
    ports: Ports, writer: PageWriter, peer: NodeId, names: Sequence[PageName]
) -> Fetched:
    """Copy pages from a peer to this disk.

    Errors: `CONNECTION_ERRORS`, StorageError.
    """
    lacking = len(names)
    sender, receiver = trio.open_memory_channel[dict[PageName, bytes]](FETCHED_BATCHES_MAX)
    failures: list[Exception] = []
    shares_damage = False

    wanted = batches(names)

    async def fetch(sender: trio.MemorySendChannel[dict[PageName, bytes]]) -> None:
        nonlocal shares_damage
        with sender:
            try:
                while not failures and (batch := next(wanted, None)):
                    sent = m.SENT_PAGES.decode(await ask(ports, peer, m.PagesWanted(batch)))
                    shares_damage |= b"" in sent.values()
                    await sender.send(intact({name: sent[name] for name in batch if name in sent}))
            except CONNECTION_ERRORS as error:  # the next attempt keeps what has come so far
                failures.append(error)

    async with trio.open_nursery() as nursery:
        with sender:
            for _ in range(REQUESTS_IN_FLIGHT):
                nursery.start_soon(fetch, sender.clone())
        try:
            async for pages in receiver:
                for _ in range(receiver.statistics().current_buffer_used):
                    pages.update(receiver.receive_nowait())
                if pages:
                    await writer.add(pages)
                lacking -= len(pages)
        except StorageError as error:  # the nursery would wrap it in a group
            failures.insert(0, error)
            nursery.cancel_scope.cancel()
    if failures:
        raise failures[0]
    return Fetched(lacking, shares_damage)


async def ask(ports: Ports, peer: NodeId, request: m.PageRequest) -> bytes:
    """The reply of a peer. Errors: `CONNECTION_ERRORS`."""
    with ports.world.clock.move_on_after(REPLY_TIMEOUT_S):
        return await ports.streams.ask(peer, ports.address_of(peer), Purpose.PAGES, encode(request))
    raise RemoteError("pages", "the other voter did not answer in time")


async def disk_state_of(ports: Ports, peer: NodeId) -> m.DiskState | None:
    """The state of a member's disk; None if it does not answer."""
    with (
        ports.world.clock.move_on_after(DISK_STATE_TIMEOUT_S),
        contextlib.suppress(*CONNECTION_ERRORS),
    ):
        return m.DISK_STATES.decode(await ask(ports, peer, m.DiskStateWanted()))
    return None
