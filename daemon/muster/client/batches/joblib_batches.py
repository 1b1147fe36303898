"""Pickles joblib's batches so that a data set travels once, and an initializer runs once.

An executor recognises buffers with equal content (`parts`), but a list of documents is no buffer.
Pickling it on its own would duplicate each object that it shares with the rest of the call. So
there is one pickle, which begins with the long arguments, and is cut after each of them. The pieces
travel as buffers, and the pool joins them. The cuts affect only the traffic, never the values.
"""

from __future__ import annotations

import math
import operator
import os
import pkgutil
from collections.abc import Callable, Iterable
from typing import Any, Final

from muster.client.batches import pickling
from muster.client.batches.generators import GeneratorIds
from muster.client.batches.parts import Parts
from muster.client.batches.pickling import _loads, _Reduced, pickled_in_pieces, pickled_input
from muster_protocol.agents.batches import PICKLE_BYTES_MAX
from muster_protocol.blobs.layout import Buffer

LONG_ITEMS_MIN: Final = 100
"""An argument with so many items may be the data set."""

CUTS_MAX: Final = 8
"""Each piece takes one of the few buffers of a call, which arrays need too."""


class BatchPickler:
    """Prepares the batches of one `Parallel`. Errors of all methods: UsageError above 2 GiB;
    whatever pickling raises."""

    def __init__(self, generators: GeneratorIds, parts: Parts) -> None:
        self._parts = parts
        self._generators = generators
        self._initializer: _Reduced | None = None
        self._previous = set[int]()
        """The addresses of the long arguments of the previous batch."""

    def set_initializer(self, function: Callable[..., object], args: Iterable[object]) -> None:
        """Let each process call this before it loads its first batch."""
        call = _Reduced(operator.call, (function, *args))
        (data, *buffers), _ = pickled_input(call, "the initializer", self._generators)
        sections = map(self._section, [bytes(data) + os.urandom(pickling.ID_BYTES), *buffers])
        # A pool of an earlier release lacks the function, and runs the initializer for each batch.
        module = _Reduced(pkgutil.resolve_name, (pickling.__name__,))
        once = _Reduced(getattr, (module, "_initialize", operator.call))
        self._initializer = _Reduced(operator.call, (once, _loads, *sections))

    def portable(self, batch: Any) -> object:
        """An object that is unpickled as this batch."""
        long = self._long_arguments(batch)
        value = self._in_pieces(batch, long) if long else batch
        if self._initializer is None:
            return value
        return _Reduced(operator.getitem, ((self._initializer, value), 1))

    def _long_arguments(self, batch: Any) -> list[object]:
        """Those first that are likeliest to recur, because a piece depends on all before it."""
        values = (each for _, args, kwargs in batch.items for each in (*args, *kwargs.values()))
        long = {id(each): each for each in values if _item_count(each) >= LONG_ITEMS_MIN}
        previous, self._previous = self._previous, set(long)
        ranked = sorted(long, key=lambda key: (key not in previous, -_item_count(long[key])))
        return [long[key] for key in ranked[:CUTS_MAX]]

    def _in_pieces(self, batch: object, long: list[object]) -> _Reduced:
        pieces, buffers = pickled_in_pieces(batch, "a batch of calls", self._generators, first=long)
        joined = _Reduced(b"".join, ([*map(self._section, pieces)],))
        return _Reduced(_loads, (joined, *map(self._section, buffers)))

    def _section(self, content: Buffer) -> object:
        """A copy of a piece or a buffer. A large one is shared with all that are equal."""
        kept = self._parts.input_of([content], PICKLE_BYTES_MAX)
        return kept if isinstance(kept, bytes) else pickling.out_of_band(kept[0])


def _item_count(value: Any) -> int:
    """The items of a collection, or the cells of an array or a table; 0 for any other value."""
    if isinstance(value, list | tuple | dict | set | str | bytes):
        return len(value)
    is_array = hasattr(type(value), "shape") and hasattr(type(value), "__len__")
    shape = getattr(value, "shape", None) if is_array else None
    if isinstance(shape, tuple) and all(isinstance(each, int) for each in shape):
        return max(LONG_ITEMS_MIN, int(math.prod(shape)))  # a few cells may hold large objects
    return 0
