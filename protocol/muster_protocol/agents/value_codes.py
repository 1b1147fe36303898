"""Short codes for the values of a variable, which trial ids and the table of a bandit contain.

An option may be a prompt of many kilobytes, so its code is a digest. A number is its own code. No
code depends on a position, so it stays valid if a new version adds or reorders options.
"""

from __future__ import annotations

import contextlib
import hashlib
from collections.abc import Iterable, Mapping
from typing import Any, Final

from muster_protocol.agents.search import Number, Part, Values, fits
from muster_protocol.base.wire.framing import encode

SEPARATOR: Final = "_"


def digest(value: Any, size: int = 4) -> str:
    """A hash of `size` bytes, in hexadecimal."""
    return hashlib.blake2b(encode(value), digest_size=size).hexdigest()


class ValueCodes:
    """Converts between the values of one search space and their codes."""

    def __init__(self, values: Values) -> None:
        self._is_composite = isinstance(values, Mapping)
        self.parts: Mapping[str, Part] = values if isinstance(values, Mapping) else {"": values}
        self._names = sorted(self.parts)
        self._options = {
            name: {_code(part, option): option for option in part}
            for name, part in self.parts.items()
            if not isinstance(part, Number)
        }
        self._prefix = [digest(self._names, 2)] if self._is_composite else []
        """Tells composites with other names apart."""

    def code(self, value: Any) -> str:
        """The code of one of the values."""
        named = value if self._is_composite else {"": value}
        codes = [_code(self.parts[name], named[name]) for name in self._names]
        return SEPARATOR.join(self._prefix + codes)

    def value(self, code: str) -> Any:
        """Errors: LookupError if none of the values has this code."""
        codes = code.split(SEPARATOR)
        prefix, codes = codes[: len(self._prefix)], codes[len(self._prefix) :]
        if prefix != self._prefix or len(codes) != len(self._names):
            raise LookupError(code)
        by_name = dict(zip(self._names, codes, strict=True))
        named = {name: self._part(name, by_name[name]) for name in self.parts}
        return named if self._is_composite else named[""]

    def remaining(self, code: str, names: Iterable[str]) -> dict[str, Any]:
        """Decode a composite of another version, which had these `names`. Parts that this version
        lacks are left out."""
        parts = {}
        for name, part in zip(sorted(names), code.split(SEPARATOR)[1:], strict=False):
            with contextlib.suppress(LookupError):
                parts[name] = self._part(name, part)
        return parts

    def _part(self, name: str, code: str) -> Any:
        part = self.parts[name]
        if not isinstance(part, Number):
            return self._options[name][code]
        try:
            number = float(code)
        except ValueError:
            raise LookupError(code) from None
        if not fits(part, number):
            raise LookupError(code)
        return part.at(part.index(number))

    def choices(self) -> list[list[str]]:
        """The codes that each position of a code can have."""
        return [[code] for code in self._prefix] + [
            [_code(part, part.at(index)) for index in range(part.count)]
            if isinstance(part := self.parts[name], Number)
            else list(self._options[name])
            for name in self._names
        ]


def _code(part: Part, value: Any) -> str:
    """The code is safe in a URL, and the same for 1 and 1.0."""
    if isinstance(part, Number):
        return repr(float(value)).removesuffix(".0").replace("+", "")
    is_whole = isinstance(value, float) and value.is_integer() and abs(value) < 2**63
    return "o" + digest(int(value) if is_whole else value)
