"""Writes the state directory of the first node of a restored cluster. All functions block."""

from __future__ import annotations

import time
from pathlib import Path

from muster.base.files import Files, write_atomically
from muster.base.identity import load_or_create
from muster.base.world import SystemEntropy
from muster.client.errors import Conflict
from muster.control.cli.context import Context
from muster.shared import disk
from muster.store.commands import manifest as m
from muster.store.commands.recovery import warn_of_clock
from muster.store.disaster_recovery import RESTORED_INDEX, read_voter, restore
from muster.store.disk.backups import Backup
from muster_protocol.blobs.durable.collection import is_held
from muster_protocol.control.backups import RESTORED
from muster_protocol.errors import StorageCorrupt
from muster_protocol.programs.records import CLUSTER
from muster_protocol.shared.entries import Replica
from muster_protocol.store.commands import Put
from muster_protocol.store.versions import ReleaseTooOld
from muster_protocol.types import ClusterId


def read_shared(backup: Path, manifest: m.Manifest) -> Replica:
    """The shared data in a backup. Errors: StorageCorrupt, OSError."""
    if manifest.shared is None:
        return Replica()
    return disk.decode_replica(b"".join(m.verified(backup / m.SHARED, manifest.shared)))


def restored_cluster(files: Files, backup_id: str, context: Context) -> str:
    """The id of this directory's cluster, if its restore from this backup has begun; else "".
    Errors: Conflict if that restore is over, because the cluster may have other data by now."""
    try:
        voter = read_voter(files)
    except (StorageCorrupt, ReleaseTooOld):
        return ""  # each is a reason to restore
    if voter is None:
        return ""
    mark = voter.registry.entry(RESTORED)
    if mark is None or mark.value != backup_id.encode():
        return ""
    cluster = voter.superblock.cluster
    if voter.journal.last_index == RESTORED_INDEX + 1:  # its daemon has never led
        return cluster
    anew = f"to go back to the backup, move {files.describe('')} away on each host, and repeat this"
    if not is_held(voter.registry.entry(CLUSTER), cluster):
        raise Conflict(
            f"cluster {cluster[:8]} was restored from this backup, and has run since; "
            "nothing changed",
            f"to go on with it, start musterd; {anew}",
        )
    context.terminal.note(f"an earlier run has made this cluster, and its data stay; {anew}")
    return cluster


def found_cluster(
    files: Files, store: Backup, shared: Replica, context: Context, *, backup_id: str, machine: str
) -> str:
    """Bootstrap a new cluster, and return its id. The store comes last, because it marks the step
    as done. Errors: StorageError."""
    entropy = SystemEntropy()
    identity, _ = load_or_create(files, entropy, machine=machine)
    cluster = ClusterId(entropy.token_bytes(16).hex())
    if former := files.read(disk.NAME):
        write_atomically(files, f"aside-{cluster[:16]}.{disk.NAME}", former)
    write_atomically(files, disk.NAME, disk.encode_replica(shared, cluster))
    mark = Put(RESTORED, backup_id.encode())
    wall = time.time()
    me = identity.node_id
    _, revision = restore(files, me, store, entropy, wall=wall, cluster=cluster, mark=mark)
    warn_of_clock(revision, context, wall=wall)
    return cluster
