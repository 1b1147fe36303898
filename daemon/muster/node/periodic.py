"""Checks each second what no signal reports: the clock, the address, full disks, other clusters.

Changes become events (`muster_protocol.health.observed_changes`).

**The clock.** `TimeWatch` reports when the host was suspended, and when its wall clock jumped.
During a suspension the monotonic clock stands still and CLOCK_BOOTTIME goes on, so their difference
grows by its length. No decision depends on either report. They explain to operators why the members
took this node for failed, and why times in the log or the store jump.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from muster.base.polling import until_poll
from muster.membership.other_clusters import latest_contact, probe_other_cluster
from muster.node.builder import Components
from muster_protocol.effects import Notify
from muster_protocol.health.observed_changes import NodeState
from muster_protocol.types import Severity

if TYPE_CHECKING:
    from muster.base.world import Clock
    from muster.health.events.detector import EventDetector
    from muster.node.view import NodeView


CHECK_INTERVAL_S: Final = 1.0

SUSPENSION_MIN_S: Final = 2.0
"""A shorter suspension has no effect: the reply to a probe may take as long."""

CLOCK_STEP_MIN_S: Final = 5.0
"""A clock that changes by more than this has jumped. NTP corrects smaller errors slowly."""


class TimeWatch:
    """Compares the clocks of one node. Call `check` about once a second."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._last_boot_offset_s = self._boot_offset_s()
        self._last_wall_offset_s = self._wall_offset_s()

    def check(self) -> tuple[Notify, ...]:
        """Suspensions and jumps since the last call."""
        notices = []
        boot_offset_s = self._boot_offset_s()
        wall_offset_s = self._wall_offset_s()
        suspended_s = boot_offset_s - self._last_boot_offset_s
        # Wall clocks go on while suspended.
        stepped_s = wall_offset_s - self._last_wall_offset_s - suspended_s
        self._last_boot_offset_s = boot_offset_s
        self._last_wall_offset_s = wall_offset_s
        if suspended_s >= SUSPENSION_MIN_S:
            fields = {"seconds": round(suspended_s, 1)}
            notices.append(Notify("host.suspended", Severity.WARNING, fields))
        if abs(stepped_s) >= CLOCK_STEP_MIN_S:
            fields = {"seconds": round(stepped_s, 1)}
            notices.append(Notify("clock.stepped", Severity.WARNING, fields))
        return tuple(notices)

    def _boot_offset_s(self) -> float:
        return self._clock.boot() - self._clock.now()

    def _wall_offset_s(self) -> float:
        return self._clock.wall() - self._clock.now()


async def check_regularly(node: NodeView, detector: EventDetector) -> None:
    """Check the clocks, the address and the identity of this node every second, until cancelled. If
    another node with the same id is alive, this one stops voting at once."""
    watch = TimeWatch(node.world.clock)
    while True:
        await until_poll(node.world.clock, CHECK_INTERVAL_S)
        _check_clocks(node, watch)
        if node.parts is not None:
            node.parts.address = node.addressing.check(node.parts.address)
        node.announce()
        detector.compare(_state_of(node))
        components = node.parts.components if node.parts is not None else Components()
        failure = components.failure
        consistency = components.consistency
        if failure is not None and failure.swim.identity_conflict and consistency is not None:
            consistency.suspend_voting("another node has the same id")
        if node.parts is not None and consistency is not None:
            if consistency.configuration is not None:
                # Voters of the clusters from which ours was recovered must stop voting. Only a
                # member notifies them: before the join, our cluster id may be mistyped.
                node.parts.streams.ancestors = node.cluster_identity.ancestors
            await probe_other_cluster(node.parts.channel, node.parts.streams)
            if node.parts.streams.superseded:
                consistency.suspend_voting(node.parts.streams.superseded)
            node.full_disks.check(node.parts.me, consistency)


def _check_clocks(node: NodeView, watch: TimeWatch) -> None:
    """Report suspensions and clock jumps, and number the packets anew. A virtual machine that was
    restored from a snapshot would repeat old numbers, and the members would refuse them. The same
    holds for the numbers of shared changes. A jump of the clock is the only sign of a restore."""
    notices = watch.check()
    for notice in notices:
        node.notify(notice)
    if notices and node.parts is not None:
        node.parts.channel.renew()
        if node.parts.components.shared is not None:
            node.parts.components.shared.renew_replica_id()


def _state_of(node: NodeView) -> NodeState:
    parts = node.parts
    consistency = parts.components.consistency if parts is not None else None
    voter = consistency.voter if consistency is not None else None
    leader = consistency.leader() if consistency is not None else None
    return NodeState(
        me=parts.me if parts is not None else "",
        cluster=node.cluster_identity.cluster,
        leader=leader or "",
        term=consistency.term if consistency is not None else 0,
        is_witness_called=voter is not None and voter.core.guard.is_witness_called,
        snapshots_installed=voter.compaction.installed if voter is not None else 0,
        foreigner=latest_contact(parts.channel, parts.streams) if parts is not None else "",
    )
