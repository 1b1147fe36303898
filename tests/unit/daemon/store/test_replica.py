"""When a snapshot is due, and its transfer over a stream."""

from __future__ import annotations

import random
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import pytest
import trio

from muster.base.net.peers import PeerConnection
from muster.base.world import SeededEntropy, TrioClock
from muster.store import replica
from muster.store.disk.superblock import SnapshotStore
from muster.store.replica import SNAPSHOTS, fetch_snapshot, serve_snapshot
from muster_protocol.base.wire.framing import encode
from muster_protocol.base.wire.hello import Purpose
from muster_protocol.base.wire.raft import Configuration, Entry, Manifest, SnapshotWanted, Voter
from muster_protocol.errors import RemoteError
from muster_protocol.limits import LOG_ENTRIES_MAX
from muster_protocol.store.raft.snapshots import Transfer
from muster_simulator.clock import SimClock
from muster_simulator.machines.disk import SimDisk
from muster_simulator.network import SimFabric
from testkit.peer_nodes import PeerNode, make_node

CONFIGURATION = Configuration((Voter("a" * 32, "c" * 16),))


class Inline:
    """Work at once: what is read here takes no time."""

    async def run(self, work: Callable[[], Any], *, kind: str) -> Any:
        del kind
        return work()


class Leader:
    """Serves the newest of its snapshots; the stream breaks behind `pieces` of a transfer."""

    def __init__(self) -> None:
        self.store = SnapshotStore(SimDisk(random.Random(1)).mount())
        self.journal: Any = SimpleNamespace(manifest=None)
        self.pieces: float = float("inf")
        self.sent: list[bytes] = []
        self.on_piece: Callable[[], object] = lambda: None

    def take(self, index: int) -> Manifest:
        previous, last = Entry(b"p", index - 1, 3), Entry(b"l", index, 3)
        slices = [b"%d of %d" % (number, index) * 9 for number in range(20)]
        manifest = self.store.write(
            slices, previous=previous, last=last, configuration=CONFIGURATION
        )
        self.journal.manifest = manifest
        self.store.remove_older(manifest)
        return manifest

    async def serve(self, connection: PeerConnection) -> None:
        async def send(data: bytes) -> None:
            if len(data) > 1:
                if self.pieces <= 0:
                    await connection.aclose()
                    raise trio.BrokenResourceError
                self.pieces -= 1
                self.sent.append(data)
                self.on_piece()
            await connection.send(data)

        through: Any = SimpleNamespace(send=send, receive=connection.receive)
        try:
            await serve_snapshot(through, self.store, self.journal, Inline())
        except trio.BrokenResourceError:
            return  # as the voter does


class Follower(Transfer):
    """A transfer with the disk to which it goes."""

    def __init__(self) -> None:
        super().__init__()
        self.store = SnapshotStore(SimDisk(random.Random(2)).mount())

    async def fetch(self, a: PeerNode, b: PeerNode, manifest: Manifest) -> None:
        async def write(offset: int, piece: bytes) -> None:
            self.store.receive(offset, piece)

        await fetch_snapshot(b.streams, TrioClock(), a.id, a.address, manifest, self, write=write)

    def installed(self, manifest: Manifest) -> list[bytes]:
        self.store.install(manifest, list)
        return list(self.store.slices(manifest))


async def pair(nursery: trio.Nursery, leader: Leader) -> tuple[PeerNode, PeerNode]:
    fabric = SimFabric(SeededEntropy("snapshots").stream("net"))
    networks = [fabric.host(f"10.0.0.{number}", SimClock()) for number in (1, 2)]
    nodes = [
        await make_node(name, network, host=network.ip)
        for name, network in zip("ab", networks, strict=True)
    ]
    nodes[0].streams.handlers[Purpose.SNAPSHOT] = leader.serve
    for node in nodes:
        await nursery.start(node.serve)
    return nodes[0], nodes[1]


@pytest.fixture(autouse=True)
def small_pieces(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(replica, "CHUNK_BYTES", 100)


async def fetch_in_vain(
    leader: Leader, a: PeerNode, b: PeerNode, manifest: Manifest, transfer: Follower
) -> None:
    """The leader's side of the transfer breaks after five pieces."""
    leader.pieces = 5
    with pytest.raises((RemoteError, trio.BrokenResourceError)):
        await transfer.fetch(a, b, manifest)
    leader.pieces = float("inf")


async def test_a_transfer_that_broke_goes_on_where_it_ended_over_another_connection(
    nursery: trio.Nursery, autojump_clock: trio.testing.MockClock
) -> None:
    del autojump_clock
    leader, transfer = Leader(), Follower()
    a, b = await pair(nursery, leader)
    manifest = leader.take(9)
    await fetch_in_vain(leader, a, b, manifest, transfer)
    assert transfer.received_bytes == 500
    await transfer.fetch(a, b, manifest)
    assert sum(map(len, leader.sent)) == manifest.size_bytes
    assert len(transfer.installed(manifest)) == 20
    nursery.cancel_scope.cancel()


async def test_a_transfer_goes_on_while_a_newer_snapshot_removes_its_file(
    nursery: trio.Nursery, autojump_clock: trio.testing.MockClock
) -> None:
    del autojump_clock
    leader, transfer = Leader(), Follower()
    a, b = await pair(nursery, leader)
    manifest = leader.take(9)
    leader.on_piece = lambda: leader.take(12) if len(leader.sent) == 3 else None
    await transfer.fetch(a, b, manifest)
    assert leader.store.read_data(manifest) is None
    assert len(leader.sent) > 3
    assert len(transfer.installed(manifest)) == 20
    nursery.cancel_scope.cancel()


async def test_a_snapshot_that_took_its_place_begins_anew(
    nursery: trio.Nursery, autojump_clock: trio.testing.MockClock
) -> None:
    del autojump_clock
    leader, transfer = Leader(), Follower()
    a, b = await pair(nursery, leader)
    old = leader.take(9)
    await fetch_in_vain(leader, a, b, old, transfer)
    new = leader.take(12)
    with pytest.raises(RemoteError, match="another snapshot"):
        await transfer.fetch(a, b, old)
    await transfer.fetch(a, b, new)
    assert len(transfer.installed(new)) == 20
    nursery.cancel_scope.cancel()


def test_the_request_is_written_as_ever() -> None:
    manifest = Manifest(Entry(b"p", 8, 3), Entry(b"l", 9, 3), CONFIGURATION, 10, b"d" * 32)
    entries, voter = "93c401700803 93c4016c0903", "92 d920" + "61" * 32 + "b0" + "63" * 16
    written = f"92 95 {entries} 96 91 {voter} 01 90 00 90 a0 0a c420 {'64' * 32} 04"
    assert encode(SnapshotWanted(manifest, 4)) == bytes.fromhex(written)


MIB = 1024 * 1024


def entries_until_due(*, entry_bytes: int, snapshot_bytes: int) -> int:
    """After a snapshot that kept as much of the log before it as it may."""
    kept = min(SNAPSHOTS.keep_entries, SNAPSHOTS.keep_bytes // entry_bytes)

    def log_bytes(entries: int) -> int:
        whole = (kept + entries) * entry_bytes
        return whole if whole <= SNAPSHOTS.every_bytes else entries * entry_bytes  # `drop_kept`

    return next(
        entries
        for entries in range(LOG_ENTRIES_MAX)
        if SNAPSHOTS.is_due(
            entries=entries,
            log_bytes=log_bytes(entries),
            snapshot_bytes=snapshot_bytes,
        )
    )


def test_a_small_store_has_a_snapshot_every_4096_entries() -> None:
    for snapshot_bytes in (0, 100_000, 16 * MIB):
        assert entries_until_due(entry_bytes=700, snapshot_bytes=snapshot_bytes) == 4_097


def test_the_snapshot_of_a_large_store_waits_until_the_log_is_as_large() -> None:
    assert entries_until_due(entry_bytes=4_000, snapshot_bytes=60 * MIB) * 4_000 > 43 * MIB
    assert entries_until_due(entry_bytes=4_000, snapshot_bytes=20 * MIB) == 4_097


def test_the_log_before_any_snapshot_fits_the_memory_and_half_of_its_limit() -> None:
    entries = entries_until_due(entry_bytes=100, snapshot_bytes=256 * MIB)
    assert entries + SNAPSHOTS.keep_entries <= LOG_ENTRIES_MAX // 2 + 1
    large = entries_until_due(entry_bytes=400_000, snapshot_bytes=256 * MIB)
    assert (large - 1) * 400_000 <= SNAPSHOTS.every_bytes
