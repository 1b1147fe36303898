"""Bare voters and witnesses: the product's state machines, each with a disk.

The disk outlives the voter. A dead voter does nothing, because every event checks `up` first. A
voter that starts again is a new object. A witness is continued by `restart`.
"""

from __future__ import annotations

import collections
import hashlib
import heapq
import itertools
import random
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, Final

import msgspec

from muster.base.files import Files
from muster.store.disk.journal import SEGMENT_BYTES_MAX, Journal, is_segment
from muster.store.disk.recovery import create_journal, open_journal
from muster.store.disk.superblock import SUPERBLOCK_FORMAT, SnapshotStore, Superblock, is_snapshot
from muster.store.raft.core import RaftCore
from muster.store.raft.engine import FIRST_ENTRY
from muster.store.replica import Compaction, SnapshotPolicy, StateAccess
from muster_protocol.base.wire.framing import Decoder, encode
from muster_protocol.base.wire.raft import Configuration
from muster_protocol.effects import Effect, Notify, Persist
from muster_protocol.limits import (
    LOG_ENTRIES_MAX,
    UNSYNCED_BYTES_MAX,
    WAITING_BYTES_MAX,
    WAITING_COMMANDS_MAX,
)
from muster_protocol.store.commands import Command
from muster_protocol.store.history import HISTORY_BYTES_MAX, History
from muster_protocol.store.raft.elections import AWAITING_SYNC_MAX
from muster_protocol.store.raft.snapshots import Transfer
from muster_protocol.store.raft.witness import RECORD_FORMAT, Promises, Witness, load_promises
from muster_protocol.store.registry import Registry
from muster_protocol.types import NodeId, Size
from muster_simulator.machines.disk import SimDisk

# --- replicas -------------------------------------------------------------------------------------
# Replicas of a modelled store, as voters keep them: they lag behind the log, and restart.

HISTORIES_BYTES: Final = (10_000, HISTORY_BYTES_MAX)
"""The sizes of history that a replica may keep. With the smaller one it remembers few changes."""

RESTARTS: Final = 0.02
"""The probability of a restart at each step."""


class LaggingReplica:
    """One replica of the store, which applies the log later than others."""

    def __init__(self, log: Sequence[Command], rng: random.Random) -> None:
        self._log = log
        self._rng = rng
        self._applied = 0
        self.registry = Registry()
        self._limit = rng.choice(HISTORIES_BYTES)

    def step(self) -> None:
        """Apply some more of the log, or restart from a snapshot."""
        self.apply(self._rng.randint(self._applied, len(self._log)))
        if self._rng.random() < RESTARTS:
            self.registry = Registry.restore(self.registry.capture().slices())
            self.registry.history = History(self.registry.revision, bytes_max=self._limit)

    def apply(self, until: int) -> None:
        """Apply the log up to this place."""
        for place in range(self._applied, until):
            self.registry.apply(self._log[place])
        self._applied = until


# --- voter ----------------------------------------------------------------------------------------

CLUSTER: Final = "c" * 32
MARK_KEY: Final = b"k" * 16
GENERATION: Final = "0" * 16
"""The generation of all founders' journals."""


# --- state ----------------------------------------------------------------------------------------
# The replicated state of a bare voter: all commands that it has applied.
#
# A snapshot contains all of them. So if a snapshot loses, repeats or mixes up commands, this shows
# in the state of the voter that installs it. The digest is a chain, so equal digests mean equal
# commands in the same order.

SLICE_ITEMS: Final = 16
"""A small number, so that a snapshot has several slices."""

_ITEMS: Decoder[list[tuple[int, bytes]]] = Decoder(list[tuple[int, bytes]])


class CapturedCommands(msgspec.Struct, frozen=True):
    """The history at one moment."""

    items: tuple[tuple[int, bytes], ...]

    def slices(self) -> Iterator[bytes]:
        """The encoded history."""
        for start in range(0, len(self.items), SLICE_ITEMS):
            yield encode(self.items[start : start + SLICE_ITEMS])


class AppliedCommands:
    """Commands with their indexes, in order."""

    def __init__(self) -> None:
        self.items: list[tuple[int, bytes]] = []
        self.digest = b""

    @classmethod
    def restore(cls, slices: Iterable[bytes]) -> AppliedCommands:
        """The history in a snapshot. Errors: RemoteError."""
        history = cls()
        for part in slices:
            for index, command in _ITEMS.decode(part):
                history.apply(command, index)
        return history

    def apply(self, command: bytes, index: int) -> None:
        """Apply the next command."""
        self.items.append((index, command))
        link = self.digest + index.to_bytes(8, "big") + command
        self.digest = hashlib.blake2b(link, digest_size=16).digest()

    def capture(self) -> CapturedCommands:
        return CapturedCommands(tuple(self.items))

    @property
    def last_index(self) -> int:
        """The index of the newest command, or 0."""
        return self.items[-1][0] if self.items else 0


# --- voter ----------------------------------------------------------------------------------------


class Watcher(msgspec.Struct, frozen=True):
    """Callbacks for each command that a voter applies, and for the replacement of its history."""

    applied: Callable[[SimVoter, int, bytes], None]
    replaced: Callable[[SimVoter], None]


class Birth(msgspec.Struct, frozen=True):
    """The origin of a journal: its number, and the electorate (the Raft configuration) with which
    it began."""

    number: int
    configuration: Configuration

    @property
    def generation(self) -> str:
        return f"{self.number:016x}"

    @property
    def mark(self) -> str:
        """Distinguishes the journals of a node that had several. With each journal, the node is a
        new member, and does not know the promises that it made with an earlier one."""
        return f"/{self.number}" if self.number else ""


class StoreQueue:
    """Gives access to a voter's snapshots to one user at a time, in order."""

    def __init__(self) -> None:
        self._waiting: collections.deque[Callable[[], None]] = collections.deque()
        self._is_used = False

    def use(self, begin: Callable[[], None]) -> None:
        """Call `begin` now, or when all users before it are `done`."""
        if self._is_used:
            self._waiting.append(begin)
        else:
            self._is_used = True
            begin()

    def done(self) -> None:
        """Let the next user begin."""
        self._is_used = False
        if self._waiting:
            self.use(self._waiting.popleft())


class SimVoter:
    """A voter that runs, or has ended."""

    def __init__(
        self,
        node_id: NodeId,
        disk: SimDisk,
        birth: Birth,
        *,
        policy: SnapshotPolicy,
        segment_bytes_max: int = SEGMENT_BYTES_MAX,
        rng: random.Random,
        now: float,
        watcher: Watcher,
    ) -> None:
        """Errors: StorageError, StorageCorrupt."""
        self.id = node_id
        self.birth = birth
        self.name = f"n{int(node_id, 16)}{birth.mark}"
        self.disk = disk
        self.files = disk.mount()
        self.store = SnapshotStore(self.files)
        self.journal, self.history = load(self.files, self.store, node_id, birth)
        self.journal.segment_bytes_max = segment_bytes_max
        self.up = True
        self.committing = False
        self.commit_in_flight: Callable[[], None] | None = None
        """The commit that is in flight."""
        self.is_taking = False
        self.is_installing = False
        self.is_imaging = False
        self.store_queue = StoreQueue()
        self.transfer = Transfer()
        self.links: dict[NodeId, int] = {}
        self.notes: list[Notify] = []
        self._watcher = watcher
        self.core = RaftCore(
            me=node_id,
            journal=self.journal,
            rng=rng,
            now=now,
            apply=self._apply,
        )
        self.compaction = Compaction(
            core=self.core,
            store=self.store,
            files=self.files,
            state=StateAccess(lambda: self.history.capture(), self._replace),
            policy=policy,
        )
        watcher.replaced(self)

    @property
    def generation(self) -> str:
        """The generation of its journal."""
        return self.birth.generation

    @property
    def applied(self) -> list[tuple[int, bytes]]:
        """Index and command of everything that it has ever applied."""
        return self.history.items

    def sizes_on_disk(self) -> Iterator[Size]:
        """The number of files. Call this only when no file waits for its removal."""
        yield self.journal_files()
        yield Size("snapshots", sum(map(is_snapshot, self.disk.files)), 1)

    def journal_files(self) -> Size:
        """The number of the journal's files."""
        return Size("journal files", sum(map(is_segment, self.disk.files)), self.journal.segments)

    def holds(self, index: int, term: int) -> bool:
        """Whether this committed entry is on the disk, in the log or in a snapshot."""
        journal = self.journal
        if journal.manifest is not None and index <= journal.manifest.last.index:
            return True
        return index <= journal.durable_index and journal.term_at(index) == term

    def _apply(self, data: bytes, index: int) -> None:
        self.history.apply(data, index)
        self._watcher.applied(self, index, data)

    def _replace(self, history: AppliedCommands, index: int) -> None:
        assert history.last_index <= index, "a snapshot goes beyond its own index"
        self.history = history
        self._watcher.replaced(self)


def sizes_of_core(core: RaftCore, policy: SnapshotPolicy) -> Iterator[Size]:
    """The sizes of a voter's log and guard. A follower may also hold commands that wait to be
    proposed."""
    journal = core.journal
    guard = core.guard.statistics()
    yield Size("log entries", len(journal), LOG_ENTRIES_MAX + WAITING_COMMANDS_MAX)
    yield Size("log entries before the snapshot", journal.covered, policy.keep_entries)
    bytes_max = UNSYNCED_BYTES_MAX + WAITING_BYTES_MAX
    yield Size("journal bytes without a sync", journal.buffered_bytes, bytes_max)
    yield Size("bytes of appends without a sync", guard.unsynced_bytes, UNSYNCED_BYTES_MAX)
    yield Size("held frames", guard.held_frames, AWAITING_SYNC_MAX)


def load(
    files: Files, store: SnapshotStore, node_id: NodeId, birth: Birth
) -> tuple[Journal, AppliedCommands]:
    """Recover a voter, as `load_state` of the real one does. An empty disk makes a founder."""
    block = Superblock(SUPERBLOCK_FORMAT, node_id, CLUSTER, birth.generation, MARK_KEY)
    if not files.names():
        journal = create_journal(files, block, birth.configuration, FIRST_ENTRY)
        _commit_now(journal)
        return journal, AppliedCommands()
    newest = store.newest()
    journal, _ = open_journal(files, block, newest)
    return journal, AppliedCommands.restore(store.slices(newest)) if newest else AppliedCommands()


def _commit_now(journal: Journal) -> None:
    work = journal.begin_commit()
    assert work is not None
    work()
    journal.end_commit()


# --- witness --------------------------------------------------------------------------------------
# As in the driver, effects after a `Persist` wait for it. A crash either loses the record that is
# being written, or leaves it on the disk.


class SimWitness:
    """A witness that runs, or has ended. `restart` continues it from the same disk."""

    def __init__(self, node_id: NodeId, rng: random.Random) -> None:
        self.id = node_id
        self.name = f"n{int(node_id, 16)}"
        self.generation = GENERATION
        self.up = True
        self.links: dict[NodeId, int] = {}
        self.stored = Promises(RECORD_FORMAT, node_id, CLUSTER, GENERATION)
        """The record on the disk."""
        self.machine = Witness(self.stored)
        self.outbox: collections.deque[Effect] = collections.deque()
        """Effects that wait for the disk. The first one is being written."""
        self._rng = rng

    def crash(self) -> None:
        """Cut the power."""
        self.up = False
        if self.outbox and self._rng.random() < 0.5:
            self.persisted()
        self.outbox.clear()

    def restart(self) -> None:
        """Start again from the record on the disk."""
        self.up = True
        self.machine = Witness(self.stored)

    def persisted(self) -> None:
        """The first waiting record is on the disk now."""
        first = self.outbox.popleft()
        assert isinstance(first, Persist)
        stored = load_promises(first.data, path="simulated")
        assert stored is not None
        self.stored = stored

    def holds(self, index: int, term: int) -> bool:
        """Whether it refuses its vote to every candidate without this entry."""
        return self.stored.mark >= (term, index)


# --- paths ----------------------------------------------------------------------------------------
# The delivery of frames between bare voters: late, out of order, twice, or never.
#
# A path leads from one voter to another. If it is cut, frames on it are lost although the
# connection stays. If it is held, they all arrive when the hold ends, as with TCP after a clog.
# Neither affects the other direction.

STRAGGLER_S: Final = 4.0
"""The longest delay of a late frame. It covers two or three elections, so that frames of one term
arrive in another."""

NodePath = tuple[NodeId, NodeId]
"""Sender and receiver."""


class FramePaths:
    """All paths of one cluster."""

    def __init__(
        self,
        rng: random.Random,
        *,
        frame_s: tuple[float, float],
        is_fifo: bool,
        repeated: float,
        straggling: float,
    ) -> None:
        self.cut: dict[NodePath, None] = {}
        self._rng = rng
        self._frame_s = frame_s
        self._is_fifo = is_fifo
        self._repeated = repeated
        self._straggling = straggling
        self._held_until: dict[NodePath, float] = {}
        self._last_arrival: dict[NodePath, float] = {}

    def hold(self, paths: Iterable[NodePath], until: float) -> None:
        """Hold frames that are sent on these paths before `until`, until then."""
        for path in paths:
            self._held_until[path] = max(until, self._held_until.get(path, 0.0))

    def release(self) -> None:
        """Hold no new frames. Those sent before still wait."""
        self._held_until.clear()

    def late(self, until: float) -> list[NodePath]:
        """Paths on which no new frame can arrive before `until`, because frames keep their
        order."""
        return [path for path, arrival in self._last_arrival.items() if arrival > until]

    def forget(self, path: NodePath) -> None:
        """Begin a new connection: its frames need not wait for those of the old one."""
        self._last_arrival.pop(path, None)

    def delays(self, path: NodePath, now: float) -> Iterator[float]:
        """The delays with which a frame arrives that is sent now: none, one or two."""
        if path in self.cut:
            return
        for _ in range(2 if self._rng.random() < self._repeated else 1):
            yield self._arrives_at(path, now) - now

    def _arrives_at(self, path: NodePath, now: float) -> float:
        is_straggler = self._rng.random() < self._straggling
        delay_s = (0.0, STRAGGLER_S) if is_straggler else self._frame_s
        arrives_at = max(now, self._held_until.get(path, 0.0)) + self._rng.uniform(*delay_s)
        if self._is_fifo:
            arrives_at = max(arrives_at, self._last_arrival.get(path, 0.0))
            self._last_arrival[path] = arrives_at
        return arrives_at


# --- heap -----------------------------------------------------------------------------------------
# Virtual time without tasks: actions in the order of their times.
#
# Actions with the same time run in the order in which they were added. So a run depends on nothing
# but its seed.


class EventHeap:
    """The scheduled actions."""

    def __init__(self) -> None:
        self.now = 0.0
        self._heap: list[tuple[float, int, Callable[..., object], tuple[Any, ...]]] = []
        self._order = itertools.count()

    def at(self, delay_s: float, action: Callable[..., object], *args: Any) -> None:
        """Run this action after `delay_s`."""
        heapq.heappush(self._heap, (self.now + delay_s, next(self._order), action, args))

    def run_until(self, instant: float, condition: Callable[[], bool] | None = None) -> bool:
        """Run until `instant`, or until `condition` is true. Returns whether it became true."""
        while self._heap and self._heap[0][0] <= instant:
            if condition is not None and condition():
                return True
            self.now, _, action, args = heapq.heappop(self._heap)
            action(*args)
        self.now = instant
        return condition is not None and condition()

    def drop(self, *actions: Callable[..., object]) -> None:
        """Remove these actions."""
        self._heap = [item for item in self._heap if item[2] not in actions]
        heapq.heapify(self._heap)
