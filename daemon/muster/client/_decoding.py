"""Lets the threads of an application decode replies at the same time.

msgspec analyses a struct when it first decodes one. Version 0.22 stores the analysis on the class
before it is complete. Another thread that decodes the struct meanwhile reads a null pointer, and
the process ends with SIGSEGV. So each type is analysed under a lock before its first use. The lock
is global, because the classes are.

Version 0.23 has no such race, but stored versions of programs may have locked 0.22.
"""

from __future__ import annotations

import os
from _thread import RLock  # importing `threading` would slow down each command
from typing import Any, Final, TypeVar

import msgspec

from muster_protocol.agents.type_hints import cached_if_hashable

T = TypeVar("T")

_LOCK: Final = RLock()

if hasattr(os, "register_at_fork"):  # a child must not inherit half an analysis
    os.register_at_fork(
        before=_LOCK.acquire, after_in_parent=_LOCK.release, after_in_child=_LOCK.release
    )


def json_decoder(kind: type[T]) -> msgspec.json.Decoder[T]:
    with _LOCK:
        return msgspec.json.Decoder(kind)


@cached_if_hashable
def _analyse(kind: Any) -> None:
    with _LOCK:
        msgspec.msgpack.Decoder(kind)


def analysed(kind: type[T]) -> type[T]:
    """Return the type, once any thread can pass it to msgspec."""
    _analyse(kind)
    return kind
