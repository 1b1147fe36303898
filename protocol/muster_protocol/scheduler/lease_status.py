"""Explains the leader's view of the leases to an operator.

A session may stay open long after its last renewal: keepers still hear its worker, failover is
paused or slow, or too few keepers are left to prove its end. Its last reports are stale then.
"""

from __future__ import annotations

import enum
from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import Final

from msgspec.structs import replace

from muster_protocol.health.problems import Problem
from muster_protocol.programs.reasons import Code, Reason, cause_of, with_text
from muster_protocol.programs.wording import say
from muster_protocol.scheduler.overview import InstanceView, LeaseView, Overview
from muster_protocol.store.leases import EXPIRY_TIMEOUT_S, LEASE_S
from muster_protocol.types import NodeId, Severity
from muster_protocol.units import rounded_duration

PROOF_GRACE_S: Final = 5.0
"""The keepers' proof may come so much later than the timeout after the last renewal."""


class Contact(enum.StrEnum):
    """What the cluster hears of a host with a lease."""

    RENEWING = "renewing"
    WORKER_ONLY = "worker-only"
    SILENT = "silent"


def contact_of(lease: LeaseView) -> Contact:
    if lease.unanswered_s < EXPIRY_TIMEOUT_S:
        return Contact.RENEWING
    return Contact.WORKER_ONLY if lease.is_alive else Contact.SILENT


def programs_under(overview: Overview, lease: LeaseView) -> list[str]:
    """The names of the programs of which this session holds an instance."""
    held = (each for each in overview.instances if each.allocation.session == lease.session)
    return list(dict.fromkeys(each.name for each in held))


def why_unconfirmed(overview: Overview, lease: LeaseView) -> str:
    """Why a host does not obey the pause yet, or still obeys one that is over; "" if neither."""
    report = lease.report
    if overview.pause is None:
        if not (lease.terms.pause or (report is not None and report.terms.pause)):
            return ""
    elif report is not None and report.pause == overview.pause.revision:
        return ""
    if lease.is_old_worker:
        return "its muster-worker is an older release, which knows no pause"
    match contact_of(lease):
        case Contact.RENEWING:
            return "its worker has not replied yet"
        case Contact.WORKER_ONLY:
            return "its worker runs, but its musterd does not answer"
        case Contact.SILENT:
            return f"it has not renewed its lease for {rounded_duration(lease.unanswered_s)}"


def overdue_leases(overview: Overview) -> list[LeaseView]:
    """The sessions without renewals that an ordinary failover would have closed by now."""
    return [each for each in overview.leases if _is_overdue(each)]


def _is_overdue(lease: LeaseView) -> bool:
    return bool(lease.terms.number) and lease.unanswered_s >= EXPIRY_TIMEOUT_S + PROOF_GRACE_S


def _why_open(lease: LeaseView) -> str:
    """Why the programs of a silent host have not moved."""
    if lease.terms.keepers and lease.unanswered_s >= lease.terms.timeout_s + PROOF_GRACE_S:
        return "the keepers have not proved that its lease has ended"
    if lease.terms.pause:
        return "failover is paused for it"
    return f"its failover time is {rounded_duration(lease.terms.timeout_s)}"


def overdue_note(lease: LeaseView) -> Reason:
    """The note for the instances of an overdue session."""
    reason = say(Code.UNRESPONSIVE)
    if lease.is_alive:
        return with_text(reason, f"{reason}; its worker lives, but cannot report a crash")
    return with_text(reason, f"its host is silent, and {_why_open(lease)}")


def without_stale_reports(overview: Overview) -> Overview:
    """This overview, in which the instances of silent hosts count as down."""
    silent = {each.session: each for each in overdue_leases(overview) if not each.is_alive}

    def current(view: InstanceView) -> InstanceView:
        if (lease := silent.get(view.allocation.session)) is None:
            return view
        note = overdue_note(lease)
        return replace(view, state=None, note=str(note), cause=cause_of(note))

    return replace(overview, instances=tuple(map(current, overview.instances)))


def former_workers(hosts: Iterable[str], *, is_held: bool = True) -> tuple[str, str]:
    """What these hosts mean for a recovered cluster, and what to do."""
    effect = "nothing starts" if is_held else "programs may run twice"
    fix = "stop muster-worker there, or let that host rejoin: muster raft recover --help"
    return (
        f"{effect} while a worker of the former cluster runs on {', '.join(sorted(hosts))}",
        f"{fix}; if it is off: muster fence --confirmed HOST",
    )


def _of_contested(lease: LeaseView, name: str, wall: float) -> Problem | None:
    """A second worker with a host's id. None while it may be the successor of a killed one."""
    if lease.is_alive if _is_overdue(lease) else lease.contested_s - lease.unanswered_s >= LEASE_S:
        text = f"two workers have the id of {name}, so one runs on a clone, and gets no lease"
        fix = "stop the clone, and move its state directories away: docs/operating/clones.md"
    elif _is_overdue(lease):
        text = f"{name} gets no lease, because its last worker may still run on another machine"
        text += f": {_why_open(lease)}"
        fix = f"if {name} is no clone, or the original is off: muster fence --confirmed {name}"
    else:
        return None
    return Problem("lease", name, Severity.ERROR, text, fix, wall - lease.unanswered_s)


def lease_problems(
    overview: Overview,
    names: Mapping[NodeId, str],
    present: Collection[NodeId],
    *,
    full: Collection[str] = (),
    wall: float,
) -> Iterator[Problem]:
    """Programs on hosts that do not renew, and hosts that ignore a pause. `present`: the nodes
    whose daemon answers. `full`: the hosts whose state disks are full."""
    if not overview.is_held and overview.former_hosts:
        former = (names.get(node, node[:8]) for node in overview.former_hosts)
        text, fix = former_workers(former, is_held=False)
        yield Problem("former-workers", "", Severity.ERROR, text, fix, wall)
    for node in overview.copies:
        name = names.get(node, node[:8])
        text = f"{name} gets no lease, because it may be a clone with an outdated volume"
        fix = f"stop the clone; or if its disk is the original: muster fence --confirmed {name}"
        yield Problem("lease", name, Severity.ERROR, text, fix, wall)
    for lease in overdue_leases(overview):
        name = names.get(lease.node, lease.node[:8])
        if lease.contested_s or not (programs := ", ".join(programs_under(overview, lease))):
            continue
        if lease.is_alive:
            text = f"{name} still holds {programs}, but its musterd does not report to the leader"
            text += ", so a crash there goes unnoticed"
            fix = f"on {name}: muster status; systemctl status musterd"
            if others := ", ".join(sorted(set(full) - {name})):
                fix += f". An eviction may wait for free disk space on {others}"
        else:
            text = f"{name} is silent, and {programs} cannot start elsewhere: {_why_open(lease)}"
            fix = f"bring {name} back; or switch it off, then: muster fence --confirmed {name}"
            if lease.node in present:
                fix = f"on {name}: systemctl restart muster-worker"
        yield Problem("lease", name, Severity.ERROR, text, fix, wall - lease.unanswered_s)
    for lease in overview.leases:
        name = names.get(lease.node, lease.node[:8])
        if lease.contested_s and (problem := _of_contested(lease, name, wall)):
            yield problem
        if overview.pause is not None and lease.is_old_worker:
            text = f"failover is not paused for {name}: {why_unconfirmed(overview, lease)}"
            fix = f"on {name}: systemctl restart muster-worker"
            yield Problem("unpaused", name, Severity.WARNING, text, fix, wall)
