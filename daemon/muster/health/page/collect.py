"""Collects the data of the page. It asks the same methods as the command line."""

from __future__ import annotations

import contextlib
from collections.abc import Awaitable, Callable, Iterable
from typing import Any, Final

import trio

from muster.health.page.live_view import LiveView, gauges
from muster_protocol.control.bases import NoParams, Params
from muster_protocol.control.health import HealthResult, HistoryParams
from muster_protocol.control.methods import EventItem, StatusResult
from muster_protocol.control.programs import DataParams, ProgramsParams
from muster_protocol.errors import MusterError

CACHE_TTL_S: Final = 4.0
"""How long a page is cached. An open page asks every 5 s, and the topology costs a handshake with
each member."""

REPLY_TIMEOUT_S: Final = 3.0
"""How long the page waits for other hosts. A request may take 10 s in all."""

HISTORY_S: Final = 6 * 3_600.0
HISTORY_S_MIN: Final = 600.0
POINTS: Final = 60
SIGNS_MAX: Final = 16
EVENTS: Final = 12
EVENTS_READ: Final = 200


async def collect_view(
    ask: Callable[[str, Params], Awaitable[Any]],
    move_on_after: Callable[[float], contextlib.AbstractContextManager[object]],
    *,
    wall: float,
    status: StatusResult,
    events: Iterable[EventItem],
) -> LiveView:
    """`ask` answers a control request. `events`: `EVENTS_READ` of them, the newest first. If a
    request is refused, or gets no reply in time, the page says that its data is not known."""
    results: dict[str, Any] = {}

    async def call(name: str, method: str, params: Params) -> None:
        with move_on_after(REPLY_TIMEOUT_S), contextlib.suppress(MusterError):
            results[name] = await ask(method, params)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(call, "programs", "programs.list", ProgramsParams())
        nursery.start_soon(call, "data", "programs.data", DataParams())
        nursery.start_soon(call, "topology", "topology", NoParams())
        await call("health", "health", NoParams())
        if "health" in results:
            await call("history", "health.history", _history(results["health"], status.uptime_s))
    return LiveView(wall=wall, status=status, events=_distinct(events), **results)


def _history(health: HealthResult, uptime_s: float) -> HistoryParams:
    """The request for the history of the vital signs that the page shows."""
    shown = {gauge.sign: None for host in health.hosts for gauge in gauges(host)}
    last_s = min(max(uptime_s, HISTORY_S_MIN), HISTORY_S)
    return HistoryParams(signs=list(shown)[:SIGNS_MAX], last_s=last_s, points=POINTS)


def _distinct(events: Iterable[EventItem]) -> list[EventItem]:
    """The newest events, each type of each subject once: a program may fail all the time."""
    newest: dict[tuple[str, str], EventItem] = {}
    for event in events:
        newest.setdefault((event.type, event.subject), event)
        if len(newest) == EVENTS:
            break
    return list(newest.values())
