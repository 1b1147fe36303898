"""Control methods that list databases, give programs their URLs, and choose a database's data."""

from __future__ import annotations

import hashlib
from typing import Final

from msgspec.structs import replace

from muster.control.requests import Caller
from muster.postgres.handlers.stored import StoredDatabase, no_database
from muster.postgres.installed import installed_versions
from muster.scheduler.handlers.given_secrets import given_key
from muster.scheduler.handlers.leader import LeaderHandlers
from muster_protocol.base import features
from muster_protocol.base.wire.membership import MemberState
from muster_protocol.control import postgres as p
from muster_protocol.control.bases import DoneResult, NoParams
from muster_protocol.control.connection import TEMPORARY
from muster_protocol.errors import LocalError, Refused
from muster_protocol.programs.postgres import generations as g
from muster_protocol.programs.postgres import urls
from muster_protocol.programs.postgres.archives import Archive, ArchiveReport
from muster_protocol.programs.postgres.declaration import is_database, settings_of
from muster_protocol.programs.postgres.proxies import entry_in
from muster_protocol.programs.postgres.servers import (
    accepts_commits,
    closed_ports,
    primary_of,
    standbys_of,
)
from muster_protocol.programs.records import DECODERS, PROGRAMS, SECRETS, Program, secret_key
from muster_protocol.scheduler.databases import (
    cut_off_entries,
    findings,
    objection_to_new_password,
    reports_of,
)
from muster_protocol.scheduler.overview import Overview
from muster_protocol.scheduler.secret_files import unseal
from muster_protocol.store.commands import KeyValue, Put
from muster_protocol.types import Address, NodeId

UNREACHABLE: Final = "this former primary is unreachable"
"""Its last report counts as long as its lease, which a pause of failovers prolongs."""


class DatabaseHandlers(LeaderHandlers):
    """Answers `muster postgres`, on one node."""

    async def postgres_list(self, params: p.DatabasesParams, caller: Caller) -> p.DatabasesResult:
        overview = await self._overview()
        rows = [
            self._row(overview, name)
            for name, program in overview.programs.items()
            if is_database(program) and params.name in ("", name)
            if caller.rights.covers("view", name)
        ]
        if params.name and not rows:
            raise no_database(params.name)
        removed = {
            name: list(each.hosts)
            for name, each in overview.databases.items()
            if name not in overview.programs and caller.rights.covers("view", name)
        }
        return p.DatabasesResult(databases=rows, removed=removed)

    async def postgres_versions(self, _params: NoParams, _caller: Caller) -> p.VersionsResult:
        versions = await self._node.world.offload.run(installed_versions, kind="stat")
        return p.VersionsResult(versions=versions)

    def _row(self, overview: Overview, name: str) -> p.DatabaseRow:
        names = self._node.names()
        program = overview.programs[name]
        database = overview.databases.get(name, g.Database())
        reports = reports_of(overview, name, names)
        primary = primary_of(reports)
        standbys = standbys_of(reports)
        own = sorted((x for x in overview.instances if x.name == name), key=lambda x: x.epoch)
        alive = [each.name for each in self._node.members() if each.state is MemberState.ALIVE]
        instances = {names.get(NodeId(each.slot)): each for each in own}

        def server(host: str) -> p.ServerRow:
            if (report := reports.get(host)) is None:
                note = instances[host].note if host in instances else ""
                return p.ServerRow(node=host, role="down", note=note)
            if report.role == "primary" and host != primary:
                if host not in alive:
                    return p.ServerRow(node=host, role="down", note=UNREACHABLE)
                report = replace(report, role="starting", note="it is no longer the primary")
            return p.ServerRow(
                node=host,
                role=report.role,
                replication=standbys.get(host, ""),
                timeline=report.timeline,
                instance=instances[host].slot,
                is_cut_off=host in closed_ports(reports),
                fault=report.fault,
                note=report.note,
                has_closed_port=any(host in each.closed_ports for each in reports.values()),
            )

        found = findings(overview, name, names) if program.is_wanted else ()
        has_feature = features.CURRENT_URLS.in_cluster(self._node.cluster_version())
        endpoints = self._endpoints(program, entry_in(overview.programs, name))
        direct, proxied = (endpoints.url("DATABASE", "", is_direct=x) for x in (True, False))
        return p.DatabaseRow(
            name=name,
            version=settings_of(program.task).version,
            url=direct.text("USER"),
            primary=primary,
            servers=list(map(server, program.on)),
            is_writable=accepts_commits(reports),
            is_stopped=not program.is_wanted,
            needs_recovery=not database.generation,
            is_restoring=database.awaits_backup,
            problems={text: fix for _, _, text, fix in found},
            new_passwords=list(database.new_passwords),
            sets_passwords=reports[primary].sets_passwords if primary else has_feature,
            proxy_url=proxied.text("USER") if endpoints.entry else "",
            cut_off_proxies=cut_off_entries(overview, name, names),
            archive=_archive_row(database.wanted_archive, reports.get(primary)),
            is_switching=bool(primary) and reports[primary].is_switching,
        )

    def _endpoints(self, program: Program, entry: Address | None) -> urls.Endpoints:
        return urls.endpoints_of(program, urls.member_addresses(self._node.members()), entry)

    async def postgres_user(self, params: p.UserParams, caller: Caller) -> p.UserResult:
        stored = StoredDatabase(self._node, params.name)
        await stored.read()
        fields = {"program": params.name, "database": params.database}
        self._audit.command(caller, "postgres add", fields)
        holders = await self._holders(stored, params.database) if params.is_new else []
        if holders:
            reason, is_temporary = objection_to_new_password(await self._overview(), dict(holders))
            if reason:
                raise Refused("conflict", reason, {TEMPORARY: True} if is_temporary else None)
        verifier = await stored.change_password(params.database, is_new=params.is_new)
        return p.UserResult(verifier=verifier, holders=holders)

    async def postgres_give(self, params: p.GiveParams, caller: Caller) -> DoneResult:
        user = params.database
        stored = StoredDatabase(self._node, params.name)
        await stored.read()
        if params.dry_run:
            stem = params.secret.removesuffix("-url")
            twin = stem if stem != params.secret else f"{stem}-url"
            if await stored.records.read(given_key(params.program, twin)):
                reason = f"the secret {twin} of {params.program} has {stem}-password, too"
                raise Refused("conflict", f"{reason}: name another --secret")
            if await self._has_other_url(stored, params):
                reason = f"{params.program} has another database in its secret {params.secret}"
                raise Refused("conflict", f"{reason}: name another --secret, or add --replace")
            return DoneResult(message="")
        self._audit.command(caller, "postgres add", {"program": params.program, "database": user})
        password = (await stored.credentials([user])).passwords[user]
        endpoints = self._endpoints(stored.program, stored.entry)
        is_direct = not params.through_proxy or await self._stays_direct(stored, params)
        url = endpoints.url(user, password, is_direct=is_direct)
        key = given_key(params.program, params.secret)
        if stored.changes_passwords:
            await self._keep_former(stored, params)
        await stored.records.write(key, stored.sealed(key, url.text().encode()))
        await self._note_proxied(stored, params.program)
        reports = stored.database.current(await stored.epochs())
        if (primary := primary_of(reports)) and not reports[primary].sets_passwords:
            # Such a server confirms nothing. The caller has set the password before this request.
            await stored.confirm({user: stored.database.new_passwords.get(user, "")})
        return DoneResult(message=f"{params.program} gets the URL as its secret {params.secret}")

    async def _note_proxied(self, stored: StoredDatabase, program: str) -> None:
        given = map(self._opened, await stored.records.list_again(given_key(program, "")))
        is_proxied = any(url and url.servers == (str(stored.entry),) for url in given)
        while is_proxied != (program in stored.database.proxied):
            names = tuple(sorted({*stored.database.proxied} ^ {program}))
            if not await stored.store(replace(stored.database, proxied=names)):
                await stored.read()  # somebody else was faster

    async def _stays_direct(self, stored: StoredDatabase, params: p.GiveParams) -> bool:
        given = await stored.records.read(given_key(params.program, params.secret))
        url = self._opened(given) if given and params.keeps_form else None
        return bool(
            url and url.form != "proxy" and await self._is_url_of(stored, params.database, url)
        )

    async def _keep_former(self, stored: StoredDatabase, params: p.GiveParams) -> None:
        """Earlier versions of the program keep their right to the database that it has had."""
        given = await stored.records.read(given_key(params.program, params.secret))
        url = self._opened(given) if given else None
        if url is not None and not await self._is_url_of(stored, params.database, url):
            digest = hashlib.sha256(url.text().encode()).hexdigest()[:16]
            key = secret_key(params.program, params.secret, f"{urls.GIVEN}-{digest}")
            await stored.records.write(key, stored.sealed(key, url.text().encode()))

    async def _has_other_url(self, stored: StoredDatabase, params: p.GiveParams) -> bool:
        given = await stored.records.read(given_key(params.program, params.secret))
        if given is not None:
            url = self._opened(given)
            return url is not None and not await self._is_url_of(stored, params.database, url)
        entry = await stored.records.read(PROGRAMS + params.program)
        if entry is None:
            return False
        program = DECODERS[PROGRAMS].decode(entry.value)
        for path in (x for x in program.task.secrets if x.rpartition("/")[2] == params.secret):
            # A program that comes from a backup has the URL, although it was never given here.
            key = secret_key(params.program, path, program.secrets_id)
            own = await stored.records.read(key)
            url = self._opened(own) if own else None
            if url is None or not await self._is_url_of(stored, params.database, url):
                return True
        return False

    async def _holders(self, stored: StoredDatabase, database: str) -> list[tuple[str, str]]:
        holders = []
        for item in await stored.records.list_again(SECRETS):
            parts = item.key.removeprefix(SECRETS).split("/")
            holder = parts[0], parts[-1]
            url = self._opened(item) if item.key == given_key(*holder) else None
            if url is not None and await self._is_url_of(stored, database, url):
                holders.append(holder)
        return holders

    def _opened(self, given: KeyValue) -> urls.Url | None:
        """None if another cluster has sealed the secret, so that no program gets it."""
        try:
            return urls.parse_url(unseal(self._node.keys(), given.key, given.value))
        except LocalError:
            return None

    async def _is_url_of(self, stored: StoredDatabase, database: str, url: urls.Url) -> bool:
        """A database stays the same while either its password or one of its addresses does."""
        if url.user != database:
            return False
        is_here = self._endpoints(stored.program, stored.entry).are_in(url)
        return is_here or url.password == (await stored.credentials([])).passwords.get(database)

    async def postgres_archive(self, params: p.ArchiveParams, caller: Caller) -> DoneResult:
        if not features.ARCHIVES.in_cluster(version := self._node.cluster_version()):
            raise Refused("unsupported", features.ARCHIVES.refusal(version))
        if params.is_on and not (params.archive and params.repository):
            raise Refused("usage", "is_on needs an archive and its repository")
        await StoredDatabase(self._node, params.name).set_archive(params)
        fields = {"program": params.name, "to": params.archive.location if params.archive else ""}
        self._audit.command(caller, "postgres archive", fields)
        state = "its WAL" if params.is_on else "no WAL, and its repository stays as it is"
        return DoneResult(message=f"{params.name} archives {state}")

    async def postgres_await_backup(
        self, params: p.AwaitBackupParams, caller: Caller
    ) -> DoneResult:
        stored = StoredDatabase(self._node, params.name)
        self._audit.command(caller, "restore", {"program": params.name})
        config = Put(g.patroni_key(params.name, "", g.CONFIG_KEY), params.config)
        while True:  # again if somebody else was faster
            ended = replace((await stored.read()).ended(), has_begun=True)
            awaiting = replace(ended, awaits_backup=True, holds_programs=params.holds_programs)
            if await stored.store(awaiting, *([config] if params.config else [])):
                return DoneResult(message=f"{params.name} waits for its backup")

    async def postgres_found(self, params: p.FoundParams, caller: Caller) -> DoneResult:
        name = params.name
        host = params.node
        stored = StoredDatabase(self._node, name)
        while True:  # again if somebody else was faster
            reports = (await stored.read()).current(await stored.epochs())
            if params.source != "empty" and (primary := primary_of(reports)):
                raise Refused("conflict", f"{name} needs no recovery: {primary} is its primary")
            if host not in reports:
                raise Refused("conflict", f"no server of {name} runs on {host}")
            if not (params.source or reports[host].generation):
                raise Refused("conflict", f"{host} has no data of {name}")
            heirs = {} if params.source else {host: reports[host].generation}
            if await stored.found(g.Founding(host, params.source, heirs)):
                self._audit.command(caller, "postgres recover", {"program": name, "node": host})
                return DoneResult(message=f"{name} goes on from {host}")


def _archive_row(archive: Archive | None, primary: g.Report | None) -> p.ArchiveRow | None:
    if archive is None:
        return None
    report = (primary and primary.archive) or ArchiveReport()
    return p.ArchiveRow(
        repository=archive.location,
        keep_days=archive.keep_days,
        interval_s=archive.interval_s,
        restorable=None if report.spans is None else list(report.spans),
        backup_at=report.backup_at,
        is_backing_up=report.is_backing_up,
        request=report.request,
        is_request_done=report.is_request_done,
        error=report.backup_error or report.error,
    )
