"""Warns of data in classes and modules that outlives a simulated host.

All simulated hosts share the test's process. Nothing is reset, because tests also use such lists to
record what their agents have done.
"""

from __future__ import annotations

import collections
import sys
import warnings
from collections.abc import Iterable, Iterator
from typing import Any, Final

from muster.runtime.agent import Agent

DEPTH_MAX: Final = 3
"""Changes are noticed in so many levels of nested collections."""

ITEMS_MAX: Final = 1_000
"""For a longer collection, such as a vocabulary, only the length and the first items count."""

_COLLECTIONS: Final = (list, set, collections.deque, tuple)
_SCALARS: Final = (bool, int, float, str, bytes, type(None))


class UnsavedDataWarning(UserWarning):
    """A variable of an agent's class or module has changed, and outlives a simulated host. On a
    real cluster, the next host would not have that change."""


class Leftovers:
    """The variables of agents' classes and modules, as they were when a host started."""

    def __init__(self, kinds: Iterable[type[Agent]]) -> None:
        self._kinds = [*kinds]
        self._before = dict(self._variables())

    def warn(self) -> None:
        """The host has died. Warn of each variable that has changed."""
        for (owner, name), content in self._variables():
            if self._before.get((owner, name), content) == content:
                continue
            hint = "keep data that must survive in self.state or self.entries"
            what = f"{owner.__name__}.{name}"
            text = f"{what} has changed, and a real failover would lose that change: {hint}"
            try:
                warnings.warn(text, UnsavedDataWarning, stacklevel=1)
            except UnsavedDataWarning as warning:  # a test that records calls there is correct
                warnings.showwarning(warning, UnsavedDataWarning, __file__, 0)

    def _variables(self) -> Iterator[tuple[tuple[Any, str], object]]:
        bases = (base for kind in self._kinds for base in kind.__mro__[:-1])
        classes = [base for base in bases if base.__module__.partition(".")[0] != "muster"]
        modules = [sys.modules.get(base.__module__) for base in classes]
        for owner in dict.fromkeys([*classes, *filter(None, modules)]):
            for name, value in vars(owner).copy().items():
                if name.isidentifier() and not name.startswith("__"):
                    yield (owner, name), _content(value, DEPTH_MAX)


def _content(value: Any, depth: int) -> object:
    """A copy for comparisons. Other objects count by identity, because their `==` may fail."""
    if isinstance(value, _SCALARS):
        return [value]  # in a list, NaN equals itself
    if depth and isinstance(value, dict):
        return _content([*value], depth), _content([*value.values()], depth)
    if depth and isinstance(value, _COLLECTIONS):
        return len(value), [_content(item, depth - 1) for item in [*value][:ITEMS_MAX]]
    return id(value)
