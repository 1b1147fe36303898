"""Checks the routes of a declaration against those of all other programs."""

from __future__ import annotations

from muster.scheduler.handlers.versions import Versions
from muster.store.handlers.stored_records import StoredRecords
from muster_protocol.programs import routes
from muster_protocol.programs.records import DECODERS, PROGRAMS, ROLLOUTS, Program
from muster_protocol.programs.rollouts import ROLLOUT_RECORDS, may_return_to


async def claimed(
    records: StoredRecords, versions: Versions, name: str, wanted: Program, *, takes: bool = False
) -> Program:
    """The declaration with the host ports of its routes. `takes`: as `PutParams.takes_routes`.
    Errors: UsageError if another program has one of its names."""
    before = versions.program
    alone = routes.with_host_ports(name, wanted, before)
    if _claims(alone) <= (_claims(before) if before is not None else set()):
        return alone
    await versions.serialize_by(routes.LAST_CLAIM)
    others = [(other, each) for other, each in await _claimants(records) if other != name]
    if not takes:
        routes.check_names(wanted, before, others)
    return routes.with_host_ports(name, wanted, before, [program for _, program in others])


def _claims(program: Program) -> set[tuple[str, int | str]]:
    ports = ((route.prefix, routes.assigned_port(program, route)) for route in program.routes)
    return {*ports, *program.redirects.items()}


async def _claimants(records: StoredRecords) -> list[tuple[str, Program]]:
    """All programs, and the versions to which the leader may still roll them back."""
    programs: dict[str, Program] = {
        entry.key.removeprefix(PROGRAMS): DECODERS[PROGRAMS].decode(entry.value)
        for entry in await records.list_prefix(PROGRAMS)
    }
    found = list(programs.items())
    for entry in await records.list_prefix(ROLLOUTS):
        name = entry.key.removeprefix(ROLLOUTS)
        rollout = ROLLOUT_RECORDS.decode(entry.value)
        earlier = filter(None, (rollout.good, rollout.serving)) if name in programs else ()
        found += ((name, each) for each in earlier if may_return_to(each, programs[name]))
    return found
