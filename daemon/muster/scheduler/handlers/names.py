"""Shows the names of programs, and lists their ports for Prometheus."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING

from muster.control.http import Page, json_page
from muster.control.requests import Caller, Handlers
from muster.scheduler.handlers.ports import ProgramHandlerContext
from muster.scheduler.handlers.program_rows import worker_link_of
from muster_protocol.control.bases import NoParams
from muster_protocol.control.programs import NameRow, NamesResult
from muster_protocol.errors import Refused
from muster_protocol.scheduler.names import ZONE, answer, targets_of

if TYPE_CHECKING:
    from collections.abc import Mapping

    from muster_protocol.scheduler.overview import NamedProgram


class NameHandlers(Handlers[ProgramHandlerContext]):
    """Answers requests about names, on one node."""

    async def programs_names(self, _params: NoParams, _caller: Caller) -> NamesResult:
        programs = await _programs(self._node)
        rows = []
        for name, program in programs.items():
            label = program.host_name
            resolved = answer([label], programs, self._node.members()) if label else None
            rows.append(
                NameRow(
                    name=name,
                    host_name=f"{label}.{ZONE}" if label else "",
                    addresses=[address for _, address in resolved.records] if resolved else [],
                    ports=program.ports,
                )
            )
        return NamesResult(programs=rows)


async def _programs(node: ProgramHandlerContext) -> Mapping[str, NamedProgram]:
    """Errors: Refused without a leader."""
    programs = await worker_link_of(node).names.confirmed()
    if programs is None:
        raise Refused("not-quorate", "no leader says where programs run")
    return programs


async def targets(node: ProgramHandlerContext) -> Page:
    """The ports of all programs, as Prometheus' `http_sd_config` reads them. It keeps its last list
    if this fails."""
    try:
        groups = targets_of(await _programs(node), node.members())
    except Refused as error:
        return json_page(503, {"error": str(error)})
    return Page(200, "application/json", json.dumps(groups).encode() + b"\n")
