"""The executor of a simulated cluster."""

from __future__ import annotations

from muster.client.batches.backlog import Call, chunk_of
from muster.client.batches.futures import PicklingExecutor, resolve
from muster.client.batches.pickling import run_chunk
from muster.testing.lone_node import NODE
from muster_protocol.blobs.layout import Buffer
from muster_protocol.blobs.messages import BlobRef


class InlineExecutor(PicklingExecutor):
    """Runs each call inside `submit`. A scenario has one thread, so a `result()` that had to wait
    would stop the simulation for ever."""

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:  # noqa: ARG002 (no call is open)
        """Take no more calls."""
        self._is_shut_down = True

    def cancel_all(self) -> None:
        """No call is open."""

    def _sibling(self) -> InlineExecutor:
        return InlineExecutor()

    def _add(self, call: Call) -> None:
        blobs = MemoryBlobs()
        chunk = chunk_of([call], "", blobs.write, takes_blobs=True)
        resolve([(call, returned) for returned in run_chunk(chunk, NODE, blobs)], blobs.read)


class MemoryBlobs:
    """A `BlobStore` in memory."""

    def __init__(self) -> None:
        self._contents: dict[BlobRef, Buffer] = {}

    def write(self, content: Buffer) -> BlobRef:
        ref = BlobRef(f"{len(self._contents):032x}", len(content), NODE, "pool")
        self._contents[ref] = content
        return ref

    def read(self, ref: BlobRef) -> Buffer:
        return bytearray(self._contents[ref])
