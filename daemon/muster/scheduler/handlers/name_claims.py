"""Lets a new program yield its DNS name to those that have it already (`scheduler.names`)."""

from __future__ import annotations

from typing import TYPE_CHECKING

from msgspec.structs import replace

from muster.store.handlers.stored_records import StoredRecords, require_feature
from muster_protocol.base import features
from muster_protocol.programs.records import DECODERS, PROGRAMS, Program
from muster_protocol.scheduler.names import ZONE, label, owner_of

if TYPE_CHECKING:
    from muster.store.access import StoreAccess


async def with_name_rank(
    node: StoreAccess, name: str, wanted: Program, before: Program | None
) -> Program:
    """The declaration with its `name_rank`. Errors: Refused if it would take the name of another
    program, and the cluster cannot store a rank yet."""
    if wanted.task.once:
        return replace(wanted, name_rank=0)
    if before is not None and not before.task.once:
        return replace(wanted, name_rank=before.name_rank)
    others = await _namesakes(StoredRecords(node), name)
    wanted = replace(wanted, name_rank=0)
    if not others:
        return wanted
    if not features.KEPT_NAMES.in_cluster(node.cluster_version()):
        if owner_of({**others, name: wanted}) == owner_of(others):
            return wanted
        await require_feature(node, features.KEPT_NAMES, f"sharing the DNS name of {min(others)}")
    return replace(wanted, name_rank=1 + max(each.name_rank for each in others.values()))


async def name_note(records: StoredRecords, name: str, program: Program) -> str:
    """A note if other programs would have the same DNS name; "" if there are none."""
    others = {} if program.task.once else await _namesakes(records, name)
    owner = owner_of({**others, name: program})
    if owner == name or not others:
        return ""
    host_name = f"{label(name)}.{ZONE}"
    reason = f"{owner} keeps {host_name}" if owner else f"{min(others)} wants {host_name}, too"
    return f"{name} gets no DNS name, because {reason}: choose another name if clients need one"


async def _namesakes(records: StoredRecords, name: str) -> dict[str, Program]:
    """The other programs with the same label, apart from jobs."""
    found: dict[str, Program] = {}
    for initial in dict.fromkeys((name[0].lower(), name[0].upper())):
        for entry in await records.list_prefix(PROGRAMS + initial):
            other = entry.key.removeprefix(PROGRAMS)
            if other != name and label(other) == label(name):
                found[other] = DECODERS[PROGRAMS].decode(entry.value)
    return {other: program for other, program in found.items() if not program.task.once}
