"""The replicated state on this node: applying the log, reading, and snapshots.

A put comes from `raft/core` once it is committed, and goes to the store (`Registry`). On the node
that proposed it, its result goes back to `proposals`.

**Applying.** `Replica` owns the store (`Registry`) and applies each committed batch to it. Applying
never raises: every node would repeat the exception on every tick, and the whole cluster would stop
(deviation D16 in docs/trust/consistency.md). A batch that cannot be decoded is skipped. All nodes
skip the same ones, and each counts and reports them. But a node must end for an error that the
others would not have: of its own storage or memory, or because its release does not know the
cluster's version. A batch that needs a page from the disk waits in a backlog (`paging.applier`).

**Reading without a quorum.** After a start without a quorum, the state is that of the newest
snapshot. Only a leader knows which log entries after it are committed. A state without those
entries would be of little use in a cluster that has lost its quorum, and a backup of it would be a
trap. So `UncommittedView` applies the whole log, committed or not, to a copy. Stale reads and stale
backups use it, and so does a recovery (`disaster_recovery`). The reply says that some of it may
never have been acknowledged.

**Raft snapshots.** `Compaction` takes and installs them in the one order that loses nothing:

- Taking: capture the state, write it durably, and only then let the journal drop the entries that
  the snapshot covers (D12).
- Installing one from the leader: check all of it, make it durable, restore it, and only then
  restart log and engine after it (D10, D14).

Whenever the node dies in between, the next start finds either the old state or the new one.
`Compaction` never waits. It returns the disk work as functions, which the caller runs off the event
loop, one at a time. The log keeps moving meanwhile.

Two large states do not fit the daemon's memory limit. So a voter *unloads* a large old state once
the leader's snapshot is durable, and restores the new one then. Meanwhile it votes and forwards
requests, but answers nothing from its replica. It cannot be elected, because its log lacks
committed entries. Rejected: sharing the unchanged entries, because all of them may have changed.

**Transfer.** A follower fetches a snapshot over a stream of its own. It names the manifest that the
leader offered, and how many bytes it already has. The leader answers whether it still has this
snapshot, and sends the remaining bytes in frames. The follower checks length and digest of the
whole before it uses any of it. After a broken transfer, it continues where it stopped if the leader
offers the same snapshot again (`store/raft/snapshots`). The leader reads each piece from the open
file when it sends it, and the follower writes each piece to a file at once. A newer snapshot
removes the file's name, but does not end a transfer in progress (D27).
"""

from __future__ import annotations

import collections
import contextlib
import functools
import itertools
import math
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from typing import TYPE_CHECKING, Any, Final, Generic, Protocol, TypeVar

import msgspec
import trio

from muster.base.files import Files
from muster.store.disk.journal import Segment
from muster.store.disk.recovery import write_image
from muster.store.disk.superblock import SNAPSHOT_BYTES_MAX, SnapshotStore
from muster.store.raft.core import RaftCore
from muster.store.raft.recording import LogTrimmed
from muster_protocol.base.wire.framing import Decoder, encode
from muster_protocol.base.wire.hello import Purpose
from muster_protocol.base.wire.raft import Manifest, SnapshotWanted, is_reconfiguration
from muster_protocol.effects import Notify
from muster_protocol.errors import Refused, RemoteError, StorageCorrupt, StorageError
from muster_protocol.limits import FRAME_BYTES_MAX
from muster_protocol.store.commands import (
    Command,
    Operation,
    Rejected,
    StoreResult,
    batch_id,
    decode_batch,
)
from muster_protocol.store.pages import NotLoaded
from muster_protocol.store.raft.translation import batch_of
from muster_protocol.store.registry import Registry
from muster_protocol.store.slices import Captured
from muster_protocol.store.versions import check_release
from muster_protocol.types import Address, NodeId, Severity

if TYPE_CHECKING:
    from muster.base.net.peers import PeerConnection, PeerStreams
    from muster.base.world import Clock, Offload
    from muster.store.disk.journal import Journal
    from muster_protocol.store.raft.snapshots import Transfer

S = TypeVar("S")

CHUNK_BYTES: Final = FRAME_BYTES_MAX // 4
FRAME_TIMEOUT_S: Final = 10.0
"""Timeout for one chunk of a megabyte. A tenth of the rate of a bad wireless link is enough."""

UNCOMMITTED_BYTES_MAX: Final = 256 * 1024 * 1024
"""The changed pages of an `UncommittedView`. The log of a voter that had a backlog can touch all
pages of the store."""

UNCOMMITTED_OPEN_BYTES: Final = 16 * 1024 * 1024
"""Beyond this, its pages are sealed, which halves their memory."""

_HERE: Final = b"\xc3"
"""The leader's first frame: the data follows."""

_GONE: Final = b"\xc0"
"""The leader's first frame if a newer snapshot has replaced this one. The leader will offer it."""

_REQUESTS: Decoder[SnapshotWanted] = Decoder(SnapshotWanted)


# --- applying and reading -------------------------------------------------------------------------


class _Committed(msgspec.Struct, eq=False):
    """A batch that is not applied yet, with the `results` of its first commands."""

    data: bytes
    index: int
    commands: Sequence[Command] | None = None
    results: list[StoreResult] = []


class Replica(msgspec.Struct, eq=False, kw_only=True):
    """Owns the store, and applies committed batches to it.

    `proposed_commands(origin, number)` returns the commands of a batch that this node proposed, so
    that they need not be decoded again. `on_applied(origin, number, results, index)` is called
    after each batch. Neither may raise."""

    registry: Registry
    applied_index: int
    proposed_commands: Callable[[str, int], Sequence[Command] | None]
    on_applied: Callable[[str, int, Sequence[StoreResult], int], None]
    notify: Callable[[Notify], None]
    skipped: int = 0
    is_unloaded: bool = False
    """A snapshot is about to replace the state, and `registry` has no keys until then."""
    backlog: collections.deque[_Committed] = msgspec.field(default_factory=collections.deque)
    """The committed batches that wait, in order. The owner must call `resume` for them."""
    backlog_bytes: int = 0
    may_apply: Callable[[], bool] = lambda: True

    def apply(self, data: bytes, index: int) -> None:
        """Apply the next committed batch, at log index `index`, or add it to the backlog.

        Errors: ReleaseTooOld, StorageError, MemoryError.
        """
        if self.is_unloaded:
            return  # the snapshot has this batch
        self.backlog.append(_Committed(data, index))
        self.backlog_bytes += len(data)
        if len(self.backlog) == 1:
            with contextlib.suppress(NotLoaded):  # it stays in the backlog
                self.resume()

    @property
    def is_within_batch(self) -> bool:
        """Whether some commands of a batch are applied, and the next one waits."""
        return bool(self.backlog and self.backlog[0].results)

    def resume(self, bytes_max: float = math.inf) -> None:
        """Apply about so much of the backlog. Errors: NotLoaded, and those of `apply`."""
        while self.backlog and bytes_max > 0 and (self.may_apply() or self.is_within_batch):
            self._apply_batch(self.backlog[0])
            bytes_max -= self._drop_oldest()

    def _drop_oldest(self) -> int:
        size = len(self.backlog.popleft().data)
        self.backlog_bytes -= size
        return size

    def finish_blocking(self) -> None:
        """Apply the backlog, outside the event loop. Errors: those of `apply`."""
        if self.backlog:
            self.registry.paged.loading(self.resume)

    def upcoming(self, count: int) -> Iterator[Operation]:
        """The next operations of the backlog."""
        waiting = (
            each for batch in self.backlog for each in self._commands(batch)[len(batch.results) :]
        )
        with contextlib.suppress(RemoteError):  # that batch is reported when its turn comes
            yield from (command.operation for command in itertools.islice(waiting, count))

    def _commands(self, batch: _Committed) -> Sequence[Command]:
        if batch.commands is None:
            batch.commands = decode_batch(batch.data).commands
        return batch.commands

    def _apply_batch(self, batch: _Committed) -> None:
        try:
            origin, number = batch_id(batch.data)
            commands = self.proposed_commands(origin, number) or self._commands(batch)
        except RemoteError as error:
            self.applied_index = batch.index
            self._skip(batch.index, str(error))
            return
        results = batch.results
        for command in commands[len(results) :]:
            try:
                results.append(self.registry.apply(command))
            except (NotLoaded, StorageError, MemoryError):
                raise
            except Exception as error:  # noqa: BLE001 (it would stop every replica)
                self._skip(batch.index, f"{type(error).__name__}: {error}")
                results.append(Rejected(self.registry.revision, "internal error while applying"))
        self.applied_index = batch.index
        check_release(self.registry.version)
        self.on_applied(origin, number, results, batch.index)

    def _skip(self, index: int, reason: str) -> None:
        self.skipped += 1
        self.notify(
            Notify("raft.entry.skipped", Severity.ERROR, {"index": index, "reason": reason})
        )

    def loaded(self) -> Registry:
        """The state, which may be stale. Errors: Refused("down") while it is unloaded."""
        if self.is_unloaded:
            raise Refused("down", "this node is loading a snapshot: try again, or ask another node")
        return self.registry

    def read(self, operation: Operation) -> StoreResult:
        """Read from this replica; the result may be stale. Errors: NotLoaded; Refused while it is
        unloaded."""
        return self.loaded().read(operation)

    def capture(self) -> Captured:
        """The state for a Raft snapshot, which names its pages if any may be on the disk."""
        assert not self.is_within_batch, "the snapshot would match no log index"
        registry = self.loaded()
        return registry.capture(names_pages=registry.paged.open_bytes_max < math.inf)

    def unload(self) -> None:
        """Free the keys and values until `replace`. Watches keep their history."""
        empty = Registry()
        empty.revision = self.registry.revision
        empty.version = self.registry.version
        empty.history = self.registry.history
        self.registry = empty
        self.backlog.clear()
        self.backlog_bytes = 0
        self.is_unloaded = True

    def replace(self, registry: Registry, applied_index: int) -> None:
        """Use the state of a snapshot that was installed. `registry`: the state after
        `applied_index`."""
        self.registry = registry
        self.applied_index = applied_index
        self.is_unloaded = False
        while self.backlog and self.backlog[0].index <= applied_index:
            self._drop_oldest()


def stored_state(store: SnapshotStore, manifest: Manifest | None) -> Registry:
    """The state in a snapshot of this node; an empty one for None. Blocks.

    Errors: StorageCorrupt, StorageError, ReleaseTooOld.
    """
    if manifest is None:
        return Registry()
    try:
        registry = Registry.restore(store.slices(manifest))
    except RemoteError as error:
        raise StorageCorrupt(f"the snapshot holds no valid data: {error}") from error
    check_release(registry.version)
    return registry


def check_slices(slices: Iterable[bytes]) -> None:
    """Decode a state without keeping it. Errors: RemoteError."""
    Registry.restore(slices, keeps=lambda _: False)


def return_freed_memory() -> None:
    """glibc keeps freed memory for the thread that had it, and another one loads the next state."""
    from muster.base import libc

    with contextlib.suppress(OSError):  # other C libraries lack the function
        libc.malloc_trim(0)


def with_log(
    registry: Registry,
    applied_index: int,
    entries: Iterable[tuple[bytes, int, int]],
    bytes_max: float = math.inf,
) -> Registry:
    """Apply these log entries to `registry` too, committed or not, and return it. Entries that
    cannot be decoded are skipped, as every replica skips them. It may block to read pages, and
    writes none: uncommitted entries must not reach the database. Errors: ReleaseTooOld,
    StorageError; Refused if the changed pages exceed `bytes_max`."""
    if any(registry.paged.names):  # or all are in memory, and sealing would copy them
        registry.paged.open_bytes_max = UNCOMMITTED_OPEN_BYTES
    replica = Replica(
        registry=registry,
        applied_index=applied_index,
        proposed_commands=_no_proposal,
        on_applied=_ignore,
        notify=_ignore,
    )
    for command, index, _ in entries:
        data = batch_of(command)
        if data is not None and not is_reconfiguration(data):
            replica.apply(data, index)
            replica.finish_blocking()
            if registry.paged.cache.unwritten_bytes > bytes_max:
                reason = "without a quorum, applying this node's log would take too much memory"
                raise Refused("down", f"{reason}: ask another node")
    return replica.registry


def _no_proposal(origin: str, number: int) -> None:
    del origin, number


def _ignore(*_: Any) -> None:
    pass


RunInThread = Callable[[Callable[[], Registry]], Awaitable[Registry]]


class UncommittedView:
    """The state with the whole log applied, committed or not. It is computed on demand, and cached
    until the log or the state changes."""

    def __init__(self, *, journal: Journal, replica: Replica, run: RunInThread) -> None:
        self._journal = journal
        self._replica = replica
        self._run = run
        self._cache: tuple[tuple[int, int, int | None], Registry] | None = None
        self._computing = trio.Lock()

    async def state(self) -> Registry | None:
        """The state, which the caller must not change. None if the replica has begun to replay the
        same entries: a second replay would only slow it down. Errors: ReleaseTooOld, Refused."""
        async with self._computing:  # each copy takes as much memory as the store
            return await self._state()

    async def _state(self) -> Registry | None:
        journal = self._journal
        applied = self._replica.applied_index
        last = journal.last_index
        if applied >= last:  # the whole log is committed and applied
            return self._replica.loaded()

        def is_needed(_entry: object = None) -> bool:
            return not applied < journal.last_index_at_start <= journal.commit_index

        if not is_needed():
            return None
        cache_key = (applied, last, journal.term_at(last))
        if self._cache is None or self._cache[0] != cache_key:
            # A batch that is half applied comes again. Its sessions make that harmless.
            captured = self._replica.loaded().capture()
            entries = itertools.takewhile(is_needed, journal[applied + 1 - journal.first_index :])
            state = await self._run(
                lambda: with_log(Registry.of(captured), applied, entries, UNCOMMITTED_BYTES_MAX)
            )
            if not is_needed():
                return None
            if self._replica.applied_index != applied or self._replica.is_unloaded:
                return state  # this caller may use the result, but it is too old to be cached
            self._cache = cache_key, state
        return self._cache[1]

    def forget(self) -> None:
        """Free the memory of the copy, which is outdated because the state has changed."""
        self._cache = None


# --- taking and installing snapshots --------------------------------------------------------------


class CapturedState(Protocol):
    """The state at one moment."""

    def slices(self) -> Iterable[bytes]:
        """The encoded state, in pieces. Call this only once."""


LARGE_FACTOR: Final = 4
"""With the entries that it keeps, the log then has half of `LOG_ENTRIES_MAX`. The other half is for
what comes while a snapshot is written."""


class SnapshotPolicy(msgspec.Struct, frozen=True):
    """When to take a snapshot, and how much of the log before it to keep."""

    every_entries: int = 4_096
    """Replaying this many at a start takes well under a second. In a large store they may have
    changed little, and each snapshot writes all of it. So while the log is smaller than the last
    snapshot, `LARGE_FACTOR` times as many may come. What a start replays is then smaller than what
    it loads."""

    every_bytes: int = 48 * 1024 * 1024
    """The log is in memory. With the largest values, it reaches this size long before it has
    `every_entries`. It then first drops the entries that it has kept, so all of this size is new
    when the snapshot begins."""

    keep_entries: int = 16_384
    """After a snapshot, the log keeps its last entries for followers that lag. A busy cluster
    writes about this many while a follower restarts, or fetches and loads a snapshot of the largest
    store. With fewer, the follower would need the next snapshot by then."""

    keep_bytes: int = 16 * 1024 * 1024
    """These last entries have at most this size. A gigabit link carries it in a fifth of a second,
    so a follower that lags by more can as well fetch a snapshot. A store is large if its snapshot
    has more."""

    def is_due(self, *, entries: int, log_bytes: int, snapshot_bytes: int) -> bool:
        """`entries`: since the last snapshot. `log_bytes`: size of the log. `snapshot_bytes`: size
        of the last snapshot."""
        is_large = snapshot_bytes > max(self.keep_bytes, log_bytes)
        entries_max = self.every_entries * (LARGE_FACTOR if is_large else 1)
        return entries > entries_max or log_bytes > self.every_bytes


SNAPSHOTS: Final = SnapshotPolicy()


class StateAccess(msgspec.Struct, Generic[S], frozen=True):
    """How `Compaction` reaches the replicated state."""

    capture: Callable[[], CapturedState]
    replace: Callable[[S, int], None]
    """Activates a state, with the log index up to which it has applied."""


class Compaction(Generic[S]):
    """Takes and installs the snapshots of one voter, and rewrites its journal where it is
    bloated."""

    def __init__(
        self,
        *,
        core: RaftCore,
        store: SnapshotStore,
        files: Files,
        state: StateAccess[S],
        policy: SnapshotPolicy,
        on_trimmed: Callable[[LogTrimmed], None] | None = None,
    ) -> None:
        self._core = core
        self._journal = core.journal
        self._store = store
        self._files = files
        self._state = state
        self._policy = policy
        self._on_trimmed = on_trimmed
        self.taken = 0
        self.installed = 0

    @property
    def policy(self) -> SnapshotPolicy:
        return self._policy

    def is_due(self, index: int) -> bool:
        """Whether a snapshot is due, with the log applied up to `index`."""
        manifest = self._journal.manifest
        return self._policy.is_due(
            entries=index - self.newest_index,
            log_bytes=self._journal.log_bytes,
            snapshot_bytes=manifest.size_bytes if manifest else 0,
        )

    def begin(self, index: int | None = None) -> Callable[[], Manifest]:
        """Capture the present state. Returns the work that writes it durably; call `end` after it.
        `index`: how far the state has applied the log, if it may lag behind the engine.

        Errors of that work: StorageError; nothing has changed then."""
        index = index or self._core.applied_index
        captured = self._state.capture()
        previous = self._journal.entry_at(index - 1)
        last = self._journal.entry_at(index)
        configuration = self._journal.electorates.at(index)

        def write() -> Manifest:
            return self._store.write(
                captured.slices(), previous=previous, last=last, configuration=configuration
            )

        return write

    def end(self, manifest: Manifest) -> Callable[[], None] | None:
        """Call this when the snapshot is durable. Returns the work that removes the files which the
        snapshot covers; None if a newer one was installed meanwhile and has removed them."""
        self.taken += 1
        return self.clean_up(manifest) if manifest.last.index > self.newest_index else None

    @property
    def newest_index(self) -> int:
        """The last entry that the newest snapshot covers; 0 without one."""
        return self._journal.manifest.last.index if self._journal.manifest else 0

    def clean_up(self, manifest: Manifest) -> Callable[[], None]:
        """Call this when the log begins after the snapshot. Returns the work that removes older
        files."""
        return self._trim(manifest, self._policy.keep_entries)

    def drop_kept(self) -> Callable[[], None] | None:
        """If the log is too large, drop the entries that it has kept from before the last snapshot.
        A follower that still lacks them lags by far more than `keep_bytes`. Returns the work that
        removes their files; None if nothing was dropped."""
        journal = self._journal
        manifest = journal.manifest
        if manifest is None or journal.first_index >= manifest.previous.index:
            return None
        return self._trim(manifest, 0) if journal.log_bytes > self._policy.every_bytes else None

    def _trim(self, manifest: Manifest, keep_entries: int) -> Callable[[], None]:
        keep_bytes = self._policy.keep_bytes
        removable = self._journal.trim(manifest, keep_entries=keep_entries, keep_bytes=keep_bytes)
        if self._on_trimmed is not None:
            self._on_trimmed(LogTrimmed(manifest, keep_entries, keep_bytes))

        def remove() -> None:
            for name in removable:
                self._files.remove(name)
            self._store.remove_older(manifest)

        return remove

    def begin_image(self) -> Callable[[], Segment] | None:
        """Returns the work that rewrites the journal's sealed segments as one compact image, while
        the journal keeps growing; call `end_image` after it. An image shortens what no snapshot
        can: segments full of old votes and truncated entries. None if a snapshot has removed them
        already. Errors of that work: StorageError, StorageCorrupt; nothing has changed then."""
        if not self._journal.is_bloated:
            return None
        sealed = list(self._journal.sealed)
        manifest = self._journal.manifest
        superblock = self._journal.superblock
        return lambda: write_image(self._files, superblock, sealed, manifest)

    def end_image(self, image: Segment) -> Callable[[], None]:
        """Call this when the image is durable. Returns the work that removes the segments which the
        image replaces."""
        replaced = self._journal.put_image(image)

        def remove() -> None:
            for name in replaced:
                self._files.remove(name)

        return remove

    def activate(self, manifest: Manifest, state: S) -> None:
        """Replace the present state, after `SnapshotStore.install`. The caller must then hand
        `SnapshotInstalled` to the core, and call `clean_up`. Errors: RemoteError if the log has
        already applied more than the snapshot has."""
        if manifest.last.index <= self._core.applied_index:
            raise RemoteError("snapshot", "overtaken by the log")
        self._state.replace(state, manifest.last.index)
        self.installed += 1


# --- moving a snapshot from the leader to a follower ----------------------------------------------


async def serve_snapshot(
    connection: PeerConnection, store: SnapshotStore, journal: Journal, offload: Offload
) -> None:
    """The leader's side of a transfer. Errors: RemoteError for an invalid request."""
    request = _REQUESTS.decode(await connection.receive())
    file = None
    size = request.manifest.size_bytes
    if journal.manifest == request.manifest and request.offset < size:
        file = await offload.run(lambda: store.open_data(request.manifest), kind="snapshot")
    if file is None:  # a newer snapshot has replaced it, or the follower asked for no bytes
        await connection.send(_GONE)
        return
    try:
        await connection.send(_HERE)
        for start in range(request.offset, size, CHUNK_BYTES):
            read = functools.partial(file.read_at, start, min(CHUNK_BYTES, size - start))
            await connection.send(await offload.run(read, kind="snapshot"))
    finally:
        file.close()


async def fetch_snapshot(
    streams: PeerStreams,
    clock: Clock,
    peer: NodeId,
    address: Address,
    manifest: Manifest,
    transfer: Transfer,
    *,
    write: Callable[[int, bytes], Awaitable[None]],
) -> None:
    """The follower's side: calls `write(offset, piece)` for each piece that `transfer` lacks.

    Errors: RemoteError, OSError, trio.BrokenResourceError, trio.ClosedResourceError; those of
    `write`, after which the transfer cannot be resumed.
    """
    if manifest.size_bytes > SNAPSHOT_BYTES_MAX:
        raise RemoteError("snapshot", f"a snapshot of {manifest.size_bytes} bytes is too large")
    offset = transfer.begin(manifest)
    if transfer.is_complete:
        return
    with clock.move_on_after(FRAME_TIMEOUT_S) as dialling:
        connection = await streams.dial(peer, address, Purpose.SNAPSHOT)
    if dialling.cancelled_caught:
        raise RemoteError("snapshot", "the leader did not answer in time")
    try:
        await connection.send(encode(SnapshotWanted(manifest, offset)))
        if await _frame(connection, clock) != _HERE:
            raise RemoteError("snapshot", "the leader has another snapshot by now")
        while not transfer.is_complete:
            piece = await _frame(connection, clock)
            await write(transfer.add(piece), piece)
    finally:
        await connection.aclose()


async def _frame(connection: PeerConnection, clock: Clock) -> bytes:
    """The next frame. Errors: RemoteError if none comes in time."""
    with clock.move_on_after(FRAME_TIMEOUT_S) as waiting:
        frame = await connection.receive()
    if waiting.cancelled_caught or not frame:
        raise RemoteError("snapshot", "the leader did not send the snapshot")
    return frame
