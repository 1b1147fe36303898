"""Moves the volume of a program that does not run.

A host with the newest data sends a final snapshot to the target, which then has the same mark. The
program is not frozen for it, so its size has no limit. This happens if an operator moves such a
program, and if a program has to start while all hosts with its newest data are drained or may not
run it.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import msgspec

from muster_protocol.programs.exchange import DataOrder, HostData, SentReplica
from muster_protocol.programs.reasons import Plain, Reason, prefixed
from muster_protocol.programs.records import LIVE
from muster_protocol.scheduler.placement import Choice, copying
from muster_protocol.types import NodeId
from muster_protocol.volumes.start_rules import DataChoice


class HandOver(msgspec.Struct, frozen=True):
    """The worker of `node` sends a volume as `order` says."""

    node: NodeId
    order: DataOrder


def hand_over(
    data: DataChoice, volumes: Mapping[NodeId, HostData | None], target: NodeId
) -> HandOver | None:
    """How the target gets the newest data, and becomes their original. None if it has them, or if
    nobody has all that the program wrote."""
    originals = [
        node for node in data.nodes if (volume := volumes.get(node)) and volume.is_original
    ]
    senders = [node for node in originals or data.nodes if node != target]
    if not senders or target in originals or data.origin.base.number != LIVE:
        return None
    return HandOver(senders[0], DataOrder((target,), lost=data.origin.lost, base=data.origin.base))


def copy_for_trial(
    data: DataChoice,
    volumes: Mapping[NodeId, HostData | None],
    target: NodeId,
    former: HandOver | None,
) -> HandOver:
    """How one more host gets the data with which a trial begins. After a failover, these are not a
    final snapshot. `former`: the order of the last decision. Another one would restart the copy."""
    base = data.origin.base
    is_same = former is not None and (former.order.base, former.order.to) == (base, (target,))
    if former is not None and is_same and former.node in data.nodes:
        return former
    order = DataOrder((target,), lost=data.origin.lost, base=base)
    return hand_over(data, volumes, target) or HandOver(data.nodes[0], order)


def best_target(
    choices: Sequence[Choice], volumes: Mapping[NodeId, HostData | None], former: HandOver | None
) -> Choice | None:
    """Of the hosts that can run the program: the one that gets its data already, or else the one
    that lacks the least. They take turns while a volume fails to leave a failed disk."""
    able = [each for each in choices if not each.why_not]
    if former is not None and _has_rescue_failed(former, volumes.get(former.node)):
        (tried,) = former.order.to
        return min(able, key=lambda each: (each.node <= tried, each.node), default=None)

    def rank(choice: Choice) -> tuple[object, ...]:
        volume = volumes.get(choice.node) or HostData("")
        return former is not None and choice.node in former.order.to, volume.mark

    return max(able, key=rank, default=None)


def _has_rescue_failed(former: HandOver, report: HostData | None) -> bool:
    """Whether the sender's disk has failed, and so has its attempt to follow this order."""
    if report is None or not report.disk_error:
        return False
    return [(each.node, bool(each.why_not)) for each in report.replicas] == [
        (node, True) for node in former.order.to
    ]


def progress(report: HostData | None, target: Choice) -> Reason:
    """The note about a volume on its way. `report`: of the host that sends it."""
    replicas = report.replicas if report is not None else ()
    sent = next((each for each in replicas if each.node == target.node), SentReplica(target.node))
    if sent.why_not:
        return Plain(f"its volume cannot move to {target.name}: {sent.why_not}")
    return prefixed(f"it moves to {target.name}", copying(target.name, sent.missing_bytes))
