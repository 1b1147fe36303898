"""`muster logs --follow` across a failover, with each line once.

Any host can read the lines of all hosts, and the lines of one run have rising times. So the command
asks the next host for the recent lines again, and drops those that it has shown.
"""

from __future__ import annotations

import time
from collections.abc import Generator
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from muster.control.cli.context import Context
    from muster_protocol.control.programs import ProgramLogItem

LINES_MAX: Final = 100_000
"""The most lines for which a request can ask."""

OVERLAP_S: Final = 60.0
"""How far before the newest line the next stream begins. Clocks differ, and hosts lag."""


class FollowedLogs:
    """Remembers which lines were shown. `params`: those of `programs.logs`."""

    def __init__(self, context: Context, params: dict[str, Any]) -> None:
        self._context = context
        self._params = params
        self._began = time.time()
        self._first: float | None = None
        """The time of the first line. The user has not asked for earlier ones."""
        self._newest: dict[tuple[str, int, bool], float] = {}
        """The time of the last line of each run, and of the last note about it."""

    def items(self, is_resumed: bool) -> Generator[ProgramLogItem, None, None]:
        """A stream of the lines that were not shown yet."""
        shown = dict(self._newest)
        params = self._params | (self._rest() if is_resumed else {})
        for item in self._context.requests.programs_logs(follow=True, **params):
            run = (item.node, item.epoch, item.is_note)
            if item.wall <= shown.get(run, 0.0):
                continue
            if item.epoch:  # else it is a note about a host that does not answer
                self._first = self._first or item.wall
                self._newest[run] = item.wall
            yield item

    def _rest(self) -> dict[str, Any]:
        if self._first is not None:
            since = max(self._first, max(self._newest.values()) - OVERLAP_S)
        elif self._params["last"] or self._params.get("whole"):
            return {}
        else:
            since = max(self._began, self._params["since"])
        return {"since": since, "last": LINES_MAX}
