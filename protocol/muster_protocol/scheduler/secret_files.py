"""The secret files of programs, sealed (encrypted and authenticated) in the replicated store.

Journals, Raft snapshots, backups and flight records hold the store's values, and operators copy
those. So a daemon seals a file before it enters the log, with a key that is derived from the
cluster's secret:

     0   1  format
     1   3  key id: which of the cluster's secrets
     4  12  nonce: random
    16   n  AES-256-GCM-SIV; the associated data is the store's key, so that nobody who can write
            the store gives one program the file of another

**When the cluster's secret is rotated**, both secrets are in every keyring for a while, and open
the files. As soon as the new one is in use, the leader seals the files with it again (`resealed`).
`muster keys remove` refuses to remove the old one before.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from cryptography.exceptions import InvalidTag

from muster_protocol.base.crypto.sealing import PacketKeys
from muster_protocol.errors import LocalError
from muster_protocol.programs.records import SECRETS, secret_key
from muster_protocol.scheduler.stored import items
from muster_protocol.store.commands import Done, Get, KeyValue, Operation, Put, StoreResult

FORMAT: Final = b"\1"
NONCE_BYTES: Final = 12

Read = Callable[[Operation], StoreResult]
"""Reads one node's replica of the store."""


def seal(keys: PacketKeys, key: str, content: bytes, *, nonce: bytes) -> bytes:
    """The stored value for a file. `key`: its key in the store. `nonce`: 12 random bytes."""
    assert len(nonce) == NONCE_BYTES
    sealed = keys.primary.file_cipher().encrypt(nonce, content, key.encode())
    return FORMAT + bytes.fromhex(keys.primary.id) + nonce + sealed


def unseal(keys: PacketKeys, key: str, value: bytes) -> bytes:
    """The content of a stored file. Errors: LocalError if no secret of this cluster opens it."""
    file = display_name(key)
    cipher_key = keys.find(value[1:4])
    if value[:1] != FORMAT or cipher_key is None:
        raise LocalError(
            f"the secret file {file} was sealed with key {sealed_with(value)}, which this cluster "
            "does not have: store it again"
        )
    try:
        return cipher_key.file_cipher().decrypt(value[4:16], value[16:], key.encode())
    except (InvalidTag, ValueError) as error:
        raise LocalError(f"the secret file {file} is damaged: store it again") from error


def display_name(key: str) -> str:
    """PROGRAM/FILE, without the id of its contents."""
    parts = key.removeprefix(SECRETS).split("/")
    return f"{parts[0]}/{parts[-1]}"


def sealed_with(value: bytes) -> str:
    """The id of the cluster's secret with which a stored file is sealed."""
    return value[1:4].hex()


def contents(
    keys: PacketKeys, name: str, files: tuple[str, ...], read: Read, secrets_id: str = ""
) -> dict[str, bytes]:
    """The secret files of a program. Errors: LocalError if one is missing or cannot be opened."""
    by_file = {}
    for file in files:
        key = secret_key(name, file, secrets_id)
        stored = read(Get(key))
        if not isinstance(stored, Done) or stored.entry is None:
            raise LocalError(f"the secret file {name}/{file} is missing: store it again")
        by_file[file] = unseal(keys, key, stored.entry.value)
    return by_file


def resealed(keys: PacketKeys, read: Read, *, fresh_nonce: Callable[[], bytes]) -> list[Put]:
    """The changes of the store after which all files are sealed with the secret in use. A file that
    no secret opens stays as it is."""
    return [
        Put(item.key, seal(keys, item.key, content, nonce=fresh_nonce()), item.revision)
        for item in items(read, SECRETS)
        if (content := _outdated(keys, item)) is not None
    ]


def _outdated(keys: PacketKeys, item: KeyValue) -> bytes | None:
    """The content of a file that another secret than the one in use has sealed."""
    if sealed_with(item.value) == keys.primary.id:
        return None
    try:
        return unseal(keys, item.key, item.value)
    except LocalError:
        return None
