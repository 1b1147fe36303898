"""The access log, the metrics and the charts of routes, judged by a visitor's own ledger.

LEDGER_REQUESTS=100000 makes the ledger as long as the manual's figures have it.
"""

import collections
import contextlib
import http.client
import itertools
import json
import os
import random
import shlex
import shutil
import signal
import socket
import subprocess
import sys
import threading
import time
import urllib.request
from concurrent.futures import ThreadPoolExecutor

import pytest
from prometheus_client.parser import text_string_to_metric_families

from muster.node.commands.local_cluster import HTTP_PORT, wait_for
from testkit.api_shop import new_token
from testkit.browser import chromium
from testkit.routed_sites import HTTPS_PORT, TIMEOUT_S, Sites

REQUESTS = int(os.environ.get("LEDGER_REQUESTS", "4000"))

pytestmark = [
    pytest.mark.integration,
    pytest.mark.thorough,
    pytest.mark.timeout(400 + REQUESTS // 100),
    pytest.mark.skipif(
        not all(map(shutil.which, ("caddy", "haproxy"))), reason="needs Debian's caddy and haproxy"
    ),
]

EVERYWHERE = "--everywhere", "--listen", "cluster", "--drain", "1s"
STATUSES = (200,) * 95 + (302, 302, 404, 404, 500)
MARKUP = "/<script>alert(1)</script>"
ESCAPES = "/\x1b[2J\x1b]0;title\x07\u009b31m\u202e"


def cli(node, *argv, token=""):
    command = [sys.executable, "-m", "muster.control.cli.main", "--socket", str(node.socket)]
    environ = os.environ | ({"MUSTER_TOKEN": token} if token else {})
    return subprocess.run(
        [*command, *argv], capture_output=True, text=True, env=environ, check=True
    )


def logged(node, *argv, token=""):
    return list(map(json.loads, cli(node, "requests", "--json", *argv, token=token).stdout.split()))


def fetched(node, path):
    with urllib.request.urlopen(f"http://{node.host}:{HTTP_PORT}{path}") as response:
        return response.read().decode()


def samples(node, name):
    families = text_string_to_metric_families(fetched(node, "/metrics"))
    return [each for family in families for each in family.samples if each.name == name]


def counted(node):
    found = samples(node, "muster_route_requests_total")
    return {each.labels["status"]: each.value for each in found if each.value}


def site_with_log(cluster, *options):
    sites = Sites(cluster)
    sites.enable("--internal", "*", "--access-log", *options)
    sites.trust_ingress()
    return sites


class Visitor:
    """Sends requests to all hosts. `ledger`: the host, path and status of each response."""

    def __init__(self, sites):
        self.ledger = []
        self.done = threading.Event()
        self._sites = sites
        self._numbers = itertools.count()

    def visit(self, node):
        chance = random.Random(node.name)
        while not self.done.is_set():
            connection = http.client.HTTPSConnection(node.host, HTTPS_PORT, timeout=TIMEOUT_S)
            with (
                contextlib.suppress(OSError, http.client.HTTPException),
                contextlib.closing(connection),
            ):
                plain = socket.create_connection((node.host, HTTPS_PORT), TIMEOUT_S)
                connection.sock = self._sites.context.wrap_socket(
                    plain, server_hostname="shop.test"
                )
                while not self.done.is_set():
                    path = f"/status/{chance.choice(STATUSES)}/{next(self._numbers)}"
                    headers = {"Host": "shop.test", "Cookie": "session=private"}
                    connection.request("GET", f"{path}?token=private", headers=headers)
                    response = connection.getresponse()
                    response.read()
                    self.ledger.append((node.name, path, response.status))
                    self.done.wait(100 / REQUESTS)
            self.done.wait(0.5)

    def until(self, count):
        wait_for(lambda: len(self.ledger) >= count, 120 + REQUESTS / 100, "the visitor is stuck")


def test_the_log_and_the_metrics_agree_with_a_visitor_across_a_release_and_a_failover(make_cluster):
    sites = site_with_log(make_cluster(), *EVERYWHERE)
    first, second, third = sites.cluster.nodes
    sites.run("shop", 18000, "--on", "n2,n3")
    for node in sites.cluster.nodes:
        sites.address = node.host
        sites.serial("shop.test")
    visitor = Visitor(sites)
    with ThreadPoolExecutor(6) as pool:
        clients = [pool.submit(visitor.visit, node) for node in sites.cluster.nodes * 2]
        try:
            visitor.until(REQUESTS // 4)
            sites.run("shop", 18000, "--on", "n2,n3", says="new")
            visitor.until(max(REQUESTS // 2, len(visitor.ledger) + 100))
            is_on_second = "n2" in sites.muster("where", "shop")
            dead, alive = (second, third) if is_on_second else (third, second)
            dead.kill_host()
            sites.until_route(
                "shop.test", lambda row: [x.node for x in row.backends] == [alive.name]
            )
            visitor.until(max(REQUESTS, len(visitor.ledger) + 100))
        finally:
            visitor.done.set()
    for client in clients:
        client.result()

    expected = sorted(each for each in visitor.ledger if each[0] != dead.name)
    done = cli(first, "requests", "shop.test", "--since", "1h", "--json")
    rows = list(map(json.loads, done.stdout.split()))
    assert sorted((row["node"], row["path"], row["status"]) for row in rows) == expected
    assert [row["wall"] for row in rows] == pytest.approx(sorted(x["wall"] for x in rows), abs=1)
    assert done.stderr.startswith(f"muster: {dead.name}")
    assert "missing" in done.stderr
    errors = logged(alive, "shop", "--since", "1h", "--status", "5xx")
    assert sorted(row["path"] for row in errors) == sorted(x[1] for x in expected if x[2] >= 500)
    for node in (first, alive):
        own = collections.Counter(f"{x[2] // 100}xx" for x in expected if x[0] == node.name)
        wait_for(lambda node=node, own=own: counted(node) == own, 30, f"{node.name} lacks {own}")
    for path in sites.cluster.directory.rglob("requests/*.jsonl"):
        assert b"private" not in path.read_bytes()
    print(f"{len(visitor.ledger)} requests, of which {len(expected)} on the surviving hosts")

    dead.start_host()
    wait_for(lambda: not cli(first, "requests", "--status", "404").stderr, TIMEOUT_S, "still away")
    again = {row["path"] for row in logged(first, "--since", "1h") if row["node"] == dead.name}
    lost = [path for node, path, _ in visitor.ledger if node == dead.name and path not in again]
    print(f"the dead host has lost its last {len(lost)} lines")
    assert again


def test_two_commands_lead_from_an_error_to_its_traceback(make_cluster):
    sites = site_with_log(make_cluster(2))
    node = sites.cluster.nodes[0]
    sites.run("shop", 18000)
    sites.serial("shop.test")
    argv = [sys.executable, "-m", "muster.control.cli.main", "--socket", str(node.socket)]
    argv += ["requests", "https://shop.test/status", "--follow", "--since", "1m"]
    with subprocess.Popen(argv, stdout=subprocess.PIPE, text=True) as follower:
        try:
            for path in ("/status/404/a", "/other", "/status/500/b"):
                sites.request("shop.test", path=path)
                if path != "/other":
                    assert follower.stdout.readline().endswith(f" GET shop.test{path}\n")
        finally:
            follower.send_signal(signal.SIGINT)
        assert follower.stdout.read() == ""

    found = cli(node, "requests", "shop.test", "--since", "5m", "--status", "5xx")
    (line,) = found.stdout.splitlines()
    assert " 500 " in line
    _, *hinted = shlex.split(found.stderr.rpartition(": ")[2])
    assert "Traceback: shop has failed on purpose" in cli(node, *hinted).stdout
    assert "no route" in sites.muster("requests", "shpo.test", code=5)


def test_a_backend_that_closes_without_a_response_is_logged_and_counted(make_cluster):
    sites = site_with_log(make_cluster(1))
    (node,) = sites.cluster.nodes
    sites.run("shop", 18000)
    sites.serial("shop.test")
    with ThreadPoolExecutor(12) as pool:  # this leaves idle connections between the proxies
        list(pool.map(lambda _: sites.request("shop.test", path="/slow"), range(12)))
    drops = [("POST", "/drop1", b"x"), ("POST", "/drop2", b""), ("GET", "/drop3", b"x")]
    drops.append(("GET", "/drop4", None))
    assert {sites.request("shop.test", *each) for each in drops} == {502}
    wait_for(lambda: counted(node) == {"2xx": 12, "5xx": 4}, 30, "some errors are not counted")
    lines = cli(node, "requests", "shop", "--status", "502").stdout.splitlines()
    assert [line.partition(" without a response) ")[2] for line in lines] == [
        f"{method} shop.test{path}" for method, path, _ in drops
    ]


def test_a_reader_gets_only_the_requests_of_its_programs_and_a_visitors_text_stays_text(
    make_cluster, tmp_path
):
    sites = site_with_log(make_cluster(1))
    (node,) = sites.cluster.nodes
    sites.run("shop", 18000)
    sites.run("payroll", 18001)
    sites.serial("payroll.test")
    sites.serial("shop.test")
    sites.request("payroll.test", path="/salaries")
    sites.request("shop.test", Host="stranger.example")
    for path in (MARKUP, '/","status":500,"program":"payroll', "/slow", ESCAPES):
        with sites.connect("shop.test") as connection:
            connection.sendall(f"GET {path} HTTP/1.1\r\nHost: shop.test\r\n\r\n".encode())
            assert connection.recv(100)
    sites.request("shop.test", path="/%1b[2J" + "x" * 30_000)

    def seen_by(role, name):
        token = new_token(node, f"{role}-{name}", role, name)
        return {(row["host"], row["program"]) for row in logged(node, token=token)}

    assert seen_by("deploy", "shop") == {("shop.test", "shop")}
    assert seen_by("deploy", "ingress") == {("stranger.example", "")}
    with pytest.raises(subprocess.CalledProcessError) as refused:
        seen_by("use", "shop")
    assert "deploy" in refused.value.stderr
    assert not logged(node, "--status", "5xx")
    assert cli(node, "requests").stdout.replace("\n", "").isprintable()
    (slow,) = logged(node, "shop.test/slow")
    assert slow["duration_s"] >= 0.29

    def slow_responses():
        buckets = samples(node, "muster_route_response_seconds_bucket")
        counts = {x.labels["le"]: x.value for x in buckets if x.labels["route"] == "shop.test"}
        return counts and counts["+Inf"] - counts["0.25"]

    wait_for(slow_responses, TIMEOUT_S, "the metrics lack the slow response")
    with chromium(tmp_path) as browser:
        for width, query in itertools.product((1200, 360), ("", "?program=shop")):
            browser.open(f"http://{node.host}:{HTTP_PORT}/{query}", width=width)
            browser.wait_for("release of version 1", ".sites")
            assert browser.value("document.documentElement.scrollWidth") <= width
            assert browser.value("document.querySelectorAll('.site .plot .release').length") >= 3
            shown = browser.value("document.documentElement.outerHTML") + fetched(node, "/metrics")
            assert not [x for x in ("alert(1)", "salaries", "stranger", "/slow") if x in shown]


def test_a_client_that_leaves_a_slow_site_counts_as_no_response(make_cluster):
    sites = site_with_log(make_cluster(1))
    (node,) = sites.cluster.nodes
    sites.run("shop", 18000)
    sites.serial("shop.test")
    assert sites.request("shop.test", path="/status/400/b%c3%bccher") == 400
    with sites.connect("shop.test") as connection:
        connection.sendall(b"GET /hang HTTP/1.1\r\nHost: shop.test\r\n\r\n")
        wait_for(lambda: "/hang" in sites.ledger.read_text(), TIMEOUT_S, "it has not arrived")
    wait_for(lambda: counted(node) == {"4xx": 1, "none": 1}, 30, "it is not counted")
    assert [row["path"] for row in logged(node, "--status", "0")] == ["/hang"]
    assert [row["status"] for row in logged(node, "--status", "4xx")] == [400]
    assert len(logged(node, "shop/status/400/bücher")) == 1
    wait_for(lambda: "clients of 1 have left" in fetched(node, "/"), 30, "the page lacks it")


def test_a_route_that_keeps_failing_is_a_problem_although_its_program_is_healthy(make_cluster):
    sites = Sites(make_cluster(1))
    sites.enable("--internal", "*")
    sites.trust_ingress()
    sites.run("shop", 18000)
    sites.serial("shop.test")

    def problem():
        assert sites.request("shop.test", path="/status/500/") == 500
        time.sleep(0.5)
        problems = sites.ask(lambda client: client.status()).problems
        return next((each for each in problems if each.key == "route-errors:shop"), None)

    found = wait_for(problem, 180, "the errors are no problem")
    assert "shop.test has answered 100 %" in found.what
    assert "Not all programs work: shop" in sites.muster("status")
    assert "keeps no access log" in sites.muster("requests", "shop.test", code=5)
    (row,) = (x.split() for x in sites.muster("top", "--once").splitlines() if x[:7] == "  shop ")
    assert int(row[-4]) == int(row[-3]) > 0
