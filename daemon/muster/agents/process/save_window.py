"""Flow control for the large saves of a process, on one connection to its daemon.

The daemon stops reading a process that has sent too many saves (`agents.saving`). Replies, calls
and small saves would then wait behind the whole backlog. So the backlog stays here, and they pass
it. That reorders nothing which depends on a save: an agent has one save at a time, and holds back
its replies and signals until the outcome.
"""

from __future__ import annotations

import collections
from collections.abc import Callable
from typing import Final

from muster_protocol.agents.link import SaveState, StateSaved
from muster_protocol.agents.state import SAVES_IN_FLIGHT_BYTES_MAX, memory_bytes

LARGE_BYTES: Final = 4 * 1024
"""Smaller saves are sent at once, because the daemon takes thousands of them."""


class SaveWindow:
    """Sends large saves in order, while few enough bytes of them are unanswered."""

    def __init__(self, send: Callable[[SaveState], None]) -> None:
        self._send = send
        self._waiting: collections.deque[tuple[SaveState, int]] = collections.deque()
        self.unanswered: dict[tuple[int, str], int] = {}
        """The size of each large save, by its epoch and agent. A repeated one counts once."""
        self._unanswered_bytes = 0

    def add(self, save: SaveState) -> None:
        """Send a save now, or when it is its turn."""
        size = memory_bytes(save)
        if size < LARGE_BYTES or save.is_apart:
            self._send(save)
        else:
            self._waiting.append((save, size))
            self._send_waiting()

    def answered(self, saved: StateSaved) -> None:
        """Free the capacity of a save, whatever its outcome."""
        self._unanswered_bytes -= self.unanswered.pop((saved.epoch, saved.agent), 0)
        self._send_waiting()

    def run_ended(self, epoch: int) -> None:
        """Send the last saves of an agent or shard, and stop counting them. The daemon does not
        answer those of a program that this process no longer runs."""
        waiting, self._waiting = self._waiting, collections.deque()
        for save, size in waiting:
            if save.epoch == epoch:
                self._send(save)
            else:
                self._waiting.append((save, size))
        self.unanswered = {key: size for key, size in self.unanswered.items() if key[0] != epoch}
        self._unanswered_bytes = sum(self.unanswered.values())
        self._send_waiting()

    def _send_waiting(self) -> None:
        while self._waiting and self._unanswered_bytes < SAVES_IN_FLIGHT_BYTES_MAX:
            save, size = self._waiting.popleft()
            key = save.epoch, save.agent
            self._unanswered_bytes += size - self.unanswered.get(key, 0)
            self.unanswered[key] = size
            self._send(save)
