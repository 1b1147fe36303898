"""Reads and changes the records of one database."""

from __future__ import annotations

import contextlib
from collections.abc import Mapping, Sequence
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from muster.access.authority import new_authority
from muster.postgres import scram
from muster.scheduler.handlers.ports import ProgramHandlerContext
from muster.store.handlers.stored_records import StoredRecords, as_error
from muster_protocol.base import features
from muster_protocol.control.postgres import ArchiveParams, PatroniValue
from muster_protocol.errors import LocalError, Refused
from muster_protocol.programs.postgres import archives
from muster_protocol.programs.postgres import generations as g
from muster_protocol.programs.postgres.declaration import is_database
from muster_protocol.programs.postgres.proxies import entry_in
from muster_protocol.programs.postgres.servers import ANY_LAG_BYTES
from muster_protocol.programs.postgres.urls import Credentials, credentials_key
from muster_protocol.programs.records import (
    ALLOCATIONS,
    DECODERS,
    PROGRAMS,
    SESSIONS,
    Program,
    allocation_key,
    record_bytes,
)
from muster_protocol.scheduler.secret_files import NONCE_BYTES, seal, unseal
from muster_protocol.store.commands import Condition, Delete, Put, Transacted, Transaction
from muster_protocol.types import Address

PATRONI_CONFIG: Final = {
    "ttl": 20,  # the least that Patroni accepts
    "loop_wait": 2,
    "retry_timeout": 5,
    "failsafe_mode": True,
    "synchronous_mode": True,
    "synchronous_mode_strict": True,
    "maximum_lag_on_failover": ANY_LAG_BYTES,
    "check_timeline": True,  # the key `sync` names hosts, which may return with an old directory
    # Patroni would drop the slot of a subscriber that is disconnected, which then misses changes.
    "ignore_slots": [{"type": "logical"}],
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
            **archives.IDLE,
        },
    },
}
"""The first dynamic configuration. `patronictl edit-config` changes it."""

SERVER_USERS: Final = ("postgres", "replicator", "patroni-api")


class StoredDatabase:
    """One database, as one request has read it. Errors of all methods: as `StoredRecords`."""

    program: Program
    entry: Address | None
    """Where its proxies listen, if it has any."""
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
        programs = {
            item.key.removeprefix(PROGRAMS): DECODERS[PROGRAMS].decode(item.value)
            for item in await self.records.list_again(PROGRAMS + self._name)
        }
        if not is_database(programs.get(self._name)):
            raise no_database(self._name)
        self.program = programs[self._name]
        self.entry = entry_in(programs, self._name)
        return self.database

    @property
    def changes_passwords(self) -> bool:
        """Just after its start, this node may not know the cluster version yet."""
        is_in_use = any(each.sets_passwords for each in self.database.reports.values())
        return is_in_use or features.CURRENT_URLS.in_cluster(self._node.cluster_version())

    async def epochs(self, program: str = "") -> dict[str, int]:
        """Those of its running instances, or of another program's, by host."""
        names = self._node.names()
        return {
            names.get(allocation.node, ""): item.revision
            for item in await self.records.list_again(allocation_key(program or self._name, ""))
            if (allocation := DECODERS[ALLOCATIONS].decode(item.value)).session
        }

    async def leases(self) -> dict[str, float]:
        """How long the host of each running instance may be silent."""
        names = self._node.names()
        timeouts = {}
        for item in await self.records.list_again(allocation_key(self._name, "")):
            allocation = DECODERS[ALLOCATIONS].decode(item.value)
            if allocation.session:
                for each in await self.records.list_again(SESSIONS + allocation.session):
                    terms = DECODERS[SESSIONS].decode(each.value).terms
                    timeouts[names.get(allocation.node, "")] = terms.timeout_s
        return timeouts

    async def store(
        self, database: g.Database, *changes: Put | Delete, guards: Sequence[Condition] = ()
    ) -> bool:
        """False if somebody else has changed the record since `read`, or a guard fails."""
        if database == self.database and not changes:
            return True
        conditions = Condition(self._key, "revision", "=", self._revision), *guards
        put = Put(self._key, record_bytes(database))
        if is_stored := await self.transact(conditions, put, *changes):
            self.database = database
        return is_stored

    async def transact(self, conditions: Sequence[Condition], *changes: Put | Delete) -> bool:
        """False if a condition fails."""
        result = await self.records.execute(Transaction(tuple(conditions), changes))
        if not isinstance(result, Transacted):
            raise as_error(result, self._key)
        return result.succeeded

    async def patroni_keys(self) -> dict[str, tuple[int, PatroniValue]]:
        """Those of its generation, each with its revision."""
        prefix = f"{g.PATRONI}{self._name}/"
        keys = {}
        for item in await self.records.list_again(prefix):
            key = item.key.removeprefix(prefix).partition("/")[2]
            if item.key == g.patroni_key(self._name, self.database.generation, key):
                keys[key] = item.revision, msgspec.json.decode(item.value, type=PatroniValue)
        return keys

    async def found(self, founding: g.Founding) -> bool:
        """Begin a generation, whose keys replace the earlier ones. False after a lost race."""
        generation = self._random_text()
        keys = {x.key: x.value for x in await self.records.list_prefix(f"{g.PATRONI}{self._name}/")}
        config = g.patroni_key(self._name, generation, g.CONFIG_KEY)
        sync = {"leader": founding.founder, "sync_standby": None}
        # After a restore or a recovery, the data may have other passwords than the store.
        passwords = (await self.credentials([])).passwords if self.changes_passwords else {}
        again = {x: self._verifier(each) for x, each in passwords.items() if x not in SERVER_USERS}
        record = replace(founding.record(self.database, generation), new_passwords=again)
        settings = _settings_in(keys[config]) if config in keys else dict(PATRONI_CONFIG)
        settings.pop("pause", None)  # a paused Patroni would start no server
        if founding.source and archives.is_archiving(settings):
            settings = archives.with_archiving(settings, is_on=False)
            record = replace(record, archive=record.archive or archives.Archive())
        return await self.store(
            self._with_own_stanza(record),
            *(Delete(key) for key in keys if key != config),
            _put(config, settings),
            _put(g.patroni_key(self._name, generation, "sync"), sync),
        )

    def _with_own_stanza(self, database: g.Database) -> g.Database:
        if database.archive is None or not database.generation:
            return database
        stanza = archives.stanza_of(self._name, database.generation)
        return replace(database, archive=database.archive.with_stanzas(stanza))

    async def set_archive(self, params: ArchiveParams) -> None:
        """Store the options and the keys, together with PostgreSQL's settings."""
        key = g.patroni_key(self._name, "", g.CONFIG_KEY)
        while True:  # again if somebody else was faster
            database = await self.read()
            unwanted = database.archive and replace(database.archive, is_wanted=False)
            database = self._with_own_stanza(replace(database, archive=params.archive or unwanted))
            revision, before = await self._read_credentials()
            after = replace(before, repository=params.repository or before.repository)
            puts = [self._put_passwords(after, {})]
            guards = [Condition(puts[0].key, "revision", "=", revision)]
            if (config := await self.records.read(key)) is not None:
                settings = archives.with_archiving(_settings_in(config.value), is_on=params.is_on)
                puts.append(_put(key, settings))
                guards.append(Condition(key, "revision", "=", config.revision))
            if await self.store(database, *puts, guards=guards):
                return

    async def credentials(self, users: Sequence[str]) -> Credentials:
        """The credentials, with a password for each of these users."""
        while True:  # again if somebody else was faster
            revision, before = await self._read_credentials()
            made = {x: self._random_text() for x in users if x not in before.passwords}
            put = self._put_passwords(before, made)
            if not made or await self.records.write(put.key, put.value, expected=revision):
                return replace(before, passwords=before.passwords | made)

    async def proxy_authority(self) -> bytes:
        """The first proxy that asks for a certificate makes it."""
        while True:  # again if somebody else was faster
            revision, before = await self._read_credentials()
            if before.proxy_authority:
                return before.proxy_authority
            made = new_authority(self._name, wall=self._node.clock.wall())
            put = self._put_passwords(replace(before, proxy_authority=made), {})
            await self.records.write(put.key, put.value, expected=revision)

    async def change_password(self, user: str, *, is_new: bool) -> str:
        """Store a user's password, together with the order to set it. Returns its verifier."""
        while True:  # again if somebody else was faster
            database = await self.read()
            revision, before = await self._read_credentials()
            is_kept = user in before.passwords and not is_new
            password = before.passwords[user] if is_kept else self._random_text()
            verifier = self._verifier(password)
            if self.changes_passwords:
                database = replace(
                    database, new_passwords=database.new_passwords | {user: verifier}
                )
            put = self._put_passwords(before, {user: password})
            if await self.store(
                database, put, guards=[Condition(put.key, "revision", "=", revision)]
            ):
                return verifier

    async def confirm(self, verifiers: Mapping[str, str]) -> None:
        """Store that PostgreSQL has these new passwords."""
        while not await self.store(g.with_passwords_set(await self.read(), verifiers)):
            pass  # somebody else was faster

    async def _read_credentials(self) -> tuple[int, Credentials]:
        """With their revision. If there are none yet, they are new."""
        key = credentials_key(self._name)
        if (entry := await self.records.read(key)) is not None:
            # A new primary sets its passwords, so a restore can do without the former secret.
            is_founded = any(x.role == "primary" for x in self.database.reports.values())
            with contextlib.nullcontext() if is_founded else contextlib.suppress(LocalError):
                opened = unseal(self._node.keys(), key, entry.value)
                return entry.revision, msgspec.json.decode(opened, type=Credentials)
        authority = new_authority(self._name, wall=self._node.clock.wall())
        return entry.revision if entry else 0, Credentials(authority)

    def _put_passwords(self, before: Credentials, passwords: dict[str, str]) -> Put:
        key = credentials_key(self._name)
        after = replace(before, passwords=before.passwords | passwords)
        return Put(key, self.sealed(key, msgspec.json.encode(after)))

    def _verifier(self, password: str) -> str:
        return scram.verifier(password, self._node.entropy.token_bytes(scram.SALT_BYTES))

    def sealed(self, key: str, content: bytes) -> bytes:
        nonce = self._node.entropy.token_bytes(NONCE_BYTES)
        return seal(self._node.keys(), key, content, nonce=nonce)

    def _random_text(self) -> str:
        return self._node.entropy.token_bytes(16).hex()


def no_database(name: str) -> Refused:
    return Refused("not-found", f"there is no database {name!r}: see muster postgres status")


def _settings_in(config: bytes) -> dict[str, Any]:
    text = msgspec.json.decode(config, type=PatroniValue).value
    return msgspec.json.decode(text, type=dict[str, Any])


def _put(key: str, content: object) -> Put:
    return Put(key, msgspec.json.encode(PatroniValue(msgspec.json.encode(content).decode())))
