"""The control method that searches the access logs of all hosts.

To follow, it repeats the search from the place at which each host has stopped. So no request is
shown twice or left out, even if a host was unreachable for a while.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator
from contextlib import aclosing
from typing import Final

from muster.control.requests import Caller, Handlers
from muster.scheduler.handlers.host_searches import hosts_of, merged, search_host
from muster.scheduler.handlers.ports import ProgramHandlerContext
from muster.scheduler.handlers.program_rows import worker_link_of
from muster_protocol.control.requests import Gap, RequestsItem, RequestsParams
from muster_protocol.errors import UsageError
from muster_protocol.programs import ingress
from muster_protocol.programs.access_log import Request, Selection
from muster_protocol.types import NodeId
from muster_protocol.worker.messages import Cursor, LogsWanted, Progress, Search

FOLLOW_INTERVAL_S: Final = 1.0

REQUESTS_PER_ITEM: Final = 500
"""With the longest paths, they fit into a frame."""


class RequestHandlers(Handlers[ProgramHandlerContext]):
    """`control.visibility` removes the requests that the caller may not see."""

    async def routes_requests(
        self, params: RequestsParams, _caller: Caller
    ) -> AsyncGenerator[RequestsItem]:
        if params.follow and params.until:
            raise UsageError("`follow` has no end: leave out `until`")
        readers: dict[NodeId, _HostReader] = {}
        while True:
            hosts = hosts_of(self._node)
            readers = {x: readers.get(x) or _HostReader(self._node, x, params) for x in hosts}
            async with aclosing(merged(each.read() for each in readers.values())) as batches:
                async for batch in batches:
                    for at in range(0, len(batch) or 1, REQUESTS_PER_ITEM):
                        yield RequestsItem(requests=batch[at : at + REQUESTS_PER_ITEM])
            if gaps := [gap for each in readers.values() for gap in each.gaps]:
                yield RequestsItem(gaps=gaps[:REQUESTS_PER_ITEM])
            if not params.follow:
                return
            await self._clock.sleep(FOLLOW_INTERVAL_S)


class _HostReader:
    """Reads the access log of one host, again and again."""

    def __init__(self, node: ProgramHandlerContext, host: NodeId, params: RequestsParams) -> None:
        self.gaps: list[Gap] = []
        """Those of the last reading, unless it only repeats those of the one before."""
        self._node = node
        self._host = host
        self._params = params
        self._cursor: Cursor = (0, 0)
        self._had_gaps = False

    async def read(self) -> AsyncGenerator[list[Request]]:
        """The requests since the last reading."""
        params = self._params
        name = self._node.names().get(self._host, self._host[:8])
        began_at = self._cursor
        search = Search(
            params.until, Selection(params.site, params.path, params.statuses), began_at
        )
        wanted = LogsWanted(ingress.NAME, last=0, since_wall=params.since, search=search)
        asked = worker_link_of(self._node).log_replies(self._host, wanted)
        gaps = []
        async with aclosing(search_host(asked, self._node.clock)) as replies:
            async for reply in replies:
                if reply.progress is not Progress.UNKNOWN:  # an older worker has no access log
                    self._cursor = max(self._cursor, reply.cursor)
                    gaps += [Gap(wall=x.wall, node=name, text=x.text) for x in reply.lines]
                    yield list(reply.requests)
        self.gaps = [] if self._had_gaps and self._cursor == began_at else gaps
        self._had_gaps = bool(gaps)
