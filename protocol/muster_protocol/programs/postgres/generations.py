"""Which data a database goes on with, when Patroni's keys cannot be trusted.

Patroni promotes only a server that its key `sync` names. If that key is missing or old, an outdated
server can become the primary, and `pg_rewind` then erases confirmed commits from the others.

So keys and data belong to a *generation*. Its random id is part of each key, and is stored in each
data directory. Patroni runs only where both agree. A generation holds only in the cluster that
began it, so a restore or `raft recover` ends it. A removal does not.

Without a generation, each server stops Patroni, and reports its data. The next one begins by itself
only if *all* hosts have reported, and either none has ever had data, or all have data of one
generation. The *founder* is then the server whose WAL reaches furthest. In every other case, an
operator or a restore names the founder. The first `sync` key names only the founder, and from then
on Patroni alone decides. Data that were not compared with the founder's are set aside.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final, Literal

import msgspec

from muster_protocol.base.wire.framing import Decoder
from muster_protocol.programs.postgres.archives import Archive, ArchiveReport
from muster_protocol.programs.records import Record

DATABASES: Final = "\0databases/"
PATRONI: Final = "\0patroni/"
CONFIG_KEY: Final = "config"
"""Patroni's key with its dynamic configuration, which all generations share."""

Source = Literal["", "empty", "backup"]
Standby = Literal["synchronous", "streaming", "behind"]
Fault = Literal["", "cannot-start", "cannot-stream", "refuses-one", "refuses-all"]


class Report(Record, frozen=True, kw_only=True):
    """A server's report on itself. It changes rarely, because each change is stored."""

    role: Literal["waiting", "starting", "standby", "primary"]
    """While it is `waiting`, Patroni does not run."""
    generation: str = ""
    """That of its data; "" if it has none."""
    timeline: int = 0
    wal_end: int = 0
    """The position of its last WAL record, while it is `waiting`."""
    standbys: dict[str, Standby] = msgspec.field(default_factory=dict)
    """The hosts that stream from this primary."""
    confirmed_by: str = ""
    """The user of a replication client, such as a subscriber, that confirms this primary's commits.
    While no standby streams, Patroni lets any client do that. It needs cluster version 8."""
    commits_alone: bool = False
    """An operator lets this primary commit without a standby. It needs cluster version 8."""
    is_switching: bool = False
    """This primary has the request to hand over. It needs cluster version 8."""
    is_paused: bool = False
    is_disk_low: bool = False
    is_archive_late: bool = False
    archive: ArchiveReport | None = None
    closed_ports: dict[str, int] = msgspec.field(default_factory=dict)
    """The other servers that it cannot reach, by host."""
    fault: Fault = ""
    """With a fault, `note` is PostgreSQL's message. `refuses-one` is about one application."""
    note: str = ""
    sets_passwords: bool = False
    """As the primary, it sets `Database.new_passwords`. A server of release 0.6.0 does not."""
    epoch: int = 0
    """The daemon sets this. The report counts while its instance has this epoch."""

    @property
    def is_serving(self) -> bool:
        return self.role in ("standby", "primary")


class Database(Record, frozen=True, kw_only=True):
    """The record of a database, which outlives its program."""

    cluster: str = ""
    generation: str = ""
    """"" while none has begun in this `cluster`."""
    has_begun: bool = False
    """It may have had commits, so it never starts empty by itself."""
    hosts: tuple[str, ...] = ()
    """Where it has last run."""
    founder: str = ""
    source: Source = ""
    """Where the founder gets its data; "" once it has them."""
    heirs: dict[str, str] = msgspec.field(default_factory=dict)
    """The hosts that keep their data, each with the generation that those had."""
    awaits_backup: bool = False
    holds_programs: bool = False
    """Other programs wait for its first commit, because the whole cluster is being restored."""
    reports: dict[str, Report] = msgspec.field(default_factory=dict)
    """By the name of the host."""
    new_passwords: dict[str, str] = msgspec.field(default_factory=dict)
    """The unfinished changes of passwords, by user: the salted hash until the primary has set it,
    and then "" until the leader has updated the programs (`scheduler.database_urls`)."""
    entries: dict[str, int] = msgspec.field(default_factory=dict)
    """The epochs of the entries that reach a gate, by host (`proxies`)."""
    proxied: tuple[str, ...] = ()
    """The programs that were given the URL of the proxies. They need an entry beside them."""
    archive: Archive | None = None
    """It stays after a restore has turned archiving off, which is then a problem."""

    def in_cluster(self, cluster: str) -> Database:
        """The part of this record that holds in this cluster."""
        if cluster == self.cluster:
            return self
        return msgspec.structs.replace(self.ended(), cluster=cluster, hosts=self.hosts)

    @property
    def wanted_archive(self) -> Archive | None:
        return self.archive if self.archive and self.archive.is_wanted else None

    def ended(self) -> Database:
        """The part of this record that outlives a generation."""
        return Database(
            cluster=self.cluster,
            has_begun=self.has_begun,
            proxied=self.proxied,
            archive=self.archive,
        )

    def current(self, epochs: Mapping[str, int]) -> dict[str, Report]:
        """The reports of the instances that run now. `epochs`: theirs, by host."""
        return {host: each for host, each in self.reports.items() if epochs.get(host) == each.epoch}


DATABASE_RECORDS: Final[Decoder[Database]] = Decoder(Database)


class Founding(msgspec.Struct, frozen=True):
    """How a generation begins."""

    founder: str
    source: Source = ""
    heirs: dict[str, str] = {}

    def record(self, before: Database, generation: str) -> Database:
        fields = msgspec.structs.asdict(self)
        return msgspec.structs.replace(
            before, generation=generation, awaits_backup=False, reports={}, **fields
        )


def founding(
    database: Database, hosts: Sequence[str], reports: Mapping[str, Report]
) -> Founding | str:
    """How the next generation begins by itself, or the reason why it does not."""
    if database.awaits_backup:
        return "its restore is unfinished"
    if silent := [x for x in hosts if x not in reports or reports[x].role != "waiting"]:
        return f"it waits for {', '.join(silent)}, which may have the newest data"
    heirs = {host: reports[host].generation for host in hosts}
    if not any(heirs.values()):
        return "no host has its data" if database.has_begun else Founding(hosts[0], "empty")
    if len(set(heirs.values())) > 1 or not all(reports[host].wal_end for host in hosts):
        return "not all of its hosts have its data, so the newest commits may be elsewhere"
    newest = max(hosts, key=lambda host: (reports[host].timeline, reports[host].wal_end))
    return Founding(newest, heirs=heirs)


def with_report(database: Database, host: str, report: Report) -> Database:
    """The record after a server's report."""
    is_current = bool(report.generation) and report.generation == database.generation
    if report.is_serving and not is_current:
        report = Report(role="starting", note="its data are outdated", epoch=report.epoch)
    return msgspec.structs.replace(
        database,
        reports=database.reports | {host: report},
        has_begun=database.has_begun or is_current,
        source="" if is_current and host == database.founder else database.source,
        holds_programs=database.holds_programs and not (is_current and report.standbys),
    )


def with_passwords_set(database: Database, verifiers: Mapping[str, str]) -> Database:
    """The record once PostgreSQL has these hashes. A change that has come since stays unset."""
    changes = database.new_passwords.items()
    after = {user: "" if verifiers.get(user) == each else each for user, each in changes}
    return msgspec.structs.replace(database, new_passwords=after)


def patroni_key(name: str, generation: str, key: str) -> str:
    """Where the store has one of Patroni's keys."""
    return f"{PATRONI}{name}/{'all' if key == CONFIG_KEY else generation}/{key}"
