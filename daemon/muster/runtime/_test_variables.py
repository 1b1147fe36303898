"""Shows the context variables of a test to the agents that it runs (`muster.testing`).

The agents' tasks inherit the variables as they are when the test's block begins. But a fixture
usually opens that block, and the test sets a variable later. So each request of the test records
what has changed since, and the agents' code runs with these values. Nothing happens on a real host.
"""

from __future__ import annotations

import contextlib
import contextvars
import threading
from collections.abc import Iterator
from contextlib import AbstractContextManager
from typing import Any, Final

import sniffio

from muster.client import _spans

_UNSET: Final = object()

CHANGED: Final[contextvars.ContextVar[ChangedVariables | None]] = contextvars.ContextVar(
    "CHANGED", default=None
)
"""Those of the test to which the present task belongs."""

_OF_THE_REQUEST: Final = (CHANGED, *_spans.VARIABLES, sniffio.current_async_library_cvar)
"""These describe the caller's side of a request, and would be wrong in an action."""


class ChangedVariables:
    """The variables that a test has set since its block began."""

    def __init__(self) -> None:
        self._inherited = contextvars.copy_context()
        self._lock = threading.Lock()
        self.by_thread: dict[threading.Thread, dict[contextvars.ContextVar[Any], Any]] = {}
        """The newest request comes last. A helper thread must not hide the test's values."""

    def record(self) -> None:
        """The test makes a request, in the present context."""
        changed = {
            variable: value
            for variable, value in contextvars.copy_context().items()
            if value is not self._inherited.get(variable, _UNSET)
            and variable not in _OF_THE_REQUEST
        }
        if not (changed or self.by_thread):
            return
        this = threading.current_thread()
        with self._lock:
            others = self.by_thread.items()
            kept = {each: values for each, values in others if each.is_alive() and each is not this}
            self.by_thread = kept | {this: changed} if changed else kept

    def applied(self) -> AbstractContextManager[None]:
        """Set the variables, except those that the runtime has set for this action."""
        return self._applied() if self.by_thread else contextlib.nullcontext()

    @contextlib.contextmanager
    def _applied(self) -> Iterator[None]:
        newest = {key: value for each in self.by_thread.values() for key, value in each.items()}
        with contextlib.ExitStack() as resets:
            for variable, value in newest.items():
                if variable.get(_UNSET) is self._inherited.get(variable, _UNSET):
                    resets.callback(variable.reset, variable.set(value))
            yield


def as_in_test() -> AbstractContextManager[None]:
    """A block for the code of an agent."""
    changed = CHANGED.get()
    return contextlib.nullcontext() if changed is None else changed.applied()
