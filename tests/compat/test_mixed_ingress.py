"""The running ingress of 0.5.0 in an upgraded cluster, and its conversion."""

import shutil

import pytest

from compat.conftest import release
from muster.entry_points import WORKER
from muster.node.commands.local_cluster import launch, wait_for
from muster_protocol.store.versions import NEWEST
from testkit.daemons import answer_of
from testkit.releases import environment
from testkit.rolling import is_back
from testkit.routed_sites import TIMEOUT_S, Sites

pytestmark = [
    pytest.mark.integration,
    pytest.mark.timeout(600),
    pytest.mark.skipif(
        not all(map(shutil.which, ("caddy", "haproxy"))), reason="needs Debian's caddy and haproxy"
    ),
]


def test_an_old_ingress_serves_no_restricted_name_and_converts(make_cluster, tmp_path_factory):
    environ = environment(release("0.5.0", tmp_path_factory))
    cluster = make_cluster(1)
    (node,) = cluster.nodes
    node.start(environ)
    node.worker = launch(WORKER, node.config_path, environ=environ)
    sites = Sites(cluster)
    sites.enable("--internal", "*")
    sites.trust_ingress()
    sites.run("shop", 18000, "--route", "open.test:18000")
    serial = sites.serial("shop.test")
    assert node.stop() == 0
    node.start()
    wait_for(lambda: is_back(node), TIMEOUT_S, "the daemon is not back")
    wait_for(lambda: answer_of(node, "upgrade").version == NEWEST, TIMEOUT_S, "the version stays")
    sites.until_route("shop.test", lambda row: not row.problem)

    sites.run("shop", 18000, "--route", "open.test:18000", "--route", "*.shop.test:18000")
    sites.run("wiki", 18001)
    sites.until_route("wiki.test", lambda row: not row.problem)
    sites.until_route("*.shop.test", lambda row: "not served yet" in row.problem)
    assert "*.shop.test" not in sites.muster("logs", "ingress")

    options = "--route", "open.test:18000", "--allow-from", "shop.test/admin=192.0.2.0/24"
    assert "too old" in sites.run("shop", 18000, *options, code=1)
    sites.muster("stop", "ingress")
    sites.run("shop", 18000, *options)
    sites.muster("start", "ingress")
    sites.until_route("shop.test", lambda row: "too old" in row.problem)
    assert sites.request("open.test")["site"] == "shop"
    assert sites.request("open.test", path="/admin", Host="shop.test") == 404

    node.worker.terminate()
    node.worker.wait(TIMEOUT_S)
    node.start_worker()
    sites.until_route("shop.test", lambda row: not row.problem)
    sites.enable("--internal", "*", "--everywhere", "--drain", "1s", "--replace")
    assert sites.serial("shop.test") == serial
    assert sites.request("shop.test", path="/admin") == 403
