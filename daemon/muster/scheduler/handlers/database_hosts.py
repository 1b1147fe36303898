"""Keeps `drain` and `safe-to-stop` from taking away a server that a database needs."""

from __future__ import annotations

from muster.scheduler.handlers.leader import OVERVIEW_TIMEOUT_S
from muster.scheduler.handlers.ports import ProgramHandlerContext
from muster.scheduler.handlers.program_rows import worker_link_of
from muster_protocol.errors import Refused
from muster_protocol.programs.postgres.generations import DATABASES
from muster_protocol.scheduler.databases import Objection, objection_to_stop


async def objection_of_databases(node: ProgramHandlerContext, host: str) -> Objection:
    """Why commits would stop without this host. Without a leader, only a node whose replica shows a
    database objects."""
    store = node.store()
    replica = store.applied if store is not None else None
    if replica is not None and not replica.count(DATABASES.removesuffix("/")):
        return Objection()
    try:
        deadline = node.clock.now() + OVERVIEW_TIMEOUT_S
        overview = await worker_link_of(node).overview(deadline=deadline)
    except Refused as error:
        reason = f"the database servers cannot be counted ({error})"
        return Objection() if replica is None else Objection(reason, is_temporary=True)
    return objection_to_stop(overview, node.names(), host)
