"""Counts the data of a store entry by entry, so that a backup need not be in memory."""

from __future__ import annotations

import collections
from collections.abc import Iterable, Iterator

from muster_protocol.agents.queue import is_unfinished
from muster_protocol.agents.staged import BLANK, head_of
from muster_protocol.agents.state import SAVED_STATES
from muster_protocol.base.wire.framing import encode
from muster_protocol.errors import RemoteError, StorageCorrupt
from muster_protocol.programs.agent_names import program_of_key
from muster_protocol.programs.records import ENTRIES, STAGED, STATES
from muster_protocol.store.commands import KeyValue
from muster_protocol.store.pages import PAGED
from muster_protocol.store.slices import SLICES, EntriesSlice


class Tally:
    """Counts users' keys and agents' data, which are the bulk of a store."""

    def __init__(self) -> None:
        self.keys = 0
        self.agents = 0
        self.queued = collections.Counter[str]()
        self.planned = collections.Counter[str]()
        self._staged_states: dict[str, bytes] = {}
        """The states that imports have staged, by their future keys. They are sorted first."""
        self.rest: list[bytes] = []
        """The slices that `counting` has seen, without the entries that it has counted."""

    def counting(self, slices: Iterable[bytes]) -> Iterator[bytes]:
        """Pass slices on, and count their entries. Errors: StorageCorrupt."""
        for data in slices:
            try:
                part = SLICES.decode(data)
            except RemoteError as error:
                raise StorageCorrupt(f"the backup holds no valid data: {error}") from error
            if not isinstance(part, EntriesSlice):
                self.rest.append(data)
            elif records := self._count_all(part.entries):
                self.rest.append(encode(EntriesSlice(records)))
            yield data

    def _count_all(self, items: list[KeyValue]) -> list[KeyValue]:
        """Count sorted entries, and return the records among them."""
        ends = (each.key for each in items[:1] + items[-1:])
        if all(key.startswith(ENTRIES) and not key.startswith(STAGED) for key in ends):
            items = [each for each in items if is_unfinished(each.value)]
        return [each for each in items if not self.count(each)]

    def count(self, item: KeyValue) -> bool:
        """Count an entry. False if it is a record of the cluster instead."""
        if item.key.startswith(STAGED):
            agent = item.key.removeprefix(STAGED).partition("\0")[0]
            if item.key == head_of(agent):
                self._staged_states[STATES + agent] = item.value
        elif item.key.startswith(ENTRIES):
            if is_unfinished(item.value):
                self.queued[program_of_key(item.key.removeprefix(ENTRIES))] += 1
        elif item.key.startswith(STATES):
            self.agents += 1
            saved = self._staged_states.get(item.key, BLANK) if item.value == BLANK else item.value
            self.planned[program_of_key(item.key.removeprefix(STATES))] += _plans(saved)
        elif item.key.startswith("\0"):
            return item.key.startswith(PAGED)
        else:
            self.keys += 1
        return True


def _plans(saved: bytes) -> int:
    """The planned actions of one agent, without its `schedules`."""
    try:
        return sum(not timer.period_s for timer in SAVED_STATES.decode(saved).timers)
    except RemoteError:
        return 0  # its agent cannot load this state either, and reports that
