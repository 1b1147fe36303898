"""The output of a program, from all hosts that run it or ran it.

Each host keeps the output of its instances, and deletes the oldest lines. So a program that has
moved has lines on several hosts, and a reader gets them in the order of their times. This also
works without a quorum, because users then want to know why a program ended. For a host that sends
nothing, the last lines of its failures come from the store.

A removed program leaves its lines behind. They are shown until there is another program of the same
name.
"""

from __future__ import annotations

import math
from collections import Counter, deque
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import aclosing, suppress
from typing import TYPE_CHECKING, Final

import trio
from msgspec.structs import replace

from muster.scheduler.handlers.host_searches import ReadReplies, hosts_of, merged, search_host
from muster.store.handlers.stored_records import StoredRecords, require_feature
from muster_protocol.agents.log_labels import unlabelled
from muster_protocol.base import features
from muster_protocol.control.programs import ProgramLogItem, ProgramLogsParams
from muster_protocol.errors import MusterError, Refused, UsageError
from muster_protocol.programs.last_lines import LAST_LINES_RECORDS, lines_key
from muster_protocol.programs.members import find_member
from muster_protocol.programs.overlap import labels_of, member_in, migrations_of, starting_first
from muster_protocol.programs.records import DECODERS, PROGRAMS
from muster_protocol.scheduler.stored import no_program
from muster_protocol.types import NodeId
from muster_protocol.worker.messages import MISSING, LogLine, LogsWanted, Progress, Search, gap_note

if TYPE_CHECKING:
    from muster.scheduler.handlers.ports import ProgramHandlerContext

HOSTS_POLL_INTERVAL_S: Final = 2.0
"""How often a reader that follows the output polls for new hosts, and for those that are back."""

WAITING_MAX: Final = 100
"""Lines that wait for a slow reader. With more, the hosts stop sending."""

LINES_MAX: Final = 100_000
"""The most lines for which `LogsWanted` can ask."""

OLD_WORKER: Final = "its worker is of an earlier release, and has sent no earlier lines"

ReadLogs = Callable[[NodeId, LogsWanted], AsyncGenerator[LogLine]]
"""Reads a program's output on one host. Errors: Refused if that host runs no programs; other
`MusterError`s if it does not answer."""


class ProgramLogs:
    """Reads the output of one program for one client."""

    def __init__(
        self, node: ProgramHandlerContext, read: ReadLogs, params: ProgramLogsParams
    ) -> None:
        self._node = node
        self._read = read
        self._params = params
        self._prefix = f"{params.member}: " if params.member else ""
        self._prefixes = tuple(f"{x}: " for x in labels_of(params.member)) if params.member else ""
        """A member's log includes the lines of its candidate and its old version, with labels."""
        self._searched = params.grep or self._prefix
        """Hosts send only the lines that contain this."""
        self._newest: dict[NodeId, float] = {}
        """The time of the newest line of each host."""
        self._failures: Counter[NodeId] = Counter()
        """How often each host did not answer. At two, the client gets a note."""
        self._first_epoch = 0
        """Lines with a lower epoch are from a removed program of the same name."""

    async def past(self) -> list[ProgramLogItem]:
        """The newest lines until now, and the names of hosts that do not answer.
        Errors: Refused("not-found") if there is no such program, and was none."""
        params = self._params
        collected = list[ProgramLogItem]()
        exists = await self._find_declaration()
        async with trio.open_nursery() as nursery:
            for node in hosts_of(self._node):
                nursery.start_soon(self._read_newest, node, collected)
        if self._first_epoch:  # the store has just answered
            with suppress(Refused):  # the hosts' lines need no quorum
                collected += await self._stored(lambda node: node not in self._newest)
        lines = self._in_order([item for item in collected if item.epoch])
        if not exists and not lines:
            raise no_program(params.name)
        missing = [item for item in collected if not item.epoch]
        return (lines[-params.last :] if params.last else []) + missing

    async def matching(self, read: ReadReplies) -> AsyncGenerator[ProgramLogItem]:
        """All wanted lines until now, or the newest of them, with notes on those that are missing.
        Errors: as `past`."""
        params = self._params
        if params.follow and params.until:
            raise UsageError("`follow` has no end: leave out `until`")
        is_known = await self._find_declaration()
        newest = deque[ProgramLogItem](maxlen=params.last)
        notes = []
        sources = (self._search_host(node, read) for node in hosts_of(self._node))
        async with aclosing(merged(sources)) as batches:
            async for batch in batches:
                for item in self._in_order(batch):
                    is_known = is_known or bool(item.epoch)
                    if not item.epoch:
                        notes.append(item)
                    elif params.whole:
                        yield item
                    else:
                        newest.append(item)
        if not (is_known or notes):
            raise no_program(params.name)
        for item in (*newest, *notes):
            yield item

    async def _search_host(
        self, node: NodeId, read: ReadReplies
    ) -> AsyncGenerator[list[ProgramLogItem]]:
        params = self._params
        name = self._node.names().get(node, node[:8])
        wanted = LogsWanted(
            params.name,
            params.copy,
            LINES_MAX,
            params.since,
            containing=self._searched,
            search=Search(params.until),
        )
        count = 0
        oldest = math.inf
        progress = Progress.DONE
        async with aclosing(search_host(read(node, wanted), self._node.clock)) as replies:
            async for reply in replies:
                progress = reply.progress
                lines = [line for line in reply.lines if line.epoch]
                items = [_item(name, line) for line in reply.lines if not line.epoch]
                if lines:
                    count += len(lines)
                    oldest = min(oldest, lines[0].wall)
                    self._newest[node] = lines[-1].wall
                if progress is Progress.FAILED:
                    self._failures[node] = 2
                    items += await self._stored_of(node) if not count else ()
                yield [*items, *filter(None, (self._shown(name, line) for line in lines))]
        if progress is Progress.UNKNOWN and count >= LINES_MAX:
            yield [_item(name, gap_note(oldest, OLD_WORKER))]

    async def _stored_of(self, node: NodeId) -> list[ProgramLogItem]:
        if self._first_epoch:  # the store has just answered
            with suppress(Refused):
                return await self._stored(lambda each: each == node)
        return []

    async def of_failures(self) -> list[ProgramLogItem]:
        """The stored last lines of the newest failures. Errors: Refused, UsageError."""
        if self._params.follow:
            raise UsageError("the lines of a failure are complete: leave out `follow`")
        await require_feature(self._node, features.LAST_LINES, "keeping the lines of failures")
        if not await self._find_declaration():
            raise no_program(self._params.name)
        return (await self._stored())[-self._params.last :] if self._params.last else []

    async def _stored(self, is_of: Callable[[str], bool] = lambda _: True) -> list[ProgramLogItem]:
        """The wanted lines in the store, of all nodes or some. Errors: Refused."""
        params = self._params
        found = {}  # a member's line may also be in the record of its group
        for entry in await StoredRecords(self._node).list_prefix(lines_key(params.name)):
            record = LAST_LINES_RECORDS.decode(entry.value)
            if not is_of(record.node) or params.copy not in ("", record.slot):
                continue
            for each in record.lines:
                line = LogLine(each.wall, record.slot, record.epoch, each.text, each.is_note)
                if each.wall >= params.since and (item := self._shown(record.node_name, line)):
                    found[record.node, line] = item
        return self._in_order(list(found.values()))

    def _in_order(self, items: list[ProgramLogItem]) -> list[ProgramLogItem]:
        """Sort by time. One member's lines need no notes that repeat them after those of others."""
        own = {(each.epoch, each.text) for each in items if self._prefix and not each.is_note}
        kept = (each for each in items if not (each.is_note and (each.epoch, each.text) in own))
        return sorted(kept, key=lambda item: item.wall)

    def _shown(self, host: str, line: LogLine) -> ProgramLogItem | None:
        """A line as the client gets it; None if it is not wanted."""
        params = self._params
        is_dropped = (params.quiet and line.is_note) or line.epoch < self._first_epoch
        if is_dropped or 0 < params.until < line.wall or not line.text.startswith(self._prefixes):
            return None
        line = unlabelled(replace(line, text=line.text.removeprefix(self._prefix)))
        has_text = any(params.grep in each for each in (line.text, line.key, line.trace_id))
        return _item(host, line) if has_text else None

    async def search(self, text: str, silent: dict[NodeId, None]) -> list[ProgramLogItem]:
        """All lines that contain a text. `silent`: hosts that are not asked. Those that do not
        answer get a note, and are added."""
        found = list[ProgramLogItem]()

        async def take(item: ProgramLogItem) -> None:
            # An earlier release sends the other lines, too.
            if text in (item.trace_id, item.w3c_trace_id) or text in item.text or not item.epoch:
                found.append(item)

        await self._find_declaration()
        wanted = LogsWanted(self._params.name, "", LINES_MAX, self._params.since, containing=text)
        async with trio.open_nursery() as nursery:
            for node in hosts_of(self._node):
                if node not in silent:
                    nursery.start_soon(self._read_host, node, wanted, take)
        silent.update(dict.fromkeys(self._failures))
        return found

    async def _read_newest(self, node: NodeId, collected: list[ProgramLogItem]) -> None:
        """Read as many lines of one host as the client wants. The host also counts its notes, which
        a quiet reader drops. So this may have to ask for more."""
        params = self._params
        items = list[ProgramLogItem]()

        async def take(item: ProgramLogItem) -> None:
            items.append(item)

        last = max(1, params.last)  # at least one, because we need to know the newest line
        while True:
            wanted = LogsWanted(
                params.name, params.copy, last, params.since, containing=self._searched
            )
            sent = await self._read_host(node, wanted, take)
            drops_lines = params.quiet or params.member
            is_enough = not drops_lines or len(items) >= params.last or last == LINES_MAX
            if is_enough or sent < last or node in self._failures:
                collected += items
                return
            items.clear()
            last = min(2 * last, LINES_MAX)

    async def _find_declaration(self) -> bool:
        """Set `_first_epoch` from the program's record. False if there is no such program."""
        try:
            entry = await StoredRecords(self._node).read(PROGRAMS + self._params.name)
        except Refused:
            return True  # without a quorum, assume that the program exists
        self._first_epoch = entry.created if entry is not None else 0
        if entry is not None and self._params.member:
            task = DECODERS[PROGRAMS].decode(entry.value).task
            find_member(self._params.name, task, member_in(self._params.member))
            servers = starting_first(task)
            if servers and self._params.member in (*servers, *migrations_of(task)):
                self._searched = self._params.grep or self._params.member
        return entry is not None

    async def new(self, nursery: trio.Nursery) -> AsyncGenerator[ProgramLogItem]:
        """The lines after those of `past`, until the client has enough. `nursery`: for the readers,
        because a generator must not have one of its own."""
        send, receive = trio.open_memory_channel[ProgramLogItem](WAITING_MAX)
        scope = trio.CancelScope()
        errors = list[Exception]()
        nursery.start_soon(self._follow, send, scope, errors)
        try:
            async for item in receive:
                yield item
        finally:
            scope.cancel()
        if errors:
            raise errors[0]

    async def _follow(
        self,
        send: trio.MemorySendChannel[ProgramLogItem],
        scope: trio.CancelScope,
        errors: list[Exception],
    ) -> None:
        """Read the new lines of all hosts, also of those that come later."""
        reading: dict[NodeId, None] = {}

        async def follow_host(node: NodeId) -> None:
            since = max(self._params.since, self._newest.get(node, 0.0) + 1e-6)
            params = self._params
            wanted = LogsWanted(
                params.name, params.copy, LINES_MAX, since, follow=True, containing=self._searched
            )
            await self._read_host(node, wanted, send.send)
            del reading[node]

        with scope, send:
            try:
                async with trio.open_nursery() as nursery:
                    while True:
                        for node in hosts_of(self._node):
                            if node not in reading:
                                reading[node] = None
                                nursery.start_soon(follow_host, node)
                        await self._node.clock.sleep(HOSTS_POLL_INTERVAL_S)
            except Exception as error:  # noqa: BLE001 (it ends the request, not the daemon)
                errors.append(error)

    async def _read_host(
        self,
        node: NodeId,
        wanted: LogsWanted,
        on_item: Callable[[ProgramLogItem], Awaitable[None]],
    ) -> int:
        """Read the lines of one host. If it does not answer, the client gets one note. Returns how
        many lines the host has sent."""
        name = self._node.names().get(node, node[:8])
        sent = 0
        try:
            async with aclosing(self._read(node, wanted)) as lines:
                async for line in lines:
                    sent += 1
                    self._newest[node] = line.wall
                    self._failures.pop(node, None)
                    if (item := self._shown(name, line)) is not None:
                        await on_item(item)
        except Refused:
            pass  # this host runs no programs
        except MusterError as error:
            # A reader that follows asks again in a moment, and may then miss nothing. So it gets a
            # note only after the second failure.
            self._failures[node] += 1 if wanted.follow else 2
            if self._failures[node] == 2:
                await on_item(_item(name, gap_note(self._node.clock.wall(), MISSING.format(error))))
        return sent


def _item(node: str, line: LogLine) -> ProgramLogItem:
    return ProgramLogItem(
        wall=line.wall,
        node=node,
        copy=line.slot,
        epoch=line.epoch,
        text=line.text,
        is_note=line.is_note,
        key=line.key,
        trace_id=line.trace_id,
        w3c_trace_id=line.w3c_trace_id,
    )
