"""Keeps `leave` from taking the newest data of a volume away. A host that leaves sends no final
snapshot, so its programs would fail over to an older replica, or find none."""

from __future__ import annotations

from muster.scheduler.handlers.leader import OVERVIEW_TIMEOUT_S
from muster.scheduler.handlers.ports import ProgramHandlerContext
from muster.scheduler.handlers.volume_status import data_row
from muster_protocol.control.programs import DataRow
from muster_protocol.errors import Refused
from muster_protocol.programs.records import LIVE


async def why_volumes_need(node: ProgramHandlerContext) -> str:
    """Why volumes cannot do without this host; "" if they can. Without a leader, only a host with
    instances objects."""
    link = node.worker_link()
    if link is None:
        return ""
    try:
        overview = await link.overview(deadline=node.clock.now() + OVERVIEW_TIMEOUT_S)
    except Refused as error:
        return f"this host's volumes cannot be checked ({error})" if link.states else ""
    names = node.names()
    volumes = (name for name, program in sorted(overview.programs.items()) if program.task.data)
    needed = [name for name in volumes if _needs(data_row(overview, name, names), names[node.me])]
    return f"only this host has the newest data of {', '.join(needed)}" if needed else ""


def _needs(row: DataRow, host: str) -> bool:
    if row.node:
        return row.node == host
    if row.home == host and all(each.node != host for each in row.hosts):  # its worker is off
        return not any(each.mark.number == LIVE for each in row.hosts)
    newest = max(((each.mark, each.edits) for each in row.hosts), default=None)
    holders = [each for each in row.hosts if (each.mark, each.edits) == newest]
    return len(holders) == 1 and holders[0].node == host
