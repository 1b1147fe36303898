"""The tools of `muster postgres restore` and `archive`, on a server's host.

A backup is replayed in a scratch server. For one database, `pg_dump --create` then copies it into
the live server, with its locale, privileges and settings. It gets its name only when it is
complete. For all databases, the scratch server's data become those of the next generation.

Errors: LocalError, OSError.
"""

from __future__ import annotations

import contextlib
import itertools
import math
import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from typing import Final

import msgspec
from msgspec.structs import replace

from muster.postgres.server import copies
from muster.postgres.server.pgbackrest import PgBackRest
from muster.postgres.server.place import ERROR_LENGTH_MAX, PSQL, TABLESPACES, Place, run_tool
from muster.postgres.server.repairs import patient_session
from muster.postgres.server.restore_plans import Ambiguous, plan_restore
from muster.postgres.server.scratch import PORT, UNFINISHED, Scratch
from muster_protocol.errors import LocalError
from muster_protocol.programs.postgres import coverage as c
from muster_protocol.programs.postgres import restores as r
from muster_protocol.units import format_size

PROGRESS_INTERVAL_S: Final = 1.0

BURST_S: Final = 0.25
"""The load runs for so long at a time. Another commit may have to wait for all that it writes."""

PAUSE_FACTOR: Final = 4
PAUSE_MAX_S: Final = 10.0
"""While commits take 10 ms, the load loses a seventh of its speed. At 60 ms, it loses half."""

GENTLE: Final = (
    " -c wal_compression=on -c max_parallel_maintenance_workers=0 -c backend_flush_after=256kB"
)
"""A statement cannot be paused, because its process may hold a lock that all commits need. With
these, the build of an index writes less WAL, and more slowly."""

RESERVE_BYTES: Final = 2**30
"""A restore ends before it leaves the live server less than this, or a twentieth of the disk."""

INCOMPLETE: Final = "_incomplete"
NAME_LENGTH_MAX: Final = 63
ERRORS_MAX: Final = 200

WAL_BYTES_MAX: Final = 2 * 2**30
"""The WAL of the load that a server retains, with the default settings."""

FETCH_WAL: Final = (
    "[ %f \\> {last} ] && exit 1; "
    'pgbackrest --stanza={stanza} archive-get %f "%p" && exec touch {position}/%f; '
    "[ $? = 1 ] && exit 1; exit 126"
)
"""PostgreSQL takes each code up to 125 for the end of the WAL, also that of a failed download."""

DESCRIBE: Final = f"""
SELECT format('ROLLBACK PREPARED %L', gid) FROM pg_prepared_xacts
    WHERE database = current_database() \\gexec
SELECT json_build_array(pg_database_size(d.oid), datconnlimit, ARRAY(
    SELECT rolname FROM pg_roles WHERE oid IN (
        SELECT refobjid FROM pg_shdepend
            WHERE dbid = d.oid OR (classid, objid) = ('pg_database'::regclass, d.oid)
        UNION SELECT setrole FROM pg_db_role_setting WHERE setdatabase = d.oid
    )
)) FROM pg_database d WHERE datname = current_database();
\\connect template1
DROP DATABASE IF EXISTS "{UNFINISHED}";
ALTER DATABASE :"database" WITH CONNECTION LIMIT 0 IS_TEMPLATE false;
ALTER DATABASE :"database" RENAME TO "{UNFINISHED}";
"""  # noqa: S608 (constants)

CREATE_ROLES: Final = f"""
SELECT format('CREATE ROLE %1$I; COMMENT ON ROLE %1$I IS %2$L', value, '{UNFINISHED}')
    FROM json_array_elements_text(:'roles') WHERE to_regrole(quote_ident(value)) IS NULL \\gexec
"""  # noqa: S608 (constants)

FINISH: Final = f"""
\\connect "{UNFINISHED}"
ANALYZE;
\\connect postgres
BEGIN;
SELECT rolname FROM pg_roles WHERE shobj_description(oid, 'pg_authid') = '{UNFINISHED}';
SELECT format('COMMENT ON ROLE %I IS NULL', rolname) FROM pg_roles
    WHERE shobj_description(oid, 'pg_authid') = '{UNFINISHED}' \\gexec
ALTER DATABASE "{UNFINISHED}" CONNECTION LIMIT :limit;
ALTER DATABASE "{UNFINISHED}" RENAME TO :"copy";
COMMIT;
"""  # noqa: S608 (constants)

TIMED_COMMIT: Final = """
SELECT extract(epoch FROM clock_timestamp()) AS began \\gset
SELECT pg_logical_emit_message(true, 'muster', '');
SELECT extract(epoch FROM clock_timestamp()) - :began;
"""

SIZE: Final = (
    "SELECT coalesce(max(pg_database_size(oid)), -1) FROM pg_database WHERE datname = :'x'"
)


class _Unreadable(LocalError):
    """The scratch server has the database, but cannot open it."""


def restore(place: Place, request: r.Request) -> None:
    try:
        _emit(_Restore(place, request).run())
    except c.NotRestorable as error:
        _emit(r.Uncovered(error.spans))
    except Ambiguous as error:
        _emit(r.Ambiguous(error.ends))


def _emit(line: r.Line) -> None:
    sys.stdout.buffer.write(msgspec.json.encode(line) + b"\n")
    sys.stdout.buffer.flush()


class _Restore:
    def __init__(self, place: Place, request: r.Request) -> None:
        self._place = place
        self._request = request
        self._scratch = Scratch(place)
        self._session = patient_session(place) | {"PGAPPNAME": UNFINISHED}
        self._session["PGOPTIONS"] += GENTLE
        self._shown_at = -math.inf

    def run(self) -> r.Restored:
        request = self._request
        if self._place.has_tablespaces():
            raise LocalError(TABLESPACES)
        with self._scratch.claimed():
            if request.database and self._size_of(request.copy) >= 0:
                raise LocalError(f"the database {request.copy} exists: name another with --as")
            if request.repository is None:
                return self._from_tar()
            tool = PgBackRest(self._place, request.repository, self._place.generation())
            tool.temporary = self._scratch.directory / "wal"
            plan, stanzas = plan_restore(self._place, tool, request, lambda x: _emit(r.Progress(x)))
            if request.database:
                return replace(self._one(tool, plan), wall=plan.wall)
            return self._all(tool, plan, stanzas)

    def _sql(self, script: str, *options: str, **values: object) -> str:
        variables = [f"--set={key}={value}" for key, value in values.items()]
        return run_tool(*PSQL, *options, *variables, text=script, variables=self._session)

    def _size_of(self, database: str, *options: str) -> int:
        """It is -1 if there is none."""
        return int(self._sql(SIZE, *options, x=database))

    # --- the source -------------------------------------------------------------------------------

    def _from_tar(self) -> r.Restored:
        size_bytes = self._request.tar_bytes
        self._check_space(size_bytes)
        _emit(r.Progress("unpacking the backup"))
        copies.unpack_into(self._scratch.data, self._place.settings.version)
        _emit(r.Progress("replaying WAL"))
        with self._scratch.server({}, {}, self._guard_disk):
            return self._copy()

    def _one(self, tool: PgBackRest, plan: c.Plan) -> r.Restored:
        """The other databases are left out, unless this one turns out to descend from one of them,
        by a new name or as the copy of a template."""
        sizes = plan.backup.notes.sizes
        size_bytes = sizes.get(self._request.database, 0)
        others = [each for each in sizes if each != self._request.database]
        try:
            with self._replayed(tool, plan, others, copy_bytes=size_bytes):
                return self._copy()
        except _Unreadable:
            if not others:
                raise
        shutil.rmtree(self._scratch.data)
        self._scratch.data.mkdir(mode=0o700)
        with self._replayed(tool, plan, [], copy_bytes=size_bytes):
            return self._copy()

    def _all(self, tool: PgBackRest, plan: c.Plan, stanzas: Sequence[str]) -> r.Restored:
        archive = plan.backup.notes.archive.with_stanzas(*stanzas)
        result = r.Restored(wall=plan.wall, archive=archive)
        if self._request.is_dry_run:
            self._check_space(plan.backup.size_bytes, standby_bytes=plan.backup.size_bytes)
            return result
        if self._scratch.restored.exists():
            shutil.rmtree(self._scratch.restored.rename(self._scratch.directory / "former"))
        with self._replayed(tool, plan, [], copy_bytes=0):
            _emit(r.Progress("writing the data to the disk"))
        data = self._scratch.data
        run_tool("initdb", "--sync-only", data)
        config = (data / "patroni.dynamic.json").read_text()
        data.rename(self._scratch.restored)
        return replace(result, config=config)

    @contextlib.contextmanager
    def _replayed(
        self, tool: PgBackRest, plan: c.Plan, left_out: Sequence[str], *, copy_bytes: int
    ) -> Iterator[None]:
        """Fetch the backup, and run its server."""
        scratch = self._scratch
        backup = plan.backup
        stanza = plan.chain.inventory.stanza
        left_out = tool.databases_in(stanza, backup.label, left_out)
        size_bytes = backup.size_bytes - sum(backup.notes.sizes[each] for each in left_out)
        self._check_space(size_bytes + _with_wal(copy_bytes), standby_bytes=_with_wal(copy_bytes))
        options = f"--stanza={stanza}", f"--set={backup.label}", f"--pg1-path={scratch.data}"
        excluded = (f"--db-exclude={each}" for each in left_out)
        argv = "pgbackrest", "restore", *options, "--type=none", "--process-max=2", *excluded
        step = "fetching the base backup", scratch.size_bytes, size_bytes
        codes, output = self._pipeline([argv], tool.variables, step)
        if any(codes):
            raise LocalError(f"the base backup cannot be fetched: {tool.reason(output)}")
        position = scratch.data.with_name("fetched")
        position.mkdir(exist_ok=True)
        fetch = FETCH_WAL.format(
            stanza=stanza, last=plan.last_segment, position=shlex.quote(str(position))
        )
        recovery = {
            "restore_command": fetch,
            "recovery_target_timeline": str(int(plan.last_segment[:8], 16)),
            "ignore_invalid_pages": "on" if left_out else "off",  # their files have only zeros
        }
        if plan.has_target:
            stop = c.stop_position(plan, partial(tool.commits_in, plan.chain), wall=time.time())
            high, low = divmod(stop, 2**32)
            recovery["recovery_target_lsn"] = f"{high:X}/{low:X}"
            recovery |= {"recovery_target_inclusive": "off", "recovery_target_action": "promote"}
        total = plan.chain.last - c.number_of(backup.first) + 1

        def detail() -> str:
            return f"{len(list(position.glob('?' * 24)))} of at most {total} segments"

        variables = tool.variables | {"PGBACKREST_PG1_PATH": str(scratch.data)}
        with scratch.server(recovery, variables, lambda: self._show("replaying WAL", detail)):
            if not (plan.has_target or (position / plan.last_segment).exists()):
                raise LocalError(f"the replay has ended before the segment {plan.last_segment}")
            yield

    # --- the copy ---------------------------------------------------------------------------------

    def _copy(self) -> r.Restored:
        """From the scratch server to the live one. An object that cannot be loaded, such as an
        index whose function needs a `search_path`, must not cost the others."""
        database = self._request.database
        port = f"--port={PORT}"
        if self._size_of(database, port) < 0:
            names = self._sql("SELECT datname FROM pg_database WHERE NOT datistemplate", port)
            known = ", ".join(sorted(set(names.split()) - {"postgres", database})) or "none"
            raise LocalError(f"there was no database {database} at that time; there were {known}")
        self._sql('ALTER DATABASE :"x" ALLOW_CONNECTIONS true', port, x=database)
        try:
            facts = self._sql(DESCRIBE, port, f"--dbname={database}", database=database)
        except LocalError as error:
            raise _Unreadable(str(error)) from error
        size_bytes, limit, roles = msgspec.json.decode(facts)
        self._check_space(_with_wal(size_bytes), standby_bytes=_with_wal(size_bytes))
        self._sql(CREATE_ROLES, roles=msgspec.json.encode(roles).decode())
        dump = "pg_dump", port, "--format=custom", "--compress=0", "--no-subscriptions", UNFINISHED
        load = "pg_restore", "--create", "--dbname=postgres"
        step = "loading the database", lambda: max(self._size_of(UNFINISHED), 0), size_bytes
        (dump_code, load_code), output = self._pipeline([dump, load], self._session, step)
        messages = (" ".join(x.split()) for x in re.split("(?m)^pg_restore: ", output))
        errors = [each[:ERROR_LENGTH_MAX] for each in messages if each]
        if dump_code or load_code not in (0, 1) or self._size_of(UNFINISHED) < 0:
            raise LocalError(
                f"the database cannot be loaded: {'; '.join(errors[:1] + errors[1:][-1:])}"
            )
        if len(errors) > ERRORS_MAX:
            errors[ERRORS_MAX:] = [
                f"{len(errors) - ERRORS_MAX} more errors, which may concern any table"
            ]
        copy = self._request.copy
        if load_code:
            copy = self._incomplete_name(copy)
        new_roles = tuple(self._sql(FINISH, limit=limit, copy=copy).split("\n")[:-1])
        return r.Restored(copy=copy, errors=tuple(errors) if load_code else (), new_roles=new_roles)

    def _incomplete_name(self, copy: str) -> str:
        """An application must not take such a copy for its database."""
        endings = (f"{INCOMPLETE}{number or ''}" for number in itertools.count())
        names = (copy[: NAME_LENGTH_MAX - len(each)] + each for each in endings)
        return next(each for each in names if self._size_of(each) < 0)

    def _pipeline(
        self,
        commands: Sequence[Sequence[str]],
        variables: Mapping[str, str],
        step: tuple[str, Callable[[], int], int],
    ) -> tuple[list[int], str]:
        """`step`: its name, the bytes so far, and the expected ones. Returns the exit codes, and
        all error messages."""
        name, done, total = step
        log = self._scratch.directory / "errors"
        environ = {**os.environ, **variables}
        with contextlib.ExitStack() as stack:
            errors = stack.enter_context(log.open("wb"))
            processes: list[subprocess.Popen[bytes]] = []
            for argv in commands:
                source = processes[-1].stdout if processes else None
                output = errors if argv is commands[-1] else subprocess.PIPE
                process = subprocess.Popen(  # noqa: S603 (stock programs)
                    argv, stdin=source, stdout=output, stderr=errors, env=environ
                )
                processes.append(stack.enter_context(process))
                stack.callback(process.kill)
                if source is not None:
                    source.close()
            self._shown_at = -math.inf
            while any(each.poll() is None for each in processes):
                self._show(name, lambda: f"{format_size(done())} of about {format_size(total)}")
                with contextlib.suppress(subprocess.TimeoutExpired):
                    processes[-1].wait(BURST_S)
                if len(processes) > 1:
                    self._yield_to_commits(processes[-1])
        return [each.returncode for each in processes], log.read_text(errors="replace")

    def _yield_to_commits(self, load: subprocess.Popen[bytes]) -> None:
        """Other databases' commits wait behind the WAL of the load. So that pauses until the
        standby has it, and then the longer, the slower this commit was. To pause the dump would
        not do, because it has ended when the indexes are built."""
        load.send_signal(signal.SIGSTOP)
        commit_s = max(0.0, float(self._sql(TIMED_COMMIT).split()[-1]))
        time.sleep(min(PAUSE_FACTOR * commit_s, PAUSE_MAX_S))  # the disks catch up
        load.send_signal(signal.SIGCONT)

    def _show(self, step: str, detail: Callable[[], str]) -> None:
        if time.monotonic() >= self._shown_at + PROGRESS_INTERVAL_S:
            self._guard_disk()
            _emit(r.Progress(step, detail()))
            self._shown_at = time.monotonic()

    # --- the disk ---------------------------------------------------------------------------------

    def _guard_disk(self) -> None:
        self._check_space(0)

    def _check_space(self, own_bytes: int, *, standby_bytes: int = 0) -> None:
        usage = shutil.disk_usage(self._place.directory)
        reserve = min(RESERVE_BYTES, usage.total // 20)
        hosts = [(self._place.node, usage.free, own_bytes)]
        hosts += [
            (x, free, standby_bytes) for x, free in self._request.standbys.items() if standby_bytes
        ]
        for host, free, size_bytes in hosts:
            if free < size_bytes + reserve:
                needed = format_size(size_bytes + reserve)
                raise LocalError(
                    f"the restore needs {needed} of free space on {host}, "
                    f"which has {format_size(free)}"
                )


def _with_wal(size_bytes: int) -> int:
    return size_bytes + min(size_bytes, WAL_BYTES_MAX)
