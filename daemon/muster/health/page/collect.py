"""Collects the data of the page. It asks the same methods as the command line."""

from __future__ import annotations

import contextlib
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Final, Protocol

import msgspec
import trio

from muster.base.world import Clock
from muster.health.page.live_view import LiveView, gauges
from muster_protocol.control.bases import NoParams, Params
from muster_protocol.control.health import HealthResult, HistoryParams
from muster_protocol.control.methods import EventItem
from muster_protocol.control.postgres import DatabasesParams, DatabasesResult
from muster_protocol.control.programs import (
    DataParams,
    DataRow,
    ProgramLogItem,
    ProgramParams,
    ProgramRow,
    ProgramsParams,
)
from muster_protocol.control.queues import QueuesResult
from muster_protocol.control.rollouts import HistoryResult
from muster_protocol.control.routes import RouteRow, RoutesResult
from muster_protocol.control.sites import SitesParams, SitesResult
from muster_protocol.control.variables import VariablesParams, VariablesResult
from muster_protocol.errors import MusterError

REPLY_TIMEOUT_S: Final = 3.0
"""How long the page waits for other hosts. A request may take 10 s in all."""

HISTORY_S: Final = 6 * 3_600.0
HISTORY_S_MIN: Final = 600.0
POINTS: Final = 60
SIGNS_MAX: Final = 16
EVENTS_READ: Final = 200

DAY_EVENTS: Final = ("program.moved", "program.started", "member.failed", "rollout.reverted")
"""The types of the events that can report lost writes, or that the charts of sites mark."""

LOSS_SHOWN_S: Final = 24 * 3_600.0
"""How long lost writes stay at the top: a failover at night is still there on the next day."""


class Source(Protocol):
    """The cluster, as one viewer may see it. Errors: MusterError, for all methods."""

    async def ask(self, method: str, params: Params) -> Any:
        """Answer a control request."""

    async def events(self, *, losses_since: float) -> list[EventItem]:
        """The newest `EVENTS_READ` events, and the `DAY_EVENTS` since a wall time."""

    async def output(self, name: str, /) -> Sequence[ProgramLogItem] | str:
        """The newest lines of a program, or why the viewer may not read them."""


class PageView(LiveView, frozen=True, kw_only=True):
    """The input of all pages. `events`: the newest first."""

    routes: RoutesResult | None = None
    variables: VariablesResult | None = None
    databases: DatabasesResult | None = None
    queues: QueuesResult | None = None
    histories: dict[str, HistoryResult] = msgspec.field(default_factory=dict)
    """Of the programs whose routes have charts."""

    @property
    def rows(self) -> list[ProgramRow]:
        """The programs, as far as they are known."""
        return self.programs.programs if self.programs is not None else []

    def routes_of(self, name: str) -> list[RouteRow]:
        routes = self.routes.routes if self.routes is not None else ()
        return [route for route in routes if route.program == name]

    def volume_of(self, name: str) -> DataRow | None:
        volumes = self.data.programs if self.data is not None else ()
        return next((volume for volume in volumes if volume.name == name), None)


class ProgramDetails(msgspec.Struct, frozen=True, kw_only=True):
    """The further input of a program's page. `output`: as in `Source`. None: not known."""

    history: HistoryResult | None = None
    output: Sequence[ProgramLogItem] | str | None = None
    variables: VariablesResult | None = None
    sites: SitesResult | None = None


class _Replies:
    """Gathers replies by name. If a request is refused, or gets no reply in time, its name is
    missing, and the page says that its data is not known."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self.by_name: dict[str, Any] = {}

    async def add(self, name: str, request: Callable[..., Awaitable[Any]], *args: object) -> None:
        with self._clock.move_on_after(REPLY_TIMEOUT_S), contextlib.suppress(MusterError):
            self.by_name[name] = await request(*args)


async def collect_view(source: Source, clock: Clock) -> PageView:
    """Errors: MusterError if the daemon itself does not answer."""
    status = await source.ask("status", NoParams())
    wall = clock.wall()
    events = {each.number: each for each in await source.events(losses_since=wall - LOSS_SHOWN_S)}
    replies = _Replies(clock)
    histories = _Replies(clock)
    async with trio.open_nursery() as nursery:
        await replies.add("sites", source.ask, "health.sites", SitesParams(points=POINTS))
        routes = replies.by_name["sites"].routes if "sites" in replies.by_name else ()
        for name in {route.program: None for route in routes if route.history}:
            history = ProgramParams(name=name)
            nursery.start_soon(histories.add, name, source.ask, "programs.history", history)
        nursery.start_soon(replies.add, "databases", source.ask, "postgres.list", DatabasesParams())
        nursery.start_soon(replies.add, "queues", source.ask, "queues.list", NoParams())
        nursery.start_soon(replies.add, "programs", source.ask, "programs.list", ProgramsParams())
        nursery.start_soon(replies.add, "data", source.ask, "programs.data", DataParams())
        nursery.start_soon(replies.add, "topology", source.ask, "topology", NoParams())
        nursery.start_soon(replies.add, "routes", source.ask, "routes.list", NoParams())
        nursery.start_soon(
            replies.add, "variables", source.ask, "variables.list", VariablesParams()
        )
        await replies.add("health", source.ask, "health", NoParams())
        if "health" in replies.by_name:
            params = _history(replies.by_name["health"], status.uptime_s)
            await replies.add("history", source.ask, "health.history", params)
    newest_first = [events[number] for number in sorted(events, reverse=True)]
    return PageView(
        wall=wall,
        status=status,
        events=newest_first,
        histories=histories.by_name,
        **replies.by_name,
    )


async def collect_details(
    source: Source, clock: Clock, view: PageView, name: str
) -> ProgramDetails:
    variables = view.variables.variables if view.variables is not None else []
    replies = _Replies(clock)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(replies.add, "output", source.output, name)
        own_sites = SitesParams(program=name, points=POINTS)
        nursery.start_soon(replies.add, "sites", source.ask, "health.sites", own_sites)
        if any(row.name == name for row in variables):
            params = VariablesParams(name=name)
            nursery.start_soon(replies.add, "variables", source.ask, "variables.list", params)
        await replies.add("history", source.ask, "programs.history", ProgramParams(name=name))
    return ProgramDetails(**replies.by_name)


def _history(health: HealthResult, uptime_s: float) -> HistoryParams:
    """The request for the history of the vital signs that the page shows."""
    shown = {gauge.sign: None for host in health.hosts for gauge in gauges(host)}
    last_s = min(max(uptime_s, HISTORY_S_MIN), HISTORY_S)
    return HistoryParams(signs=list(shown)[:SIGNS_MAX], last_s=last_s, points=POINTS)
