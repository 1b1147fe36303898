"""Copies the volume of a running instance when a new version declares another engine."""

from __future__ import annotations

from collections.abc import Callable

import trio
from msgspec.structs import replace

from muster.base.process_tree import Source
from muster.base.world import Clock
from muster.volumes.messages import Begin, Report, TakeSnapshot
from muster.worker.volumes.snapshots import START_POLL_INTERVAL_S, started
from muster_protocol.health.signs import format_value
from muster_protocol.programs.exchange import CheckProgram
from muster_protocol.programs.reasons import Code, Plain, Reason
from muster_protocol.programs.records import DataRules
from muster_protocol.programs.wording import say


class Converter:
    """Each running instance with a volume has one. A new declaration begins the copy again."""

    def __init__(self, engine: str, source: Callable[[], Source | None], clock: Clock) -> None:
        """`engine`: the one with which the instance runs. `source` gives its processes."""
        self._engine = engine
        self._source = source
        self._clock = clock
        self._wanted: tuple[int, str, DataRules] | None = None
        """The version, engine and rules of a declaration with another engine."""
        self._reason: Reason = ""
        self._attempt = trio.CancelScope()

    @property
    def is_ready(self) -> bool:
        """Whether the bulk is copied, so that the instance is about to be replaced."""
        return self._wanted is not None and not self._reason

    def check(self, check: CheckProgram, why_no_image: str) -> Reason:
        """Follow the newest declaration. Returns why it cannot replace the instance now."""
        engine = check.task.data_engine
        wanted = None
        if engine != self._engine and not why_no_image:
            wanted = check.version, engine, check.rules or DataRules()
        if wanted != self._wanted:
            self._wanted = wanted
            self._reason = say(Code.CONVERTING, detail="listing its files")
            self._attempt.cancel()
        if engine == self._engine:
            return Plain(why_no_image)
        return say(Code.CANNOT_CONVERT, detail=why_no_image) if why_no_image else self._reason

    def is_copying(self, check: CheckProgram) -> bool:
        """Whether the copy for this declaration has begun, and takes its space already."""
        return self._wanted == (check.version, check.task.data_engine, check.rules)

    async def run(self, directory: str, begin: Begin) -> None:
        """Runs until it is cancelled. `begin`: that of the instance."""
        with self._attempt:
            await trio.sleep_forever()
        while True:
            with trio.CancelScope() as self._attempt:
                _, engine, rules = self._wanted or (0, begin.engine, begin.rules)
                failure = await self._copy(directory, replace(begin, engine=engine, rules=rules))
                await trio.lowlevel.checkpoint_if_cancelled()  # the result may be outdated
                self._reason = say(Code.CANNOT_CONVERT, detail=failure) if failure else ""
                await trio.sleep_forever()

    async def _copy(self, directory: str, begin: Begin) -> str:
        """Returns why it has failed. With the instance's own engine, this deletes the copy."""
        while (source := self._source()) is None:
            await self._clock.sleep(START_POLL_INTERVAL_S)
        try:
            async with started("convert", directory, begin) as process:
                await process.send(TakeSnapshot(0, source if type(source) is int else str(source)))
                while (report := await process.receive()).is_busy:
                    self._reason = say(Code.CONVERTING, detail=_progress(report))
                return report.why_not
        except OSError as error:
            return str(error)


def _progress(report: Report) -> str:
    left = report.missing_bytes
    return f"{format_value(left, 'bytes')} to go" if left else "verifying the copy"
