"""Keeps a lease while its daemon restarts. `muster_protocol.store.leases` has the rules."""

from __future__ import annotations

import contextlib
import os
from io import FileIO
from typing import TYPE_CHECKING

from muster.client._forks import not_inherited
from muster.client._lease_clock import Holding, now
from muster_protocol.store.leases import RESTART_S

if TYPE_CHECKING:
    from muster.client.target import Target
    from muster_protocol.control.store import LeaseExtension


class Extension:
    """The extension of one lease, if it has one."""

    def __init__(self, target: Target) -> None:
        self._target = target
        self.check = "renewal" if target.is_remote else "marker"
        """The `restart_check` of its requests."""
        self.unused = ""
        """The id of an extension that the next renewal should end."""
        self.is_in_use = False
        self._id = ""
        self._given_up: set[str] = set()
        self._until = 0.0
        self._marker: FileIO | None = None

    def update(self, granted: LeaseExtension | None, sent_at: float) -> None:
        """Take note of the reply to a request that was sent at `sent_at`."""
        if granted is None or granted.id in self._given_up:
            self.close()
            self.unused, self._id = self._id, ""
            self._given_up.add(self.unused)
            return
        self._until = sent_at + RESTART_S
        if granted.id != self._id:
            self.close()
            self.unused, self._id = "", granted.id
            if not self._target.is_remote:
                self._marker = self._locked_marker(granted)
            self.is_in_use = self._target.is_remote or self._marker is not None

    def prolong(self, holding: Holding) -> None:
        """Count this moment as a renewal, if the daemon is still away."""
        moment = min(now(), self._until)
        if self.is_in_use and (self._marker is None or os.fstat(self._marker.fileno()).st_nlink):
            holding.renewed(moment)

    def close(self) -> None:
        """Stop relying on the extension."""
        self.is_in_use = False
        if self._marker is not None:
            self._marker.close()
            self._marker = None

    def _locked_marker(self, granted: LeaseExtension) -> FileIO | None:
        """None if this process cannot see the file, as behind a forwarded socket."""
        import fcntl  # a remote client may run on a system without it
        from pathlib import Path

        in_container = Path(self._target.path).with_name(Path(granted.marker).name)
        for path in (granted.marker, in_container):
            with contextlib.suppress(OSError), Path(path).open("rb") as file:
                fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
                if file.read() == granted.id.encode():
                    return not_inherited(FileIO(os.dup(file.fileno())))
        return None
