"""The control methods of `muster postgres`, and the private ones of its servers. See `methods`."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, Final

import msgspec

from muster_protocol.control.bases import (
    ADMIN,
    DEPLOY_ALL,
    VIEW_ALL,
    VIEW_FILTER,
    VIEW_NAME,
    DoneResult,
    Method,
    NoParams,
    Params,
    Result,
)
from muster_protocol.control.programs import SecretName
from muster_protocol.programs.postgres.archives import Archive, Repository, Span
from muster_protocol.programs.postgres.generations import Database, Report, Source
from muster_protocol.programs.records import ProgramName
from muster_protocol.types import UInt

SQL_NAME: Final = (
    r"^(?!(pg_.*|postgres|replicator|public|none|template\d)\Z)[a-z_][a-z0-9_]{0,62}\Z"
)


class DatabasesParams(Params, frozen=True, kw_only=True):
    """`name`: only this database; "" for all."""

    name: str = ""


class DatabaseParams(Params, frozen=True, kw_only=True):
    """`name`: the program of a database."""

    name: ProgramName


class ServerRow(Result, frozen=True, kw_only=True):
    """One server. `role`: primary, standby, starting, waiting or down. `replication`: synchronous,
    streaming, behind, or "" if it does not stream. `instance`: for `muster exec`. `is_cut_off`:
    it cannot reach another server. `fault`: cannot-start, cannot-stream, refuses-all (new
    connections) or refuses-one (application), with PostgreSQL's message in `note`; or "".
    `has_closed_port`: another server cannot reach it."""

    node: str
    role: str
    replication: str = ""
    timeline: int = 0
    instance: str = ""
    is_cut_off: bool = False
    fault: str = ""
    note: str = ""
    has_closed_port: bool = False


class ArchiveRow(Result, frozen=True, kw_only=True):
    """A database's archive. `restorable`: the times that it can restore, or None while they are
    unknown. `backup_at`: the end of the newest base backup, or 0. `request`: the command that the
    primary follows. `is_request_done`: that has got its backup. `error`: why it has none."""

    repository: str
    keep_days: int
    interval_s: int
    restorable: list[Span] | None
    backup_at: float
    is_backing_up: bool
    request: str
    is_request_done: bool
    error: str


class DatabaseRow(Result, frozen=True, kw_only=True):
    """One database. `primary`: its host, or "". `is_writable`: no commit waits for a standby.
    `needs_recovery`: it is not decided with which data it goes on. `is_restoring`: it waits for
    those of a backup. `problems`: the next step for each. `new_passwords`: the users whose password
    is being changed. `sets_passwords`: the cluster does that without the help of the caller.
    `url` leads to the servers, and `proxy_url` through their proxies; it is "" without any.
    `cut_off_proxies`: the hosts whose proxy does not reach the primary. `is_switching`: the primary
    is about to hand over."""

    name: str
    version: int
    url: str
    primary: str
    servers: list[ServerRow]
    is_writable: bool
    is_stopped: bool
    needs_recovery: bool
    is_restoring: bool
    problems: dict[str, str]
    new_passwords: list[str] = []
    sets_passwords: bool = False
    proxy_url: str = ""
    cut_off_proxies: list[str] = []
    archive: ArchiveRow | None = None
    is_switching: bool = False


class DatabasesResult(Result, frozen=True, kw_only=True):
    """The databases that the caller may see. `removed`: the former hosts of others."""

    schema: str = "muster.postgres/1"
    databases: list[DatabaseRow]
    removed: dict[str, list[str]] = {}


class VersionsResult(Result, frozen=True, kw_only=True):
    """The major versions of PostgreSQL on the daemon's own host."""

    schema: str = "muster.postgres-versions/1"
    versions: list[int]


class UserParams(DatabaseParams, frozen=True, kw_only=True):
    """Make a password for the owner of `database`, unless it has one and `is_new` is false.
    With `DatabaseRow.sets_passwords`, the cluster sets it, and restarts the programs that have the
    former one. Otherwise, the caller sets it, and then repeats `postgres.give` for the holders."""

    database: Annotated[str, msgspec.Meta(pattern=SQL_NAME)]
    is_new: bool = False


class UserResult(Result, frozen=True, kw_only=True):
    """`verifier`: the salted hash that PostgreSQL stores in place of the password. `holders`: each
    program and secret whose URL a new password has outdated."""

    verifier: str
    holders: list[tuple[str, str]] = []


class GiveParams(DatabaseParams, frozen=True, kw_only=True):
    """Each later declaration of `program` gets the URL of `database` as this `secret`.
    `dry_run`: store nothing, but refuse if that would take another database from the program.
    `through_proxy`: the URL of the proxies, if the database has any. `keeps_form`: unless the
    program has a direct URL of it there."""

    database: Annotated[str, msgspec.Meta(pattern=SQL_NAME)]
    program: ProgramName
    secret: SecretName
    dry_run: bool = False
    through_proxy: bool = False
    keeps_form: bool = False


class AwaitBackupParams(DatabaseParams, frozen=True, kw_only=True):
    """End the generation. `config`: Patroni's key of that name in the backup."""

    config: bytes
    holds_programs: bool


class FoundParams(DatabaseParams, frozen=True, kw_only=True):
    """Begin a generation on the host `node`. Without a `source`, it keeps its own data."""

    node: str
    source: Source = ""


class ArchiveParams(DatabaseParams, frozen=True, kw_only=True):
    """Store the archive's options, and its `repository` unless that is None. `is_on`: PostgreSQL
    pushes its WAL there. Without an `archive`, the stored one is no longer wanted."""

    archive: Archive | None = None
    repository: Repository | None = None
    is_on: bool = False


class RepositoryResult(Result, frozen=True, kw_only=True):
    """With its secrets. Each is None if the database has never had one."""

    repository: Repository | None
    archive: Archive | None


class ServerReportParams(DatabaseParams, frozen=True, kw_only=True):
    """The report of the server on the daemon's own host."""

    report: Report


class ServerOrdersResult(Result, frozen=True, kw_only=True):
    """`database` has only current reports. `hosts`: the addresses of all members, by name.
    `gate_port`: 0 if the database has no proxies."""

    database: Database
    hosts: dict[str, str]
    gate_port: int = 0


class EntryReportParams(DatabaseParams, frozen=True, kw_only=True):
    """`is_connected`: the entry on the daemon's own host reaches a gate."""

    is_connected: bool


class EntryOrdersResult(Result, frozen=True, kw_only=True):
    """`gates`: the IP addresses of the servers. A new `generation` may have new certificates."""

    gates: list[str]
    generation: str


class ServerConfirmParams(DatabaseParams, frozen=True, kw_only=True):
    """The primary has committed these of `Database.new_passwords`."""

    verifiers: dict[str, str]


class ServerSecretsResult(Result, frozen=True, kw_only=True):
    """The passwords by user, and the PEM files of one server by name."""

    passwords: dict[str, str]
    files: dict[str, str]

    def __repr__(self) -> str:
        return "ServerSecretsResult()"


class PatroniKeysParams(DatabaseParams, frozen=True, kw_only=True):
    """First wait up to `wait_s` for a change of the leader key after the revision `after`."""

    generation: str
    after: UInt = 0
    wait_s: Annotated[float, msgspec.Meta(ge=0, le=10)] = 0.0


class PatroniValue(msgspec.Struct, frozen=True):
    """The value of one of Patroni's keys. `ttl`: in seconds; None if it does not expire."""

    value: str
    ttl: int | None = None


class PatroniKeysResult(Result, frozen=True, kw_only=True):
    """A snapshot of all keys, each with its revision. `leases`: the timeouts of the hosts whose
    server has a lease, or None if no key may end early. A server without one may still run."""

    revision: int
    keys: dict[str, tuple[int, PatroniValue]]
    leases: dict[str, float] | None = None


class PatroniWriteParams(DatabaseParams, frozen=True, kw_only=True):
    """A compare-and-swap. Without a `value`, it deletes the key."""

    generation: str
    key: Annotated[str, msgspec.Meta(max_length=256)]
    value: PatroniValue | None
    expected: UInt


class PatroniWrittenResult(Result, frozen=True, kw_only=True):
    """`revision`: that of the write."""

    revision: int


POSTGRES_METHODS: Final[Mapping[str, Method]] = {
    "postgres.list": Method("read", VIEW_FILTER, DatabasesParams, DatabasesResult),
    "postgres.versions": Method("read", VIEW_ALL, NoParams, VersionsResult),
    "postgres.user": Method("command", DEPLOY_ALL, UserParams, UserResult),
    "postgres.give": Method("idempotent", DEPLOY_ALL, GiveParams, DoneResult),
    "postgres.await-backup": Method("idempotent", ADMIN, AwaitBackupParams, DoneResult),
    "postgres.found": Method("command", ADMIN, FoundParams, DoneResult),
    "postgres.archive": Method("idempotent", ADMIN, ArchiveParams, DoneResult),
    # The daemon answers these only for the database's own tokens, and the last three for `admin`.
    "patroni.report": Method("idempotent", VIEW_NAME, ServerReportParams, ServerOrdersResult),
    "patroni.confirm": Method("idempotent", VIEW_NAME, ServerConfirmParams, DoneResult),
    "patroni.secrets": Method("idempotent", VIEW_NAME, DatabaseParams, ServerSecretsResult),
    "patroni.entry": Method("idempotent", VIEW_NAME, EntryReportParams, EntryOrdersResult),
    "patroni.tunnel": Method("idempotent", VIEW_NAME, DatabaseParams, ServerSecretsResult),
    "patroni.repository": Method("read", VIEW_NAME, DatabaseParams, RepositoryResult),
    "patroni.keys": Method("read", VIEW_NAME, PatroniKeysParams, PatroniKeysResult),
    "patroni.write": Method("command", VIEW_NAME, PatroniWriteParams, PatroniWrittenResult),
}
