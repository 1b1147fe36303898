"""Where the newest data of removed programs are.

`muster rm` leaves a volume on its hosts, and a new program with the same directory starts with the
newest data that the hosts report. A host that is down reports nothing. So `rm` stores which hosts
have the newest data, and a declaration is refused while none of them answers.

A record stays until the directory's next program has run and is removed: one that never starts
changes no data. The scheduler does not read these records, and older releases ignore them.
"""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from contextlib import aclosing
from typing import TYPE_CHECKING, Final

from muster.scheduler.handlers.program_rows import worker_link_of
from muster.store.handlers.stored_records import StoredRecords
from muster_protocol.base.wire.framing import Decoder
from muster_protocol.base.wire.membership import MemberState
from muster_protocol.control.rollouts import RemovedFoldersResult
from muster_protocol.errors import Refused, RemoteError, UsageError
from muster_protocol.programs.declare import overlap
from muster_protocol.programs.folders import mounted_folders
from muster_protocol.programs.records import (
    ALLOCATIONS,
    DATA,
    DECODERS,
    LIVE,
    PROGRAMS,
    PROGRAMS_MAX,
    REMOVED,
    Allocation,
    NewestReplica,
    Program,
    RemovedVolume,
    VolumeVersion,
    allocation_key,
    record_bytes,
)
from muster_protocol.programs.rules.storage import check_nothing_omitted
from muster_protocol.scheduler.overview import Overview
from muster_protocol.types import NodeId
from muster_protocol.volumes.start_rules import FORMER
from muster_protocol.worker.messages import LogsWanted

if TYPE_CHECKING:
    from muster.scheduler.handlers.ports import ProgramHandlerContext

REMOVED_MAX: Final = PROGRAMS_MAX
"""Directories that the store remembers. Each declaration of a new volume reads them all."""

REPLY_TIMEOUT_S: Final = 2.0
"""How long the hosts may take to answer, all together. The request has 10 s for the store."""

_REMOVED: Final[Decoder[RemovedVolume]] = Decoder(RemovedVolume)


async def remember_volume(
    records: StoredRecords, name: str, gated: Allocation | None, versions: Sequence[Program] | None
) -> None:
    """Store which hosts have the newest data of a program that is about to be removed. `gated`: its
    allocation, if the last start was provisional. `versions`: those whose folders are stored, the
    oldest first."""
    entry = await records.read(PROGRAMS + name)
    if entry is None:
        return
    program = DECODERS[PROGRAMS].decode(entry.value)
    volume = program.task.volume
    nodes = await _newest_hosts(records, name) if volume else ()
    tried_on = ""
    if gated is not None and gated.origin is not None:
        nodes = gated.origin.kept_on
        tried_on = gated.node
    if not nodes:
        return
    mounted = {at: x for each in versions or () for at, x in mounted_folders(each.task).items()}
    folders = None if versions is None else tuple((*at, x) for at, x in mounted.items())
    new = {
        _key(path): RemovedVolume(
            name=name,
            directory=path,
            nodes=nodes,
            tried_on=tried_on,
            image_rules=program.image_rules,
            folders=folders if path == volume[0] else (),
        )
        for path in volume
    }
    others = [each for each in await records.list_prefix(REMOVED) if each.key not in new]
    others.sort(key=lambda each: each.revision, reverse=True)
    for rank, other in enumerate(others, start=len(new)):
        directory = _REMOVED.decode(other.value).directory
        if rank >= REMOVED_MAX or any(overlap(directory, path) for path in volume):
            await records.write(other.key, None)
    try:
        for key, removed in new.items():
            await records.write(key, record_bytes(removed))
    except Refused as error:
        if error.reason != "full":  # users remove programs to free space in a full store
            raise


async def _newest_hosts(records: StoredRecords, name: str) -> tuple[str, ...]:
    """The program's last host, and those with its final snapshot. Empty if it never started."""
    entry = await records.read(allocation_key(name))
    allocation = DECODERS[ALLOCATIONS].decode(entry.value) if entry is not None else None
    if allocation is None or allocation.origin is None:
        return ()
    if allocation.session or allocation.ended is None:
        return (allocation.node,)
    entry = await records.read(DATA + name)
    newest = DECODERS[DATA].decode(entry.value) if entry is not None else NewestReplica()
    is_final = newest.mark == VolumeVersion(allocation.ended.epoch, LIVE)
    nodes = (allocation.ended.node, allocation.node, *(newest.nodes if is_final else ()))
    # `allocation.node` differs if it has moved while it was stopped.
    return tuple(dict.fromkeys(nodes))


async def removed_folders(records: StoredRecords, name: str) -> RemovedFoldersResult:
    """Those of the last removed program with this name."""
    entries = sorted(await records.list_prefix(REMOVED), key=lambda each: -each.revision)
    volumes = (_REMOVED.decode(each.value) for each in entries)
    found = (each.folders for each in volumes if each.name == name and each.folders != ())
    return RemovedFoldersResult(folders=next(found, ()))


async def check_removed(
    node: ProgramHandlerContext,
    records: StoredRecords,
    overview: Overview,
    name: str,
    wanted: Program,
) -> None:
    """Check that the new directories of a program can start with their newest data. Errors:
    UsageError."""
    before = overview.programs.get(name)
    old = before.task.volume if before is not None else ()
    new = [path for path in wanted.task.volume if path not in old]
    if not new or (wanted.data is not None and wanted.data.use):
        return
    for entry in await records.list_prefix(REMOVED):
        removed = _REMOVED.decode(entry.value)
        if not any(overlap(removed.directory, path) for path in new):
            continue
        if removed.tried_on:  # that host's volume would count as the newest
            tried, kept = (
                node.names().get(NodeId(each), FORMER)
                for each in (removed.tried_on, removed.nodes[0])
            )
            raise UsageError(
                f"{removed.name} was removed during a trial: {tried} has {removed.directory} as "
                f"the new version left it, and {kept} as it was before; choose one: --data-from"
            )
        if unresponsive := await _unresponsive_hosts(node, overview, removed):
            raise UsageError(
                f"the newest data in {removed.directory}, of the removed program {removed.name}, "
                f"are on {' and '.join(unresponsive)}, where no worker answers: wait for that, "
                "or start with what another host has: --data-from NODE"
            )


async def newer_data(
    node: ProgramHandlerContext, records: StoredRecords, after: Program, before: Program | None
) -> str:
    """A note if `data-from` passes over the newest data of a removed program; "" if it does not."""
    rules = after.data
    chosen_wall = before.data.use_wall if before is not None and before.data is not None else 0.0
    if rules is None or rules.use_wall == chosen_wall:  # it makes no new choice
        return ""
    names = node.names()
    for entry in await records.list_prefix(REMOVED):
        removed = _REMOVED.decode(entry.value)
        newest = [names[each] for each in map(NodeId, removed.nodes) if each in names]
        is_ours = any(overlap(removed.directory, path) for path in after.task.volume)
        is_tried = rules.use == names.get(NodeId(removed.tried_on))
        if is_ours and newest and rules.use not in newest and not is_tried:
            return (
                f"`data-from` takes {removed.directory} from {rules.use}, but the newest data of "
                f"the removed program {removed.name} are on {' and '.join(sorted(newest))}"
            )
    return ""


async def check_removed_image(
    records: StoredRecords, wanted: Program, before: Program | None
) -> None:
    """Check that a declaration does not convert a removed program's volume, or delete its retained
    snapshots, only because it lacks an option. Errors: UsageError."""
    directory = wanted.task.data
    is_new = directory and (before is None or before.task.data != directory)
    if is_new and (entry := await records.read(_key(directory))):
        check_nothing_omitted(wanted, _REMOVED.decode(entry.value).image_rules)


async def _unresponsive_hosts(
    node: ProgramHandlerContext, overview: Overview, removed: RemovedVolume
) -> list[str]:
    """The names of the hosts with the newest data, unless one answers. Hosts that were forgotten or
    replaced do not come back."""
    names = node.names()
    clock = node.clock
    left = [member.id for member in node.members() if member.state is MemberState.LEFT]
    present = {member.name: member.id for member in node.others()}
    present[names.get(node.me, "")] = node.me
    hosts = [each for each in map(NodeId, removed.nodes) if each in names and each not in left]
    hosts = [each for each in hosts if present.get(names[each], each) == each]
    workers = [host.node for host in overview.hosts]
    with clock.move_on_at(clock.now() + REPLY_TIMEOUT_S):
        for host in hosts:
            if host in workers and await _answers(node, host, removed.name):
                return []
    return sorted(names[host] for host in hosts)


async def _answers(node: ProgramHandlerContext, host: NodeId, name: str) -> bool:
    """Whether a host answers now. Gossip and the leader notice a death seconds later. Any
    request will do, and all releases answer the one for a program's last line."""
    try:
        async with aclosing(worker_link_of(node).logs(host, LogsWanted(name, last=1))) as lines:
            await anext(lines, None)
    except (Refused, RemoteError):
        return False
    return True


def _key(directory: str) -> str:
    """A path may be longer than a key."""
    return REMOVED + hashlib.sha256(directory.encode()).hexdigest()
