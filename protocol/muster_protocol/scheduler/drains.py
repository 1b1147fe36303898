"""Confirms a drain once its databases commit without the host, or else undoes it.

A drain is allowed by the servers' last reports, but another server may have failed since then. So
the drain's record lists the databases that committed with a server on that host. The leader
confirms the drain by emptying this list, or moves the record to `UNDONE_DRAINS`. Both changes name
the record's revision, so only one of them happens, and only once.

The last report of a dead host counts until its lease ends. So the leader confirms a drain only when
it has heard the hosts of all remaining servers since the drain began.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping
from typing import Final, NamedTuple

from msgspec.structs import replace

from muster_protocol.programs.postgres.generations import Database, Report
from muster_protocol.programs.postgres.servers import accepts_commits
from muster_protocol.programs.records import DRAINS, UNDONE_DRAINS, record_bytes
from muster_protocol.scheduler.changes import ClusterSignal, PlannedChange
from muster_protocol.scheduler.stored import StoredPrograms
from muster_protocol.store.commands import Condition, Delete, Put, Transaction
from muster_protocol.types import NodeId

COMMITS_TIMEOUT_S: Final = 120.0
"""How long a database may lack commits because of a drain. A switchover takes seconds."""

UNDONE_SHOWN_S: Final = 86_400.0
"""How long an undone drain is shown, for an operator whose connection has broken."""


class Servers(NamedTuple):
    """The `hosts` on which a database has a running server, and whether it accepts commits."""

    hosts: Collection[str]
    is_writable: bool

    @classmethod
    def of(cls, reports: Mapping[str, Report]) -> Servers:
        return cls(reports.keys(), accepts_commits(reports))


def needing(host: str, databases: Mapping[str, Servers], *, is_late: bool) -> list[str] | None:
    """Those of these databases for which the drain of this host has to be undone. None while that
    is still open. A server that does not leave stops no commits, so it is no reason."""
    stuck = [
        name
        for name, each in databases.items()
        if not each.is_writable and (is_late or sum(x != host for x in each.hosts) < 2)
    ]
    have_left = all(each.is_writable and host not in each.hosts for each in databases.values())
    return stuck if stuck or is_late or have_left else None


def why_undone(host: str, databases: Collection[str]) -> str:
    subject = f"the database{'s' if len(databases) > 1 else ''} {', '.join(databases)}"
    return f"{subject} cannot commit without {host}, so the drain is undone"


def drain_changes(
    stored: StoredPrograms,
    names: Mapping[NodeId, str],
    unheard_s: Callable[[str], float],
    *,
    wall: float,
) -> Iterator[PlannedChange]:
    """The leader's next changes of the drains. `unheard_s`: the age of a session's last renewal."""
    for node, entry in stored.undone_drains.items():
        if node in stored.drains or wall > entry.record.deadline + UNDONE_SHOWN_S:
            yield PlannedChange(Delete(UNDONE_DRAINS + node, entry.revision))
    for node, entry in stored.drains.items():
        if entry.record.databases:
            yield from _next_step(stored, names, unheard_s, NodeId(node), wall)


def _next_step(
    stored: StoredPrograms,
    names: Mapping[NodeId, str],
    unheard_s: Callable[[str], float],
    node: NodeId,
    wall: float,
) -> list[PlannedChange]:
    key = DRAINS + node
    revision = stored.drains[node].revision
    drain = stored.drains[node].record
    # The leader sets the deadline, because the clock of the daemon that was asked may be wrong.
    if not 0 < drain.deadline <= wall + COMMITS_TIMEOUT_S:
        drain = replace(drain, deadline=wall + COMMITS_TIMEOUT_S)
        return [PlannedChange(Put(key, record_bytes(drain), revision))]
    age_s = wall - (drain.deadline - COMMITS_TIMEOUT_S)
    is_late = wall > drain.deadline
    databases = {}
    have_renewed = True
    for name in drain.databases:
        if name in stored.programs and stored.programs[name].record.is_wanted:
            held = [
                x for (of, _), x in stored.allocations.items() if of == name and x.record.session
            ]
            epochs = {names.get(NodeId(each.record.node), ""): each.revision for each in held}
            databases[name] = Servers.of(stored.databases.get(name, Database()).current(epochs))
            have_renewed &= all(unheard_s(each.record.session) < age_s for each in held)
    host = names.get(node, node[:8])
    stuck = needing(host, databases, is_late=is_late)
    if stuck is None or not (stuck or have_renewed or is_late):
        return []
    after = record_bytes(replace(drain, databases=tuple(stuck)))
    if not stuck:
        return [PlannedChange(Put(key, after, revision))]
    is_unchanged = Condition(key, "revision", "=", revision)
    undoing = Transaction((is_unchanged,), (Delete(key), Put(UNDONE_DRAINS + node, after)))
    fields = {"name": "", "node": host, "programs": stuck, "why": why_undone(host, stuck)}
    return [PlannedChange(undoing, (ClusterSignal("cluster.host.undrained", fields),))]
