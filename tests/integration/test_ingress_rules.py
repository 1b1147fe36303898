"""Paths, redirects, allowed networks and trusted proxies, through the real Caddy and HAProxy."""

import contextlib
import http.client
import os
import shutil

import psutil
import pytest

from muster.node.commands.local_cluster import wait_for
from testkit.routed_sites import HTTPS_PORT, TIMEOUT_S, Sites
from testkit.spellings import spellings

pytestmark = [
    pytest.mark.integration,
    pytest.mark.thorough,
    pytest.mark.timeout(400),
    pytest.mark.skipif(
        not all(map(shutil.which, ("caddy", "haproxy"))), reason="needs Debian's caddy and haproxy"
    ),
]

OFFICE = "127.200.0.0/22"
CLERK, BOSS, OUTSIDER = "127.200.3.255", "127.200.0.7", "127.200.4.0"
PROXY, BALANCER = "127.200.1.1", "127.200.2.2"
"""Both are in the office's network, too."""


def test_rules_apply_to_each_request_and_change_without_a_restart(make_cluster, tmp_path):
    sites = Sites(make_cluster(1))
    sites.enable("--internal", "*")
    sites.trust_ingress()
    proxies = proxy_pids(sites)
    lists = f"shop.test/admin={OFFICE},2001:db8::/33", f"shop.test/Admin/pay={BOSS},{OUTSIDER}"
    options = [f"--allow-from={each}" for each in lists]
    sites.run("shop", 18000, "--redirect", "www.shop.test=shop.test", *options)
    sites.run("api", 18001, "--route=shop.test/api/:18001", "--route=shop.test/admin/db:18001")
    sites.serial("api.test")
    check_paths(sites)
    check_escapes(sites)
    check_lists(sites)
    check_logins(sites)
    check_early_response(sites)
    check_late_body(sites)
    check_missing_type(sites)
    assert "shop.test/admin/db would stay routed" in sites.muster("rm", "shop", code=8)
    more = "--trusted-proxy", f"{PROXY},198.51.100.0/24", "--tcp-balancer", BALANCER
    sites.enable("--internal", "*", "--replace", "--redirect=old.test=example.org/new", *more)
    sites.serial("old.test")
    check_redirects(sites)
    check_proxies(sites)

    shown = sites.muster("routes")
    for text in ("shop.test/api", "https://example.org/new", f"only from {OFFICE}", BALANCER):
        assert text in shown
    assert "leads back" in sites.run("x", 18002, "--redirect=a.test=a.test/b", code=2)
    assert "routed to api" in sites.run("x", 18002, "--route=shop.test/api:18002", code=2)
    file = tmp_path / "all.toml"
    file.write_text(sites.muster("export"))
    sites.muster("apply", file)  # with any change, it would need --yes
    file.write_text(file.read_text().replace(OFFICE, OUTSIDER))
    assert "allow-from shop.test/admin" in sites.muster("apply", file, "--yes")
    wait_for(lambda: site(sites, "/admin", CLERK) == 403, TIMEOUT_S, "the list has not changed")
    assert site(sites, "/admin/pay") == "shop"
    assert proxy_pids(sites) == proxies
    check_quick_responses(sites, psutil.Process(proxies))
    file.write_text(sites.muster("export", "api"))
    assert "shop.test/admin/db stays routed" in sites.muster("apply", file, "--prune", "--yes")


def proxy_pids(sites):
    children = psutil.Process(sites.cluster.nodes[0].worker.pid).children(recursive=True)
    return min(each.pid for each in children if each.name() == "caddy")


def site(sites, path, source=OUTSIDER, **headers):
    answer = sites.request("shop.test", path=path, source=source, **headers)
    return answer if isinstance(answer, int) else answer["site"]


def check_quick_responses(sites, caddy):
    """With a low priority, Caddy's writer loses its core to the backend, whose response wins."""
    page = "x" * 9_000
    sites.run("long", 18003, says=page)
    sites.serial("long.test")
    for thread in caddy.threads():
        os.setpriority(os.PRIO_PROCESS, thread.id, 19)
    for _ in range(60):
        assert sites.request("long.test", "POST", "/", b"x")["site"] == page


def check_paths(sites):
    expected = {"/": "shop", "/apix": "shop", "/?/api": "shop", "/api": "api", "/api?x": "api"}
    expected |= {"/api/a/b": "api", "/api/../private": 400, "/api/%2e%2e%2fprivate": 400}
    assert {path: site(sites, path, BOSS) for path in expected} == expected
    assert sites.request("shop.test", path="/api/a%2Fb//c?d=%20")["path"] == "/api/a%2Fb//c?d=%20"


def check_escapes(sites):
    """Browsers send `|` and `^` as they are, also beside an encoded slash."""
    sent = {"X-Muster-Path": "/admin"}
    got = sites.request("shop.test", path="/id|7^/a%2Fb%3Bc?d=|", source=OUTSIDER, **sent)
    assert got["path"] == "/id%7C7%5E/a%2Fb%3Bc?d=|"
    assert "x-muster-path" not in got["headers"]
    assert sites.request("shop.test", source=OUTSIDER, **sent)["path"] == "/"
    assert site(sites, "/admin%2F|") == site(sites, "/|%2F..%2Fadmin") == 403


def check_lists(sites):
    def statuses(path):
        return [site(sites, path, each) for each in (OUTSIDER, CLERK, BOSS)]

    assert statuses("/admin") == [403, "shop", "shop"]
    assert statuses("/admin/db") == [403, "api", "api"]
    assert statuses("/admin/pay/x") == statuses("/admin//pay") == [403, 403, "shop"]
    passed = [x for x in spellings("/admin/disks", 200) if site(sites, x) not in (400, 403)]
    assert passed == []
    public = "/administrator", "/wiki/C%23", "/wiki/Inc.", "/a/b;id=1", "/%c3%bcber", "/a/100%25"
    assert [site(sites, each) for each in public] == ["shop"] * len(public)
    for host in ("SHOP.test.:443", "shop.test:1:2", "shop.test/x"):
        assert site(sites, "/admin", Host=host) in (400, 403, 404)
    assert site(sites, "https://shop.test/admin") == 403
    assert site(sites, "x:admin") in (400, 403)  # newer proxies refuse it as invalid


def check_logins(sites):
    """A site takes a connection for logged in, and the next visitor has no credentials."""
    for credentials in ("NTLM YWxpY2U=", "Negotiate YWxpY2U=") * 5:
        own = sites.request("shop.test", path="/user", Authorization=credentials)
        assert own["user"] == credentials
        assert sites.request("shop.test", path="/user")["user"] == ""
    for message, is_last in (("TlRMTVNTUAABAAAA", False), ("TlRMTVNTUAADAAAA", True)):
        with contextlib.closing(http.client.HTTPConnection("shop.test")) as connection:
            connection.sock = sites.connect("shop.test")
            connection.request("POST", "/denied", headers={"Authorization": f"NTLM {message}"})
            response = connection.getresponse()
            assert (response.status, b"NTLM does not work" in response.read()) == (401, is_last)


def check_early_response(sites):
    """The site reports its progress while it reads an upload. Small replies keep a connection."""
    half = b"x" * 100_000
    chunk = b"%x\r\n%s\r\n" % (len(half), half)
    for header, first, second in (
        (b"Content-Length: 200000", half, half),
        (b"Transfer-Encoding: chunked", chunk, chunk + b"0\r\n\r\n"),
    ):
        with sites.connect("shop.test") as connection:
            connection.sendall(b"PUT / HTTP/1.1\r\nHost: shop.test\r\n%s\r\n\r\n" % header + first)
            with http.client.HTTPResponse(connection) as response:
                response.begin()
                connection.sendall(second)
                assert response.read() == b"reading\n200000"
    with contextlib.closing(http.client.HTTPConnection("shop.test")) as connection:
        connection.sock = sites.connect("shop.test")
        connection.request("POST", "/", half)
        assert not connection.getresponse().will_close


def check_late_body(sites):
    """The site does not read the body of a GET. An answer before its end could be cut short."""
    with sites.connect("shop.test") as connection:
        connection.sendall(b"GET /noted HTTP/1.1\r\nHost: shop.test\r\nContent-Length: 2\r\n\r\nx")
        for _ in range(10):
            assert site(sites, "/") == "shop"
        assert "/noted" not in sites.ledger.read_text()
        connection.sendall(b"x")
        assert connection.recv(12) == b"HTTP/1.1 200"
        assert "/noted" in sites.ledger.read_text()


def check_missing_type(sites):
    """The site names no type. A guess would keep a browser from using a style sheet."""
    for path, expected in (("/", ""), ("/status/200", None)):
        with contextlib.closing(http.client.HTTPConnection("shop.test")) as connection:
            connection.sock = sites.connect("shop.test")
            connection.request("GET", path)
            assert connection.getresponse().headers["Content-Type"] == expected


def check_redirects(sites):
    path = "/a%2Fb//%0d%0aX:y?q={http.request.host}&%[src]=${HOME}"
    for name, target in (
        ("www.shop.test", f"shop.test:{HTTPS_PORT}"),
        ("old.test", "example.org/new"),
    ):
        with contextlib.closing(http.client.HTTPConnection(name)) as connection:
            connection.sock = sites.connect(name)
            connection.request("GET", path)
            response = connection.getresponse()
            assert (response.status, response.headers["Location"]) == (
                308,
                f"https://{target}{path}",
            )


def check_proxies(sites):
    cases = [
        (OUTSIDER, CLERK, OUTSIDER, 403),
        (OUTSIDER, f'{CLERK} "', OUTSIDER, 403),
        (BALANCER, CLERK, BALANCER, 403),
        (PROXY, "", PROXY, 403),
        (PROXY, f"{CLERK}, unknown", PROXY, 403),
        (PROXY, f"{CLERK}, {OUTSIDER}", OUTSIDER, 403),
        (PROXY, f"{CLERK}, {BALANCER}", BALANCER, 403),
        (PROXY, "2001:db8:8000::1", "2001:db8:8000::1", 403),
        (PROXY, "7fc8::1", "7fc8::1", 403),  # it begins with the bits of the office
        (PROXY, "2001:db8:7fff::1", "2001:db8:7fff::1", "shop"),
        (PROXY, "[2001:db8::1]:4711", "2001:db8::1", "shop"),
        (PROXY, f"{CLERK}:4711", CLERK, "shop"),
        (PROXY, f"{OUTSIDER}, {CLERK},198.51.100.9", CLERK, "shop"),
    ]
    chosen = dict.fromkeys(("X-Forwarded-Prefix", "X-Forwarded-Host", "CF-Connecting-IP"), "x")
    for source, header, client, result in cases:
        sent = chosen | {"X-Forwarded-For": header}
        got = sites.request("shop.test", source=source, **sent)["headers"]
        assert (got["x-forwarded-for"], got["x-real-ip"]) == (client, client), header
        assert got["x-forwarded-host"] == "shop.test"
        assert ("x-forwarded-prefix" in got) == ("cf-connecting-ip" in got) == (source == PROXY)
        assert site(sites, "/admin", source, **sent) == result, header
