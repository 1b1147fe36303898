"""Where volumes and their replicas are, as the leader knows it: for `muster data`."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from muster_protocol.control.programs import DataRow, HostDataRow
from muster_protocol.errors import Refused
from muster_protocol.programs.exchange import HostData, SentReplica
from muster_protocol.programs.reasons import cause_of
from muster_protocol.programs.records import (
    LIVE,
    Allocation,
    DataRules,
    NewestReplica,
    VolumeVersion,
)
from muster_protocol.scheduler.overview import DataView, Overview, is_gated
from muster_protocol.types import NodeId
from muster_protocol.volumes.start_rules import KnownData, Lost, is_lost, known_losses

DIVERGED: Final = "an outdated directory has writes that the volume lacks: muster will set it aside"
UNRELATED: Final = (
    "muster cannot tell whether the volume has all writes of this older directory, "
    "and will set it aside"
)
CHANGED: Final = "somebody has changed a replica: it starts no program, and will be kept aside"

BLOCKED_TIMEOUT_S: Final = 10.0
"""Whoever waits for a replica gives up once its replication has been blocked for so long."""


def allocation_of(overview: Overview, name: str) -> Allocation:
    """Where the only instance of a program is, and where it ended last."""
    allocations = (instance.allocation for instance in overview.instances if instance.name == name)
    return next(allocations, Allocation())


def require_volume(overview: Overview, name: str) -> str:
    """This name. Errors: Refused("not-found") if no such program has a volume."""
    group, _, member = name.partition("/")
    program = overview.programs.get(group)
    if program is not None and program.task.data and member in program.task.member_names:
        raise Refused("not-found", f"the volume belongs to the whole group: name {group}")
    if name not in overview.programs or not overview.programs[name].task.data:
        raise Refused("not-found", f"there is no program {name!r} with data")
    return name


def _hosts(
    allocation: Allocation, view: DataView, here: HostData, known: KnownData, rules: DataRules
) -> list[HostDataRow]:
    """The hosts that have the volume or a replica, also those that do not report at present.
    `here`: the report of the host on which the program runs."""
    newest = view.newest or NewestReplica()
    stored = [SentReplica(NodeId(each), newest.mark, newest.wall) for each in newest.nodes]
    sent = {e.node: e for e in stored if e.node not in view.hosts and not known.is_former(e.node)}
    sent |= {replica.node: replica for replica in here.replicas}
    lost = allocation.origin.lost if allocation.origin is not None else ()
    hosts = [
        _host(known.name(each), view.hosts.get(each), sent.get(each), lost, rules)
        for each in {**view.hosts, **sent}
    ]
    ended = allocation.ended
    if allocation.session or ended is None or view.hosts or known.is_former(allocation.node):
        return hosts
    # Hosts report the volume of a stopped program only while somebody asks them.
    final = VolumeVersion(ended.epoch, LIVE)
    name = known.name(allocation.node)
    home = HostDataRow(node=name, mark=final, wall=ended.wall, is_original=True)
    return [home, *(each for each in hosts if each.node != name)]


def data_row(overview: Overview, name: str, names: Mapping[NodeId, str]) -> DataRow:
    """Describe the volume of one program, for `muster data`."""
    program = overview.programs[name]
    allocation = allocation_of(overview, name)
    view = overview.data.get(name, DataView())
    node = NodeId(allocation.node if allocation.session else "")
    here = view.hosts.get(node, HostData(name))
    present = dict.fromkeys([*view.hosts, *(host.node for host in overview.hosts)])
    known = KnownData(found=present, members=names, name=lambda n: names.get(NodeId(n), n[:8]))
    last = NodeId(allocation.ended.node if allocation.ended is not None else allocation.node)
    rules = program.data or DataRules()
    hosts = _hosts(allocation, view, here, known, rules)
    kept_on = allocation.origin.kept_on if allocation.origin and is_gated(overview, name) else ()
    return DataRow(
        name=name,
        directory=program.task.data,
        node=node and known.label(node),
        last=last and known.label(last),
        why_not=view.why_not,
        cause=cause_of(view.reason),
        pause_s=here.pause_s,
        rules=rules,
        hosts=sorted(hosts, key=lambda host: (host.mark, host.edits), reverse=True),
        was_empty=allocation.origin is not None
        and not (allocation.origin.base.term or allocation.origin.wall),
        warnings=list(filter(None, (here.fault, here.outside, here.warning))),
        home=allocation.node and known.label(allocation.node),
        failure=view.failure,
        is_over_limit=view.is_over_limit,
        failed_on=list(view.failed_on),
        outside=here.outside,
        more_directories=list(program.task.more_data),
        engine=program.task.data_engine or "files",
        kept_on=[known.name(each) for each in kept_on],
    )


def _host(
    node: str, data: HostData | None, sent: SentReplica | None, lost: Lost, rules: DataRules
) -> HostDataRow:
    """What a host has, by its own report and by that of the host that sends it snapshots."""
    data = data or HostData("")
    sent = sent or SentReplica(NodeId(""))
    sent = SentReplica(sent.node, why_not=sent.why_not) if data.is_changed else sent
    mark, wall = max((data.mark, data.wall), (sent.mark, sent.wall))
    # What hinders a sender is shown at the host that lacks the snapshots.
    local_problem = "" if any(each.why_not for each in data.replicas) else data.problem
    problem = sent.why_not or local_problem
    if not problem and is_lost(mark, lost):
        problem = DIVERGED if is_lost(mark, known_losses(lost)) else UNRELATED
    if not problem and data.is_changed:
        problem = CHANGED
    return HostDataRow(
        node=node,
        mark=mark,
        wall=wall,
        size_bytes=data.size_bytes,
        missing_bytes=sent.missing_bytes,
        trouble=problem,
        aside=[each.path for each in data.aside],
        verified=max(data.verified, sent.verified),
        edits=data.edits,
        is_original=data.is_original,
        image_bytes=data.image_bytes if data.image_bytes > rules.size_bytes else 0,
    )


def is_replicated(overview: Overview, name: str, *, waited_s: float) -> bool:
    """Whether another host has all that the program had written when somebody last asked the leader
    for a snapshot. Errors: Refused if that cannot be."""
    _refuse_trial(overview, name)
    allocation = allocation_of(overview, name)
    view = overview.data.get(name, DataView())
    if not allocation.session:
        newest = view.newest or NewestReplica()
        ended = allocation.ended
        ranks = sorted((each.rank for each in view.hosts.values()), reverse=True)
        is_edited = bool(ranks) and ranks[0][1] > 0 and ranks[0] not in ranks[1:]
        if ended is None or (newest.mark == VolumeVersion(ended.epoch, LIVE) and not is_edited):
            return True  # nobody has written since
        raise Refused("conflict", f"{name} does not run, and its last host alone has all its data")
    here = view.hosts.get(NodeId(allocation.node), HostData(name))
    problems = [replica.why_not for replica in here.replicas] or [
        view.why_not or "it has no replicas"
    ]
    if waited_s >= BLOCKED_TIMEOUT_S and all(problems):
        raise Refused("conflict", f"{name} is not replicated: {problems[0]}")
    return 0 < view.asked <= here.asked


def refuse_new_version(overview: Overview, name: str) -> None:
    """For data that an operator chooses. Errors: Refused if a version on trial would get them, and
    no host would keep them for its rollback."""
    if is_gated(overview, name) and overview.rollouts[name].is_new:
        reason = f"the version of {name} that is on trial would migrate these data"
        undo = f"muster rollback {name} first, which discards what it has written"
        raise Refused("conflict", f"{reason}: {undo}, or muster start {name}")


def _refuse_trial(overview: Overview, name: str) -> None:
    """Errors: Refused if the replicas keep the snapshot for a rollback."""
    if is_gated(overview, name):
        reason = "its replicas keep the snapshot from before until the verdict"
        raise Refused("conflict", f"a new version of {name} is on trial, and {reason}")


def synced_message(overview: Overview, name: str) -> str:
    """What is safe, once `is_replicated`."""
    view = overview.data.get(name, DataView())
    node = NodeId(allocation_of(overview, name).node)
    here = view.hosts.get(node, HostData(name))
    if problem := here.fault or here.outside:
        return f"the volume of {name} is safe on another host, but {problem}"
    return f"all that {name} had written is safe on another host"


def is_verified(overview: Overview, name: str, *, waited_s: float) -> bool:
    """Whether all replicas were scrubbed since somebody last asked the leader for that. Errors:
    Refused if that cannot be."""
    _refuse_trial(overview, name)
    allocation = allocation_of(overview, name)
    view = overview.data.get(name, DataView())
    if not allocation.session:
        reason = "a move or a start checks its volume, and muster data shows the last verification"
        raise Refused("conflict", f"{name} does not run: {reason}")
    here = view.hosts.get(NodeId(allocation.node), HostData(name))
    if here.replicas and not here.verifies:
        raise Refused("unsupported", "the leader or the program's host has an older release")
    waiting = [replica for replica in here.replicas if not 0 < view.verify <= replica.verify]
    if waited_s >= BLOCKED_TIMEOUT_S and (
        not here.replicas or any(replica.why_not for replica in waiting)
    ):
        reason = next(
            (e.why_not for e in waiting if e.why_not), view.why_not or "it has no replica"
        )
        raise Refused("conflict", f"{name} is not verified: {reason}")
    return bool(here.replicas) and not waiting


def verified_message(
    before: Overview, after: Overview, name: str, names: Mapping[NodeId, str]
) -> str:
    """What the scrub between these two views has found. Errors: Refused if a replica's host could
    not take part."""
    node = NodeId(allocation_of(after, name).node)
    old, new = (each.data[name].hosts.get(node, HostData(name)) for each in (before, after))
    if new.fault:
        raise Refused("conflict", f"{name} is not verified: {new.fault}")
    if older := [names.get(each.node, "a host") for each in new.replicas if not each.verified]:
        raise Refused("unsupported", f"not verified: {', '.join(older)} has an older release")
    hosts = ", ".join(names.get(each.node, each.node[:8]) for each in new.replicas)
    message = f"the volume of {name} is equal on {names.get(node, node[:8])} and {hosts}"
    if new.repair is not None and new.repair != old.repair:
        host = names.get(new.repair.node)
        return f"{message}, after a repair of the replica on {host}: {new.repair.what}"
    return message
