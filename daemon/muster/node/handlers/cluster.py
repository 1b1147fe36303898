"""Control methods about the node, its members, Raft and the components.

Each method asks the components and turns their reply into a result of `control.methods`. The
methods decide nothing and keep no state. This holds for all modules of this folder.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import msgspec

from muster.base.net.peers import CONNECTION_ERRORS
from muster.blobs.handlers.maintenance import why_blobs_need
from muster.control.requests import Audit, Caller, Handlers
from muster.health.handlers.status import status_of
from muster.health.monitor.cluster_problems import absence_of, why_no_quorum
from muster.health.monitor.own_lease import lease_state
from muster.node.ports import Ports
from muster.runtime.directives import Invoke
from muster.scheduler.handlers.leaving_hosts import why_volumes_need
from muster.store.handlers.partitions import observe_partition
from muster.store.handlers.stored_records import REQUEST_TIMEOUT_S, consistency_of
from muster.version import __version__
from muster_protocol.base.wire.hello import MAJOR_VERSION, MINOR_MAX, Purpose
from muster_protocol.base.wire.membership import MemberState
from muster_protocol.base.wire.raft import SeatRequest
from muster_protocol.control import methods as m
from muster_protocol.control.connection import PROTOCOL_MAJOR, PROTOCOL_MINOR, TEMPORARY
from muster_protocol.control.failover import LeaseState
from muster_protocol.control.store import PartitionResult
from muster_protocol.errors import OutcomeUnknown, Refused, UsageError
from muster_protocol.membership.member import MemberView
from muster_protocol.store.leases import EXPIRY_TIMEOUT_S

if TYPE_CHECKING:
    from muster.membership.failure import FailureDetector
    from muster.node.node import Node

FORGETTABLE: Final = (MemberState.FAILED, MemberState.STOPPED)

PROBE_TIMEOUT_S: Final = 1.0
"""A member that runs accepts a connection within this time. If not, a refusal is only repeated."""

SHARED_HAND_OVER_TIMEOUT_S: Final = 5.0
"""How long a node that leaves waits until another one has its shared data."""

LAST_VOTER: Final = (
    "the daemon stops. This node has the cluster's only data, so the next start continues the "
    "cluster; to end it, purge muster here"
)


class ClusterHandlers(Handlers[Ports]):
    """Answers requests about the cluster and its voters, on one node."""

    # --- the node and its members -------------------------------------------------------------

    def __init__(self, node: Node, audit: Audit) -> None:
        super().__init__(node.ports, audit)
        self._daemon = node

    async def status(self, _params: m.NoParams, _caller: Caller) -> m.StatusResult:
        return status_of(self._node)

    async def members(self, _params: m.NoParams, _caller: Caller) -> m.MembersResult:
        rows = [self._member_row(member) for member in self._failure().swim.members()]
        rows.sort(key=lambda row: (row.name, row.id))
        return m.MembersResult(node=self._node.me, members=rows)

    async def info(self, params: m.InfoParams, _caller: Caller) -> m.InfoResult:
        failure = self._failure()
        wanted = failure.find(params.node) if params.node else self._node.me
        member = next(member for member in failure.swim.members() if member.id == wanted)
        statistics: dict[str, Any] = {}
        if wanted == self._node.me:
            statistics = self._local_statistics()
        return m.InfoResult(member=self._member_row(member), statistics=statistics)

    async def leave(self, params: m.LeaveParams, caller: Caller) -> m.DoneResult:
        self._audit.command(caller, "leave", {"force": params.force})
        consistency = self._node.store()
        members = [each for each in self._node.members() if each.state is not MemberState.LEFT]
        is_alone = len(members) == 1
        me = self._node.me
        if not (is_alone or params.force) and (reason := await why_blobs_need(self._node, me)):
            fix = f"first muster drain {self._node.name}, or use --force to lose what only it has"
            raise Refused("conflict", f"{reason}: {fix}")
        if not (is_alone or params.force):
            self._check_programs_move()
            if reason := await why_volumes_need(self._node):
                fix = f"first muster drain {self._node.name}, and muster move --to for stopped ones"
                raise Refused("conflict", f"{reason}: {fix}; or use --force to lose them")
        shared = None if is_alone or params.force else self._node.shared_data()
        if shared is not None and (lost := await shared.hand_over(SHARED_HAND_OVER_TIMEOUT_S)):
            what = "change" if lost == 1 else f"{lost} changes"
            raise Refused(
                "conflict",
                f"no other host has confirmed the last {what} of shared data: wait until this one "
                "reaches another, or use --force to lose what only it has",
            )
        if consistency is not None and consistency.has_seat and not params.force:
            try:
                deadline = self._clock.now() + REQUEST_TIMEOUT_S
                await consistency.change_seats(
                    SeatRequest("leave", self._node.me), deadline=deadline
                )
            except Refused as refused:
                reason = (
                    f"{refused}; this node remains a voter: stop the daemon instead, or use --force"
                )
                raise Refused(refused.reason, reason) from refused
            except OutcomeUnknown as unknown:
                reason = "the node still runs, and may or may not be a voter: repeat the command"
                raise OutcomeUnknown(reason) from unknown
        self._daemon.request_stop(leave=True)
        electorate = consistency.configuration if consistency is not None else None
        voters = [voter.node for voter in electorate.voters] if electorate is not None else []
        if voters == [self._node.me]:
            return m.DoneResult(message=LAST_VOTER)
        return m.DoneResult(message="this node leaves the cluster, then its daemon stops")

    def _check_programs_move(self) -> None:
        """The programs of a host that leaves start elsewhere after its failover time. Errors:
        Refused if that is long."""
        hosting = self._node.worker_link()
        if hosting is None or hosting.renewal is None or not hosting.states:
            return
        if lease_state(self._node) is LeaseState.PAUSED:
            reason = "failover is paused, so this host's programs would not start elsewhere"
            raise Refused("conflict", f"{reason}: first muster failover resume, or use --force")
        if (timeout_s := hosting.renewal.lease.terms.timeout_s) > EXPIRY_TIMEOUT_S:
            reason = f"this host's programs would be down for {timeout_s:g} s"
            fix = f"first muster drain {self._node.name}, or use --force"
            raise Refused("conflict", f"{reason}: {fix}")

    async def forget(self, params: m.ForgetParams, caller: Caller) -> m.DoneResult:
        failure = self._failure()
        node = failure.find(params.node)
        member = next(member for member in failure.swim.members() if member.id == node)
        if node == self._node.me or member.state not in FORGETTABLE:
            state = member.state.name.lower()
            reason = f"{params.node} is {state}: only failed or stopped members can be forgotten"
            is_failing = node != self._node.me and await self._is_failing(member)
            raise Refused("conflict", reason, {TEMPORARY: True} if is_failing else None)
        if not params.force and (reason := await why_blobs_need(self._node, node)):
            fix = f"start {params.node} again, or use --force to lose what only it has"
            raise Refused("conflict", f"{reason}: {fix}")
        failure.forget(node)
        self._audit.command(caller, "forget", {"node": node})
        return m.DoneResult(message=f"{params.node} is forgotten; it is now listed as left")

    async def _is_failing(self, member: MemberView) -> bool:
        """Whether gossip may soon declare a member failed. A host that has just been switched off
        still counts as alive, until its turn for a probe comes."""
        if member.state is not MemberState.ALIVE:
            return member.state is MemberState.SUSPECT
        with self._node.clock.move_on_after(PROBE_TIMEOUT_S), suppress(*CONNECTION_ERRORS):
            connection = await self._node.streams.dial(member.id, member.address, Purpose.PROBE)
            await connection.aclose()
            return False
        return True

    async def version(self, _params: m.NoParams, _caller: Caller) -> m.VersionResult:
        return m.VersionResult(
            build=__version__,
            control_protocol=f"{PROTOCOL_MAJOR}.{PROTOCOL_MINOR}",
            wire_protocol=f"{MAJOR_VERSION}.{MINOR_MAX}",
        )

    async def config(self, _params: m.NoParams, _caller: Caller) -> m.ConfigResult:
        loaded = self._daemon.loaded
        items = [
            m.ConfigItem(key=item.key, value=item.value, origin=item.origin)
            for item in loaded.items
        ]
        return m.ConfigResult(path=_absolute(loaded.path), items=items)

    # --- Raft and quorum ----------------------------------------------------------------------

    async def partition(self, _params: m.NoParams, _caller: Caller) -> PartitionResult:
        partition = self._daemon.running.components.partition
        if partition is None:
            raise Refused("unsupported", "the component `partition` is switched off on this node")
        evidence = consistency_of(self._node).evidence()
        verdict = partition.verdict()
        names = self._node.names()
        reason = why_no_quorum(self._node)
        return PartitionResult(
            node=self._node.me,
            standing=verdict.standing.value,
            reason=verdict.reason,
            reachable=[names.get(v, v) for v in evidence.voters if v in evidence.reachable],
            unreachable=[names.get(v, v) for v in evidence.voters if v not in evidence.reachable],
            bar=verdict.bar,
            since_age_s=self._clock.now() - partition.watch.since,
            may_write=verdict.may_act,
            next=reason.next if reason is not None else "",
            split=await observe_partition(self._node, evidence, verdict),
        )

    # --- components -----------------------------------------------------------------------------

    async def agents(self, _params: m.NoParams, _caller: Caller) -> m.AgentsResult:
        rows = []
        for child in self._node.supervisor.statistics():
            host = child.host
            component = getattr(self._daemon.running.components, child.name, None)
            rows.append(
                m.AgentRow(
                    name=child.name,
                    state=child.state.value,
                    uptime_s=host.uptime_s if host else 0.0,
                    restarts=child.restarts,
                    handled=host.driver.events_handled if host else 0,
                    dropped=host.driver.events_dropped if host else 0,
                    mailbox=host.driver.inbox_length if host else 0,
                    last_error=child.last_error,
                    actions=[declared.name for declared in component.actions] if component else [],
                    sensors=list(host.sensors) if host else [],
                    skills=[skill.name for skill in component.skills] if component else [],
                    details=dict(host.agent) if host else {},
                )
            )
        return m.AgentsResult(node=self._node.me, agents=rows)

    async def agents_unpark(self, params: m.AgentParams, caller: Caller) -> m.DoneResult:
        if params.name not in self._node.supervisor.names():
            raise Refused("not-found", self._no_component(params.name))
        self._node.supervisor.unpark(params.name)
        self._audit.command(caller, "agents unpark", {"agent": params.name})
        return m.DoneResult(message=f"component {params.name} starts again")

    async def agents_call(self, params: m.CallParams, caller: Caller) -> m.DoneResult:
        if params.name not in self._node.supervisor.names():
            raise UsageError(self._no_component(params.name))
        host = self._node.supervisor.host(params.name)
        await host.call(Invoke(params.action), timeout_s=REQUEST_TIMEOUT_S)
        fields = {"agent": params.name, "action": params.action}
        self._audit.command(caller, "agents call", fields)
        return m.DoneResult(message=f"{params.name} has done {params.action}")

    # --- shared by the methods ----------------------------------------------------------------

    def _no_component(self, name: str) -> str:
        names = ", ".join(self._node.supervisor.names())
        return f"there is no component {name!r}; this node has: {names}"

    def _failure(self) -> FailureDetector:
        failure = self._node.failure_detector()
        if failure is None:
            raise Refused("unsupported", "the component `failure` is switched off on this node")
        return failure

    def _member_row(self, member: MemberView) -> m.MemberRow:
        now = self._clock.now()
        consistency = self._node.store()
        leader = consistency.leader() if consistency is not None else None
        seat = "witness" if member.meta.witness else "voter"
        role = seat if self._is_voter(member) else "member"
        if member.id == leader:
            role = "leader"
        is_me = member.id == self._node.me
        seen_age = None if member.last_seen is None else now - member.last_seen
        absence = absence_of(self._node, member)
        health = self._node.health_monitor()
        is_drained = health is not None and ("drained", member.name) in health.published
        reason = "it is drained" if is_drained else ""
        if absence is not None:
            reason = absence.why
        if member.suspected_by:
            names = self._node.names()
            accusers = ", ".join(names.get(each.by, each.by[:8]) for each in member.suspected_by)
            reason = f"{reason} (reported by {accusers})"
        return m.MemberRow(
            id=member.id,
            name=member.name,
            address=str(member.address),
            state=member.state.name.lower(),
            role=role,
            incarnation=member.incarnation,
            state_age_s=max(0.0, now - member.since),
            seen_age_s=0.0 if is_me else seen_age,
            build=member.meta.build,
            protocol=f"{MAJOR_VERSION}.{member.meta.protocol_max}",
            is_me=is_me,
            why=reason,
            tags=dict(member.meta.tags),
            next=absence.fix if absence is not None else "",
        )

    def _is_voter(self, member: MemberView) -> bool:
        """Whether a member is a voter. A member that is gone cannot report that it lost its vote,
        so the configuration in the log counts, too."""
        consistency = self._node.store()
        electorate = consistency.configuration if consistency is not None else None
        return member.meta.voter and (electorate is None or electorate.is_voter(member.id))

    def _local_statistics(self) -> dict[str, Any]:
        components = {
            child.name: dict(child.host.agent)
            for child in self._node.supervisor.statistics()
            if child.host is not None
        }
        return {
            "journal": {"synced": self._node.world.syncer.method},
            "vitals": msgspec.to_builtins(self._node.world.vitals.read()),
            "packets": vars(self._node.channel.statistics()),
            "streams": vars(self._node.streams.statistics()),
            "bus": msgspec.to_builtins(self._node.bus.statistics()),
            "agents": components,
        }


def _absolute(path: str) -> str:
    """`path` as an absolute path, because the client may have another working directory than the
    daemon. "" means that there is no file, and stays "" here."""
    return str(Path(path).absolute()) if path else ""
