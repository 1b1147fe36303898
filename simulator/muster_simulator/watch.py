"""Observes the running nodes of a simulated cluster, and passes the facts to the checkers.

It reads the state of whole nodes a few times per virtual second, without any effect on them.
Shorter events that matter (for example, a new leader) come from the nodes' logs.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final

import trio

from muster.membership.failure import FailureDetector
from muster_protocol.effects import Notify
from muster_protocol.membership.lifeguard import SILENT
from muster_protocol.store.commands import Command, decode_batch
from muster_protocol.store.raft.events import Role
from muster_protocol.store.raft.translation import batch_of
from muster_simulator.checkers.member_rules import (
    MembershipViews,
    accused_with_input_unread,
    converged,
)
from muster_simulator.checkers.raft_rules import CommittedPrefixes, ElectionSafety, MinorityFence
from muster_simulator.checkers.store_rules import AcknowledgedWrites, StoreModel, same_state
from muster_simulator.checkers.violated import Violated, within_bounds
from muster_simulator.cluster import ProcessState, SimCluster, SimNode
from muster_simulator.sizes import sizes_of_node, sizes_of_voter

POLL_INTERVAL_S: Final = 0.2
"""Time between two calls of `poll`: a fifth of an election timeout."""

SIZES_EVERY: Final = 5
"""A node's collections are measured in every fifth `poll`, because that took a tenth of an idle
run. The nodes take turns. A collection that grows without end still exceeds its limit a second
later."""

ACCUSATIONS: Final = ("membership.suspicion.raised", "membership.member.failed")
"""Notices by which a node reports that it suspects a member, or has declared it failed."""

FAILURES: Final = ("agent.failed", "agent.parked")
"""A supervisor's notices about a component that raised an exception. No injected fault causes one,
because a failing disk ends the whole node."""


class ClusterWatch:
    """All checkers of one run, and the sources of their facts."""

    def __init__(self, cluster: SimCluster) -> None:
        self._cluster = cluster
        self.elections = ElectionSafety()
        self.prefixes = CommittedPrefixes()
        self.views = MembershipViews()
        self.acknowledged = AcknowledgedWrites()
        self.fence = MinorityFence()
        self.failed_alive = 0
        """How often a member was considered failed while its process ran."""
        self._violations: list[Violated] = []
        self._log: dict[int, bytes] = {}
        self._polls = 0

    def note(self, sim: SimNode, note: Notify) -> None:
        """Check a node's notice. The next `poll` raises any violation. An exception here would end
        the component that logged the notice, and its supervisor would restart it."""
        try:
            self._check(sim, note)
        except Violated as violated:
            self._violations.append(violated)

    def _check(self, sim: SimNode, note: Notify) -> None:
        if note.event == "raft.role.changed" and note.fields["role"] == "leader":
            self.elections.leads(sim.name, note.fields["term"])
        elif note.event in ACCUSATIONS and note.fields["reason"] == SILENT:
            accused_with_input_unread(sim.name, note.fields["name"], self._unread(sim))
        if note.event == "membership.member.failed":
            if self._runs(note.fields["name"]):
                self.failed_alive += 1
        elif note.event == "raft.state.diverged":
            raise Violated("equal replicas", f"{sim.name} reported a divergence: {note.fields}")
        elif note.event in FAILURES:
            message = f"{note.fields['agent']} of {sim.name} failed: {note.fields['error']}"
            raise Violated("agents", message)

    def _runs(self, name: str) -> bool:
        return any(
            sim.name == name and sim.state is ProcessState.RUNNING for sim in self._cluster.nodes
        )

    def _unread(self, sim: SimNode) -> int:
        """The number of unread packets and waiting events of the failure detector."""
        parts = sim.running.parts
        assert parts is not None
        arrived = self._cluster.fabric.mailbox(parts.address).arrived(trio.current_time())
        driver = parts.supervisor.host(FailureDetector.name).statistics().driver
        return arrived + driver.inbox_length

    def poll(self) -> None:
        """Check all nodes as they are now. Errors: Violated."""
        if self._violations:
            raise self._violations[0]
        self._polls += 1
        self._check_fence()
        for turn, sim in enumerate(self._cluster.nodes, start=self._polls):
            voter = voter_of(sim)
            if voter is not None:
                self._check_voter(sim, voter)
            if not _is_off(sim):
                self._check_members(sim)
            if turn % SIZES_EVERY == 0:
                _check_sizes(sim, voter)

    def _check_fence(self) -> None:
        """Find voters that cannot reach a majority of the voters they know, and still act."""
        now = trio.current_time()
        for sim in self._cluster.nodes:
            consistency = None if _is_off(sim) else sim.components.consistency
            if consistency is None or not consistency.is_voter:
                self.fence.pauses(sim.name)
                continue
            configuration = consistency.configuration
            there = (other for other in self._cluster.nodes if not _is_off(other))
            voters = [other for other in there if configuration.is_voter(other.me)]
            reached = sum(other is sim or self._is_in_reach(sim, other) for other in voters)
            is_minority = reached < configuration.majority
            may_act = sim.running.verdict().may_act
            self.fence.sees(sim.name, now, is_minority=is_minority, may_act=may_act)

    def _is_in_reach(self, sim: SimNode, other: SimNode) -> bool:
        """Whether the other node runs and neither direction to it is cut. One cut breaks all
        streams."""
        here = sim.host.ip
        there = other.host.ip
        fabric = self._cluster.fabric
        is_cut = fabric.paths.is_cut(here, there) or fabric.paths.is_cut(there, here)
        return other.is_up and other.state is not ProcessState.PAUSED and not is_cut

    def _check_voter(self, sim: SimNode, voter: Any) -> None:
        if voter.core.role is Role.LEADER:
            self.elections.leads(sim.name, voter.core.term)
        journal = voter.journal
        run_id = voter.proposals.origin
        first = max(self.prefixes.next_index(run_id), journal.first_index)
        self.prefixes.commit_index(sim.name, run_id, journal.commit_index)
        for index in range(first, journal.commit_index + 1):
            entry = journal.entry_at(index)
            self.prefixes.committed(sim.name, index, entry.term, entry.command)
            self._log[index] = entry.command

    def _check_members(self, sim: SimNode) -> None:
        failure = sim.components.failure
        if failure is None:
            return
        for view in failure.swim.members():
            state = view.state.name.lower()
            self.views.sees(sim.name, failure.swim, view.name, view.incarnation, state)

    # --- after the faults -----------------------------------------------------------------------

    def not_recovered(self) -> list[str]:
        """The differences from a healthy cluster, one line each."""
        cluster = self._cluster
        off = [f"{sim.name} {sim.state}: {sim.ended_why}" for sim in cluster.nodes if _is_off(sim)]
        if off:
            return off
        if cluster.leader() is None:
            return ["there is no leader whom all follow", *map(_describe_state, cluster.nodes)]
        views = {
            sim.name: {view.name: view.state.name.lower() for view in sim.running.members()}
            for sim in cluster.nodes
        }
        fenced = [sim for sim in cluster.nodes if not sim.running.verdict().may_act]
        return [
            *converged(views),
            *(f"{sim.name} may not act: {sim.running.verdict().reason}" for sim in fenced),
        ]

    def is_quiet(self) -> bool:
        """Whether all voters have applied the same entries."""
        applied = [(v.applied_index, v.journal.last_index) for v in self._voters().values()]
        return len(frozenset(applied)) == 1 and applied[0][0] == applied[0][1]

    def check_state(self) -> None:
        """Check the final state. Errors: Violated."""
        self.poll()  # this adds entries that were committed since the last poll
        voters = self._voters()
        model = self.model()
        same_state({name: v.replica.registry.digest() for name, v in voters.items()})
        for name, voter in voters.items():
            registry = voter.replica.registry
            entries = {
                entry.key: (entry.revision, entry.value)
                for entry in registry.capture().all_entries()
            }
            self.acknowledged.final(name, registry.revision, entries)
            model.compare(name, registry.revision, entries)

    def model(self) -> StoreModel:
        """The state that the committed log produces, as far as `poll` has seen that."""
        model = StoreModel()
        for command in self._commands():
            model.apply(command)
        return model

    def _commands(self) -> Iterator[Command]:
        """All commands of the committed log."""
        for index in range(1, max(self._log) + 1):
            batch = batch_of(self._log[index])
            yield from decode_batch(batch).commands if batch is not None else ()

    def revisions_of_others(self) -> list[int]:
        """The revisions that changes of the cluster's own keys have made, such as those of programs
        and locks."""
        return sorted({revision for revision, key, _ in self.model().changes if key < "\1"})

    def _voters(self) -> dict[str, Any]:
        voters = ((sim.name, voter_of(sim)) for sim in self._cluster.nodes)
        return {name: voter for name, voter in voters if voter is not None}


def voter_of(sim: SimNode) -> Any:
    """The running voter of a node, or None."""
    parts = sim.node.parts if sim.is_up and sim.node is not None else None
    consistency = parts.components.consistency if parts is not None else None
    return consistency.voter if consistency is not None else None


def _describe_state(sim: SimNode) -> str:
    """The node's name, and the state of its founding or of its quorum."""
    verdict = sim.running.verdict()
    consistency = sim.components.consistency
    is_founding = consistency is not None and not consistency.cluster
    return f"{sim.name}: {consistency.founding_hint()[0] if is_founding else verdict.reason}"


def _check_sizes(sim: SimNode, voter: Any) -> None:
    """Errors: Violated if a collection exceeds its limit."""
    if voter is not None:
        within_bounds(sim.name, sizes_of_voter(voter))
    if not _is_off(sim):
        within_bounds(sim.name, sizes_of_node(sim.running))


def _is_off(sim: SimNode) -> bool:
    return sim.state is not ProcessState.RUNNING or sim.node is None or sim.node.parts is None
