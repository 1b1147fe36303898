"""A thread for the clients that keep a ledger while the hosts change."""

from __future__ import annotations

import abc
import threading


class Background(abc.ABC):
    """Calls `_run` in a thread, at once. It has to return when `_is_closed` is set."""

    def __init__(self) -> None:
        self._is_closed = threading.Event()
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()

    def close(self) -> None:
        self._is_closed.set()
        self._thread.join()

    @abc.abstractmethod
    def _run(self) -> None: ...
