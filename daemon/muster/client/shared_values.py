"""Values of shared data as text: text itself, and all other types as JSON."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping
from typing import Any, Final, Generic, Literal, TypeVar

import msgspec

from muster.client._decoding import json_decoder
from muster.client.errors import RequestError, TimedOut, Unknown, Unreachable
from muster_protocol.base.wire.framing import TOO_DEEP, check_depth
from muster_protocol.control.shared import PARTS_MAX, SharedItem
from muster_protocol.errors import UsageError
from muster_protocol.limits import CONTROL_FRAME_BYTES_MAX

T = TypeVar("T")

BATCH_CHARACTERS: Final = CONTROL_FRAME_BYTES_MAX // 8
"""The size of one request. A character has up to 4 bytes, and one more part must fit."""


class ConflictingValue(msgspec.Struct, Generic[T], frozen=True):
    """One of the conflicting values of a shared value or map field, as `conflicts()` returns them.

    `host` wrote `value` concurrently with the others, at the Unix time `time` by its own clock.
    `id` identifies that write. To resolve the conflict, pass the list to `set` as `after`.
    """

    value: T
    host: str
    time: float
    id: str


Rival = ConflictingValue
"""Its earlier name, which is promised."""


class Values(Generic[T]):
    """Converts the values of one key. `order`: see `msgspec.json.Encoder`."""

    def __init__(
        self, key: str, kind: type[T], *, order: Literal["deterministic"] | None = None
    ) -> None:
        self.key = key
        self._kind = kind
        self._encoder = msgspec.json.Encoder(order=order)
        self._decoder = json_decoder(kind)

    def text(self, value: T) -> str:
        """Errors: UsageError if the value has another type."""
        if isinstance(value, str) and self._kind is str:
            return value
        try:
            text = self._encoder.encode(value).decode()
        except RecursionError:
            raise UsageError(f"{self.key}: the value is {TOO_DEEP}, or contains itself") from None
        except (TypeError, ValueError) as error:
            raise self._wrong(repr(value), error) from None
        check_depth(value, f"{self.key}: the value")
        if self._kind is str:
            raise self._wrong(text, "the second argument names other types")
        # Readers must get this type. And in a set of `float`, 1 and 1.0 must be the same element.
        return self._encoder.encode(self.value(text)).decode()

    def value(self, text: str) -> T:
        """Errors: UsageError if somebody has written another type."""
        if self._kind is str:
            return text  # type: ignore[return-value]  # `T` is `str` here
        try:
            return self._decoder.decode(text)
        except (msgspec.MsgspecError, RecursionError) as error:
            raise self._wrong(text, error) from None

    def _wrong(self, text: str, reason: Any) -> UsageError:
        kind = self._kind.__name__ if isinstance(self._kind, type) else self._kind
        return UsageError(f"{self.key}: {text[:40]} is not a valid {kind}: {reason}")


def batches(parts: Mapping[str, str]) -> Iterator[dict[str, str]]:
    """Parts of a key, as many as one request may have."""
    batch = dict[str, str]()
    size = 0
    for name, value in parts.items():
        batch[name] = value
        size += len(name) + len(value)
        if len(batch) == PARTS_MAX or size > BATCH_CHARACTERS:
            yield batch
            batch = {}
            size = 0
    if batch:
        yield batch


@contextlib.contextmanager
def after_batches(written: int, total: int) -> Iterator[None]:
    """Send one batch in this block. If it fails, the error says how many parts are written."""
    try:
        yield
    except (RequestError, Unreachable) as error:
        written += getattr(error, "details", {}).get("written", 0)
        if not written:
            raise
        message = f"{error}; the first {written:,} of {total:,} were written"
        if isinstance(error, TimedOut | Unreachable):  # these promise that nothing has changed
            raise Unknown(message, "it is safe to repeat") from error
        error.args = (message,)
        error.details = {**error.details, "written": written}
        raise


def change(parts: dict[str, str], item: SharedItem) -> None:
    """Make the changes of an item."""
    for name, text in item.parts.items():
        if text is None:
            parts.pop(name, None)
        else:
            parts[name] = text
