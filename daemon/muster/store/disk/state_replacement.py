"""Replace the whole state in a state directory in one atomic step.

The state of a node belongs to one cluster and one journal generation; the superblock names both,
and the journal repeats them. A recovery or a restore needs a new journal and a new superblock. A
crash between writing the two would leave files that do not fit together. So the replacement has
three steps:

1. `Staged` writes the new files durably under names that nothing reads: each name ends in
   `.life-<new generation>`. The agents' database has the generation in its real name.
2. `activate` replaces the superblock. This is the commit point.
3. `finish_replacement` moves the old files aside and gives the new ones their real names. It runs
   right after step 2, and again at every start, in case a crash came between. If step 2 never
   happened, it removes the staged files.

Old files are never deleted. They are renamed to `aside-<generation>.<name>`; renaming them back
while no daemon runs undoes the replacement.

`rejoin` puts the state aside without a new one: the node stays a member of a cluster, has no
journal, and no longer takes part in founding one. It first records which cluster that is. That is
the commit point, and `finish_replacement` carries it out. Rejected: moving the superblock aside
first. A crash after that left snapshots of the old state in place, and the new cluster's journal
would have taken them for its own.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated, Final

import msgspec

from muster.base.files import TEMPORARY, AppendFile, Files, ReadFile, write_atomically
from muster.base.page_database import PageDatabase
from muster.base.records import encode_record, scan_records
from muster.store.disk.journal import is_segment
from muster.store.disk.page_files import database_name, is_page_file
from muster.store.disk.superblock import (
    SUPERBLOCK_NAME,
    Superblock,
    is_incoming,
    is_snapshot,
    read_superblock,
    write_superblock,
)
from muster_protocol.base.wire.framing import Decoder, encode
from muster_protocol.base.wire.raft import Generation
from muster_protocol.errors import RemoteError, StorageCorrupt
from muster_protocol.types import NO_CLUSTER, ClusterId, HexId

CLUSTER_NAME: Final = "cluster"
"""Names the cluster of a node that has no journal."""

FOUNDING_NAME: Final = "consistency.bootstrap.rec"
"""This node's promises from the founding of a cluster."""

WITNESS_NAME: Final = "consistency.witness.rec"
"""This node's promises as a witness."""

ANCESTORS_NAME: Final = "ancestors"
ANCESTORS_MAX: Final = 64
"""How many earlier clusters are remembered; the oldest are dropped first."""

REJOINING_NAME: Final = "rejoining"

_KIND = 0x40
_REJOINING_KIND = 0x41
STAGED_FILES: Final = 3
"""How many files a new state consists of: journal, snapshot, ancestors."""


class Ancestors(msgspec.Struct, frozen=True, array_like=True):
    """The clusters from which this node's cluster was recovered, or which this node left for it;
    newest last."""

    format: int
    clusters: Annotated[tuple[HexId, ...], msgspec.Meta(max_length=ANCESTORS_MAX)]


class Rejoining(msgspec.Struct, frozen=True, array_like=True):
    """The record by which `finish_replacement` makes this node a member of `cluster` and puts all
    other state aside."""

    format: int
    token: Generation
    """Part of the names of the files that are put aside."""
    cluster: HexId
    ancestors: Annotated[tuple[HexId, ...], msgspec.Meta(max_length=ANCESTORS_MAX)]


_ANCESTORS: Decoder[Ancestors] = Decoder(Ancestors)
_REJOINING: Decoder[Rejoining] = Decoder(Rejoining)
_CLUSTER: Decoder[HexId] = Decoder(HexId)


class Staged:
    """A view of the directory in which a file that is renamed into place counts only after
    `finish_replacement`.

    It works for every writer that makes a file durable first and renames it afterwards.
    """

    def __init__(self, files: Files, generation: str) -> None:
        self._files = files
        self._generation = generation
        self._suffix = _suffix(generation)

    def abandon(self) -> None:
        """Remove the staged files: the replacement does not happen."""
        for name in self._files.names():
            if name.endswith(self._suffix) or name.startswith(database_name(self._generation)):
                self._files.remove(name)
        self._files.remove(_aside(self._generation, SUPERBLOCK_NAME))

    def describe(self, name: str) -> str:
        return self._files.describe(name)

    def names(self) -> list[str]:
        return self._files.names()

    def read(self, name: str) -> bytes | None:
        return self._files.read(name)

    def open(self, name: str) -> ReadFile | None:
        return self._files.open(name)

    def append(self, name: str) -> AppendFile:
        return self._files.append(name)

    def truncate(self, name: str, size: int) -> None:
        self._files.truncate(name, size)

    def rename(self, old: str, new: str) -> None:
        self._files.rename(old, new + self._suffix)

    def remove(self, name: str) -> None:
        self._files.remove(name)

    def sync_directory(self) -> None:
        self._files.sync_directory()

    def reserve(self, name: str, size_bytes: int) -> None:
        self._files.reserve(name, size_bytes)

    def database(self, name: str) -> PageDatabase:
        return self._files.database(name)

    def free_bytes(self) -> int:
        return self._files.free_bytes()


def activate(files: Files, new: Superblock) -> None:
    """Activate the new state by replacing the superblock. The `STAGED_FILES` files must already be
    durable. Blocks.

    Errors: StorageError; then either the old state or the new one is in force.
    """
    old_superblock = files.read(SUPERBLOCK_NAME)
    if old_superblock is not None:
        write_atomically(files, _aside(new.generation, SUPERBLOCK_NAME), old_superblock)
    write_superblock(files, new)
    finish_replacement(files)


def stage_ancestors(files: Files, generation: str, old: ClusterId | None) -> None:
    """Stage the list of earlier clusters. `old`: the cluster that the new one continues, if any.
    Blocks."""
    continued = () if old is None else (old,)
    clusters = (*read_ancestors(files), *continued)[-ANCESTORS_MAX:]
    _write_ancestors(Staged(files, generation), clusters)


def finish_replacement(files: Files) -> Superblock | None:
    """Finish a replacement that `activate` or `rejoin` began, and remove the remains of one that
    did not happen. Returns the superblock in force, if there is one. Blocks.

    Call it before anything else reads the directory, and while nobody else writes there.

    Errors: StorageError, StorageCorrupt.
    """
    _remove_unfinished(files)
    _finish_rejoining(files)
    superblock = read_superblock(files)
    if superblock is not None:
        _finish_activation(files, superblock)
    return superblock


def _remove_unfinished(files: Files) -> None:
    """Remove the files that a process had not renamed into place when it ended: nothing reads them,
    and a snapshot may take hundreds of megabytes. Names that begin with a dot stay: somebody may be
    writing a backup into this directory right now."""
    for name in files.names():
        is_temporary = TEMPORARY in name if is_page_file(name) else name.endswith(TEMPORARY)
        if is_incoming(name) or (is_temporary and not name.startswith(".")):
            files.remove(name)


def is_replacement_finished(names: Sequence[str]) -> bool:
    """True if `finish_replacement` has nothing to do in a directory with these files."""
    return not any(name == REJOINING_NAME or _SUFFIX in name for name in names)


def _finish_activation(files: Files, superblock: Superblock) -> None:
    """Put the old files aside, but only while all staged files still have their staged names. As
    soon as one has its real name, the old files are already aside, and real names belong to new
    files."""
    suffix = _suffix(superblock.generation)
    staged = [name for name in files.names() if name.endswith(suffix)]
    if len(staged) == STAGED_FILES:
        _put_aside(files, superblock.generation)
        files.sync_directory()
    for name in staged:
        files.rename(name, name.removesuffix(suffix))
    abandoned = [name for name in files.names() if _SUFFIX in name and name not in staged]
    for name in abandoned:
        generation = name.partition(_SUFFIX)[2]
        files.remove(_aside(generation, SUPERBLOCK_NAME))
        files.remove(database_name(generation))
        files.remove(name)
    if staged or abandoned:
        files.sync_directory()


def rejoin(files: Files, cluster: ClusterId, *, token: str, old: ClusterId) -> None:
    """Put journal, snapshots and superblock, or a witness's promises, aside, and make this node a
    member of `cluster`. `token`: 16 fresh hexadecimal digits for the names. `old`: the previous
    cluster, or "". Blocks.

    Errors: StorageError: the old state stays in force, or the next start does the rest;
    StorageCorrupt.
    """
    finish_replacement(files)
    clusters = [
        ancestor for ancestor in (*read_ancestors(files), old) if ancestor and ancestor != cluster
    ]
    ancestors = tuple(dict.fromkeys(clusters))[-ANCESTORS_MAX:]
    record = encode_record(_REJOINING_KIND, encode(Rejoining(1, token, cluster, ancestors)))
    write_atomically(files, REJOINING_NAME, record)
    _finish_rejoining(files)


def _finish_rejoining(files: Files) -> None:
    """Errors: StorageError, StorageCorrupt."""
    data = files.read(REJOINING_NAME)
    if data is None:
        return
    path = files.describe(REJOINING_NAME)
    try:
        rejoining = _REJOINING.decode(scan_records(data, path=path)[0][1])
    except (RemoteError, IndexError) as error:
        raise StorageCorrupt(f"{path}: does not say what this node is to become") from error
    _write_ancestors(files, rejoining.ancestors)
    write_atomically(files, CLUSTER_NAME, rejoining.cluster.encode("ascii"))
    _rename_aside(files, SUPERBLOCK_NAME, rejoining.token)
    _put_aside(files, rejoining.token)
    files.sync_directory()
    files.remove(REJOINING_NAME)
    files.sync_directory()


def read_cluster(files: Files) -> ClusterId:
    """The cluster of a node that has no journal; "" for none. Blocks. Errors: StorageError,
    StorageCorrupt."""
    data = files.read(CLUSTER_NAME)
    if data is None:
        return NO_CLUSTER
    path = files.describe(CLUSTER_NAME)
    try:
        return ClusterId(_CLUSTER.decode(encode(data.decode("ascii"))))
    except (UnicodeDecodeError, RemoteError) as error:
        raise StorageCorrupt(
            f"{path}: not a cluster's id. Delete the file, and the node looks for its cluster again"
        ) from error


def read_ancestors(files: Files) -> tuple[ClusterId, ...]:
    """The clusters to which this node belonged before. Blocks. Errors: StorageCorrupt."""
    data = files.read(ANCESTORS_NAME)
    if data is None:
        return ()
    path = files.describe(ANCESTORS_NAME)
    try:
        ancestors = _ANCESTORS.decode(scan_records(data, path=path)[0][1])
    except (RemoteError, IndexError) as error:
        raise StorageCorrupt(f"{path}: not a list of clusters") from error
    return tuple(ClusterId(cluster) for cluster in ancestors.clusters)


def _write_ancestors(files: Files, clusters: tuple[str, ...]) -> None:
    data = encode_record(_KIND, encode(Ancestors(1, clusters)))
    write_atomically(files, ANCESTORS_NAME, data)


def _put_aside(files: Files, token: str) -> None:
    _rename_aside(files, FOUNDING_NAME, token)
    _rename_aside(files, WITNESS_NAME, token)  # its promises belonged to the old cluster
    for name in files.names():
        is_old_database = is_page_file(name) and not name.startswith(database_name(token))
        if is_segment(name) or is_snapshot(name) or is_old_database:
            _rename_aside(files, name, token)


def _rename_aside(files: Files, name: str, token: str) -> None:
    if name in files.names():
        files.rename(name, _aside(token, name))


_SUFFIX: Final = ".life-"


def _suffix(generation: str) -> str:
    return _SUFFIX + generation


def _aside(token: str, name: str) -> str:
    return f"aside-{token}.{name}"
