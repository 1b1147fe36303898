"""The file in which a keeper stamps the time while it grants leases: see `programs.keeper`.

A thread writes it, so a stalled disk delays no reply. It is overwritten in place, which also works
on a full disk.
"""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Callable
from typing import Final, NoReturn

from muster_protocol.programs.keeper import STAMP_AHEAD_S, STAMP_INTERVAL_S

DIGITS: Final = 10


class StampFile:
    """It holds a wall time in whole seconds, before which the keeper has granted its last lease."""

    def __init__(self, path: str, log: Callable[[str], None]) -> None:
        self._path = path
        self._log = log
        self._has_granted = threading.Event()
        threading.Thread(target=self._write_forever, daemon=True).start()

    def read(self) -> float:
        """The last stamp; 0 if there is none, or a power cut has damaged it."""
        try:
            with open(self._path, "rb", buffering=0) as file:  # noqa: PTH123 (pathlib takes 1 MB)
                digits = file.read(DIGITS)
        except OSError:
            return 0.0  # `_write` reports a file that cannot be used
        return float(digits) if len(digits) == DIGITS and digits.isdigit() else 0.0

    def granted(self) -> None:
        """The keeper has just noted a heartbeat. This never waits."""
        self._has_granted.set()

    def _write_forever(self) -> NoReturn:
        logged = ""
        while True:
            self._has_granted.wait()
            self._has_granted.clear()
            try:
                self._write(time.time() + STAMP_AHEAD_S)
            except OSError as error:
                if str(error) != logged:
                    logged = str(error)
                    self._log(f"cannot write its stamp: {error}")
            time.sleep(STAMP_INTERVAL_S)

    def _write(self, wall: float) -> None:
        descriptor = os.open(self._path, os.O_WRONLY | os.O_CREAT | os.O_DSYNC, 0o600)
        try:
            os.write(descriptor, f"{wall:0{DIGITS}.0f}\n".encode())
        finally:
            os.close(descriptor)
