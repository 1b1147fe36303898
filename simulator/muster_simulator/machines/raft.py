"""Raft voters on an event heap: the production guard, engine and journal on simulated disks.

Frames are values with a delay. Within a connection they keep their order, as on real streams,
unless a run disables this. A group commit is an event with a duration. The records that it took at
its beginning are durable at its end, and lost if the power fails before or during it. `snapshots`
handles snapshots. One seed determines every decision.

The checkers of Raft's safety watch every step: the leaders, and each entry as it is applied.
"""

from __future__ import annotations

import contextlib
import itertools
import random
from collections.abc import Callable, Iterable
from typing import Any, Final, TypeVar

from muster.store.links import LINK_TIMEOUT_S
from muster.store.raft.core import Propose
from muster.store.raft.engine import FIRST_ENTRY
from muster_protocol.base.wire.raft import Append, Configuration, SnapshotOffer, Voter
from muster_protocol.effects import DeadlineReached, Effect, Notify, Persist
from muster_protocol.errors import StorageCorrupt, StorageError
from muster_protocol.store.raft import events
from muster_protocol.store.raft.electorate import at_index
from muster_protocol.types import NodeId
from muster_simulator.checkers.raft_rules import (
    Claims,
    CommittedOnMajority,
    CommittedPrefixes,
    ElectionSafety,
    FreshReads,
    electorate_is_in_log,
)
from muster_simulator.checkers.store_rules import EqualReplicas
from muster_simulator.checkers.violated import Violated, within_bounds
from muster_simulator.machines import voter
from muster_simulator.machines.disk import SimDisk
from muster_simulator.machines.snapshots import SnapshotPlan, Snapshots

R = TypeVar("R")

WITH_DATA: Final = (Append, SnapshotOffer)
NOBODY: Final = Configuration(())


class RaftVoters(voter.EventHeap):
    """`n` voters. Run them with `run_until`, and disturb them with `crash`, `isolate` and
    `heal`."""

    def __init__(
        self,
        n: int,
        *,
        seed: int,
        sync_s_max: float = 0.02,
        frame_s: tuple[float, float] = (0.0002, 0.003),
        is_fifo: bool = False,
        repeated: float = 0.0,
        straggling: float = 0.0,
        snapshots: SnapshotPlan | None = None,
        spares: int = 0,
        with_witness: bool = False,
    ) -> None:
        """`spares`: further nodes, which have no journal until they are enlisted. `with_witness`:
        one more node may be a witness. `frame_s`: the shortest and longest delay of a frame.
        Without `is_fifo`, frames of a connection may overtake each other. With probability
        `repeated` they arrive twice, and with `straggling` seconds late. Real streams prevent this,
        but the guard's rules (D2, D3, D4) must not depend on it."""
        super().__init__()
        self.rng = random.Random(seed)
        self._tears = random.Random(f"{seed}/tears")
        self.sync_s_max = sync_s_max
        self.paths = voter.FramePaths(
            self.rng, frame_s=frame_s, is_fifo=is_fifo, repeated=repeated, straggling=straggling
        )
        self.elections = ElectionSafety()
        self.claims = Claims()
        self.prefixes = CommittedPrefixes()
        self.replicas = EqualReplicas()
        self.majorities = CommittedOnMajority()
        self.reads = FreshReads()
        self.ids = [NodeId(f"{i + 1:032x}") for i in range(n + spares)]
        self._disks = {each: SimDisk(random.Random(self.rng.random())) for each in self.ids}
        self._plan = snapshots or SnapshotPlan()
        self.snapshots = Snapshots(self, self._plan)
        self.on_power_failed: Callable[[NodeId], None] = lambda _: None
        """Gets the voters whose disk lost power during an operation (`SimDisk.power_off_in`) or
        failed (`fail_sync`)."""
        self._failing: dict[NodeId, None] = {}
        founders = self.ids[:n]
        self.witness: voter.SimWitness | None = None
        if with_witness:
            self.ids.append(NodeId(f"{n + spares + 1:032x}"))
            self.witness = voter.SimWitness(self.ids[-1], random.Random(f"{seed}/witness"))
        seats = (*founders, self.witness.id) if self.witness is not None else founders
        self.configuration = Configuration(
            tuple(Voter(i, voter.GENERATION) for i in seats),
            witness=self.witness.id if self.witness is not None else "",
        )
        self._births = dict.fromkeys(founders, voter.Birth(0, self.configuration))
        self._born = itertools.count(1)
        self.nodes: dict[NodeId, voter.SimVoter] = {}
        self.acknowledged: dict[bytes, int] = {}
        self.refused = 0
        self._epochs = itertools.count(1)
        self._tickets = itertools.count(1)
        for node_id in founders:
            self._boot(node_id)

    # --- nodes ------------------------------------------------------------------------------

    def leaders(self) -> list[voter.SimVoter]:
        return [n for n in self.nodes.values() if n.up and n.core.role is events.Role.LEADER]

    def live(self) -> list[voter.SimVoter]:
        return [n for n in self.nodes.values() if n.up]

    def is_up(self, node_id: NodeId) -> bool:
        """Whether the voter or witness with this id runs."""
        party = self._party(node_id)
        return party is not None and party.up

    def propose(self, node: voter.SimVoter, data: bytes) -> None:
        self.step(node, Propose(data))

    def read(self, node: voter.SimVoter) -> None:
        """A client asks this voter for a linearizable read."""
        ticket = next(self._tickets)
        self.reads.asked(node.name, ticket)
        self.step(node, events.ReadWanted(ticket))

    def step(self, node: voter.SimVoter, event: Any) -> None:
        for effect in node.core.handle(event, now=self.now):
            self._perform(node, effect)
        self.claims.holds(node.name, node.journal)
        self._check_electorate(node)
        if node.journal.is_dirty and not node.committing:
            node.committing = True
            work = node.commit_in_flight = node.journal.begin_commit()
            delay_s = self.rng.uniform(0.0005, self.sync_s_max)
            self.at(delay_s, self._commit, node, work)
        self._arm(node)

    def crash(self, node_id: NodeId, *, lose_unsynced: bool = True) -> None:
        if (witness := self._witness(node_id)) is not None:
            witness.crash()
            for other in list(witness.links):
                self._disconnect(node_id, other)
            return
        node = self.nodes[node_id]
        node.up = False
        if lose_unsynced and node.commit_in_flight is not None:
            self._tear(node, node.commit_in_flight)
        node.journal.close()
        for other in list(node.links):
            self._disconnect(node_id, other)
        if lose_unsynced:
            node.disk.power_off(tear=self.rng.random() < 0.5)

    def _tear(self, node: voter.SimVoter, commit: Callable[[], None]) -> None:
        """Let the power fail between any two operations of a commit."""
        if not node.files.is_mounted:
            return
        node.disk.power_off_in(self._tears.randrange(4))
        with contextlib.suppress(StorageError):
            commit()
        node.disk.power_off_in(None)

    def restart(self, node_id: NodeId) -> None:
        """Start a voter or the witness again if it is down. Errors: StorageCorrupt, and any
        StorageError except a power failure."""
        if (witness := self._witness(node_id)) is not None:
            self._restart_witness(witness)
            return
        disk = self._disks[node_id]
        generation = disk.generation
        if node_id not in self.nodes or self.nodes[node_id].up:
            return
        try:
            self._boot(node_id)
        except StorageCorrupt:
            raise
        except StorageError as error:
            if disk.generation == generation:
                self._fails(node_id, error)
            self.on_power_failed(node_id)

    def enlist(self, node_id: NodeId, electorate: Configuration) -> Voter | None:
        """Let a spare node create a journal, as a learner that knows this electorate. Returns the
        learner's seat, or None if the node still has an old journal. Such a node must first learn
        that it has lost its seat, and forget the journal. Otherwise the change that removed it
        could reach it when it already votes again."""
        if node_id not in self.nodes:
            self._births[node_id] = voter.Birth(next(self._born), at_index(electorate, 0))
            self._boot(node_id)
        is_new = self.nodes[node_id].journal.last_index == FIRST_ENTRY[1]
        return Voter(node_id, self._births[node_id].generation) if is_new else None

    def retire(self, node_id: NodeId) -> None:
        """A node that knows it has no seat forgets everything, and is a spare again."""
        if self.nodes[node_id].up:
            self.crash(node_id)
        del self.nodes[node_id]
        self._disks[node_id] = SimDisk(random.Random(self.rng.random()))
        self._failing.pop(node_id, None)

    def off_loop(self, node: voter.SimVoter, work: Callable[[], R]) -> R | None:
        """Do a voter's disk work. Returns None if the power or the disk fails during it, which ends
        the voter."""
        try:
            return work()
        except StorageError as error:
            if node.files.is_mounted:
                self._fails(node.id, error)
            self.crash(node.id, lose_unsynced=False)  # the disk has already dropped the data
            self.on_power_failed(node.id)
            return None

    def fail_sync(self, node_id: NodeId) -> None:
        """Make the next sync of this disk fail. Its data is lost at the next power failure,
        whatever a later sync reports."""
        if node_id not in self._failing:
            self._failing[node_id] = None
            self._disks[node_id].fail("sync")

    def stop_failing(self) -> None:
        """Cancel failures that have not happened yet."""
        for node_id in self._failing:
            self._disks[node_id].stop_failing()
        self._failing.clear()

    def _fails(self, node_id: NodeId, error: StorageError) -> None:
        """Accept an injected error of a disk. Errors: any other error."""
        if node_id not in self._failing:
            raise error
        del self._failing[node_id]

    def isolate(self, node_id: NodeId, *, one_way: bool = False) -> None:
        """Isolate a node. `one_way`: the others receive its frames, but it receives nothing."""
        for other in self.ids:
            if other != node_id:
                self.paths.cut[(other, node_id)] = None
                if not one_way:
                    self.paths.cut[(node_id, other)] = None
                    self._disconnect(node_id, other)

    def hold(self, paths: Iterable[voter.NodePath], for_s: float) -> None:
        """Hold frames that are sent on these paths for this time. The connections stay."""
        self.paths.hold(paths, self.now + for_s)

    def release(self) -> None:
        """End all holds. A connection on which nothing would arrive for longer than real links wait
        (`LINK_TIMEOUT_S`) is replaced, as they would do."""
        self.paths.release()
        for path in self.paths.late(self.now + LINK_TIMEOUT_S):
            self._disconnect(*path)
            self.paths.forget(path)

    def heal(self) -> None:
        self.paths.cut.clear()
        for a, b in itertools.combinations(self.ids, 2):
            self._connect(a, b)

    # --- inside -----------------------------------------------------------------------------

    def _boot(self, node_id: NodeId) -> None:
        """Errors: StorageError, StorageCorrupt."""
        node = voter.SimVoter(
            node_id,
            self._disks[node_id],
            self._births[node_id],
            policy=self._plan.policy,
            segment_bytes_max=self._plan.segment_bytes_max,
            rng=random.Random(self.rng.random()),
            now=self.now,
            watcher=voter.Watcher(self._applied, self._replaced),
        )
        self.nodes[node_id] = node
        self.claims.holds(node.name, node.journal)
        for other in self.ids:
            if other != node_id:
                self._connect(node_id, other)
        self._arm(node)

    def _witness(self, node_id: NodeId) -> voter.SimWitness | None:
        is_it = self.witness is not None and self.witness.id == node_id
        return self.witness if is_it else None

    def _restart_witness(self, witness: voter.SimWitness) -> None:
        if not witness.up:
            witness.restart()
            for other in self.nodes:
                self._connect(witness.id, other)

    def _applied(self, node: voter.SimVoter, index: int, data: bytes) -> None:
        term = node.journal.entry_at(index).term
        self.prefixes.committed(node.name, index, term, data)
        self._is_on_majority(node, index, term)
        self.replicas.holds(node.name, index, node.history.digest)
        if node.core.role is events.Role.LEADER:  # a leader would now answer the client
            self.acknowledged.setdefault(data, index)
            self.reads.acknowledged(index)
        self.snapshots.applied(node, index)

    def _is_on_majority(self, node: voter.SimVoter, index: int, term: int) -> None:
        parties = (*self.nodes.values(), *([self.witness] if self.witness is not None else ()))
        holders = (each.name for each in parties if each.holds(index, term))
        known = node.journal.electorates
        since = known.all.index(known.at(index))
        voters = ([_name(v) for v in made.voters] for made in known.all[since:])
        if node.core.role is events.Role.LEADER:  # followers may not know the newest voters
            self.majorities.committed(node.name, index, holders, voters)

    def _check_electorate(self, node: voter.SimVoter) -> None:
        journal = node.journal
        index = journal.configuration.index
        # The first electorate comes from a snapshot or from other nodes, not from an entry.
        if len(journal.electorates.all) > 1 and index >= journal.first_index:
            command = journal.entry_at(index).command if index <= journal.last_index else None
            electorate_is_in_log(node.name, index, command)

    def _replaced(self, node: voter.SimVoter) -> None:
        if node.history.items:
            self.replicas.holds(node.name, node.history.last_index, node.history.digest)

    def _connect(self, a: NodeId, b: NodeId) -> None:
        one = self._party(a)
        two = self._party(b)
        if (
            one is None
            or two is None
            or (a, b) in self.paths.cut
            or not one.up
            or not two.up
            or b in one.links
        ):
            return
        epoch = next(self._epochs)
        one.links[b] = two.links[a] = epoch
        self._deliver(one, events.PeerUp(b, epoch, two.generation))
        self._deliver(two, events.PeerUp(a, epoch, one.generation))

    def _disconnect(self, a: NodeId, b: NodeId) -> None:
        one = self._party(a)
        two = self._party(b)
        if one is None or two is None:
            return
        epoch = one.links.pop(b, None)
        two.links.pop(a, None)
        if epoch is None:
            return
        for here, there in ((one, b), (two, a)):
            if here.up:
                self._deliver(here, events.PeerDown(there, epoch))

    def _party(self, node_id: NodeId) -> voter.SimVoter | voter.SimWitness | None:
        return self.nodes.get(node_id) or self._witness(node_id)

    def _deliver(self, party: voter.SimVoter | voter.SimWitness, event: Any) -> None:
        if isinstance(party, voter.SimVoter):
            self.step(party, event)
        else:
            self._step_witness(party, event)

    def _step_witness(self, witness: voter.SimWitness, event: Any) -> None:
        for effect in witness.machine.handle(event, now=self.now):
            if witness.outbox or isinstance(effect, Persist):
                witness.outbox.append(effect)
                if len(witness.outbox) == 1:
                    self._persist(witness)
            else:
                self._send_of_witness(witness, effect)

    def _persist(self, witness: voter.SimWitness) -> None:
        delay_s = self.rng.uniform(0.0005, self.sync_s_max)
        self.at(delay_s, self._persisted, witness, witness.outbox[0])

    def _persisted(self, witness: voter.SimWitness, effect: Effect) -> None:
        if not witness.up or not witness.outbox or witness.outbox[0] is not effect:
            return  # the witness has crashed in the meantime
        witness.persisted()
        while witness.outbox and not isinstance(witness.outbox[0], Persist):
            self._send_of_witness(witness, witness.outbox.popleft())
        if witness.outbox:
            self._persist(witness)

    def _send_of_witness(self, witness: voter.SimWitness, effect: Effect) -> None:
        assert isinstance(effect, events.SendFrame), f"unexpected effect {effect}"
        self._send(witness, effect)

    def _commit(self, node: voter.SimVoter, work: Callable[[], None]) -> None:
        if not node.up:
            return
        self.off_loop(node, work)
        node.commit_in_flight = None
        if node.up:
            node.journal.end_commit()
            node.committing = False
            self._close_batch(node)
        if node.up:
            within_bounds(node.name, voter.sizes_of_core(node.core, self._plan.policy))
            self.step(node, events.LogDurable())
            self.snapshots.committed(node)

    def _close_batch(self, node: voter.SimVoter) -> None:
        """After every third commit, write the closing marker, as a voter does in a pause."""
        work = node.journal.begin_mark() if node.journal.commits % 3 == 0 else None
        if work is not None:
            self.off_loop(node, work)

    def _arm(self, node: voter.SimVoter) -> None:
        deadline = node.core.deadline
        if deadline is not None:
            self.at(max(0.0, deadline - self.now), self._fire, node, deadline)

    def _fire(self, node: voter.SimVoter, deadline: float) -> None:
        if node.up and node.core.deadline == deadline:
            self.step(node, DeadlineReached())

    def _perform(self, node: voter.SimVoter, effect: Effect) -> None:
        if isinstance(effect, events.SendFrame):
            self._send(node, effect)
        elif isinstance(effect, events.Claim):
            self.claims.claims(node.name, node.journal, effect)
        elif isinstance(effect, Notify):
            node.notes.append(effect)
            if effect.event == "raft.role.changed" and effect.fields["role"] == "leader":
                self.elections.leads(node.name, effect.fields["term"])
        elif isinstance(effect, events.SafetyViolated):
            raise Violated("raft safety", effect.reason)
        elif isinstance(effect, events.FetchSnapshot):
            self.snapshots.fetch(node, effect.peer, effect.manifest)
        elif isinstance(effect, events.ProposalRefused):
            self.refused += 1
        elif isinstance(effect, events.ReadsConfirmed):
            self.reads.is_confirmed(node.name, effect.ticket, effect.index)
        elif isinstance(effect, events.ReadsRefused):
            self.reads.is_refused(node.name, effect.ticket)
        else:
            raise AssertionError(f"unexpected effect {effect}")

    def _send(self, node: voter.SimVoter | voter.SimWitness, effect: events.SendFrame) -> None:
        if self._witness(effect.peer) is not None and isinstance(effect.frame, WITH_DATA):
            raise Violated("witness without data", f"{node.name} sent it {effect.frame}")
        epoch = node.links.get(effect.peer)
        if epoch is not None:
            for delay_s in self.paths.delays((node.id, effect.peer), self.now):
                self.at(delay_s, self._receive, node.id, effect.peer, epoch, effect.frame)

    def _receive(self, sender: NodeId, receiver: NodeId, epoch: int, frame: Any) -> None:
        node = self._party(receiver)
        if node is not None and node.up and node.links.get(sender) == epoch:
            self._deliver(node, events.FrameReceived(sender, epoch, frame))


def _name(seat: Voter) -> str:
    """The name of the voter with this seat."""
    return f"n{int(seat.node, 16)}{voter.Birth(int(seat.generation, 16), NOBODY).mark}"
