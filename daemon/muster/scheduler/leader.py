"""Runs programs on the leader: places them on hosts, and answers the workers' renewals.

`Director` decides, with a new one in each term. This component gives it the renewals, and the
leader's replica of the store. It commits the steps that the director returns, and sends its
replies.

**Two holders are impossible** because of the rules in `worker_sessions`. This component keeps those
that concern the log:

- A renewal is answered only after a majority has confirmed this leader, in a round that began after
  the renewal came, and only by the director that has led since then.
- Steps are proposed once, in the term in which they were decided (`Leadership.commit`). A forwarded
  close of a session could take effect after the next leader has prolonged it.
- A director begins with a change that does nothing. Once it has a result, so has everything that
  was proposed before. Otherwise, if this component failed and started again within one term, the
  new director could prolong a session that the old one is just closing.
"""

from __future__ import annotations

import collections
import functools
import math
from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Any, Final

import msgspec
import trio

from muster.base.net.frames import MessageOutbox
from muster.base.net.peers import serving
from muster.base.polling import next_poll
from muster.runtime.agent import Agent
from muster.runtime.supervisor import AgentSpec
from muster.scheduler.fencing import fence_host
from muster.scheduler.ports import SendToWorker
from muster.scheduler.secret_upkeep import SecretUpkeep
from muster_protocol.access.tokens import PROGRAM_TOKEN_FILE, parse_token
from muster_protocol.base import features
from muster_protocol.base.wire.framing import Decoder, encode
from muster_protocol.base.wire.hello import Purpose
from muster_protocol.base.wire.keepers import KeeperReport
from muster_protocol.base.wire.membership import MemberState
from muster_protocol.effects import Effect, Emit, Notify
from muster_protocol.errors import LocalError, Refused, RemoteError
from muster_protocol.limits import FRAME_BYTES_MAX
from muster_protocol.programs import ingress
from muster_protocol.programs.exchange import LEASE_S, Poke, RunInstance, WorkerRenewal
from muster_protocol.programs.orders import fitted
from muster_protocol.programs.pacing import DECISION_PAUSE_S, pause_s
from muster_protocol.programs.postgres.urls import with_parts
from muster_protocol.programs.records import FENCES, PREFIX, Fence, record_bytes
from muster_protocol.programs.terms import LeaseOffer
from muster_protocol.scheduler.changes import NOTHING, ClusterSignal, PlannedChange
from muster_protocol.scheduler.database_urls import authority_of
from muster_protocol.scheduler.director import Director
from muster_protocol.scheduler.evictions import NO_FULL_DISKS, Disks
from muster_protocol.scheduler.fencing import UnresponsiveHost, to_try
from muster_protocol.scheduler.images import Images
from muster_protocol.scheduler.ingress_reports import ingress_report
from muster_protocol.scheduler.lease_offers import LeaseOffers
from muster_protocol.scheduler.overview import Overview, OverviewRequest
from muster_protocol.scheduler.secret_files import contents
from muster_protocol.scheduler.stored import StoredPrograms, StoredReader
from muster_protocol.scheduler.trials import Trials
from muster_protocol.store.commands import Done, NotFound, Put, StoreResult, Transacted
from muster_protocol.types import NodeId, Scope, Severity

if TYPE_CHECKING:
    from muster.base.net.peers import PeerConnection
    from muster.scheduler.ports import LeaderContext
    from muster.store.leadership import Leadership

DECIDE_INTERVAL_S: Final = 0.25
"""How often the director decides without news, because something may be due: the end of a backoff
or of a session, or a planned run."""

IDLE_INTERVAL_S: Final = 1.0
"""How often a node with nothing to decide checks its quorum. Its election is news, and so is the
first renewal of a worker."""

COMMIT_TIMEOUT_S: Final = 10.0
"""After this time without a result, the director decides again. A leader that commits nothing for
so long is usually replaced before."""

POKE_INTERVAL_S: Final = 0.01
POKE_BURST_S: Final = 1.0
"""A poke asks a worker to renew now. In the long run, the leader pokes one worker in
`POKE_INTERVAL_S`, after a burst of a hundred. Each new program is news for every host, and each
poke brings renewals. So during a large `muster apply`, one poke covers several programs."""

OFFERS_CACHE_S: Final = 0.5
"""How long one list of the keepers serves all replies."""

REPLIES_MAX: Final = 4
"""Answers that wait for one stream. A worker needs only the newest."""

_REQUESTS: Final[Decoder[WorkerRenewal | OverviewRequest]] = Decoder(
    WorkerRenewal | OverviewRequest
)


def spec(node: LeaderContext) -> AgentSpec:
    """How a node makes this component."""
    return AgentSpec(ProgramLeader.name, lambda: ProgramLeader(node))


class _Term(msgspec.Struct, frozen=True, eq=False):
    """One term in which this node leads."""

    leadership: Leadership
    director: Director
    offers: LeaseOffers = msgspec.field(default_factory=LeaseOffers)


class _PublishSignals(msgspec.Struct, frozen=True):
    """An event for this component: publish these signals to all members."""

    signals: tuple[ClusterSignal, ...]


class ProgramLeader(Agent):
    """The component `balancing`: places programs and answers workers, while its node leads."""

    name = "balancing"

    def __init__(self, node: LeaderContext) -> None:
        super().__init__()
        self._node = node
        self._clock = node.clock
        self._notify = functools.partial(node.log, self.name)
        self._quorate_since = math.inf
        """When this side last got the quorum, by the wall clock."""
        self._fencing: dict[NodeId, None] = {}
        """The hosts for which `fencing.command` runs now."""
        self._nursery: trio.Nursery | None = None
        self._reader = StoredReader()
        self._damaged: Mapping[str, str] = {}
        self._term: _Term | None = None
        self._term_lock = trio.Lock()
        self._news = trio.Event()
        self._urgent_news = trio.Event()
        """Ends the pause after a decision."""
        self._upkeep = SecretUpkeep(node)
        self._poke_at = -math.inf
        self._offers_at = -math.inf
        self._query_at = math.inf
        """When the keepers have to be asked again."""
        self._pause_s = 0.0
        """How long news wait after a decision (`programs.pacing`)."""
        self._send: dict[str, SendToWorker] = {}
        """How to reach the worker of each session."""

    # --- the machine ------------------------------------------------------------------------

    def handle_event(self, event: Any, *, now: float) -> tuple[Effect, ...]:
        if not isinstance(event, _PublishSignals):
            return super().handle_event(event, now=now)
        return tuple(
            Emit(
                signal.type,
                signal.data,
                subject=str(signal.data["name"] or signal.data["node"]),
                scope=Scope.CLUSTER,
            )
            for signal in event.signals
        )

    def statistics(self) -> Mapping[str, Any]:
        term = self._term
        if term is None or term.leadership.has_ended:
            return {"leads": False}
        allocations = self._stored(term.leadership).allocations.values()
        held = collections.Counter(
            allocation.record.node for allocation in allocations if allocation.record.session
        )
        return {"leads": True, "agent_distribution": dict(held)}

    # --- interface ----------------------------------------------------------------------------

    def wake(self) -> None:
        """Decide now: this node has just become the leader, or its observer has news."""
        self._news.set()
        self._urgent_news.set()

    def lacks_renewal(self, session: str) -> bool:
        """Whether this node leads, and has had no renewal of this session in its term. An idle
        worker would send the next one too late for a fast failover."""
        leadership = self._node.leadership()
        if leadership is None:
            return False
        term = self._term
        if term is None or term.leadership is not leadership:
            return True
        return session not in term.director.worker_sessions.workers

    def receive_renewal(self, node: NodeId, renew: WorkerRenewal, send: SendToWorker) -> None:
        """Take the renewal of a worker on `node`. If this node leads, it answers with `send`, and
        later sends a `Poke` whenever that session has new orders."""
        if self._nursery is not None and self._node.leadership() is not None:
            self._nursery.start_soon(self._answer, node, renew, send)

    def receive_report(self, report: KeeperReport) -> None:
        """Take a keeper's reply to a query of this node."""
        term = self._term
        if term and term.director.keeper_queries.reported(report, now=self._clock.now()):
            self.wake()

    async def overview(self, ask: OverviewRequest) -> Overview:
        """This leader's view of the programs, including every change that was committed when
        this was called."""
        leadership = self._node.leadership()
        if leadership is not None and self._is_idle(leadership):
            is_leader = await self._is_confirmed(leadership)
            return Overview(is_leader=is_leader)  # a query writes nothing to the log
        term = await self._lead()
        if term is None or not await self._is_confirmed(term.leadership):
            return Overview(is_leader=False)
        stored = self._stored(term.leadership)
        now = self._clock.now()
        names = self._node.names()
        count = term.leadership.count
        overview = term.director.overview(ask, stored, names, now=now, count=count)
        if ingress.NAME in overview.programs:
            report = ingress_report(term.leadership.read, overview.instances)
            overview = msgspec.structs.replace(overview, ingress=report)
        can_fence = bool(self._node.config.fencing.command)
        is_full = term.leadership.is_store_full
        return msgspec.structs.replace(overview, can_fence=can_fence, is_store_full=is_full)

    # --- renewals -----------------------------------------------------------------------------

    async def _answer(self, node: NodeId, renew: WorkerRenewal, send: SendToWorker) -> None:
        term = await self._lead()
        if term is None:
            return
        worker_sessions = term.director.worker_sessions
        worker = worker_sessions.workers.get(renew.session)
        before = worker.renew if worker is not None else None
        if not worker_sessions.receive(node, renew, self._clock.now()):
            return  # a newer renewal has overtaken this one
        self._send[renew.session] = send
        if before is None or _news(before) != _news(renew):
            self._news.set()
        if not await self._is_confirmed(term.leadership) or self._term is not term:
            return  # another node may lead by now
        stored = self._stored(term.leadership)
        reply = term.director.answer(renew, stored, now=self._clock.now())
        if reply is None:
            return
        if reply.orders is not None:
            secrets_of = functools.partial(self._secrets, term.leadership)
            token_of = functools.partial(self._token, term.leadership)
            reply = fitted(reply, renew, secrets_of, token_of)
            sent = worker_sessions.workers[renew.session].sent_orders
            reply = sent.shortened(reply, renew, cluster_version=self._node.cluster_version())
        if not reply.is_closed and renew.knows(features.KEEPERS):
            reply = msgspec.structs.replace(reply, offer=self._offer(term, renew.session, stored))
        send(reply)

    def _offer(self, term: _Term, session: str, stored: StoredPrograms) -> LeaseOffer | None:
        now = self._clock.now()
        if now >= self._offers_at:
            if not features.KEEPERS.in_cluster(self._node.cluster_version()):
                return None
            self._offers_at = now + OFFERS_CACHE_S
            term.offers.update(term.leadership.voters, self._node.members(), now=now)
        return term.offers.offer(session, stored, now=now, wall=self._clock.wall())

    def _disks(self) -> Disks:
        full = self._node.full_members()
        store = self._node.store()
        if not full or store is None or (electorate := store.configuration) is None:
            return NO_FULL_DISKS
        alive = {each.id for each in self._node.members() if each.state is MemberState.ALIVE}
        voters = (NodeId(voter.node) for voter in electorate.voters)
        with_space = tuple(node for node in voters if node in alive and node not in full)
        return Disks(tuple(full), with_space, electorate.majority)

    def _ask_keepers(self, term: _Term, stored: StoredPrograms, members: Iterable[NodeId]) -> None:
        queries = term.director.keeper_queries
        now = self._clock.now()
        for keeper, query in queries.due(stored, self._node.me, members, self._fresh_id, now=now):
            self._node.ask_keeper(keeper, query)
        self._query_at = queries.deadline

    def _fresh_id(self) -> int:
        return int.from_bytes(self._node.entropy.token_bytes(7))

    async def _is_confirmed(self, leadership: Leadership) -> bool:
        """Whether a majority confirms this leader, in a round that begins now."""
        try:
            await leadership.confirm(deadline=self._clock.now() + LEASE_S)
        except Refused:
            return False
        return not leadership.has_ended and self._node.verdict().may_act

    def _secrets(self, leadership: Leadership, run: RunInstance) -> dict[str, bytes]:
        """The contents of an instance's secret files."""
        stored = self._stored(leadership)
        secrets_id = stored.programs[run.name].record.secrets_id
        secrets = self._unsealed(leadership, run.name, run.task.secrets, secrets_id)
        if not features.URL_PARTS.in_cluster(self._node.cluster_version()):
            return secrets
        return with_parts(
            secrets,
            lambda url: authority_of(url, stored.databases, leadership.read, self._node.keys()),
        )

    def _token(self, leadership: Leadership, name: str) -> bytes:
        """The token for a new instance of a program with `may`."""
        text = self._unsealed(leadership, name, (PROGRAM_TOKEN_FILE,)).get(PROGRAM_TOKEN_FILE, b"")
        token = parse_token(text.decode())
        if token is None or not features.OWN_GRANTS.in_cluster(self._node.cluster_version()):
            return text
        may = self._stored(leadership).programs[name].record.task.may
        return token.with_grants(may).text.encode()

    def _unsealed(
        self, leadership: Leadership, name: str, files: tuple[str, ...], secrets_id: str = ""
    ) -> dict[str, bytes]:
        """If one file is out of reach, the instance gets none, and its worker reports that they
        are missing."""
        try:
            return contents(self._node.keys(), name, files, leadership.read, secrets_id)
        except LocalError as error:
            fields = {"program": name, "reason": str(error)}
            self._notify(Notify("programs.secret.unreadable", Severity.ERROR, fields))
            return {}

    # --- decisions ----------------------------------------------------------------------------

    async def serve(self) -> None:
        """Schedule the programs, until cancelled."""
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            try:
                with serving(self._node.streams, {Purpose.PROGRAMS: self._serve}, nursery):
                    await self._schedule_forever()
            finally:
                self._nursery = None

    async def _schedule_forever(self) -> None:
        while True:
            self._news = trio.Event()
            self._urgent_news = trio.Event()
            if not self._node.verdict().may_act:
                self._quorate_since = math.inf
            elif self._quorate_since == math.inf:
                self._quorate_since = self._clock.wall()
            has_committed = await self._schedule()
            decide_at = self._decide_at()
            if self._pause_s:
                with self._clock.move_on_at(min(self._clock.now() + self._pause_s, self._query_at)):
                    await self._urgent_news.wait()
            if not has_committed:
                with self._clock.move_on_at(decide_at):
                    await self._news.wait()

    def _decide_at(self) -> float:
        """When the director decides again, unless there is news."""
        store = self._node.store()
        now = self._clock.now()
        leads = store is not None and store.leads()
        leadership = self._node.leadership()
        if not leads or (leadership is not None and self._is_idle(leadership)):
            return next_poll(now, IDLE_INTERVAL_S)
        return min(now + DECIDE_INTERVAL_S, self._query_at)

    async def _schedule(self) -> bool:
        """As leader, commit the director's next decisions. Returns whether there were any, because
        further decisions may follow from them."""
        leadership = self._node.leadership()
        self._pause_s = 0.0
        self._query_at = math.inf
        if leadership is None:
            return False
        if self._node.verdict().may_act:
            upkeep = self._upkeep.due(self._stored(leadership), leadership.read)
            await leadership.commit(upkeep, deadline=self._clock.now() + COMMIT_TIMEOUT_S)
        term = None if self._is_idle(leadership) else await self._lead()
        if term is None:
            return False
        stored = self._stored(term.leadership)
        now = self._clock.now()
        names = self._node.names()
        wall = self._clock.wall()
        since = self._quorate_since
        if (observer := self._node.observer()) is not None:
            term.director.worker_sessions.observe(observer, stored.sessions, now)
        left = [each.id for each in self._node.members() if each.state is MemberState.LEFT]
        disks = self._disks()
        steps = term.director.decide(
            stored, names, now=now, wall=wall, quorate_since=since, left=left, disks=disks
        )
        # With a full disk, a program might stop for a move that cannot be completed.
        if self._node.config.cluster.auto_rebalance and not disks.full:
            steps += term.director.rebalance(stored, names, now=now)
        self._pause_s = pause_s(len(stored.programs), each_s=DECISION_PAUSE_S)
        self._publish(term.director.outcome.alerts)
        self._ask_keepers(term, stored, names)
        if await self._commit(term, steps):
            if self._pause_s and self._stored(term.leadership).sessions is stored.sessions:
                self._poke(term)  # the workers need not wait for the next decision
            else:
                self._pause_s = 0.0  # the instances of a closed session need other hosts now
            return True
        self._poke(term)
        for host in to_try(term.director.outcome.to_fence, stored.fences, wall):
            if host.node not in self._fencing and self._nursery is not None:
                self._fencing[host.node] = None
                self._nursery.start_soon(self._fence, term, host)
        return False

    async def _fence(self, term: _Term, host: UnresponsiveHost) -> None:
        """Fence an unresponsive host, and store the result."""
        try:
            if not await self._is_confirmed(term.leadership):
                return
            if term.leadership.is_out_of_reach:
                return  # the host may be healthy, and its renewals do not arrive here
            stored = self._stored(term.leadership)  # it includes all that others have decided
            records = (entry.record for entry in stored.sessions.values())
            if any(each.node == host.node and not each.may_be_clone for each in records):
                return  # it is back
            last = stored.fences.get(host.node)
            reason = await fence_host(self._node, host)
            fence = Fence(session=host.session, wall=self._clock.wall(), why=reason)
            name = self._node.names().get(host.node, host.node[:8])
            fields = {"name": "", "node": name, "programs": host.programs, "why": reason}
            signal = ClusterSignal(f"cluster.host.{'unfenced' if reason else 'fenced'}", fields)
            is_new = last is None or (last.record.session, last.record.why) != (
                host.session,
                reason,
            )
            # Meanwhile, an operator may have confirmed that the host is off.
            expected = last.revision if last is not None else 0
            put = Put(FENCES + host.node, record_bytes(fence), expected=expected)
            await self._commit(term, [PlannedChange(put, (signal,) if is_new else ())])
            self._news.set()
        finally:
            del self._fencing[host.node]

    def _is_idle(self, leadership: Leadership) -> bool:
        """Whether there are no programs, no worker has reported in this term, and no `muster
        resume` or pause waits for the director."""
        if self._term is not None and self._term.leadership is leadership:
            return False
        stored = self._stored(leadership)
        is_awaited = (stored.is_held and stored.may_resume) or stored.pause
        return not (stored.programs or stored.allocations or stored.sessions or is_awaited)

    async def _lead(self) -> _Term | None:
        """The present term, which begins here if it is new. None if another node leads, or if this
        one may not act."""
        async with self._term_lock:
            leadership = self._node.leadership()
            if leadership is None or not self._node.verdict().may_act:
                return None
            if self._term is None or self._term.leadership is not leadership:
                deadline = self._clock.now() + COMMIT_TIMEOUT_S
                if await leadership.commit([NOTHING], deadline=deadline) == [None]:
                    return None
                settings = self._node.config.cluster
                director = Director(
                    now=self._clock.now(),
                    term=leadership.term,
                    strategy=settings.placement,
                    boot_s=settings.hosts_boot_within_s,
                    trials=Trials(self._node.cluster_version, leadership.has_saved),
                    images=Images(leadership.read),
                    members=self._node.members,
                )
                self._term = _Term(leadership, director)
                self._send = {}
                self._offers_at = -math.inf
            return self._term

    async def _commit(self, term: _Term, steps: list[PlannedChange]) -> bool:
        """Commit these steps, and publish the signals of those that took effect. False if none
        did."""
        operations = [step.operation for step in steps]
        deadline = self._clock.now() + COMMIT_TIMEOUT_S
        results = await term.leadership.commit(operations, deadline=deadline)
        pairs = zip(steps, results, strict=True)
        done = [step for step, result in pairs if _took_effect(result)]
        self._publish(tuple(signal for step in done for signal in step.signals))
        return bool(done)

    def _publish(self, signals: tuple[ClusterSignal, ...]) -> None:
        """Publish signals to all members, and pass them to the sender of alerts."""
        if not signals:
            return
        assert self._nursery is not None
        self.post(_PublishSignals(signals))
        for signal in signals:
            self._node.alert_program(signal)

    def _poke(self, term: _Term) -> None:
        """Ask those workers to renew that have new orders."""
        workers = term.director.worker_sessions.workers
        self._send = {session: send for session, send in self._send.items() if session in workers}
        now = self._clock.now()
        if now < self._poke_at:
            return  # the next decision pokes, and regular renewals bring the orders, too
        self._poke_at = max(self._poke_at, now - POKE_BURST_S)
        for session in term.director.news(self._stored(term.leadership)):
            if session in self._send:
                self._poke_at += POKE_INTERVAL_S
                self._send[session](Poke())

    def _stored(self, leadership: Leadership) -> StoredPrograms:
        """The records in this node's replica of the store."""
        cluster = self._node.cluster_identity.cluster
        stored = self._reader.read(leadership.read, cluster, entries=leadership.entries)
        for key, reason in self._reader.damaged.items():
            if key not in self._damaged:
                fields = {"key": key.removeprefix(PREFIX), "reason": reason}
                self._node.log(
                    self.name, Notify("programs.record.unreadable", Severity.ERROR, fields)
                )
        self._damaged = self._reader.damaged
        return stored

    # --- streams of other nodes -----------------------------------------------------------------

    async def _serve(self, connection: PeerConnection) -> None:
        """Answer another node's renewals and queries. Errors: RemoteError."""
        node = NodeId(connection.peer.node_id)
        outbox = MessageOutbox(connection.send, messages_max=REPLIES_MAX)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(outbox.run)
            while data := await connection.receive():
                message = _REQUESTS.decode(data)
                # Each renewal gets a task of its own, because its reply waits for a majority.
                if isinstance(message, WorkerRenewal):
                    self.receive_renewal(node, message, lambda reply: outbox.add(encode(reply)))
                    continue
                overview = encode(await self.overview(message))
                if len(overview) > FRAME_BYTES_MAX:
                    raise RemoteError("programs", "there are too many programs for one message")
                outbox.add(overview)
            nursery.cancel_scope.cancel()


def _took_effect(result: StoreResult | None) -> bool:
    if isinstance(result, Transacted):
        return result.succeeded
    return isinstance(result, Done | NotFound)  # `NOTHING` finds nothing to delete


def _news(renew: WorkerRenewal) -> tuple[object, ...]:
    """The part of a renewal after which the director may have something to do."""
    phases = tuple(
        (state.epoch, state.phase, [(x.phase, x.serves) for x in state.members + state.candidates])
        for state in renew.states
    )
    session = renew.replaces, renew.is_new, renew.is_leaving, renew.extension, renew.lease.terms
    return phases, renew.fits, renew.images, session
