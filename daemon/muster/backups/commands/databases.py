"""The databases of `muster postgres` in a backup: a base backup of each primary, with its WAL.

A restore first ends the database's generation, so that no server starts with other data. It then
unpacks the archive on one host, which founds the next generation. Each step can be repeated.
"""

from __future__ import annotations

import hashlib
import json
import time
from collections.abc import Iterable
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

from muster.postgres.commands import servers
from muster.scheduler.commands.archive_files import replacing
from muster.store.commands import manifest as m
from muster.store.commands.contents import programs_of
from muster_protocol.control.postgres import PatroniValue
from muster_protocol.errors import MusterError
from muster_protocol.programs.postgres import archives
from muster_protocol.programs.postgres.declaration import is_database
from muster_protocol.programs.postgres.generations import CONFIG_KEY, patroni_key
from muster_protocol.scheduler.stored import items

if TYPE_CHECKING:
    from muster.control.cli.context import Context
    from muster_protocol.control.postgres import DatabaseRow
    from muster_protocol.store.registry import Registry


def save(
    context: Context, state: Registry, stage: Path
) -> tuple[dict[str, m.Part], dict[str, str]]:
    """Returns the parts by name, and the reason for each file that is missing."""
    parts = {}
    missing = {}
    for name, program in programs_of(state).items():
        if is_database(program):
            file = m.database_file(name)
            try:
                parts[name] = _save(context, name, stage / file)
            except (MusterError, OSError) as error:
                missing[file] = str(error)
    return parts, missing


def _save(context: Context, name: str, path: Path) -> m.Part:
    row = servers.until(context, name, lambda each: each.primary or each.needs_recovery)
    digest = hashlib.sha256()
    path.parent.mkdir(exist_ok=True)
    with replacing(path) as file:

        def write(data: bytes) -> None:
            digest.update(data)
            file.write(data)

        servers.run_beside(context, row, row.primary, servers.tool("backup"), write=write)
    wall = time.time()  # its WAL has the commits up to its end
    return m.Part(bytes=path.stat().st_size, sha256=digest.hexdigest(), node=row.primary, wall=wall)


def check(backup: Path, manifest: m.Manifest, names: Iterable[str] = ()) -> None:
    """Verify the archives of these databases, or of all. Errors: StorageCorrupt, OSError."""
    for name in names or manifest.databases:
        for _ in m.verified(backup / m.database_file(name), manifest.databases[name]):
            pass


def await_backup(context: Context, state: Registry, name: str, *, holds_programs: bool) -> None:
    """Call this before the database's program starts. `state`: the store in the backup."""
    config = b"".join(each.value for each in items(state.read, patroni_key(name, "", CONFIG_KEY)))
    if changed := config and _without_archiving(config):
        config = changed
        fix = "give it a new repository, and set archive_mode again"
        context.terminal.note(f"{name}: WAL archiving is now off: {fix}")
    context.client.call(
        "postgres.await-backup", name=name, config=config, holds_programs=holds_programs
    )


def _without_archiving(config: bytes) -> bytes:
    """Patroni's changed key; empty unless an operator's command archives the WAL. A restored
    database takes a timeline that its archive may have already, and a rehearsal would write to
    the archive of the live one."""
    settings = json.loads(msgspec.json.decode(config, type=PatroniValue).value)
    parameters = archives.parameters_of(settings)
    is_idle = archives.IDLE.items() <= parameters.items() and "archive_library" not in parameters
    is_managed = is_idle or archives.is_archiving(settings)  # the next generation begins idle
    if is_managed or parameters.get("archive_mode") in (None, False, "off"):
        return b""
    parameters["archive_mode"] = "off"
    return msgspec.json.encode(PatroniValue(json.dumps(settings)))


def restore(context: Context, backup: Path, manifest: m.Manifest, name: str) -> str:
    """Returns the primary's host, once it commits. Errors: MusterError, OSError."""

    def ready_hosts(row: DatabaseRow) -> list[str]:
        return [each.node for each in row.servers if each.role == "waiting"]

    row = servers.until(context, name, ready_hosts)
    host = ready_hosts(row)[0]
    pieces = m.verified(backup / m.database_file(name), manifest.databases[name])
    context.terminal.note(f"{name}: its data go to {host}")
    servers.run_beside(context, row, host, servers.tool("unpack"), pieces=pieces)
    context.client.call("postgres.found", name=name, node=host, source="backup")
    context.terminal.note(f"{name}: the standbys clone it; hosts keep their former data aside")
    return servers.until(context, name, lambda each: each.is_writable).primary
