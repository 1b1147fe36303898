"""Recognises random number generators, which must not be copied for each call.

A copy has the state of its original, so each call would draw the same numbers. Two kinds of
generators therefore live as long as a process of the pool, as with `ProcessPoolExecutor`:

* The generator behind a library's functions, such as `random.random`, travels by name.
* A generator that a function takes from an outer scope is copied once for each process.

A generator in the arguments, in a partial or in the object of a method is an ordinary value, so
calls that share one only get a warning. No library is imported here: a program that has one of its
generators has imported it already.
"""

from __future__ import annotations

import logging
import os
import sys
import threading
from typing import Final

CLASSES: Final = (
    ("random", "Random"),
    ("numpy.random", "RandomState"),
    ("numpy.random", "Generator"),
    ("numpy.random", "BitGenerator"),
    ("torch", "Generator"),
)

GENERATORS_MAX: Final = 1_024
"""An executor, and a process of a pool, remember so many generators. They take a few megabytes."""

SAME_START: Final = (
    "%s uses a random generator from an outer scope. Each process of the pool starts with a copy "
    "of it, so the processes repeat each other's numbers: pass a seed to each call instead"
)

SAME_COPY: Final = (
    "several calls get a copy of the same random generator, through an argument, a partial or the "
    "object of a method. If they draw from it, they all get the same numbers: pass a seed to each "
    "call instead"
)


def generator_classes() -> tuple[type, ...]:
    """The classes of generators in the libraries that this process has imported."""
    found = (getattr(sys.modules.get(module), name, None) for module, name in CLASSES)
    return tuple(kind for kind in found if isinstance(kind, type))


def importable_name(generator: object) -> str:
    """The name of a library's own generator, for `pkgutil.resolve_name`; "" for any other one."""
    for module in ("random", "numpy.random"):
        function = getattr(sys.modules.get(module), "random", None)
        if getattr(function, "__self__", None) is generator:
            return f"{module}:random.__self__"
    return ""


class GeneratorIds:
    """Gives each generator of one executor an id, by which a process finds its copy again."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._known: dict[int, tuple[object, bytes]] = {}
        """By address, the most recently used last. The reference keeps the address unique."""
        self._copied: dict[int, object] = {}
        """The latest generators of which a call has got its own copy, by address."""
        self._has_warned_of_copies = False

    def note_copy(self, generator: object, *, is_shared: bool) -> None:
        """Warn once if several calls get a copy of one generator. `is_shared`: they do for sure."""
        with self._lock:
            if self._has_warned_of_copies:
                return
            if is_shared or id(generator) in self._copied:
                self._has_warned_of_copies = True
                logging.getLogger("muster").warning(SAME_COPY)
            self._copied[id(generator)] = generator
            if len(self._copied) > GENERATORS_MAX:
                del self._copied[next(iter(self._copied))]

    def id_of(self, generator: object, user: str) -> bytes:
        """The first call logs a warning that names the `user` of the generator."""
        with self._lock:
            if not self._known:
                logging.getLogger("muster").warning(SAME_START, user)
            entry = self._known.pop(id(generator), None) or (generator, os.urandom(16))
            self._known[id(generator)] = entry
            if len(self._known) > GENERATORS_MAX:
                del self._known[next(iter(self._known))]
            return entry[1]
