"""The entries of a variable, as the actions of a subclass see them: without the trial ledger."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final

from muster.runtime.entries import AgentEntries
from muster_protocol.agents.trial_ledger import RESERVED
from muster_protocol.errors import UsageError

_START: Final = f"{RESERVED}."
_STOP: Final = f"{RESERVED}0"
"""In ASCII, only the slash is between the full stop and the zero."""


def _is_hidden(key: object) -> bool:
    return isinstance(key, str) and _START <= key < _STOP


class VariableEntries(AgentEntries):
    """Hides the keys of the ledger, which only `encoded` has."""

    def __getitem__(self, key: str) -> Any:
        if _is_hidden(key):
            raise KeyError(key)
        return super().__getitem__(key)

    def __setitem__(self, key: str, value: Any) -> None:
        if _is_hidden(key):
            raise UsageError(f"a variable keeps its trials under {RESERVED}: use another key")
        super().__setitem__(key, value)

    def __delitem__(self, key: str) -> None:
        if _is_hidden(key):
            raise KeyError(key)
        super().__delitem__(key)

    def _delete_range(self, start: str, stop: str | None) -> int:
        below = _START if stop is None else min(stop, _START)
        count = super()._delete_range(start, below)
        return count + super()._delete_range(max(start, _STOP), stop)

    def __contains__(self, key: object) -> bool:
        return not _is_hidden(key) and super().__contains__(key)

    def __iter__(self) -> Iterator[str]:
        return (key for key in self.encoded if not _is_hidden(key))

    def __len__(self) -> int:
        return sum(1 for _ in self)
