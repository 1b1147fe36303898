"""The lines that have one call's id (`agents.traces`), from all programs and hosts."""

from __future__ import annotations

from typing import TYPE_CHECKING

from msgspec.structs import replace

from muster.scheduler.handlers.program_logs import ProgramLogs, ReadLogs
from muster.store.handlers.stored_records import StoredRecords
from muster_protocol.control.programs import CallLogsParams, ProgramLogItem, ProgramLogsParams
from muster_protocol.programs.records import PROGRAMS

if TYPE_CHECKING:
    from muster.scheduler.handlers.ports import ProgramHandlerContext
    from muster_protocol.access.rights import Rights
    from muster_protocol.types import NodeId


async def call_logs(
    node: ProgramHandlerContext, read: ReadLogs, params: CallLogsParams, rights: Rights
) -> list[ProgramLogItem]:
    """The newest lines in the order of time, and a note for each host that does not answer.
    Errors: Refused without a quorum, unless `params` name a program."""
    if params.name:
        names = [params.name]
    else:
        entries = await StoredRecords(node).list_prefix(PROGRAMS)
        names = [entry.key.removeprefix(PROGRAMS) for entry in entries]
    lines: list[ProgramLogItem] = []
    notes: list[ProgramLogItem] = []
    silent: dict[NodeId, None] = {}
    for name in names:
        if rights.covers("deploy", name):
            wanted = ProgramLogsParams(name=name, since=params.since)
            for item in await ProgramLogs(node, read, wanted).search(params.call, silent):
                (lines if item.epoch else notes).append(replace(item, program=name))
            lines = sorted(lines, key=lambda item: item.wall)[-params.last :]
    return lines + notes
