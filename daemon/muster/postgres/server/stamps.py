"""Recognizes a data directory that was replaced by an older copy, such as a snapshot of its disk.

Patroni's keys name hosts. It would promote such a directory if its timeline is still the newest,
and then rewind the others. So a running server counts up a *stamp*, first in its directory, and
then in the store. A crash can therefore leave the directory ahead, but never behind.

WAL positions would not do: after a power cut, intact data may end before the last published one.
"""

from __future__ import annotations

from typing import Final

from muster.base.atomic_files import replacing
from muster.postgres.server.keys import Keys
from muster.postgres.server.place import Place
from muster_protocol.control.postgres import PatroniValue
from muster_protocol.programs.postgres.listing import stamp_key

STAMP_FILE: Final = "muster-stamp"
TEMPORARY_FILE: Final = "pgsql_tmp.muster-stamp"
"""Clones and rewinds leave out files with this prefix."""


def advance(place: Place, keys: Keys) -> None:
    """Make all earlier copies of the directory count as old. Errors: MusterError, OSError."""
    if not place.generation():
        return
    count = max(on_disk(place), keys.listing.stamp(place.node)) + 1
    with replacing(place.data / STAMP_FILE, temporary=place.data / TEMPORARY_FILE) as file:
        file.write(f"{place.node} {count}".encode())
    keys.update(stamp_key(place.node), PatroniValue(str(count)))


def on_disk(place: Place) -> int:
    """It is 0 if the data have no stamp of this host. Errors: OSError."""
    try:
        text = (place.data / STAMP_FILE).read_text(errors="replace")
    except FileNotFoundError:
        return 0
    host, _, count = text.rpartition(" ")
    return int(count) if host == place.node and count.isdecimal() else 0
