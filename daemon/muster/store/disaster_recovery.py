"""Begin a new cluster with the state of a lost one, or with a backup, on a node that does not run.

`recover` uses what this node's directory holds: its snapshot and the whole log after it, committed
or not. A leader that was elected now would commit all of it, too. `restore` uses a backup. Both
make this node the only voter of a new cluster, which the other nodes then join.

To find out which survivor has the most data, `read_voter` and `witness_survey` read what a
directory holds, and `store.raft.survivors` compares the survivors.

**Why a new cluster id.** The lost nodes may come back. They are a majority of the old electorate
and would go on as if nothing had happened. Nodes of different clusters accept nothing from each
other. For the same reason a restore leaves the old cluster alone: an operator may try out a backup
while the old cluster still runs.

**Why revisions jump.** The lost nodes may have acknowledged revisions that this state does not
contain. If the new cluster gave the same revisions to other changes, a `cas` with a revision from
the lost history would change the wrong value, and fencing tokens would fall. `store.revisions` has
the rule.

Rejected: writing a forced electorate into the old cluster's log (etcd's `--force-new-cluster`,
Consul's `peers.json`). With the same cluster id, the old majority would still be one.
"""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable, Sequence
from typing import Final

import msgspec

from muster.base.files import TEMPORARY, Files
from muster.base.page_database import PageDatabase
from muster.base.world import Entropy
from muster.runtime.executor import read_record
from muster.store.disk import page_files, state_replacement
from muster.store.disk.backups import Backup
from muster.store.disk.journal import Journal, Recovered, engine_entry, is_segment, sequence_of
from muster.store.disk.recovery import read_journal, write_log
from muster.store.disk.superblock import (
    MARK_KEY_BYTES,
    PAGED_FORMAT,
    SUPERBLOCK_FORMAT,
    SnapshotStore,
    Superblock,
    read_superblock,
)
from muster.store.paging.policy import PagingPolicy
from muster.store.raft.engine import FIRST_ENTRY
from muster.store.replica import stored_state, with_log
from muster_protocol.base import features
from muster_protocol.base.wire.framing import encode
from muster_protocol.base.wire.raft import Configuration, Entry, Reconfiguration, Voter
from muster_protocol.errors import LocalError, RemoteError, StorageCorrupt, StorageError
from muster_protocol.limits import VOTER_NUMBERS
from muster_protocol.membership.peers import Peer, peers_in
from muster_protocol.store.commands import Command, Done, KeyValue, Put
from muster_protocol.store.losses import Loss
from muster_protocol.store.pages import PageName, Span, spans_of
from muster_protocol.store.raft.survivors import Survey, sole_voter
from muster_protocol.store.raft.translation import call_of
from muster_protocol.store.raft.witness import load_promises
from muster_protocol.store.registry import Registry
from muster_protocol.store.replay import Replay
from muster_protocol.store.revisions import first_revision
from muster_protocol.store.slices import Captured
from muster_protocol.store.usage import STATES
from muster_protocol.store.versions import ReleaseTooOld, check_release
from muster_protocol.types import ClusterId, NodeId

PEERS_NAME: Final = "discovery.peers.rec"

RESTORED_TERM: Final = 1
RESTORED_INDEX: Final = 100
"""Where the log of a restored cluster begins. It must not begin at index 1 as a founded one does.
The journal of a node that joins has exactly that first entry. The leader would take it for the
beginning of its own log, send only the entries after it, and never the snapshot, which has all the
data."""

_IMPORTING: Final = PagingPolicy()

AfterSlice = Callable[[Registry], None]


# --- what a directory holds -----------------------------------------------------------------------


class StoredVoter(msgspec.Struct, frozen=True):
    """The contents of a voter's or learner's directory."""

    superblock: Superblock
    journal: Journal
    registry: Registry
    """The state with the whole log applied."""
    is_damaged: bool = False
    loss: Loss = Loss()
    """The agents that damaged pages have cost."""
    uncertain: list[str] = []
    """The other keys whose last changes could not be replayed with certainty (`Replay`)."""

    def survey(self, name: str) -> Survey:
        """The facts for a comparison with other survivors. `name`: the name of this node."""
        journal = self.journal
        electorate = self.journal.configuration
        manifest = journal.manifest
        return Survey(
            name=name,
            node=self.superblock.node,
            cluster=self.superblock.cluster,
            generation=self.superblock.generation,
            term=journal.current_term,
            last_term=journal.term_at(journal.last_index) or 0,
            last_index=journal.last_index,
            committed_index=manifest.last.index if manifest is not None else 1,
            revision=self.registry.revision,
            keys=len(self.registry),
            voters=electorate.voters,
            learners=electorate.learners,
            electorate_index=electorate.index,
            witness=electorate.witness,
        )


def witness_survey(files: Files, name: str) -> Survey | None:
    """The survey of a witness's directory; None if this directory is not a witness's. Blocks.

    Errors: StorageCorrupt, StorageError.
    """
    path = files.describe(state_replacement.WITNESS_NAME)
    promises = load_promises(read_record(files, state_replacement.WITNESS_NAME), path=path)
    if promises is None:
        return None
    return Survey(
        name=name,
        node=promises.node,
        cluster=promises.cluster,
        generation=promises.generation,
        term=promises.term,
        last_term=promises.mark_term,
        last_index=promises.mark_index,
        committed_index=0,
        revision=0,
        keys=0,
        voters=(),
        electorate_index=0,
        is_witness=True,
    )


def read_voter(files: Files, *, salvages: bool = False) -> StoredVoter | None:
    """Read journal and snapshot; None if this node has no journal. Blocks. It changes nothing,
    except that it finishes a replacement of the state which had begun before. `salvages`: verify
    all pages, and go on without the damaged ones.

    Errors: StorageCorrupt, StorageError, ReleaseTooOld.
    """
    superblock = state_replacement.finish_replacement(files)
    if superblock is None or superblock.is_retired:
        return None
    store = SnapshotStore(files)
    manifest = store.newest()
    journal = read_journal(files, superblock, manifest)
    applied = manifest.last.index if manifest is not None else 1
    registry = stored_state(store, manifest)
    registry.paged.cache.read = page_files.offline_reader(files, superblock.generation)
    entries = journal[applied + 1 - journal.first_index :]
    if not (spans := _damaged_spans(registry) if salvages else []):
        return StoredVoter(superblock, journal, with_log(registry, applied, entries))
    replay = Replay.of(registry.capture())
    replay.lose(spans)
    with_log(replay, applied, entries)
    loss = replay.loss
    replay.mark_incomplete(loss)
    damaged = {STATES + agent for agent in loss.agents}
    uncertain = [key for key in replay.uncertain if key not in damaged]
    return StoredVoter(superblock, journal, replay, True, loss, uncertain)


def _damaged_spans(registry: Registry) -> list[Span]:
    table = registry.paged
    damaged: set[PageName] = set()
    for batch in page_files.batches(list(filter(None, table.names))):
        try:
            table.cache.read(batch)
        except page_files.PagesDamaged as error:
            damaged.update(error.names)
    return spans_of(table.firsts, table.names, damaged)


def stored_peers(files: Files) -> tuple[Peer, ...]:
    """The names and last addresses of other nodes, which may be out of date; none if this cannot be
    read. Blocks."""
    try:
        return peers_in(read_record(files, PEERS_NAME) or b"")
    except (RemoteError, StorageError):
        return ()


def state_of(
    backup: Backup,
    keeps: Callable[[KeyValue], bool] | None = None,
    after_slice: AfterSlice | None = None,
) -> Registry:
    """The state that a backup holds. `keeps` sees each entry, and selects those that it gets.

    Errors: StorageCorrupt; ReleaseTooOld if its cluster used more than this release knows.
    """
    try:
        registry = Registry.restore(backup.slices, keeps, after_slice)
    except RemoteError as error:
        raise StorageCorrupt(f"the backup holds no valid data: {error}") from error
    if registry.revision != backup.header.revision:
        raise StorageCorrupt("the data in the backup does not match the revision in its header")
    check_release(registry.version)
    return registry


# --- the new cluster ------------------------------------------------------------------------------


def recover(files: Files, stored: StoredVoter, entropy: Entropy, *, wall: float) -> Superblock:
    """Begin a new cluster with the `stored` state, and this node as its only voter. Blocks.

    Errors: StorageError. The superblock says then whether the old state or the new one is in force.
    """
    old = stored.superblock
    journal = stored.journal
    new = msgspec.structs.replace(
        old,
        cluster=entropy.token_bytes(16).hex(),
        generation=entropy.token_bytes(8).hex(),
        mark_key=entropy.token_bytes(MARK_KEY_BYTES),
        enlisted_index=0,
    )
    term = journal.current_term + 1
    previous = journal.entry_at(journal.last_index)
    if previous.index == FIRST_ENTRY[1]:
        # A joining node's journal has the same entry: see `RESTORED_INDEX`.
        previous = Entry(FIRST_ENTRY[0], previous.index + 1, term)
    voter = Voter(new.node, new.generation)
    electorate = sole_voter(journal.configuration, voter, previous.index + 1)
    state = stored.registry
    first = first_revision(state.revision, written_wall=state.written_wall, wall=wall)
    state.skip_revisions(first - state.revision)
    load = functools.partial(Registry.restore, state.capture().slices(), None)
    return _begin(files, new, load, electorate, previous, term, old=ClusterId(old.cluster))[0]


def restore(
    files: Files,
    me: NodeId,
    backup: Backup,
    entropy: Entropy,
    *,
    wall: float,
    cluster: str = "",
    mark: Put | None = None,
) -> tuple[Superblock, int]:
    """Begin a new cluster with the state of a backup, and this node as its only voter. Blocks.
    Returns also the first revision of the new cluster. Older state in the directory is put aside.
    `cluster`: its new, random id, if the caller needed that before. `mark`: a record to add.

    Errors: as `state_of`, and as `recover`.
    """

    def load(after_slice: AfterSlice) -> Registry:
        state = state_of(backup, after_slice=after_slice)
        if mark is not None:
            session = entropy.token_bytes(16).hex()
            result = state.apply(Command(session, 1, state.revision, backup.header.wall, mark))
            if not isinstance(result, Done):
                raise LocalError(
                    "the store in this backup is full: restore it with muster store restore"
                )
        known = max(state.revision, former_revision)
        first = first_revision(known, written_wall=backup.header.wall, wall=wall)
        state.skip_revisions(first - state.revision)
        return state

    state_replacement.finish_replacement(files)
    former_revision = _stored_revision(files)
    new = Superblock(
        SUPERBLOCK_FORMAT,
        me,
        cluster or entropy.token_bytes(16).hex(),
        entropy.token_bytes(8).hex(),
        entropy.token_bytes(MARK_KEY_BYTES),
    )
    size = backup.header.voters if backup.header.voters in VOTER_NUMBERS else 0
    electorate = Configuration((Voter(me, new.generation),), RESTORED_INDEX + 1, size=size)
    previous = Entry(FIRST_ENTRY[0], RESTORED_INDEX, RESTORED_TERM)
    return _begin(files, new, load, electorate, previous, RESTORED_TERM, old=None)


def _stored_revision(files: Files) -> int:
    """The revision of the state that a restore replaces; 0 if there is none that can be read."""
    try:
        voter = read_voter(files)
    except (StorageCorrupt, StorageError, ReleaseTooOld):  # each is a reason to restore
        return 0
    return voter.registry.revision if voter is not None else 0


def _begin(
    files: Files,
    new: Superblock,
    load: Callable[[AfterSlice], Registry],
    electorate: Configuration,
    previous: Entry,
    term: int,
    *,
    old: ClusterId | None,
) -> tuple[Superblock, int]:
    """Replace the directory's state by a snapshot of what `load` returns, and a log of two entries:
    `previous`, and the electorate. `old`: the cluster that the new one continues. Returns the
    superblock and the revision. Errors: as `recover`."""
    last = Entry(call_of(encode(Reconfiguration(electorate))), electorate.index, term)
    log = Recovered(electorate, [engine_entry(previous), engine_entry(last)], term, new.node)
    staged = state_replacement.Staged(files, new.generation)
    try:
        database = page_files.database_name(new.generation)
        with contextlib.closing(files.database(database + TEMPORARY)) as pages:
            captured = _import(load, pages)
        SnapshotStore(staged).write(
            captured.slices(), previous=previous, last=last, configuration=electorate
        )
        if captured.names_pages:
            page_files.put_in_place(files, database)
            new = msgspec.structs.replace(new, format=PAGED_FORMAT)
        write_log(staged, new, log, next_sequence(files.names()))
        state_replacement.stage_ancestors(files, new.generation, old)
        state_replacement.activate(files, new)
    except LocalError:
        if read_superblock(files) != new:
            staged.abandon()
        raise
    return new, captured.revision


def _import(load: Callable[[AfterSlice], Registry], database: PageDatabase) -> Captured:
    """Load a state, and write the agents' data as it comes. That of an earlier cluster version
    stays in the snapshot, where earlier releases can read it."""

    def is_paged(state: Registry) -> bool:
        return features.PAGES.in_cluster(state.version) and state.paged.size > 0

    def write_pages(state: Registry, left_bytes: int = _IMPORTING.write_bytes) -> None:
        if is_paged(state):
            state.paged.open_bytes_max = _IMPORTING.open_bytes
        cache = state.paged.cache
        while cache.unwritten_bytes > left_bytes:
            pages = cache.next_to_write(_IMPORTING.write_bytes)
            database.write(pages)
            cache.written(pages)
            cache.trim(0)

    state = load(write_pages)
    captured = state.capture(names_pages=is_paged(state))
    write_pages(state, 0)
    return captured


def next_sequence(names: Sequence[str]) -> int:
    """The sequence number for a segment that follows all of these files."""
    return max((sequence_of(name) for name in names if is_segment(name)), default=0) + 1
