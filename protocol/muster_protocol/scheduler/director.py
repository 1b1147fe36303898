"""The leader's scheduler: its replies to workers, and which host runs which instance.

`decide` compares the store's records with the reports of the workers, and returns the next changes
of the store. The caller commits them and calls it again. Only the reports live in memory. So a new
leader continues where the last one stopped, as soon as the workers have renewed their sessions.

A running instance is never taken from an open session. Its worker gets the order to stop it, and
the instance is free when the worker reports its end. A stop, a new version, a move and a drain all
work this way.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from typing import Final

from msgspec.structs import replace

from muster_protocol.base import features
from muster_protocol.programs.exchange import (
    CheckProgram,
    DataOrder,
    InstanceState,
    Order,
    RenewalReply,
    RunInstance,
    StopInstance,
    WorkerRenewal,
    digest_of,
)
from muster_protocol.programs.failover import EXTENDED_TIMEOUT_S
from muster_protocol.programs.members import digests_of
from muster_protocol.programs.reasons import Reason
from muster_protocol.programs.records import (
    CLUSTER,
    MOVES,
    SESSIONS,
    STATES,
    Allocation,
    Program,
    StoredRecord,
    Task,
    WorkerSession,
    record_bytes,
)
from muster_protocol.programs.schedule import ReportedMisses
from muster_protocol.scheduler.backends import only_routed, route_views, start_delay_s
from muster_protocol.scheduler.capacity import MemoryHistory, Shortage
from muster_protocol.scheduler.changes import ClusterSignal, PlannedChange
from muster_protocol.scheduler.checks import Checks, checked_task
from muster_protocol.scheduler.decision import Decision
from muster_protocol.scheduler.fencing import UnresponsiveHost
from muster_protocol.scheduler.held import HeldInstances, is_superseded, may_stay
from muster_protocol.scheduler.host_notes import (
    no_host_notes,
    no_other_host_notes,
    no_spare_notes,
    pulling_hosts,
)
from muster_protocol.scheduler.hosts import Hosts
from muster_protocol.scheduler.images import Images
from muster_protocol.scheduler.instances import CLOCK_SKEW_S
from muster_protocol.scheduler.member_updates import stale_updates
from muster_protocol.scheduler.moves import MoveTracker
from muster_protocol.scheduler.names import named_programs
from muster_protocol.scheduler.overview import (
    ChoiceView,
    HostView,
    InstanceView,
    NamedProgram,
    Overview,
    OverviewRequest,
    RouteView,
    instances_of,
)
from muster_protocol.scheduler.placement import Choice, Strategy
from muster_protocol.scheduler.plan import Plan
from muster_protocol.scheduler.port_usage import PortUsage, StoredPorts
from muster_protocol.scheduler.rebalancing import Rebalancing
from muster_protocol.scheduler.replicas import Replicas
from muster_protocol.scheduler.shards import ShardSignals
from muster_protocol.scheduler.stored import InstanceKey, PendingPrograms, StoredPrograms
from muster_protocol.scheduler.trials import Trials, stale_rollouts
from muster_protocol.scheduler.withdrawals import Withdrawals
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
        strategy: Strategy = "weighted",
        boot_s: float = BOOT_S,
        trials: Trials | None = None,
        images: Images | None = None,
    ) -> None:
        """`boot_s`: as in `KnownData`."""
        self.worker_sessions = WorkerSessions(now=now)
        self._replicas = Replicas(self.worker_sessions, boot_s=boot_s)
        self._trials = trials or Trials()
        self._images = images or Images()
        self._withdrawals = Withdrawals()
        self._strategy = strategy
        self.notes: Mapping[InstanceKey, Reason] = {}
        """Why an instance does not run yet, or does not leave its host yet."""
        self.to_fence: Mapping[str, UnresponsiveHost] = {}
        """The hosts that have to be fenced, by node."""
        self._refused: Mapping[InstanceKey, None] = {}
        self._unloadable: Mapping[InstanceKey, None] = {}
        self._refused_on: tuple[object, ...] = ()
        """The `_refusal_facts` of the newest decision."""
        self.alerts: tuple[ClusterSignal, ...] = ()
        """Signals to publish after `decide`, besides those of its changes."""
        self._since = now
        self._wall = math.inf
        """The wall time of the newest decision."""
        self._decided = now
        self._clock_jumped = -math.inf
        """When the wall clock was last set ahead."""
        self._tracker = MoveTracker()
        self._rebalancing = Rebalancing(now=now)
        self._memory = MemoryHistory()
        self._shortages: dict[str, Shortage | None] = {}
        """For each node: what would happen if it died."""
        self._unchecked: list[ReportedWorker] = []
        """The hosts for which this has to be found out again."""
        self._shortage_checked = -math.inf
        self._pending = PendingPrograms()
        self._held = HeldInstances(StoredPrograms())
        self._ports = StoredPorts(StoredPrograms())
        self._port_targets: Mapping[InstanceKey, str] = {}
        self._shard_signals = ShardSignals()
        self._duplicates: Mapping[InstanceKey, list[str]] = {}
        self._missed: Mapping[InstanceKey, ReportedMisses] = {}
        """The missed runs of each schedule that were reported."""
        self._leaving: Mapping[InstanceKey, None] = {}
        self._leaving_epochs: tuple[int, ...] = ()
        self._checks = Checks()
        self._names: Mapping[NodeId, str] = {}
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
        digest = self._digest(session, stored)
        self._digests[session] = digest
        extension = stored.sessions[session].record.extension
        reply = RenewalReply(renew.number, session, digest, revision=revision, extension=extension)
        if renew.orders_digest == digest:
            return reply
        lookups = self._images.of(worker_sessions.workers[session])
        return replace(reply, orders=self._orders(session, stored), lookups=lookups)

    def news(self, stored: StoredPrograms) -> list[str]:
        """The sessions that should renew now, because their orders have changed. Each change is
        announced once. A worker that misses the announcement gets the orders with its next
        renewal."""
        digests = {
            session: self._digest(session, stored)
            for session in self.worker_sessions.workers
            if session in stored.sessions
        }
        changed = [session for session in digests if self._digests.get(session) != digests[session]]
        self._digests = digests
        return changed

    def _digest(self, session: str, stored: StoredPrograms) -> bytes:
        """Equal for equal orders. They follow from revisions, which are shorter than the orders."""
        programs = stored.programs
        leaving = self._withdrawals.stopping
        orders = self._replicas.orders
        assigned = [
            (
                entry.revision,
                _revision(programs.get(instance[0])),
                instance in leaving,
                entry.record.version,
            )
            for instance, entry in self._held_in(stored).by_session.get(session, ())
        ]
        unexpected = [state.epoch for state in self._unexpected(session, stored)]
        checked = self._checked_by(session, stored)
        checks = [
            (
                name,
                programs[name].revision,
                self._checks.asked_at(name),
                self._checks.is_only_build(name),
                bool(self._checked_task(session, programs[name].record).blobs),
            )
            for name in checked
        ]
        data = [orders[each[0]] for each in assigned if each[0] in orders] if orders else ()
        sends = [(name, self._send(session, name)) for name in self._replicas.hand_overs]
        lookups = self._images.of(self.worker_sessions.workers[session])
        # The session's record is part of it, so that the worker hears of its extension at once.
        revision = stored.sessions[session].revision
        return digest_of((assigned, unexpected, checks, data, sends, lookups, revision))

    def _checked_by(self, session: str, stored: StoredPrograms) -> list[str]:
        worker = self.worker_sessions.workers[session]
        return self._checks.of(worker, self._names.get(worker.node, ""), stored)

    def _checked_task(self, session: str, program: Program) -> Task:
        worker = self.worker_sessions.workers[session]
        return checked_task(program, worker, self._names.get(worker.node, ""))

    def _send(self, session: str, name: str) -> DataOrder | None:
        """See `CheckProgram.send`."""
        hand_over = self._replicas.hand_overs.get(name)
        node = self.worker_sessions.workers[session].node
        return hand_over.order if hand_over is not None and hand_over.node == node else None

    def _unexpected(self, session: str, stored: StoredPrograms) -> list[InstanceState]:
        """The instances that this worker reports, although the store has not given them to it."""
        assigned = {
            entry.revision for _, entry in self._held_in(stored).by_session.get(session, ())
        }
        return [
            state
            for epoch, state in self.worker_sessions.workers[session].states.items()
            if epoch not in assigned and not may_stay(state, stored)
        ]

    def _orders(self, session: str, stored: StoredPrograms) -> tuple[Order, ...]:
        assigned = [
            self._order(instance, entry, stored)
            for instance, entry in self._held_in(stored).by_session.get(session, ())
        ]
        unexpected = [
            StopInstance(state.name, state.slot, state.epoch)
            for state in self._unexpected(session, stored)
        ]
        checks = [
            CheckProgram(
                name,
                program.version,
                self._checked_task(session, program),
                self._checks.asked_at(name),
                program.alike_since,
                self._send(session, name),
                may_load=True,
                only_build=self._checks.is_only_build(name),
                rules=program.image_rules,
            )
            for name in self._checked_by(session, stored)
            for program in [stored.programs[name].record]
        ]
        return (*assigned, *unexpected, *checks)

    def _order(
        self, instance: InstanceKey, entry: StoredRecord[Allocation], stored: StoredPrograms
    ) -> Order:
        name, slot = instance
        program = stored.programs.get(instance[0])
        stop = StopInstance(name, slot, entry.revision)
        # Its user has removed or stopped the program, or this instance has to leave its host.
        if (
            program is None
            or not program.record.is_wanted
            or instance in self._withdrawals.stopping
        ):
            return stop
        has_started = entry.revision in self.worker_sessions.workers[entry.record.session].states
        if not has_started and is_superseded(entry.record, program.record, stored.rollout(name)):
            return stop
        data = self._replicas.order(entry, program.record, is_trial=stored.is_gated(instance))
        version = entry.record.version
        task = program.record.task
        is_its_task = version == program.record.version or not has_started
        digests = digests_of(program.record) if task.members and is_its_task else None
        run = RunInstance(name, slot, entry.revision, version, task, data=data, digests=digests)
        return run if has_started else replace(run, delay_s=start_delay_s(stored, instance))

    # --- changes of the store ---------------------------------------------------------------

    def decide(
        self,
        stored: StoredPrograms,
        names: Mapping[NodeId, str],
        *,
        now: float,
        wall: float,
        quorate_since: float = 0.0,
    ) -> list[PlannedChange]:
        """The next changes. The caller commits them all before it calls this again. `names`: of the
        nodes. `quorate_since`: as in `KnownData`."""
        changes = self._sessions(stored, now)
        if wall - self._wall - (now - self._decided) > CLOCK_SKEW_S:
            self._clock_jumped = now
        self._wall = wall
        self._decided = now
        self._refused_on = self._refusal_facts(stored)
        shared = self._shared_facts(stored, names)
        # `pending` has only the programs with something to decide.
        pending = self._pending.select(stored, self.worker_sessions.changed, shared)
        self.worker_sessions.changed = {}
        hosts = self._hosts(stored, names, pending.allocations)
        states = self._states(pending)
        self._replicas.bind(pending, hosts)
        changes += self._replicas.follow(names, quorate_since=quorate_since, now=now, wall=wall)
        self._rebalancing.add_loads(hosts, now=now)
        may_assign = now - self._since >= NEW_LEADER_DELAY_S or self._is_failing_over(stored)
        if may_assign:
            self._find_shortage(stored, names, now)
        decision = Decision(
            pending,
            hosts,
            states,
            self._replicas,
            rollouts=self._trials.rollouts(pending),
            checks=self._checks.since,
            missed=self._missed,
            leaving=self._leaving,
            left=self.worker_sessions.left,
            has_clock_jumped=now - self._clock_jumped < CLOCK_JUMP_QUIET_S,
            may_assign=may_assign,
            cluster_version=self._trials.cluster_version(),
            now=now,
            wall=wall,
        )
        plan = Plan(decision)
        plan.make()
        changes += self._trials.decide(decision) + stale_rollouts(stored)
        duplicated = self._new_duplicates(decision)
        changes += self._tracker.cancel_overdue(pending, hosts, decision.notes, now=now)
        self._tracker.timeouts = self.worker_sessions.timeouts
        moves = self._tracker.update(pending, hosts, states, decision.leaving, now=now)
        classes = self._held_in(stored).classes
        deduplicated = self._shard_signals.deduplicated
        self.alerts = deduplicated((*duplicated, *moves), classes, now=now)
        self._pending.decided(decision.unsettled(), (*self._tracker.under_way, *pending.moves))
        self._remember(decision)
        self._names = names
        changes += self._pins(stored, decision)
        checks = {**dict.fromkeys(self._endangered(stored, now), now), **decision.checks}
        self._checks.update(checks, stored, self._open_workers(stored).values(), now=now)
        changes += decision.changes
        changes += self._withdrawals.due_updates(decision, plan.updates) + stale_updates(stored)
        return [
            replace(each, signals=deduplicated(each.signals, classes, now=now)) for each in changes
        ]

    def _is_failing_over(self, stored: StoredPrograms) -> bool:
        """Whether a session has timed out, and all others have reported. A new leader then has no
        reason to wait."""
        sessions = self.worker_sessions
        return bool(sessions.timeouts) and stored.sessions.keys() <= sessions.workers.keys()

    def _endangered(self, stored: StoredPrograms, now: float) -> list[str]:
        """The programs that other hosts have to take over if a silent host does not come back."""
        held = self._held_in(stored).by_session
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
        self._images.update(stored, self._open_workers(stored).values(), self._names, now=now)
        pins = self._images.pins(now=now) if decision.may_assign else {}
        decision.checks |= dict.fromkeys(pins, now)  # all hosts get their time to check the digests
        return [change for changes in pins.values() for change in changes]

    def _new_duplicates(self, decision: Decision) -> list[ClusterSignal]:
        """An alert only for instances whose hosts have changed since the last decision."""
        return [
            _duplicate_signal(instance, nodes, decision.stored)
            for instance, nodes in decision.duplicates.items()
            if self._duplicates.get(instance) != nodes
        ]

    def _remember(self, decision: Decision) -> None:
        """Store the results that orders, overviews and the next decision need."""
        self.notes = decision.notes
        self.to_fence = decision.fencing.overdue(self.worker_sessions.timeouts, decision.wall)
        self._refused = decision.refused
        self._unloadable = decision.unloadable
        self._leaving = decision.leaving
        self._leaving_epochs = tuple(
            decision.stored.allocations[each].revision for each in decision.leaving
        )
        self._withdrawals.update(decision)
        self._duplicates = decision.duplicates
        self._missed = decision.missed
        self._port_targets = decision.port_targets()

    def rebalance(
        self, stored: StoredPrograms, names: Mapping[NodeId, str], *, now: float
    ) -> list[PlannedChange]:
        """Begin the moves that even out the load, if it is time for them. Call it after `decide`.
        None begins while another one is under way."""
        is_busy = stored.is_held or stored.moves or self._tracker.under_way
        if is_busy or not self._rebalancing.is_due(now=now):
            return []
        hosts = self._hosts(stored, names, stored.allocations)
        changes = []
        for move in self._rebalancing.begin(stored, hosts, now=now, wall=self._wall):
            self._tracker.reasons[move.name, move.slot] = move.why
            key = f"{MOVES}{move.name}/{move.slot}"
            target = record_bytes(hosts.name(move.to))
            changes.append(PlannedChange(Put(key, target, expected=0)))
        return changes

    def _find_shortage(
        self, stored: StoredPrograms, names: Mapping[NodeId, str], now: float
    ) -> None:
        """Find out whether all programs would find enough memory if the next host died. That may
        take 0.1 s for all hosts, so this checks one in `SHORTAGE_INTERVAL_S`."""
        if now - self._shortage_checked < SHORTAGE_INTERVAL_S:
            return
        self._shortage_checked = now
        if not self._unchecked:
            classes = self._held_in(stored).classes
            self._memory.read(
                self._open_workers(stored), stored.allocations, classes=classes, now=now
            )
            self._unchecked = list(self._open_workers(stored).values())
        if self._unchecked:
            worker = self._unchecked.pop()
            programs = stored.programs
            held = self._held_in(stored).by_session.get(worker.renew.session, ())
            held_programs = [(n, programs[n].record) for (n, _), _ in held if n in programs]
            hosts = self._hosts(stored, names, stored.allocations)
            self._shortages[worker.node] = hosts.shortage(worker.node, held_programs)

    def _sessions(self, stored: StoredPrograms, now: float) -> list[PlannedChange]:
        """Close and open sessions.

        None opens while the programs are on hold, and those of the former cluster get no reply. So
        after `EXTENDED_TIMEOUT_S` nothing of that cluster runs any more, and this one may begin.
        The ordinary timeout would not do, because this store may lack the newest extensions.
        """
        sessions = stored.sessions
        closing = self.worker_sessions.to_close(sessions, now)
        opening = self.worker_sessions.to_open(sessions)
        self.worker_sessions.forget(sessions, now)
        changes = [
            PlannedChange(Delete(SESSIONS + each, sessions[each].revision)) for each in closing
        ]
        if stored.is_held:
            # The programs of a recovered or restored cluster, and `muster resume` has been given.
            if stored.may_resume and not sessions and now - self._since >= EXTENDED_TIMEOUT_S:
                changes.append(PlannedChange(Put(CLUSTER, stored.cluster.encode())))
            return changes
        for session, node in opening:
            record = record_bytes(WorkerSession(node=node))
            changes.append(PlannedChange(Put(SESSIONS + session, record, expected=0)))
        for session, changed in self.worker_sessions.to_change(sessions):
            put = Put(SESSIONS + session, record_bytes(changed), sessions[session].revision)
            changes.append(PlannedChange(put))
        return changes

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
        if ask.names:
            return Overview(is_leader=True, names=self._named_programs(stored))
        if ask.routes:
            leased = tuple(NodeId(entry.record.node) for entry in stored.sessions.values())
            return Overview(is_leader=True, routes=self._routes(stored), leased=leased)
        hosts = self._hosts(stored, names, stored.allocations)
        self._replicas.bind(stored, hosts)
        program = stored.programs.get(ask.explain)
        choices = self._explain(ask.explain, program.record, hosts, now) if program else ()
        # If a program, a drain or a host's reply has changed since the newest decision, what that
        # decision found about refused instances may be wrong by now.
        is_current = self._refusal_facts(stored) == self._refused_on
        is_complete = stored.sessions.keys() <= self.worker_sessions.workers.keys()
        refused = self._refused if is_current and is_complete else ()
        notes = self.notes
        if is_complete:  # a new leader waits
            no_other_host = no_other_host_notes(stored, hosts) if len(names) > 1 else {}
            no_spare = no_spare_notes(stored, hosts, self._open_workers(stored).values())
            notes = {**no_spare, **no_other_host, **notes, **no_host_notes(stored, hosts, notes)}
        return Overview(
            is_leader=True,
            is_held=stored.is_held,
            programs={name: entry.record for name, entry in stored.programs.items()},
            instances=instances_of(
                stored, self._states(stored), notes, refused, self._duplicates, self._unloadable
            ),
            hosts=tuple(
                HostView(
                    node=worker.node,
                    instances=hosts.instance_count(worker.node),
                    is_drained=hosts.is_drained(worker.node),
                    boot=worker.renew.facts.boot,
                    labels=worker.renew.facts.labels,
                    memory_bytes=worker.renew.facts.memory_bytes,
                    cores=worker.renew.facts.cores,
                    shortage=self._shortages.get(worker.node),
                    gpus=worker.renew.facts.gpus,
                    failover=worker.renew.failover,
                )
                for worker in self._open_workers(stored).values()
            ),
            choices=tuple(map(ChoiceView.of, choices)),
            moves=self._rebalancing.plan(stored, hosts, wall=self._wall) if ask.balance else None,
            data=self._replicas.views(ask.sync, verify=ask.verify),
            agents={name: count(STATES + name) for name in sorted(self._held_in(stored).classes)},
            fences={NodeId(node): entry.record for node, entry in stored.fences.items()},
            rollouts=self._trials.views(stored),
            is_complete=is_complete,
            pulling=pulling_hosts(stored, hosts, notes),
            leaving=self._leaving_epochs,
            images=self._images.request(ask.images, now=now),
            image_problems=self._images.problems(),
            routes=self._routes(stored),
        )

    def _named_programs(self, stored: StoredPrograms) -> dict[str, NamedProgram]:
        programs = {name: entry.record for name, entry in stored.programs.items()}
        unheard = stored.sessions.keys() - self.worker_sessions.workers.keys()
        in_rollout = [name for name, entry in stored.rollouts.items() if entry.record.is_open]
        return named_programs(programs, self._in_service(stored), unheard, in_rollout)

    def _routes(self, stored: StoredPrograms) -> tuple[RouteView, ...]:
        routed = only_routed(stored)
        unheard = stored.sessions.keys() - self.worker_sessions.workers.keys()
        return route_views(routed, self._in_service(routed), unheard, self._withdrawals.members)

    def _in_service(self, stored: StoredPrograms) -> list[InstanceView]:
        """The instances that clients may find once they work."""
        return [
            view
            for view in instances_of(stored, self._states(stored), {}, (), ())
            if view.epoch not in self._withdrawals.epochs
            and not stored.is_gated((view.name, view.slot))
        ]

    def _explain(self, name: str, program: Program, hosts: Hosts, now: float) -> tuple[Choice, ...]:
        """Evaluate all hosts for a user, by answers that are not older than the request."""
        began = self._checks.request_began(name, now=now)
        choices = tuple(hosts.evaluate(name, program, asked=began))
        if program.data is not None:
            entry = self._held.allocations.get((name, "0"))
            allocation = entry.record if entry is not None else Allocation()
            choices = tuple(self._replicas.restrict((name, "0"), program, allocation, choices))
        self._checks.explained(name, program, choices, now=now)
        return choices

    def _refusal_facts(self, stored: StoredPrograms) -> tuple[object, ...]:
        """The programs, the drains and the hosts' answers: all that decides whether a host can run
        a program. While this is equal, `_refused` still holds."""
        fits = [worker.renew.fits for worker in self._open_workers(stored).values()]
        return stored.programs, stored.drains, fits

    def _shared_facts(self, stored: StoredPrograms, names: Mapping[NodeId, str]) -> object:
        """The hosts, the state of the cluster, the sessions, the drains, the fences and the names:
        all that the decisions about all programs share. While this is equal, only the programs with
        news need another decision."""
        hosts = [
            (session, worker.node, worker.renew.facts, worker.renew.is_leaving)
            for session, worker in self._open_workers(stored).items()
        ]
        cluster = stored.cluster, stored.home, stored.may_resume, self._trials.are_on
        return hosts, cluster, stored.sessions, stored.drains, stored.fences, dict(names)

    def _held_in(self, stored: StoredPrograms) -> HeldInstances:
        held = self._held
        if held.allocations is not stored.allocations or held.programs is not stored.programs:
            self._held = HeldInstances(stored)
        return self._held

    def _open_workers(self, stored: StoredPrograms) -> Mapping[str, ReportedWorker]:
        """The workers that may get instances, by session. The first renewal of a session may come
        after an earlier leader has closed it. Only a worker that lives renews again."""
        return {
            session: worker
            for session, worker in self.worker_sessions.workers.items()
            if session in stored.sessions
            and not worker.renew.is_new
            and self.worker_sessions.may_answer(session)
        }

    def _hosts(
        self,
        stored: StoredPrograms,
        names: Mapping[NodeId, str],
        allocations: Mapping[InstanceKey, StoredRecord[Allocation]],
    ) -> Hosts:
        """`allocations`: those of the programs for which hosts are evaluated."""
        if not self._ports.is_of(stored):
            self._ports = StoredPorts(stored)
        return Hosts(
            workers=self._open_workers(stored),
            counts=self._held_in(stored).by_node,
            allocations=((name, entry.record) for (name, _), entry in allocations.items()),
            drains=stored.drains,
            names=names,
            strategy=self._strategy,
            turns=self._held_in(stored).turns,
            memory=lambda: self._memory.now(stored.programs, stored.allocations),
            classes=self._held_in(stored).classes,
            gpus=self._held_in(stored).gpus,
            ports=PortUsage(self._ports, self._port_targets),
        )

    def _states(self, stored: StoredPrograms) -> Mapping[tuple[str, int], InstanceState]:
        """The workers' reports about these instances, by session and epoch. A session that is about
        to be closed counts, too: the last renewal of a worker reports how its instances have
        ended."""
        states = {}
        for entry in stored.allocations.values():
            session = entry.record.session
            epoch = entry.revision
            worker = (
                self.worker_sessions.workers.get(session) if session in stored.sessions else None
            )
            if worker is not None and epoch in worker.states:
                states[session, epoch] = worker.states[epoch]
        return states


def _revision(entry: StoredRecord[Program] | None) -> int:
    return entry.revision if entry is not None else 0


def _duplicate_signal(
    instance: InstanceKey, nodes: list[str], stored: StoredPrograms
) -> ClusterSignal:
    """The alert for an instance whose unit or address is on too many hosts."""
    name, slot = instance
    units = stored.programs[instance[0]].record.task.units
    data = {"name": name, "slot": slot, "nodes": nodes, "is_unit": bool(units)}
    return ClusterSignal("cluster.agent.doubled", data)
