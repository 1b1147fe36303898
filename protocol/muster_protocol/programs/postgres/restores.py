"""The JSON between `muster postgres archive` or `restore`, and their tools on a server's host.

A request is the first line of a tool's input, so that no secret is an argument.
"""

from __future__ import annotations

from msgspec import Struct

from muster_protocol.programs.postgres.archives import Archive, Repository, Span


class Probed(Struct, frozen=True, kw_only=True):
    """One server, and what it sees of a repository."""

    has_stanza: bool
    stanzas: list[str]
    """Those of other generations, and of other servers with this name."""
    needs_restart: bool
    """It runs without `archive_mode`, or with an earlier release."""
    own_command: str
    """The operator's `archive_command` or `archive_library`."""


class Request(Struct, frozen=True, kw_only=True):
    """Without a `repository`, the tar archive of `muster backup` follows."""

    repository: Repository | None = None
    lineage: tuple[str, ...] | None = None
    """The stanzas to use. None: `stanza` and its predecessors."""
    stanza: str = ""
    """It may be "" if the repository leaves no doubt."""
    at: float | None = None
    tar_bytes: int = 0
    database: str = ""
    """It is "" for all, which then become the data of the next generation."""
    copy: str = ""
    standbys: dict[str, int] = {}
    """Their free bytes, by host."""
    is_dry_run: bool = False


class Progress(Struct, frozen=True, tag=True):
    """`step` changes only a few times, and `detail` all the time."""

    step: str
    detail: str = ""


class Restored(Struct, frozen=True, kw_only=True, tag=True):
    """The last line of the output, after a success."""

    wall: float = 0.0
    copy: str = ""
    errors: tuple[str, ...] = ()
    """Those of `pg_restore`. The copy then lacks something, and has another name."""
    new_roles: tuple[str, ...] = ()
    archive: Archive = Archive()
    config: str = ""
    """Patroni's dynamic configuration in the backup."""


class Uncovered(Struct, frozen=True, tag=True):
    """The last line, if the repository lacks that time. The client knows the user's time zone."""

    spans: list[Span]


class Ambiguous(Struct, frozen=True, tag=True):
    """The last line, if several stanzas could be meant. Each has its end, or 0 if it is damaged."""

    ends: dict[str, float]


Line = Progress | Restored | Uncovered | Ambiguous
