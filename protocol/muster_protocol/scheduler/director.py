"""The leader's scheduler: its replies to workers, and which host runs which instance.

`decide` compares the store's records with the reports of the workers, and returns the next changes
of the store. The caller commits them and calls it again. Only the reports live in memory. So a new
leader continues where the last one stopped, as soon as the workers have renewed their sessions.
Each decision leaves an `Outcome`, from which `worker_orders` and `overviews` write the replies.

A running instance is never taken from an open session. Its worker gets the order to stop it, and
the instance is free when the worker reports its end. A stop, a new version, a move and a drain all
work this way.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Iterable, Mapping
from typing import Final

from msgspec.structs import replace

from muster_protocol.base import features
from muster_protocol.membership.member import MemberView
from muster_protocol.programs.exchange import RenewalReply, WorkerRenewal
from muster_protocol.programs.records import MOVES, PAUSE, SESSIONS, WorkerSession, record_bytes
from muster_protocol.scheduler.capacity import Shortage
from muster_protocol.scheduler.changes import ClusterSignal, PlannedChange
from muster_protocol.scheduler.checks import Checks
from muster_protocol.scheduler.conversions import Conversions
from muster_protocol.scheduler.decision import Decision
from muster_protocol.scheduler.drains import drain_changes
from muster_protocol.scheduler.evictions import NO_FULL_DISKS, Disks, Evictions
from muster_protocol.scheduler.former_cluster import FormerCluster
from muster_protocol.scheduler.images import Images
from muster_protocol.scheduler.instances import CLOCK_SKEW_S
from muster_protocol.scheduler.keeper_queries import KeeperQueries
from muster_protocol.scheduler.list_holders import ListHolders
from muster_protocol.scheduler.member_runs import stale_jobs
from muster_protocol.scheduler.member_updates import stale_updates
from muster_protocol.scheduler.moves import MoveTracker
from muster_protocol.scheduler.outcome import Outcome
from muster_protocol.scheduler.overview import Overview, OverviewRequest
from muster_protocol.scheduler.overviews import Overviews
from muster_protocol.scheduler.placement import Strategy
from muster_protocol.scheduler.plan import Plan
from muster_protocol.scheduler.rebalancing import Rebalancing
from muster_protocol.scheduler.replicas import Replicas
from muster_protocol.scheduler.returning_hosts import ReturningHosts
from muster_protocol.scheduler.shards import ShardSignals
from muster_protocol.scheduler.starting_hosts import StartingHosts
from muster_protocol.scheduler.stored import InstanceKey, PendingPrograms, StoredPrograms
from muster_protocol.scheduler.survey import Survey
from muster_protocol.scheduler.trials import Trials, stale_rollouts
from muster_protocol.scheduler.withdrawals import Withdrawals
from muster_protocol.scheduler.worker_orders import Orders
from muster_protocol.scheduler.worker_sessions import ReportedWorker, WorkerSessions
from muster_protocol.store.commands import Delete, Put
from muster_protocol.types import NodeId
from muster_protocol.volumes.start_rules import BOOT_S

NEW_LEADER_DELAY_S: Final = 1.5
"""A new leader assigns no instance to a host before this time has passed. Otherwise, the first host
that reports would get them all."""

CLOCK_JUMP_QUIET_S: Final = 10.0
"""How long missed runs are not reported after the wall clock was set ahead."""

SHORTAGE_INTERVAL_S: Final = 1.0
"""How often the leader works out for one host whether the others could take its programs."""


class Director:
    """The decisions of one leader, in one term. Make it when the leader has applied an entry of its
    own term. Before that, its replica of the store may lack its predecessors' assignments."""

    def __init__(
        self,
        *,
        now: float,
        term: int = 0,
        strategy: Strategy = "weighted",
        boot_s: float = BOOT_S,
        trials: Trials | None = None,
        images: Images | None = None,
        members: Callable[[], Iterable[MemberView]] = tuple,
    ) -> None:
        """`boot_s`: as in `KnownData`. `members`: gives the present view of the gossip."""
        self.worker_sessions = WorkerSessions(now=now)
        self._trials = trials or Trials()
        self._images = images or Images()
        self._conversions = Conversions()
        self._withdrawals = Withdrawals()
        self._survey = Survey(self.worker_sessions, strategy)
        self._returning = ReturningHosts(self._survey, now=now)
        self._starting = StartingHosts(self._survey, members, self._trials.cluster_version)
        self._replicas = Replicas(self.worker_sessions, self._returning, boot_s=boot_s)
        self._evictions = Evictions(self._survey)
        self._former = FormerCluster(self._trials.cluster_version, now=now)
        self.keeper_queries = KeeperQueries(
            self.worker_sessions, self._evictions, self._former, self._returning
        )
        self.outcome = Outcome()
        self._since = now
        self._decided = now
        self._clock_jumped = -math.inf
        """When the wall clock was last set ahead."""
        self._tracker = MoveTracker()
        self._rebalancing = Rebalancing(now=now)
        self._unchecked: list[ReportedWorker] = []
        """The hosts whose shortage has to be found out again."""
        self._shortage_checked = -math.inf
        self._pending = PendingPrograms()
        self._shard_signals = ShardSignals()
        self._checks = Checks()
        self._lists = ListHolders(
            self.worker_sessions, self._trials.cluster_version, term=term, now=now
        )
        self._orders = Orders(
            self._survey, self._checks, self._images, self._lists, self._trials.cluster_version
        )
        self._overviews = Overviews(
            self._survey,
            self._checks,
            self._images,
            self._lists,
            self._replicas,
            self._trials,
            self._rebalancing,
            self._starting,
        )
        self._digests: dict[str, bytes] = {}
        """For each session, the digest of the newest orders that were sent or announced to it."""

    # --- renewals ---------------------------------------------------------------------------

    def answer(
        self, renew: WorkerRenewal, stored: StoredPrograms, *, now: float
    ) -> RenewalReply | None:
        """The reply to a renewal. Call this only after a majority has confirmed this leader in a
        round that began after the renewal arrived. None: this session gets no reply now."""
        session = renew.session
        worker_sessions = self.worker_sessions
        revision = stored.revision
        if stored.is_held or session not in stored.sessions:
            # A new session gets its reply once the store has it. Any other one is over.
            will_open = renew.is_new and worker_sessions.may_answer(session)
            closed = RenewalReply(renew.number, session, is_closed=True, revision=revision)
            return None if will_open else closed
        if session not in worker_sessions.workers or not worker_sessions.may_answer(session):
            return None  # the session is about to be closed: a reply would prolong it
        worker_sessions.answered(session, now)
        outline = self._orders.outline(session, stored, self.outcome)
        digest = outline.digest()
        self._digests[session] = digest
        extension = stored.sessions[session].record.extension
        reply = RenewalReply(renew.number, session, digest, revision=revision, extension=extension)
        reply = replace(reply, wants_names=self._lists.wants_names(session))
        if renew.orders_digest == digest:
            return reply
        orders = self._orders.write(outline, session, stored)
        return replace(reply, orders=orders, lookups=outline.lookups)

    def news(self, stored: StoredPrograms) -> list[str]:
        """The sessions that should renew now, because their orders have changed. Each change is
        announced once. A worker that misses the announcement gets the orders with its next
        renewal."""
        digests = {
            session: self._orders.outline(session, stored, self.outcome).digest()
            for session in self.worker_sessions.workers
            if session in stored.sessions
        }
        changed = [session for session in digests if self._digests.get(session) != digests[session]]
        self._digests = digests
        return list(dict.fromkeys((*changed, *filter(self._lists.awaits_names, digests))))

    # --- changes of the store ---------------------------------------------------------------

    def decide(
        self,
        stored: StoredPrograms,
        names: Mapping[NodeId, str],
        *,
        now: float,
        wall: float,
        quorate_since: float = 0.0,
        left: Collection[NodeId] = (),
        disks: Disks = NO_FULL_DISKS,
    ) -> list[PlannedChange]:
        """The next changes. The caller commits them all before it calls this again. `names`: of the
        nodes. `quorate_since`: as in `KnownData`. `left`: the nodes that have left for good."""
        changes = self._sessions(stored, now) + _ended_pause(stored, wall)
        if wall - self.outcome.wall - (now - self._decided) > CLOCK_SKEW_S:
            self._clock_jumped = now
        self._decided = now
        shared = self._shared_facts(stored, names)
        # `pending` has only the programs with something to decide.
        pending = self._pending.select(stored, self.worker_sessions.changed, shared)
        self.worker_sessions.changed = {}
        hosts = self._survey.hosts(stored, names, self.outcome, pending)
        states = self._survey.states(pending, self._evictions.ended(stored, now=now))
        self._returning.update(stored, now=now)
        self._replicas.bind(pending, hosts)
        changes += self._replicas.follow(
            names,
            left=left,
            quorate_since=quorate_since,
            cluster_version=self._trials.cluster_version(),
            now=now,
            wall=wall,
        )
        self._rebalancing.add_loads(hosts, now=now)
        may_assign = now - self._since >= NEW_LEADER_DELAY_S or self._is_failing_over(stored)
        shortages = self._shortages(stored, names, now) if may_assign else self.outcome.shortages
        changes += self._lists.update(stored, names, now)
        decision = Decision(
            pending,
            hosts,
            states,
            self._replicas,
            lists=self._lists,
            returning=self._returning,
            starting=self._starting.find(stored, now=now),
            rollouts=self._trials.rollouts(pending),
            checks=self._checks.since,
            missed=self.outcome.missed,
            leaving=self.outcome.leaving,
            sessions=self.worker_sessions,
            has_clock_jumped=now - self._clock_jumped < CLOCK_JUMP_QUIET_S,
            may_assign=may_assign,
            full_disks=disks.full,
            cluster_version=self._trials.cluster_version(),
            now=now,
            wall=wall,
        )
        plan = Plan(decision)
        plan.make()
        changes += self._evictions.decide(stored, decision, disks)
        changes += self._trials.decide(decision) + stale_rollouts(stored)
        changes += drain_changes(stored, names, self._unheard_s, wall=wall)
        duplicated = self._new_duplicates(decision)
        changes += self._tracker.cancel_overdue(pending, hosts, decision.notes, now=now)
        self._tracker.timeouts = self.worker_sessions.timeouts
        moves = self._tracker.update(pending, hosts, states, decision.leaving, now=now)
        classes = self._survey.held_in(stored).classes
        deduplicated = self._shard_signals.deduplicated
        alerts = deduplicated((*duplicated, *moves), classes, now=now)
        self._pending.decided(decision.unsettled(), (*self._tracker.under_way, *pending.moves))
        self._withdrawals.update(decision)
        updates = self._withdrawals.due_updates(decision, plan.updates)
        outcome = self._outcome(decision, stored)
        self.outcome = replace(outcome, names=dict(names), alerts=alerts, shortages=shortages)
        changes += self._pins(stored, decision)
        checks = {**dict.fromkeys(self._endangered(stored, now), now), **decision.checks}
        self._checks.update(checks, stored, self._survey.open_workers(stored).values(), now=now)
        changes += decision.changes + updates + stale_updates(stored) + stale_jobs(stored)
        changes += self._conversions.decide(decision)
        return [
            replace(each, signals=deduplicated(each.signals, classes, now=now)) for each in changes
        ]

    def _unheard_s(self, session: str) -> float:
        worker = self.worker_sessions.workers.get(session)
        return math.inf if worker is None else self._decided - worker.heard_at

    def _is_failing_over(self, stored: StoredPrograms) -> bool:
        """Whether a session has timed out, and all others have reported. A new leader then has no
        reason to wait."""
        sessions = self.worker_sessions
        return bool(sessions.timeouts) and stored.sessions.keys() <= sessions.workers.keys()

    def _endangered(self, stored: StoredPrograms, now: float) -> list[str]:
        """The programs that other hosts have to take over if a silent host does not come back."""
        held = self._survey.held_in(stored).by_session
        return [
            name
            for session in self.worker_sessions.suspects(stored.sessions, now)
            for (name, _), _ in held.get(session, ())
            if name in stored.programs and not stored.programs[name].record.everywhere
        ]

    def _pins(self, stored: StoredPrograms, decision: Decision) -> list[PlannedChange]:
        """The changes that store digests. A new leader first gives the hosts time to report."""
        now = decision.now
        if not features.DIGESTS.in_cluster(decision.cluster_version):
            return []
        self._images.update(
            stored,
            self._survey.open_workers(stored).values(),
            self.outcome.names,
            now=now,
            cluster_version=decision.cluster_version,
        )
        pins = self._images.pins(now=now) if decision.may_assign else {}
        decision.checks |= dict.fromkeys(pins, now)  # all hosts get their time to check the digests
        return [change for changes in pins.values() for change in changes]

    def _new_duplicates(self, decision: Decision) -> list[ClusterSignal]:
        """An alert only for instances whose hosts have changed since the last decision."""
        return [
            _duplicate_signal(instance, nodes, decision.stored)
            for instance, nodes in decision.duplicates.items()
            if self.outcome.duplicates.get(instance) != nodes
        ]

    def _outcome(self, decision: Decision, stored: StoredPrograms) -> Outcome:
        return Outcome(
            wall=decision.wall,
            former_hosts=tuple(self._former.hosts),
            heard_former_hosts=self._former.heard,
            to_fence=decision.fencing.overdue(self.worker_sessions.timeouts, decision.wall),
            notes=decision.notes,
            refused=decision.refused,
            refused_on=self._survey.refusal_facts(stored),
            unloadable=decision.unloadable,
            duplicates=decision.duplicates,
            missed=decision.missed,
            port_targets=decision.port_targets(),
            leaving=decision.leaving,
            leaving_epochs=tuple(stored.allocations[each].revision for each in decision.leaving),
            stopping=self._withdrawals.stopping,
            withdrawn=self._withdrawals.epochs,
            withdrawn_members=self._withdrawals.members,
            data_orders=self._replicas.orders,
            hand_overs=self._replicas.hand_overs,
        )

    def rebalance(
        self, stored: StoredPrograms, names: Mapping[NodeId, str], *, now: float
    ) -> list[PlannedChange]:
        """Begin the moves that even out the load, if it is time for them. Call it after `decide`.
        None begins while another one is under way."""
        is_busy = stored.is_held or stored.moves or self._tracker.under_way
        if is_busy or not self._rebalancing.is_due(now=now):
            return []
        hosts = self._survey.hosts(stored, names, self.outcome)
        changes = []
        for move in self._rebalancing.begin(stored, hosts, now=now, wall=self.outcome.wall):
            self._tracker.reasons[move.name, move.slot] = move.why
            key = f"{MOVES}{move.name}/{move.slot}"
            target = record_bytes(hosts.name(move.to))
            changes.append(PlannedChange(Put(key, target, expected=0)))
        return changes

    def _shortages(
        self, stored: StoredPrograms, names: Mapping[NodeId, str], now: float
    ) -> Mapping[str, Shortage | None]:
        """Find out whether all programs would find enough memory if the next host died. That may
        take 0.1 s for all hosts, so this checks one in `SHORTAGE_INTERVAL_S`."""
        if now - self._shortage_checked < SHORTAGE_INTERVAL_S:
            return self.outcome.shortages
        self._shortage_checked = now
        if not self._unchecked:
            classes = self._survey.held_in(stored).classes
            workers = self._survey.open_workers(stored)
            self._survey.memory.read(workers, stored.allocations, classes=classes, now=now)
            self._unchecked = list(workers.values())
        if self._unchecked:
            worker = self._unchecked.pop()
            programs = stored.programs
            held = self._survey.held_in(stored).by_session.get(worker.renew.session, ())
            held_programs = [(n, programs[n].record) for (n, _), _ in held if n in programs]
            hosts = self._survey.hosts(stored, names, self.outcome)
            shortage = hosts.shortage(worker.node, held_programs)
            return {**self.outcome.shortages, worker.node: shortage}
        return self.outcome.shortages

    def _sessions(self, stored: StoredPrograms, now: float) -> list[PlannedChange]:
        """Close, open and change sessions. None opens while the programs are on hold, and those of
        the former cluster get no reply."""
        sessions = stored.sessions
        closing = self.worker_sessions.to_close(stored, now)
        opening = self.worker_sessions.to_open(stored, now)
        self.worker_sessions.forget(sessions, now)
        changes = [
            PlannedChange(Delete(SESSIONS + each, sessions[each].revision)) for each in closing
        ]
        former = self._former.decide(stored, self.worker_sessions.workers.values(), now=now)
        changes = former + changes
        if stored.is_held:
            for worker in opening:
                worker.has_seen_hold = True
            return changes
        for worker in opening:
            record = record_bytes(self._first_record(worker, stored))
            changes.append(PlannedChange(Put(SESSIONS + worker.renew.session, record, expected=0)))
        for session, changed in self.worker_sessions.to_change(sessions):
            put = Put(SESSIONS + session, record_bytes(changed), sessions[session].revision)
            changes.append(PlannedChange(put))
        return changes

    def _first_record(self, worker: ReportedWorker, stored: StoredPrograms) -> WorkerSession:
        if worker.has_seen_hold or not features.CLONES.in_cluster(self._trials.cluster_version()):
            return WorkerSession(node=worker.node)
        allocations = (entry.record for entry in stored.allocations.values())
        unfenced = {each.unfenced for each in allocations if each.node == worker.node}
        may_be_clone = bool(unfenced - {"", *worker.renew.replaces})
        return WorkerSession(node=worker.node, may_be_clone=may_be_clone)

    def overview(
        self,
        ask: OverviewRequest,
        stored: StoredPrograms,
        names: Mapping[NodeId, str],
        *,
        now: float,
        count: Callable[[str], int] = lambda _: 0,
    ) -> Overview:
        """The reply to a user's question. The loads in it may be some seconds old. `count`: see
        `Registry.count`."""
        return self._overviews.answer(ask, stored, names, self.outcome, now=now, count=count)

    def _shared_facts(self, stored: StoredPrograms, names: Mapping[NodeId, str]) -> object:
        """The hosts, the state of the cluster, the sessions, the drains, the fences and the names:
        all that the decisions about all programs share. While this is equal, only the programs with
        news need another decision."""
        hosts = [
            (session, worker.node, worker.renew.facts, worker.renew.is_leaving)
            for session, worker in self._survey.open_workers(stored).items()
        ]
        cluster = stored.cluster, stored.home, stored.may_resume, self._trials.are_on
        return hosts, cluster, stored.sessions, stored.drains, stored.fences, dict(names)


def _ended_pause(stored: StoredPrograms, wall: float) -> list[PlannedChange]:
    """Delete a pause that is over, or that a former cluster has made."""
    pause = stored.pause
    if pause is None or (pause.record.left_s(wall) and not stored.is_held):
        return []
    return [PlannedChange(Delete(PAUSE, pause.revision))]


def _duplicate_signal(
    instance: InstanceKey, nodes: list[str], stored: StoredPrograms
) -> ClusterSignal:
    """The alert for an instance whose unit or address is on too many hosts."""
    name, slot = instance
    units = stored.programs[instance[0]].record.task.units
    data = {"name": name, "slot": slot, "nodes": nodes, "is_unit": bool(units)}
    return ClusterSignal("cluster.agent.doubled", data)
