"""Monkey-patches functions inside pysyncobj 0.3.17. This is the only module that does so.

The library reads the time and random numbers from module globals, makes its journal with a
module-level function, and serialises with pickle. So these names are rebound, once for each
process:

* `syncobj.createJournal` returns the journal that was registered under the given path. Many nodes
  may run in one process.
* `pickle.dumps/loads/dump/load`, in the library's own module, to which the others refer: the first
  two use MessagePack instead. `use_list=False` matters: the engine checks `isinstance(command,
  tuple)`, and with lists every committed command would raise on every tick of every node.
* `syncobj.createPoller` returns a poller that does nothing. With each tick, the library polls its
  sockets, and it has none here. Each poll was a system call, and let the thread that waits to sync
  take the GIL.
* `syncobj.monotonicTime` and `syncobj.random` are the clock and the generator of the node whose
  engine is being called (`calling`). The time does not change during one call.

Nothing can reach pickle this way: `pickle.load` and `pickle.dump` raise.
"""

from __future__ import annotations

import _socket
import logging
import socket
from typing import Any, NoReturn

import msgpack
import pysyncobj.pickle
import pysyncobj.syncobj

from muster_protocol.types import Rng

_journals: dict[str, Any] = {}


class _Calling:
    """The node whose engine is being called. This is the only module state in the daemon. It is set
    for the length of a call that never awaits, so no other node can see it."""

    now = 0.0
    rng: Rng | None = None


class calling:  # noqa: N801 (it is used as a function; a generator would take thrice as long)
    """A context in which the engine uses this clock and generator."""

    __slots__ = ("_inner", "_outer")

    def __init__(self, *, now: float, rng: Rng) -> None:
        self._inner = (now, rng)
        self._outer: tuple[float, Rng | None] = self._inner

    def __enter__(self) -> None:
        self._outer = (_Calling.now, _Calling.rng)
        _Calling.now, _Calling.rng = self._inner

    def __exit__(self, *_: object) -> None:
        _Calling.now, _Calling.rng = self._outer


def register_journal(path: str, journal: Any) -> None:
    """Give this journal to the next engine that is made with this `journalFile`."""
    _journals[path] = journal


class _EngineRandom:
    """Stands for the module `random` in the engine; only `random()` is used there."""

    @staticmethod
    def random() -> float:
        assert _Calling.rng is not None, "the engine was called outside `calling`"
        return _Calling.rng.random()


def _now() -> float:
    return _Calling.now


def _create_journal(path: str) -> Any:
    return _journals.pop(path)


class _NoPoller:
    """Polls no sockets."""

    def poll(self, timeout: float) -> None:
        """Do nothing. The engine is only ever ticked with a timeout of 0."""
        assert timeout == 0, "the engine waits"


def _create_poller(kind: str) -> _NoPoller:
    del kind
    return _NoPoller()


def _dumps(value: Any, protocol: int = 2) -> bytes:
    del protocol
    packed: bytes = msgpack.packb(value)
    return packed


def _loads(data: bytes) -> Any:
    return msgpack.unpackb(data, use_list=False)


def _never(*_: Any) -> NoReturn:
    raise AssertionError("the engine serialised to a file: its own snapshots must be unreachable")


def _rebind() -> None:
    pysyncobj.pickle.dumps = _dumps
    pysyncobj.pickle.loads = _loads
    pysyncobj.pickle.dump = _never
    pysyncobj.pickle.load = _never
    pysyncobj.syncobj.createJournal = _create_journal
    pysyncobj.syncobj.createPoller = _create_poller
    pysyncobj.syncobj.monotonicTime = _now
    pysyncobj.syncobj.random = _EngineRandom
    # The library replaces this on import, with a function that works only on Windows.
    socket.inet_ntop = _socket.inet_ntop
    # With each heartbeat to a follower that needs a snapshot, the library logs that it cannot open
    # a file. The guard notices the same, and offers the snapshot.
    logging.getLogger("pysyncobj").disabled = True
    logging.getLogger("pysyncobj.serializer").disabled = True


_rebind()
