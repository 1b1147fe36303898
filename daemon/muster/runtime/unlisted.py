"""A function that release 0.4.0 promised. muster itself does not call it."""

from __future__ import annotations

from collections.abc import Collection
from typing import Any


def unlist(cls: Any, names: Collection[str]) -> None:
    """Leave `names` out of `dir()` for the instances of `cls`. The members keep working."""
    listed = cls.__dir__
    cls.__dir__ = lambda self: [name for name in listed(self) if name not in names]
