"""Makes, moves and measures data directories. All functions block. Errors: LocalError, OSError.

New data are complete and synced before they get the name `data`, so a power cut leaves no half
directory there. Nothing here deletes a directory of that name.
"""

# ruff: noqa: S603 (these are PostgreSQL's own tools)

from __future__ import annotations

import collections
import os
import re
import shutil
import subprocess
import time
from pathlib import Path
from typing import Final

from muster.base.atomic_files import replacing, sync_directory
from muster.postgres.server.place import PSQL, WAL_SEGMENT, Place, log, run_tool
from muster.postgres.server.repairs import OWN_SETTINGS
from muster_protocol.errors import LocalError
from muster_protocol.programs.postgres.declaration import MARKER
from muster_protocol.programs.postgres.generations import Database

CLONE_STALL_TIMEOUT_S: Final = 300
"""A clone saturates its disk, so it may stall for longer than a standby may."""


def enter_generation(place: Place, database: Database) -> None:
    """Afterwards, the data are those of this generation, or Patroni has to clone them."""
    present = place.generation()
    if present == database.generation:
        return
    if present and database.heirs.get(place.node) == present:
        _mark(place.data, database.generation)
    elif place.node == database.founder and database.source:
        if database.source == "empty":
            options = "--data-checksums", "--encoding=UTF8", "--locale=C.UTF-8", "--auth=reject"
            run_tool("initdb", "--username=postgres", *options, _emptied(place.incoming))
            # Patroni reads the timeline as this user, before it promotes a server.
            roles = f"CREATE ROLE replicator LOGIN REPLICATION{OWN_SETTINGS}"
            single = "postgres", "--single", "--exit_on_error=on"
            run_tool(*single, "-D", place.incoming, "template1", text=roles)
        _mark(place.incoming, database.generation)
        _move_in(place)
    else:
        set_aside(place)


def _mark(data: Path, generation: str) -> None:
    with replacing(data / MARKER) as file:
        file.write(f"{generation}\n".encode())


def _emptied(directory: Path) -> Path:
    if directory.exists():
        shutil.rmtree(directory)
    directory.mkdir(mode=0o700)
    return directory


def set_aside(place: Place) -> None:
    """Rename the data directory of a stopped server, so that Patroni clones a new one."""
    if place.data.exists() and any(place.data.iterdir()):
        moment = time.strftime("%Y-%m-%dT%H%M%SZ", time.gmtime())
        aside = place.data.rename(place.directory / f"aside-{moment}-{os.urandom(2).hex()}")
        sync_directory(place.directory)
        log(f"the former data of this host are kept in {aside}")


def _move_in(place: Place) -> None:
    set_aside(place)
    place.incoming.rename(place.data)
    sync_directory(place.directory)


def clone(place: Place, options: list[str]) -> None:
    """Patroni's method to create a standby. Its own would leave half a clone after a crash.

    With a slot, the clone would acknowledge WAL. A primary without standbys lets any client do
    that, so it would confirm commits that no second server has.
    """
    source = dict(each.split("=", 1) for each in options if "=" in each)["--connstring"]
    target = _emptied(place.incoming)
    source += f" options=-cwal_sender_timeout={CLONE_STALL_TIMEOUT_S}s"
    flags = "--no-password", "--no-slot", "--checkpoint=fast"
    run_tool("pg_basebackup", *flags, "-d", source, "-D", target)
    _move_in(place)


def write_backup() -> None:
    """Write a tar archive with its WAL to standard output. The WAL comes last, so a temporary slot
    retains it meanwhile. The archive of a standby could lack commits, and cannot be unpacked."""
    script = f"""
        SELECT pg_create_physical_replication_slot('backup_{os.getpid()}', true, true) \\gset
        SELECT count(set_config(name, '0', false)) FROM pg_settings
            WHERE name = 'idle_session_timeout' \\gset
        SELECT pg_is_in_recovery();
    """  # noqa: S608 (a number)
    with subprocess.Popen(PSQL, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as psql:
        assert psql.stdout is not None
        print(script, file=psql.stdin, flush=True)
        if not (in_recovery := psql.stdout.readline().strip()):
            raise LocalError("the server retains no WAL for the backup")
        if in_recovery != "f":
            raise LocalError("this server is no longer the primary")
        argv = "pg_basebackup", "-D-", "--format=tar", "--wal-method=fetch", "--checkpoint=fast"
        if subprocess.call(argv):
            raise LocalError("pg_basebackup failed")


def unpack_backup(place: Place) -> None:
    """Unpack the archive on standard input, verify it, and replay its WAL."""
    target = _emptied(place.incoming)
    unpack_into(target, place.settings.version)
    run_tool("postgres", "--single", "-D", target, "-c", "archive_mode=off", "template1")
    run_tool("initdb", "--sync-only", target)


def unpack_into(target: Path, version: int) -> None:
    """Unpack the archive on standard input, and verify it."""
    argv = "tar", "--extract", "--ignore-zeros", "--file=-", f"--directory={target}"
    if subprocess.call(argv):
        raise LocalError(f"the backup cannot be unpacked in {target}")
    if (theirs := (target / "PG_VERSION").read_text().strip()) != str(version):
        raise LocalError(f"the backup needs servers that were created with --pg-version {theirs}")
    run_tool("pg_verifybackup", target)
    (target / "backup_manifest").unlink()


def take_in(place: Place, restored: Path) -> None:
    """Make these complete data the ones with which this host founds the next generation."""
    restored.rename(_emptied(place.incoming))
    sync_directory(place.directory)


def wal_end(place: Place) -> tuple[int, int]:
    """The timeline and the position of the last record of a stopped server; zeros if it has none.
    The segments with the highest names may be recycled ones, in which nothing is valid."""
    wal = place.data / "pg_wal"
    segments = [each.name for each in wal.iterdir() if WAL_SEGMENT.fullmatch(each.name)]
    for name in sorted(segments, reverse=True):
        timeline = int(name[:8], 16)
        highest = max(each for each in segments if each[:8] == name[:8])  # records span segments
        # Without a name, it takes the segment size from any file, even from a preallocated one.
        argv = "pg_waldump", f"--path={wal}", name, highest
        # It always ends with an error, at the first invalid record.
        with subprocess.Popen(argv, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL) as dump:
            last = b"".join(collections.deque(dump.stdout or (), maxlen=1))
        if found := re.search(rb"lsn: (\w+)/(\w+)", last):
            return timeline, int(found[1], 16) << 32 | int(found[2], 16)
    return 0, 0
