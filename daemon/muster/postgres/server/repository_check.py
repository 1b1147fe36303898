"""Tries a repository from one server, before `muster postgres archive` stores it."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Final

import msgspec

from muster.postgres.server.archiver import PRESENCE_FILE
from muster.postgres.server.pgbackrest import PgBackRest
from muster.postgres.server.place import TABLESPACES, Place
from muster.postgres.server.repairs import run_sql
from muster_protocol.errors import LocalError
from muster_protocol.programs.postgres import archives as a
from muster_protocol.programs.postgres.restores import Probed

SETTINGS: Final = """
SELECT json_object_agg(name, reset_val) FROM pg_settings WHERE name LIKE 'archive%'
"""
"""Without `archive_mode`, the column `setting` would hide the command."""


def probe(place: Place, repository: a.Repository, *, creates: bool) -> Probed:
    """`creates`: also create the stanza. Errors: LocalError, OSError."""
    tool = PgBackRest(place, repository, place.generation())
    stanzas = tool.own_stanzas()
    tool.check_version()
    if place.has_tablespaces():
        raise LocalError(TABLESPACES)
    if not repository.location.startswith(a.S3):
        _check_directory(Path(repository.location), tool.stanza)
    errors: list[str] = []
    if tool.stanza in stanzas:
        tool.info(tool.stanza)
    elif stanzas and not tool.readable(stanzas, errors.append):
        raise LocalError(errors[-1])
    elif creates:  # it would need the lock that a running backup has
        tool.run("stanza-create")
    settings = msgspec.json.decode(run_sql(SETTINGS), type=dict[str, str | None])
    command = settings.get("archive_library") or settings["archive_command"] or ""
    return Probed(
        has_stanza=tool.stanza in stanzas,
        stanzas=[each for each in stanzas if each != tool.stanza],
        needs_restart=settings["archive_mode"] == "off"
        or not (place.runtime / PRESENCE_FILE).exists(),
        own_command="" if command in (a.COMMAND, a.IDLE["archive_command"]) else command,
    )


def _check_directory(root: Path, stanza: str) -> None:
    """pgBackRest would create it, and so hide a disk that is not mounted."""
    if not root.is_dir():
        raise LocalError(f"there is no directory {root}: mount it on each host")
    for each in (root, root / "archive" / stanza):
        if each.exists() and not os.access(each, os.R_OK | os.W_OK | os.X_OK):
            user = f"the user {os.environ['USER']}, which needs the same uid on each host"
            raise LocalError(f"{each} is not writable for {user}")
