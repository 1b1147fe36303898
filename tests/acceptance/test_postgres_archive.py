"""An archive on S3, under failovers, outages, and the loss of all hosts. Clients outside the hosts
record each commit with its time, and a restore has to agree with them."""

import datetime
import shutil
import time

import pytest

from acceptance.postgres.bucket import KEY, SECRET, Bucket
from acceptance.postgres.database import ADDRESS, CREATE, DIRECTORY, WORKER, Database
from hostkit import faults
from hostkit.systems import FULL
from hostkit.waiting import until

pytestmark = pytest.mark.needs("openssl")

SYSTEM = FULL.having("pgbackrest")
PROBLEM_WITHIN_S = 300
LOSS_MAX_S = 90
"""The manual promises these two."""

ROWS_PER_GB = 720_000
FILL = """
CREATE TABLE orders (n int PRIMARY KEY, body text);
INSERT INTO orders SELECT n, repeat(md5(n::text), 40) FROM generate_series(1, {rows}) n
"""
CHECKSUM = "SELECT count(*), sum(hashtextextended(n || body, 0)::numeric) FROM orders"


class Archived:
    def __init__(self, lab, database):
        self.database = database
        self.cluster = cluster = database.cluster
        self.bucket = bucket = Bucket(lab)
        self.passphrase = f"{cluster[0].shared}/passphrase"
        command = f"muster postgres archive db --passphrase-file {self.passphrase}"
        command += f" --to {bucket.options(cluster[0])}"
        refusal = cluster.run(f"{bucket.keys}x {command}", code=1)
        assert "403" in refusal
        self.output = refusal + cluster.run(f"{bucket.keys} {command}")

    def sql(self, statement, database="postgres"):
        return self.cluster.run(
            f'muster postgres psql db -- {database} -Atqc "{statement}"'
        ).strip()

    def restorable(self):
        return self.cluster.json("muster postgres status")["databases"][0]["archive"]["restorable"]

    def problems(self):
        found = self.cluster.json("muster status").get("problems", [])
        return " ".join(each["what"] for each in found if each["severity"] != "info")

    def await_problem(self, text, since):
        """Returns its delay."""
        left_s = since + PROBLEM_WITHIN_S - time.time()
        until(lambda: text in self.problems(), f"no problem says {text!r}", left_s)
        return time.time() - since

    def await_recovery(self):
        def is_whole():
            spans = self.restorable()
            return spans and spans[-1]["until"] is None and "repository" not in self.problems()

        until(is_whole, "the archive does not recover", PROBLEM_WITHIN_S)

    def judge(self, wall):
        """The ledger as of this time has each commit from before, and none from afterwards."""
        self.cluster.run(f"muster postgres restore db shop --as judged --at {typed(wall)}")
        kept = set(self.database.clients.query(ADDRESS, "TABLE ledger", database="judged"))
        self.sql("DROP DATABASE judged")
        commits = self.database.ledger.acknowledged()
        assert not [each for each in commits if each.ended < wall and each.token not in kept]
        assert not [each for each in commits if each.began > wall and each.token in kept]
        assert kept

    def switch_segment(self):
        self.database.await_commit()
        return self.sql("SELECT pg_walfile_name(pg_switch_wal())")

    def await_file(self, segment):
        return until(lambda: list(self.bucket.directory.rglob(f"{segment}-*.gz")), "not archived")[
            0
        ]


def typed(wall):
    return datetime.datetime.fromtimestamp(wall, datetime.UTC).isoformat()


@pytest.fixture(scope="module")
def archived(shared_lab):
    with Database(shared_lab, "debian", SYSTEM, has_proxies=False) as database:
        yield Archived(shared_lab, database)


def test_a_dropped_table_returns_after_failovers_of_which_one_met_an_outage(archived, shared_lab):
    database, cluster = archived.database, archived.cluster
    cluster.run("muster postgres add db sales")
    archived.sql(FILL.format(rows=shared_lab.size(20_000, 2 * ROWS_PER_GB)), "sales")
    size = archived.sql("SELECT pg_size_pretty(pg_database_size('sales'))")
    cluster.run("muster postgres archive db")
    for number in range(shared_lab.size(1, 6)):
        primary, *_ = database.judge()
        archived.sql(f"UPDATE orders SET body = body || '.' WHERE n % 997 = {number}", "sales")
        if number:
            with faults.POWER_CUT(primary):
                database.await_commit()
            continue
        with archived.bucket.down():
            unarchived = [archived.switch_segment() for _ in range(3)]
            with faults.POWER_CUT(primary):
                database.await_commit()
            began = time.time()
            database.judge()  # Patroni tries to archive before it rewinds
            shared_lab.report(f"the old primary is back after {time.time() - began:.0f} s")
            began = time.time()
            cluster.run("muster postgres switchover db")
            shared_lab.report(f"a switchover without a repository: {time.time() - began:.0f} s")
            database.judge()
        for segment in unarchived:
            archived.await_file(segment)
    database.judge()
    checksum, at = archived.sql(CHECKSUM, "sales"), time.time()
    archived.sql("DROP TABLE orders", "sales")

    began = time.time()
    output = cluster.run(f"muster postgres restore db sales --at {typed(at)} --as sales_then")
    shared_lab.report(f"{size} are restored in {time.time() - began:.0f} s: {output}")
    commits = database.ledger.since(began).of(ADDRESS)
    shared_lab.report(f"meanwhile, in another database: {commits.summary()}")
    assert archived.sql(CHECKSUM, "sales_then") == checksum
    assert commits.acknowledged()
    assert not commits.failed()
    archived.sql("DROP DATABASE sales_then")
    cluster.run("muster postgres archive db")
    assert len(archived.restorable()) == 1
    assert not archived.problems()


def test_no_key_is_in_a_log_and_only_an_admin_has_the_commands(archived):
    cluster = archived.cluster
    texts = archived.output + cluster.run("muster logs db -n 10000; muster events")
    texts += "".join(cluster.run_everywhere("journalctl; cat /proc/[0-9]*/cmdline; true"))
    for secret in (KEY, SECRET, cluster[0].read(archived.passphrase).strip()):
        assert secret not in texts
    cluster.run("muster access grant deploy --user nobody")
    for command in ("archive db", "restore db shop --as x --at 1s"):
        cluster.run(f"setpriv --reuid nobody muster postgres {command}", code=6)


def test_a_restore_needs_free_space_on_each_server(archived):
    _, standby, _ = archived.database.judge()
    standby.disk.fill(leave_bytes=300 * 2**20)
    refusal = archived.cluster.run("muster postgres restore db shop --as x --at 1s", code=1)
    standby.disk.free()
    assert f"of free space on {standby.name}" in refusal


@pytest.mark.soak
def test_a_deleted_segment_is_a_problem_and_the_times_stay_true(archived, shared_lab):
    archived.switch_segment()
    shutil.rmtree(archived.await_file(archived.switch_segment()))
    delay_s = archived.await_problem("which muster has put back", time.time())
    shared_lab.report(f"a segment that the primary still has: a problem after {delay_s:.0f} s")
    archived.cluster.run("muster postgres archive db")

    archived.switch_segment()
    file = archived.await_file(lost := archived.switch_segment())
    archived.await_file(archived.switch_segment())
    archived.cluster.run_everywhere(f"rm {DIRECTORY}/data/pg_wal/{lost}")
    shutil.rmtree(file)
    delay_s = archived.await_problem(f"lacks the WAL segment {lost}", time.time())
    shared_lab.report(f"a segment without a copy: a problem after {delay_s:.0f} s")
    until(lambda: len(archived.restorable()) == 2, "no backup follows the gap")
    before, after = archived.restorable()
    archived.judge(before["until"])
    archived.judge(after["since"])
    in_gap = typed(after["since"] - 1)
    archived.cluster.run(f"muster postgres restore db shop --as x --at {in_gap}", code=1)
    archived.cluster.run("muster postgres archive db")


@pytest.mark.soak
def test_a_repository_that_is_away_for_ten_minutes_stops_no_commit(archived, shared_lab):
    """More WAL waits than the primary's disk has space for."""
    primary, *_ = archived.database.judge()
    archived.sql("ALTER SYSTEM SET wal_keep_size = 0")
    archived.sql("ALTER SYSTEM SET max_wal_size = '128MB'")
    archived.sql("SELECT pg_reload_conf()")
    archived.sql("SELECT pg_sleep(2)")  # a commit after the backup's last second has to arrive
    archived.await_file(archived.switch_segment())
    archived.cluster.run("muster postgres archive db")  # an outage shows the last check's times
    archived.sql("CHECKPOINT")
    primary.disk.fill(leave_bytes=800 * 2**20)
    began = time.time()
    with archived.bucket.down():
        delay_s = archived.await_problem("cannot use its repository", began)
        shared_lab.report(f"a repository that is away: a problem after {delay_s:.0f} s")
        left_s = began + PROBLEM_WITHIN_S - time.time()  # a standby may have noticed it first
        last = until(
            lambda: archived.restorable()[-1]["until"], "the times reach until now", left_s
        )
        assert last < began
        segments = 0
        while time.time() < began + 600 or segments < 80:
            archived.switch_segment()
            segments += 1
            time.sleep(3)  # the rate of WAL
        shared_lab.report(f"{segments * 16} MiB of WAL on a disk with 800 MiB free")
    primary.disk.free()
    assert not archived.database.ledger.since(began).of(ADDRESS).failed()
    archived.await_problem("lacks the WAL segment", time.time())
    archived.await_recovery()
    *_, before, after = archived.restorable()
    for wall in (last, before["until"], after["since"]):
        archived.judge(wall)


def test_new_hosts_restore_all_from_the_repository_and_the_passphrase(archived, shared_lab):
    database, cluster = archived.database, archived.cluster
    database.judge()
    # The worst moment is just before `archive_timeout` closes a segment.
    archived.await_file(archived.switch_segment())
    time.sleep(shared_lab.size(0, 110))
    for host in cluster:
        host.lose_disks()
    lost_at = time.time()
    database.clients.close()
    for host in cluster:
        host.boot()
    cluster.form(WORKER)
    cluster.run(CREATE)
    command = f"{archived.bucket.keys} muster postgres archive db"
    command += (
        f" --to {archived.bucket.options(cluster[0])} --passphrase-file {archived.passphrase}"
    )
    assert "an archive of other servers" in cluster.run(command, code=8)
    command = f"{archived.bucket.keys} muster postgres restore db"
    command += f" --from {archived.bucket.options(cluster[0])} --passphrase-file"
    assert "another passphrase" in cluster.run(f"{command} /etc/hostname", code=1)
    shared_lab.report(cluster.run(f"{command} {archived.passphrase}"))

    kept = database.clients.query(ADDRESS, "TABLE ledger")
    lost = database.ledger.acknowledged().lost(kept)
    lost_s = lost_at - min((each.ended for each in lost), default=lost_at)
    shared_lab.report(f"{len(kept)} commits are back, and the last {lost_s:.0f} s are lost")
    assert lost_s <= LOSS_MAX_S
    archived.await_problem("archives no WAL", time.time())
    cluster.run("muster postgres archive db")
    archived.judge(archived.restorable()[0]["until"])
