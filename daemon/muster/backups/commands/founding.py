"""Writes the state directory of the first node of a restored cluster. All functions block."""

from __future__ import annotations

from pathlib import Path

import msgspec

from muster.backups.commands import manifest as m
from muster.base.files import Files, write_atomically
from muster.base.identity import load_or_create
from muster.base.world import SystemEntropy
from muster.shared import disk
from muster.store.disaster_recovery import read_voter, restore, state_of
from muster.store.disk.backups import Backup, read_backup
from muster_protocol.control.backups import RESTORED
from muster_protocol.errors import LocalError, StorageCorrupt
from muster_protocol.shared.entries import Replica
from muster_protocol.store.commands import Command, Done, Get, Put
from muster_protocol.store.registry import Registry
from muster_protocol.types import ClusterId


class LoadedStore(msgspec.Struct, frozen=True):
    """The backup of a store, and the state with which the new cluster begins."""

    backup: Backup
    state: Registry


def read_parts(backup: Path, manifest: m.Manifest) -> tuple[LoadedStore, Replica]:
    """The store, with the id of this backup in it, and the shared data. Errors: StorageCorrupt,
    LocalError, OSError."""
    store = read_backup(backup / m.STORE)
    shared = Replica()
    if manifest.shared is not None:
        shared = disk.decode_replica(b"".join(m.verified(backup / m.SHARED, manifest.shared)))
    state = state_of(store)
    put = Put(RESTORED, manifest.store.sha256.encode())
    session = SystemEntropy().token_bytes(16).hex()
    result = state.apply(Command(session, 1, state.revision, store.header.wall, put))
    if not isinstance(result, Done):
        raise LocalError("the store in this backup is full: restore it with muster store restore")
    return LoadedStore(store, state), shared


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


def found_cluster(files: Files, store: LoadedStore, shared: Replica, *, machine: str) -> str:
    """Bootstrap a new cluster, and return its id. The store comes last, because it marks the step
    as done. Errors: StorageError."""
    entropy = SystemEntropy()
    identity, _ = load_or_create(files, entropy, machine=machine)
    cluster = ClusterId(entropy.token_bytes(16).hex())
    if former := files.read(disk.NAME):
        write_atomically(files, f"aside-{cluster[:16]}.{disk.NAME}", former)
    write_atomically(files, disk.NAME, disk.encode_replica(shared, cluster))
    restore(files, identity.node_id, store.backup, entropy, cluster=cluster, state=store.state)
    return cluster
