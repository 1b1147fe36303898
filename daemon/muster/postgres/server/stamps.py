"""Recognizes a data directory that was replaced by an older copy, such as a snapshot of its disk.

Patroni's keys name hosts. It would promote such a directory if its timeline is still the newest,
and then rewind the others. So a running server counts up a *stamp*, first in its directory, and
then in the store. A crash can therefore leave the directory ahead, but never behind.

WAL positions would not do: after a power cut, intact data may end before the last published one.
"""

from __future__ import annotations

import math
from typing import Final

from muster.base.atomic_files import replacing
from muster.postgres.server.keys import Keys, promotable
from muster.postgres.server.place import Place
from muster_protocol.control.postgres import PatroniKeysResult, PatroniValue

STAMP_FILE: Final = "muster-stamp"
TEMPORARY_FILE: Final = "pgsql_tmp.muster-stamp"
"""Clones and rewinds leave out files with this prefix."""

STAMP_INTERVAL_S: Final = 5.0
"""A copy from after the last stamp before a crash passes for current. A stamp costs two syncs."""


class Stamps:
    """Those of one server in one generation. Errors of all methods: MusterError, OSError."""

    def __init__(self, place: Place, keys: Keys) -> None:
        self._place = place
        self._keys = keys
        self._key = f"stamps/{place.node}"
        self._due_at = -math.inf

    def may_start(self) -> bool:
        """Old data may only catch up, so they wait until Patroni has ceased to rely on them."""
        place = self._place
        listing = self._keys.read()
        if not place.generation() or self._on_disk() >= self._stored(listing):
            return True
        leader = listing.keys.get("leader")
        has_other_leader = leader is not None and leader[1].value != place.node
        return has_other_leader and place.node.lower() not in promotable(listing)

    def advance_if_due(self, now: float) -> None:
        """A clone or a rewind brings the stamp of another host, which is replaced at once."""
        if now >= self._due_at or not self._on_disk():
            self.advance()
            self._due_at = now + STAMP_INTERVAL_S

    def advance(self) -> None:
        """Make all earlier copies of the directory count as old."""
        data = self._place.data
        listing = self._keys.newest
        count = max(self._on_disk(), self._stored(listing)) + 1
        with replacing(data / STAMP_FILE, temporary=data / TEMPORARY_FILE) as file:
            file.write(f"{self._place.node} {count}".encode())
        self._keys.update(self._key, PatroniValue(str(count)))

    def _stored(self, listing: PatroniKeysResult) -> int:
        return int(listing.keys[self._key][1].value) if self._key in listing.keys else 0

    def _on_disk(self) -> int:
        try:
            text = (self._place.data / STAMP_FILE).read_text(errors="replace")
        except FileNotFoundError:
            return 0
        host, _, count = text.rpartition(" ")
        return int(count) if host == self._place.node and count.isdecimal() else 0
