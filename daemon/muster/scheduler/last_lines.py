"""Copies the last lines of this host's failures into the store (`programs.last_lines`).

The lines are read at once, before the next start buries them. Their write may have to wait, for the
rate limit or for a quorum. A newer failure then takes the place of the one that waits.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable, Sequence
from contextlib import aclosing
from typing import Final

import trio

from muster.store.access import StoreAccess
from muster_protocol.base import features
from muster_protocol.effects import Notify
from muster_protocol.errors import MusterError, Refused
from muster_protocol.programs.exchange import InstanceState, MemberPhase
from muster_protocol.programs.last_lines import (
    LAST_LINES,
    LAST_LINES_RECORDS,
    RECORDS_MAX,
    REPEAT_INTERVAL_S,
    WRITE_INTERVAL_S,
    Ending,
    LastLines,
    Line,
    bounded,
    endings,
)
from muster_protocol.programs.records import DECODERS, PROGRAMS, record_bytes
from muster_protocol.store import commands
from muster_protocol.types import NodeId, Severity
from muster_protocol.worker.messages import LogLine, LogsWanted

TIMEOUT_S: Final = 10.0
"""For each request to the worker or the store. Several elections fit into it."""

SEARCHED_LINES: Final = 1_000
"""Other instances and shards write to the same log."""


class LastLinesWriter:
    """Follows the reports of this host's worker."""

    def __init__(
        self,
        node: StoreAccess,
        read_logs: Callable[[NodeId, LogsWanted], AsyncGenerator[LogLine]],
        report: Callable[[Notify], object],
    ) -> None:
        self._node = node
        self._clock = node.clock
        self._read_logs = read_logs
        self._report = report
        self._seen: dict[Ending, None] | None = None
        self._unread: dict[str, Ending] = {}
        self._unwritten: dict[str, tuple[Ending, LastLines]] = {}
        self._writers: dict[str, None] = {}
        """The keys that have a task, which writes them or waits until it may do so again."""
        self._has_unread = trio.Event()
        self._writing = trio.Lock()

    def observe(self, states: Sequence[InstanceState]) -> None:
        """Take a report. In the first one, a member that runs again may have failed long ago."""
        found = dict.fromkeys(endings(states))
        if self._seen is None:
            members = ((state.epoch, each) for state in states for each in state.members)
            well = {(epoch, m.name) for epoch, m in members if m.phase is not MemberPhase.FAILED}
            self._seen = {each: None for each in found if (each.epoch, each.member) in well}
        new = {each.key: each for each in found if each not in self._seen}
        self._seen = found
        if new:
            self._unread |= new
            self._has_unread.set()

    async def run(self) -> None:
        """Store the lines of each failure, until cancelled."""
        async with trio.open_nursery() as nursery:
            while True:
                await self._has_unread.wait()
                self._has_unread = trio.Event()
                while self._unread:
                    ending = self._unread.pop(next(iter(self._unread)))
                    try:
                        await self._read(ending)
                    except MusterError as error:
                        self._report_error(ending, error)
                    if ending.key in self._unwritten and ending.key not in self._writers:
                        self._writers[ending.key] = None
                        nursery.start_soon(self._keep_written, ending.key)

    async def _read(self, ending: Ending) -> None:
        """Errors: MusterError."""
        if not features.LAST_LINES.in_cluster(self._node.cluster_version()):
            return
        if ending.is_clean:
            entry = await self._get(PROGRAMS + ending.name)
            if entry is None or DECODERS[PROGRAMS].decode(entry.value).task.once:
                return
        prefix = f"{ending.member}: " if ending.member else ""
        wanted = LogsWanted(
            ending.name, ending.slot, SEARCHED_LINES, ending.since_wall, containing=prefix
        )
        with self._clock.move_on_after(TIMEOUT_S) as scope:
            async with aclosing(self._read_logs(self._node.me, wanted)) as log:
                lines = [
                    Line(each.wall, each.text, each.is_note)
                    async for each in log
                    if each.epoch == ending.epoch and each.text.startswith(prefix)
                ]
        if scope.cancelled_caught:
            raise Refused("timed-out", "the worker does not send its log")
        if lines:
            record = LastLines(
                node=self._node.me,
                node_name=self._node.config.node.name,
                slot=ending.slot,
                epoch=ending.epoch,
                lines=bounded(lines),
            )
            self._unwritten[ending.key] = ending, record

    async def _keep_written(self, key: str) -> None:
        while key in self._unwritten:
            async with self._writing:
                ending, record = self._unwritten.pop(key)
                try:
                    await self._write(ending, record)
                except MusterError as error:
                    self._unwritten.setdefault(key, (ending, record))
                    self._report_error(ending, error)
                await self._clock.sleep(WRITE_INTERVAL_S)
            await self._clock.sleep(REPEAT_INTERVAL_S)
        del self._writers[key]

    async def _write(self, ending: Ending, record: LastLines) -> None:
        """Errors: MusterError."""
        program = await self._get(PROGRAMS + ending.name)
        if program is None or ending.epoch < program.created:
            return  # it was removed
        before = await self._get(ending.key)
        if before is not None:
            other = LAST_LINES_RECORDS.decode(before.value)
            if other.epoch > record.epoch and other.lines[-1].wall > record.lines[-1].wall:
                return  # it has failed again on another host, while this write waited
        await self._submit(commands.Put(ending.key, record_bytes(record)))
        if before is None:
            await self._delete_oldest()

    async def _delete_oldest(self) -> None:
        revisions: dict[str, int] = {}
        while True:
            page = await self._submit(commands.List(LAST_LINES, next(reversed(revisions), "")))
            assert isinstance(page, commands.Done), "a listing always succeeds"
            revisions |= {each.key: each.revision for each in page.entries}
            if not page.more:
                break
        for key in sorted(revisions, key=revisions.__getitem__)[:-RECORDS_MAX]:
            await self._submit(commands.Delete(key, revisions[key]))

    async def _get(self, key: str) -> commands.KeyValue | None:
        result = await self._submit(commands.Get(key))
        return result.entry if isinstance(result, commands.Done) else None

    async def _submit(self, operation: commands.Operation) -> commands.StoreResult:
        store = self._node.store()
        if store is None:
            raise Refused("unsupported", "the component `consistency` does not run")
        command = commands.Command(
            session=self._node.entropy.token_bytes(16).hex(),
            request=0 if commands.is_read(operation) else 1,
            since=store.revision(),
            wall=self._clock.wall(),
            operation=operation,
        )
        result = await store.submit(command, is_first=True, deadline=self._clock.now() + TIMEOUT_S)
        if isinstance(result, commands.Rejected):
            raise Refused("full" if result.is_full else "conflict", result.reason)
        return result

    def _report_error(self, ending: Ending, error: MusterError) -> None:
        fields = {"program": ending.name, "reason": str(error)}
        self._report(Notify("programs.lines.unstored", Severity.WARNING, fields))
