"""Reads and changes the records of one database."""

from __future__ import annotations

import contextlib
from collections.abc import Sequence
from typing import Final

import msgspec
from msgspec.structs import replace

from muster.access.authority import new_authority
from muster.scheduler.handlers.ports import ProgramHandlerContext
from muster.store.handlers.stored_records import StoredRecords, as_error
from muster_protocol.control.postgres import PatroniValue
from muster_protocol.errors import LocalError, Refused
from muster_protocol.programs.postgres import generations as g
from muster_protocol.programs.postgres.declaration import is_database
from muster_protocol.programs.records import (
    ALLOCATIONS,
    DECODERS,
    PROGRAMS,
    Program,
    allocation_key,
    record_bytes,
    secret_key,
)
from muster_protocol.scheduler.secret_files import NONCE_BYTES, seal, unseal
from muster_protocol.store.commands import Condition, Delete, Put, Transacted, Transaction

PATRONI_CONFIG: Final = {
    "ttl": 20,  # the least that Patroni accepts
    "loop_wait": 2,
    "retry_timeout": 5,
    "failsafe_mode": True,
    "synchronous_mode": True,
    "synchronous_mode_strict": True,
    # A synchronous standby has each confirmed commit, however many unconfirmed bytes it lacks.
    "maximum_lag_on_failover": 2**50,
    "check_timeline": True,  # the key `sync` names hosts, which may return with an old directory
    "postgresql": {
        "use_pg_rewind": True,
        "remove_data_directory_on_rewind_failure": True,
        "parameters": {
            # Applications get 97, as by default. Patroni, muster and an operator keep the rest.
            "max_connections": 107,
            "superuser_reserved_connections": 10,
            "wal_sender_timeout": "5s",
            "wal_receiver_timeout": "5s",
            # Commits wait for the first standby, which fails until a new primary has its slot.
            "wal_retrieve_retry_interval": "500ms",
            "wal_keep_size": "1GB",
            "max_slot_wal_keep_size": "8GB",
            # The sessions of a dead host would keep their locks and connections for two hours.
            "tcp_keepalives_idle": 30,
            "tcp_keepalives_interval": 10,
            "tcp_keepalives_count": 3,
        },
    },
}
"""The first dynamic configuration. `patronictl edit-config` changes it."""


class Credentials(msgspec.Struct, frozen=True):
    """The database's own certificate authority, and the passwords by user."""

    authority: bytes
    passwords: dict[str, str] = {}


class StoredDatabase:
    """One database, as one request has read it. Errors of all methods: as `StoredRecords`."""

    program: Program
    database: g.Database

    def __init__(self, node: ProgramHandlerContext, name: str) -> None:
        self.records = StoredRecords(node)
        self._node = node
        self._name = name
        self._key = g.DATABASES + name
        self._revision = 0

    async def read(self) -> g.Database:
        """Read it, again after a lost race. Errors: Refused unless it is declared."""
        entry = await self.records.read(self._key)
        self._revision = entry.revision if entry else 0
        stored = g.DATABASE_RECORDS.decode(entry.value) if entry else g.Database()
        self.database = stored.in_cluster(self._node.cluster_identity.cluster)
        for item in await self.records.list_again(PROGRAMS + self._name):
            self.program = DECODERS[PROGRAMS].decode(item.value)
            if item.key == PROGRAMS + self._name and is_database(self.program):
                return self.database
        raise no_database(self._name)

    async def epochs(self) -> dict[str, int]:
        """Those of its running instances, by host."""
        names = self._node.names()
        return {
            names.get(allocation.node, ""): item.revision
            for item in await self.records.list_again(allocation_key(self._name, ""))
            if (allocation := DECODERS[ALLOCATIONS].decode(item.value)).session
        }

    async def store(self, database: g.Database, *changes: Put | Delete) -> bool:
        """False if somebody else has changed the record since `read`."""
        if database == self.database and not changes:
            return True
        condition = Condition(self._key, "revision", "=", self._revision)
        put = Put(self._key, record_bytes(database))
        result = await self.records.execute(Transaction((condition,), (put, *changes)))
        if not isinstance(result, Transacted):
            raise as_error(result, self._key)
        if result.succeeded:
            self.database = database
        return result.succeeded

    async def found(self, founding: g.Founding) -> bool:
        """Begin a generation, whose keys replace the earlier ones. False after a lost race."""
        generation = self._random_text()
        keys = {x.key: x.value for x in await self.records.list_prefix(f"{g.PATRONI}{self._name}/")}
        config = g.patroni_key(self._name, generation, g.CONFIG_KEY)
        sync = {"leader": founding.founder, "sync_standby": None}
        return await self.store(
            founding.record(self.database, generation),
            *(Delete(key) for key in keys if key != config),
            _put(config, _resumed(keys[config]) if config in keys else PATRONI_CONFIG),
            _put(g.patroni_key(self._name, generation, "sync"), sync),
        )

    async def credentials(self, users: Sequence[str], *, is_new: bool = False) -> Credentials:
        """The credentials, with a password for each of these users. They are sealed like a secret
        file, but under a name that `muster rm` leaves alone. `is_new`: replace those passwords."""
        node = self._node
        key = secret_key(f"{self._name} (PostgreSQL)", "passwords")
        while True:  # again if somebody else was faster
            entry = await self.records.read(key)
            before = None
            if entry is not None:
                # A new primary sets its passwords, so a restore can do without the former secret.
                is_founded = any(x.role == "primary" for x in self.database.reports.values())
                with contextlib.nullcontext() if is_founded else contextlib.suppress(LocalError):
                    opened = unseal(node.keys(), key, entry.value)
                    before = msgspec.json.decode(opened, type=Credentials)
            after = before or Credentials(new_authority(self._name, wall=node.clock.wall()))
            made = {x: self._random_text() for x in users if is_new or x not in after.passwords}
            if not made:
                return after
            after = replace(after, passwords=after.passwords | made)
            sealed = self.sealed(key, msgspec.json.encode(after))
            if await self.records.write(key, sealed, expected=entry.revision if entry else 0):
                return after

    def sealed(self, key: str, content: bytes) -> bytes:
        nonce = self._node.entropy.token_bytes(NONCE_BYTES)
        return seal(self._node.keys(), key, content, nonce=nonce)

    def _random_text(self) -> str:
        return self._node.entropy.token_bytes(16).hex()


def no_database(name: str) -> Refused:
    return Refused("not-found", f"there is no database {name!r}: see muster postgres status")


def _resumed(config: bytes) -> dict[str, object]:
    """A paused Patroni would start no server."""
    settings = msgspec.json.decode(msgspec.json.decode(config, type=PatroniValue).value)
    return {key: value for key, value in settings.items() if key != "pause"}


def _put(key: str, content: object) -> Put:
    return Put(key, msgspec.json.encode(PatroniValue(msgspec.json.encode(content).decode())))
