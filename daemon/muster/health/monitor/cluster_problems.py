"""Finds problems of the quorum, the members and their votes. Each node evaluates what it sees, so
one without a quorum explains itself. `leader_problems` has what only the leader sees."""

from __future__ import annotations

import collections
from collections.abc import Iterator
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from muster.health.doctor.peer_findings import REFUSALS
from muster.health.monitor.node_problems import (
    UNRESPONSIVE_S,
    has_duplicate,
    is_component_down,
    make_problem,
)
from muster.health.monitor.own_lease import pause_problem
from muster.membership.member_problems import (
    Absence,
    classify_absence,
    fix_missing,
    fix_wiped,
    wiped_voters,
)
from muster.store.requests import NO_VOTER_REACHED
from muster_protocol.base import features
from muster_protocol.base.wire.membership import PRESENT, MemberState
from muster_protocol.health.problems import QUORUM, REPLAY
from muster_protocol.health.sign_rules import DISK_HANG_S
from muster_protocol.health.signs import nearly_full
from muster_protocol.limits import STORE_LIMIT_BYTES_MAX
from muster_protocol.store import reserve
from muster_protocol.store.quorum import Standing
from muster_protocol.store.raft.seat_policy import CAUGHT_UP_ENTRIES
from muster_protocol.types import Severity

if TYPE_CHECKING:
    from muster.health.ports import HealthContext
    from muster_protocol.health.problems import Problem
    from muster_protocol.membership.member import MemberView
    from muster_protocol.types import Address, NodeId

MISMATCH_CAUSES: Final = ("foreign-key", "foreign-label", "foreign-cluster", "wrong-secret")
"""Causes for which nodes refuse each other if their settings differ."""

REFUSAL_WINDOW_S: Final = 60.0
"""How long a refused node counts as a problem. A node that looks for members repeats its request
every few seconds, and each member that it asks refuses it."""

WAIT: Final = "wait: an election takes a few seconds; if it lasts: muster doctor"

STOPPED_GRACE_S: Final = 3 * 86_400.0
"""A host without a vote may be switched off for so long."""

SHARED_FULL: Final = 0.99
"""Shared data that uses so much of a limit may already refuse a large value or batch."""

QUOTA_FULL: Final = 0.99
"""A program that uses so much of its quota may already be refused a save."""

CONFLICT_GRACE_S: Final = 60.0
"""An agent may resolve conflicts before an operator has to."""


def cluster_problems(node: HealthContext, reason: Problem | None) -> Iterator[Problem]:
    """The cluster's problems, as this node sees them. `reason`: see `why_no_quorum`."""
    missing = _missing_voters(node)
    if (pause := pause_problem(node)) is not None:
        yield pause
    yield from _shared_conflicts(node)
    yield from _shared_capacity(node)
    yield from _of_members(node, {} if reason is None else missing)
    if node.verdict().standing is Standing.QUORATE:
        yield from _of_replay(node)
        yield from _of_voters(node, missing)
        return
    yield from _refused_peers(node)
    discovery = node.discovery()
    for name, state in discovery.source_states().items() if discovery is not None else ():
        if state.error and not node.others():  # later it does no harm
            text = f"nobody found by {name}: {state.error}"
            yield make_problem(node, f"discovery:{name}", text, "muster discovery")


def _shared_conflicts(node: HealthContext) -> Iterator[Problem]:
    """Shared values that two hosts have written without knowing of each other."""
    shared = node.shared_data()
    conflicts = shared.conflicts_for(CONFLICT_GRACE_S) if shared is not None else 0
    if conflicts:
        text = "1 shared value has" if conflicts == 1 else f"{conflicts} shared values have"
        text += " conflicts: two hosts wrote without knowing of each other"
        fix = "muster shared conflicts"
        severity = Severity.INFO
        yield make_problem(node, "shared-rivals", text, fix, host="", severity=severity)


def _shared_capacity(node: HealthContext) -> Iterator[Problem]:
    shared = node.shared_data()
    capacities = shared.capacities() if shared is not None else {}
    if capacities and (text := nearly_full(capacities)):
        is_full = any(used >= SHARED_FULL * limit for used, limit in capacities.values())
        fix = "delete what nobody needs: muster shared ls; muster shared del KEY"
        severity = Severity.ERROR if is_full else Severity.WARNING
        yield make_problem(node, "shared-full", text, fix, host="", severity=severity)


# --- the quorum -----------------------------------------------------------------------------------


def why_no_quorum(node: HealthContext) -> Problem | None:
    """Why this node has no quorum. None if it has one, or if a problem of the node explains it."""
    store = node.store()
    verdict = node.verdict()
    superseded = node.streams.superseded
    if store is None or (verdict.standing is Standing.QUORATE and not superseded):
        return None
    text = verdict.reason
    fix = WAIT
    if superseded:
        text = superseded
        fix = "muster raft recover --help"
    elif has_duplicate(node) or is_component_down(node, "consistency"):
        return None
    elif verdict.standing is Standing.FOUNDING and node.cluster_identity.cluster:
        text = NO_VOTER_REACHED  # it found no member since its start
        fix = fix_missing({})
    elif verdict.standing is Standing.FOUNDING:
        for refused in _refused_peers(node):
            if refused.severity is Severity.ERROR:
                return refused  # it explains more
        text, fix = store.founding_hint()
        text += _who_is_missing(node)
        fix = "muster doctor" if node.joins() else fix
    elif verdict.standing is Standing.MINORITY and verdict.bar > verdict.voters:
        text = (
            f"partition.quorum_size is {verdict.bar}, but the cluster has only "
            f"{verdict.voters} voters"
        )
        fix = "lower partition.quorum_size on every node, and restart the nodes"
    elif verdict.standing is Standing.MINORITY:
        text, fix = _of_minority(node)
    return make_problem(node, QUORUM, text, fix, host="")


def _of_minority(node: HealthContext) -> tuple[str, str]:
    """The hosts without a quorum, and the remedy."""
    verdict = node.verdict()
    here = sorted([node.name, *(member.name for member in node.others())])
    has = "have" if len(here) > 1 else "has"
    text = f"{', '.join(here)} {has} lost the quorum: {verdict.reason}"
    missing = _missing_voters(node)
    if wiped := wiped_voters(missing, node.members()):
        text += f"; {', '.join(sorted(wiped.values()))} came back with an empty state directory"
        if verdict.voters - len(wiped) < verdict.bar:
            return text, fix_wiped(wiped.values())
    return text, _fix_voters(node, {v: name for v, name in missing.items() if v not in wiped})


def _who_is_missing(node: HealthContext) -> str:
    """The addresses in `cluster.join` without a member. Without any, the members that are here."""
    if not (joins := node.joins()):
        names = sorted([node.name, *(member.name for member in node.others())])
        return f" ({', '.join(names)})" if len(names) > 1 else ""
    here = [node.address, *(member.address for member in node.others())]
    missing = [str(each) for each in joins if each not in here]
    return f"; no member at {', '.join(missing)}" if missing else ""


def _of_replay(node: HealthContext) -> Iterator[Problem]:
    """Until a voter has applied its log again, its agents wait, and it judges by an old state. A
    replay that hangs is a problem of the disk."""
    store = node.store()
    if store is None or (voter := store.voter) is None:
        return
    if voter.entries_to_replay > CAUGHT_UP_ENTRIES and voter.pager.applier.stalled_s < DISK_HANG_S:
        text = f"{node.name} has just started, and still applies its log"
        problem = make_problem(node, REPLAY, text, "wait a few seconds; if it lasts: muster doctor")
        yield replace(problem, alert_severity=Severity.INFO)


def _missing_voters(node: HealthContext) -> dict[NodeId, str]:
    """The names of the voters that this node does not reach."""
    store = node.store()
    names = node.names()
    if store is None:
        return {}
    evidence = store.evidence()
    return {v: names.get(v, v[:8]) for v in evidence.voters if v not in evidence.reachable}


def _fix_voters(node: HealthContext, missing: dict[NodeId, str]) -> str:
    """How to get missing voters back."""
    discovery = node.discovery()
    for peer in discovery.known.remembered() if discovery is not None else ():
        if peer.node in missing and (cause := _refusal(node, peer.address)):
            return REFUSALS[cause][2]
    members = {member.id: member for member in node.members()}
    return fix_missing({name: members.get(voter) for voter, name in missing.items()})


def _refused_peers(node: HealthContext) -> list[Problem]:
    """The nodes with which this node has no connection, because one refuses the other. This is
    harmless while there is a quorum. A host of which this node has never heard may belong to
    another cluster on the same network."""
    discovery = node.discovery()
    known = [*node.joins(), *(member.address for member in node.members())]
    known += [peer.address for peer in discovery.known.remembered()] if discovery else []
    expected = [each.host for each in known]
    by_host = {}
    for cause in MISMATCH_CAUSES:  # the last one that a host has says most
        for refusals in (node.channel.refusals, node.streams.refusals):
            if (address := refusals.latest(cause, within_s=REFUSAL_WINDOW_S)) is not None:
                _, reason, fix = REFUSALS[cause]
                text = f"no connection to the node at {address.host}: {reason}"
                severity = Severity.ERROR
                if address.host not in expected:
                    fix = f"nothing, if it is another cluster's; if it should be a member: {fix}"
                    severity = Severity.INFO
                key = f"refused:{address.host}"
                by_host[address.host] = make_problem(node, key, text, fix, severity=severity)
    return list(by_host.values())


# --- members --------------------------------------------------------------------------------------


def absence_of(node: HealthContext, member: MemberView) -> Absence | None:
    """Why a member does not answer; None if it does, or left. A member that was restarted with
    another secret runs, but this node refuses its packets."""
    absence = classify_absence(member)
    refusal = _refusal(node, member.address)
    if absence is None or not refusal:
        return absence
    _, reason, fix = REFUSALS[refusal]
    return Absence(f"{member.name} runs, but {reason}", reason, fix)


def _refusal(node: HealthContext, address: Address) -> str:
    """The cause for which this node has just refused packets from `address`, or ""."""
    refusals = node.channel.refusals
    causes = (
        c for c in MISMATCH_CAUSES if refusals.latest(c, within_s=REFUSAL_WINDOW_S) == address
    )
    return next(causes, "")


def _of_members(node: HealthContext, reported: dict[NodeId, str]) -> Iterator[Problem]:
    """Members that do not answer, and equal names. `reported`: those that another problem names."""
    by_name = collections.defaultdict(list)
    for member in node.members():
        if member.state in PRESENT:
            by_name[member.name].append(str(member.address))
        absence = None if member.id in reported else absence_of(node, member)
        if absence is not None and not _is_back(node, member.id, member.name):
            runs = bool(_refusal(node, member.address))
            yield make_problem(
                node,
                "stopped" if member.state is MemberState.STOPPED and not runs else "member",
                absence.what,
                absence.fix,
                host=member.name,
                severity=Severity.ERROR if runs else _severity(node, member),
            )
    for name, addresses in by_name.items():
        if len(addresses) > 1:
            text = f"{len(addresses)} members have the name {name}: {', '.join(sorted(addresses))}"
            fix = "give each of these hosts its own node.name, then restart the renamed ones"
            yield make_problem(node, f"name:{name}", text, fix, host="")


def _is_back(node: HealthContext, former: NodeId, name: str) -> bool:
    """Look for the host of a former member under another id, since it may have lost its data.
    The address alone shows nothing: DHCP may give it to another host."""
    members = {member.id: member for member in node.members()}
    old = members.pop(former, None)
    return any(
        other.name == name and (old is None or other.address == old.address)
        for other in members.values()
        if other.state in PRESENT
    )


def _severity(node: HealthContext, member: MemberView) -> Severity:
    """The severity of a member's absence. A laptop may be off each night."""
    store = node.store()
    electorate = store.configuration if store is not None else None
    is_spare = electorate is not None and not electorate.is_voter(member.id)
    if member.state is MemberState.STOPPED and is_spare:
        lasts = node.clock.now() - member.since >= STOPPED_GRACE_S
        return Severity.WARNING if lasts else Severity.INFO
    return Severity.INFO if member.state is MemberState.SUSPECT else Severity.ERROR


# --- voters ---------------------------------------------------------------------------------------


def _of_voters(node: HealthContext, missing: dict[NodeId, str]) -> Iterator[Problem]:
    if node.why_read_only():
        text = node.why_read_only()
        fix = "free some space on these hosts"
        yield make_problem(node, "read-only", text, fix, host="")
    # A suspicion resets `since`. That must not give a missing voter another grace period.
    alive = {member.id: member for member in node.members() if member.state is MemberState.ALIVE}
    now = node.clock.now()
    for voter, name in missing.items():
        text = f"the voter {name} is unreachable"
        fix = _fix_voters(node, {voter: name})
        if voter in alive:
            text = f"{name} is alive, but does not answer as a voter"
            fix = "muster doctor"
        elif _is_back(node, voter, name):
            text = f"{name} has come back without its data, so its former vote is missing"
            fix = f"muster raft remove {voter}"
        if voter not in alive or now - alive[voter].since >= UNRESPONSIVE_S:
            yield make_problem(node, "voter", text, fix, host=name)
    yield from _too_few(node)


def _too_few(node: HealthContext) -> Iterator[Problem]:
    """Fewer voters than wanted. An even number of voters survives no more losses than the odd
    number below it. A single node is no problem: its operator wants it so."""
    store = node.store()
    electorate = store.configuration if store is not None else None
    present = [member.id for member in node.members() if member.state is not MemberState.LEFT]
    if electorate is None or len(present) == 1 or len(electorate.voters) >= electorate.size:
        return
    names = node.names()
    free = [
        member_id
        for member_id in present
        if member_id not in electorate.barred and not electorate.is_voter(member_id)
    ]
    if free and len(electorate.voters) % 2:
        return  # free members are learning, or are about to
    reason = "no other member can become a voter"
    fix = "add a host, or lower the number: muster raft voters N"
    if free:
        reason = f"becoming a voter: {', '.join(sorted(names[member_id] for member_id in free))}"
        fix = "wait; muster raft shows how much of the log it lacks"
    elif barred := sorted(
        names[member_id] for member_id in present if member_id in electorate.barred
    ):
        fix = f"muster raft add {barred[0]}"
    text = f"the cluster has {len(electorate.voters)} of {electorate.size} wanted voters: {reason}"
    yield make_problem(node, "voters", text, fix, host="")


def leader_problems(node: HealthContext) -> Iterator[Problem]:
    """On the leader: voters whose data differs, and a witness that votes."""
    store = node.store()
    if store is None or store.voter is None or not store.leads():
        return
    names = node.names()
    for voter in store.voter.divergence.diverged:
        name = names.get(voter, voter[:8])
        text = f"the stored data of {name} differs from that of the other voters"
        fix = "first back up every voter: muster store backup --stale FILE"
        yield make_problem(node, "data", text, fix, host=name)
    if store.voter.core.guard.is_witness_called:
        text = (
            "new writes reach fewer disks than usual: a voter is missing or behind, and the "
            "witness votes in its place"
        )
        yield make_problem(node, "witness", text, "muster raft", host="")
    registry = store.voter.replica.registry
    for name, quota in sorted(registry.usage.quotas.items()):
        used = registry.usage.programs.get(name, 0)
        if text := nearly_full({f"the quota of {name}": (used, quota)}):
            fix = "delete some of its data, or raise its --quota: muster state list"
            severity = Severity.ERROR if used >= QUOTA_FULL * quota else Severity.WARNING
            yield make_problem(node, f"quota:{name}", text, fix, host="", severity=severity)
    fix = "delete what nobody needs: muster state list, then state reset, rm or kv del"
    if (
        features.PAGES.in_cluster(registry.version)
        and registry.store_bytes_max < STORE_LIMIT_BYTES_MAX
    ):
        fix += "; or raise muster store limit"
    if any(reserve.is_full(*each) for each in registry.limits.values()):
        yield make_problem(node, "store", reserve.FULL, fix, host="")
    elif text := nearly_full(registry.limits):
        yield make_problem(node, "store", text, fix, host="", severity=Severity.WARNING)
