"""One member of a group at a time: its secrets, output, restarts and deployments."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from muster.control.cli.context import Exit
from muster.node.commands.local_cluster import LocalCluster, wait_for
from testkit.daemons import IN_TIME_S, muster

pytestmark = [pytest.mark.integration, pytest.mark.thorough]

TOML = """
[shop]
data = "/srv/shop"
secret = ["all=all"]

[[shop.members]]
name = "seed"
command = ["sh", "-c", "cd $MUSTER_DATA; [ -e tried ] || {{ touch tried; exit 3; }}; echo seeded"]
restart = "on-failure"

[[shop.members]]
name = "db"
command = ["sh", "-c", "echo $(cat $MUSTER_SECRETS/*); exec sleep 1000"]
secret = ["password=password"]

[[shop.members]]
name = "app"
command = ["sh", "-c", "echo {tag} db: $(cat $MUSTER_SECRETS/*); exec sleep 1000"]
"""


def test_members_are_deployed_and_restarted_one_by_one(
    shared_hosts: LocalCluster, tmp_path: Path
) -> None:
    node = shared_hosts.nodes[0]
    file = tmp_path / "shop.toml"

    def apply(tag: str, *options: str) -> str:
        file.write_text(TOML.format(tag=tag))
        return muster(node, "apply", "--yes", str(file), *options)

    def lines(member: str, *options: str) -> list[str]:
        return muster(node, "logs", "-q", f"shop/{member}", *options).splitlines()

    def instance() -> dict:
        return json.loads(muster(node, "ps", "--json"))["programs"][0]["copies"][0]

    (tmp_path / "all").write_text("shared ")
    (tmp_path / "password").write_text("old")
    apply("v1")
    (tmp_path / "password").write_text("new")
    assert "only db):\n  secret: new contents (of db/password)\n" in apply("v1")
    (tmp_path / "all").unlink()
    (tmp_path / "password").unlink()
    assert "(this affects only app)" in apply("v2", "--keep-secrets")
    muster(node, "restart", "shop/db")
    assert lines("seed") == ["seeded"]
    assert lines("db") == ["shared old", "shared new", "shared new"]
    assert lines("app") == ["v1 db: shared", "v2 db: shared"]
    assert lines("app", "-n", "1") == ["v2 db: shared"]

    wait_for(lambda: instance()["members"][1]["memory_bytes"], IN_TIME_S, "it is not measured")
    found = instance()
    states = [(each["state"], each["restarts"]) for each in found["members"]]
    assert (found["restarts"], states) == (1, [("done", 1), ("running", 0), ("running", 0)])
    assert "shop/seed failed on" in muster(node, "events")
    assert "shop/db" in muster(node, "performance", "shop")
    for command in ("logs", "restart"):
        assert "no member 'web', only seed, db, app" in muster(
            node, command, "shop/web", code=Exit.NOT_FOUND
        )
    file.write_text(muster(node, "export", "shop"))
    assert "unchanged: shop" in muster(node, "apply", "--yes", str(file))


def test_a_health_command_has_the_variables_of_its_program(
    shared_hosts: LocalCluster, tmp_path: Path
) -> None:
    show = "echo $MUSTER_EPOCH $MUSTER_SLOT $(cat $MUSTER_SECRETS/word)"
    (tmp_path / "word").write_text("sesame")
    (tmp_path / "till.toml").write_text(f"""
        [till]
        secret = ["word=word"]
        command = ["sh", "-c", "{show} > {tmp_path}/command; exec sleep 1000"]
        health = "{show} > {tmp_path}/new; mv {tmp_path}/new {tmp_path}/check"
    """)
    node = shared_hosts.nodes[0]
    muster(node, "apply", "--yes", str(tmp_path / "till.toml"))
    muster(node, "rm", "till")
    assert (tmp_path / "command").read_text().endswith(" 0 sesame\n")
    assert (tmp_path / "check").read_text() == (tmp_path / "command").read_text()
