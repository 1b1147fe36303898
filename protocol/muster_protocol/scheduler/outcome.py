"""The result of a decision, which orders, overviews and the next decision read."""

from __future__ import annotations

import math
from collections.abc import Container, Mapping

import msgspec

from muster_protocol.programs.exchange import DataOrder
from muster_protocol.programs.reasons import Reason
from muster_protocol.programs.schedule import ReportedMisses
from muster_protocol.scheduler.capacity import Shortage
from muster_protocol.scheduler.changes import ClusterSignal
from muster_protocol.scheduler.fencing import UnresponsiveHost
from muster_protocol.scheduler.hand_over import HandOver
from muster_protocol.scheduler.stored import InstanceKey
from muster_protocol.types import NodeId


class Outcome(msgspec.Struct, frozen=True, kw_only=True):
    """Each decision makes a new one, and nothing changes its collections afterwards."""

    wall: float = math.inf
    names: Mapping[NodeId, str] = {}
    alerts: tuple[ClusterSignal, ...] = ()
    """Signals to publish, besides those of the decision's changes."""
    to_fence: Mapping[str, UnresponsiveHost] = {}
    heard_former_hosts: tuple[NodeId, ...] = ()
    former_hosts: tuple[NodeId, ...] = ()
    """The hosts whose workers still have a session of a former cluster."""
    shortages: Mapping[str, Shortage | None] = {}
    """For each node: what would happen if it died."""

    # The results of the `Decision`, which explains them.
    notes: Mapping[InstanceKey, Reason] = {}
    refused: Mapping[InstanceKey, None] = {}
    refused_on: tuple[object, ...] = ()
    """The `Survey.refusal_facts` for which `refused` holds."""
    unloadable: Mapping[InstanceKey, None] = {}
    duplicates: Mapping[InstanceKey, list[str]] = {}
    missed: Mapping[InstanceKey, ReportedMisses] = {}
    port_targets: Mapping[InstanceKey, str] = {}
    leaving: Mapping[InstanceKey, None] = {}
    leaving_epochs: tuple[int, ...] = ()

    # Those of `Withdrawals` and `Replicas`. Numbers are epochs.
    stopping: Container[InstanceKey] = ()
    withdrawn: Container[int] = ()
    withdrawn_members: Mapping[int, tuple[str, ...]] = {}
    data_orders: Mapping[int, DataOrder] = {}
    hand_overs: Mapping[str, HandOver] = {}
