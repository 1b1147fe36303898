"""The signals that muster itself publishes. `make docs` makes docs/reference/signals.md of them.

tests/simulation/test_built_in_signals.py compares this table with the source, and with the signals
of simulated nodes.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

import msgspec

from muster_protocol.types import Scope


class BuiltIn(msgspec.Struct, frozen=True):
    """One type of signal. `fields`: the keys of its data, besides those of its family."""

    type: str
    scope: Scope
    when: str
    fields: Mapping[str, str] = {}


class Family(msgspec.Struct, frozen=True):
    """Signals about one subject. `fields`: the keys that the data of all of them has."""

    title: str
    fields: Mapping[str, str]
    signals: tuple[BuiltIn, ...]


_MEMBERS: Final = Family(
    "Members",
    {
        "node": "the member's id",
        "name": "its name",
        "address": "its address and port",
        "incarnation": "its SWIM incarnation number",
        "state": "its new state",
        "was": "its previous state; empty for a new member",
        "by": "the id of the member that reported this",
        "reason": "why it is suspected, if it is",
        "accusers": "the ids of the members that suspect it",
    },
    (
        BuiltIn("cluster.node.announced", Scope.NODE, "this node learns of a new member"),
        BuiltIn("cluster.node.suspected", Scope.NODE, "a member does not answer probes"),
        BuiltIn("cluster.node.failed", Scope.NODE, "a member has not refuted the suspicion"),
        BuiltIn("cluster.node.recovered", Scope.NODE, "a member is alive again"),
        BuiltIn("cluster.node.stopped", Scope.NODE, "a member's daemon was stopped cleanly"),
        BuiltIn("cluster.node.left", Scope.NODE, "a member has left, or was forgotten"),
        BuiltIn("cluster.node.updated", Scope.NODE, "a member has a new name, address or metadata"),
    ),
)

_QUORUM: Final = Family(
    "Quorum",
    {
        "node": "the id of this node",
        "standing": "whether this side has a quorum",
        "reachable": "how many voters it reaches",
        "voters": "how many voters there are",
        "reason": "the same as a sentence",
    },
    (
        BuiltIn("cluster.partition.suspected", Scope.NODE, "this node has lost the quorum"),
        BuiltIn("cluster.partition.confirmed", Scope.NODE, "the loss of the quorum has lasted"),
        BuiltIn(
            "cluster.partition.recovered",
            Scope.NODE,
            "this node has a quorum again",
            {"refused": "how many requests it refused meanwhile, if any"},
        ),
    ),
)

_ENDED: Final = {"code": "its exit code; null if its host was lost", "why": "why it ended"}
_NOTE: Final = {"note": "only if its volume was edited, was not verified, or lacks metadata"}
_LOST: Final = {
    "lost": "only if its volume lacks the newest changes: which ones",
    "lost_since": "with `lost`: from when, in seconds since 1970",
    "lost_until": "with `lost`: until when at most",
}

_PROGRAMS: Final = Family(
    "Programs and agents",
    {
        "name": "the program",
        "slot": "which of its instances; empty for a keyed class",
        "node": "the name of its host",
    },
    (
        BuiltIn(
            "cluster.agent.started",
            Scope.CLUSTER,
            "the leader has assigned a new instance, a restart or a scheduled run to a host",
            {"is_planned": "it is a scheduled run", "previous": "always empty", **_NOTE, **_LOST},
        ),
        BuiltIn(
            "cluster.agent.displaced",
            Scope.CLUSTER,
            "an instance has to leave its host: a move or failover begins. Not for keyed classes",
            {"why": "the reason", "reason_code": "the stable code of that reason"},
        ),
        BuiltIn(
            "cluster.agent.moved",
            Scope.CLUSTER,
            "the leader has assigned an instance to another host",
            {
                "previous": "its previous host",
                "is_planned": "always false",
                **_NOTE,
                **_LOST,
            },
        ),
        BuiltIn(
            "cluster.agent.settled",
            Scope.CLUSTER,
            "an instance runs on its new host: the move is complete",
            {
                "previous": "its previous host",
                "why": "why it moved",
                "reason_code": "the stable code of that reason",
                "took_s": "how long the move took",
                "away_s": "the same, with the time in which a dead host was unresponsive",
                "is_asked": "a user asked for the move",
                **_LOST,
            },
        ),
        BuiltIn(
            "cluster.agent.stayed",
            Scope.CLUSTER,
            "a move has ended without a new host. Not for keyed classes",
            {
                "why": "the reason",
                "reason_code": "the stable code of that reason",
                "to": "the host that a user asked for, if any",
            },
        ),
        BuiltIn("cluster.agent.failed", Scope.CLUSTER, "an instance has failed", _ENDED),
        BuiltIn(
            "cluster.agent.parked",
            Scope.CLUSTER,
            "an instance has failed, and muster does not restart it",
            _ENDED,
        ),
        BuiltIn(
            "cluster.agent.missed",
            Scope.CLUSTER,
            "scheduled runs of a job were missed",
            {"runs": "how many", "why": "the reason"},
        ),
        BuiltIn(
            "cluster.agent.reverted",
            Scope.CLUSTER,
            "an agent returns to its previous version, because no host can run the new one",
            {"why": "what the hosts lack"},
        ),
        BuiltIn(
            "cluster.rollout.failed",
            Scope.CLUSTER,
            "a new version has not become healthy",
            {
                "number": "of its declaration in the history",
                "why": "the reason",
                "returns_to": "the declaration to which the leader has rolled back; 0 if none",
                "note": "what has become of its data, or why there was no rollback",
            },
        ),
        BuiltIn(
            "cluster.group.degraded",
            Scope.CLUSTER,
            "a member of a group has failed, and the others run on",
            {"member": "its name", "why": "how it has ended"},
        ),
        BuiltIn(
            "cluster.group.updated",
            Scope.CLUSTER,
            "a running group replaces, adds or removes members",
            {"members": "their names"},
        ),
        BuiltIn(
            "cluster.agent.repaired",
            Scope.CLUSTER,
            "a verification has found that the replica of a volume on `node` differed, and has "
            "repaired it",
            {"why": "the files, and how they differed"},
        ),
        BuiltIn(
            "cluster.agent.pruned",
            Scope.CLUSTER,
            "snapshots of a volume were deleted on `node`, because its image is nearly full",
            {"why": "how many, and up to which time"},
        ),
    ),
)

_FENCING: Final = Family(
    "Fencing",
    {
        "node": "the name of the host",
        "programs": "the programs that waited for it",
        "why": "why fencing failed; empty if it succeeded",
        "name": "always empty",
    },
    (
        BuiltIn("cluster.host.fenced", Scope.CLUSTER, "the fencing command has succeeded"),
        BuiltIn("cluster.host.unfenced", Scope.CLUSTER, "the fencing command has failed"),
    ),
)

_OTHERS: Final = Family(
    "Others",
    {},
    (
        BuiltIn(
            "cluster.host.undrained",
            Scope.CLUSTER,
            "the leader has undone a drain",
            {
                "node": "the name of the host",
                "programs": "the databases that could not commit without it",
                "why": "the same in words",
                "name": "always empty",
            },
        ),
        BuiltIn(
            "cluster.agent.doubled",
            Scope.CLUSTER,
            "a program's systemd unit or floating address is active on too many hosts",
            {
                "name": "the program",
                "slot": "which of its instances",
                "nodes": "the hosts",
                "is_unit": "the program is a unit",
            },
        ),
        BuiltIn(
            "cluster.agent.rejoined",
            Scope.CLUSTER,
            "an agent with `--when-alone keep` ran on both sides of a partition, which has ended",
            {
                "name": "the agent",
                "node": "the host that was isolated",
                "since": "when the partition began, in seconds since 1970",
                "seconds": "how long it lasted",
                "is_merged": "the states were merged",
                "why": "why they were not",
            },
        ),
        BuiltIn(
            "cluster.health.alerted",
            Scope.CLUSTER,
            "a host's problem begins, changes or ends, or a component of its daemon keeps failing",
            {
                "alert_type": "`alarm_began`, `alarm_ended` or `agent_parked`",
                "data": "details; for a problem, `key`, `node`, `text`, `severity` and `next`",
            },
        ),
        BuiltIn(
            "cluster.vote.ended",
            Scope.CLUSTER,
            "a vote has a result",
            {"question": "what was asked", "accepted": "the result", "reason": "why"},
        ),
        BuiltIn(
            "cluster.node.discovered",
            Scope.NODE,
            "discovery has found addresses to try",
            {"addresses": "pairs of host and port"},
        ),
        BuiltIn(
            "cluster.signals.missed",
            Scope.NODE,
            "signals of a member were lost. If it lost them before sending, all members get this",
            {"origin": "the member's id", "count": "how many"},
        ),
        BuiltIn(
            "shared.value.conflicted",
            Scope.NODE,
            "a shared value has conflicting versions. Repeats until the conflict is resolved",
            {"key": "the value's key", "field": "for a map: the field"},
        ),
        BuiltIn(
            "variable.value.changed",
            Scope.CLUSTER,
            "a `muster.Variable` has a new value",
            {"name": "the variable", "value": "its value"},
        ),
    ),
)

FAMILIES: Final = (_MEMBERS, _QUORUM, _PROGRAMS, _FENCING, _OTHERS)

INTERNAL: Final = ("cluster.vitals.reported",)
"""Signals that only muster's own components should read: their data may change."""
