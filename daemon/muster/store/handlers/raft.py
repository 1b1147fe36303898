"""Control methods about Raft: the log, the voters, and changes of the voters."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING

from muster.control.requests import Caller, Handlers
from muster.store.access import StoreAccess
from muster.store.handlers.stored_records import REQUEST_TIMEOUT_S, consistency_of
from muster_protocol.base.wire.membership import MemberState
from muster_protocol.base.wire.raft import SeatRequest
from muster_protocol.control.bases import DoneResult, NoParams
from muster_protocol.control.store import RaftResult, SeatParams, VoterRow, VotersParams
from muster_protocol.errors import UsageError
from muster_protocol.limits import VOTER_NUMBERS
from muster_protocol.membership.member import FormerMember, resolve_member
from muster_protocol.store.raft.events import Role
from muster_protocol.types import NodeId

if TYPE_CHECKING:
    from muster.base.world import Clock
    from muster.store.component import ConsistencyManager
    from muster.store.voter import Voter


class RaftHandlers(Handlers[StoreAccess]):
    """Answers requests about the log and the voters, on one node."""

    async def raft(self, _params: NoParams, _caller: Caller) -> RaftResult:
        return raft_result(
            consistency_of(self._node), self._node.names(), self._node.me, self._clock
        )

    async def raft_transfer(self, _params: NoParams, caller: Caller) -> DoneResult:
        self._audit.command(caller, "raft transfer", {})
        await self._change_seats(SeatRequest("transfer"))
        return DoneResult(message="the leader hands over to another voter")

    async def raft_voters(self, params: VotersParams, caller: Caller) -> DoneResult:
        if params.size not in VOTER_NUMBERS:
            raise UsageError(f"the number of voters must be 1, 3, 5 or 7, not {params.size}")
        self._audit.command(caller, "raft voters", {"size": params.size})
        await self._change_seats(SeatRequest("size", size=params.size))
        message = f"number of voters wanted: {params.size}; voters come and go one at a time"
        alive = sum(member.state is MemberState.ALIVE for member in self._node.members())
        if alive < params.size:
            message += f"; only {alive} members are alive now"
        return DoneResult(message=message)

    async def raft_add(self, params: SeatParams, caller: Caller) -> DoneResult:
        node = self._node_named(params.node)
        self._audit.command(caller, "raft add", {"node": node})
        await self._change_seats(SeatRequest("add", node))
        return DoneResult(
            message=f"{params.node} becomes a voter once it has the log; see `muster raft`"
        )

    async def raft_remove(self, params: SeatParams, caller: Caller) -> DoneResult:
        node = self._node_named(params.node)
        self._audit.command(caller, "raft remove", {"node": node})
        await self._change_seats(SeatRequest("remove", node))
        return DoneResult(
            message=f"{params.node} is no longer a voter, and stays out until `muster raft add`"
        )

    def _node_named(self, text: str) -> NodeId:
        """The member with this name or id, or a voter that is no member any more.
        Errors: Refused("not-found"), UsageError."""
        electorate = consistency_of(self._node).configuration
        members = self._node.members()
        names = self._node.names()
        member_ids = {member.id for member in members}
        former: dict[str, MemberState] = {}
        if electorate is not None:
            # If two have the same name, a holder of a seat comes before a node that is only barred:
            # the host may have been installed anew.
            former = dict.fromkeys(electorate.barred, MemberState.LEFT)
            former |= dict.fromkeys((seat.node for seat in electorate.seats), MemberState.FAILED)
        others = [
            FormerMember(NodeId(node), names.get(NodeId(node), ""), state)
            for node, state in former.items()
            if node not in member_ids
        ]
        return resolve_member([*members, *others], text)

    async def _change_seats(self, request: SeatRequest) -> None:
        deadline = self._clock.now() + REQUEST_TIMEOUT_S
        await consistency_of(self._node).change_seats(request, deadline=deadline)

    async def bootstrap_reset(self, _params: NoParams, caller: Caller) -> DoneResult:
        consistency_of(self._node).reset_bootstrap()
        self._audit.command(caller, "bootstrap reset", {})
        return DoneResult(message="this node has withdrawn its promise to help create a cluster")


def raft_result(
    consistency: ConsistencyManager, names: Mapping[NodeId, str], me: NodeId, clock: Clock
) -> RaftResult:
    """The result of `muster raft`. A node that neither votes nor learns knows only the voters'
    names."""
    leader = consistency.leader()
    voter = consistency.voter
    if voter is None:
        evidence = consistency.evidence()
        electorate = consistency.configuration
        rows = [
            _row(
                node,
                names,
                leader,
                me,
                connected=node in evidence.reachable,
                is_witness=electorate is not None and node == electorate.witness,
            )
            for node in evidence.voters
        ]
        return _without_voter(consistency, me, names, rows)
    statistics = voter.core.guard.statistics()
    manifest = voter.journal.manifest
    return RaftResult(
        node=me,
        is_voter=consistency.is_voter,
        role=consistency.role,
        leader=leader or "",
        leader_name=names.get(leader, "") if leader else "",
        term=voter.core.term,
        first_index=voter.journal.first_index,
        last_index=voter.journal.last_index,
        durable_index=voter.journal.durable_index,
        commit_index=voter.journal.commit_index,
        applied_index=voter.applied_index,
        revision=voter.replica.registry.revision,
        keys=len(voter.replica.registry),
        state_fingerprint=voter.replica.registry.fingerprint().hex(),
        snapshot_index=manifest.last.index if manifest else 0,
        journal_bytes=voter.journal.bytes_on_disk,
        voters=_voter_rows(voter, names, leader, me, clock),
        elections_won=statistics.elections_won,
        campaigns=statistics.campaigns,
        dropped=dict(statistics.dropped),
        voting_suspended=consistency.suspended,
        states_agree_up_to=voter.divergence.agreed_index,
        states_diverged=[names.get(node, node) for node in voter.divergence.diverged],
        voters_wanted=voter.configuration.size,
        barred=[names.get(NodeId(node), node) for node in voter.configuration.barred],
        is_changing=voter.configuration.index > voter.journal.commit_index,
        witness_called=voter.core.guard.is_witness_called,
    )


def _voter_rows(
    voter: Voter, names: Mapping[NodeId, str], leader: NodeId | None, me: NodeId, clock: Clock
) -> list[VoterRow]:
    guard = voter.core.guard
    now = clock.now()
    connected = {*guard.peers.followers(), *guard.connected()}
    acks = guard.acknowledged()
    witness = voter.configuration.witness
    rows = []
    for seat in voter.configuration.seats:
        node = NodeId(seat.node)
        acknowledged, answered_at = acks.get(node, (voter.journal.durable_index, now))
        leads = voter.core.role is Role.LEADER
        has_log = leads and node != witness
        rows.append(
            _row(
                node,
                names,
                leader,
                me,
                connected=node == me or node in connected,
                votes=voter.configuration.is_voter(node),
                is_witness=node == witness,
                acknowledged=acknowledged if has_log else None,
                lag=voter.journal.last_index - acknowledged if has_log else None,
                answer_age_s=now - answered_at if leads and answered_at is not None else None,
            )
        )
    return rows


def _row(
    node: NodeId,
    names: Mapping[NodeId, str],
    leader: NodeId | None,
    me: NodeId,
    *,
    connected: bool,
    votes: bool = True,
    is_witness: bool = False,
    acknowledged: int | None = None,
    lag: int | None = None,
    answer_age_s: float | None = None,
) -> VoterRow:
    return VoterRow(
        id=node,
        name=names.get(node, ""),
        role=_role(votes=votes, leads=node == leader, is_witness=is_witness),
        is_me=node == me,
        connected=connected,
        acknowledged_index=acknowledged,
        lag=lag,
        answer_age_s=answer_age_s,
    )


def _role(*, votes: bool, leads: bool, is_witness: bool) -> str:
    if is_witness:
        return "witness"
    if not votes:
        return "learner"
    return "leader" if leads else "voter"


def _without_voter(
    consistency: ConsistencyManager, me: NodeId, names: Mapping[NodeId, str], rows: list[VoterRow]
) -> RaftResult:
    leader = consistency.leader()
    electorate = consistency.configuration
    promises = consistency.promises
    return RaftResult(
        node=me,
        is_voter=consistency.is_voter,
        role=consistency.role,
        leader=leader or "",
        leader_name=names.get(leader, "") if leader else "",
        term=consistency.term,
        first_index=0,
        last_index=0,
        durable_index=0,
        commit_index=0,
        applied_index=0,
        revision=0,
        keys=0,
        state_fingerprint="",
        snapshot_index=0,
        journal_bytes=0,
        voters=rows,
        elections_won=0,
        campaigns=0,
        dropped={},
        voters_wanted=electorate.size if electorate is not None else 0,
        barred=[names.get(NodeId(node), node) for node in electorate.barred]
        if electorate is not None
        else [],
        mark_index=promises.mark_index if promises is not None else 0,
        voting_suspended=consistency.suspended,
    )
