"""States that are pydantic models. They are saved like structs: as a mapping of their fields.

pydantic does not validate an assignment, so each changed state is validated as a reload would do
it. An action that leaves an invalid state fails.
"""

from __future__ import annotations

from typing import Any

import msgspec

from muster_protocol.agents import offsets, pydantic_models
from muster_protocol.base.wire.framing import ENCODING_ERRORS, CannotEncode


def encode(state: Any) -> bytes:
    """Errors: CannotEncode."""
    try:
        return bytes(pydantic_models.pack(state, offsets.with_texts))
    except ENCODING_ERRORS as error:
        raise CannotEncode(f"the state cannot be saved: {error}") from error


def convert(raw: Any, kind: Any) -> Any:
    """The model with these saved fields. Errors: ValidationError."""
    try:
        return pydantic_models.unpack(kind, offsets.as_datetimes(raw))
    except ValueError as error:
        raise msgspec.ValidationError(str(error)) from None
