"""The records of a database's archive, and the settings with which PostgreSQL feeds it.

pgBackRest keeps base backups and WAL in a *repository*. Each generation of a database has its own
*stanza* there, because a restored database reuses the names of timelines and segments.

Whether archiving is on follows from PostgreSQL's `archive_command` alone. A restore turns it off,
so that a rehearsal never writes to the repository of the live database.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Annotated, Any, Final

import msgspec

from muster_protocol.programs.records import Record

SCRIPT: Final = "pgbackrest.sh"
"""pgBackRest takes no backup unless the command has its name."""

COMMAND: Final = f"""sh -c 'exec sh "$PGHOST/{SCRIPT}" "$0"' %p"""
"""The directory differs from host to host. Patroni runs this too, and without a shell."""

IDLE: Final = {"archive_mode": "on", "archive_command": "/bin/true"}
"""A new server has these settings, because a change of `archive_mode` needs a restart."""

ACTIVE: Final = {"archive_mode": "on", "archive_command": COMMAND, "archive_timeout": "60s"}

S3: Final = "s3://"
GENERATION_DIGITS: Final = 12
STANZAS_MAX: Final = 30
"""Each backup notes them. An earlier one stays in the repository until an operator deletes it."""

DAY_S: Final = 86_400
KEEP_DAYS_MAX: Final = 3_650
INTERVAL_MIN_S: Final = 60


class Repository(Record, frozen=True, kw_only=True):
    """All that opens a repository. It is stored sealed."""

    location: str
    """An absolute path, or `s3://BUCKET/PATH`."""
    passphrase: str
    key: str = ""
    secret: str = ""
    endpoint: str = ""
    """`HOST[:PORT]`; "" for Amazon's."""
    region: str = ""
    authority: str = ""
    """The PEM of the endpoint's CA; "" for those of the system."""

    def __repr__(self) -> str:
        return f"Repository({self.location!r})"


class Archive(Record, frozen=True, kw_only=True):
    """The options of `muster postgres archive`."""

    location: str = ""
    """It is "" if a restored database had an archive that this cluster does not know."""
    keep_days: Annotated[int, msgspec.Meta(ge=1, le=KEEP_DAYS_MAX)] = 7
    interval_s: Annotated[int, msgspec.Meta(ge=INTERVAL_MIN_S)] = DAY_S
    request: str = ""
    """A random id of the last command, which asks for one base backup."""
    stanzas: tuple[str, ...] = ()
    """Those of this database's generations, the oldest first. A repository may have others."""
    is_wanted: bool = True
    """False after `--off`, which keeps the options for the next command."""

    def with_stanzas(self, *stanzas: str) -> Archive:
        known = tuple(dict.fromkeys((*self.stanzas, *stanzas)))
        return msgspec.structs.replace(self, stanzas=known[-STANZAS_MAX:])


class Span(msgspec.Struct, frozen=True):
    """Each moment from `since` to `until` can be restored. None: until now."""

    since: float
    until: float | None


class ArchiveReport(Record, frozen=True, kw_only=True):
    """A server's findings about the repository. A standby only tries to reach it."""

    request: str = ""
    """The `Archive.request` that these findings follow."""
    error: str = ""
    """Why this server cannot use the repository."""
    is_off: bool = False
    spans: tuple[Span, ...] | None = None
    """None while they are unknown."""
    gap: str = ""
    """The last missing segment of a recent gap."""
    has_lost_wal: bool = False
    """The repository has recently lacked segments that no failover explains. They are back."""
    backup_at: float = 0.0
    is_backing_up: bool = False
    is_request_done: bool = False
    backup_error: str = ""


def stanza_of(name: str, generation: str) -> str:
    return f"{name}-{generation[:GENERATION_DIGITS]}"


def database_of(stanza: str) -> str:
    """The name of its database; "" for a stanza that muster has not made."""
    found = re.fullmatch(rf"(.+)-[0-9a-f]{{{GENERATION_DIGITS}}}", stanza)
    return found[1] if found else ""


def parameters_of(config: Mapping[str, Any]) -> dict[str, Any]:
    """PostgreSQL's settings in Patroni's dynamic configuration."""
    return (config.get("postgresql") or {}).get("parameters") or {}


def is_archiving(config: Mapping[str, Any]) -> bool:
    return parameters_of(config).get("archive_command") == COMMAND


def with_archiving(config: Mapping[str, Any], *, is_on: bool) -> dict[str, Any]:
    """Patroni's changed configuration. An operator's own `archive_timeout` stays while archiving
    does, and so does an own command unless muster's replaces it."""
    parameters = dict(parameters_of(config))
    if is_on:
        kept = {"archive_timeout"} & parameters.keys() if is_archiving(config) else set()
        parameters |= {key: value for key, value in ACTIVE.items() if key not in kept}
        parameters.pop("archive_library", None)
    elif is_archiving(config):
        parameters |= IDLE
        parameters.pop("archive_timeout", None)
    return {**config, "postgresql": {**(config.get("postgresql") or {}), "parameters": parameters}}
