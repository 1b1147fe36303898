"""Tables of rules. A rule is a condition under which it is broken, and a line for the user."""

from __future__ import annotations

from collections.abc import Iterable


def first_broken(*rules: tuple[object, str]) -> str:
    """The text of the first rule that is broken."""
    return next((reason for is_broken, reason in rules if is_broken), "")


def broken_if(reason: str) -> tuple[bool, str]:
    """A rule for `first_broken` that is broken if there is a reason."""
    return bool(reason), reason


def first_reason(reasons: Iterable[str]) -> str:
    """The first one that is not empty."""
    return next(filter(None, reasons), "")


def repeated(values: Iterable[str]) -> str:
    """The first value that comes a second time; "" if none does."""
    seen = set()
    for value in values:
        if value in seen:
            return value
        seen.add(value)
    return ""
