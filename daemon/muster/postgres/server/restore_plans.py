"""Finds the stanza and the base backup for a restore. Errors: LocalError, OSError."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence

from muster.postgres.server.archiver import read_head
from muster.postgres.server.patroni import has_files_of_primary
from muster.postgres.server.pgbackrest import PgBackRest
from muster.postgres.server.place import Place
from muster.postgres.server.repairs import run_sql
from muster_protocol.errors import LocalError
from muster_protocol.programs.postgres import coverage as c
from muster_protocol.programs.postgres.archives import database_of
from muster_protocol.programs.postgres.restores import Request


class Ambiguous(LocalError):
    """`ends`: as in `restores.Ambiguous`."""

    def __init__(self, ends: dict[str, float]) -> None:
        super().__init__("several stanzas could be meant")
        self.ends = ends


def plan_restore(
    place: Place, tool: PgBackRest, request: Request, report: Callable[[str], None]
) -> tuple[c.Plan, list[str]]:
    """With all stanzas of that database. Errors: also NotRestorable and Ambiguous."""
    report("reading the repository")
    inventories = _inventories(place, tool, request, report)
    stanzas = [each.stanza for each in inventories]
    if request.lineage is None and len(stanzas) > 1:
        report(f"it uses {stanzas[-1]}; --stanza takes an earlier one: {', '.join(stanzas[:-1])}")
    is_live = stanzas[-1:] == [tool.stanza] and has_files_of_primary(place) and read_head(place)[1]
    chains = c.chains_of(inventories)
    try:
        return c.plan(chains, request.at, tool.last_commit), stanzas
    except c.NotRestorable:
        if not is_live:
            raise
    report("archiving the newest WAL")
    run_sql("SELECT txid_current()")  # only a later commit shows that nothing is missing
    tool.run("check")
    tool.repair(read_head(place)[0])
    inventories[-1] = tool.inventory(tool.stanza)
    return c.plan(c.chains_of(inventories), request.at, tool.last_commit), stanzas


def _inventories(
    place: Place, tool: PgBackRest, request: Request, report: Callable[[str], None]
) -> list[c.Inventory]:
    """Those of one database, the oldest first."""
    if not (stanzas := tool.own_stanzas()):
        names = ", ".join(sorted(set(map(database_of, tool.stanzas())))) or "none"
        raise LocalError(f"the repository has no archive of {place.name}; it has {names}")
    lineage = request.lineage
    wanted = stanzas if lineage is None else [each for each in lineage if each in stanzas]
    errors: list[str] = []
    found = {each.stanza: each for each in tool.readable(wanted, errors.append)}
    if errors and not found:
        raise LocalError(errors[-1])
    for error in errors:
        report(error)
    if lineage is None:
        lineage = _lineage(found, stanzas, request.stanza, tool.last_commit)
    inventories = [found[each] for each in lineage if each in found]
    if inventories and (theirs := inventories[-1].version) != place.settings.version:
        raise LocalError(f"the archive needs servers that were created with --pg-version {theirs}")
    return [each for each in inventories if each.version == place.settings.version]


def _lineage(
    found: Mapping[str, c.Inventory], stanzas: Sequence[str], chosen: str, last_commit: c.LastCommit
) -> tuple[str, ...]:
    """A damaged stanza may be the newest, unless another one names it as its predecessor."""
    if chosen in found:
        return found[chosen].lineage
    heads = c.heads(list(found.values()), last_commit)
    known = {stanza for each in found.values() for stanza in each.lineage}
    ends = {each.stanza: c.end_of(c.chains_of([each]), last_commit) for each in heads}
    ends |= {each: 0.0 for each in stanzas if each not in known}
    if len(ends) > 1 or chosen:
        raise Ambiguous(ends)
    return heads[0].lineage if heads else ()
