"""How a node gets a journal, and how it gives one up.

A journal (the Raft log on disk) is created with a seat in the electorate (the Raft configuration),
in one of two ways:

**Founding** (bootstrap). The pure machine `store.bootstrap` decides when the expected nodes found a
cluster. `Founding` is its shell: it asks the other candidates over streams, answers their requests,
and makes the first journal.

**Enlisting.** A leader that wants another learner asks a member over a stream. The member makes a
journal with a new generation id, durably, and answers with that id. Only then the leader proposes
an electorate with the new seat. As long as the journal is empty, the member gives the same answer
again. A member whose journal has entries refuses: it may have a seat in an electorate that the
asking leader has not heard of. The one exception is a request whose electorate dismisses that
journal (`is_dismissed`); then the member gives it up and makes a new one.

**Retirement.** A node gives its journal up once a committed electorate, newer than all that it
knows, has no seat for it: this journal will never get a seat again. It also does so if the seat for
which it made the journal does not come (`SEAT_TIMEOUT_S`). The node first writes into the
superblock that the journal is retired. It then removes the journal, the snapshots and the
superblock, in this order. After a crash in between, the next start goes on. The node stays a
member, and forwards requests as all nodes without a journal do.
"""

from __future__ import annotations

import contextlib
import itertools
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final

import msgspec
import trio

from muster.base.files import Files, write_atomically
from muster.base.net.peers import CONNECTION_ERRORS
from muster.store.disk.journal import is_segment
from muster.store.disk.page_files import PAGES_RESERVE_NAME, is_page_file
from muster.store.disk.recovery import create_journal
from muster.store.disk.state_replacement import CLUSTER_NAME
from muster.store.disk.superblock import (
    MARK_KEY_BYTES,
    SUPERBLOCK_FORMAT,
    SUPERBLOCK_NAME,
    Superblock,
    is_incoming,
    is_snapshot,
    write_superblock,
)
from muster.store.raft.engine import FIRST_ENTRY
from muster_protocol.base.wire import raft as frames
from muster_protocol.base.wire.bootstrap import decode_bootstrap
from muster_protocol.base.wire.framing import encode
from muster_protocol.base.wire.hello import Purpose
from muster_protocol.store import bootstrap
from muster_protocol.types import ClusterId, NodeId

if TYPE_CHECKING:
    from muster.base.net.peers import PeerConnection
    from muster.base.world import World
    from muster.store.ports import Ports
    from muster.store.voter import Voter

BOOTSTRAP_TIMEOUT_S: Final = 2.0
"""Timeout for one bootstrap request and its reply, which waits for a sync or two."""

ENLIST_TIMEOUT_S: Final = 3.0
"""Timeout for a request to enlist and its reply, which waits for some syncs."""

SEAT_TIMEOUT_S: Final = 30.0
"""How long a member that was enlisted waits for its seat. The leader proposes it within seconds."""

GENERATION_BYTES: Final = 8


# --- on the disk ----------------------------------------------------------------------------------


def new_superblock(
    world: World, me: NodeId, cluster: ClusterId, *, generation: str = "", enlisted_index: int = 0
) -> Superblock:
    """The superblock for a new journal. `generation`: "" to make a new one. `enlisted_index`: the
    index of the electorate with which a leader asked for the journal."""
    token = world.entropy.token_bytes
    generation = generation or token(GENERATION_BYTES).hex()
    return Superblock(
        SUPERBLOCK_FORMAT, me, cluster, generation, token(MARK_KEY_BYTES), enlisted_index
    )


def make_journal(files: Files, superblock: Superblock, configuration: frames.Configuration) -> None:
    """Create the journal and then the superblock, which makes the journal valid. Replaces the files
    of an earlier attempt that ran out of disk space. Blocks.

    Errors: StorageError, StorageCorrupt.
    """
    journal = create_journal(files, superblock, configuration, FIRST_ENTRY)
    try:
        work = journal.begin_commit()
        assert work is not None, "there is a first entry"
        work()
        journal.end_commit()
    finally:
        journal.close()
    write_superblock(files, superblock)


def retire(files: Files, superblock: Superblock) -> None:
    """Give the journal up; the node stays a member. Blocks. Errors: StorageError."""
    write_atomically(files, CLUSTER_NAME, superblock.cluster.encode("ascii"))
    write_superblock(files, msgspec.structs.replace(superblock, is_retired=True))
    forget(files)


def forget(files: Files) -> None:
    """Remove the files of a retired journal. Blocks. Errors: StorageError."""
    for name in files.names():
        is_of_pages = is_page_file(name) or name == PAGES_RESERVE_NAME
        if is_segment(name) or is_snapshot(name) or is_incoming(name) or is_of_pages:
            files.remove(name)
    files.sync_directory()
    files.remove(SUPERBLOCK_NAME)
    files.sync_directory()


# --- founding a cluster ---------------------------------------------------------------------------


class Founding:
    """Carries out the effects of one bootstrap machine."""

    def __init__(self, ports: Ports, post: Callable[[Any], object], nursery: trio.Nursery) -> None:
        """`post` hands an event to the machine."""
        self._ports = ports
        self._world = ports.world
        self._post = post
        self._nursery = nursery
        self._tokens = itertools.count(1)
        self._replies: dict[int, tuple[trio.Event, list[bytes]]] = {}

    def ask(self, effect: bootstrap.AskPeer) -> None:
        """Ask another candidate in the background, and post its reply if one comes."""
        self._nursery.start_soon(self._ask, effect)

    def answer(self, effect: bootstrap.AnswerPeer) -> None:
        """Give the machine's reply to the stream that waits for it."""
        waiting = self._replies.get(effect.token)
        if waiting is not None:
            arrived, reply = waiting
            reply.append(encode(effect.message))
            arrived.set()

    async def serve(self, connection: PeerConnection) -> None:
        """Answer one request of another candidate. Errors: RemoteError."""
        message = decode_bootstrap(await connection.receive())
        token = next(self._tokens)
        arrived = trio.Event()
        reply: list[bytes] = []
        self._replies[token] = (arrived, reply)
        try:
            self._post(bootstrap.PeerAsked(NodeId(connection.peer.node_id), message, token))
            with self._world.clock.move_on_after(BOOTSTRAP_TIMEOUT_S):
                await arrived.wait()
                await connection.send(reply[0])
        finally:
            del self._replies[token]

    async def found(self, effect: bootstrap.FoundCluster) -> Superblock:
        """Make the journal of a founding voter. Errors: StorageError, StorageCorrupt."""
        superblock = new_superblock(
            self._world, self._ports.me, effect.cluster, generation=effect.generation
        )
        await self._ports.disk_space.retry_while_full(
            lambda: make_journal(self._world.files, superblock, effect.configuration), kind="fsync"
        )
        return superblock

    async def _ask(self, effect: bootstrap.AskPeer) -> None:
        ports = self._ports
        data = encode(effect.message)
        with (
            self._world.clock.move_on_after(BOOTSTRAP_TIMEOUT_S),
            contextlib.suppress(*CONNECTION_ERRORS),
        ):
            # The streams count refusals, and the machine asks again.
            reply = await ports.streams.ask(
                effect.peer, ports.address_of(effect.peer), Purpose.BOOTSTRAP, data
            )
            self._post(bootstrap.PeerAnswered(effect.peer, decode_bootstrap(reply)))


# --- enlisting a learner --------------------------------------------------------------------------


async def ask_to_enlist(ports: Ports, peer: NodeId, request: frames.EnlistRequest) -> str:
    """As leader, ask `peer` to make a journal. Returns the generation of the new journal; "" if
    `peer` has made none."""
    with ports.world.clock.move_on_after(ENLIST_TIMEOUT_S), contextlib.suppress(*CONNECTION_ERRORS):
        data = await ports.streams.ask(
            peer, ports.address_of(peer), Purpose.ENLIST, encode(request)
        )
        reply = frames.decode_enlist(data)
        return reply.generation if isinstance(reply, frames.Enlisted) else ""
    return ""


def is_dismissed(voter: Voter, electorate: frames.Configuration, *, waited_s: float) -> bool:
    """Whether this voter's journal has no seat in a committed electorate, and will not get one.
    `waited_s`: how long this voter has been running.

    That is so if the electorate is newer than all others that the voter has heard of. It is also so
    if the journal is still empty after `SEAT_TIMEOUT_S`: the leader that asked for it lost its
    majority before it could commit the seat.
    """
    seat = electorate.seat(voter.me)
    if seat is not None and seat.generation == voter.journal.generation:
        return False
    known_index = max(voter.configuration.index, voter.journal.superblock.enlisted_index)
    has_timed_out = waited_s >= SEAT_TIMEOUT_S and voter.journal.last_index == FIRST_ENTRY[1]
    return electorate.index > known_index or (electorate.index == known_index and has_timed_out)
