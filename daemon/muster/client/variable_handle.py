"""The value of a variable, as an attribute.

    threads = cluster.variable("threads")
    while True:
        work(threads=threads.value)

Every host has the values of variables on its disk, as shared data. A thread follows this one, so
programs with asyncio, trio or neither read it alike, and nobody waits: it keeps its last value
while the cluster, or the daemon, is down.
"""

from __future__ import annotations

import threading
import time
import weakref
from typing import Any, Final

import msgspec

from muster.client._forks import PerProcess
from muster.client._threads import start_thread
from muster.client.agents import AgentOf
from muster.client.blocking_base import BaseClient
from muster.client.errors import Forbidden
from muster.client.portable import block_signals  # noqa: F401 (released programs import it here)
from muster.client.target import Target
from muster_protocol.errors import MusterError
from muster_protocol.shared.values import VALUE, VARIABLES

RETRY_INTERVAL_S: Final = 0.2
"""The delay before the thread reconnects."""

IDLE_CHECK_INTERVAL_S: Final = 10.0
"""How often the thread checks whether anybody still needs the value."""


class VariableHandle:
    """The live value of a `muster.Variable`, as `cluster.variable(name)` returns it."""

    def __init__(self, path: str | Target, name: str) -> None:
        """`path`: of the daemon's socket."""
        self._path = path
        self._client = BaseClient(path)
        self._name = name
        self._values: list[Any] = []
        """The newest value; nothing before the first one."""
        self._refusal: Forbidden | None = None
        self._has_read = threading.Event()
        self._thread = threading.Thread()
        self._starting = PerProcess(lambda: threading.Lock())

    @property
    def value(self) -> Any:
        """The newest value that this host knows. A background thread keeps it up to date, and it
        keeps its last value while the daemon or the cluster is down.

        Only the first read blocks. If the host has no value yet, that read calls the variable's
        `Get`.

        Errors: on the first read only, those of a call to an agent. Forbidden once the client
        has lost the right to read it.
        """
        if self._refusal is not None:
            raise self._refusal.with_traceback(None)
        with self._starting.get():
            if not self._thread.is_alive():  # it is the first use, perhaps in a forked process
                key = VARIABLES + self._name
                self._thread = start_thread(_follow, weakref.ref(self), self._client, key)
        if not self._values:
            self._has_read.wait()
        if not self._values:
            with BaseClient(self._path) as client:
                value = AgentOf(client, self._name).call("Get")
            self._values = self._values or [value]
        return self._values[0]

    def looked(self, text: str | None) -> None:
        """The thread has read this value, as JSON. None: there is none."""
        if text is not None:
            self._values = [msgspec.json.decode(text)]
        self._has_read.set()

    def _refused(self, refusal: Forbidden) -> None:
        self._refusal = refusal
        self._has_read.set()


def _follow(variable: weakref.ref[VariableHandle], client: BaseClient, key: str) -> None:
    is_needed = True
    with client:
        while is_needed:
            try:
                for item in client.stream(
                    "shared.read",
                    key=key,
                    type=VALUE,
                    follow=True,
                    item_timeout_s=IDLE_CHECK_INTERVAL_S,
                ):
                    is_needed = _update(variable, item.parts.get(""))
            except Forbidden as refusal:
                if (handle := variable()) is not None:
                    handle._refused(refusal)
                return
            except (MusterError, msgspec.DecodeError):
                is_needed = _update(variable, None)  # it keeps its last value
            time.sleep(RETRY_INTERVAL_S)


def _update(variable: weakref.ref[VariableHandle], text: str | None) -> bool:
    """Returns whether anybody still needs the variable. The thread itself does not."""
    handle = variable()
    if handle is not None:
        handle.looked(text)
    return handle is not None
