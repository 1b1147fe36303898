"""Writes the state directory of the first node of a restored cluster. All functions block."""

from __future__ import annotations

import time
from pathlib import Path

from muster.base.files import Files, write_atomically
from muster.base.identity import load_or_create
from muster.base.world import SystemEntropy
from muster.control.cli.context import Context
from muster.shared import disk
from muster.store.commands import manifest as m
from muster.store.commands.recovery import warn_of_clock
from muster.store.disaster_recovery import read_voter, restore
from muster.store.disk.backups import Backup
from muster_protocol.control.backups import RESTORED
from muster_protocol.errors import StorageCorrupt
from muster_protocol.shared.entries import Replica
from muster_protocol.store.commands import Done, Get, Put
from muster_protocol.types import ClusterId


def read_shared(backup: Path, manifest: m.Manifest) -> Replica:
    """The shared data in a backup. Errors: StorageCorrupt, OSError."""
    if manifest.shared is None:
        return Replica()
    return disk.decode_replica(b"".join(m.verified(backup / m.SHARED, manifest.shared)))


def restored_cluster(files: Files, backup_id: str) -> str:
    """The id of this directory's cluster, if that was restored from this backup; else ""."""
    try:
        voter = read_voter(files)
    except StorageCorrupt:
        return ""  # a reason to restore
    if voter is None:
        return ""
    result = voter.registry.read(Get(RESTORED))
    entry = result.entry if isinstance(result, Done) else None
    return voter.superblock.cluster if entry and entry.value == backup_id.encode() else ""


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
