"""One random run of Raft voters: faults, then healing, then all must agree again.

The seed decides which faults occur and how often (`muster_simulator.swarm` explains why). These are
checked at every step: election safety, durability of claims, equal entries at equal indexes, equal
states after equal logs, that a majority holds committed entries, and that reads are fresh. At the
end, the voters must make progress, and every voter must have applied every acknowledged command.
"""

from __future__ import annotations

import functools
import random
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, replace
from typing import Final

import msgspec

from muster.store.disk.journal import SEGMENT_BYTES_MAX
from muster.store.raft.core import ProposeElectorate
from muster.store.replica import SnapshotPolicy
from muster_protocol.base.wire.framing import encode
from muster_protocol.base.wire.raft import Configuration, Voter
from muster_protocol.limits import VOTERS_MAX
from muster_protocol.store.raft.electorate import promoted, with_learner, with_witness, without
from muster_protocol.store.raft.events import TransferLeadership
from muster_protocol.types import NodeId
from muster_simulator.checkers.violated import Violated
from muster_simulator.machines.raft import RaftVoters
from muster_simulator.machines.snapshots import SnapshotPlan
from muster_simulator.machines.voter import SimVoter

# --- reconfiguring --------------------------------------------------------------------------------
# Random changes of bare voters' electorate: valid ones, as a leader proposes them, and invalid
# ones.
#
# Every leader is asked, also deposed ones. A node is enlisted, becomes a learner and then a voter,
# is removed, and returns with another journal. Now and then two voters should change at once, which
# the leader must refuse. If a node learns from a committed and newer electorate that it has no
# seat, it forgets everything.


class Reconfiguring:
    """Changes the electorate of one cluster."""

    def __init__(self, voters: RaftVoters, rng: random.Random) -> None:
        self._voters = voters
        self._rng = rng
        self._changes: tuple[Callable[[SimVoter], Configuration | None], ...] = (
            self._learner,
            self._learner,
            self._voter,
            self._voter,
            self._removal,
            self._two_at_once,
            *((self._witness,) if voters.witness is not None else ()),
        )

    def change(self) -> None:
        """Ask each leader for one change, and retire nodes without a seat. Errors: Violated."""
        for leader in self._voters.leaders():
            wanted = self._rng.choice(self._changes)(leader)
            if wanted is not None and leader.up:
                self._voters.step(leader, ProposeElectorate(wanted))
        for node in [node for node in self._voters.nodes.values() if self._is_dismissed(node)]:
            if self._rng.random() < 0.5:
                self._voters.retire(node.id)

    def seated(self, leader: SimVoter) -> Iterator[SimVoter]:
        """The running voters with a seat, in this leader's view, if they have that seat's
        journal."""
        for seat in leader.journal.configuration.seats:
            node = self._voters.nodes.get(NodeId(seat.node))
            if node is not None and node.birth.generation == seat.generation:
                yield node

    # --- what to change ---------------------------------------------------------------------

    def _learner(self, leader: SimVoter) -> Configuration | None:
        now = leader.journal.configuration
        witness = self._voters.witness
        ids = [each for each in self._voters.ids if witness is None or each != witness.id]
        others = [each for each in ids if now.seat(each) is None]
        if not others or len(now.learners) == VOTERS_MAX:
            return None
        seat = self._voters.enlist(self._rng.choice(others), now)
        return with_learner(now, seat) if seat is not None else None

    def _voter(self, leader: SimVoter) -> Configuration | None:
        now = leader.journal.configuration
        wanted = [promoted(now, each.node) for each in now.learners]
        ready = [each for each in wanted if not leader.core.guard.why_not_change(each)]
        return self._rng.choice(ready) if ready else None

    def _removal(self, leader: SimVoter) -> Configuration | None:
        now = leader.journal.configuration
        others = [each.node for each in now.seats if each.node != leader.id]
        return without(now, self._rng.choice(others)) if others else None

    def _witness(self, leader: SimVoter) -> Configuration | None:
        """Give the witness a seat if it has none. Its promises from an earlier seat remain."""
        now = leader.journal.configuration
        witness = self._voters.witness
        if witness is None or now.witness:
            return None
        return with_witness(now, Voter(witness.id, witness.generation))

    def _two_at_once(self, leader: SimVoter) -> Configuration | None:
        """Errors: Violated if the leader does not refuse."""
        now = leader.journal.configuration
        others = [each.node for each in now.voters if each.node != leader.id]
        if len(others) < 2:
            return None
        one, two = self._rng.sample(others, 2)
        self._voters.step(leader, ProposeElectorate(without(without(now, one), two)))
        if leader.journal.configuration.index != now.index:
            raise Violated("one change at a time", f"{leader.name} removed {one} and {two} at once")
        return None

    def _is_dismissed(self, node: SimVoter) -> bool:
        mine = node.journal.configuration.index
        for each in self._voters.live():
            committed = each.journal.electorates.at(each.journal.commit_index)
            seat = committed.seat(node.id)
            is_mine = seat is not None and seat.generation == node.birth.generation
            if committed.index > mine and not is_mine:
                return True
        return False


# --- raft swarm -----------------------------------------------------------------------------------

SIZES: Final = (3, 3, 3, 5, 5, 5, 2, 4, 1)
RECOVER_S: Final = 20.0
"""How long the voters may take to recover after the faults. Several elections of 1.5 s each may
fail, because candidates collide."""

PIECE_BYTES: Final = 400
PIECES_S_MAX: Final = 0.02
"""Snapshots arrive in pieces only in runs where each piece takes at most this time. A snapshot of a
long run has tens of pieces, and should arrive before the next one is due."""

SPLIT_VOTES: Final = 0.3
"""The fraction of runs that concentrate on colliding elections, which are very rare in others."""

OLD_ANSWERS: Final = 0.2
"""The fraction of runs in which a leader returns while answers to its old term are still in flight.
This needs two elections over the same connections, which crashes and cuts would end."""

FAULT_KINDS: Final = (
    "crash",
    "lose-unsynced",
    "crash-leader",
    "crash-all",
    "isolate",
    "isolate-one-way",
    "hold-way",
    "hold-minority",
    "transfer",
    "power-off-at-work",
)

FAILING_DISKS: Final = 0.25
"""The fraction of runs with failing syncs and power failures, since only these reveal what a failed
sync lost."""


CHANGING_ELECTORATES: Final = 0.4
"""The fraction of runs in which voters come and go. The others reveal unrelated faults sooner."""


WITNESSES: Final = 0.25
WITNESSES_OF_CHANGING: Final = 0.1
"""The fraction of runs with a witness and an even number of other voters: among runs with a fixed
electorate, and among the others."""

RESTLESS: Final = 0.5
"""The fraction of runs with a witness that concentrate on unfinished work."""


@dataclass(frozen=True)
class RaftOptions:
    """The generated options. Times are in seconds."""

    seed: int
    voters: int
    kinds: tuple[str, ...]
    fault_gap_s: float
    fault_s: float
    """The mean length of a fault."""

    request_gap_s: float
    sync_s_max: float
    frame_s_max: float
    is_fifo: bool
    repeated: float
    """The probability that a frame arrives twice, if frames do not keep their order."""

    straggling: float
    """The probability that a frame arrives much too late."""

    snapshots: SnapshotPlan
    for_s: float
    spares: int = 0
    """Nodes besides the founders, which get seats later."""

    change_gap_s: float = 0.0
    """The mean time between changes of the electorate, if there are spares."""

    with_witness: bool = False
    """Whether there is a witness besides the voters."""


def generate_options(seed: int, *, for_s: float = 15.0) -> RaftOptions:
    """The options of this seed."""
    options = _generate(seed, for_s)
    is_changing = False
    rng = random.Random(f"{seed}/electorate")
    if rng.random() < CHANGING_ELECTORATES:
        spares = rng.choice((1, 2, 3))
        gap_s = rng.choice((0.1, 0.5, 2.0))
        options = replace(options, spares=spares, change_gap_s=gap_s)
        is_changing = True
    rng = random.Random(f"{seed}/witness")
    if rng.random() >= (WITNESSES_OF_CHANGING if is_changing else WITNESSES):
        return options
    options = replace(options, voters=rng.choice((2, 2, 2, 4)), with_witness=True)
    return _restless(rng, options) if rng.random() < RESTLESS else options


def _restless(rng: random.Random, options: RaftOptions) -> RaftOptions:
    """Leaders fail before they have committed their entries, and unsynced data is lost."""
    return replace(
        options,
        kinds=("crash-leader", "lose-unsynced", "isolate"),
        fault_gap_s=rng.choice((0.3, 1.0)),
        fault_s=rng.choice((0.5, 1.5)),
        request_gap_s=rng.uniform(0.01, 0.05),
        sync_s_max=rng.choice((0.02, 0.3)),
        frame_s_max=rng.choice((0.003, 0.05)),
    )


def _generate(seed: int, for_s: float) -> RaftOptions:
    rng = random.Random(seed)
    kinds = tuple(kind for kind in FAULT_KINDS if rng.random() < 0.6)
    focus = rng.random()
    if focus < SPLIT_VOTES:
        return _split_votes(rng, seed, for_s)
    if focus < SPLIT_VOTES + OLD_ANSWERS:
        return _old_answers(rng, seed, for_s)
    if random.Random(f"{seed}/disks").random() < FAILING_DISKS:
        kinds = (*kinds, "fail-sync", "lose-unsynced")
    return RaftOptions(
        seed=seed,
        voters=rng.choice(SIZES),
        kinds=kinds or (rng.choice(FAULT_KINDS),),
        fault_gap_s=rng.choice((0.3, 1.0, 3.0)),
        fault_s=rng.choice((0.1, 0.5, 3.0)),
        request_gap_s=rng.uniform(0.01, 0.1),
        sync_s_max=rng.choice((0.002, 0.02, 0.02, 0.3)),
        frame_s_max=rng.choice((0.001, 0.003, 0.05, 0.4)),
        is_fifo=rng.random() < 0.5,
        repeated=rng.choice((0.0, 0.1, 0.5)),
        straggling=rng.choice((0.0, 0.02, 0.2)),
        snapshots=_snapshots(rng, seed),
        for_s=for_s,
    )


def _snapshots(rng: random.Random, seed: int) -> SnapshotPlan:
    """Every other run takes snapshots. A complete log hides errors of trimming, but reveals others
    sooner."""
    every = rng.choice((5, 20, 100))
    keep = rng.choice((0, 3, 30))
    segment_bytes_max = rng.choice((300, 2_000, SEGMENT_BYTES_MAX))
    work_s_max = rng.choice((0.01, 0.3))
    transfer_s_max = rng.choice((0.02, 0.5, 3.0))
    power_failing = rng.choice((0.0, 0.02, 0.2))
    if rng.random() < 0.5:
        return SnapshotPlan()
    policy = SnapshotPolicy(
        every_entries=every, every_bytes=10**6, keep_entries=keep, keep_bytes=10**6
    )
    pieces = SnapshotPlan(policy, segment_bytes_max, work_s_max, transfer_s_max, power_failing)
    if transfer_s_max > PIECES_S_MAX or random.Random(f"{seed}/pieces").random() < 0.5:
        return pieces
    return msgspec.structs.replace(pieces, piece_bytes=PIECE_BYTES)


def _split_votes(rng: random.Random, seed: int, for_s: float) -> RaftOptions:
    """Leaders die all the time, and frames take longer than the jitter that separates pre-votes. So
    several nodes campaign in one term, and its frames arrive late or twice."""
    return RaftOptions(
        seed=seed,
        voters=5,
        kinds=("crash-leader",),
        fault_gap_s=1.0,
        fault_s=0.5,
        request_gap_s=0.1,
        sync_s_max=0.02,
        frame_s_max=0.4,
        is_fifo=False,
        repeated=rng.choice((0.0, 0.5, 0.9)),
        straggling=rng.choice((0.0, 0.1, 0.3)),
        snapshots=_snapshots(rng, seed),
        for_s=2 * for_s,
    )


def _old_answers(rng: random.Random, seed: int, for_s: float) -> RaftOptions:
    """Only returning leaders: all connections stay, and answers are as late as possible."""
    return RaftOptions(
        seed=seed,
        voters=5,
        kinds=("comeback",),
        fault_gap_s=3.0,
        fault_s=2.0,
        request_gap_s=rng.choice((0.02, 0.05)),
        sync_s_max=0.02,
        frame_s_max=rng.choice((0.003, 0.05)),
        is_fifo=rng.random() < 0.5,
        repeated=0.0,
        straggling=0.0,
        snapshots=_snapshots(rng, seed),
        for_s=2 * for_s,
    )


class RaftRun:
    """Runs the options of one seed."""

    def __init__(self, options: RaftOptions) -> None:
        self._options = options
        self.voters = RaftVoters(
            options.voters,
            seed=options.seed,
            sync_s_max=options.sync_s_max,
            frame_s=(0.0002, options.frame_s_max),
            is_fifo=options.is_fifo,
            repeated=0.0 if options.is_fifo else options.repeated,
            straggling=0.0 if options.is_fifo else options.straggling,
            snapshots=options.snapshots,
            spares=options.spares,
            with_witness=options.with_witness,
        )
        electorate = random.Random(f"{options.seed}/changes")
        self.reconfiguring = Reconfiguring(self.voters, electorate)
        self._rng = random.Random(f"{options.seed}/faults")
        self._requests = 0
        self._faults: Mapping[str, Callable[[NodeId], None]] = {
            "crash": functools.partial(self._crash, lose_unsynced=False),
            "lose-unsynced": functools.partial(self._crash, lose_unsynced=True),
            "crash-leader": self._crash_leader,
            "crash-all": self._crash_all,
            "isolate": functools.partial(self._isolate, one_way=False),
            "isolate-one-way": functools.partial(self._isolate, one_way=True),
            "hold-way": self._hold_path,
            "hold-minority": self._hold_minority,
            "transfer": self._transfer,
            "comeback": self._comeback,
            "power-off-at-work": self._power_off_at_work,
            "fail-sync": self._fail_sync,
        }
        self.voters.on_power_failed = self._power_failed

    def run(self) -> None:
        """Run both phases. Errors: Violated."""
        voters = self.voters
        voters.at(1.0, self._request)
        voters.at(2.0, self._fault)
        if self._options.spares:
            voters.at(2.0, self._change)
        voters.run_until(self._options.for_s)
        voters.drop(self._request, self._fault, self._change)
        self._nothing_is_lost(self._recover())

    # --- the safety phase -----------------------------------------------------------------------

    def _request(self) -> None:
        for leader in self.voters.leaders():
            self._requests += 1
            self.voters.propose(leader, _command(leader, self._requests))
        for leader in self.voters.leaders():
            self.voters.read(leader)
        self.voters.at(self._rng.expovariate(1.0 / self._options.request_gap_s), self._request)

    def _fault(self) -> None:
        kind = self._rng.choice(self._options.kinds)
        self._faults[kind](self._rng.choice(self._parties()))
        self.voters.at(self._rng.expovariate(1.0 / self._options.fault_gap_s), self._fault)

    def _change(self) -> None:
        self.reconfiguring.change()
        self.voters.at(self._rng.expovariate(1.0 / self._options.change_gap_s), self._change)

    def _crash_all(self, _: NodeId) -> None:
        for each in self._parties():
            self._crash(each, lose_unsynced=True)

    def _crash_leader(self, _: NodeId) -> None:
        for leader in self.voters.leaders():
            self._crash(leader.id, lose_unsynced=self._rng.random() < 0.5)

    def _isolate(self, node: NodeId, *, one_way: bool) -> None:
        self.voters.isolate(node, one_way=one_way)
        self.voters.at(self._lasts_s(), self.voters.heal)

    def _hold_path(self, node: NodeId) -> None:
        """Usually hold a path to or from a leader, because most frames travel there."""
        others = [leader for leader in self._leader_ids() if leader != node]
        for other in others or [self._rng.choice(self._parties())]:
            path = (node, other) if self._rng.random() < 0.5 else (other, node)
            self.voters.hold((path,), self._lasts_s())

    def _hold_minority(self, node: NodeId) -> None:
        for leader in self._leader_ids() or [node]:
            self._hold_off(leader, self._lasts_s())

    def _hold_off(self, leader: NodeId, for_s: float) -> list[NodeId]:
        """Hold all frames between one group and the others: a leader, with as many nodes as do not
        make a majority. Returns that group."""
        others = [each for each in self._parties() if each != leader]
        few = self._rng.sample(others, max(0, (len(others) - 2) // 2))
        many = [each for each in others if each not in few]
        paths = [
            path for one in (leader, *few) for two in many for path in ((one, two), (two, one))
        ]
        self.voters.hold(paths, for_s)
        return few

    def _comeback(self, _: NodeId) -> None:
        """Hold a leader and its few followers off until the others have elected another leader.
        Then transfer the leadership back to it. The replies of its few followers arrive only after
        that."""
        for leader in self._leader_ids():
            off_s = self._rng.uniform(1.2, 2.5)
            back_s = self._rng.uniform(1.0, 3.0)
            few = self._hold_off(leader, off_s)
            self.voters.hold([(each, leader) for each in few], off_s + back_s)
            until = self.voters.now + off_s + back_s
            self.voters.at(off_s, self._transfer_to, leader, few, until)

    def _transfer_to(self, node: NodeId, few: list[NodeId], until: float) -> None:
        """Transfer the leadership until `node` has it: leaders choose the receiver themselves. Then
        hold back the frames of `node` to `few` and to enough others. If it still commits, it has
        wrongly counted late answers."""
        if node in self._leader_ids():
            others = [each for each in self._parties() if each not in (node, *few)]
            hearing = self._rng.randint(1, max(1, len(few)))
            deaf = self._rng.sample(others, max(0, len(others) - hearing))
            self.voters.hold([(node, each) for each in (*few, *deaf)], self._lasts_s())
        elif self.voters.now < until:
            self._transfer(node)
            self.voters.at(0.1, self._transfer_to, node, few, until)

    def _transfer(self, _: NodeId) -> None:
        for leader in self.voters.leaders():
            self.voters.step(leader, TransferLeadership())

    def _power_off_at_work(self, node: NodeId) -> None:
        if node in self.voters.nodes:
            self.voters.nodes[node].disk.power_off_in(self._rng.randrange(12))

    def _fail_sync(self, node: NodeId) -> None:
        if node in self.voters.nodes:
            self.voters.fail_sync(node)

    def _power_failed(self, node: NodeId) -> None:
        self.voters.at(self._lasts_s(), self.voters.restart, node)

    def _leader_ids(self) -> list[NodeId]:
        return [leader.id for leader in self.voters.leaders()]

    def _parties(self) -> list[NodeId]:
        """All nodes that faults can hit."""
        witness = self.voters.witness
        return [*self.voters.nodes, *([witness.id] if witness is not None else ())]

    def _crash(self, node: NodeId, *, lose_unsynced: bool) -> None:
        if self.voters.is_up(node):
            self.voters.crash(node, lose_unsynced=lose_unsynced)
            self.voters.at(self._lasts_s(), self.voters.restart, node)

    def _lasts_s(self) -> float:
        return self._rng.expovariate(1.0 / self._options.fault_s)

    # --- the liveness phase ---------------------------------------------------------------------

    def _recover(self) -> SimVoter:
        """End all faults, and wait until all voters agree. Returns their leader. Errors:
        Violated."""
        voters = self.voters
        voters.release()
        voters.snapshots.power_failing = 0.0
        voters.stop_failing()
        for node in list(voters.nodes):
            voters.nodes[node].disk.power_off_in(None)
            voters.restart(node)
        if voters.witness is not None:
            voters.restart(voters.witness.id)
        voters.heal()
        deadline = voters.now + RECOVER_S
        while voters.now < deadline:
            if not voters.run_until(deadline, lambda: self._leader() is not None):
                break
            leader = self._leader()
            assert leader is not None
            self._requests += 1
            last = _command(leader, self._requests)
            voters.propose(leader, last)
            is_there = functools.partial(self._is_everywhere, last, leader)
            if voters.run_until(voters.now + 2.0, is_there):
                return leader
        raise Violated("liveness", f"no agreement within {RECOVER_S:.0f} s of the heal")

    def _leader(self) -> SimVoter | None:
        leaders = self.voters.leaders()
        if len(leaders) != 1:
            return None
        seated = self.reconfiguring.seated(leaders[0])
        is_followed = all(node.core.leader == leaders[0].id for node in seated)
        return leaders[0] if is_followed else None

    def _is_everywhere(self, command: bytes, leader: SimVoter) -> bool:
        return all(
            node.up and any(data == command for _, data in node.applied[-5:])
            for node in self.reconfiguring.seated(leader)
        )

    def _nothing_is_lost(self, leader: SimVoter) -> None:
        for node in self.reconfiguring.seated(leader):
            applied = dict(node.applied)
            for command, index in self.voters.acknowledged.items():
                if applied.get(index) != command:
                    raise Violated("acknowledged", f"index {index} is lost on {node.id[-2:]}")


def _command(leader: SimVoter, number: int) -> bytes:
    return encode(["command", leader.id[-2:], number])
