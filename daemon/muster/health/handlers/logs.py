"""Control methods for the log, events, metrics and flight record of a running daemon."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable, Iterator
from typing import TYPE_CHECKING, Final

import trio

from muster.base.flight.flight_records import FILE_NAMES
from muster.base.logs import LEVELS, DaemonLogLine, LogFeed, LogReader, make_line
from muster.control.requests import Caller, CostLimitedCache
from muster.health.events.records import item_of
from muster.health.handlers.metrics import metrics_text
from muster_protocol.control import methods as m
from muster_protocol.errors import Refused, StorageError, UsageError
from muster_protocol.signals.signal import Router, check_pattern

if TYPE_CHECKING:
    from muster.base.files import ReadFile
    from muster.health.handlers.ports import HealthHandlerContext
    from muster_protocol.health.events import Event
    from muster_protocol.signals.signal import Signal

PARTS: Final = ("node", "packets", "streams", "control")
"""Sources of log lines, beside the components and the supervisor."""

EVENTS_AT_ONCE: Final = 200
"""Reading so many takes about 1.5 ms. Then other tasks run."""

SLICE_BYTES: Final = 64 * 1024
"""The most bytes of a file that one item carries: a fraction of the largest frame."""

FILE_BYTES_MAX: Final = 16 * 1024 * 1024
"""The most bytes that are sent of one file: twice the largest flight record."""


class LogHandlers:
    """Answers requests about the log, events, metrics and the flight record, on one node. `feed`:
    the log of the node's process, if there is one."""

    def __init__(self, node: HealthHandlerContext, feed: LogFeed | None) -> None:
        self._node = node
        self._feed = feed
        self._metrics = CostLimitedCache(node.clock, lambda: metrics_text(node))

    async def debug_metrics(self, _params: m.NoParams, _caller: Caller) -> m.MetricsResult:
        return m.MetricsResult(text=self._metrics.get())

    # --- the log ------------------------------------------------------------------------------

    async def monitor(self, params: m.MonitorParams, _caller: Caller) -> AsyncGenerator[m.LogItem]:
        if self._feed is None:
            raise Refused("unsupported", "this daemon keeps no log to show")
        if params.part:
            self._check_component(params.part)
        level = LEVELS[params.level]
        last = self._feed.last(params.last, number=level, part=params.part)
        if not params.follow:
            for line in last:
                yield _log_item(line)
            return
        reader = self._feed.read(number=level, part=params.part)
        stop = self._watch_signals(reader) if params.level == "debug" else None
        try:
            for line in last:
                yield _log_item(line)
            while True:
                line_or_lost = await reader.next()
                yield (
                    m.LogItem(lost=line_or_lost)
                    if isinstance(line_or_lost, int)
                    else _log_item(line_or_lost)
                )
        finally:
            reader.close()
            if stop is not None:
                stop()

    def _check_component(self, component: str) -> None:
        components = (*PARTS, "supervisor", *self._node.supervisor.names())
        if component not in components:
            names = ", ".join(components)
            raise UsageError(
                f"the daemon has no component {component!r}; its components are: {names}"
            )

    def _watch_signals(self, reader: LogReader) -> Callable[[], None]:
        """Give the reader the signals on the bus, too. Returns the function that ends this."""

        def sink(signal: Signal) -> bool:
            reader.offer(_line_of(signal))
            return True

        return self._node.bus.attach(["**"], name="monitor", sink=sink).close

    # --- events -------------------------------------------------------------------------------

    async def events(self, params: m.EventsParams, _caller: Caller) -> AsyncGenerator[m.EventItem]:
        event_filter = _EventFilter(params.pattern, params.since)
        event_store = self._node.event_store
        newest = event_store.newest
        for event in await _newest(event_filter, event_store.events(), params.limit):
            yield item_of(event)
        last_number = newest
        while params.follow:
            for event in await event_store.wait_for_newer(last_number):
                missed = event.number - last_number - 1
                last_number = event.number
                if missed or event_filter.matches(event):
                    yield item_of(event, missed=missed)

    # --- files --------------------------------------------------------------------------------

    async def debug_flight(
        self, _params: m.NoParams, _caller: Caller
    ) -> AsyncGenerator[m.FileSlice]:
        """The flight recorder's files on the disk. The last seconds may be missing."""
        if self._node.flight_log is None:
            raise Refused("unsupported", "this node keeps no flight record")
        for name in FILE_NAMES:
            async for file_slice in self._slices(name):
                yield file_slice

    async def _slices(self, name: str) -> AsyncGenerator[m.FileSlice]:
        offload = self._node.world.offload
        files = self._node.world.files
        try:
            file = await offload.run(lambda: files.open(name), kind="read")
            if file is None:
                return
            try:
                offset = 0
                while offset < FILE_BYTES_MAX:
                    data = await offload.run(_reading(file, offset), kind="read")
                    if not data:
                        break
                    yield m.FileSlice(name=name, offset=offset, data=data)
                    offset += len(data)
            finally:
                file.close()
        except StorageError as error:
            raise Refused("failed", str(error)) from error


class _EventFilter:
    """The filter of a request for events."""

    def __init__(self, pattern: str, since: float) -> None:
        """Errors: UsageError for a bad pattern."""
        self._router: Router[bool] = Router()
        self._router.add(check_pattern(pattern), target=True)
        self._since = since

    def matches(self, event: Event) -> bool:
        return event.wall >= self._since and bool(self._router.match(event.kind))


async def _newest(event_filter: _EventFilter, events: Iterator[Event], limit: int) -> list[Event]:
    """The newest `limit` events that pass the filter, the oldest first. `events` gives the newest
    first."""
    matching: list[Event] = []
    for count, event in enumerate(events, start=1):
        if len(matching) >= limit:
            break
        if event_filter.matches(event):
            matching.append(event)
        if count % EVENTS_AT_ONCE == 0:
            await trio.lowlevel.checkpoint()
    return matching[::-1]


def _reading(file: ReadFile, offset: int) -> Callable[[], bytes]:
    return lambda: file.read_at(offset, SLICE_BYTES)


def _line_of(signal: Signal) -> DaemonLogLine:
    fields = {"signal": signal.type, "subject": signal.subject, **signal.data}
    component = signal.source.partition("/")[2]
    return make_line("debug", "bus.signal.published", fields, part=component, wall=signal.time)


def _log_item(line: DaemonLogLine) -> m.LogItem:
    return m.LogItem(
        time=line.time,
        level=line.level,
        part=line.part,
        event=line.event,
        fields=dict(line.fields),
        text=line.text,
    )
