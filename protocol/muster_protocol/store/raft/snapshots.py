"""Raft snapshots, for a follower that needs entries which its leader no longer has in the log.

The leader offers its newest snapshot with each heartbeat, by its manifest. The follower fetches the
data over a stream of its own, and installs it. The engine has no part in this.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from muster_protocol.effects import Notify
from muster_protocol.errors import RemoteError
from muster_protocol.store.raft.events import FetchSnapshot
from muster_protocol.types import Severity

if TYPE_CHECKING:
    from muster_protocol.base.wire.raft import Manifest
    from muster_protocol.effects import Effect
    from muster_protocol.types import NodeId


class Installing:
    """Lets a follower install one snapshot at a time.

    While it fetches one, it answers further offers and appends, but does nothing else about them:
    appends would go to the log that the snapshot is about to replace.
    """

    def __init__(self) -> None:
        self.is_under_way = False
        self._failure = ""
        """The last reported reason."""

    def offered(self, peer: NodeId, manifest: Manifest) -> tuple[Effect, ...]:
        """Fetch the offered snapshot, unless another one is in progress."""
        if self.is_under_way:
            return ()
        self.is_under_way = True
        return (FetchSnapshot(peer, manifest),)

    def done(self) -> None:
        """The snapshot is in force."""
        self.is_under_way = False
        self._failure = ""

    def failed(self, reason: str) -> tuple[Effect, ...]:
        """The next offer is accepted again. A reason that repeats with each offer is reported
        once."""
        self.is_under_way = False
        if reason == self._failure:
            return ()
        self._failure = reason
        return (Notify("raft.snapshot.failed", Severity.WARNING, {"reason": reason}),)


class Transfer:
    """How much a follower has received, so that an interrupted transfer resumes where it
    stopped (D27).

    The follower requests the data from an offset on. The received part belongs to
    one manifest, which has the digest of the whole snapshot. An offer with another manifest starts
    again from the beginning, and so does one after data with a wrong digest. A new leader with the
    very same manifest may send the rest.

    The data is in a file that is not synced before it is complete. So after a restart it is fetched
    again.
    """

    def __init__(self) -> None:
        self._manifest: Manifest | None = None
        self.received_bytes = 0

    @property
    def is_complete(self) -> bool:
        """Whether all data of the snapshot has arrived. Its digest is not checked here."""
        return self._manifest is not None and self.received_bytes == self._manifest.size_bytes

    def begin(self, manifest: Manifest) -> int:
        """Start or continue the transfer of this snapshot. Returns the first byte to ask for."""
        if manifest != self._manifest:
            self._manifest = manifest
            self.received_bytes = 0
        return self.received_bytes

    def add(self, piece: bytes) -> int:
        """Count the next piece, and return its offset.

        Errors: RemoteError("snapshot") if there is more data than the manifest says. Then nothing
        that arrived can be trusted, and the next transfer starts from the beginning.
        """
        assert self._manifest is not None, "no transfer was begun"
        if not piece or self.received_bytes + len(piece) > self._manifest.size_bytes:
            self.forget()
            raise RemoteError("snapshot", "the leader sent something else than the rest")
        offset = self.received_bytes
        self.received_bytes += len(piece)
        return offset

    def is_overtaken(self, index: int) -> bool:
        """Whether the data is of no use, now that the log has been applied up to `index`."""
        return self._manifest is not None and self._manifest.last.index <= index

    def forget(self) -> None:
        """The next transfer starts from the beginning."""
        self._manifest = None
        self.received_bytes = 0
