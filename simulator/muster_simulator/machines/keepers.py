"""Hosts whose leases keepers grant: `FailoverCluster` with keepers, and with volumes.

`Keeper`, `LeaseOffers` and `KeeperQueries` are the real ones. A keeper outlives its daemon. Its
port may be blocked, and the leader's queries then reach it only through that daemon.

`keepers_checker` checks the packets, and `VolumesCluster` the lost writes. This module adds that no
instance runs which the store has freed.
"""

from __future__ import annotations

import collections
import math
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final

from msgspec.structs import replace

from muster_protocol.base import features
from muster_protocol.base.wire.keepers import (
    KEEPER_TAG,
    KeeperQuery,
    KeeperReport,
    KeeperSettings,
    LeaseAck,
    LeaseBeat,
    SilenceQuery,
    SilenceReport,
)
from muster_protocol.base.wire.membership import MemberState, NodeMeta
from muster_protocol.effects import Effect
from muster_protocol.membership.member import MemberView
from muster_protocol.programs import exchange
from muster_protocol.programs.keeper import Keeper
from muster_protocol.programs.terms import KeeperAddress, KeeperNotice
from muster_protocol.scheduler.lease_offers import LeaseOffers
from muster_protocol.scheduler.stored import StoredPrograms
from muster_protocol.store.commands import Command, StoreResult
from muster_protocol.types import Address, NodeId
from muster_protocol.worker.machine import WorkerMachine
from muster_simulator.checkers.violated import Violated
from muster_simulator.machines.failover import REPEATED, STUCK, UNIT_LINGERS_S, FailoverCluster
from muster_simulator.machines.keepers_checker import KeepersChecker
from muster_simulator.machines.programs import CLUSTER, Leader
from muster_simulator.machines.volumes import Sender, SimVolume, next_stamp
from muster_simulator.machines.volumes_swarm import VolumesCluster
from muster_simulator.machines.worker_hosts import HostProcess, WorkerHost

PORT: Final = 7416
HANG_MAX_S: Final = 15.0
READ_DELAY_S: Final = 0.02
"""A worker reads the acknowledgements of this time together."""


@dataclass(eq=False)
class HostState:
    """The keeper of a host, and what is wrong with that host."""

    keeper: Keeper | None = None
    stamp: float = 0.0
    """On the keeper's disk."""
    cluster: str = CLUSTER
    """The cluster in its daemon's state."""
    setting_s: float = exchange.EXPIRY_TIMEOUT_S
    longest_setting_s: float = exchange.EXPIRY_TIMEOUT_S
    is_blocked: bool = False
    is_disk_hanging: bool = False
    is_unkillable: bool = False
    """Its programs end only with their worker."""
    is_old: bool = False
    """Its worker is of a release without keepers."""
    hangs_after_beat: bool = False
    """After its next heartbeat, the worker hangs until its lease has ended."""
    renewal: exchange.WorkerRenewal | None = None
    """The newest one of its worker."""
    beats_to: tuple[NodeId, ...] = ()
    """The keepers to which its worker's session sends heartbeats."""


class KeepersCluster(VolumesCluster, FailoverCluster):
    """The hosts, keepers, daemons and leaders of one run."""

    def __init__(self, *args: Any, **options: Any) -> None:
        self.states = collections.defaultdict[WorkerHost, HostState](HostState)
        self.commits_resume_at = 0.0
        self.snapshots_need_daemons = False
        """Otherwise, the connections between workers outlast the daemons."""
        self._offers = collections.defaultdict[Leader, LeaseOffers](LeaseOffers)
        self._asks_at: dict[Leader, float] = {}
        self._unread: dict[WorkerMachine, list[LeaseAck]] = {}
        self._records: StoredPrograms | None = None
        super().__init__(*args, **options)
        self._by_node = {host.node: host for host in self.hosts}
        self._checker = KeepersChecker(self.heap, self._by_node)

    def stored(self) -> StoredPrograms:
        """The checkers read the records after each event, so these are cached."""
        records = self._records
        now = self.id, self.registry.revision
        if records is None or (records.cluster, records.revision) != now:
            records = self._records = super().stored()
        return records

    # --- hosts --------------------------------------------------------------------------------

    def has_daemon(self, host: WorkerHost) -> bool:
        return self.daemon(host).observer is not None

    def start_daemon(self, host: WorkerHost) -> None:
        """It starts the keeper, too. The daemons of a former cluster stay stopped."""
        if self.states[host].cluster == self.id:
            super().start_daemon(host)
            self.start_keeper(host)
            self._configure_worker(host)

    def start_keeper(self, host: WorkerHost) -> None:
        state = self.states[host]
        if state.keeper is None or state.keeper.cluster != state.cluster:
            now = host.boot(self.heap.now)
            state.keeper = Keeper(
                host.node, state.cluster, fresh_token=self._fresh_id, now=now, stamp=state.stamp
            )
            self._checker.keeper_started(host.node)

    def reboot(self, host: WorkerHost, off_s: float = 0.0) -> None:
        super().reboot(host, off_s)
        self.states[host].keeper = None
        self.end_daemon(host)
        self.heap.at(off_s, self.start_daemon, host)

    def set_failover(self, host: WorkerHost, timeout_s: float) -> None:
        """Change `cluster.failover` on this host."""
        state = self.states[host]
        state.setting_s = timeout_s
        state.longest_setting_s = max(state.longest_setting_s, timeout_s)
        self.notify(host, is_fast=timeout_s < exchange.EXPIRY_TIMEOUT_S)
        self._configure_worker(host)

    def _configure_worker(self, host: WorkerHost) -> None:
        state = self.states[host]
        if host.machine is not None and self.has_daemon(host) and not state.is_old:
            settings = KeeperSettings(host.node, state.cluster, Address(host.node, PORT), ())
            self._deliver(host, host.machine, KeeperNotice(settings, state.setting_s))

    def _fresh_id(self) -> int:
        return next(self._tokens)

    def _exit(
        self, host: WorkerHost, machine: WorkerMachine, process: HostProcess, code: int
    ) -> None:
        if self.states[host].is_unkillable:
            self.heap.at(1.0, self._exit, host, machine, process, code)
        else:
            super()._exit(host, machine, process, code)

    def _take(self, sender: Sender, node: NodeId, snapshot: SimVolume) -> bool:
        lacks_daemon = self.snapshots_need_daemons and not self.has_daemon(sender.host)
        is_stuck = lacks_daemon or sender.host.is_cut or self.states[sender.host].is_disk_hanging
        return not is_stuck and super()._take(sender, node, snapshot)

    # --- renewals -----------------------------------------------------------------------------

    def send(self, host: WorkerHost, machine: WorkerMachine, renew: exchange.WorkerRenewal) -> None:
        state = self.states[host]
        if renew.is_new:
            state.beats_to = ()
            self.heap.at(0.001, self._configure_worker, host)
        version = features.FAST_FAILOVER.worker_version if state.is_old else renew.version
        renew = replace(renew, version=version, is_disk_hanging=state.is_disk_hanging)
        state.renewal = renew
        super().send(host, machine, renew)
        if len(machine.lease.obeyed) > 1 and self.has_daemon(host) and self.rng.random() < STUCK:
            self.heap.at(self.rng.uniform(0.0, 8.0), self.stuck_renewal, host, machine, renew)

    def _is_news(self, before: exchange.WorkerRenewal, renew: exchange.WorkerRenewal) -> bool:
        old, new = (
            ([state.phase for state in each.states], each.fits, each.extension, each.lease.terms)
            for each in (before, renew)
        )
        return old != new

    def _reply(self, leader: Leader, renew: exchange.WorkerRenewal) -> exchange.RenewalReply | None:
        now = self.heap.now * leader.rate
        reply = leader.director.answer(renew, leader.stored, now=now)
        is_on = features.KEEPERS.in_cluster(self.registry.version) and renew.knows(features.KEEPERS)
        if reply is None or reply.is_closed or not is_on:
            return reply
        offer = self._offers[leader].offer(
            renew.session, leader.stored, now=now, wall=self.heap.now
        )
        return replace(reply, offer=offer)

    def _poll(self, leader: Leader) -> None:
        voters = [host.node for host in self.hosts if self.daemon(host).is_voter]
        members = map(self._member, self.hosts)
        self._offers[leader].update(voters, members, now=self.heap.now * leader.rate)
        super()._poll(leader)

    def _member(self, host: WorkerHost) -> MemberView:
        is_up = self.has_daemon(host)
        tags = {} if is_up and self.states[host].keeper is None else {KEEPER_TAG: str(PORT)}
        state = MemberState.ALIVE if is_up else MemberState.FAILED
        address = Address(host.node, PORT)
        return MemberView(host.node, "", address, 0, state, 0.0, None, NodeMeta(tags=tags), ())

    def commit_s(self) -> float:
        return max(0.0, self.commits_resume_at - self.heap.now) + super().commit_s()

    # --- packets ------------------------------------------------------------------------------

    def _carry(
        self, one: WorkerHost, other: WorkerHost, receive: Callable[..., None], *args: Any
    ) -> None:
        """Send a packet, which needs no daemon."""
        if one is other:
            self.heap.at(0.0, receive, *args)
        elif not (one.is_cut or other.is_cut or (one.node, other.node) in self.cut):
            if self.rng.random() >= self.packet_loss:
                self.heap.at(self.rng.random() * self.packet_delay_s, receive, *args)
            if self.rng.random() < REPEATED:
                self.heap.at(self.rng.uniform(0.0, 12.0), receive, *args)

    def _keeper_reply(self, host: WorkerHost, message: LeaseBeat | KeeperQuery) -> object:
        keeper = self.states[host].keeper
        if keeper is None or host.is_asleep:
            return None
        return keeper.answer(message, now=host.boot(self.heap.now))

    def _do(self, host: WorkerHost, machine: WorkerMachine, effect: Effect) -> None:
        if not isinstance(effect, exchange.SendBeats):
            super()._do(host, machine, effect)
            return
        state = self.states[host]
        if state.hangs_after_beat:
            state.hangs_after_beat = False
            left_s = min(HANG_MAX_S, machine.lease.ends_at - host.boot(self.heap.now))
            self.hang_worker(host, left_s / host.rate + 0.01)
        state.beats_to = tuple(beat.keeper for _, beat in effect.beats)
        for _, beat in effect.beats:
            if beat.session in self._over:
                raise Violated("revived", f"{beat.session[:8]} goes on after its end")
            to = self._by_node[beat.keeper]
            if to is host or not self.states[to].is_blocked:
                self._carry(host, to, self._beat, host, to, beat, host.boot(self.heap.now))

    def _beat(self, sender: WorkerHost, host: WorkerHost, beat: LeaseBeat, sent_at: float) -> None:
        if isinstance(ack := self._keeper_reply(host, beat), LeaseAck):
            if ack.is_noted:
                self._checker.acknowledged(beat, sent_at)
                self.states[host].stamp = next_stamp(self.states[host].stamp, self.heap.now)
            self._carry(host, sender, self._ack, sender, ack)

    def _ack(self, host: WorkerHost, ack: LeaseAck) -> None:
        if (machine := host.machine) is not None:
            if machine not in self._unread:
                self.heap.at(READ_DELAY_S, self._read_acks, host, machine)
            self._unread.setdefault(machine, []).append(ack)

    def _read_acks(self, host: WorkerHost, machine: WorkerMachine) -> None:
        self._deliver(host, machine, exchange.LeaseAcks(tuple(self._unread.pop(machine))))

    # --- the leader's queries -----------------------------------------------------------------

    def _decide(self, leader: Leader) -> None:
        if leader.pending is None and self.heap.now < leader.ends_at:
            super()._decide(leader)
            self._ask_keepers(leader)

    def _ask_keepers(self, leader: Leader) -> None:
        queries = leader.director.keeper_queries
        now = self.heap.now * leader.rate
        due = queries.due(leader.stored, leader.host.node, self.names, self._fresh_id, now=now)
        for keeper, query in due:
            self._send_query(leader, keeper, query)
        at = self._asks_at[leader] = queries.deadline
        if at < math.inf:
            self.heap.at(max(0.001, (at - now) / leader.rate), self._wake, leader, at)

    def _wake(self, leader: Leader, at: float) -> None:
        if self._asks_at[leader] == at and self.heap.now < leader.ends_at:
            self._ask_keepers(leader)

    def _send_query(self, leader: Leader, keeper: KeeperAddress, query: KeeperQuery) -> None:
        if isinstance(query, SilenceQuery) and query.session in leader.stored.sessions:
            self._checker.asked(query, leader.stored.sessions[query.session].record.terms)
        to = self._by_node[keeper.node]
        if self.has_daemon(to) or (keeper.address and not self.states[to].is_blocked):
            self._carry(leader.host, to, self._keeper_query, leader, to, query)

    def _keeper_query(self, leader: Leader, host: WorkerHost, query: KeeperQuery) -> None:
        report = self._keeper_reply(host, query)
        if isinstance(query, SilenceQuery) and isinstance(report, SilenceReport):
            self._checker.reported(query, report)
        if report is not None:
            self._carry(host, leader.host, self._keeper_report, leader, report)

    def _keeper_report(self, leader: Leader, report: KeeperReport) -> None:
        director = leader.director
        session = report.session if isinstance(report, SilenceReport) else ""
        reports = director.worker_sessions.reports.of(session)
        before = reports.proven
        is_news = director.keeper_queries.reported(report, now=self.heap.now * leader.rate)
        if isinstance(report, SilenceReport) and reports.proven and reports.proven != before:
            self._checker.proved(report, reports.proven)
            stored = self.stored()
            entry = stored.sessions.get(session)
            if entry is not None and entry.record.terms == reports.proven and not stored.is_held:
                self.proofs += 1
                self._over[session] = None
                self._check_ended(session, [])
        if is_news:
            self._decide(leader)

    # --- the checker --------------------------------------------------------------------------

    def _handle(self, host: WorkerHost, machine: WorkerMachine, event: Any) -> tuple[Effect, ...]:
        if isinstance(event, exchange.RenewalReply) and event.offer is not None:
            self._checker.offered(host.node, event.offer)
        lease = machine.lease
        is_kept = any(each.keepers for each in lease.obeyed)
        if is_kept and host.boot(self.heap.now) >= lease.ends_at:
            self._over[machine.session] = None
        return super()._handle(host, machine, event)

    def _check_timer(self, host: WorkerHost) -> None:
        super()._check_timer(host)
        stored = self.stored()
        if host.machine is None or host.timer_at is None or stored.is_held:
            return
        session = host.machine.session
        if (entry := stored.sessions.get(session)) is None:
            return
        terms = entry.record.terms
        if terms.keepers or not entry.record.extension.is_wanted:
            is_short = terms.length_s < exchange.LEASE_S
            has_unit = is_short and any(epoch in self._units for epoch in host.processes)
            self._checker.check_timer(
                host.node,
                session,
                terms,
                ends_at=host.timer_at + has_unit * UNIT_LINGERS_S,
                setting_s=self.states[host].longest_setting_s,
            )

    def _launch(self, host: WorkerHost, machine: WorkerMachine, effect: exchange.Launch) -> None:
        super()._launch(host, machine, effect)
        self._check_allocated()

    def commit(self, command: Command) -> StoreResult:
        result = super().commit(command)
        self._check_allocated()
        return result

    def _check_allocated(self) -> None:
        stored = self.stored()
        for _, process in self.running() if not stored.is_held else ():
            entry = stored.allocations.get(process.copy)
            if not process.may_overlap and (entry is None or entry.revision != process.epoch):
                raise Violated("freed", f"{process.copy} is free at {self.heap.now:.2f}, and runs")
