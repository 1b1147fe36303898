"""The large parts of an executor's inputs. Each travels as one blob.

A part is a copy, because the caller may change its array after `submit`, and a lost blob must be
sent again. Equal content gives the same part. So an array that a thousand open calls use is copied
once and reaches each host once, wherever it is in their functions or arguments.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final
from weakref import WeakValueDictionary

from muster_protocol.agents.batches import HEAD_BYTES_MAX, REF_BYTES
from muster_protocol.blobs.layout import Buffer

SAMPLE_BYTES: Final = 4_096
"""So many bytes find the candidate for a full comparison, which is faster than any hash."""


class Part(bytearray):
    """A pickle or one of its buffers. It never changes, and is equal only to itself."""

    __eq__ = object.__eq__
    __ne__ = object.__ne__
    __hash__ = object.__hash__  # type: ignore[assignment]  # a bytearray has none
    __repr__ = object.__repr__

    is_counted = False
    """Whether its size has been charged to a call."""


Input = bytes | tuple[bytes | Part, ...]
"""A pickled value before its upload."""


class Parts:
    """The parts that are in use. Threads may share it: a race only costs a second copy."""

    def __init__(self) -> None:
        self._by_sample = WeakValueDictionary[tuple[int, bytes], Part]()

    def input_of(self, sections: Sequence[Buffer], inline_bytes_max: int) -> Input:
        """`sections`: a pickle and its buffers."""
        head, *buffers = sections
        if not buffers and len(head) <= inline_bytes_max:
            return bytes(head)
        first = bytes(head) if buffers and len(head) <= HEAD_BYTES_MAX else self._part(head)
        return first, *map(self._part, buffers)

    def _part(self, content: Buffer) -> Part:
        view = memoryview(content)
        if isinstance(view.obj, Part):
            return view.obj
        step = len(view) // SAMPLE_BYTES | 1  # odd, so that it meets each byte of a number
        sample = len(view), bytes(view[::step])
        part = self._by_sample.get(sample)
        if part is None or not part.startswith(view):
            part = self._by_sample[sample] = Part(view)
        return part


def parts_of(*inputs: Input) -> list[Part]:
    """The parts of these inputs."""
    large = (each for each in inputs if isinstance(each, tuple))
    return [part for each in large for part in each if isinstance(part, Part)]


def inline_size(value: Input) -> int:
    """At most so many bytes of a job."""
    if isinstance(value, bytes):
        return len(value)
    return sum(REF_BYTES if isinstance(each, Part) else len(each) for each in value)


def count_new_bytes(parts: list[Part]) -> int:
    """The size of those parts that no earlier call has brought."""
    size = 0
    for part in parts:
        size += 0 if part.is_counted else len(part)
        part.is_counted = True
    return size
