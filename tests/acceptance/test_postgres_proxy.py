"""With `--proxy`, stock clients follow the database with one plain URL.

The hosts have the firewall of the manual. The servers begin without proxies, and get them in the
first test. The ledger and its judge are those of test_postgres.py.
"""

import contextlib
import socket
import ssl
import time
from urllib.parse import urlsplit

import pytest

from acceptance.postgres import stock_clients as stock
from acceptance.postgres.database import ADDRESS, RECOVERY_TIMEOUT_S, Database
from acceptance.postgres.ledger import ENTRY
from acceptance.postgres.ledger import ENTRY_PORT as PORT
from hostkit import faults, images
from hostkit.host import Service
from hostkit.ledger import Ledger
from hostkit.visitor import Visitor, Website
from hostkit.waiting import until

FIREWALL = "ufw allow 7411 && ufw allow 7416/udp && ufw allow 5432,6432,8000,8008/tcp"
PATRONIS = ["debian", pytest.param("newest", marks=pytest.mark.soak)]

PROJECT = f"""\
name: wiki
services:
  app:
    image: {images.BASE.name}
    volumes: {[*images.HOSTS_PYTHON]}
    restart: always
    entrypoint:
      - /bin/sh
      - -c
      - {images.BIN}/psql "$$URL" -c "CREATE TABLE by_url ()"
        && {images.BIN}/psql -c "CREATE TABLE by_parts ()" && sleep 9999
    x-muster:
      secret-env:
        URL: database-url
        PGHOST: database-host
        PGPORT: database-port
        PGDATABASE: database-name
        PGUSER: database-user
        PGPASSWORD: database-password
"""


@pytest.fixture(scope="module", params=PATRONIS)
def database(shared_lab, request):
    stock.install(shared_lab)
    with Database(shared_lab, request.param, stock.SYSTEM, has_proxies=False) as made:
        made.cluster.run_everywhere(f"{FIREWALL} && ufw --force enable && systemctl enable ufw")
        made.clients.query(ADDRESS, "CREATE TABLE ticks (x text)")
        yield made


def secret(database, name="database-url"):
    return database.cluster.run(f"muster exec web -- sh -c 'cat $MUSTER_SECRETS/{name}'")


def psql(database, statement="SELECT 6 * 7", login=""):
    """`login`: settings of libpq in place of the application's."""
    own = f"host={ENTRY} port={PORT} user=shop dbname=shop password={database.password}"
    return f"psql '{own} {login}' -w -Atc \"{statement}\""


def test_running_servers_get_proxies_without_an_outage(database):
    cluster = database.cluster
    primary, *_ = database.judge()
    started = "SELECT pg_postmaster_start_time()"
    before = secret(database), database.clients.query(ADDRESS, started)
    began = time.time()
    cluster.run("muster postgres create db --proxy", code=8)
    cluster.run("muster postgres create db --proxy --replace")
    assert cluster.run_everywhere(psql(database)) == ["42\n"] * 3
    assert not database.ledger.since(began).of(primary.address).failed()
    assert (secret(database), database.clients.query(ADDRESS, started)) == before

    cluster.run("muster postgres add db shop --for web")
    assert secret(database) == f"postgresql://shop:{database.password}@{ENTRY}:{PORT}/shop"


def test_containers_and_agents_use_the_same_url_or_its_parts(database):
    cluster = database.cluster
    images.load(cluster, images.BASE)
    cluster.up.write("/root/compose.yaml", PROJECT)
    cluster.run("muster postgres add db wiki --for wiki && muster apply /root/compose.yaml --yes")
    until(lambda: cluster.run("muster logs wiki").count("CREATE TABLE") == 2, "it cannot connect")

    warning = cluster.run("muster postgres add db wiki --for asker")
    assert "the same Unix user as web" in warning
    cluster.run(f"muster run --name asker {stock.FOLDER}/agent.py")
    assert "42" in cluster.run("muster call asker ask")
    cluster.run("muster rm wiki asker")

    cluster.up.write("/root/ca.pem", secret(database, "database-ca"))
    assert "PRIVATE" not in cluster.up.read("/root/ca.pem")
    cluster.run(psql(database, login="sslmode=verify-ca sslrootcert=/root/ca.pem"))


def test_only_local_clients_with_an_applications_password_get_in(database, shared_lab):
    primary, other, _ = database.judge()
    assert "password authentication failed" in other.run(psql(database, login="password=x"), code=2)
    for user in ("postgres", "replicator"):
        for more in ("sslmode=disable", "sslmode=require", "replication=true"):
            refusal = primary.run(psql(database, login=f"user={user} {more}"), code=2)
            assert "pg_hba.conf rejects" in refusal

    other.run("ufw disable")  # the refusal has to be muster's own
    listen = f"python3 -m http.server -b {ENTRY} {PORT + 1}"
    other.run(f"systemd-run --unit=control {listen}")
    shared_lab.lan.on_switch("route", "add", ENTRY, "via", other.address)
    until(lambda: other.succeeds(f"curl -s {ENTRY}:{PORT + 1}"), "the control does not listen")
    socket.create_connection((ENTRY, PORT + 1), 5).close()  # so the neighbour's route works
    with pytest.raises(TimeoutError):
        socket.create_connection((ENTRY, PORT), 2).close()
    shared_lab.lan.on_switch("route", "del", ENTRY)
    other.run("systemctl stop control && ufw --force enable")

    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    tls.check_hostname, tls.verify_mode = False, ssl.CERT_NONE
    with (
        tls.wrap_socket(socket.create_connection((primary.address, PORT), 5)) as stranger,
        pytest.raises(ssl.SSLError, match="CERTIFICATE_REQUIRED"),
    ):
        stranger.recv(1)
    other.run(psql(database, login=f"host={primary.address} sslmode=disable"), code=2)


def test_a_session_outlasts_a_full_server_and_a_short_outage(database):
    primary, _, third = database.judge()
    third.run(f"systemd-run --unit=session {psql(database, 'SELECT pg_sleep(999)')}")
    sleeps = "SELECT 1 FROM pg_stat_activity WHERE wait_event = 'PgSleep'"
    until(lambda: database.clients.query(ADDRESS, sleeps), "the session does not begin")
    crowd = f"for _ in $(seq 110); do {psql(database, 'SELECT pg_sleep(8)')} & done; wait"
    assert "FATAL:" in third.run(crowd), "the server was never full"
    with faults.dropped(f"tcp dport {PORT}")(primary):
        time.sleep(3)  # the length of the fault
    third.run(psql(database))
    third.run("systemctl kill --signal=INT session")  # psql cancels through a second connection
    until(lambda: "due to user request" in third.run("journalctl -u session"), "it has ended early")


def test_a_blocked_port_is_a_problem_before_and_after_it_matters(database):
    primary, standby, _ = database.judge()
    with faults.dropped(f"tcp dport {PORT}")(primary, standby):
        database.await_problem("does not reach the primary")
    with faults.dropped(f"tcp dport {PORT}")(standby):
        database.await_problem(f"cannot reach TCP port {PORT} of {standby.name}")
    database.cluster.await_healthy()


def test_each_driver_commits_again_after_a_power_cut(database, shared_lab):
    primary, successor, third = database.judge()
    files = {
        x: shared_lab.shared / f"clients/commits/{database.patroni}-{x}" for x in stock.COMMANDS
    }
    starts = (
        f"{stock.COMMANDS[x]} database {stock.FOLDER}/commits/{files[x].name} &" for x in files
    )
    third.run("muster postgres add db shop --for drivers")
    third.run(f"muster run --name drivers --on {third.name} -- sh -c '{' '.join(starts)} wait'")
    until(lambda: all(x.exists() for x in files.values()), "a driver does not connect")

    def commits(name):
        return [x for x in map(float, files[name].read_text().split("\n")[:-1]) if x > cut_at]

    with faults.POWER_CUT(primary):
        cut_at = time.time() + 1  # a reply may have been on its way
        database.await_commit(successor.address)
        first = database.ledger.since(cut_at).of(successor.address).acknowledged()[0].ended
        until(lambda: all(map(commits, files)), "a driver hangs")
    delays = {name: round(commits(name)[0] - first, 1) for name in files}
    shared_lab.report(f"the first commit came after {first - cut_at + 1:.1f} s, and then {delays}")
    assert "sessions end" in third.run("muster logs db-proxy --grep 'sessions end'")
    third.run("muster rm drivers")
    database.judge()


def test_switchovers_and_drains_fail_no_request(database, shared_lab):
    """The site also runs on the drained host, and needs its entry until it has stopped."""
    cluster, ledger = database.cluster, Ledger()
    gunicorn = f"{stock.PYTHON} -m gunicorn -b :8000 --threads 8 website"
    cluster.run("muster postgres add db shop --for site")
    cluster.run(f"muster run --name site --everywhere -- {gunicorn}")
    with contextlib.ExitStack() as visitors:
        for host in cluster:
            site = Website(host.address, 8000, timeout_s=RECOVERY_TIMEOUT_S)
            send = lambda token, site=site: site.get(f"/{token}")  # noqa: E731 (one for each host)
            visitors.enter_context(Visitor(send, host.name, ledger, threads=2))
            ledger.next_answer(host.name)
        began = time.time()
        for _ in range(shared_lab.size(2, 10)):
            cluster.run("muster postgres switchover db")
            database.judge()
        cluster.run("muster restart db")
        planned = ledger.since(began)
        with faults.DRAIN(database.judge()[0]):
            ledger.next_answer()
    shared_lab.report(planned.summary())
    assert not planned.failed(), cluster.run("muster logs site")
    assert not [each for each in ledger.failed() if "500" in each.error]
    assert not ledger.acknowledged().lost(database.clients.query(ADDRESS, "TABLE ledger"))
    cluster.run("muster rm site")


def test_the_proxies_need_no_daemon_even_after_a_crash(database, shared_lab):
    cluster = database.cluster
    database.judge()
    database.await_keepers()
    with faults.dead(Service.DAEMON)(*cluster):
        time.sleep(shared_lab.size(25, 300))  # longer than Patroni's TTL
        cluster.run_everywhere(psql(database, "INSERT INTO ticks VALUES ('alive')"))
        cluster.run_everywhere("kill -KILL $(pidof haproxy)")
        cluster.run_everywhere(psql(database, "INSERT INTO ticks VALUES ('again')"))
    database.judge()


def test_a_new_password_revokes_the_old_one_at_once(database):
    cluster = database.cluster
    old = psql(database)
    cluster.run("muster postgres add db wiki --for web --secret wiki-url")
    before = secret(database, "wiki-url")
    cluster.run("muster postgres add db wiki --for web --secret wiki-url --new-password")
    assert "password authentication failed" in cluster.run(f"psql {before} -c ''", code=2)
    after = secret(database, "wiki-url")
    assert urlsplit(after).password == secret(database, "wiki-password")
    cluster.run(f"psql {after} -c '' && {old}")


@pytest.mark.soak
def test_the_direct_urls_work_in_the_drivers_that_the_guide_names(database):
    def working():
        database.cluster.run("muster postgres add db shop --for once --direct")
        run = "muster run --name once --once --replace --"
        commands = stock.COMMANDS.items()
        return [x for x, each in commands if database.cluster.up.succeeds(f"{run} {each} database")]

    assert working() == ["psycopg2", "psycopg", "sqlalchemy", "asyncpg", "django", "jdbc"]
    database.cluster.run("muster rm db && muster postgres create db")
    first = next(iter(database.servers().values()))
    if first["role"] == "primary":  # JDBC takes the first host, whatever its role
        database.cluster.run("muster postgres switchover db")
    assert working() == ["psycopg2", "psycopg"]
