"""A routed group with a migration and a nightly dump, from its releases until its host dies."""

import shutil
import sys

import pytest

from muster.node.commands.local_cluster import wait_for
from testkit.daemons import muster, with_workers
from testkit.routed_sites import TIMEOUT_S, WEB_SITE, Sites

pytestmark = [
    pytest.mark.integration,
    pytest.mark.thorough,
    pytest.mark.timeout(400),
    pytest.mark.skipif(
        not all(map(shutil.which, ("caddy", "haproxy"))), reason="needs Debian's caddy and haproxy"
    ),
]

DB = "echo db >> $MUSTER_DATA/starts; exec sleep 600"
DUMP = "cat $MUSTER_DATA/starts $MUSTER_SECRETS/word; exit 3"


def test_a_release_spares_the_database_and_a_failed_dump_outlives_its_host(make_cluster, tmp_path):
    sites = Sites(make_cluster())
    sites.enable("--internal", "*", "--on", "n1")
    sites.trust_ingress()
    serve = f"exec {sys.executable} {WEB_SITE} $0 {sites.cluster.network} 18001 {sites.ledger}"
    (tmp_path / "word").write_text("sesame\n")

    def apply(version, code=0):
        (tmp_path / "shop.toml").write_text(f"""
            [shop]
            data = "/srv/shop"
            on = ["n2", "n3"]
            secret = ["word=word"]
            [[shop.members]]
            name = "db"
            command = ["sh", "-c", "{DB}"]
            [[shop.members]]
            name = "dump"
            command = ["sh", "-c", "{DUMP}"]
            cron = "0 3 29 2 *"
            [[shop.members]]
            name = "migrate"
            command = ["sh", "-c", "echo to {version}; sleep 1; exit {code}"]
            migration = true
            [[shop.members]]
            name = "app"
            command = ["sh", "-c", "{serve}", "{version}"]
            route = "shop.test:18001"
        """)
        sites.muster("apply", tmp_path / "shop.toml", "--yes", code=code)

    def stored(client):
        lines = client.stream("programs.logs", name="shop", member="dump", failed=True)
        return list(lines)

    apply("old")
    sites.serial("shop.test")
    with sites.posting("shop.test") as answers:
        wait_for(lambda: answers, TIMEOUT_S, "no answer")
        apply("bad", code=1)
        apply("new")
    assert [each for each in answers.values() if isinstance(each, int)] == []
    assert {each["site"] for each in answers.values()} == {"old", "new"}

    sites.muster("start", "shop/dump")
    host = sites.ask(stored)[0].node
    wait_for(lambda: "shop/dump failed" in sites.muster("events"), TIMEOUT_S, "no event")
    next(node for node in sites.cluster.nodes if node.name == host).kill_host()
    sites.ask(stored)
    assert sites.muster("logs", "shop/dump", "--failed", "-q").split() == ["db", "sesame"]
    assert "to bad" in sites.muster("logs", "shop/migrate")
    for command in ("events", "ps"):
        assert "sesame" not in sites.muster(command, "--json")


def test_the_lines_of_a_failed_first_migration_are_shown_alone_and_once(make_cluster, tmp_path):
    node = with_workers(make_cluster(1))
    (tmp_path / "shop.toml").write_text("""
        [shop]
        data = "/srv/shop"
        [[shop.members]]
        name = "db"
        command = ["sh", "-c", "trap 'seq 20; exit' TERM; touch $MUSTER_DATA/up; sleep 600 & wait"]
        [[shop.members]]
        name = "migrate"
        command = ["sh", "-c", "until rm $MUSTER_DATA/up; do sleep 1; done; echo no table; exit 1"]
        migration = true
        [[shop.members]]
        name = "app"
        command = "sleep 600"
    """)
    output = muster(node, "apply", "--yes", str(tmp_path / "shop.toml"), code=1)
    assert "migrate: no table" in output
    assert "db: 20" not in output

    def stored(client):
        lines = client.stream("programs.logs", name="shop", member="migrate", failed=True)
        return [each.text for each in lines]

    assert wait_for(lambda: node.query(stored), TIMEOUT_S, "no lines").count("no table") == 1
    assert "whole group: name shop" in muster(node, "data", "ls", "shop/db", code=5)
