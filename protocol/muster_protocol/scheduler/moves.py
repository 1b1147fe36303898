"""Follows instances from one host to the next, and measures how long each move takes.

The leader publishes these signals, in this order:

    cluster.agent.displaced  the instance has to end on its host, or its host has died
    cluster.agent.moved      it is assigned to another one (`plan`)
    cluster.agent.settled    it runs there
    cluster.agent.stayed     it could not leave, and the move is cancelled

An operator's move that cannot begin within `MOVE_TIMEOUT_S` is cancelled. Otherwise it would
happen hours later, when nobody expects it any more.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

import msgspec

from muster_protocol.programs.exchange import EXPIRY_TIMEOUT_S, InstanceState, Phase
from muster_protocol.programs.reasons import LOADS, Code, Plain, Reason, code_of
from muster_protocol.programs.records import MOVES, Allocation, Program, StoredRecord
from muster_protocol.programs.wording import say
from muster_protocol.programs.workloads import is_address
from muster_protocol.scheduler.changes import ClusterSignal, PlannedChange
from muster_protocol.scheduler.hosts import Hosts
from muster_protocol.scheduler.instances import avoided
from muster_protocol.scheduler.stored import InstanceKey, StoredPrograms
from muster_protocol.store.commands import Delete
from muster_protocol.types import NodeId

MOVE_TIMEOUT_S: Final = 60.0

ASKED: Final = (
    Code.MOVED_BY_OPERATOR,
    Code.HOST_DRAINED,
    Code.HOST_EXCLUDED,
    Code.KEPT_FAILING,
    Code.SPREAD,
)
"""The reasons of moves that operators have asked for, or know of. All others cause an alert.
"""


class TrackedMove(msgspec.Struct, frozen=True):
    """An instance that moves. `node`, `epoch`: those of the allocation that it leaves."""

    node: str
    epoch: int
    why: Reason
    began: float


class MoveTracker:
    """The moves that one leader sees, in one term."""

    def __init__(self) -> None:
        self.under_way: dict[InstanceKey, TrackedMove] = {}
        self.reasons: dict[InstanceKey, str] = {}
        """Why this leader moves instances without an operator."""
        self.timeouts: Mapping[str, float] = {}
        self._wanted: dict[InstanceKey, float] = {}
        """The moves that operators have asked for, and since when they wait for something else than
        their data, an image or an import."""

    def update(
        self,
        stored: StoredPrograms,
        hosts: Hosts,
        states: Mapping[tuple[str, int], InstanceState],
        leaving: Mapping[InstanceKey, None],
        *,
        now: float,
    ) -> tuple[ClusterSignal, ...]:
        """The signals about moves since the last call. `states`: as in `Decision`. `leaving`: the
        instances that have to end on their host."""
        signals = []
        for instance, entry in stored.allocations.items():
            allocation = entry.record
            move = self.under_way.get(instance)
            has_died = bool(allocation.session) and allocation.session not in stored.sessions
            may_move = _may_move(stored.programs.get(instance[0]), allocation)
            state = states.get((allocation.session, entry.revision))
            phase = state.phase if state is not None else None
            ended = allocation.ended
            lost = ended if ended and code_of(ended.reason) is Code.HOST_LOST else None
            fails = not allocation.session and bool(avoided(allocation))
            is_displaced = has_died or fails or instance in leaving
            if move is None and may_move and is_displaced:
                if has_died:
                    reason: Reason = say(Code.HOST_LOST)
                elif fails:
                    reason = say(Code.KEPT_FAILING)
                else:
                    reason = self._why(instance, allocation.node, stored, hosts)
                self.under_way[instance] = TrackedMove(allocation.node, entry.revision, reason, now)
                signals.append(
                    _signal("displaced", instance, hosts.name(allocation.node), why=reason)
                )
            elif move is None and may_move and phase is Phase.STARTING and lost:
                # The leader that gave it to this host has died since.
                self.under_way[instance] = TrackedMove(lost.node, lost.epoch, lost.reason, now)
            elif move is not None and entry.revision != move.epoch and phase is Phase.RUNNING:
                del self.under_way[instance]
                silent_s = self.timeouts.get(move.node, EXPIRY_TIMEOUT_S)
                signals.append(_settled(instance, move, allocation, hosts, now, silent_s))
        for instance, move in list(self.under_way.items()):
            program = stored.programs.get(instance[0])
            is_wanted = program is not None and program.record.is_wanted
            if not is_wanted or instance not in stored.allocations:
                del self.under_way[instance]
                node = hosts.name(move.node)
                signals.append(
                    _signal("stayed", instance, node, why=Plain("somebody has stopped it"))
                )
        return tuple(signals)

    def cancel_overdue(
        self,
        stored: StoredPrograms,
        hosts: Hosts,
        notes: Mapping[InstanceKey, Reason],
        *,
        now: float,
    ) -> list[PlannedChange]:
        """Cancel the moves that have waited for too long. `notes`: why instances do not leave their
        host."""
        self._wanted = {
            instance: now
            if is_preparing(notes.get(instance, ""))
            else self._wanted.get(instance, now)
            for instance in stored.moves
        }
        changes = []
        for instance, since in self._wanted.items():
            if (
                instance in self.under_way
                or now - since < MOVE_TIMEOUT_S
                or instance not in stored.allocations
            ):
                continue
            name, slot = instance
            entry = stored.moves[instance]
            self.reasons.pop(instance, None)
            node = hosts.name(stored.allocations[instance].record.node)
            stayed = _signal("stayed", instance, node, to=entry.record, why=notes.get(instance, ""))
            changes.append(
                PlannedChange(Delete(f"{MOVES}{name}/{slot}", entry.revision), (stayed,))
            )
        return changes

    def _why(
        self, instance: InstanceKey, node: str, stored: StoredPrograms, hosts: Hosts
    ) -> Reason:
        if stored.is_evicted(stored.allocations[instance]):
            return say(Code.EVICTED)
        if instance in stored.moves:
            return Plain(self.reasons.pop(instance, "")) or say(Code.MOVED_BY_OPERATOR)
        if hosts.drains(node):
            drain = stored.drains.get(NodeId(node))
            return say(Code.HOST_UNWELL if drain and drain.record.until else Code.HOST_DRAINED)
        program = stored.programs[instance[0]].record
        reason = hosts.why_not_here(instance[0], program, node)
        if program.keyed and not reason:
            return say(Code.SPREAD)
        if code_of(reason) is Code.NO_LINK:
            return reason
        if error := hosts.disk_error(node, instance[0]):
            return Plain(f"the disk with its volume has failed: {error}")
        is_led = is_address(program.task)
        return (
            Plain("its command does not succeed there any more")
            if is_led
            else say(Code.HOST_EXCLUDED)
        )


def is_preparing(note: Reason) -> bool:
    """Whether the target of a move receives the volume or the image, or imports the agent, or
    a group finishes a run, a migration or a release."""
    awaited = Code.AWAITS_RUN, Code.AWAITS_MIGRATION, Code.AWAITS_SWITCH
    return code_of(note) in (Code.COPYING, Code.PULLING, *awaited, *LOADS)


def _may_move(program: StoredRecord[Program] | None, allocation: Allocation) -> bool:
    """Whether the end of this instance on its host begins a move. An instance also ends for a new
    version, and then starts again on the same host."""
    if program is None or not program.record.is_wanted:
        return False
    wanted = program.record
    return allocation.version == wanted.version and not (wanted.everywhere or wanted.task.once)


def _settled(
    instance: InstanceKey,
    move: TrackedMove,
    allocation: Allocation,
    hosts: Hosts,
    now: float,
    silent_s: float,
) -> ClusterSignal:
    node = allocation.node
    if node == move.node:
        return _signal("stayed", instance, hosts.name(node), why=Plain("it started there again"))
    previous = hosts.name(move.node)
    took_s = now - move.began
    # A lost host was unresponsive before the move began.
    away_s = took_s + silent_s if code_of(move.why) is Code.HOST_LOST else took_s
    fields = {"previous": previous, "took_s": round(took_s, 3), "away_s": round(away_s, 3)}
    fields |= {"is_asked": code_of(move.why) in ASKED, **hosts.loss(allocation)}
    return _signal("settled", instance, hosts.name(node), why=move.why, **fields)


def _signal(
    what: str, instance: InstanceKey, node: str, *, why: Reason, **fields: object
) -> ClusterSignal:
    fields |= {"why": str(why), "reason_code": code_of(why).value}
    return ClusterSignal(
        f"cluster.agent.{what}", {"name": instance[0], "slot": instance[1], "node": node, **fields}
    )
