"""Describes the lease of this node's worker, and a pause, without asking a leader."""

from __future__ import annotations

from datetime import UTC, datetime
from typing import TYPE_CHECKING

from muster_protocol.base import features
from muster_protocol.control.failover import LeaseState
from muster_protocol.health.problems import Problem
from muster_protocol.programs.failover import Fallback, timeout_of
from muster_protocol.programs.records import DECODERS, PAUSES
from muster_protocol.programs.terms import majority_of
from muster_protocol.store.leases import EXPIRY_TIMEOUT_S
from muster_protocol.store.listing import items
from muster_protocol.types import Severity

if TYPE_CHECKING:
    from muster.health.ports import HealthContext


def lease_state(node: HealthContext) -> LeaseState | None:
    """None without a worker."""
    hosting = node.worker_link()
    if hosting is None or hosting.renewal is None:
        return None
    if not hosting.is_leased:
        return LeaseState.NONE
    report = hosting.renewal.lease
    if report.pause:
        return LeaseState.PAUSED
    keepers = report.terms.keepers
    answering = [each for each in keepers if each.address and each not in report.silent]
    if report.is_kept and len(answering) < majority_of(keepers):
        return LeaseState.LAPSING
    return LeaseState.KEEPERS if report.is_kept else LeaseState.LEADER


def ignored_time(node: HealthContext) -> tuple[Fallback, str] | None:
    """Why a time in `cluster.failover` has no effect, as a code and in words; None if it has."""
    hosting = node.worker_link()
    is_long = (timeout_of(node.config.cluster.failover) or 0.0) > EXPIRY_TIMEOUT_S
    if not is_long or hosting is None or hosting.renewal is None:
        return None
    if hosting.renewal.lease.terms.number:  # a restarted daemon may not know the version yet
        return None
    if not features.KEEPERS.in_cluster(version := node.cluster_version()):
        return Fallback.OLD_CLUSTER, features.KEEPERS.refusal(version, "a time in cluster.failover")
    if not hosting.renewal.knows(features.KEEPERS):
        return Fallback.OLD_WORKER, "muster-worker is too old for a time in cluster.failover"
    return None


def pause_problem(node: HealthContext) -> Problem | None:
    """The present pause of failover. A node without a replica knows of it from its worker."""
    store = node.store()
    replica = store.applied if store is not None else None
    wall = node.clock.wall()
    end = ""
    for entry in items(replica.read, PAUSES) if replica is not None else ():
        if (pause := DECODERS[PAUSES].decode(entry.value)).left_s(wall):
            end = f" until {datetime.fromtimestamp(pause.until, UTC):%Y-%m-%d %H:%M:%S} UTC"
    if not end and lease_state(node) is not LeaseState.PAUSED:
        return None
    text = f"failover is paused{end}: the programs of a host that dies stay down"
    fix = "end it early: muster failover resume; if a host is off: muster fence --confirmed HOST"
    return Problem("paused", "", Severity.INFO, text, fix, wall)
