"""Dumps of the stock pg_dump go into a stock server, which is then asked what it has."""

from __future__ import annotations

import gzip
import json
import os
import random
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from hostkit.network import can_make_namespaces
from muster.node.commands.local_cluster import wait_for
from muster.postgres.commands.applications import creation_script
from muster.postgres.server.place import PSQL, run_tool
from testkit.file_systems import public_directory

SERVERS = sorted(Path("/usr/lib/postgresql").glob("*/bin/postgres"))

pytestmark = [
    pytest.mark.integration,
    pytest.mark.skipif(
        not (SERVERS and can_make_namespaces()),
        reason="needs root, and: apt-get install postgresql",
    ),
]

AS_POSTGRES = ("unshare", "--map-user=postgres", "--map-group=postgres")
LOAD = (sys.executable, "-m", "muster.postgres", "load", "shop")

OLD = r"""
CREATE ROLE "Old ""Owner"; CREATE ROLE auditor; CREATE ROLE reader;
CREATE DATABASE "old-shop" OWNER "Old ""Owner";
ALTER DATABASE "old-shop" SET search_path = app, public;
ALTER DATABASE "old-shop" SET timezone = 'Asia/Tokyo';
ALTER DATABASE "old-shop" SET synchronous_commit = off;
ALTER ROLE "Old ""Owner" IN DATABASE "old-shop" SET synchronous_commit = local;
ALTER ROLE "Old ""Owner" IN DATABASE "old-shop" SET work_mem = '7MB';
ALTER ROLE auditor IN DATABASE "old-shop" SET work_mem = '9MB';
GRANT CONNECT ON DATABASE "old-shop" TO reader;
\connect old-shop
CREATE EXTENSION file_fdw; CREATE EXTENSION "uuid-ossp";
SET ROLE "Old ""Owner";
CREATE SCHEMA app;
CREATE TABLE app.invoices (id serial PRIMARY KEY,
    note text DEFAULT E'it''s\\;\nCOMMIT;\n', scan oid);
INSERT INTO app.invoices (note, scan) VALUES ('COMMIT;', lo_from_bytea(0, 'a scan')),
    (E'\\.\n\\connect x\n-- PostgreSQL database dump complete\n''$$ é', NULL);
CREATE TABLE app.lines ("odd;
COMMIT;
'name" int REFERENCES app.invoices);
CREATE PROCEDURE app.close_day() LANGUAGE plpgsql AS $body$
BEGIN
COMMIT;
ALTER TABLE x OWNER TO y;
-- it's $$
END $body$;
CREATE FUNCTION app.one() RETURNS int LANGUAGE sql BEGIN ATOMIC SELECT 0; SELECT 1; END;
COMMENT ON TABLE app.invoices IS 'first;
GRANT ALL ON x TO y;
\! last';
GRANT SELECT ON app.invoices TO auditor, reader;
ALTER DEFAULT PRIVILEGES GRANT SELECT ON TABLES TO reader;
"""

CONTENT = """
SET search_path = '';
SELECT id, note, lo_get(scan) FROM app.invoices ORDER BY id;
SELECT obj_description('app.invoices'::regclass), app.one(), last_value FROM app.invoices_id_seq;
SELECT prosrc FROM pg_proc WHERE proname = 'close_day';
SELECT column_name, column_default FROM information_schema.columns WHERE table_schema = 'app'
    ORDER BY 1;
"""

TRACES = """
SELECT rolsuper, (SELECT count(*) FROM pg_class WHERE relowner = r.oid),
    (SELECT count(*) FROM pg_largeobject_metadata),
    (SELECT count(*) FROM pg_db_role_setting JOIN pg_database d ON d.oid = setdatabase
        WHERE datname = 'shop')
FROM pg_roles r WHERE rolname = 'shop'
"""
NONE = "f|0|0|0\n"

FORMS = {
    "plain": (),
    "create": ("--create",),
    "clean": ("--clean", "--create"),
    "only-clean": ("--clean", "--quote-all-identifiers"),
    "inserts": ("--column-inserts", "--use-set-session-authorization"),
    "gzip": ("--create", "--compress=6"),
    "custom": ("--format=custom",),
    "tar": ("--format=tar",),
}


def sql(text: str, database: str = "shop", user: str = "postgres") -> str:
    return run_tool(*PSQL, f"--dbname={database}", f"--username={user}", text=text)


@pytest.fixture(scope="module")
def dumps() -> Iterator[dict[str, bytes]]:
    """Runs a server, which has lost two roles since it wrote these dumps."""
    with public_directory() as directory, pytest.MonkeyPatch.context() as patch:
        variables = {
            "PATH": f"{SERVERS[-1].parent}:{os.environ['PATH']}",
            "MUSTER_POSTGRES": json.dumps({"directory": directory, "version": 15}),
            "MUSTER_PROGRAM": "db",
            "MUSTER_NODE": "n1",
            "PGHOST": directory,
            "PGDATA": f"{directory}/data",
            "PGUSER": "postgres",
        }
        for name, value in variables.items():
            patch.setenv(name, value)
        run_tool(*AS_POSTGRES, "initdb", "--no-sync", "--locale=C", "--encoding=UTF8")
        options = f"-c listen_addresses= -c fsync=off -k {directory}"
        run_tool(*AS_POSTGRES, "pg_ctl", "-l", f"{directory}/log", "-o", options, "start")
        try:
            sql(OLD, "postgres")
            made = {
                name: subprocess.check_output(["pg_dump", *form, "old-shop"])
                for name, form in FORMS.items()
            }
            gone = '"Old ""Owner", auditor'
            sql(f"REASSIGN OWNED BY {gone} TO postgres; DROP OWNED BY {gone}", "old-shop")
            sql(f"DROP ROLE {gone}", "postgres")
            yield made
        finally:
            run_tool(*AS_POSTGRES, "pg_ctl", "stop", "--mode=immediate")


@pytest.fixture(autouse=True)
def empty_shop(dumps: dict[str, bytes]) -> None:
    sql("DROP DATABASE IF EXISTS shop (FORCE);" + creation_script("shop", None, 15), "postgres")


def load(dump: bytes, *, code: int = 0) -> str:
    done = subprocess.run(LOAD, input=dump, capture_output=True, check=False)
    assert done.returncode == code, done.stderr
    assert len(done.stderr.splitlines()) == code
    return (done.stdout + done.stderr).decode()


def before_the_end(dump: bytes, statement: bytes) -> bytes:
    end = dump.rindex(b"--\n-- PostgreSQL database dump complete")
    return dump[:end] + statement + b"\n" + dump[end:]


@pytest.mark.parametrize("form", FORMS)
def test_the_new_owner_gets_all_of_a_dump_and_no_further_rights(dumps, form: str) -> None:
    said = load(dumps[form])
    assert sql(CONTENT, user="shop") == sql(CONTENT, "old-shop")
    assert said.count('role "auditor" does not exist, so its privileges') == 1
    rights = """SELECT rolsuper, has_table_privilege('reader', 'app.invoices', 'SELECT'),
        has_database_privilege('reader', 'shop', 'CONNECT') FROM pg_roles WHERE rolname = 'shop';
        SELECT extname FROM pg_extension WHERE extowner = 'shop'::regrole"""
    assert sql(rights) == "f|t|f\nuuid-ossp\n"
    settings = sql("SHOW search_path; SHOW timezone; SHOW work_mem", user="shop")
    has_settings = form not in ("plain", "only-clean", "inserts")
    assert (settings == "app, public\nAsia/Tokyo\n7MB\n") == has_settings
    assert ("lacks the database's settings" not in said) == has_settings


def test_a_dump_does_not_turn_off_synchronous_commits(dumps) -> None:
    assert "synchronous_commit is left out" in load(dumps["custom"])
    assert sql("SHOW synchronous_commit", user="shop") == "on\n"


@pytest.mark.parametrize("form", ["plain", "only-clean", "custom"])
def test_the_default_privileges_of_the_old_owner_go_to_the_new_one(dumps, form: str) -> None:
    load(dumps[form])
    sql("CREATE TABLE app.later ()", user="shop")
    assert sql("SELECT has_table_privilege('reader', 'app.later', 'SELECT')") == "t\n"


def test_the_owner_cannot_alter_the_c_functions_of_a_trusted_extension(dumps) -> None:
    load(dumps["custom"])
    owner = "SELECT proowner::regrole FROM pg_proc WHERE proname = 'uuid_generate_v5'"
    assert sql(owner) == "postgres\n"


def test_a_load_warns_of_what_gives_the_owner_more_than_its_tables(dumps) -> None:
    assert not re.search("row security|event trigger", load(dumps["only-clean"]))
    more = b"""ALTER TABLE app.invoices ENABLE ROW LEVEL SECURITY;
        CREATE FUNCTION app.f() RETURNS event_trigger LANGUAGE plpgsql AS 'BEGIN END';
        CREATE EVENT TRIGGER audit ON sql_drop EXECUTE FUNCTION app.f();"""
    said = load(before_the_end(dumps["only-clean"], more))
    assert "row security of app.invoices" in said
    assert "event trigger audit" in said


@pytest.mark.parametrize("form", ["create", "tar"])
@pytest.mark.parametrize("program", ["gzip", "bzip2", "xz", "zstd", "lz4"])
def test_a_compressed_dump_is_loaded(dumps, program: str, form: str) -> None:
    if shutil.which(program) is None:
        pytest.skip(f"needs {program}")
    load(subprocess.check_output([program, "-c"], input=dumps[form]))
    assert sql("SELECT count(*) FROM invoices", user="shop") == "2\n"


@pytest.mark.parametrize(
    ("statement", "reason"),
    [
        (b"CREATE POLICY p ON app.invoices TO auditor USING (true);", '"auditor" does not exist'),
        (b"commit;", "a_dump_must_not_commit"),
        (b"SELECT 1; END;", "a_dump_must_not_commit"),
        (b"ROLLBACK;\nCREATE TABLE public.t ();", "read-only"),
        (b"\\q", "a command for psql"),
        (b"SELECT 1 \\gexec", "a command for psql"),
    ],
)
def test_a_load_that_fails_late_leaves_no_rows_and_no_rights(dumps, statement, reason) -> None:
    assert reason in load(before_the_end(dumps["create"], statement), code=1)
    assert sql(TRACES) == NONE


def test_an_error_names_its_line_of_the_dump(dumps) -> None:
    dump = before_the_end(dumps["clean"], b"nonsense;")
    assert f"line {dump.splitlines().index(b'nonsense;') + 1}: " in load(dump, code=1)


@pytest.mark.parametrize("form", ["create", "gzip", "custom"])
def test_a_dump_that_is_cut_off_anywhere_leaves_nothing(dumps, form: str) -> None:
    dump = dumps[form]
    end = dump.rindex(b"-- PostgreSQL database dump c") if form == "create" else len(dump) - 1
    for size in (0, end, *random.Random(form).sample(range(end), 5)):
        load(dump[:size], code=1)
        assert sql(TRACES) == NONE, size


@pytest.mark.parametrize("form", ["create", "tar"])
def test_a_wrong_checksum_after_the_last_statement_leaves_nothing(dumps, form: str) -> None:
    packed = bytearray(gzip.compress(dumps[form]))
    packed[-8] ^= 1
    assert "gzip" in load(packed, code=1)
    assert sql(TRACES) == NONE


def test_a_second_load_is_refused_and_a_killed_one_leaves_nothing(dumps) -> None:
    slow = before_the_end(dumps["create"], b"SELECT pg_catalog.pg_sleep(600);")
    sleeping = "SELECT pid FROM pg_stat_activity WHERE wait_event = 'PgSleep'"
    with subprocess.Popen(LOAD, stdin=subprocess.PIPE, start_new_session=True) as first:
        try:
            first.stdin.write(slow)
            first.stdin.close()
            wait_for(lambda: sql(sleeping), 60, "the load does not begin")
            assert "another load" in load(dumps["custom"], code=1)
        finally:
            os.killpg(first.pid, 9)
    wait_for(lambda: not sql(sleeping), 60, "the server goes on with the load")
    assert sql(TRACES) == NONE
    load(dumps["custom"])


def test_only_a_clean_dump_replaces_tables(dumps) -> None:
    load(dumps["custom"])
    sql("INSERT INTO app.invoices DEFAULT VALUES")
    assert "nothing was loaded" in load(dumps["custom"], code=1)
    assert sql("SELECT count(*) FROM app.invoices") == "3\n"
    load(dumps["only-clean"])
    assert sql("SELECT count(*) FROM app.invoices") == "2\n"


def test_an_archive_of_a_newer_release_is_refused_with_its_remedy(dumps) -> None:
    newer = b"PGDMP\x01\x63" + dumps["custom"][7:]
    assert "pg_restore --create -f - DUMP" in load(newer, code=1)
    assert "pg_restore" not in load(dumps["gzip"][:-9], code=1)


def test_a_load_warns_of_tables_that_a_failover_empties(dumps) -> None:
    assert "unlogged" not in load(dumps["only-clean"])
    more = b"CREATE UNLOGGED TABLE app.sessions (id serial PRIMARY KEY);"
    assert "unlogged table app.sessions" in load(before_the_end(dumps["only-clean"], more))


def test_a_load_warns_if_the_old_database_was_frozen(dumps) -> None:
    more = b"ALTER DATABASE old SET default_transaction_read_only TO 'on';"
    assert "default_transaction_read_only=on" in load(before_the_end(dumps["only-clean"], more))


def test_other_input_is_refused() -> None:
    assert "pg_dumpall" in load(subprocess.check_output(["pg_dumpall", "--roles-only"]), code=1)
    assert "no output of pg_dump" in load(b"CREATE TABLE t ();\n", code=1)
    sql("DROP DATABASE shop", "postgres")
    assert "muster postgres add" in load(b"", code=1)
