"""The ingress on every host, with the real Caddy, HAProxy and pebble. The acceptance test `ingress`
has the challenges, renewals and the floating address."""

import contextlib
import http.client
import shutil
import socket
import subprocess
import sys

import pytest

from muster.node.commands.local_cluster import wait_for
from muster_protocol.programs.ingress import HEALTH_PATH
from testkit.leases import is_kept
from testkit.routed_sites import HTTP_PORT, TIMEOUT_S, Sites, pebble

pytestmark = [
    pytest.mark.integration,
    pytest.mark.thorough,
    pytest.mark.timeout(400),
    pytest.mark.skipif(
        not all(map(shutil.which, ("caddy", "haproxy", "pebble", "openssl"))),
        reason="needs Debian's caddy, haproxy, pebble and openssl",
    ),
]

EVERYWHERE = "--everywhere", "--listen", "cluster", "--drain", "2s"


def at_each(sites, read):
    found = []
    for number in range(1, len(sites.cluster.nodes) + 1):
        sites.address = sites.cluster.host(number)
        found.append(read())
    return found


def health(address):
    connection = http.client.HTTPConnection(address, HTTP_PORT)
    with contextlib.suppress(OSError), contextlib.closing(connection):
        connection.request("GET", HEALTH_PATH)
        return connection.getresponse().status


def test_an_ingress_converts_with_its_certificates_and_back(make_cluster, tmp_path):
    sites = Sites(make_cluster(2))

    def serials():
        return sites.serial("shop.test"), sites.serial("shop.lan")

    with pebble(sites, tmp_path, 86_400) as (acme, log):
        options = *acme, "--internal", "*.lan"
        sites.enable(*options)
        sites.trust_ingress()
        sites.run("shop", 18000, "--route", "shop.lan:18000")
        before = serials()
        single = tmp_path / "single.toml"
        single.write_text(sites.muster("export", "ingress"))
        assert "--replace" in sites.enable(*options, *EVERYWHERE, code=8)
        with socket.create_server((sites.cluster.host(1), HTTP_PORT)):
            assert "as it was" in sites.enable(*options, *EVERYWHERE, "--replace", code=1)
        assert serials() == before
        sites.enable(*options, *EVERYWHERE, "--replace")
        assert at_each(sites, serials) == [before] * 2
        assert log.read_text().count("Added order") == 1
        with contextlib.closing(http.client.HTTPConnection("shop.test")) as connection:
            connection.sock = sites.connect("shop.test")  # a CDN has redirected the CA
            connection.request("GET", "/.well-known/acme-challenge/token")
            assert connection.getresponse().read().startswith(b"token.")
        assert "drops --everywhere" in sites.muster("apply", single, "--yes", code=2)
        file = tmp_path / "ingress.toml"
        file.write_text(sites.muster("export", "ingress"))
        sites.muster("apply", file)  # with any change, it would need --yes
        for path in sites.cluster.directory.rglob("journal-*.seg"):
            assert b"PRIVATE KEY" not in path.read_bytes()

        wrong = "--everywhere", "--listen", "192.0.2.1", "--replace"
        assert "lacks the address" in sites.enable(*options, *wrong, code=1)
        assert at_each(sites, lambda: health(sites.address)) == [200, 200]

        # Only the issuer gets another CA, so the running fronts have to drop a valid certificate.
        issuer, _, front = file.read_text().partition("[ingress-front]")
        assert front
        file.write_text(issuer.replace("*.lan", "shop.test"))
        sites.muster("apply", file, "--yes")

        def are_new():
            first, second = at_each(sites, serials)
            return first == second and set(first).isdisjoint(before)

        wait_for(are_new, TIMEOUT_S, "the fronts keep the certificates")
        assert log.read_text().count("Added order") == 2

        sites.address = sites.cluster.host(80)
        sites.enable(*options, "--replace")
        assert serials() == before
        assert "ingress-front" not in sites.muster("ps")
        refusal = sites.muster("rollback", "ingress", "--to", 3, "--yes", code=2)
        assert "adds --everywhere" in refusal


def test_the_leader_ends_a_conversion_whose_command_is_killed(make_cluster):
    sites = Sites(make_cluster(2))
    options = "--internal", "*", "--replace"
    sites.enable(*options)
    sites.trust_ingress()
    sites.run("shop", 18000)
    serial = sites.serial("shop.test")

    def convert(*more):
        """Returns the state in which the conversion ends, and the programs of the ingress."""
        argv = sys.executable, "-m", "muster.control.cli.main", "--socket"
        argv += sites.cluster.nodes[0].socket, *sites.enabling(*options, *more)
        with subprocess.Popen(map(str, argv), stderr=subprocess.PIPE, text=True) as command:
            assert any("converts the ingress" in line for line in command.stderr)
            command.kill()

        def ended(client):
            rows = [row for row in client.programs.list().programs if row.name != "shop"]
            state = rows[0].conversion and rows[0].conversion.state
            return state in (None, "undone") and (state, [row.name for row in rows])

        return sites.ask(ended)

    with socket.create_server((sites.cluster.host(1), HTTP_PORT)):
        assert convert(*EVERYWHERE) == ("undone", ["ingress"])
    assert sites.serial("shop.test") == serial
    assert "ingress-front has failed on n1" in sites.muster("events", "--type", "rollout.reverted")
    assert convert(*EVERYWHERE) == (None, ["ingress", "ingress-front"])
    assert at_each(sites, lambda: sites.serial("shop.test")) == [serial] * 2
    assert convert("--listen", sites.cluster.host(80)) == (None, ["ingress"])
    sites.address = sites.cluster.host(80)
    assert sites.request("shop.test")["site"] == "shop"


def test_a_front_without_a_daemon_leaves_and_the_last_ones_serve_without_a_leader(make_cluster):
    sites = Sites(make_cluster())
    cluster = sites.cluster
    sites.enable("--internal", "*", *EVERYWHERE[:3], "--drain", "5s")
    sites.trust_ingress()
    sites.run("shop", 18000, "--prefer", "n2")
    assert len(set(at_each(sites, lambda: sites.serial("shop.test")))) == 1
    wait_for(lambda: all(map(is_kept, cluster.nodes)), TIMEOUT_S, "no keepers")
    sites.address = cluster.host(1)
    with sites.posting("shop.test") as answers:
        cluster.nodes[2].kill()
        wait_for(lambda: health(cluster.host(3)) == 503, TIMEOUT_S, "the front does not drain")
        wait_for(lambda: health(cluster.host(3)) is None, TIMEOUT_S, "the front stays")
        sites.muster("move", "shop", "--to", "n1")
        cluster.nodes[1].kill()
        count = len(answers)
        wait_for(lambda: len(answers) > count + 100, TIMEOUT_S, "requests wait")
    assert {each["node"] for each in answers.values()} == {"n1", "n2"}
    assert [health(cluster.host(number)) for number in (1, 2)] == [200, 200]
