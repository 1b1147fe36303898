"""The ports that durable blobs need. `muster.context` explains ports."""

from __future__ import annotations

from typing import TYPE_CHECKING, Protocol

from muster.store.access import StoreAccess

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from muster_protocol.blobs.durable.records import BlobFile
    from muster_protocol.health.problems import Problem
    from muster_protocol.store.commands import KeyValue
    from muster_protocol.types import NodeId


class Records(Protocol):
    """Linearizable reads of the store, with one deadline. Errors: Refused."""

    async def read(self, key: str) -> KeyValue | None: ...

    async def list_prefix(self, prefix: str) -> list[KeyValue]: ...


class Copies(Protocol):
    """The files of this host, which the simulator replaces. Errors: MusterError."""

    async def intact(self) -> Mapping[BlobFile, float]:
        """The synced copies, each with the wall time at which it was last hashed."""

    async def damaged(self) -> Sequence[BlobFile]:
        """The copies that were put aside."""

    async def free_bytes(self) -> int:
        """The space that further blobs may take."""

    async def fetch(self, file: BlobFile, source: NodeId, progress: Callable[[int], None]) -> None:
        """Make a verified and synced copy from that of another host."""

    async def verify(self, file: BlobFile) -> None:
        """Hash a copy. If it is damaged, put it aside and raise."""

    async def remove(self, file: BlobFile) -> None:
        """Delete a copy, intact or not."""


class DurableContext(StoreAccess, Protocol):
    """A node with durable blobs."""

    blob_problems: Sequence[Problem]
    """On the leader: the blobs with too few copies, or with damaged unpacked files."""

    def stored_records(self) -> Records: ...
