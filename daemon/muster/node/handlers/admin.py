"""Control methods of maintenance: reload, safe-to-stop, keys and upgrades."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import TYPE_CHECKING, Final

from muster.blobs.handlers.maintenance import why_blobs_need
from muster.control.requests import Caller, Handlers
from muster.node.ports import Ports
from muster.node.view import KEYS_TAG
from muster.scheduler.handlers.database_hosts import objection_of_databases
from muster.scheduler.handlers.program_rows import instances_here
from muster.store.handlers.stored_records import StoredRecords, consistency_of
from muster_protocol.base import features
from muster_protocol.base.wire.membership import MemberState
from muster_protocol.base.wire.raft import SeatRequest
from muster_protocol.control import methods as m
from muster_protocol.errors import OutcomeUnknown, Refused
from muster_protocol.programs.records import SECRETS
from muster_protocol.scheduler.secret_files import sealed_with
from muster_protocol.store.commands import Done, Raise
from muster_protocol.store.versions import NEWEST, MemberVersion, next_version, upgrade_blockers
from muster_protocol.types import NodeId

if TYPE_CHECKING:
    from muster.control.requests import Audit
    from muster.node.node import Node
    from muster.store.component import ConsistencyManager

STOP_REPLY_TIMEOUT_S: Final = 3.0
"""How long the leader may take to say whether a node may be stopped: two failovers."""

VOTE_MAX_AGE_S: Final = 5.0
"""`muster safe-to-stop --wait` asks twice a second. So the commands of [votes] run only after this
time again."""


Reload = Callable[[Sequence[bytes]], Awaitable[m.ReloadResult]]
"""Reads the configuration again. Root may hand over new secrets with it."""


class AdminHandlers(Handlers[Ports]):
    """Answers requests for maintenance, on one node. `reload` is None if the node has no
    configuration file."""

    def __init__(self, node: Node, audit: Audit, reload: Reload | None = None) -> None:
        super().__init__(node.ports, audit)
        self._daemon = node
        self._reload = reload

    async def config_reload(self, params: m.ReloadParams, caller: Caller) -> m.ReloadResult:
        if self._reload is None:
            raise Refused("unsupported", "this node was not started from a configuration")
        self._audit.command(caller, "config reload", {})
        return await self._reload(params.secrets)

    # --- stopping -----------------------------------------------------------------------------

    async def safe_to_stop(self, params: m.SafeToStopParams, _caller: Caller) -> m.SafeToStopResult:
        voting = self._node.voting
        name = self._node.name
        why = await voting.objection("stop", name, max_age_s=VOTE_MAX_AGE_S) if params.vote else ""
        reason = f"{why} (--no-vote does not ask the hosts)"
        is_safe = False
        if not why:
            me = self._node.me
            reason, is_safe = await self._check_stop(me, will_stop=params.will_stop)
        if is_safe and params.will_stop:
            self._daemon.will_stop()
        programs = len(instances_here(self._node).instances) if is_safe else 0
        return m.SafeToStopResult(
            node=self._node.me, safe=is_safe, reason=reason, programs=programs
        )

    async def _check_stop(self, me: NodeId, *, will_stop: bool) -> tuple[str, bool]:
        consistency = self._node.store()
        if consistency is None or not self._node.cluster_identity.cluster:
            return "it does not belong to a cluster yet", True
        if len(self._node.members()) > 1 and (reason := await why_blobs_need(self._node, me)):
            return f"{reason}: see muster blobs, or first muster drain {self._node.name}", False
        if reason := (await objection_of_databases(self._node, self._node.name)).reason:
            return reason, False
        leader = consistency.leader()
        members = {member.id: member for member in self._node.members()}
        if leader is not None and leader != me and leader in members:
            member = members[leader]
            if not features.STOP_REQUESTS.in_peer(member.meta.protocol_max):
                return self._check_stop_locally(me, consistency, member.name)
        try:
            deadline = self._clock.now() + STOP_REPLY_TIMEOUT_S
            request = SeatRequest("stop", me, int(will_stop))
            await consistency.change_seats(request, deadline=deadline)
        except (Refused, OutcomeUnknown) as error:
            return str(error), False
        # The leader agrees that this node may stop. Now find the reason for the user.
        electorate = consistency.configuration
        is_witness = electorate is not None and electorate.witness == me
        if not (consistency.is_voter or is_witness):
            return "it is not a voter", True
        if leader == me:
            return "another voter has the whole log and will take over the lead", True
        return "enough other voters answer and have the log", True

    def _check_stop_locally(
        self, me: NodeId, consistency: ConsistencyManager, leader: str
    ) -> tuple[str, bool]:
        evidence = consistency.evidence()
        others = [voter for voter in evidence.voters if voter in evidence.reachable and voter != me]
        needed = len(evidence.voters) // 2 + 1
        count = f"{len(others)} of {len(evidence.voters)} voters would remain, {needed} are needed"
        older = f"as this node sees it, because the leader {leader} runs an older release"
        return f"{count} ({older})", me not in evidence.voters or len(others) >= needed

    # --- secrets ----------------------------------------------------------------------------

    async def keys(self, _params: m.NoParams, _caller: Caller) -> m.KeyStatusResult:
        rows = []
        keyrings = set()
        for member in sorted(self._node.members(), key=lambda member: (member.name, member.id)):
            if member.state is MemberState.LEFT:
                continue
            tag = member.meta.tags.get(KEYS_TAG)
            ids = tag.split(",") if tag else None
            state = member.state.name.lower()
            rows.append(m.KeyRing(node=member.id, name=member.name, state=state, ids=ids))
            # A member that is down counts, too: it comes back with its old keys.
            keyrings.add((ids[0], frozenset(ids)) if ids else None)
        names = self._node.names()
        for node in self._unseen_seats():
            name = names.get(node, node[:8])
            rows.append(m.KeyRing(node=node, name=name, state="unseen", ids=None))
            keyrings.add(None)
        alike = len(keyrings) == 1 and None not in keyrings
        me = self._node.me
        files = await self._sealing_files()
        return m.KeyStatusResult(node=me, alike=alike, members=rows, files=files)

    async def _sealing_files(self) -> list[str]:
        """The ids of the secrets that seal files of programs. Without a quorum, that is unknown."""
        try:
            files = await StoredRecords(self._node).list_prefix(SECRETS)
        except (Refused, OutcomeUnknown):
            return []
        return sorted({sealed_with(file.value) for file in files})

    def _unseen_seats(self) -> list[NodeId]:
        """Voters and learners that no member remembers: they were down for too long, or since
        before the others started. They may come back all the same."""
        consistency = self._node.store()
        electorate = consistency.configuration if consistency is not None else None
        seats = {NodeId(seat.node) for seat in electorate.seats} if electorate else set()
        return sorted(seats - {member.id for member in self._node.members()})

    # --- upgrades -----------------------------------------------------------------------------

    async def upgrade(self, _params: m.NoParams, _caller: Caller) -> m.UpgradeResult:
        node = self._node
        version = node.cluster_version()
        rows = [
            m.ReleaseRow(
                name=member.name,
                state=member.state.name.lower(),
                build=member.meta.build,
                oldest=member.meta.protocol_min,
                newest=member.meta.protocol_max,
            )
            for member in sorted(node.members(), key=lambda member: (member.name, member.id))
            if member.state is not MemberState.LEFT
        ]
        blockers = self._upgrade_blockers(version + 1) if version < NEWEST else ()
        return m.UpgradeResult(
            node=node.me,
            version=version,
            newest=NEWEST,
            wanted=version + 1 if blockers else next_version(version, self._speakers()),
            hindrances=list(blockers),
            automatic=node.config.cluster.auto_upgrade,
            members=rows,
            programs=len(instances_here(node).instances),
        )

    async def upgrade_finish(self, _params: m.NoParams, caller: Caller) -> m.DoneResult:
        version = self._node.cluster_version()
        if version >= NEWEST:
            return m.DoneResult(
                message=f"the cluster already uses version {version}: nothing to do"
            )
        if blockers := self._upgrade_blockers(version + 1):
            raise Refused("conflict", f"not every member is ready: {'; '.join(blockers)}")
        wanted = next_version(version, self._speakers())
        self._audit.command(caller, "upgrade finish", {"version": wanted})
        result = await StoredRecords(self._node).execute(Raise(wanted))
        if not isinstance(result, Done):
            raise Refused("conflict", f"the version was not raised: {result}")
        return m.DoneResult(
            message=f"the cluster now uses version {wanted}; nodes with older releases can no "
            "longer join"
        )

    def _speakers(self) -> tuple[MemberVersion, ...]:
        return self._node.speakers(consistency_of(self._node).configuration)

    def _upgrade_blockers(self, version: int) -> tuple[str, ...]:
        return upgrade_blockers(version, self._speakers())
