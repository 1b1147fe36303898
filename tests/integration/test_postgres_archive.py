"""Debian's pgBackRest under a local cluster, with a directory as the repository. The tests build on
each other's data. `make acceptance NAME=postgres_archive` has S3 and the faults."""

import contextlib
import json
import os
import shutil
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor

import psutil
import pytest

from hostkit.network import can_make_namespaces
from integration.test_postgres import MUSTER, database_hosts
from muster.node.commands.local_cluster import wait_for

pytestmark = [
    pytest.mark.integration,
    pytest.mark.xdist_group("postgres-archive"),
    pytest.mark.timeout(600),
    pytest.mark.skipif(
        not (shutil.which("patroni") and shutil.which("pgbackrest") and can_make_namespaces()),
        reason="needs root, and: apt-get install patroni postgresql pgbackrest iproute2",
    ),
]

DIRECTORIES = "n?/data/var/lib/postgresql/muster/db"

SHOP = """
CREATE ROLE analyst;
GRANT CONNECT ON DATABASE shop TO analyst;
ALTER DATABASE shop SET timezone = 'Asia/Tokyo';
ALTER ROLE shop IN DATABASE shop SET work_mem = '7MB';
ALTER DATABASE shop CONNECTION LIMIT 31;
CREATE EXTENSION pg_stat_statements;
SET ROLE shop;
CREATE TABLE orders AS SELECT n, md5(n::text) FROM generate_series(1, 50000) n;
GRANT SELECT ON orders TO analyst;
SELECT lo_from_bytea(4711, 'large');
"""

PROPERTIES = """
SELECT datdba::regrole, datacl, datconnlimit, to_jsonb(d) -> 'datlocprovider',
    ARRAY(SELECT setrole::regrole || setconfig::text FROM pg_db_role_setting
        WHERE setdatabase = d.oid ORDER BY 1),
    (SELECT relowner::regrole || relacl::text FROM pg_class WHERE relname = 'orders'),
    (SELECT md5(string_agg(md5, '' ORDER BY n)) FROM orders), lo_get(4711)
FROM pg_database d WHERE datname = current_database()
"""


class Site:
    def __init__(self, cluster, root):
        self.root = root
        self.repository = root / "repository"
        self.argv = [*MUSTER, "--socket", cluster.nodes[1].socket]

    def muster(self, line, *more, code=0, **environ):
        done = subprocess.run(
            [*self.argv, *line.split(), *map(str, more)],
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            cwd=self.root,
            env=os.environ | environ,
        )
        assert done.returncode == code, done.stdout + done.stderr
        return done.stdout if "--json" in line else done.stdout + done.stderr

    def sql(self, statement, database="postgres"):
        return self.muster(f"postgres psql db -- {database} -Atqc", statement).strip()

    def now(self):
        return self.sql("SELECT now()")

    def status(self):
        return json.loads(self.muster("--json postgres status"))["databases"][0]

    def await_problem(self, text):
        wait_for(lambda: text in str(self.status()["problems"]), 90, f"no problem says {text!r}")

    def databases(self):
        return self.sql("SELECT datname FROM pg_database WHERE oid > 16383 ORDER BY 1").split("\n")


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    root = tmp_path_factory.mktemp("a")
    with database_hosts(root, 3) as cluster:
        made = Site(cluster, root)
        made.muster("postgres create db")
        made.muster("postgres add db other")
        made.sql("CREATE TABLE notes AS SELECT generate_series(1, 9999) n", "other")
        yield made


def test_the_archive_replaces_an_own_command_only_on_request(site):
    archive = f"postgres archive db --to {site.repository}"
    assert "mount it on each host" in site.muster(archive, code=1)
    site.repository.mkdir()
    site.muster("postgres ctl db -- edit-config --force --pg archive_mode=off")
    site.muster("restart db")
    site.sql("ALTER SYSTEM SET archive_command = 'wal-g wal-push --secret=x %p'")
    site.sql("SELECT pg_reload_conf()")
    refusal = site.muster(archive, code=8)
    assert "with wal-g" in refusal
    assert "--secret" not in refusal
    assert not list(site.repository.iterdir())

    output = site.muster(archive, "--replace", "--keep", "2w")
    assert "restarts in order to archive" in output
    assert f"the passphrase in {site.root}/db.passphrase" in output
    assert "kept for 14 d" in output
    assert site.status()["archive"]["restorable"][0]["until"] is None

    passphrase = (site.root / "db.passphrase").read_text().strip()
    assert passphrase not in output + site.muster("logs db") + site.muster("events")
    assert not [x for x in psutil.process_iter(["cmdline"]) if passphrase in str(x.info)]
    assert subprocess.call(["grep", "-rq", "PostgreSQL\\|db-version", site.repository]) == 1
    (site.root / "wrong").write_text("guess\n")
    assert "another passphrase" in site.muster(
        "postgres archive db --passphrase-file wrong", code=1
    )


def test_a_dropped_table_returns_with_the_rights_and_settings_of_its_database(site):
    """The database is younger than the base backup, and nothing is committed after the `DROP`."""
    site.muster("postgres add db shop --locale en-US")
    site.sql(SHOP, "shop")
    before = site.sql(PROPERTIES, "shop")
    at = site.now()
    site.sql("DROP TABLE orders", "shop")
    output = site.muster("postgres restore db shop --as shop_then --at", at, TZ="UTC-5:30")
    assert "+0530" in output
    assert "loading the database" in output
    assert site.sql(PROPERTIES, "shop_then") == before
    assert site.databases() == ["other", "shop", "shop_then"]
    assert not list(site.root.glob(f"{DIRECTORIES}/restore*"))

    restore = "postgres restore db"
    assert "name another with --as" in site.muster(f"{restore} shop --at", at, code=1)
    assert "there were other, shop" in site.muster(f"{restore} shpo --at", at, code=1)
    assert "it can restore 20" in site.muster(f"{restore} shop --as old --at 1d", code=1)

    # In the base backup, the files of today's `shop` have another name.
    site.muster("postgres archive db")
    site.sql("DROP DATABASE shop")
    site.sql("ALTER DATABASE shop_then RENAME TO shop")
    site.muster("backup", site.root / "backups")
    at = site.now()
    site.sql("DROP DATABASE shop")
    site.sql("DROP ROLE analyst")
    assert "the role analyst was gone" in site.muster(f"{restore} shop --at", at)
    assert site.sql(PROPERTIES, "shop") == before

    site.muster(f"{restore} shop --as saved --backup backups")
    assert site.sql(PROPERTIES, "saved") == before
    assert "no backup of db from before" in site.muster(
        f"{restore} shop --as old --backup backups --at 1d", code=1
    )


def is_load(process):
    with contextlib.suppress(psutil.NoSuchProcess):
        return process.name() == "pg_restore"
    return False


def test_an_interrupted_restore_leaves_nothing_behind(site):
    slow = "CREATE FUNCTION slow(int) RETURNS bool IMMUTABLE LANGUAGE sql AS 'SELECT pg_sleep(CASE "
    slow += "WHEN current_database() = ''saved'' THEN 0 ELSE 600 END) IS NOT NULL'"
    site.sql(f"{slow}; CREATE TABLE t AS SELECT 1 n; CREATE INDEX ON t (slow(n))", "saved")
    site.sql("CREATE ROLE gone; ALTER TABLE t OWNER TO gone", "saved")
    at = site.now()
    site.sql("DROP TABLE t; DROP ROLE gone", "saved")
    before = site.databases()
    argv = *site.argv, "postgres", "restore", "db", "saved", "--as", "never", "--at", at
    with (
        subprocess.Popen(argv, stderr=subprocess.DEVNULL) as command,
        contextlib.ExitStack() as end,
    ):
        end.callback(command.kill)
        sleeping = "SELECT pid FROM pg_stat_activity WHERE wait_event = 'PgSleep'"
        wait_for(lambda: site.sql(sleeping), 120, "the load does not begin")
        (load,) = (x for x in psutil.Process().children(recursive=True) if is_load(x))
        wait_for(lambda: load.status() == psutil.STATUS_STOPPED, 60, "indexes get no pauses")
        second = site.muster("postgres restore db other --as second --at", at, code=1)
        assert "another restore" in second
        meanwhile = site.now()
    wait_for(lambda: not list(site.root.glob(f"{DIRECTORIES}/restore*")), 60, "its files stay")
    assert site.databases() == before
    assert not site.sql("SELECT to_regrole('gone')")
    site.muster("postgres restore db other --as second --at", meanwhile)
    assert not [x for x in psutil.process_iter(["cmdline"]) if f"{site.root}" in str(x.info)
                and "/restore/data" in str(x.info)]  # fmt: skip


def test_an_index_that_cannot_be_loaded_costs_no_table(site):
    body = "SELECT $1 / (current_database() = ''saved'')::int"
    site.sql(f"CREATE FUNCTION here(int) RETURNS int IMMUTABLE LANGUAGE sql AS '{body}'", "saved")
    site.sql("CREATE INDEX broken ON orders (here(n))", "saved")
    output = site.muster("postgres restore db saved --as copy --at 0.001s", code=1)
    assert "division by zero" in output
    assert site.sql("SELECT count(*) FROM orders", "copy_incomplete") == "50000"


def test_a_new_primary_closes_a_gap_or_reports_it_and_takes_a_backup(site):
    def commit_and_archive(number):
        site.sql(f"INSERT INTO notes VALUES (-{number})", "other")
        segment = site.sql("SELECT pg_walfile_name(pg_switch_wal())")
        found = wait_for(lambda: list(site.repository.rglob(f"{segment}-*.gz")), 60, "not archived")
        return segment, found[0]

    def count_at(wall, name):
        text = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(wall))
        site.muster(f"postgres restore db other --as {name} --at {text}")
        return int(site.sql("SELECT count(*) FROM notes WHERE n < 0", name))

    _, repairable = commit_and_archive(1)
    site.sql("SELECT pg_sleep(1.1)")  # restorable times are whole seconds
    commit_and_archive(2)
    lost, file = commit_and_archive(3)
    site.sql("SELECT pg_sleep(2.1)")
    in_gap = site.now()
    commit_and_archive(4)
    for each in (repairable, file, *site.root.glob(f"{DIRECTORIES}/data/pg_wal/{lost}")):
        each.unlink()
    site.sql("CHECKPOINT")
    site.muster("postgres switchover db")

    site.await_problem(f"lacks the WAL segment {lost}")
    assert repairable.exists()
    wait_for(lambda: len(site.status()["archive"]["restorable"]) == 2, 90, "no backup follows")
    before, after = site.status()["archive"]["restorable"]
    assert count_at(before["until"], "before_gap") == 1
    assert count_at(after["since"], "after_gap") == 4
    assert "cannot restore" in site.muster("postgres restore db other --as x --at", in_gap, code=1)
    assert "lacks the WAL segment" in str(site.status()["problems"])
    assert "lacks the WAL segment" not in site.muster("postgres archive db")


def test_all_databases_go_back_in_time_and_the_archive_waits_for_the_operator(site):
    site.muster("postgres ctl db -- edit-config --force --pg work_mem=9MB")
    wait_for(lambda: site.sql("SHOW work_mem") == "9MB", 30, "Patroni ignores the setting")
    site.muster("postgres archive db")
    at, before = site.now(), site.databases()
    site.sql("DROP DATABASE other")
    site.muster("postgres ctl db -- edit-config --force --pg work_mem=5MB")
    site.muster("postgres restore db other --as later --backup backups")
    assert "confirm this with --yes" in site.muster("postgres restore db --at", at, code=2)
    stanzas = set(site.repository.glob("backup/*"))
    site.muster("postgres restore db --yes --at", at)
    assert site.databases() == before
    assert site.sql("SHOW work_mem") == "9MB"
    site.await_problem("archives no WAL")
    assert set(site.repository.glob("backup/*")) == stanzas

    assert "kept for 14 d" in site.muster("postgres archive db")
    assert len(set(site.repository.glob("backup/*"))) == 2
    site.muster("postgres restore db other --as of_former_generation --at", at)
    site.muster("postgres archive db --off")
    assert site.status()["archive"] is None
    wait_for(lambda: site.sql("SHOW archive_command") == "/bin/true", 30, "it still archives")
    assert "kept for 14 d" in site.muster("postgres archive db")


def test_other_servers_restore_from_the_repository_and_ask_in_case_of_doubt(site):
    """New data have another system identifier, as those of new hosts do."""
    before = site.databases()
    shutil.copytree(site.repository, copy := site.root / "copy")
    oldest = min(copy.glob("archive/*"), key=lambda each: each.stat().st_mtime)
    shutil.rmtree(oldest)
    source = f"--from {copy} --passphrase-file db.passphrase"
    site.muster("postgres recover db --empty --yes")
    site.muster(f"postgres restore db {source}")
    assert site.databases() == before

    # An unrelated database of the same name has used the repository, too.
    (stanza,) = (each.name for each in copy.glob("archive/*"))
    for folder in ("archive", "backup"):
        (copy / folder / "db-0123456789ab").mkdir()
    refusal = site.muster(f"postgres restore db other --as x {source}", code=1)
    assert "db-0123456789ab (damaged)" in refusal
    site.muster(f"postgres restore db other --as x {source} --stanza {stanza}")


def test_two_databases_share_their_hosts_and_a_repository(site):
    """The name of the second one begins like a stanza of the first."""
    site.muster("postgres create db-2 --port 5433 --patroni-port 8009")
    site.muster("postgres archive db-2 --to", site.repository)
    site.muster("postgres archive db")
    names = "db", "db-2"
    for name in names:
        site.muster(f"postgres add {name} twin")
        site.muster(f"postgres psql {name} -- twin -c", f"CREATE TABLE t AS SELECT '{name}' x")
    at = site.now()
    with ThreadPoolExecutor() as pool:
        lines = (f"postgres restore {name} twin --as twin_then --at" for name in names)
        list(pool.map(site.muster, lines, [at, at]))
    for name in names:
        assert site.muster(f"postgres psql {name} -- twin_then -Atc", "TABLE t").strip() == name
    for each in json.loads(site.muster("--json postgres status"))["databases"]:
        assert each["archive"]["restorable"][-1]["until"] is None
