"""Keeps `drain` and `safe-to-stop` from taking away a server that a database needs."""

from __future__ import annotations

from muster.scheduler.handlers.leader import OVERVIEW_TIMEOUT_S
from muster.scheduler.handlers.ports import ProgramHandlerContext
from muster.scheduler.handlers.program_rows import worker_link_of
from muster_protocol.errors import Refused
from muster_protocol.programs.postgres.generations import DATABASES
from muster_protocol.scheduler.databases import Objection, objection_to_stop, reports_of
from muster_protocol.scheduler.drains import Servers
from muster_protocol.scheduler.overview import Overview
from muster_protocol.types import NodeId


async def objection_of_databases(node: ProgramHandlerContext, host: str) -> Objection:
    """Why commits would stop without this host. Without a leader, only a node whose replica shows a
    database objects."""
    try:
        overview = await _overview(node)
    except Refused as error:
        store = node.store()
        if store is None or store.applied is None:
            return Objection()
        return Objection(f"the database servers cannot be counted ({error})", is_temporary=True)
    return objection_to_stop(overview, node.names(), host)


async def databases_to_check(node: ProgramHandlerContext, host: NodeId) -> tuple[str, ...]:
    """The `Drain.databases` for this host. A repeated drain keeps those of the open one, whose
    servers may have left the host by now. Errors: Refused without a leader."""
    overview = await _overview(node)
    names = node.names()
    servers = {name: Servers.of(reports_of(overview, name, names)) for name in overview.databases}
    found = {name for name, x in servers.items() if x.is_writable and names[host] in x.hosts}
    earlier = (x.databases for x in overview.drains if x.node == host and not x.is_undone)
    return tuple(sorted(found.union(*earlier)))


async def _overview(node: ProgramHandlerContext) -> Overview:
    """The leader's view; an empty one if this node's replica shows no database. Errors: Refused."""
    store = node.store()
    replica = store.applied if store is not None else None
    if replica is not None and not replica.count(DATABASES.removesuffix("/")):
        return Overview(is_leader=False)
    return await worker_link_of(node).overview(deadline=node.clock.now() + OVERVIEW_TIMEOUT_S)
