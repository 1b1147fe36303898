"""The status page of a real cluster in Chromium, on loopback and through the API."""

from __future__ import annotations

import urllib.request
from collections.abc import Iterator

import pytest

from integration.conftest import fresh_network
from muster.node.commands.local_cluster import HTTP_PORT, LocalCluster, LocalNode
from testkit.api_shop import new_token
from testkit.browser import Browser, chromium
from testkit.daemons import muster, with_workers

pytestmark = [pytest.mark.integration, pytest.mark.xdist_group("status-page")]

MARKUP = "<img src=x onerror=alert(1)>"

PROGRAMS = """
[payroll]
command = ["sleep", "600"]
route = ["payroll.example.org:8000"]

[shop]
data = "/srv/shop"

[[shop.members]]
name = "db"
command = ["sh", "-c", "date > $MUSTER_DATA/rows; exec sleep 600", "password-in-command"]
env = {{ KEY = "password-in-variable" }}
health = ["test", "!", "-e", "{gate}"]
health-interval = "1s"
health-failures = 100

[[shop.members]]
name = "app"
command = ["sh", "-c", "echo '{markup}'; printf '%0300d\\\\n' 0; exec sleep 600"]
"""


@pytest.fixture(scope="module")
def browser(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Browser]:
    with chromium(tmp_path_factory.mktemp("browser")) as opened:
        yield opened


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    directory = tmp_path_factory.mktemp("page")
    with LocalCluster(directory / "c", 3, has_api=True, network=fresh_network()) as made:
        file = directory / "site.toml"
        file.write_text(PROGRAMS.format(gate=made.directory / "gate", markup=MARKUP))
        muster(with_workers(made), "apply", str(file), "--yes")
        yield made


def hosts_by_role(cluster: LocalCluster) -> tuple[LocalNode, LocalNode]:
    """The host of the shop, and another one."""
    nodes = {node.name: node for node in cluster.running()}
    with cluster.running()[0].client() as client:
        (shop,) = client.call("programs.list", name="shop").programs
    return nodes.pop(shop.copies[0].node), nodes.popitem()[1]


def local_url(node: LocalNode) -> str:
    return f"http://{node.host}:{HTTP_PORT}/"


def api_url(node: LocalNode, token_name: str, role: str) -> str:
    """With a new token for the shop as the password."""
    node.wait_for_api()
    return node.api_url.replace("//", f"//me:{new_token(node, token_name, role, 'shop')}@") + "/"


def source(browser: Browser) -> str:
    return browser.value("document.documentElement.outerHTML")


def test_the_page_without_a_token_has_details_but_no_output_and_no_values(
    browser: Browser, cluster: LocalCluster
) -> None:
    node = cluster.running()[0]
    new_token(node, "quoted-request", "view")
    assert "quoted-request" in muster(node, "events")
    browser.open(local_url(node))
    assert "quoted-request" not in source(browser)
    assert "Median" not in browser.text()
    browser.click("shop")
    for text in ("shop is running", "app \u2713 running", "Version 1 (current)", "the original"):
        browser.wait_for(text)
    assert "shows no output" in browser.text()
    assert not [each for each in ("onerror", "password-in") if each in source(browser)]
    assert browser.value("document.querySelectorAll('form,button,input').length") == 0
    browser.click("\u2190 Overview")
    browser.wait_for("payroll is down", "h1")
    browser.click("payroll")
    browser.wait_for("payroll.example.org \u2717 no route is served", "[aria-label=routes]")
    browser.wait_for("muster ingress enable")


def test_a_token_sees_only_its_programs_and_needs_deploy_for_their_output(
    browser: Browser, cluster: LocalCluster
) -> None:
    one, other = cluster.running()[:2]  # a browser remembers one password for each host
    url = api_url(one, "viewer", "view")
    for query, text in (
        ("", "shop"),
        ("?program=payroll", "No such"),
        ("?program=shop", "role deploy"),
    ):
        browser.open(url + query)
        browser.wait_for(text)
        assert not [
            each for each in ("payroll", "onerror", "password-in") if each in source(browser)
        ]

    browser.open(api_url(other, "deployer", "deploy"), width=360)
    browser.click("shop")
    browser.wait_for(MARKUP, ".output")
    assert browser.value("document.images.length") == 0
    boxes = "[...document.querySelectorAll('html,.records,.output')]"
    assert browser.value(f"{boxes}.every(box => box.scrollWidth <= box.clientWidth)")
    muster(other, "token", "revoke", "deployer")
    browser.wait_for("This page is out of date")


def test_an_open_page_follows_a_failover_and_shows_the_lost_writes(
    browser: Browser, cluster: LocalCluster
) -> None:
    home, other = hosts_by_role(cluster)
    muster(other, "data", "sync", "shop")
    url = api_url(other, "watcher", "deploy")
    browser.open(local_url(other))
    assert "Writes were lost" not in browser.text()
    gate = cluster.directory / "gate"
    gate.touch()
    home.kill_host()
    browser.wait_for("shop lost up to")
    browser.wait_for("payroll and shop are down", "h1")
    assert "shop are down" in browser.value("document.title")
    browser.open(f"{url}?program=shop")
    browser.wait_for("shop is down", "h1")
    gate.unlink()
    browser.wait_for("shop is running", "h1")
    assert "shop lost up to" in browser.text()
    browser.wait_for(MARKUP, ".output")  # although a host is dead


def test_a_queue_shows_its_numbers_without_its_jobs_and_the_page_counts_as_no_call(
    browser: Browser, cluster: LocalCluster, tmp_path
) -> None:
    node = cluster.running()[0]
    (tmp_path / "mails.py").write_text("import muster\nclass Mails(muster.Queue): pass\n")
    muster(node, "run", str(tmp_path / "mails.py"))
    try:
        for _ in range(2):
            muster(node, "call", "mails", "put", "data=private-text")
        for width in (1200, 360):
            browser.open(local_url(node), width=width)
            browser.wait_for("mails", "[aria-label=queues]")
            assert browser.text("[aria-label=queues] td") == "2"
            assert browser.value("document.documentElement.scrollWidth") <= width
        assert "private-text" not in source(browser)
        host = next(x for x in cluster.running() if x.name in muster(node, "where", "mails"))
        with urllib.request.urlopen(f"{local_url(host)}metrics") as metrics:
            assert b'calls_total{program="mails",outcome="answered"} 2.0' in metrics.read()
    finally:
        muster(node, "rm", "mails")
