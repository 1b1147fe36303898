"""Wildcard names, as curl sees them through the real Caddy and HAProxy."""

import json
import shutil
import subprocess

import pytest

from muster.node.commands.local_cluster import wait_for
from testkit.routed_sites import HTTPS_PORT, TIMEOUT_S, Sites, pebble, self_signed

pytestmark = [
    pytest.mark.integration,
    pytest.mark.thorough,
    pytest.mark.timeout(400),
    pytest.mark.skipif(
        not all(map(shutil.which, ("caddy", "haproxy", "pebble", "openssl", "curl"))),
        reason="needs Debian's caddy, haproxy, pebble, openssl and curl",
    ),
]

OFFICE, OUTSIDER = "127.200.0.7", "127.200.4.0"
NO_HANDSHAKE = "000"


@pytest.mark.parametrize("everywhere", [False, True], ids=["single", "fronts"])
def test_a_wildcard_serves_one_label_with_a_given_certificate(make_cluster, tmp_path, everywhere):
    sites = Sites(make_cluster(1))
    chain, key = self_signed(tmp_path, "DNS:*.app.test")
    where = ("--everywhere", "--listen", "cluster", "--drain", "1s") if everywhere else ()
    if everywhere:
        sites.address = sites.cluster.host(1)

    def get(url, *options, source=OUTSIDER):
        """The name of the site, the target of a redirect, or the status."""
        argv = ["curl", "-s", "--noproxy", "*", "--cacert", chain, "--interface", source]
        argv += ["--connect-to", f"::{sites.address}:{HTTPS_PORT}", "--path-as-is", *options]
        argv += ["-w", "\n%{http_code} %{redirect_url}", f"https://{url}"]
        output = subprocess.run(argv, capture_output=True, text=True, check=False).stdout
        body, _, last = output.rpartition("\n")
        status, _, location = last.partition(" ")
        return json.loads(body)["site"] if status == "200" else location or status

    with pebble(sites, tmp_path, 86_400) as (acme, log):
        options = *acme, *where, "--internal", "tenants.test", "--internal", "api.test"
        sites.enable(*options)
        lists = f"--allow-from=*.app.test/admin={OFFICE}"
        sites.run("tenants", 18000, "--route=*.app.test:18000", lists)
        sites.until_route("*.app.test", lambda row: "--certificate" in row.problem)
        assert "*.app.test has no certificate: a wildcard needs" in sites.muster("routes")
        assert get("a.app.test", "--insecure") == NO_HANDSHAKE

        sites.enable(*options, "--certificate", f"{chain},{key}", "--replace")
        exact = "--route=own.app.test:18001", "--route=part.app.test/v1:18001"
        redirects = "--redirect=old.app.test=new.app.test", "--redirect=*.old.test=new.app.test"
        sites.run("api", 18001, "--route=*.app.test/api:18001", *exact, *redirects)
        sites.until_route("*.app.test", lambda row: row.expires and not row.problem)
        wait_for(lambda: get("a.app.test/api") == "api", TIMEOUT_S, "the path is not served")

        new = f"https://new.app.test:{HTTPS_PORT}/x?y"
        expected = {
            "a.app.test": "tenants",
            "my_team.app.test": "tenants",
            "my_team.app.test/admin": "403",
            "B.App.Test./apix": "tenants",
            "a.app.test/admin": "403",
            "a.app.test/x/../%41dmin": "403",
            "own.app.test/admin": "api",
            "part.app.test/v1": "api",
            "part.app.test": "404",
            "old.app.test/x?y": new,
        }
        assert {url: get(url) for url in expected} == expected
        assert get("a.app.test/admin", source=OFFICE) == "tenants"
        assert get("a.app.test/api/../x", source=OFFICE) == "400"
        assert get("a.app.test/x?y", "-H", "Host: a.old.test") == new
        for name in ("app.test", "a.b.app.test", ".app.test", "*.app.test", "a.app.test.org"):
            assert get("a.app.test", "-H", f"Host: {name}") == "404", name
        for name in ("app.test", "a.b.app.test", "a.old.test"):
            assert get(name, "--insecure") == NO_HANDSHAKE, name

        assert "Added order" not in log.read_text()
        sites.run("shop", 18002)
        sites.serial("shop.test")
        assert log.read_text().count("Added order") == 1

    file = tmp_path / "all.toml"
    file.write_text(sites.muster("export"))
    sites.muster("apply", file)  # with any change, it would need --yes
