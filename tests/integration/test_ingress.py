"""Routes through the real Caddy and HAProxy, judged by Python's HTTP client and a ledger."""

import contextlib
import hashlib
import http.client
import json
import shutil
import socket
import ssl
import sys
import time
from concurrent.futures import ThreadPoolExecutor

import dns.message
import dns.query
import psutil
import pytest

from muster import Container, Forbidden, Program, Route, Task, UsageError
from muster.client.blocking import Client
from muster.node.commands.local_cluster import wait_for
from muster_protocol.programs.exchange import EXPIRY_TIMEOUT_S
from muster_protocol.programs.ingress import (
    HEADER_BYTES_MAX,
    HEADERS_MAX,
    HEALTH_PATH,
    IngressReport,
)
from testkit.chains import write_chain
from testkit.leases import is_kept
from testkit.routed_sites import HTTP_PORT, TIMEOUT_S, WEB_SITE, Sites, pebble, self_signed

pytestmark = [
    pytest.mark.integration,
    pytest.mark.thorough,
    pytest.mark.timeout(400),
    pytest.mark.skipif(
        not all(map(shutil.which, ("caddy", "haproxy", "pebble", "openssl"))),
        reason="needs Debian's caddy, haproxy, pebble and openssl",
    ),
]


def test_requests_wait_through_moves_trials_and_a_failover(make_cluster):
    sites = Sites(make_cluster())
    sites.enable("--internal", "*", "--on", "n1")
    sites.trust_ingress()
    shop = "--on", "n2,n3", "--data", "/srv/shop", "--on-failure", "rollback"
    sites.run("chat", 18001, "--on", "n1")
    sites.run("shop", 18000, *shop)

    with sites.connect("chat.test") as chat, chat.makefile("rb") as heard:
        upgrade = "GET /echo HTTP/1.1\nHost: chat.test\nConnection: Upgrade\nUpgrade: websocket\n"
        upgrade += "Sec-WebSocket-Key: MDEyMzQ1Njc4OWFiY2RlZg==\n\n"
        chat.sendall(upgrade.replace("\n", "\r\n").encode())
        assert b" 101 " in b"".join(iter(heard.readline, b"\r\n"))
        other = {"n2": "n3", "n3": "n2"}[sites.request("shop.test")["node"]]
        with sites.posting("shop.test") as answers:
            sites.muster("move", "shop", "--to", other)
            # This version listens, but it is never healthy.
            failing = "--health", "false", "--healthy-within", "6s"
            sites.run("shop", 18000, *shop, *failing, says="failed", code=1)
            sites.run("shop", 18000, *shop, "--route", "www.shop.test:18000", says="new")
            host = sites.request("www.shop.test")["node"]
        sites.muster("data", "sync", "shop")
        next(node for node in sites.cluster.nodes if node.name == host).kill_host()
        answers["/last"] = sites.request("shop.test", "POST", "/last", b"x" * 100_000)
        chat.sendall(b"still here\n")
        assert heard.readline() == b"still here\n"

    assert [answer for answer in answers.values() if isinstance(answer, int)] == []
    assert {answer["site"] for answer in answers.values()} == {"shop", "new"}
    assert {each["digest"] for each in answers.values()} == {
        hashlib.sha256(b"x" * 100_000).hexdigest()
    }
    assert sorted(sites.ledger.read_text().split()[1::2]) == sorted(answers)


def test_the_most_headers_that_are_promised_pass_in_both_directions(make_cluster):
    sites = Sites(make_cluster(1))
    sites.enable("--internal", "*")
    sites.trust_ingress()
    sites.run("shop", 18000)
    lines = b"".join(b"X-%03d: %s\r\n" % (n, b"x" * 247) for n in range(HEADERS_MAX - 1))
    assert HEADER_BYTES_MAX - 300 < len(lines) < HEADER_BYTES_MAX
    with sites.connect("shop.test") as connection, connection.makefile("rb") as response:
        connection.sendall(b"GET /headers HTTP/1.1\r\nHost: shop.test\r\n%s\r\n" % lines)
        assert b" 200 " in response.readline()
        assert lines in b"".join(iter(response.readline, b"\r\n"))


def test_requests_wait_for_instances_that_start_slowly_and_for_a_member(make_cluster, tmp_path):
    sites = Sites(make_cluster(2))
    sites.enable("--internal", "*")
    sites.trust_ingress()
    gate = tmp_path / "gate"
    serve = f"exec {sys.executable} {WEB_SITE} $0 {sites.cluster.network} $1 {sites.ledger}"
    slow = "sh", "-c", f"until test -e {gate}; do sleep 0.1; done; {serve}", "two", "18000"
    sites.muster("run", "--name", "two", "--replicas", 2, "--route", "two.test:18000", "--", *slow)
    sites.serial("two.test")

    def apply(app, db):
        (tmp_path / "shop.toml").write_text(f"""
            [[shop.members]]
            name = "db"
            command = ["sh", "-c", "{serve}", "{db}", "18002"]
            [[shop.members]]
            name = "app"
            command = ["sh", "-c", "{serve}", "{app}", "18001"]
            route = "shop.test:18001"
        """)
        sites.muster("apply", tmp_path / "shop.toml", "--yes")

    with sites.posting("two.test") as waited:
        apply("old", "old")
        early = dict(waited)
        gate.touch()
    assert not early
    assert {each["site"] for each in waited.values()} == {"two"}

    with sites.posting("shop.test") as answers, ThreadPoolExecutor() as pool:
        apply("new", "old")
        replacing = pool.submit(apply, "new", "new")
        sites.until_route("shop.test", lambda row: not row.backends)
        replacing.result()
    assert {each["site"] for each in answers.values()} == {"old", "new"}


def test_visitors_notice_nothing_without_a_leader_or_a_daemon(make_cluster):
    sites = Sites(make_cluster(2))
    first, second = sites.cluster.nodes
    sites.enable("--internal", "*", "--on", "n1", "--wait", "2s")
    sites.trust_ingress()
    sites.run("shop", 18000, "--on", "n2")
    sites.until_route("shop.test", lambda row: row.expires and row.backends)
    serial = sites.serial("shop.test")
    query = dns.message.make_query("shop.muster.internal", "A")

    def look_up():
        reply = dns.query.tcp(query, sites.cluster.host(1), TIMEOUT_S, port=7414)
        return [str(record) for rrset in reply.answer for record in rrset]

    def proxies():
        children = psutil.Process(first.worker.pid).children(recursive=True)
        return {each.name(): each for each in children}

    wait_for(lambda: all(map(is_kept, sites.cluster.nodes)), TIMEOUT_S, "no keepers")
    wait_for(look_up, TIMEOUT_S, "shop has no address")
    with sites.posting("shop.test") as answers:
        second.kill()
        time.sleep(EXPIRY_TIMEOUT_S + 1)
        assert look_up() == [sites.cluster.host(2)]
        first.kill()
        count = len(answers)
        wait_for(lambda: len(answers) > count + 40, TIMEOUT_S, "requests wait")
    assert {each["site"] for each in answers.values()} == {"shop"}

    before = proxies()
    before["haproxy"].kill()
    before["caddy"].wait(TIMEOUT_S)
    assert sites.serial("shop.test") == serial
    assert sites.request("shop.test")["site"] == "shop"
    with contextlib.closing(http.client.HTTPConnection(sites.address, HTTP_PORT)) as plain:
        plain.request("GET", HEALTH_PATH)
        assert plain.getresponse().status == 200

    restarted = proxies()["caddy"]
    sites.cluster.start()
    sites.cluster.wait_for_leader()
    sites.muster("rm", "shop")
    sites.run("wiki", 18000, "--on", "n2")
    sites.serial("wiki.test")
    assert sites.request("wiki.test")["site"] == "wiki"
    assert sites.request("wiki.test", Host="shop.test") == 404
    assert restarted.is_running()


def test_a_dead_host_that_stays_listed_fails_no_request(make_cluster):
    """A frozen server with a full backlog drops SYNs and closes nothing, as a dead host does."""
    sites = Sites(make_cluster(2))
    second = sites.cluster.nodes[1]
    sites.enable("--internal", "*", "--on", "n1")
    sites.trust_ingress()
    sites.run("shop", 18000, "--replicas", 2)
    sites.serial("shop.test")
    wait_for(lambda: sites.request("shop.test")["node"] == "n2", TIMEOUT_S, "n2 gets no request")
    children = psutil.Process(second.worker.pid).children(recursive=True)
    (server,) = (each for each in children if each.cmdline()[1:2] == [str(WEB_SITE)])
    wait_for(lambda: all(map(is_kept, sites.cluster.nodes)), TIMEOUT_S, "no keepers")
    second.kill()
    with ThreadPoolExecutor(12) as pool:
        list(pool.map(sites.request, ["shop.test"] * 24))  # this leaves idle connections
        server.suspend()
        with contextlib.suppress(TimeoutError):
            for _ in range(2_000):
                socket.create_connection((second.host, 18000), 1.5).close()
        answers = list(pool.map(sites.request, ["shop.test"] * 12, ["GET", "POST"] * 6))
    server.resume()
    assert [each if isinstance(each, int) else each["node"] for each in answers] == ["n1"] * 12
    wait_for(lambda: sites.request("shop.test")["node"] == "n2", TIMEOUT_S, "n2 stays out")


def test_a_site_is_not_evicted_while_its_ingress_could_not_follow(make_cluster):
    sites = Sites(make_cluster())
    sites.enable("--internal", "*", "--on", "n1", "--wait", "2s")
    sites.trust_ingress()
    sites.run("shop", 18000, "--prefer", "n1")
    sites.muster("run", "--name", "other", "--prefer", "n1", "--", "sleep", "999")
    sites.serial("shop.test")
    wait_for(lambda: all(map(is_kept, sites.cluster.nodes)), TIMEOUT_S, "no keepers")
    sites.cluster.nodes[0].kill()
    sites.ask(
        lambda client: any(
            x.node in ("n2", "n3") for x in client.programs.list("other").programs[0].copies
        )
    )
    assert sites.request("shop.test")["node"] == "n1"


def test_the_later_chain_is_served_and_expires_with_its_intermediate(make_cluster, tmp_path):
    sites = Sites(make_cluster(1))
    write_chain(tmp_path / "old", leaf=(-9, 5))
    _, middle = write_chain(tmp_path / "new", intermediate=(-9, 60))
    sites.run("shop", 18000)
    files = (f"--certificate={tmp_path / name}" for name in ("old", "new"))
    sites.enable("--internal", "*", *files)
    row = sites.until_route("shop.test", lambda row: row.expires)
    assert row.expires == middle.not_valid_after_utc.timestamp()


def test_a_route_reaches_only_its_site_and_no_write_is_repeated(make_cluster, tmp_path):
    sites = Sites(make_cluster(1))
    assert "muster ingress enable" in sites.run("shop", 18000, "--route", "wrong.test:18009")
    assert "there is no ingress" in sites.muster("routes")
    chain, key = self_signed(tmp_path, "DNS:shop.test")
    options = "--internal", "*.test", "--certificate", f"{chain},{key}", "--wait", "2s"
    sites.enable(*options)
    sites.enable(*options)
    assert "--replace" in sites.enable("--internal", "*", code=8)
    sites.context.load_verify_locations(chain)

    forged = "X-Forwarded-For", "X_Forwarded_For", "X-Real-IP", "Forwarded"
    headers = sites.request("shop.test", **dict.fromkeys(forged, "192.0.2.9"))["headers"]
    assert "192.0.2.9" not in str(headers)
    assert (headers["host"], headers["x-forwarded-proto"]) == ("shop.test", "https")
    assert headers["x-forwarded-for"].startswith("127.")
    assert sites.request("shop.test", Host="SHOP.test.:443", Cookie="x" * 30_000)["site"] == "shop"
    assert sites.request("shop.test", Host="other.test") == 404
    with contextlib.closing(http.client.HTTPConnection(sites.address, HTTP_PORT)) as plain:
        plain.request("GET", "/a?b={env.HOME}", headers={"Host": "shop.test"})
        assert plain.getresponse().headers["Location"] == "https://shop.test:18443/a?b={env.HOME}"

    drops = {"/drop1": (b"x", {}), "/drop2": (b"", {}), "/drop3": (b"", {"Idempotency-Key": "7"})}
    for path, (body, more) in drops.items():
        sites.request("shop.test")  # this leaves an idle connection, which invites a retry
        assert sites.request("shop.test", "POST", path, body, **more) == 502
    assert sites.ledger.read_text().split()[1::2] == list(drops)
    with ThreadPoolExecutor(20) as pool:  # this leaves many idle connections
        list(pool.map(sites.request, ["shop.test"] * 200))
    assert sites.request("shop.test", path="/drop4") == 502
    assert sites.ledger.read_text().count("/drop4") <= 2
    assert sites.request("shop.test", path="/invalid") == 502
    # HAProxy may close the connection while Caddy still writes, which Caddy answers with 502.
    assert sites.request("shop.test", Cookie="x" * 80_000) in (400, 502)
    for note in ("502 for shop.test: the backend's response is not", "400 for a site: the request"):
        wait_for(lambda note=note: note in sites.muster("logs", "ingress"), TIMEOUT_S, note)
    assert "/drop" not in sites.muster("logs", "ingress")

    sites.trust_ingress()
    before = sites.serial("wrong.test")
    for name in ("wrong.test.crt", "intermediate.crt"):
        next(sites.cluster.nodes[0].data_below.rglob(name)).write_text("")
    sites.muster("restart", "ingress")
    assert sites.serial("wrong.test") != before
    with pytest.raises(ssl.SSLError):
        sites.connect("unknown.test")
    assert sites.request("wrong.test") == 503
    assert sites.until_route("wrong.test", lambda row: "connection refused" in row.problem).is_down
    sites.until_route("shop.test", lambda row: row.expires and not row.problem)
    sites.ask(lambda client: any(each.key == "route:shop" for each in client.status().problems))

    (tmp_path / "site.toml").write_text(sites.muster("export"))
    plan = json.loads(sites.muster("apply", tmp_path / "site.toml", "--json"))
    assert {step["outcome"] for step in plan["programs"]} == {"unchanged"}
    (tmp_path / "shop.toml").write_text(sites.muster("export", "shop"))
    assert "ingress" not in sites.muster("apply", tmp_path / "shop.toml", "--prune", "--yes")
    sites.muster("rm", "shop")
    wait_for(lambda: sites.request("shop.test") == 404, TIMEOUT_S, "the route stays")


def test_a_name_belongs_to_one_program(make_cluster, tmp_path):
    sites = Sites(make_cluster(1))
    path = str(sites.cluster.nodes[0].socket)

    def declare(name):
        task = Task(container=Container(image="localhost/none"))
        with Client(path) as client:
            try:
                routes = (Route(name="shop.test", port=80),)
                return client.programs.put(name, Program(task=task, routes=routes)).outcome
            except UsageError as error:
                return str(error).partition(" to ")[0]

    with ThreadPoolExecutor(8) as pool:
        outcomes = sorted(pool.map(declare, "abcdefgh"))
    assert outcomes == ["created", *["shop.test is already routed"] * 7]

    file = tmp_path / "site.toml"
    table = '[{}]\ncommand = ["sleep", "999"]\nroute = "shop.test:18000"\n'
    file.write_text(table.format("blue") + table.format("green"))
    assert "already routed" in sites.muster("apply", file, "--prune", "--yes", code=2)
    file.write_text(table.format("green"))
    sites.muster("apply", file, "--prune", "--yes")
    with Client(path) as client:
        assert [row.program for row in client.admin.routes().routes] == ["green"]
        with pytest.raises(Forbidden):
            client.call("ingress.report", report=IngressReport(root="forged"))


@pytest.mark.parametrize("proxy", ["haproxy", "caddy"])
def test_a_proxy_that_hangs_is_an_error_of_the_status(make_cluster, proxy):
    sites = Sites(make_cluster(1))
    sites.enable("--internal", "*")
    children = psutil.Process(sites.cluster.nodes[0].worker.pid).children(recursive=True)
    (process,) = (each for each in children if each.name() == proxy)
    process.suspend()
    status = sites.ask(lambda client: (x := client.status()).verdict == "DEGRADED" and x)
    assert status.reason.startswith("ingress: its health check fails")
    process.resume()
    sites.ask(lambda client: client.status().verdict == "HEALTHY")


def test_a_host_says_that_another_server_has_the_port(make_cluster):
    sites = Sites(make_cluster(1))
    with socket.socket() as other:
        other.bind(("", 0))  # without `listen`, it takes no connections
        port = other.getsockname()[1]
        assert "disable --now caddy" in sites.enable("--http-port", port, code=1)


def test_certificates_survive_a_failover_and_are_in_backups(make_cluster, tmp_path):
    sites = Sites(make_cluster())
    names = "shop.test", "a.b.lan"
    with pebble(sites, tmp_path, 86_400) as (acme, log):
        sites.enable(*acme, "--internal", "*.lan", "--on", "n2,n3")
        sites.trust_ingress()
        sites.run("shop", 18000, "--on", "n1", "--route", "a.b.lan:18000")
        sites.until_route("shop.test", lambda row: row.expires)  # before any visitor
        serials = list(map(sites.serial, names))
        sites.muster("backup", tmp_path / "backup")
        sites.muster("rm", "ingress")
        for node in sites.cluster.nodes:
            shutil.rmtree(node.data_below / "var", ignore_errors=True)
        sites.muster("restore", tmp_path / "backup", "--only", "ingress")
        sites.muster("start", "ingress")
        assert list(map(sites.serial, names)) == serials

        sites.muster("data", "sync", "ingress")
        host = sites.muster("where", "ingress").split()[0]
        next(node for node in sites.cluster.nodes if node.name == host).kill_host()
        assert list(map(sites.serial, names)) == serials
        assert log.read_text().count("Added order") == 1


def test_a_certificate_is_renewed_without_visitors_and_a_failure_is_shown(make_cluster, tmp_path):
    sites = Sites(make_cluster(1))
    with pebble(sites, tmp_path, 21) as (acme, _):
        sites.enable(*acme)
        sites.run("shop", 18000)
        first = sites.until_route("shop.test", lambda row: row.expires).expires
        sites.until_route("shop.test", lambda row: (row.expires or 0) > first)
    problem = sites.until_route("shop.test", lambda row: ":14000" in row.problem).problem
    assert problem.startswith("the certificate of shop.test")


@pytest.mark.parametrize("email", [(), ("--email", "Ops+a.b@example.org")])
def test_simultaneous_orders_share_one_account_also_after_its_repair(make_cluster, tmp_path, email):
    sites = Sites(make_cluster(1))
    volume = sites.cluster.nodes[0].data_below

    def order_together(prefix):
        names = [f"{prefix}{number}.test" for number in range(4)]
        routes = [word for name in names for word in ("--route", f"{name}:18000")]
        sites.run("shop", 18000, *routes)
        for name in names:
            sites.until_route(name, lambda row: row.expires)

    with pebble(sites, tmp_path, 86_400) as (acme, log):
        sites.enable(*acme, *email)
        (key,) = volume.rglob("users/*/*.key")
        prepared = key.read_bytes()
        order_together("first")
        assert {path: path.read_bytes() for path in volume.rglob("users/*/*.key")} == {
            key: prepared
        }
        assert log.read_text().count("accounts in memory") == 1

        key.with_suffix(".json").write_text("")
        sites.muster("restart", "ingress")
        order_together("second")
        assert log.read_text().count("accounts in memory") == 2
