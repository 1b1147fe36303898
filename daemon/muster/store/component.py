"""The consistency manager: the component that runs the replicated store, with Raft underneath.

Its parts, in the order in which a node comes to need them:

- `journal_lifecycle`: founds the cluster with other nodes, or takes a seat in one that exists.
- `seat`: what this node is in its cluster, with the `voter` that runs on its journal, or a witness.
- `requests`: refuses requests without a quorum; otherwise routes them to the leader, on this node
  or by `forwarding`.
- `seat_manager`: keeps enough voters, while this node leads.
- `cluster_version`: raises the cluster version, once every member supports the next one.

The electorate is the Raft configuration, a seat is a place in it, and the journal is the Raft log
on disk.

Clients' requests do not cross the bus. The control server calls the methods under "the port" below:
`submit`, `submit_all`, `read_stale` and others.
"""

from __future__ import annotations

import functools
import math
from collections.abc import AsyncGenerator, Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final, TypeVar

import trio

from muster.base.files import write_atomically
from muster.base.net.peers import CONNECTION_ERRORS, serving
from muster.base.polling import until_poll
from muster.runtime.actions import NoParams, action
from muster.runtime.agent import Agent, Every, first_looks
from muster.runtime.directives import Schedule
from muster.store.disk.state_replacement import CLUSTER_NAME, read_cluster
from muster.store.forward_server import ForwardServer
from muster.store.forwarding import RETRY_INTERVAL_S, Forwarder
from muster.store.journal_lifecycle import Founding
from muster.store.leadership import Leadership
from muster.store.paging import exchange
from muster.store.proposals import ChangeOutcome, PendingChange, ResultOrError
from muster.store.requests import DOWN, Fence, QuorumEvidence, Requests
from muster.store.seat import Seat
from muster.store.voter import Voter
from muster.store.watching import Watching
from muster_protocol.base.wire.framing import encode
from muster_protocol.base.wire.hello import Purpose
from muster_protocol.base.wire.raft import Configuration, SeatRequest
from muster_protocol.effects import Effect
from muster_protocol.errors import OutcomeUnknown, Refused, StorageError
from muster_protocol.health.sign_rules import DISK_HANG_S
from muster_protocol.store import bootstrap
from muster_protocol.store.commands import Command, Operation, StoreResult, check_operation
from muster_protocol.store.history import Page, WatchKeys
from muster_protocol.store.page_messages import (
    LOST_SPANS,
    PAGE_REQUESTS,
    DiskState,
    DiskStateWanted,
    LostSpansWanted,
)
from muster_protocol.store.pages import Span
from muster_protocol.store.quorum import Evidence
from muster_protocol.store.raft.witness import Promises
from muster_protocol.store.registry import Registry
from muster_protocol.types import NO_CLUSTER, ClusterId, NodeId

if TYPE_CHECKING:
    from muster.base.histogram import Histogram
    from muster.base.net.peers import PeerConnection
    from muster.store.ports import Ports

T = TypeVar("T")

LAG_WAIT_S: Final = 0.1
"""A follower that loads pages usually lags by less. Waiting for it spares the leader a read."""

HANDOVER_GRACE_S: Final = 2.0
"""How long a request to change the electorate waits when this side may not act any more. The
request itself may be the reason: another node may be taking over leadership or a seat just now."""

START_TIMEOUT_S: Final = 10.0
"""A stale read waits so long for a starting node to open its journal."""

CAUSAL_READ_TIMEOUT_S: Final = 0.05
"""How long a local read waits for a revision that its client has seen elsewhere. Nearly all come
within 20 ms, and then the leader could not have answered sooner."""

SEAT_CHECK_INTERVAL_S: Final = 1.0
"""How often a voter checks whether it has reason to doubt its seat."""

FENCE_CHECK_INTERVAL_S: Final = 0.5
"""How often a node without a journal checks whether it may act."""

CONFIGURATION_POLL_INTERVAL_S: Final = 3.0
CANDIDATES_POLL_INTERVAL_S: Final = 2.0


class ConsistencyManager(Agent):
    """Runs this node's part of the replicated store, and serves requests to it."""

    name = "consistency"
    cluster: ClusterId  # type: ignore[assignment] # hides `Agent.cluster`, which only agents use

    def __init__(self, ports: Ports) -> None:
        coordinate = action(name="CoordinateConsensus")(self._poll_candidates)
        self.actions = (coordinate,)
        self.routes = {"cluster.node.*": coordinate}
        self.schedules = (Every(CANDIDATES_POLL_INTERVAL_S, coordinate),)
        super().__init__()
        self._ports = ports
        self._clock = ports.world.clock
        self._files = ports.world.files
        self._reported_leader: NodeId | None = None
        self._evidence = QuorumEvidence(ports)
        self._leadership: Leadership | None = None
        self._nursery: trio.Nursery | None = None
        self._founding: Founding | None = None
        self.cluster = NO_CLUSTER
        self._bootstrap: bootstrap.Bootstrap | None = None
        self.forwarder = Forwarder(ports, leader=self.leader, on_leader_hint=self._learned_leader)
        self._seat = Seat(ports, self.forwarder)
        self._fence = Fence(
            ports,
            self._seat,
            why_no_cluster=lambda: "" if self.cluster else self.founding_hint()[0],
        )
        self._watching = Watching(ports, voter=lambda: self.voter)
        self._requests = Requests(
            clock=self._clock, fence=self._fence, seat=self._seat, forwarder=self.forwarder
        )

    # --- the machine ------------------------------------------------------------------------

    def first_ticks(self, now: float) -> tuple[Schedule, ...]:
        return first_looks(self.schedules, now)

    @property
    def deadline(self) -> float | None:
        return self._bootstrap.deadline if self._bootstrap is not None else None

    def handle_event(self, event: Any, *, now: float) -> tuple[Effect, ...]:
        if self._bootstrap is None:
            return ()
        return self._bootstrap.handle(event, now=now)

    def effect_handlers(self) -> Mapping[type[Effect], Callable[[Any], None]]:
        return {
            bootstrap.AskPeer: self._ask,
            bootstrap.AnswerPeer: self._answer,
            bootstrap.FoundCluster: lambda effect: self._start(self._found, effect),
            bootstrap.JoinCluster: lambda effect: self._start(self._join, effect),
        }

    def _ask(self, effect: bootstrap.AskPeer) -> None:
        assert self._founding is not None, "the bootstrap machine is made after its shell"
        self._founding.ask(effect)

    def _answer(self, effect: bootstrap.AnswerPeer) -> None:
        assert self._founding is not None
        self._founding.answer(effect)

    def _poll_candidates(
        self, state: Any, _params: NoParams, context: Any
    ) -> tuple[Any, tuple[Effect, ...]]:
        """Run after a change of the membership, and regularly. Dial a voter that came back, and
        give the bootstrap machine the present candidates."""
        if context.signal is not None and self.voter is not None:
            self.voter.links.redial_now(NodeId(context.signal.data.get("node", "")))
        if self._bootstrap is None:
            return state, ()
        return state, self._bootstrap.handle(self._candidates_seen(), now=context.now)

    def _candidates_seen(self) -> bootstrap.CandidatesSeen:
        view = self._ports.candidates()
        return bootstrap.CandidatesSeen(
            view.candidates, view.clusters, view.awaits_others, view.is_searching
        )

    # --- the shell --------------------------------------------------------------------------

    async def serve(self) -> None:
        """Recover, then run until cancelled. Errors: StorageCorrupt, StorageError, which end the
        node; LocalError or an exception of the engine, after which the component restarts from the
        journal."""
        try:
            await self._serve()
        finally:
            self._fence.has_ended = True

    async def _serve(self) -> None:
        offload = self._ports.world.offload
        await self._seat.recover()
        stored = await offload.run(
            lambda: self._ports.load_record(bootstrap.RECORD_NAME), kind="read"
        )
        record = bootstrap.load_record(stored, path=self._files.describe(bootstrap.RECORD_NAME))
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            nursery.start_soon(self.forwarder.run)
            self._founding = Founding(self._ports, self.post, nursery)
            voter_handlers = {
                Purpose.RAFT: self._seat.serve_raft,
                Purpose.PROPOSE: self._serve_propose,
                Purpose.SNAPSHOT: self._serve_snapshot,
                Purpose.PAGES: self._serve_pages,
                Purpose.WATCH: self._serve_watch,
            }
            node_handlers = {
                Purpose.BOOTSTRAP: self._founding.serve,
                Purpose.ENLIST: self._serve_enlist,
            }
            streams = self._ports.streams
            with serving(streams, voter_handlers), serving(streams, node_handlers, nursery):
                await self._resume(nursery)
                self._fence.resumed()
                self._bootstrap = bootstrap.Bootstrap(
                    me=self._ports.me,
                    expect=self._ports.settings().bootstrap_expect,
                    record=record,
                    founded=self.has_seat,
                    fresh_id=lambda: self._ports.world.entropy.token_bytes(16).hex(),
                    now=self._clock.now(),
                )
                self._bootstrap.is_member = bool(self.cluster)
                # Gossip may have found candidates before the machine was there.
                self.post(self._candidates_seen())
                try:
                    await self._poll_configuration()
                finally:
                    self._nursery = None  # refuse new streams from now on

    async def _resume(self, nursery: trio.Nursery) -> None:
        """Continue in this node's earlier role: with a seat, or as a member without one."""
        if (superblock := self._seat.superblock) is not None:
            self.cluster = superblock.cluster_id
            await self._seat.start_voter(superblock, nursery)
            return
        self.cluster = await self._ports.world.offload.run(
            lambda: read_cluster(self._files), kind="read"
        )
        if self.cluster:
            self._ports.joined(self.cluster, "")
            await self._seat.witness.resume(self.cluster, nursery)

    async def _found(self, effect: bootstrap.FoundCluster) -> None:
        assert self._founding is not None
        assert self._nursery is not None
        superblock = await self._founding.found(effect)
        self.cluster = superblock.cluster_id
        await self._seat.start_voter(superblock, self._nursery)
        while not self.post(bootstrap.FoundingDone()):
            # The mailbox is full, but the machine needs the event.
            await self._clock.sleep(RETRY_INTERVAL_S)

    async def _join(self, effect: bootstrap.JoinCluster) -> None:
        data = effect.cluster.encode("ascii")
        await self._ports.disk_space.retry_while_full(
            lambda: write_atomically(self._files, CLUSTER_NAME, data), kind="fsync"
        )
        self.cluster = effect.cluster
        self._ports.joined(effect.cluster, "")

    def _start(self, work: Callable[..., Any], *args: Any) -> None:
        assert self._nursery is not None
        self._nursery.start_soon(work, *args)

    async def _poll_configuration(self) -> None:
        """A node without a journal polls the voters for the electorate and the leader. It
        asks more often while it may not act: what it knows may be outdated. A node that may have
        lost its seat asks about that (`Seat.check_seat`)."""
        poll_at = self._clock.now()
        while True:
            is_due = self._clock.now() >= poll_at or not self._ports.verdict().may_act
            if self.cluster and not self.has_seat and is_due:
                poll_at = self._clock.now() + CONFIGURATION_POLL_INTERVAL_S
                for voter in self._ports.live_replicas():
                    reply = await self.forwarder.ask_configuration(voter)
                    if reply is not None:
                        self._seat.note_configuration(reply.configuration)
                        self._reported_leader = NodeId(reply.leader) if reply.leader else None
                        break
            self._fence.fenced_since()  # if this node may not act, the fence notes the time
            await self._seat.check_seat()
            interval_s = SEAT_CHECK_INTERVAL_S if self.voter else FENCE_CHECK_INTERVAL_S
            await until_poll(self._clock, interval_s)

    # --- seats --------------------------------------------------------------------------------

    async def _serve_enlist(self, connection: PeerConnection) -> None:
        """Answer a leader that wants this node to take a seat. Errors: RemoteError."""
        assert self._nursery is not None
        await self._seat.answer_enlisting(connection, self.cluster, self._nursery)

    async def change_seats(self, request: SeatRequest, *, deadline: float) -> None:
        """Have the leader change the electorate, on this node or another one. Returns when the
        change is committed.

        Errors: UsageError; Refused("not-quorate", "conflict", "timed-out"); OutcomeUnknown.
        """
        was_sent = False
        grace_until = 0.0
        await self._fence.until_resumed(deadline)
        while (now := self._clock.now()) < deadline:
            if self._ports.verdict().may_act or now >= grace_until:
                self._fence.check(was_proposed=was_sent)
                grace_until = now + HANDOVER_GRACE_S
                outcome = await self._attempt_change(request, deadline)
                if outcome:
                    return
                was_sent = was_sent or outcome is False  # None: nothing was done
            await self._clock.sleep(RETRY_INTERVAL_S)
        if was_sent:
            raise OutcomeUnknown("no confirmation came in time; it is safe to repeat the command")
        raise Refused("timed-out", "no leader answered in time; nothing changed")

    async def _attempt_change(self, request: SeatRequest, deadline: float) -> bool | None:
        """Make one attempt, here if this node leads, otherwise at the leader. Returns the same as
        `Forwarder.change_seats`. Errors: UsageError; Refused; OutcomeUnknown."""
        manager = self._seat.seat_manager
        if not self.leads() or manager is None:
            return await self.forwarder.change_seats(request, deadline=deadline)
        try:
            await manager.change(request, deadline=deadline)
        except Refused as refused:
            if refused.reason != "not-leader":
                raise
            return False  # another node takes over, perhaps because of this request
        return True

    async def change_seats_here(self, request: SeatRequest, *, deadline: float) -> None:
        """As leader, carry out another node's request. Errors: as `SeatManager.change`."""
        manager = self._seat.seat_manager
        if manager is None or not self._ports.verdict().may_act:
            raise Refused("not-leader", "this side of the partition has no quorum")
        await manager.change(request, deadline=deadline)

    # --- incoming streams ---------------------------------------------------------------------

    async def _serve_snapshot(self, connection: PeerConnection) -> None:
        if self.voter is not None:
            await self.voter.serve_snapshot(connection)

    async def _serve_pages(self, connection: PeerConnection) -> None:
        if (voter := self.voter) is not None:
            await voter.serve_stream(voter.serve_pages, connection)
        elif PAGE_REQUESTS.decode(await connection.receive()) == DiskStateWanted():
            await connection.send(encode(DiskState(self._ports.disk_space.free_bytes)))

    async def _serve_watch(self, connection: PeerConnection) -> None:
        if (voter := self.voter) is not None:
            serve = functools.partial(self._watching.serve, voter)
            await voter.serve_stream(serve, connection)

    async def _serve_propose(self, connection: PeerConnection) -> None:
        if (voter := self.voter) is not None:
            server = ForwardServer(self, voter, self._clock)
            await voter.serve_stream(server.serve, connection)

    async def read_forwarded(self, operation: Operation, *, deadline: float) -> StoreResult:
        """Read for another node. A side without a quorum refuses this, too. Errors: as
        `Voter.read`."""
        if self.voter is None or not self._ports.verdict().may_act:
            raise Refused("not-leader", "this side of the partition has no quorum")
        return await self.voter.read(operation, deadline=deadline)

    def propose_forwarded(self, changes: Sequence[PendingChange]) -> None:
        """Propose changes for another node, or refuse them without a quorum. Each is completed with
        a result or an error."""
        if self.voter is not None and self._ports.verdict().may_act:
            self.voter.propose(changes, _complete)
            return
        for change in changes:
            change.complete(
                change, Refused("not-leader", "this side of the partition has no quorum")
            )

    # --- the port -----------------------------------------------------------------------------

    @property
    def has_seat(self) -> bool:
        """Whether this node has a journal, as a voter or a learner."""
        return self._seat.superblock is not None

    @property
    def has_resumed(self) -> bool:
        """Whether this instance has read the data of an earlier run."""
        return self._fence.has_resumed

    @property
    def voter(self) -> Voter | None:
        """This node's voter; None unless it runs."""
        return self._seat.voter

    @property
    def role(self) -> str:
        """This node's role: "leader", "follower" or "candidate"; "learner" if its vote does not
        count; "witness"; "member" without a seat; "down" if its voter does not run."""
        if not self.has_seat:
            return "witness" if self.promises is not None else "member"
        if self.voter is None:
            return "down"
        return self.voter.core.role.name.lower() if self.is_voter else "learner"

    @property
    def promises(self) -> Promises | None:
        """This node's promises as a witness; None if it is none."""
        return self._seat.witness.promises

    @property
    def term(self) -> int:
        """The Raft term of this node, as a voter or a witness; 0 without a seat."""
        voter = self.voter
        promises = self.promises
        witness_term = promises.term if promises is not None else 0
        return voter.core.term if voter is not None else witness_term

    def leader(self) -> NodeId | None:
        """The leader, as far as this node knows."""
        if not self.has_seat:
            return self._reported_leader
        voter = self._seat.voter
        return voter.core.leader if voter is not None else None

    def _learned_leader(self, leader: NodeId) -> None:
        """Note the leader that another node has named."""
        if not self.has_seat:
            self._reported_leader = leader

    @property
    def applied(self) -> Registry | None:
        """The state as far as this node has applied it. The caller must not change it. None if this
        node has no replica, or has not read it yet."""
        voter = self._seat.voter
        return None if voter is None or voter.replica.is_unloaded else voter.replica.registry

    async def read_applied(self, work: Callable[[Registry], T], *, revision: int) -> T:
        """Run `work` on `applied`, once the pages that it reads are loaded. It waits a moment for
        `revision`, which `work` must check. The caller needs a deadline. Errors: Refused."""
        if (voter := self.voter) is None:
            raise Refused("down", DOWN)
        await voter.has_revision(revision, timeout_s=LAG_WAIT_S)
        return await voter.pager.loader.read(work)

    async def lost_spans(self) -> list[Span]:
        """The leader's damaged keys of which no voter has a copy. Errors: Refused."""
        try:
            if self.voter is not None and self.leads():
                return await self.voter.pager.salvage.lost_spans()
            if (leader := self.leader()) is not None:
                return LOST_SPANS.decode(await exchange.ask(self._ports, leader, LostSpansWanted()))
        except (*CONNECTION_ERRORS, StorageError) as error:
            raise Refused("down", f"the leader cannot tell which data is lost: {error}") from error
        return []

    def revision(self) -> int:
        """The newest revision of the store that this node knows of; there may be newer ones."""
        voter = self._seat.voter
        local_revision = voter.replica.registry.revision if voter is not None else 0
        return max(local_revision, self._requests.newest_revision)

    @property
    def write_seconds(self) -> Histogram:
        """How long the changes took that this node was asked for."""
        return self._requests.write_seconds

    async def submit(self, command: Command, *, is_first: bool, deadline: float) -> StoreResult:
        return await self._requests.submit(command, is_first=is_first, deadline=deadline)

    def submit_all(self, changes: Sequence[PendingChange]) -> None:
        self._requests.submit_all(changes)

    def begin_commands(
        self,
        commands: Sequence[Command],
        settle: Callable[[Command, ChangeOutcome], None],
        *,
        deadline: float,
    ) -> None:
        """`submit_all` for other components: commands that no earlier request has proposed."""

        def completed(change: PendingChange, outcome: ChangeOutcome) -> None:
            settle(change.command, outcome)

        self.submit_all([PendingChange(command, deadline, completed) for command in commands])

    def watch(self, watch: WatchKeys) -> AsyncGenerator[Page]:
        return self._watching.follow(watch)

    def founding_hint(self) -> tuple[str, str]:
        """Why there is no cluster yet, in a few words, and the next command."""
        if self._bootstrap is not None and self._bootstrap.refusal:
            return self._bootstrap.refusal, "muster members"
        expect = self._ports.settings().bootstrap_expect
        if not expect:
            return (
                "this node waits to join a cluster (bootstrap_expect is 0)",
                "muster join ADDRESS",
            )
        view = self._ports.candidates()
        if view.is_searching:
            return "no cluster yet: this node still looks for one that exists", "muster discovery"
        seen = len(view.candidates) + 1
        return f"no cluster yet: {seen} of {expect} expected nodes are here", "muster members"

    async def read_stale(
        self, operation: Operation, *, replay_deadline: float = math.inf
    ) -> tuple[StoreResult, float | None]:
        """Read this node's own state. Returns the result and its age, as `local_state` does."""
        check_operation(operation)
        state, age_s = await self.local_state(replay_deadline=replay_deadline)
        return state.read(operation), age_s

    async def read_causal(
        self, operation: Operation, revision: int
    ) -> tuple[StoreResult, float] | None:
        """Read this node's own state once it has this revision. Returns the result and its age, as
        `local_state` does. None if only the leader can answer: this node has no replica, does not
        know yet what is committed, or is behind."""
        check_operation(operation)
        voter = self.voter
        if voter is None or voter.complete_at(self._clock.now()) is None:
            return None
        has_revision = await voter.has_revision(revision, timeout_s=CAUSAL_READ_TIMEOUT_S)
        if not has_revision or voter.replica.is_unloaded:
            return None
        now = self._clock.now()
        complete_at = voter.complete_at(now)
        assert complete_at is not None, "it was not None before"
        return voter.replica.read(operation), now - complete_at

    async def local_state(
        self, *, replay_deadline: float = math.inf
    ) -> tuple[Registry, float | None]:
        """This node's state, which the caller must not change, and its age: how many seconds ago it
        contained everything that was committed (0.0 on a leader in contact with the quorum). The
        age is None if that was never the case since the start. The state then includes the whole
        log, and some of it may never have been acknowledged.

        Errors: Refused("unsupported") on a node that has no replica; Refused("down") while it loads
        its state, and if the replay of its log stalls or lasts until `replay_deadline`.
        """
        if not self.has_resumed:
            deadline = min(replay_deadline, self._clock.now() + START_TIMEOUT_S)
            await self._fence.until_resumed(deadline)
            if not (self.has_resumed or self._fence.has_ended):
                raise Refused("down", "this node is starting: try again, or ask another node")
        if not self.has_seat:
            raise Refused(
                "unsupported", "this node has no replica of the store: read without --stale"
            )
        if self.voter is None:
            raise Refused("down", DOWN)
        return await self.voter.local_state(replay_deadline)

    def evidence(self) -> Evidence:
        """This node's present knowledge about the quorum, for the partition handler."""
        return self._evidence.now(self._seat if self.cluster else None, self.leader())

    @property
    def configuration(self) -> Configuration | None:
        """The committed electorate, as far as this node knows it."""
        return self._seat.committed_configuration

    @property
    def is_voter(self) -> bool:
        """Whether this node's vote counts. It does not if this node is a learner, or if its journal
        has no seat."""
        return self._seat.is_voter

    def is_disk_hanging(self, now: float) -> bool:
        """Whether a write to this node's journal has taken more than `DISK_HANG_S` so far."""
        began_at = self.voter.commits.began_at if self.voter is not None else 0.0
        return bool(began_at) and now - began_at >= DISK_HANG_S

    def leads(self) -> bool:
        """Whether this node is the leader, as far as it knows."""
        return self._seat.leads

    def leadership(self) -> Leadership | None:
        """This node's present term as leader, for components that decide for the whole cluster.
        None if this node does not lead, or has not applied its log yet."""
        if self._leadership is None or self._leadership.has_ended:
            self._leadership = None
            if (voter := self.voter) is not None and voter.is_ready_leader:
                session = self._ports.world.entropy.token_bytes(16).hex()
                self._leadership = Leadership(voter, clock=self._clock, session=session)
        return self._leadership

    def transfer_leadership(self, avoid: tuple[NodeId, ...] = ()) -> None:
        """If this node leads, hand over to the follower that has most of the log and is not in
        `avoid`.
        """
        if self.voter is not None:
            self.voter.transfer_leadership(avoid)

    @property
    def suspended(self) -> str:
        """Why this node no longer takes part, as a voter or a witness; "" if it does."""
        return self._seat.suspended

    def suspend_voting(self, reason: str) -> None:
        """Take no more part in Raft. `reason`: for example, another process has this identity."""
        self._seat.suspend_voting(reason)

    def reset_bootstrap(self) -> None:
        """Withdraw this node's promise to found a cluster that was never completed.

        Errors: Refused("conflict") if there is no such promise.
        """
        if self.cluster:
            raise Refused("conflict", f"this node belongs to cluster {self.cluster[:8]}")
        if self._bootstrap is None or not self._bootstrap.has_open_promise:
            raise Refused("conflict", "this node has no unfinished promise")
        self.post(bootstrap.ResetRequested())

    def statistics(self) -> Mapping[str, Any]:
        if self.voter is None:
            return {"seat": self.has_seat, "forwarded": self.forwarder.forwarded}
        guard = vars(self.voter.core.guard.statistics())
        return {
            "seat": True,
            "role": self.voter.core.role.name.lower(),
            "term": self.voter.core.term,
            "commits": self.voter.journal.commits,
            "proposals_pending": self.voter.proposals.pending,
            "snapshots_taken": self.voter.compaction.taken,
            "snapshots_installed": self.voter.compaction.installed,
            "forwarded": self.forwarder.forwarded,
            **guard,
        }


def _complete(change: PendingChange, outcome: ResultOrError | None) -> None:
    """Complete another node's change after one attempt. If it failed, that node retries."""
    assert outcome is not None
    change.complete(change, outcome)
