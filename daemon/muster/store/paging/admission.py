"""The leader loads the pages of a change before it proposes the change.

Once a change is in the log, all later ones wait for it, and so do the leases. Here, a slow or
damaged page holds up only the agents that need it. Such a change can be overtaken, which is safe:
its sender waits for the result before it uses the same session again.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Final

from muster.store.paging.applier import POLL_INTERVAL_S, PREFETCH_PAGES_MAX, STALL_S
from muster_protocol.errors import Refused
from muster_protocol.store.commands import BulkTransaction
from muster_protocol.store.pages import NotLoaded
from muster_protocol.store.registry import Registry
from muster_protocol.store.tables import paged_keys

if TYPE_CHECKING:
    from muster.store.paging.loader import PageLoader
    from muster.store.paging.stored_pages import StoredPages
    from muster.store.paging.writer import PageWriter
    from muster.store.proposals import OnAttemptDone, PendingChange
    from muster_protocol.store.commands import Operation

SLOW_DISK: Final = "the leader's disk does not keep up with the agents' data"


class Admission:
    """`on_stall` is called when changes have waited for a disk that makes no progress."""

    def __init__(
        self,
        stored: StoredPages,
        loader: PageLoader,
        writer: PageWriter,
        *,
        on_stall: Callable[[], None],
    ) -> None:
        self._stored = stored
        self._loader = loader
        self._writer = writer
        self._on_stall = on_stall
        self._clock = stored.world.clock

    def is_ready(self, operation: Operation) -> bool:
        """Whether a change can be proposed at once. If not, it goes to `admit`."""
        if not (isinstance(operation, BulkTransaction) or paged_keys(operation)):
            return True
        try:
            self._stored.replica.registry.rehearse(operation)
        except NotLoaded:
            return False
        return not self._is_writer_behind

    @property
    def _is_writer_behind(self) -> bool:
        return self._writer.waiting_bytes > self._stored.policy.unwritten_bytes

    async def admit(
        self,
        changes: Sequence[PendingChange],
        on_attempt_done: OnAttemptDone,
        propose: Callable[[Sequence[PendingChange], OnAttemptDone], None],
    ) -> None:
        """Propose or refuse each of these changes within `STALL_S`, even if this is cancelled."""
        refusals: dict[PendingChange, Refused] = {}
        loaded: dict[PendingChange, None] = {}
        try:
            with self._clock.move_on_after(STALL_S) as waiting:
                while self._is_writer_behind:
                    await self._clock.sleep(POLL_INTERVAL_S)  # until the next write has ended
                keys = (key for change in changes for key in paged_keys(change.command.operation))
                if names := self._stored.table.lacks(keys)[:PREFETCH_PAGES_MAX]:
                    await self._loader.load(names)
                for change in changes:
                    work = functools.partial(Registry.rehearse, operation=change.command.operation)
                    try:
                        await self._loader.read(work)
                        loaded[change] = None
                    except Refused as refused:
                        refusals[change] = refused
            is_stalled = self._stored.stalled_s >= STALL_S - POLL_INTERVAL_S
            if waiting.cancelled_caught and (is_stalled or self._writer.is_disk_full):
                self._on_stall()
        finally:
            for change in changes:
                if change not in loaded:  # after "not-leader", its sender tries again
                    on_attempt_done(change, refusals.get(change, Refused("not-leader", SLOW_DISK)))
            propose(list(loaded), on_attempt_done)
