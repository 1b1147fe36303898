"""This node's seat in the electorate: as a voter or learner with a journal, or as a witness.

The electorate is the Raft configuration, and a seat is a place in it.

**`Seat`** holds the journal with the voter that runs on it. A node gets a journal by founding a
cluster or by enlisting, keeps it over restarts, and gives it up when a committed electorate has no
seat for it. `journal_lifecycle` has what that does to the disk. A learner has a journal, too, but
its vote does not count. Next to the voter run `seat_manager`, `cluster_version` and `leasing`: the
leader's background tasks.

**A witness** votes but keeps no log and no store (`cluster.witness` in the configuration). It runs
`WitnessSeat` instead of a voter, whatever the electorate says. It dials nobody; the voters keep
dialling it. It has no flight record: a high-water mark for each commit would be most of what such a
small device writes.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import trio

from muster.base.net.peers import serve_in_nursery
from muster.runtime.driver import Driver
from muster.store.cluster_version import Upgrading, why_not_propose
from muster.store.disk.state_replacement import WITNESS_NAME
from muster.store.disk.superblock import Superblock, read_superblock
from muster.store.journal_lifecycle import (
    GENERATION_BYTES,
    forget,
    is_dismissed,
    make_journal,
    new_superblock,
    retire,
)
from muster.store.links import VoterLinks
from muster.store.migration_limit import limit_until_migrated
from muster.store.raft.engine import FIRST_ENTRY
from muster.store.seat_manager import SeatManager
from muster.store.voter import Voter, load_state
from muster_protocol.base.wire.framing import encode
from muster_protocol.base.wire.raft import (
    Configuration,
    Enlisted,
    EnlistRequest,
    NotEnlisted,
    decode_enlist,
)
from muster_protocol.effects import Effect, Notify
from muster_protocol.errors import LocalError, RemoteError, StorageCorrupt
from muster_protocol.store.commands import Operation
from muster_protocol.store.raft.events import Role, SendFrame, SuspendVoting
from muster_protocol.store.raft.witness import (
    RECORD_FORMAT,
    WITNESS_RECORD,
    Promises,
    Witness,
    load_promises,
    persist,
)
from muster_protocol.types import ClusterId

if TYPE_CHECKING:
    from muster.base.files import Files
    from muster.base.net.peers import PeerConnection
    from muster.store.forwarding import Forwarder
    from muster.store.ports import Ports
    from muster_protocol.store.versions import MemberVersion

QUORUM_CONTACT_TIMEOUT_S: Final = 1.5
"""A voter that heard from a quorum within this time is in contact with it. A leader without contact
for as long steps down (`raft.engine.LEADER_FALLBACK_S`)."""

NOBODY: Final = Configuration(())


class Seat:
    """This node's place in its cluster: a voter, a learner, a witness, or a member without a
    seat."""

    def __init__(self, ports: Ports, forwarder: Forwarder) -> None:
        self.witness = WitnessManager(ports)
        self._ports = ports
        self._forwarder = forwarder
        self._changing = trio.Lock()
        self._scope = trio.CancelScope()
        self._has_ended = trio.Event()
        self._nursery: trio.Nursery | None = None
        self._voter: Voter | None = None
        self._started_at = 0.0
        """When `_voter` was made."""
        self._seat_manager: SeatManager | None = None
        self.superblock: Superblock | None = None
        self.is_retiring = False
        """It still has its journal, but already serves its clients as any other member does."""
        self.configuration: Configuration | None = None
        """The newest electorate that another node has sent. Only used while this node has no
        voter."""

    @property
    def voter(self) -> Voter | None:
        """This node's voter; None unless it runs, because the state of an ended one is outdated."""
        return self._voter if self._voter is not None and self._voter.is_running else None

    @property
    def leads(self) -> bool:
        """Whether this node is the leader, as far as it knows."""
        voter = self.voter
        return voter is not None and voter.core.role is Role.LEADER

    @property
    def suspended(self) -> str:
        """Why this node no longer takes part, as a voter or a witness; "" if it does."""
        if (voter := self.voter) is not None:
            return voter.core.guard.suspended
        return self.witness.suspended

    def suspend_voting(self, reason: str) -> None:
        """Take no more part in Raft. `reason`: for example, another process has this identity."""
        if self.voter is not None:
            self.voter.suspend_voting(reason)
        self.witness.suspend_voting(reason)

    @property
    def committed_configuration(self) -> Configuration | None:
        """The committed electorate, as far as this node knows it."""
        voter = self.voter
        return voter.committed_configuration if voter is not None else self.configuration

    @property
    def is_voter(self) -> bool:
        """Whether this node's vote counts. It does not if this node is a learner, or if its journal
        has no seat."""
        return self.voter is not None and self.voter.is_voter

    @property
    def seat_manager(self) -> SeatManager | None:
        """Keeps enough voters while `voter` leads; None unless `voter` runs."""
        return self._seat_manager if self.voter is not None else None

    def note_configuration(self, configuration: Configuration) -> None:
        """Note the electorate that another node has sent. Ignore it if it is older than ours,
        because then that node lags."""
        if self.configuration is None or configuration.index >= self.configuration.index:
            self.configuration = configuration

    async def recover(self) -> None:
        """Read the superblock that an earlier run left. Errors: StorageError, StorageCorrupt."""
        files = self._ports.world.files
        offload = self._ports.world.offload
        self.superblock = await offload.run(lambda: read_superblock(files), kind="read")
        if self.superblock is not None and self.superblock.is_retired:
            await offload.run(lambda: forget(files), kind="fsync")
            self.superblock = None

    async def start_voter(self, superblock: Superblock, nursery: trio.Nursery) -> None:
        """Open this journal, which is on the disk, and run its voter in `nursery`.

        Errors: StorageError, StorageCorrupt.
        """
        ports = self._ports
        self.superblock = superblock
        self._nursery = nursery
        self._started_at = ports.world.clock.now()
        journal, registry, applied, store = await ports.disk_space.retry_while_full(
            lambda: load_state(ports.world, superblock, ports.notify), kind="read"
        )
        voter = Voter(
            superblock=superblock,
            journal=journal,
            registry=registry,
            applied_index=applied,
            store=store,
            ports=ports,
            why_not=self._why_not,
        )
        self._voter = voter
        self._seat_manager = SeatManager(voter, ports)
        upgrading = Upgrading(voter, ports, lambda: self._speakers(voter))
        ports.joined(superblock.cluster_id, superblock.generation)
        self._scope = trio.CancelScope()
        self._has_ended = trio.Event()
        await nursery.start(self._run, voter, self._seat_manager, upgrading)

    async def _run(
        self,
        voter: Voter,
        manager: SeatManager,
        upgrading: Upgrading,
        *,
        task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED,
    ) -> None:
        try:
            with self._scope:
                async with trio.open_nursery() as nursery:
                    await nursery.start(voter.run)
                    nursery.start_soon(manager.run)
                    nursery.start_soon(upgrading.run)
                    nursery.start_soon(voter.leasing.run)
                    nursery.start_soon(limit_until_migrated, voter, self._ports)
                    task_status.started()
        finally:
            self._has_ended.set()

    def _why_not(self, operation: Operation) -> str:
        voter = self._voter
        assert voter is not None, "the voter asks"
        return why_not_propose(operation, voter.version, lambda: self._speakers(voter))

    def _speakers(self, voter: Voter) -> tuple[MemberVersion, ...]:
        """All nodes with the versions that they support: from gossip, and from the hellos of the
        connected nodes."""
        return (*self._ports.speakers(voter.configuration), *voter.links.speakers())

    # --- getting a seat -----------------------------------------------------------------------

    async def answer_enlisting(
        self, connection: PeerConnection, cluster: ClusterId, nursery: trio.Nursery
    ) -> None:
        """Answer a leader that wants this node to take a seat. Errors: RemoteError."""
        if not cluster:
            raise RemoteError("enlist", "this node belongs to no cluster")
        request = decode_enlist(await connection.receive())
        if not isinstance(request, EnlistRequest):
            raise RemoteError("enlist", "a reply where a request was expected")
        await connection.send(encode(await self._enlist(request, cluster, nursery)))

    async def _enlist(
        self, request: EnlistRequest, cluster: ClusterId, nursery: trio.Nursery
    ) -> Enlisted | NotEnlisted:
        ports = self._ports
        electorate = request.configuration
        is_witness = self.witness.is_wanted
        if request.as_witness != is_witness:
            what = "a witness, which keeps no data" if is_witness else "not a witness"
            return NotEnlisted(f"this node is {what}")
        if is_witness:
            return Enlisted(await self.witness.enlist(cluster, nursery))
        if ports.disk_space.is_low:
            return NotEnlisted("this node's disk is full")
        async with self._changing:
            if self.superblock is not None and self.voter is None:
                # The journal is still being read, and nobody knows yet what it contains.
                return NotEnlisted("this node is still starting")
            if self.voter is not None and self._is_dismissed(self.voter, electorate):
                await self._retire(electorate)
            if self.voter is not None:
                journal = self.voter.journal
                if journal.last_index == FIRST_ENTRY[1]:  # it was made for the same leader
                    return Enlisted(journal.generation)
                return NotEnlisted("this node has a journal")
            superblock = new_superblock(
                ports.world, ports.me, cluster, enlisted_index=electorate.index
            )
            await ports.disk_space.retry_while_full(
                lambda: make_journal(ports.world.files, superblock, electorate), kind="fsync"
            )
            await self.start_voter(superblock, nursery)
            return Enlisted(superblock.generation)

    async def serve_raft(self, connection: PeerConnection) -> None:
        """Use the stream of a voter that has dialled this node. Errors: RemoteError."""
        if self.witness.is_wanted:
            await self.witness.serve_raft(connection)
        elif self.voter is not None:
            await self.voter.serve_raft(connection)

    # --- losing the seat ----------------------------------------------------------------------

    async def check_seat(self) -> None:
        """Ask the other voters whether this node still has its seat, if there is reason to doubt
        it. Nobody notifies a learner that it lost its seat, and it starts no election in which it
        could find out."""
        voter = self.voter
        if voter is None:
            return
        has_quorum = voter.core.guard.hears_quorum(
            self._ports.world.clock.now(), QUORUM_CONTACT_TIMEOUT_S
        )
        if has_quorum and voter.configuration.seat(voter.me) is not None:
            return  # it certainly has its seat
        for other in self._ports.live_replicas():
            reply = await self._forwarder.ask_configuration(other)
            if reply is None or not self._is_dismissed(voter, reply.configuration):
                continue
            async with self._changing:  # check again: meanwhile, a leader may have enlisted it
                if self.voter is voter and self._is_dismissed(voter, reply.configuration):
                    await self._retire(reply.configuration)
            return

    def _is_dismissed(self, voter: Voter, electorate: Configuration) -> bool:
        waited_s = self._ports.world.clock.now() - self._started_at
        return is_dismissed(voter, electorate, waited_s=waited_s)

    async def _retire(self, electorate: Configuration) -> None:
        """Stop the voter and retire its journal, which has no seat any more; stay a member."""
        assert self.superblock is not None
        superblock = self.superblock
        self._voter = None
        self._seat_manager = None
        self.configuration = electorate
        self.is_retiring = True
        self._scope.cancel()
        await self._has_ended.wait()
        files = self._ports.world.files
        await self._ports.disk_space.retry_while_full(
            lambda: retire(files, superblock), kind="fsync"
        )
        self.superblock = None
        self.is_retiring = False
        self._ports.joined(superblock.cluster_id, "")
        self._ports.notify(Notify("raft.seat.lost", fields={"index": electorate.index}))


# --- a witness ------------------------------------------------------------------------------------


def check_witness(files: Files, *, wanted: bool, has_journal: bool) -> None:
    """Check that the state directory fits the configuration. `wanted`: the node is configured to be
    a witness. Blocks.

    Errors: LocalError that says what to do.
    """
    if wanted and has_journal:
        raise LocalError(
            "cluster.witness is true, but this node holds a voter's data: set "
            "cluster.witness = false; or run `muster leave` first and start with an "
            "empty state directory"
        )
    if not wanted and WITNESS_NAME in files.names():
        raise LocalError(
            "this node still has its promises as a witness: set cluster.witness = true; "
            "or run `muster raft remove` for this node, then delete "
            f"{files.describe(WITNESS_NAME)}"
        )


class WitnessSeat:
    """Runs one witness: its record on the disk, and the streams of the voters that ask it."""

    def __init__(self, promises: Promises, ports: Ports) -> None:
        """`promises` are on the disk already."""
        world = ports.world
        self.machine = Witness(promises)
        self._notify = ports.notify
        self._driver = Driver(
            self.machine,
            name="witness",
            clock=world.clock,
            perform=self._perform,
            persist=ports.save_record,
        )
        self.links = VoterLinks(ports, configuration=lambda: NOBODY, on_event=self._driver.complete)
        self._nursery: trio.Nursery | None = None

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Run until cancelled. Errors: StorageError if the disk fails. The witness then ends, since
        it could not keep further promises."""
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            try:
                await nursery.start(self._driver.run)
                task_status.started()
                await trio.sleep_forever()
            finally:
                self._nursery = None
                self._driver.close()

    async def serve_raft(self, connection: PeerConnection) -> None:
        """Use the stream of a voter that has dialled this node. Errors: RemoteError."""
        await serve_in_nursery(self._nursery, self.links.accept, connection, cause="witness-stream")

    def suspend_voting(self, reason: str) -> None:
        """Take no more part in Raft. `reason`: for example, another process has this identity."""
        self._driver.complete(SuspendVoting(reason))

    def _perform(self, effect: Effect) -> None:
        if isinstance(effect, SendFrame):
            self.links.send(effect.peer, effect.frame)
        elif isinstance(effect, Notify):
            self._notify(effect)
        else:
            raise LocalError(f"a witness cannot perform {type(effect).__name__}")


class WitnessManager:
    """Keeps a witness running, from its first promise on and over restarts, on a node that is
    configured to be one."""

    def __init__(self, ports: Ports) -> None:
        self._ports = ports
        self._starting = trio.Lock()
        self._seat: WitnessSeat | None = None
        self.is_wanted = ports.settings().witness
        """Whether this node is configured to be a witness."""

    @property
    def promises(self) -> Promises | None:
        """The promises of the witness, its durable Raft state. None before a leader has asked it to
        take a seat."""
        return self._seat.machine.promises if self._seat is not None else None

    @property
    def suspended(self) -> str:
        """Why the witness no longer takes part; "" if it does."""
        return self._seat.machine.suspended if self._seat is not None else ""

    def is_witness_of(self, configuration: Configuration) -> bool:
        """Whether this node is the witness of this electorate, with the promises that belong to the
        seat."""
        seat = configuration.seat(configuration.witness)
        promises = self.promises
        if seat is None or promises is None:
            return False
        return (seat.node, seat.generation) == (promises.node, promises.generation)

    async def resume(self, cluster: ClusterId, nursery: trio.Nursery) -> None:
        """Resume with the promises of an earlier run, if there are any. Errors: StorageError,
        StorageCorrupt."""
        ports = self._ports
        files = self._ports.world.files
        async with self._starting:  # otherwise `enlist` could make new promises meanwhile
            data = await ports.world.offload.run(
                lambda: ports.load_record(WITNESS_RECORD), kind="read"
            )
            path = files.describe(WITNESS_NAME)
            promises = load_promises(data, path=path)
            if promises is None:
                return
            if promises.cluster != cluster:
                raise StorageCorrupt(f"{path}: of another cluster, {promises.cluster[:8]}")
            await self._begin(promises, nursery)

    async def enlist(self, cluster: ClusterId, nursery: trio.Nursery) -> str:
        """Returns the generation of this witness's promises, and makes the first promises if there
        are none. They stay in force even after the witness has lost its seat. Errors:
        StorageError."""
        async with self._starting:
            if self.promises is None:
                generation = self._ports.world.entropy.token_bytes(GENERATION_BYTES).hex()
                promises = Promises(RECORD_FORMAT, self._ports.me, cluster, generation)
                await self._ports.save_record(persist(promises))
                await self._begin(promises, nursery)
            assert self.promises is not None
            return self.promises.generation

    async def serve_raft(self, connection: PeerConnection) -> None:
        """Use the stream of a voter that has dialled this node. Errors: RemoteError."""
        if self._seat is not None:
            await self._seat.serve_raft(connection)

    def suspend_voting(self, reason: str) -> None:
        """Take no more part in Raft. `reason`: for example, another process has this identity."""
        if self._seat is not None:
            self._seat.suspend_voting(reason)

    async def _begin(self, promises: Promises, nursery: trio.Nursery) -> None:
        """Run a witness with these promises, which are on the disk, in `nursery`."""
        ports = self._ports
        seat = WitnessSeat(promises, ports)
        await nursery.start(seat.run)
        self._seat = seat
        ports.joined(ClusterId(promises.cluster), promises.generation)
