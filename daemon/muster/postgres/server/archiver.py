"""Keeps a database's archive whole: writes the script that pushes WAL, closes gaps, and takes base
backups. `supervision.archiving` decides. This has its own thread, because a repository may hang,
and it needs no daemon.
"""

from __future__ import annotations

import os
import shlex
import shutil
import subprocess
import tempfile
import time
from typing import IO, Final, NamedTuple

import msgspec
from msgspec.structs import replace

from muster.base.atomic_files import replacing
from muster.postgres.server.patroni import has_files_of_primary
from muster.postgres.server.pgbackrest import IO_TIMEOUT, NOTES, PgBackRest
from muster.postgres.server.place import (
    ARCHIVE_DELAY_MAX_S,
    PSQL,
    TABLESPACES,
    Place,
    log,
    run_tool,
)
from muster.postgres.server.repairs import SESSION, patient_session, run_sql
from muster_protocol.errors import LocalError
from muster_protocol.programs.postgres import archives as a
from muster_protocol.programs.postgres import coverage as c
from muster_protocol.programs.postgres.supervision.archiving import Archiving, Role, queue_limit

TICK_S: Final = 3.0

DELAY_MAX_S: Final = 120.0
"""A segment that has waited so long is late."""

CHECKPOINT_TIMEOUT_S: Final = 600.0
"""No check runs meanwhile. After this time, the backup has failed, and the status says so."""

VARIABLES_FILE: Final = "pgbackrest.env"
FAILURE_FILE: Final = "archive-failed"
PRESENCE_FILE: Final = "archiver"
"""A server that was started with release 0.6.0 lacks this, and would write no script."""

SCRIPT: Final = f"""
cd "$PGDATA" || exit 1
if [ "$(ls pg_wal/archive_status | grep -c ready)" -gt {{limit}} ]; then
    echo "$1 is dropped, because too much WAL waits for the repository" >&2
    exit 0
fi
. "$PGHOST/{VARIABLES_FILE}"
seconds=60
if ! pg_isready --quiet --port="$PGBACKREST_PG1_PORT"; then
    [ -e "$PGHOST/{FAILURE_FILE}" ] && exit 1
    seconds=15
fi
output=$(timeout --signal=KILL $seconds pgbackrest archive-push {IO_TIMEOUT} "$1" 2>&1)
code=$?
printf %s "$output" | sed -e '/\\*\\*\\*/,$d' -e '$a\\' >&2
[ $code = 0 ] && exec rm -f "$PGHOST/{FAILURE_FILE}"
touch "$PGHOST/{FAILURE_FILE}"
exit 1
"""
"""A server that stops, and Patroni before a rewind, push each waiting segment. They give up after
one failure, because the next primary has that WAL, too. The queue is limited here, and not by
pgBackRest, which may be missing. That happens only between two pushes, hence the timeout. The
dump of an HTTP exchange may have a key, so it is cut off."""

POSITION: Final = f"""
SELECT pg_walfile_name(pg_current_wal_lsn()), current_setting('archive_mode') <> 'off'
    AND current_setting('archive_command') = $command${a.COMMAND}$command$
"""

SIZES: Final = """
SELECT coalesce(json_object_agg(datname, coalesce(pg_database_size(oid), 0)), '{}') FROM pg_database
WHERE NOT datistemplate AND datname ~ '^[a-z_][a-z0-9_]*$' AND datname <> 'postgres'
"""


def read_head(place: Place) -> tuple[c.Head, bool]:
    """On a primary. The flag says whether it archives. Errors: LocalError, OSError."""
    segment, is_on = run_sql(POSITION).strip().split("|")
    return c.Head(segment, frozenset(place.waiting_segments())), is_on == "t"


class _Job(NamedTuple):
    state: Archiving
    tool: PgBackRest | None
    """None if this cluster lacks the keys of the repository."""


class _Backup(NamedTuple):
    job: _Job
    process: subprocess.Popen[bytes]
    output: IO[bytes]


class Archiver:
    """Other threads only call `configure`, `is_late` and `report`."""

    def __init__(self, place: Place) -> None:
        self._place = place
        self._job: _Job | None = None
        self._backup: _Backup | None = None
        self._others: list[c.Inventory] = []
        """The stanzas of earlier generations, as of the last check."""
        self._logged = ""
        (place.runtime / PRESENCE_FILE).touch()

    @property
    def report(self) -> a.ArchiveReport | None:
        return job.state.report if (job := self._job) else None

    def is_late(self) -> bool:
        """On a primary. An operator's own `archive_command` gets more time. Errors: OSError."""
        delay_s = DELAY_MAX_S if self._job else ARCHIVE_DELAY_MAX_S
        return self._place.is_archive_late(wall=time.time(), delay_s=delay_s)

    def configure(
        self, archive: a.Archive | None, repository: a.Repository | None, generation: str
    ) -> None:
        """Errors: OSError."""
        tool = PgBackRest(self._place, repository, generation) if archive and repository else None
        if tool is None:
            (self._place.runtime / VARIABLES_FILE).unlink(missing_ok=True)
        else:
            variables = (tool.variables | {"PGBACKREST_STANZA": tool.stanza}).items()
            self._write(
                VARIABLES_FILE, "".join(f"export {x}={shlex.quote(y)}\n" for x, y in variables)
            )
            tool.has_own_wal = True  # only a primary reads WAL here
        if archive is not None:
            self._write_script()
        self._job = _Job(Archiving(archive), tool) if archive else None

    def _write(self, name: str, text: str) -> None:
        with replacing(self._place.runtime / name, sync=False) as file:
            file.write(text.encode())

    def _write_script(self) -> None:
        place = self._place
        limit = queue_limit(shutil.disk_usage(place.directory).free, len(place.waiting_segments()))
        self._write(a.SCRIPT, SCRIPT.format(limit=limit))

    def run(self) -> None:
        while True:
            time.sleep(TICK_S)  # PostgreSQL announces neither a promotion nor a failed push
            job = self._job
            try:
                self._finish_backup(job)
                if job is not None:
                    self._tick(job)
            except Exception as error:  # noqa: BLE001 (no content of a repository may end the server)
                self._log_once(f"the archive cannot be checked: {error}")
                if job is not None:
                    job.state.on_failure(str(error), time.monotonic())

    def _log_once(self, text: str) -> None:
        if text != self._logged:
            log(text)
        self._logged = text

    def _tick(self, job: _Job) -> None:
        state, tool = job
        self._write_script()
        try:
            role, head = self._role()
        except LocalError as error:  # the server's own checks report this
            self._log_once(f"the archive cannot be checked: {error}")
            return
        if state.needs_check(role, time.monotonic()):
            if tool is None:
                raise LocalError("this cluster lacks its keys")
            self._check(state, tool, role, head)
        is_idle = self._backup is None
        if tool and is_idle and (kind := state.begin_backup(time.monotonic(), wall=time.time())):
            try:
                self._begin_backup(job, tool, kind)
            except (LocalError, OSError) as error:
                state.on_backup(str(error), time.monotonic())

    def _role(self) -> tuple[Role, c.Head | None]:
        place = self._place
        if not has_files_of_primary(place):
            return Role(), None
        head, is_on = read_head(place)
        has_failed = bool(head.waiting) and (place.runtime / FAILURE_FILE).exists()
        is_stuck = has_failed or self.is_late()
        return Role(int(head.segment[:8], 16), is_on, is_stuck), head if is_on else None

    def _check(self, state: Archiving, tool: PgBackRest, role: Role, head: c.Head | None) -> None:
        if role.is_stuck and state.coverage.chains:  # the survey may take long to fail
            state.on_spans(self._spans(state.coverage, tool, is_current=False))
        try:
            coverage = self._survey(state, tool, role, head)
        except (LocalError, OSError):
            if state.coverage.chains:  # those of the last check still hold
                state.on_spans(self._spans(state.coverage, tool, is_current=False))
            raise
        if role.timeline:
            state.on_spans(self._spans(coverage, tool, is_current=not role.is_stuck))
        state.on_check(coverage, time.monotonic(), wall=time.time())
        if self._place.has_tablespaces():
            state.on_obstacle(TABLESPACES)

    def _survey(
        self, state: Archiving, tool: PgBackRest, role: Role, head: c.Head | None
    ) -> c.Coverage:
        # An empty directory may be a disk that is not mounted, so only the command starts afresh.
        if not (stanzas := tool.own_stanzas()):
            raise LocalError("it is empty, or not mounted")
        if not role.timeline:
            return c.Coverage()
        former = [each for each in state.archive.stanzas if each in stanzas and each != tool.stanza]
        self._others = tool.readable(former, self._log_once)
        if head is None:
            return c.cover(tool.inventory(tool.stanza)) if tool.stanza in stanzas else c.Coverage()
        if tool.stanza not in stanzas:
            tool.run("stanza-create")
        coverage, has_pushed = tool.repair(head)
        if has_pushed:
            log("the archive has lacked WAL segments, which this server has added")
            state.on_repair(time.monotonic())
        self._expire(coverage, state.archive, tool)
        return coverage

    def _expire(self, own: c.Coverage, archive: a.Archive, tool: PgBackRest) -> None:
        """Keys that may not delete must not keep the check from passing."""
        try:
            for stanza in c.expired(own, self._others, archive, tool.last_commit, wall=time.time()):
                self._others = [each for each in self._others if each.stanza != stanza]
                tool.delete(stanza)
        except LocalError as error:
            self._log_once(f"an expired stanza cannot be deleted: {error}")

    def _spans(self, own: c.Coverage, tool: PgBackRest, *, is_current: bool) -> list[a.Span] | None:
        """None if they are unknown."""
        chains = [*c.chains_of(self._others, c.born_of(own.backups)), *own.chains]
        closed = (replace(each, is_open=each.is_open and is_current) for each in chains)
        try:
            if is_current:  # in an outage, this server may no longer have that segment
                for chain in own.chains[-1:]:
                    tool.last_commit(chain)
            return c.spans_of(list(closed), tool.last_commit)
        except (LocalError, OSError) as error:
            self._log_once(f"the restorable times are unknown: {error}")
            return None

    def _begin_backup(self, job: _Job, tool: PgBackRest, kind: str) -> None:
        if self._place.has_tablespaces():
            raise LocalError(TABLESPACES)
        # Until its first checkpoint, pgBackRest finds a new primary on the former timeline.
        session = patient_session(self._place)
        run_tool(*PSQL, text="CHECKPOINT", timeout_s=CHECKPOINT_TIMEOUT_S, variables=session)
        archive = job.state.archive
        sizes = msgspec.json.decode(run_tool(*PSQL, text=SIZES, variables=SESSION))
        own = job.state.coverage
        born = min(c.born_of(own.backups), time.time())
        notes = msgspec.json.encode(c.Notes(archive, own.gaps, sizes, born)).decode()
        options = [
            f"--stanza={tool.stanza}",
            f"--type={kind}",
            f"--annotation={NOTES}={notes}",
            f"--repo1-retention-full={archive.keep_days}",
            "--repo1-retention-full-type=time",
            "--repo1-bundle",
            "--compress-type=zst",
            "--compress-level=3",
            "--start-fast",
            "--no-resume",  # a former primary may still write to that backup
            "--archive-timeout=600",
        ]
        output = tempfile.TemporaryFile(dir=self._place.runtime)  # noqa: SIM115 (`_finish_backup`)
        process = subprocess.Popen(  # noqa: S603 (fixed words)
            ["nice", "pgbackrest", "backup", *options],  # noqa: S607 (the worker sets PATH)
            env=os.environ | tool.variables | session | {"TZ": "UTC"},
            stdout=output,
            stderr=output,
        )
        self._backup = _Backup(job, process, output)
        log(f"a base backup of the type {kind} begins")

    def _finish_backup(self, current: _Job | None) -> None:
        """That of a former primary is ended, and so is one for former options."""
        if self._backup is None:
            return
        job, process, output = self._backup
        if job is not current or not has_files_of_primary(self._place):
            process.terminate()
        if process.poll() is None:
            return
        assert job.tool is not None
        self._backup = None
        with output:
            output.seek(0)
            reason = job.tool.reason(output.read().decode(errors="replace"))
        error = process.returncode and (reason or f"pgbackrest ended with {process.returncode}")
        log(f"the base backup has failed: {error}" if error else "the base backup is complete")
        job.state.on_backup(error or "", time.monotonic())
