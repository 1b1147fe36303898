"""Detect events that no notice or signal reports.

**Runs.** How did a run of a daemon end: this node's own last one, and those of other members? A run
begins with `node.started` and ends with `node.stopped`. If the second is missing, the process was
killed, crashed or lost power. It could not report this then, so the next start does.

Nobody knows whether a member that does not answer is down or partitioned away. When it is back, its
packets show which: they carry the boot id of its daemon (`base.crypto.sealing`).

**Changes.** The others show when this node's state is compared over time. Every node knows the
leader but none announces it: a follower learns it from the first append of a term. The same holds
for a called witness, an installed snapshot and a joined cluster. `muster.node.periodic` passes on
the node's state each second. So changes that come and go in between are missed, except this node's
own, which have notices.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final, Protocol

import msgspec

from muster_protocol.health.event_rules import of_change
from muster_protocol.health.events import Draft, Event

STARTED: Final = "node.started"
STOPPED: Final = "node.stopped"
CUT_OFF: Final = "member.separated"
WAS_DOWN: Final = "member.restarted"
_CLUSTER_EVENTS: Final = (STARTED, "cluster.joined", "cluster.founded")
"""Events that name this node's cluster."""


def started(
    before: Sequence[Event], *, build: str, cluster: str, ancestors: Sequence[str]
) -> tuple[Draft, ...]:
    """The events of a start. `before`: the earlier events. `ancestors`: the clusters from which the
    present one was recovered."""
    runs = [event for event in before if event.kind in (STARTED, STOPPED)]
    fields: dict[str, object] = {"build": build, "cluster": cluster, "last": "none"}
    if runs and runs[-1].kind == STARTED:
        fields |= {"last": "killed", "last_wall": before[-1].wall}
    elif runs:
        fields |= {"last": "ended", "why": runs[-1].cause}
    elif before:
        fields |= {"last": "unknown"}
    start = of_change(STARTED, **fields)
    clusters = [
        str(event.data.get("cluster", "")) for event in before if event.kind in _CLUSTER_EVENTS
    ]
    was = next(filter(None, reversed(clusters)), "")
    if was and was != cluster and was in ancestors:
        return start, of_change("cluster.recovered", cluster=cluster, was=was)
    return (start,)


def stopped(*, is_leaving: bool) -> Draft:
    """The event of a daemon that stops gracefully."""
    reason = "this node leaves the cluster" if is_leaving else "the daemon was told to stop"
    return of_change(STOPPED, why=reason)


def returned(name: str, *, was_running: bool, away_s: float) -> Draft:
    """The event of a member that had failed and is back. `was_running`: the same process as before
    answers."""
    return of_change(CUT_OFF if was_running else WAS_DOWN, name=name, seconds=round(away_s))


NOBODY: Final = ""

_LEADER_LOSS_REASONS: Final = {
    "suspect": "the previous leader does not answer",
    "failed": "the previous leader has failed",
    "stopped": "the previous leader was stopped",
    "left": "the previous leader has left the cluster",
}
"""Why a leader was lost, by its state as a member."""


class NodeState(msgspec.Struct, frozen=True):
    """The node's state at one time. `leader`: its id or "". `term`: 0 without a seat. `foreigner`:
    the address of a node that contacts us with our secret but belongs to another cluster, or ""."""

    me: str
    cluster: str
    leader: str
    term: int
    is_witness_called: bool
    snapshots_installed: int
    foreigner: str = ""


class MemberLookup(Protocol):
    """Finds names and states of members, when something has changed."""

    def name_of(self, node: str) -> str:
        """A node's name, or its id if the name is unknown."""

    def state_of(self, node: str) -> str:
        """A member's state in one word; "unknown" for other nodes."""


class ChangeDetector:
    """Compares each state of this node with the one before. The first state can only cause events
    about a leader and about a node of another cluster."""

    def __init__(self) -> None:
        self._last: NodeState | None = None
        self._leader = NOBODY
        """The last known leader."""

    def handle(self, state: NodeState, members: MemberLookup) -> tuple[Draft, ...]:
        """Return the events since the last call."""
        last = self._last
        self._last = state
        if last == state:
            return ()
        return (
            *self._leadership(last, state, members),
            *self._foreigner(last, state),
            *(self._others(last, state) if last else ()),
        )

    def _foreigner(self, last: NodeState | None, state: NodeState) -> Iterator[Draft]:
        if state.foreigner and not (last is not None and last.foreigner):
            yield of_change("cluster.foreign", address=state.foreigner)

    def _leadership(
        self, last: NodeState | None, state: NodeState, members: MemberLookup
    ) -> Iterator[Draft]:
        was = last.leader if last is not None else NOBODY
        if state.leader == was and (last is None or state.term == last.term or not state.leader):
            return
        if not state.leader:
            name = members.name_of(was)
            reason = self._why(was, state, members)
            yield of_change("leader.lost", name=name, why=reason, was=was, term=state.term)
            return
        before = self._leader
        self._leader = state.leader
        if state.leader == state.me:
            return  # this node's own notice has reported it, with the cause
        name = members.name_of(state.leader)
        reason = self._why(before, state, members) if before not in (NOBODY, state.leader) else ""
        fields = {"leader": state.leader, "was": before, "term": state.term}
        yield of_change("leader.changed", name=name, why=reason, **fields)

    def _why(self, was: str, state: NodeState, members: MemberLookup) -> str:
        """Why the previous leader was lost; "" if that is not known. Gossip needs a second
        to notice a death, and the event `member.failed` then reports it."""
        if was == state.me:
            return "this node was the leader before"
        return _LEADER_LOSS_REASONS.get(members.state_of(was), "")

    def _others(self, last: NodeState, state: NodeState) -> Iterator[Draft]:
        if state.cluster != last.cluster and state.cluster:
            yield of_change("cluster.joined", cluster=state.cluster)
        if state.is_witness_called and not last.is_witness_called:
            yield of_change("witness.called")
        if last.is_witness_called and not state.is_witness_called:
            has_lead = state.leader == state.me
            reason = (
                "enough voters answer again" if has_lead else "this node is no longer the leader"
            )
            yield of_change("witness.released", why=reason)
        if (installed := state.snapshots_installed - last.snapshots_installed) > 0:
            yield of_change("snapshot.installed", count=installed)
