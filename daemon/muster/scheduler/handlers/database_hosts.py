"""Keeps `drain` and `safe-to-stop` from taking away a server that a database needs."""

from __future__ import annotations

from muster.scheduler.handlers.leader import OVERVIEW_TIMEOUT_S
from muster.scheduler.handlers.ports import ProgramHandlerContext
from muster.scheduler.handlers.program_rows import worker_link_of
from muster_protocol.errors import Refused
from muster_protocol.programs.postgres.generations import DATABASES
from muster_protocol.scheduler.databases import why_databases_need


async def why_host_is_needed(node: ProgramHandlerContext, host: str) -> str:
    """Why commits would stop without this host; "" if they would not. Without a leader, only a node
    whose replica shows a database objects."""
    store = node.store()
    replica = store.applied if store is not None else None
    if replica is not None and not replica.count(DATABASES.removesuffix("/")):
        return ""
    try:
        deadline = node.clock.now() + OVERVIEW_TIMEOUT_S
        overview = await worker_link_of(node).overview(deadline=deadline)
    except Refused as error:
        return "" if replica is None else f"the database servers cannot be counted ({error})"
    return why_databases_need(overview, node.names(), host)
