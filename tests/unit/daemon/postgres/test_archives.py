"""The records, problems and options of an archive, and the script that pushes WAL."""

import json
import os
import shutil
import subprocess
import time
from types import SimpleNamespace

import pytest

from muster.control.requests import Caller
from muster.postgres.commands import repositories
from muster.postgres.server.archiver import Archiver
from muster.postgres.server.pgbackrest import PgBackRest
from muster.postgres.server.place import TABLESPACES, Place
from muster_protocol.access.rights import rights_of
from muster_protocol.control.postgres import RepositoryResult
from muster_protocol.errors import Refused
from muster_protocol.programs.postgres import archives as a
from muster_protocol.programs.postgres.coverage import Coverage
from muster_protocol.programs.postgres.supervision.archiving import Role
from testkit.commandline import muster
from unit.daemon.postgres import test_databases
from unit.daemon.postgres.test_databases import SERVER

site = test_databases.site

REPOSITORY = a.Repository(
    location="s3://bucket/path", passphrase="it's $ecret", key="AKIAKEY", secret="hush", region="r"
)
ARCHIVE = a.Archive(location=REPOSITORY.location, request="1", keep_days=30)
NOTHING = RepositoryResult(repository=None, archive=None)
ON = {"archive": ARCHIVE, "repository": REPOSITORY, "is_on": True}

HTTP_ERROR = """ERROR: [039]: HTTP request failed with 403 (Forbidden):
       *** Response Content ***:
       <Error><Code>InvalidAccessKeyId</Code><AWSAccessKeyId>AKIAKEY</AWSAccessKeyId></Error>"""


async def parameters(site):
    generation = (await site.report(0, "waiting")).generation
    keys = (await site.ask("patroni.keys", generation=generation)).keys
    return json.loads(keys["config"][1].value)["postgresql"]["parameters"]


async def test_the_keys_are_sealed_and_only_for_the_servers_and_an_admin(site):
    assert (await parameters(site))["archive_mode"] == "on"
    await site.ask("postgres.archive", **ON)
    assert (await parameters(site))["archive_command"] == a.COMMAND
    assert (await site.ask("patroni.repository", SERVER)).repository == REPOSITORY
    deployer = Caller(1, 1, 1, rights=rights_of(["deploy"]), kind="token", name="db")
    for method in ("patroni.repository", "postgres.archive"):
        with pytest.raises(Refused, match=r"only the servers|admin"):
            await site.ask(method, deployer)
    shown = repr([await site.ask("postgres.list"), await site.report(0, "primary"), REPOSITORY])
    assert REPOSITORY.location in shown
    assert not [each for each in ("$ecret", "AKIAKEY", "hush") if each in shown]

    await site.ask("postgres.archive")
    assert (await parameters(site))["archive_command"] == "/bin/true"
    kept = await site.ask("patroni.repository")
    assert (kept.repository, kept.archive.keep_days) == (REPOSITORY, 30)
    assert (await site.ask("postgres.list")).databases[0].archive is None


@pytest.mark.parametrize(("source", "stays_on"), [("", True), ("empty", False), ("backup", False)])
async def test_only_a_generation_with_the_own_data_goes_on_archiving(site, source, stays_on):
    await site.ask("postgres.archive", **ON)
    await site.ask("postgres.await-backup", config=b"", holds_programs=False)
    await site.report(0, "waiting")
    await site.ask("postgres.found", node=site.hosts[0], source=source)
    assert ((await parameters(site))["archive_command"] == a.COMMAND) == stays_on
    database = await site.report(0, "waiting")
    stanzas = (a.stanza_of("db", each) for each in (site.generation, database.generation))
    assert database.archive == ARCHIVE.with_stanzas(*stanzas)


@pytest.mark.parametrize(
    ("role", "fields", "text"),
    [
        ("primary", {"is_off": True}, "archives no WAL"),
        ("primary", {"error": "403"}, "cannot use its repository on h0: 403"),
        ("standby", {"error": "no package"}, "cannot use its repository on h1: no package"),
        ("primary", {"gap": "0A"}, "lacks the WAL segment 0A"),
        ("primary", {"has_lost_wal": True}, "put back"),
        ("primary", {"backup_error": "full"}, "has a fault: full"),
    ],
)
async def test_each_fault_is_one_problem(site, role, fields, text):
    await site.ask("postgres.archive", **ON)
    report = a.ArchiveReport(**fields)
    await site.serve("synchronous", "streaming", archive=report if role == "primary" else None)
    if role == "standby":
        await site.report(1, role, archive=report)
    (problem,) = (await site.ask("postgres.list")).databases[0].problems
    assert text in problem


@pytest.mark.parametrize(
    ("line", "text"),
    [
        ("archive db --to backups", "nor an absolute path"),
        ("archive db --to /a/../b", "nor an absolute path"),
        ("archive db --to s3://bucket", "set AWS_ACCESS_KEY_ID"),
        ("archive db --to /mnt --region x", "no effect for a directory"),
        ("archive db", "name one with --to"),
        ("archive db --off --keep 3d", "no effect with --off"),
        ("archive db --to /mnt --keep 30", "whole days"),
        ("archive db --to /mnt --every 6", "at least a minute"),
        ("restore db", "name the database"),
        ("restore db --at 1h --as x", "name the database"),
        ("restore db shop", "--at"),
        ("restore db shop --at 2999-01-01", "in the future"),
        ("restore db shop --at 1h --as Shop", "cannot name a database"),
        ("restore db shop --at 1h --yes", "no effect"),
        ("restore db shop --at 1h --region x", "no effect without --from"),
        ("restore db shop --at 1h", "has no archive"),
        ("restore db --from /mnt", "--passphrase-file"),
        ("restore db --backup /mnt", "muster restore"),
    ],
)
def test_bad_input_gets_one_line(line, text, monkeypatch):
    monkeypatch.setattr(repositories, "stored_repository", lambda *_: NOTHING)
    outcome = muster("postgres", *line.split(), environ={"MUSTER_SOCKET": "/nonexistent"})
    assert (outcome.code, outcome.stderr.count("\n")) == (2, 1), outcome.stderr
    assert text in outcome.stderr


def test_a_passphrase_survives_the_editor_that_has_saved_it(tmp_path):
    (tmp_path / "file").write_bytes("\ufeffgrün und blau\r\n".encode())
    assert repositories.read_passphrase(tmp_path / "file") == "grün und blau"


@pytest.fixture
def place(tmp_path):
    (tmp_path / "data/pg_wal/archive_status").mkdir(parents=True)
    variables = {"PGHOST": str(tmp_path), "PGDATA": str(tmp_path / "data")}
    settings = {"MUSTER_POSTGRES": '{"directory": "/srv/db", "version": 15}'}
    return Place(variables | settings | {"MUSTER_PROGRAM": "db", "MUSTER_NODE": "a"})


def push(place, **programs):
    """As PostgreSQL does. `programs`: shell code in place of each. Returns the result and calls."""
    Archiver(place).configure(ARCHIVE, REPOSITORY, "f" * 32)
    calls = place.runtime / "calls"
    calls.write_text("")
    for name, code in programs.items():
        (place.runtime / name).write_text(f'#!/bin/sh\necho {name} "$@" >>{calls}\n{code}\n')
        (place.runtime / name).chmod(0o700)
    environ = {"PGHOST": place.runtime, "PGDATA": place.data}
    environ["PATH"] = f"{place.runtime}:{os.defpath}"
    command = a.COMMAND.replace("%p", "pg_wal/SEGMENT")
    done = subprocess.run(["sh", "-c", command], env=environ, capture_output=True, text=True)
    return done, calls.read_text()


def test_a_push_gets_its_secrets_from_the_environment_and_logs_none(place):
    echo = 'echo "$PGBACKREST_REPO1_CIPHER_PASS" >"$PGHOST/got"'
    done, calls = push(place, pg_isready="", pgbackrest=f"{echo}; echo '{HTTP_ERROR}'; exit 39")
    assert (place.runtime / "got").read_text() == f"{REPOSITORY.passphrase}\n"
    assert "archive-async" not in calls
    assert (done.returncode, "403" in done.stderr) == (1, True)
    assert "AKIAKEY" not in calls + done.stderr
    reason = PgBackRest(place, REPOSITORY, "").reason(HTTP_ERROR)
    assert reason == "HTTP request failed with 403 (Forbidden): InvalidAccessKeyId"


def test_wal_is_dropped_before_it_fills_the_disk_even_without_pgbackrest(place, monkeypatch):
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=30 * 16 * 2**20))
    codes = []
    for number in range(12):
        (place.data / f"pg_wal/archive_status/{number:024X}.ready").touch()
        codes.append(push(place, pg_isready="", pgbackrest="exit 127")[0].returncode)
    assert codes == [1] * 10 + [0] * 2


def test_a_server_that_is_down_tries_a_dead_repository_only_once(place):
    tries = [push(place, pg_isready="exit 2", pgbackrest="exit 49") for _ in range(3)]
    assert [(done.returncode, "pgbackrest" in calls) for done, calls in tries] == [
        (1, True),
        (1, False),
        (1, False),
    ]
    assert push(place, pg_isready="", pgbackrest="")[0].returncode == 0
    assert push(place, pg_isready="exit 1", pgbackrest="")[0].returncode == 0


def test_musters_archive_is_late_sooner_than_an_operators(place):
    ready = place.data / f"pg_wal/archive_status/{'0' * 24}.ready"
    ready.touch()
    os.utime(ready, (time.time() - 130,) * 2)
    archiver = Archiver(place)
    assert not archiver.is_late()
    archiver.configure(ARCHIVE, REPOSITORY, "f" * 32)
    assert archiver.is_late()


@pytest.mark.parametrize("has_tablespace", [False, True])
def test_a_new_tablespace_is_a_problem_before_the_next_backup(place, monkeypatch, has_tablespace):
    """Each restore is refused from then on, so no time may be shown as restorable."""
    spans = (a.Span(1, None),)
    archiver = Archiver(place)
    monkeypatch.setattr(archiver, "_role", lambda: (Role(timeline=1), None))
    monkeypatch.setattr(archiver, "_survey", lambda *_: Coverage())
    monkeypatch.setattr(archiver, "_spans", lambda *_, **__: list(spans))
    if has_tablespace:
        (place.data / "pg_tblspc/16400").mkdir(parents=True)
    archiver.configure(ARCHIVE, REPOSITORY, "f" * 32)
    archiver._tick(archiver._job)
    found = archiver.report.spans, archiver.report.backup_error
    assert found == (((), TABLESPACES) if has_tablespace else (spans, ""))


def test_a_new_primary_finishes_a_checkpoint_before_its_base_backup(place, monkeypatch):
    """Otherwise, pgBackRest fails, and the next attempt comes ten minutes later."""
    checkpoint = place.runtime / "checkpoint"
    programs = {
        "psql": f"grep -q CHECKPOINT && touch {checkpoint}; echo {{}}",
        "pgbackrest": f"test -e {checkpoint}",
    }
    for name, code in programs.items():
        (place.runtime / name).write_text(f"#!/bin/sh\n{code}\n")
        (place.runtime / name).chmod(0o700)
    monkeypatch.setenv("PATH", f"{place.runtime}:{os.defpath}")
    archiver = Archiver(place)
    archiver.configure(ARCHIVE, REPOSITORY, "f" * 32)
    archiver._begin_backup(archiver._job, archiver._job.tool, "diff")
    with archiver._backup.output:
        assert archiver._backup.process.wait() == 0
