"""Backups of running daemons, and clusters that are founded from them."""

from __future__ import annotations

import json
import shutil
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from muster.node.commands.local_cluster import LocalCluster, LocalNode, wait_for
from muster_protocol.control.store import KvPutParams
from testkit.daemons import IN_TIME_S, answer_of, get, put, verdict

pytestmark = pytest.mark.integration


def store(node: LocalNode, *arguments: str) -> tuple[int, str, str]:
    """`muster store` for a node: exit code, stdout, stderr."""
    command = [
        sys.executable,
        "-m",
        "muster.control.cli.main",
        "--socket",
        str(node.socket),
        "store",
    ]
    done = subprocess.run(
        [*command, *arguments],
        capture_output=True, text=True, timeout=90, check=False,
    )  # fmt: skip
    assert "Traceback" not in done.stderr, done.stderr
    return done.returncode, done.stdout, done.stderr


def test_a_backup_founds_a_new_cluster_which_the_others_join(
    make_cluster: Callable[..., LocalCluster], tmp_path: Path
) -> None:
    cluster = make_cluster()
    cluster.start()
    leader = cluster.wait_for_leader()
    for number in range(30):
        put(leader, f"k/{number}")
    other = next(node for node in cluster.nodes if node is not leader)
    file = tmp_path / "store.backup"
    code, out, _ = store(other, "backup", str(file), "--json")
    assert code == 0
    result = json.loads(out)
    put(leader, "after/the/backup")
    code, out, _ = store(other, "check", str(file), "--json")
    checked = json.loads(out)
    assert (code, checked["keys"], checked["sha256"]) == (0, 30, result["sha256"])
    for node in cluster.nodes:
        node.stop()
    one, two, three = cluster.nodes
    code, out, stderr = store(one, "restore", str(file), "--config", str(one.config_path), "--yes")
    assert (code, stderr) == (0, "")
    for node in (two, three):
        shutil.rmtree(node.directory / "state")
    for node in cluster.nodes:
        node.start()
    wait_for(lambda: all(verdict(n) == "HEALTHY" for n in cluster.nodes), 60.0, "not healthy")
    wait_for(lambda: answer_of(one, "status").voters_total == 3, 60.0, "not three voters")
    assert answer_of(one, "status").cluster != result["cluster"]
    assert get(three, "k/29") == b"k/29"
    assert answer_of(one, "status").keys == 30, "what came after the backup is not in it"
    for node in (two, three):
        wait_for(
            lambda node=node: answer_of(node, "status").keys == 30,
            IN_TIME_S,
            "only one has the data",
        )
    assert put(two, "k/0") > 10**12
    one.stop()
    wait_for(lambda: cluster.leader([two, three]), IN_TIME_S, "no leader without the first")
    assert get(two, "k/28") == b"k/28"
    assert put(three, "k/1") > 10**12
    assert "raft.state.diverged" not in one.log() + two.log() + three.log()


def test_a_backup_taken_while_it_is_written_to_holds_what_was_acknowledged_before(
    shared_cluster: LocalCluster, tmp_path: Path
) -> None:
    revision = 0
    for number in range(5):
        with shared_cluster.nodes[0].client() as client:
            value = bytes(200_000)
            revision = client.call("kv.put", KvPutParams(key=f"big/{number}", value=value)).revision
        file = tmp_path / f"{number}.backup"
        for node in shared_cluster.nodes:
            code, out, _ = store(node, "backup", str(file), "--force", "--json")
            assert code == 0
            assert json.loads(out)["revision"] >= revision


def test_what_cannot_be_done_is_said_in_a_line(lone_node: LocalNode, tmp_path: Path) -> None:
    node = lone_node
    put(node, "k")
    file = tmp_path / "store.backup"
    assert store(node, "backup", str(file))[0] == 0
    code, _, stderr = store(node, "backup", str(file))
    assert (code, stderr.count("\n")) == (1, 1)
    assert "--force" in stderr
    place = ("--config", str(node.config_path))
    code, _, stderr = store(node, "restore", str(file), "--yes", *place)
    assert code == 1
    assert "stop this node's daemon first" in stderr
    code, _, stderr = store(node, "check", *place)
    assert (code, "in use" in stderr) == (1, True)
    node.stop()
    code, out, _ = store(node, "check", *place, "--json")
    assert (code, json.loads(out)["keys"]) == (0, 1)
    code, _, stderr = store(node, "restore", str(file), *place)
    assert (code, "with --yes" in stderr) == (2, True)
    file.write_bytes(file.read_bytes()[:-9])
    code, _, stderr = store(node, "restore", str(file), "--yes", *place)
    assert (code, "damaged" in stderr or "incomplete" in stderr) == (1, True)
    code, _, stderr = store(node, "backup", str(tmp_path / "none"))
    assert (code, "no daemon" in stderr) == (3, True)
    node.start()
    wait_for(lambda: verdict(node) == "HEALTHY", 60.0, "it was changed")
