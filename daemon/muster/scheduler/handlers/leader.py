"""Asks the leader about programs, for the handlers of the control socket."""

from __future__ import annotations

from typing import Final

from muster.control.requests import Handlers
from muster.scheduler.handlers.ports import ProgramHandlerContext
from muster.scheduler.handlers.program_rows import worker_link_of
from muster_protocol.errors import Refused
from muster_protocol.scheduler.overview import Overview
from muster_protocol.scheduler.placement import is_awaited
from muster_protocol.scheduler.stored import no_program

OVERVIEW_TIMEOUT_S: Final = 5.0
"""How long the leader may take to answer: several failovers."""

CHECK_TIMEOUT_S: Final = 3.0
"""How long to wait for the hosts that still check whether they can run a program, if one can."""

SLOW_CHECK_TIMEOUT_S: Final = 8.0
"""The wait if no host can run it yet. A busy host answers after 5 s at the latest."""

POLL_INTERVAL_S: Final = 0.2


class LeaderHandlers(Handlers[ProgramHandlerContext]):
    """Handlers that need the leader's view."""

    async def _overview(
        self, explain: str = "", sync: str = "", *, verify: bool = False
    ) -> Overview:
        deadline = self._clock.now() + OVERVIEW_TIMEOUT_S
        return await worker_link_of(self._node).overview(
            explain, sync=sync, verify=verify, deadline=deadline
        )

    async def _explained(self, name: str, to: str = "") -> Overview:
        """The leader's view, once all hosts have checked whether they can run this program, or the
        host `to`. Errors: Refused("not-found")."""
        began = self._clock.now()
        while True:
            overview = await self._overview(name)
            if name not in overview.programs:
                raise no_program(name)
            reasons = [c.reason for c in overview.choices if to in ("", c.name, c.node)]
            within_s = CHECK_TIMEOUT_S if "" in reasons else SLOW_CHECK_TIMEOUT_S
            is_unheard = "" not in reasons and not overview.is_complete
            if (
                not (is_unheard or any(map(is_awaited, reasons)))
                or self._clock.now() >= began + within_s
            ):
                return overview
            await self._clock.sleep(POLL_INTERVAL_S)

    def _check_member(self, name: str) -> None:
        """Errors: Refused("not-found") if no member has this name. One that is down counts."""
        if name not in self._node.names().values():
            raise Refused("not-found", f"there is no member {name!r}")
