"""Keeps the URLs of databases current, in the secrets of all retained versions of all programs.

The leader changes the stored secrets in place, so a rollback, a failover and a job's next run need
to know nothing of databases. The same transaction restarts a program that cannot go on with its
former URL. All this follows from the records, so the next leader finishes what this one began.

A URL names the database that has its password, also a removed one. With a revoked password, it
names the one that has its user and one of its servers. Anybody who may deploy a program can store
such a text. So it is followed only if `muster postgres add` has given that database to that
program, as a secret of that name.
"""

from __future__ import annotations

import collections
import contextlib
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Final

import msgspec
from msgspec.structs import replace

from muster_protocol.base.crypto.sealing import PacketKeys
from muster_protocol.errors import LocalError
from muster_protocol.limits import TRANSACTION_MAX
from muster_protocol.programs import declare
from muster_protocol.programs.members import with_restarts
from muster_protocol.programs.overlap import starting_first
from muster_protocol.programs.postgres import urls
from muster_protocol.programs.postgres.declaration import is_database
from muster_protocol.programs.postgres.generations import DATABASES, Database
from muster_protocol.programs.postgres.proxies import entry_in
from muster_protocol.programs.records import PROGRAMS, ROLLOUTS, SECRETS, record_bytes
from muster_protocol.scheduler.secret_files import Read, seal, unseal
from muster_protocol.scheduler.stored import StoredPrograms, items
from muster_protocol.store.commands import Condition, KeyValue, Put, Transaction

END_OF_CERTIFICATE: Final = b"-----END CERTIFICATE-----\n"
"""In a stored authority, the private key follows this."""


class _Source(msgspec.Struct, frozen=True):
    """One database. A removed one has no `endpoints`."""

    name: str
    database: Database
    passwords: dict[str, str]
    endpoints: urls.Endpoints

    def current(self, url: urls.Url) -> urls.Url:
        """This URL as it should be now, in the same form."""
        is_unset = self.database.new_passwords.get(url.user)
        url = url if is_unset else replace(url, password=self.passwords[url.user])
        if url.form == "proxy":
            return replace(url, servers=self.endpoints.entry or url.servers)
        if self.endpoints.floating and url.form == "address":
            return replace(url, servers=self.endpoints.floating)
        hosts = self.endpoints.hosts
        # A new host counts once its server runs: `muster postgres replace` may still take it back.
        servers = [
            x for host, x in hosts.items() if x in url.servers or host in self.database.reports
        ]
        if not hosts.keys() >= set(self.database.hosts):  # this node may not know all members yet
            servers = [*url.servers, *(each for each in servers if each not in url.servers)]
        return replace(url, servers=tuple(servers), form="hosts") if hosts and servers else url


class _Secret(msgspec.Struct, frozen=True):
    """A stored URL. `path`: as in `Task.secrets`. `source`: the name of its database's program."""

    item: KeyValue
    secrets_id: str
    path: str
    source: str
    before: urls.Url
    after: urls.Url

    @property
    def grant(self) -> tuple[str, str, str]:
        return self.path.rpartition("/")[2], self.source, self.before.user

    @property
    def needs_restart(self) -> bool:
        """A server that has left does no harm, but an unknown one may become the primary."""
        has_all_servers = set(self.after.servers) <= set(self.before.servers)
        return self.after.password != self.before.password or not has_all_servers

    def put(self, keys: PacketKeys, nonce: bytes) -> Put:
        return Put(
            self.item.key, seal(keys, self.item.key, self.after.text().encode(), nonce=nonce)
        )


def authority_of(url: urls.Url, names: Iterable[str], read: Read, keys: PacketKeys) -> bytes:
    """The CA's certificate of the database that has this URL's password; empty if none of these
    databases has."""
    for item in (each for name in names for each in items(read, urls.credentials_key(name))):
        with contextlib.suppress(LocalError):  # it was sealed with another cluster's secret
            opened = msgspec.json.decode(unseal(keys, item.key, item.value), type=urls.Credentials)
            if opened.passwords.get(url.user) == url.password:
                return opened.authority.partition(END_OF_CERTIFICATE)[0] + END_OF_CERTIFICATE
    return b""


class UrlUpdates:
    """One decision. `addresses`: those of the members, by name."""

    def __init__(
        self, stored: StoredPrograms, read: Read, keys: PacketKeys, addresses: Mapping[str, str]
    ) -> None:
        self._stored = stored
        self._read = read
        self._keys = keys
        self._sources = list(self._read_sources(addresses))

    def changes(self, *, fresh_nonce: Callable[[], bytes], wall: float) -> list[Transaction | Put]:
        """The next changes. Call this again until there are none."""
        stored = self._stored
        changes: list[Transaction | Put] = []
        for (name, secrets_id), outdated in self._outdated().items():
            secrets = outdated[: TRANSACTION_MAX - 2]  # the program and its rollout take two
            puts = [each.put(self._keys, fresh_nonce()) for each in secrets]
            revisions = {each.item.key: each.item.revision for each in secrets}
            for prefix, table in (PROGRAMS, stored.programs), (ROLLOUTS, stored.rollouts):
                revisions[prefix + name] = table[name].revision if name in table else 0
            if paths := [each.path for each in secrets if each.needs_restart]:
                puts += self._restarts(name, secrets_id, paths, wall)
            conditions = (Condition(key, "revision", "=", x) for key, x in revisions.items())
            changes.append(Transaction(tuple(conditions), tuple(puts)))
        return changes or list(self._finished())

    def _opened(self, entries: Iterable[KeyValue]) -> Iterator[tuple[KeyValue, bytes]]:
        for item in entries:
            with contextlib.suppress(LocalError):  # it was sealed with another cluster's secret
                yield item, unseal(self._keys, item.key, item.value)

    def _read_sources(self, addresses: Mapping[str, str]) -> Iterator[_Source]:
        programs = {name: entry.record for name, entry in self._stored.programs.items()}
        for name, database in self._stored.databases.items():
            endpoints = urls.Endpoints()
            if is_database(programs.get(name)):
                endpoints = urls.endpoints_of(programs[name], addresses, entry_in(programs, name))
            for _, content in self._opened(items(self._read, urls.credentials_key(name))):
                passwords = msgspec.json.decode(content, type=urls.Credentials).passwords
                yield _Source(name, database, passwords, endpoints)

    def _outdated(self) -> dict[tuple[str, str], list[_Secret]]:
        """By program and `secrets_id`."""
        keys = (item.key.removeprefix(SECRETS) for item in items(self._read, SECRETS))
        holders = dict.fromkeys(key.partition("/")[0] for key in keys if f"/{urls.GIVEN}" in key)
        outdated = collections.defaultdict(list)
        for name in holders:
            secrets = list(self._urls_below(f"{SECRETS}{name}/"))
            grants = [each.grant for each in secrets if self._is_valid_grant(each)]
            for each in secrets:
                if each.grant in grants and each.after != each.before:
                    outdated[name, each.secrets_id].append(each)
        return outdated

    def _is_valid_grant(self, secret: _Secret) -> bool:
        """Before cluster version 8, an interrupted command could store a password that PostgreSQL
        never got. So a given URL gets another password only during a change."""
        is_changing = secret.before.user in self._stored.databases[secret.source].new_passwords
        is_current = secret.before.password == secret.after.password
        return secret.secrets_id.startswith(urls.GIVEN) and (is_current or is_changing)

    def _urls_below(self, prefix: str) -> Iterator[_Secret]:
        for item, content in self._opened(items(self._read, prefix)):
            if (url := urls.parse_url(content)) is None:
                continue
            known = [each for each in self._sources if url.user in each.passwords]
            exact = [each for each in known if each.passwords[url.user] == url.password]
            for source in (exact or [each for each in known if each.endpoints.are_in(url)])[:1]:
                secrets_id, _, path = item.key.removeprefix(prefix).partition("/")
                yield _Secret(item, secrets_id, path, source.name, url, source.current(url))

    def _restarts(
        self, name: str, secrets_id: str, paths: Sequence[str], wall: float
    ) -> Iterator[Put]:
        """The records after which no instance goes on with the former contents of these secrets."""
        if name not in self._stored.programs:
            return
        program = self._stored.programs[name].record
        if program.secrets_id == secrets_id and program.is_wanted and not program.task.once:
            members = [path.rpartition("/")[0] for path in paths]
            if starting_first(program.task) and not all(members):  # each has the group's secrets
                members = list(program.task.member_names)
            whole = declare.restarted(program, wall=wall)
            after = with_restarts(program, members) if all(members) else whole
            yield Put(PROGRAMS + name, record_bytes(after))
        rollout = self._stored.rollout(name)
        if rollout and secrets_id in (program.secrets_id, (rollout.good or program).secrets_id):
            yield Put(ROLLOUTS + name, record_bytes(replace(rollout, outdated=program.version)))

    def _finished(self) -> Iterator[Put]:
        """Forget the new passwords that PostgreSQL and all programs have."""
        for name, database in self._stored.databases.items():
            unset = {user: each for user, each in database.new_passwords.items() if each}
            if unset != database.new_passwords:
                item = next(items(self._read, DATABASES + name))
                after = replace(database, new_passwords=unset)
                yield Put(item.key, record_bytes(after), item.revision)
