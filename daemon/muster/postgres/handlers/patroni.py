"""The private requests of a database's servers and proxies: reports, secrets and keys."""

from __future__ import annotations

import contextlib

import msgspec
from msgspec.structs import replace

from muster.access.authority import Authority
from muster.control.requests import Caller, Handlers
from muster.postgres.handlers.stored import SERVER_USERS, StoredDatabase
from muster.scheduler.handlers.ports import ProgramHandlerContext
from muster.store.handlers.stored_records import consistency_of
from muster_protocol.base import features
from muster_protocol.control import postgres as p
from muster_protocol.control.bases import DoneResult
from muster_protocol.errors import Refused
from muster_protocol.programs.postgres import generations as g
from muster_protocol.programs.postgres import succession
from muster_protocol.programs.postgres.declaration import settings_of
from muster_protocol.programs.postgres.listing import Listing
from muster_protocol.programs.postgres.proxies import proxy_name
from muster_protocol.programs.postgres.urls import member_addresses
from muster_protocol.store.commands import Condition, Put
from muster_protocol.store.history import WatchKeys


class PatroniHandlers(Handlers[ProgramHandlerContext]):
    """Answers the servers on one node."""

    async def patroni_report(
        self, params: p.ServerReportParams, caller: Caller
    ) -> p.ServerOrdersResult:
        _require_server(params.name, caller)
        host = self._node.config.node.name
        stored = StoredDatabase(self._node, params.name)
        while True:  # again if somebody else was faster
            database = await stored.read()
            epochs = await stored.epochs()
            sets_passwords = params.report.sets_passwords and stored.changes_passwords
            report = replace(
                params.report, epoch=epochs.get(host, 0), sets_passwords=sets_passwords
            )
            if not features.SERVER_FAULTS.in_cluster(self._node.cluster_version()):
                report = replace(
                    report, fault="", confirmed_by="", commits_alone=False, is_switching=False
                )
            database = g.with_report(database, host, report)
            database = replace(database, reports=database.current(epochs), hosts=stored.program.on)
            plan = g.founding(database, stored.program.on, database.reports)
            if isinstance(plan, g.Founding) and not database.generation:
                is_stored = await stored.found(plan)
            else:
                is_stored = await stored.store(database)
            if is_stored:
                hosts = member_addresses(self._node.members())
                port = stored.entry.port if stored.entry else 0
                return p.ServerOrdersResult(database=stored.database, hosts=hosts, gate_port=port)

    async def patroni_entry(
        self, params: p.EntryReportParams, caller: Caller
    ) -> p.EntryOrdersResult:
        host = self._node.config.node.name
        stored = StoredDatabase(self._node, params.name)
        while True:  # again if somebody else was faster
            database = await stored.read()
            _require_entry(stored, params.name, caller)
            entries = {
                each: epoch
                for each, epoch in (await stored.epochs(proxy_name(params.name))).items()
                if (params.is_connected if each == host else database.entries.get(each) == epoch)
            }
            is_same = entries.get(host) == database.entries.get(host)
            if is_same or await stored.store(replace(database, entries=entries)):
                addresses = member_addresses(self._node.members())
                gates = [addresses[each] for each in stored.program.on if each in addresses]
                return p.EntryOrdersResult(gates=gates, generation=database.generation)

    async def patroni_tunnel(
        self, params: p.DatabaseParams, caller: Caller
    ) -> p.ServerSecretsResult:
        stored = StoredDatabase(self._node, params.name)
        await stored.read()
        is_gate = (caller.kind, caller.name) == ("program", params.name) and stored.entry
        if not is_gate:
            _require_entry(stored, params.name, caller)
        role = "gate" if is_gate else "entry"
        authority = Authority(await stored.proxy_authority())
        issued = authority.issue([role], wall=self._clock.wall(), peer=role)
        files = {"tunnel-ca.pem": issued.authority, "tunnel.pem": issued.certificate + issued.key}
        return p.ServerSecretsResult(passwords={}, files=files)

    async def patroni_confirm(self, params: p.ServerConfirmParams, caller: Caller) -> DoneResult:
        _require_server(params.name, caller)
        await StoredDatabase(self._node, params.name).confirm(params.verifiers)
        return DoneResult(message="the programs get the new passwords")

    async def patroni_secrets(
        self, params: p.DatabaseParams, caller: Caller
    ) -> p.ServerSecretsResult:
        _require_server(params.name, caller)
        stored = StoredDatabase(self._node, params.name)
        await stored.read()
        credentials = await stored.credentials(SERVER_USERS)
        names = filter(
            None, (self._node.address.host, settings_of(stored.program.task).floating_ip)
        )
        authority = Authority(credentials.authority)
        issued = authority.issue(list(names), wall=self._clock.wall(), peer=params.name)
        return p.ServerSecretsResult(
            passwords={user: credentials.passwords[user] for user in SERVER_USERS},
            files={"ca.pem": issued.authority, "server.pem": issued.certificate + issued.key},
        )

    async def patroni_repository(
        self, params: p.DatabaseParams, caller: Caller
    ) -> p.RepositoryResult:
        if not caller.rights.is_admin:
            _require_server(params.name, caller)
        stored = StoredDatabase(self._node, params.name)
        archive = (await stored.read()).archive
        repository = (await stored.credentials([])).repository
        return p.RepositoryResult(repository=repository, archive=archive)

    async def patroni_keys(
        self, params: p.PatroniKeysParams, caller: Caller
    ) -> p.PatroniKeysResult:
        if not caller.rights.is_admin:
            _require_server(params.name, caller)
        if params.wait_s:
            with self._clock.move_on_after(params.wait_s):
                await self._until_leader_changes(params)
        stored = await self._of_generation(params.name, params.generation)
        has_guards = features.EARLY_FAILOVER.in_cluster(self._node.cluster_version())
        leases = await stored.leases() if has_guards else None
        keys = await stored.patroni_keys()
        return p.PatroniKeysResult(revision=stored.records.revision, keys=keys, leases=leases)

    async def _until_leader_changes(self, params: p.PatroniKeysParams) -> None:
        key = g.patroni_key(params.name, params.generation, "leader")
        pages = consistency_of(self._node).watch(WatchKeys(key, params.after))
        async with contextlib.aclosing(pages):
            async for page in pages:
                if page.changes:
                    return

    async def patroni_write(
        self, params: p.PatroniWriteParams, caller: Caller
    ) -> p.PatroniWrittenResult:
        if not caller.rights.is_admin:
            _require_server(params.name, caller)
        stored = await self._of_generation(params.name, params.generation)
        key = g.patroni_key(params.name, params.generation, params.key)
        value = None if params.value is None else msgspec.json.encode(params.value)
        if value is not None and params.key in succession.GUARDED_KEYS:
            own = Condition(key, "revision", "=", params.expected)
            is_written = await stored.transact(
                [own, *await self._guards(stored, params)], Put(key, value)
            )
        else:
            is_written = await stored.records.write(key, value, expected=params.expected)
        if not is_written:
            raise Refused("conflict", f"the key {params.key} was changed meanwhile")
        return p.PatroniWrittenResult(revision=stored.records.revision)

    async def _guards(
        self, stored: StoredDatabase, params: p.PatroniWriteParams
    ) -> list[Condition]:
        """The conditions under which this host may make this write. Errors: Refused."""
        keys = await stored.patroni_keys()
        listing = Listing({key: entry.value for key, (_, entry) in keys.items()})
        if reason := succession.why_not_write(listing, params.key, self._node.config.node.name):
            raise Refused("conflict", reason)
        # A renewal needs only its own revision, and must not fail for a change of another key.
        is_renewal = params.key == "leader" and params.expected
        return [
            Condition(
                g.patroni_key(params.name, params.generation, key),
                "revision",
                "=",
                keys[key][0] if key in keys else 0,
            )
            for key in succession.GUARD_INPUTS
            if key != params.key and not is_renewal
        ]

    async def _of_generation(self, name: str, generation: str) -> StoredDatabase:
        stored = StoredDatabase(self._node, name)
        if not generation or (await stored.read()).generation != generation:
            raise Refused("not-found", f"the database {name} was restored or recovered")
        return stored


def _require_entry(stored: StoredDatabase, name: str, caller: Caller) -> None:
    if (caller.kind, caller.name) != ("program", proxy_name(name)) or stored.entry is None:
        raise Refused("permission", f"only the proxies of {name} make this request")


def _require_server(name: str, caller: Caller) -> None:
    if (caller.kind, caller.name) != ("program", name):
        raise Refused("permission", f"only the servers of {name} make this request")
