"""Garbage collection of durable blobs: first the leader deletes a record, then each host its file.

**Records.** A blob is in use while a pin covers its owner, or a stored version of its owner has its
digest. The digest is searched in the encoded versions. So a field that a later release adds counts
too, and a false match only keeps a blob longer. Reference counts were rejected: every writer of
versions, including the scheduler, would have to keep them right.

A new reference always comes with a change of the program's record, or under a pin. So a deletion is
conditional on the revisions of both, and is safe however old the state is from which it was
planned. `records.reference` is the other half of this race.

**Files.** A record is committed before any of its files exists. So a file is garbage if a
linearizable read, which began after the file was seen, finds no record.

Nothing is deleted while programs are on hold. The store is then from a backup or from one survivor,
and the operator may still replace it with a newer one.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterable, Iterator

from muster_protocol.blobs.durable.records import (
    ALL_OWNERS,
    BLOB_RECORDS,
    BLOBS,
    LAST_PIN,
    PINS,
    BlobFile,
)
from muster_protocol.programs.history import history_key
from muster_protocol.programs.records import CLUSTER, PROGRAMS, ROLLOUTS, UNDO
from muster_protocol.store.commands import (
    Condition,
    Delete,
    Done,
    Get,
    KeyValue,
    Operation,
    StoreResult,
    Transaction,
)
from muster_protocol.store.listing import items

Read = Callable[[Operation], StoreResult]


def is_held(home: KeyValue | None, cluster: str) -> bool:
    """Whether the programs are on hold in this cluster. `home`: the entry of `CLUSTER`."""
    return home is not None and home.value != cluster.encode()


def record_deletions(read: Read, cluster: str) -> Iterator[Transaction]:
    """One transaction for each unused record. `read` must show one revision throughout."""
    pinned = {entry.value.decode() for entry in items(read, PINS)}
    if ALL_OWNERS in pinned or is_held(_entry(read, CLUSTER), cluster):
        return
    files = (BLOB_RECORDS.decode(entry.value).file for entry in items(read, BLOBS))
    for owner, owned in itertools.groupby(files, lambda file: file.owner):
        if owner in pinned:
            continue
        versions = _encoded_versions(read, owner)
        for file in owned:
            if file.sha256.encode() not in versions:
                guards = (file.key, PROGRAMS + owner, LAST_PIN)
                conditions = tuple(_is_unchanged(read, key) for key in guards)
                yield Transaction(conditions, (Delete(file.key),))


def orphans(files: Iterable[BlobFile], entries: Iterable[KeyValue]) -> list[BlobFile]:
    """The files without a record. `entries`: all records, read after the files were listed."""
    recorded = {BLOB_RECORDS.decode(entry.value).file for entry in entries}
    return [file for file in files if file not in recorded]


def _encoded_versions(read: Read, owner: str) -> bytes:
    entries = [_entry(read, prefix + owner) for prefix in (PROGRAMS, UNDO, ROLLOUTS)]
    entries += items(read, history_key(owner))
    return b"".join(entry.value for entry in entries if entry is not None)


def _is_unchanged(read: Read, key: str) -> Condition:
    entry = _entry(read, key)
    return Condition(key, "revision", "=", entry.revision if entry is not None else 0)


def _entry(read: Read, key: str) -> KeyValue | None:
    result = read(Get(key))
    return result.entry if isinstance(result, Done) else None
