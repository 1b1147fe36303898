"""Admit work by its bytes, and let the rest wait without a timeout.

The owners of waiting items take turns, so a process that writes little does not wait for the whole
backlog of another one.
"""

from __future__ import annotations

import collections
from collections.abc import Hashable
from typing import Generic, TypeVar

T = TypeVar("T", bound=Hashable)


class ByteWindow(Generic[T]):
    """Admits items while less than `bytes_max` are in flight, so an item of any size gets in."""

    def __init__(self, bytes_max: int) -> None:
        self._bytes_max = bytes_max
        self.in_flight_bytes = 0
        """The user subtracts an item's size when it is done, and then calls `admit`."""
        self.waiting: dict[Hashable, collections.OrderedDict[T, int]] = {}
        """The items of each owner with their sizes. The first owner has the next turn."""

    @property
    def is_full(self) -> bool:
        """Whether a new item would have to wait."""
        return self.in_flight_bytes >= self._bytes_max or bool(self.waiting)

    def enter(self, owner: Hashable, item: T, size: int) -> bool:
        """Returns whether the item is admitted at once. Otherwise, `admit` returns it later."""
        if self.is_full:
            self.waiting.setdefault(owner, collections.OrderedDict())[item] = size
            return False
        self.in_flight_bytes += size
        return True

    def withdraw(self, owner: Hashable, item: T) -> None:
        """Remove an item that waits, and move its owner's newest one to the front. If items time
        out here, the oldest ones are about to as well, so admitting only those would finish none in
        time (adaptive LIFO)."""
        items = self.waiting[owner]
        del items[item]
        if items:
            items.move_to_end(next(reversed(items)), last=False)
        else:
            del self.waiting[owner]

    def admit(self) -> list[T]:
        """Admit the waiting items for which there is capacity now."""
        admitted = []
        while self.waiting and self.in_flight_bytes < self._bytes_max:
            owner = next(iter(self.waiting))
            items = self.waiting.pop(owner)
            item, size = items.popitem(last=False)
            if items:
                self.waiting[owner] = items
            self.in_flight_bytes += size
            admitted.append(item)
        return admitted
