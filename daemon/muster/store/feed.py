"""Where tasks wait for the next changes in the history of one replica.

There may be hundreds of tasks, and thousands of changes a second. So a commit wakes only those
whose keys it changes, and all that watch the same keys share one page.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Final

import msgspec
import trio

from muster.base.polling import until_poll
from muster_protocol.errors import Refused
from muster_protocol.store.history import History, Page

if TYPE_CHECKING:
    from muster.base.world import Clock

EMPTY_PAGE_INTERVAL_S: Final = 5.0
"""How often an idle watcher learns the revision up to which it has seen all changes. It
then also checks whether there still is a quorum. Several elections take less."""


class _PendingPage(msgspec.Struct, eq=False):
    """The next changes of one prefix. All tasks that watch it wait for them."""

    is_ready: trio.Event = msgspec.field(default_factory=trio.Event)
    waiting: int = 0
    after: int = 0
    page: Page | None = None
    """The changes after `after`. None: each task must read the history itself."""


class Feed:
    """Wakes the tasks that wait for changes of keys."""

    def __init__(
        self, history: Callable[[], History], clock: Clock, on_awaited: Callable[[], None]
    ) -> None:
        """`history()` returns the history in use. Installing a snapshot replaces it. `on_awaited`
        is called when `is_awaited` has changed."""
        self._on_awaited = on_awaited
        self.is_awaited = False
        """Whether somebody has waited for a commit lately. It ends some seconds after the last
        wait, so that a client's next one finds the leader informed."""
        self._was_awaited = False
        """Whether somebody has waited for a commit since `run` last woke."""
        self._history = history
        self._clock = clock
        self._announced = history().revision
        """The waiting tasks have seen all changes up to this revision."""
        self._pending: dict[int, dict[str, _PendingPage]] = {}
        """By the length of the prefix, and by the prefix."""
        self._is_closed = False

    async def run(self) -> None:
        """Wake all watchers once in `EMPTY_PAGE_INTERVAL_S`, until cancelled."""
        while True:
            await until_poll(self._clock, EMPTY_PAGE_INTERVAL_S)
            if self.is_awaited and not (self._was_awaited or self._pending):
                self.is_awaited = False
                self._on_awaited()
            self._was_awaited = False
            for prefix in self._prefixes():
                if prefix in self._pending.get(len(prefix), ()):  # nothing has woken them meanwhile
                    self._wake(prefix, self._announced, Page(self._announced))
                await self._clock.sleep(0)  # let other tasks run between two prefixes

    def note_wait(self) -> None:
        """Somebody begins to wait for a commit."""
        self._was_awaited = True
        if not self.is_awaited:
            self.is_awaited = True
            self._on_awaited()

    def close(self) -> None:
        """End all waits with an error, because this replica has ended."""
        self._is_closed = True
        for prefix in self._prefixes():
            self._wake(prefix, 0, None)

    def wake_watchers(self) -> None:
        """Wake the tasks whose keys have changed. Call this after each commit."""
        history = self._history()
        after = self._announced
        self._announced = history.revision
        if not self._pending or self._announced == after:
            return
        if after < history.begins:  # a snapshot has replaced the history
            for prefix in self._prefixes():
                self._wake(prefix, 0, None)
            return
        changed = dict[str, None]()
        for key in history.keys(after):
            for length, prefixes in self._pending.items():
                if (prefix := key[:length]) in prefixes:
                    changed[prefix] = None
        for prefix in changed:
            self._wake(prefix, after, history.page(after, prefix))

    async def next_page(self, after: int, prefix: str) -> Page:
        """The next changes of keys that begin with `prefix`. If none come, the page is empty,
        after at most `EMPTY_PAGE_INTERVAL_S`.

        Errors: Compacted; Refused("not-quorate") if this replica has ended.
        """
        while not self._is_closed:
            if after < self._announced:
                page = self._history().page(after, prefix)
                if page.changes:
                    await trio.lowlevel.checkpoint()  # let other tasks run between two pages
                    return page
            pending = await self._wait(prefix)
            if pending.page is not None and after <= pending.after:
                return pending.page  # all of it is new to the watcher
            if pending.page is not None and not pending.page.changes:
                return Page(after)  # the watcher knows more than this replica
        raise Refused("not-quorate", "this node has just lost its replica of the store")

    async def _wait(self, prefix: str) -> _PendingPage:
        pending = self._pending.setdefault(len(prefix), {}).setdefault(prefix, _PendingPage())
        pending.waiting += 1
        self.note_wait()
        try:
            await pending.is_ready.wait()
        finally:
            pending.waiting -= 1
            if not pending.waiting and not pending.is_ready.is_set():
                self._forget(prefix)
        return pending

    def _wake(self, prefix: str, after: int, page: Page | None) -> None:
        pending = self._forget(prefix)
        pending.after = after
        pending.page = page
        pending.is_ready.set()

    def _forget(self, prefix: str) -> _PendingPage:
        prefixes = self._pending[len(prefix)]
        pending = prefixes.pop(prefix)
        if not prefixes:
            del self._pending[len(prefix)]
        return pending

    def _prefixes(self) -> list[str]:
        return [prefix for prefixes in self._pending.values() for prefix in prefixes]
