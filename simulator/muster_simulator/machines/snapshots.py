"""Snapshots of bare voters on the event heap: the real voter's tasks, as events with a duration.

The steps and their order are the product's (`store.replica`). This module only adds
the time between them. Each voter does one piece of disk work at a time, and the power may fail
between any two of its operations. A snapshot travels on a stream of its own, beside the frames. The
stream breaks if either side dies or the path is cut, but pieces that have arrived are not sent
again.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final, Protocol, TypeVar

import msgspec

from muster.store.disk.journal import SEGMENT_BYTES_MAX, Segment
from muster.store.replica import SnapshotPolicy
from muster_protocol.base.wire.raft import Manifest
from muster_protocol.errors import RemoteError
from muster_protocol.store.raft.events import SnapshotFailed, SnapshotInstalled
from muster_protocol.types import NodeId
from muster_simulator.checkers.violated import within_bounds
from muster_simulator.machines.voter import AppliedCommands

if TYPE_CHECKING:
    import random

    from muster_simulator.machines.voter import FramePaths, SimVoter

R = TypeVar("R")

WORK_OPERATIONS: Final = 12
"""About the number of operations for a small snapshot."""

NEVER: Final = SnapshotPolicy(every_entries=10**9, every_bytes=10**12)


class SnapshotPlan(msgspec.Struct, frozen=True):
    """When snapshots are taken, and how long the work for them takes, in seconds."""

    policy: SnapshotPolicy = NEVER
    segment_bytes_max: int = SEGMENT_BYTES_MAX
    work_s_max: float = 0.05
    transfer_s_max: float = 0.1
    """The time for the request, and for each piece."""

    power_failing: float = 0.0
    """The probability that the power fails during a piece of work."""

    piece_bytes: int = 2**30
    """The size of the pieces in which a snapshot arrives."""


class VoterCluster(Protocol):
    """What `Snapshots` needs of the `RaftVoters`."""

    rng: random.Random
    nodes: dict[NodeId, SimVoter]
    paths: FramePaths

    def at(self, delay_s: float, action: Callable[..., object], *args: Any) -> None: ...

    def step(self, node: SimVoter, event: Any) -> None: ...

    def off_loop(self, node: SimVoter, work: Callable[[], R]) -> R | None: ...


class Snapshots:
    """The snapshots of all voters in a cluster. A voter that has ended does nothing more."""

    def __init__(self, voters: VoterCluster, plan: SnapshotPlan) -> None:
        self._voters = voters
        self._plan = plan
        self.power_failing = plan.power_failing
        """May be changed at any time."""
        self.taken = 0
        self.installed = 0
        self.failed = 0
        self.imaged = 0
        self.arrived_bytes = 0
        """The total size of all transfers."""

    # --- taking -----------------------------------------------------------------------------

    def applied(self, node: SimVoter, index: int) -> None:
        """A voter has applied the log up to `index`."""
        if node.compaction.is_due(index) and not node.is_taking:
            node.is_taking = True
            self._voters.at(0.0, self._take, node)

    def _take(self, node: SimVoter) -> None:
        if node.up:
            node.store_queue.use(functools.partial(self._capture, node))

    def _capture(self, node: SimVoter) -> None:
        self._work(node, node.compaction.begin(), functools.partial(self._written, node))

    def _written(self, node: SimVoter, manifest: Manifest) -> None:
        self.taken += 1
        remove = node.compaction.end(manifest)
        if remove is None:
            self._took(node)
        else:
            self._work(node, remove, lambda _: self._removed(node))

    def _removed(self, node: SimVoter) -> None:
        """Check that the entries which the newest snapshot covers are removed from the disk.
        Errors: Violated."""
        within_bounds(node.name, node.sizes_on_disk())
        self._took(node)

    def _took(self, node: SimVoter) -> None:
        node.is_taking = False
        node.store_queue.done()

    # --- images -----------------------------------------------------------------------------

    def committed(self, node: SimVoter) -> None:
        """A commit has ended. Replace the journal's old segments with an image if they are too
        large."""
        if node.journal.is_bloated and not node.is_imaging:
            node.is_imaging = True
            node.store_queue.use(functools.partial(self._image, node))

    def _image(self, node: SimVoter) -> None:
        work = node.compaction.begin_image()
        if work is None:
            self._took_image(node)
        else:
            self._work(node, work, functools.partial(self._imaged, node))

    def _imaged(self, node: SimVoter, image: Segment) -> None:
        self.imaged += 1
        self._work(node, node.compaction.end_image(image), lambda _: self._replaced(node))

    def _replaced(self, node: SimVoter) -> None:
        within_bounds(node.name, (node.journal_files(),))
        self._took_image(node)

    def _took_image(self, node: SimVoter) -> None:
        node.is_imaging = False
        node.store_queue.done()

    # --- installing -------------------------------------------------------------------------

    def fetch(self, node: SimVoter, peer: NodeId, manifest: Manifest) -> None:
        """Fetch the snapshot that a leader offered. Ends with `SnapshotInstalled` or
        `SnapshotFailed`."""
        node.is_installing = True
        self._voters.at(self._transfer_s(), self._serve, node, peer, manifest)

    def _serve(self, node: SimVoter, peer: NodeId, manifest: Manifest) -> None:
        server = self._voters.nodes.get(peer)  # None if the leader has lost its seat meanwhile
        data = None
        if server is not None and node.up and server.up and server.journal.manifest == manifest:
            data = self._voters.off_loop(server, lambda: server.store.read_data(manifest))
        if data is None or server is None:
            self._fail(node, "the leader did not send it")
        else:
            rest = data[node.transfer.begin(manifest) :]
            self._voters.at(self._transfer_s(), self._arrived, node, server, manifest, rest)

    def _arrived(self, node: SimVoter, server: SimVoter, manifest: Manifest, rest: bytes) -> None:
        """Take the next piece. The leader sends its open copy, even if the file is removed."""
        is_cut = (server.id, node.id) in self._voters.paths.cut
        if is_cut or not node.up or not server.up:
            self._fail(node, "the stream broke")
            return
        piece = rest[: self._plan.piece_bytes]
        rest = rest[self._plan.piece_bytes :]
        self.arrived_bytes += len(piece)
        offset = node.transfer.add(piece)
        self._voters.off_loop(node, lambda: node.store.receive(offset, piece))
        if rest:
            self._voters.at(self._transfer_s(), self._arrived, node, server, manifest, rest)
        else:
            node.transfer.forget()
            node.store_queue.use(functools.partial(self._save, node, manifest))

    def _save(self, node: SimVoter, manifest: Manifest) -> None:
        def work() -> AppliedCommands:
            node.store.install(manifest, AppliedCommands.restore)
            return AppliedCommands.restore(node.store.slices(manifest))

        self._work(node, work, functools.partial(self._saved, node, manifest))

    def _saved(self, node: SimVoter, manifest: Manifest, history: AppliedCommands) -> None:
        try:
            node.compaction.activate(manifest, history)
        except RemoteError as error:
            self._fail(node, str(error))
            node.store_queue.done()
            return
        self.installed += 1
        node.is_installing = False
        self._voters.step(node, SnapshotInstalled(manifest))
        self._work(node, node.compaction.clean_up(manifest), lambda _: node.store_queue.done())

    def _fail(self, node: SimVoter, reason: str) -> None:
        if node.up:
            self.failed += 1
            node.is_installing = False
            self._voters.step(node, SnapshotFailed(reason))

    # --- time -------------------------------------------------------------------------------

    def _work(self, node: SimVoter, work: Callable[[], R], then: Callable[[R], None]) -> None:
        """Do disk work that takes a while, then pass its result on, unless the voter has died."""
        delay_s = self._voters.rng.uniform(0.0, self._plan.work_s_max)
        self._voters.at(delay_s, self._do, node, work, then)

    def _do(self, node: SimVoter, work: Callable[[], R], then: Callable[[R], None]) -> None:
        if not node.up:
            return
        if self._voters.rng.random() < self.power_failing:
            node.disk.power_off_in(self._voters.rng.randrange(WORK_OPERATIONS))
        done = self._voters.off_loop(node, lambda: (work(),))
        node.disk.power_off_in(None)
        if done is not None:
            then(done[0])

    def _transfer_s(self) -> float:
        return self._voters.rng.uniform(0.0, self._plan.transfer_s_max)
