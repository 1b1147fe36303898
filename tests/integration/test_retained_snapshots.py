"""Snapshots, archives and backups of a btrfs volume, with real daemons, workers and images."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
from pathlib import Path

import pytest
from msgspec.structs import replace

from muster import Health
from muster.node.commands.local_cluster import LocalNode, wait_for
from testkit.daemons import IN_TIME_S, muster, with_workers

pytestmark = [
    pytest.mark.integration,
    pytest.mark.skipif(
        os.geteuid() != 0 or not shutil.which("mkfs.btrfs"), reason="needs root and btrfs-progs"
    ),
]

RUN = ("run", "--name", "app", "--replace", "--data", "/srv/app", "--data", "/srv/conf")
BTRFS = (*RUN, "--data-engine", "btrfs", "--data-size", "512M")
KEEPING = (*BTRFS, "--data-keep", "24h,7d")
SLEEP = ("--", "sleep", "600")


def fill(node: LocalNode) -> Path:
    top = node.directory / "data/srv"
    (top / "app/a/b").mkdir(parents=True, mode=0o750)
    for name in ("app/a/b/one", "app/a/b/two", "app/db", "conf/ini"):
        (top / name).write_bytes(os.urandom(100_000))
    (top / "app/link").symlink_to("a")
    return top


def files(node: LocalNode) -> dict[str, tuple]:
    top = node.directory / "data/srv"
    return {
        str(path.relative_to(top)): (
            path.lstat().st_mode,
            path.lstat().st_uid,
            path.readlink() if path.is_symlink() else path.is_file() and path.read_bytes(),
        )
        for path in (*(top / "app").rglob("*"), *(top / "conf").rglob("*"))
    }


def retain(node: LocalNode, *options: str) -> str:
    """Switch retention on. Returns the id of the snapshot with the present files."""
    muster(node, *KEEPING, *options, *SLEEP)

    def listed():
        return json.loads(muster(node, "data", "snapshots", "app", "--json"))["snapshots"]

    return wait_for(listed, IN_TIME_S, "no snapshot is retained")[0]["id"]


def test_the_next_start_has_the_restored_volume_although_it_prefers_another_host(make_cluster):
    cluster = make_cluster()
    n1, n2, n3 = with_workers(cluster), *cluster.nodes[1:]
    where = ("--on", "n2,n3", "--prefer", "n2")
    muster(n1, *BTRFS, *where, *SLEEP)
    top = fill(n2)
    saved = files(n2)
    assert "no retained snapshots" in muster(n1, "data", "snapshots", "app")
    retain(n1, *where)
    shown = muster(n1, "data", "snapshots", "app").splitlines()[1][:19]
    shutil.rmtree(top / "app/a")
    (top / "conf/ini").write_text("newer")
    restore = ("data", "restore", "app", "--at", shown, "--json")
    assert "is not stopped" in muster(n1, *restore, code=8)
    muster(n1, "stop", "app")
    muster(n1, "move", "app", "--to", "n3")
    done = json.loads(muster(n1, *restore))
    assert [each.read_text() for each in Path(done["aside"]).glob("*/ini")] == ["newer"]
    assert done["aside"] in muster(n1, "data", "app")
    assert "runs on n3" in muster(n1, "start", "app")
    muster(n1, "move", "app", "--to", "n2")
    assert files(n2) == saved
    assert "repair" not in muster(n1, "data", "verify", "app") + muster(n1, "events")

    (top / "app/db").unlink()
    muster(n1, "stop", "app")
    muster(n1, *restore)
    muster(n1, "move", "app", "--to", "n3")
    assert files(n3) == saved
    (n3.directory / "data/srv/app/edited").touch()
    assert "runs on n3" in muster(n1, "start", "app")
    assert "app/edited" in files(n3)


def test_a_start_waits_for_the_host_with_the_restored_files(make_cluster):
    cluster = make_cluster()
    n1, n2, _ = with_workers(cluster), *cluster.nodes[1:]
    muster(n1, *BTRFS, "--prefer", "n2", *SLEEP)
    top = fill(n2)
    saved = files(n2)
    snapshot = retain(n1, "--prefer", "n2")
    (top / "app/db").unlink()
    muster(n1, "stop", "app")
    muster(n1, "data", "restore", "app", "--at", snapshot, "--path", "db")
    n2.kill_host()
    with n1.client(IN_TIME_S) as client:
        client.programs.start("app")
    wait_for(lambda: "waits for n2" in muster(n1, "ps"), 2 * IN_TIME_S, "it does not wait")
    n2.start_host()
    wait_for(lambda: "running" in muster(n1, "ps"), 2 * IN_TIME_S, "it does not start")
    assert files(n2) == saved


def test_one_path_is_restored_and_no_link_is_followed(make_cluster, tmp_path):
    node = with_workers(make_cluster(1))
    muster(node, *BTRFS, *SLEEP)
    top = fill(node)
    os.chown(top / "app/a", 1, 1)
    saved = files(node)
    restore = ("data", "restore", "app", "--at", retain(node), "--path")
    muster(node, "stop", "app")
    outside = tmp_path / "outside"
    (outside / "b").mkdir(parents=True)
    shutil.rmtree(top / "app/a")
    (top / "app/a").symlink_to(outside)
    (top / "app/db").write_text("newer")
    (top / "app/link").unlink()
    (top / "conf/added").touch()
    before = files(node)
    refusals = {
        "a/b/one": "a symbolic link",
        "link/b/one": "a symbolic link",
        "../conf/ini": "neither '..'",
        str(outside): "is not in the volume",
        "/srv/conf/added": "does not exist in that snapshot",
    }
    for path, reason in refusals.items():
        assert reason in muster(node, *restore, path, code=1)
    assert "is empty" in muster(node, *restore, "", code=2)
    assert "or earlier" in muster(node, "data", "restore", "app", "--at", "3d", code=5)
    assert "not a valid time" in muster(node, "data", "restore", "app", "--at", "then", code=2)
    assert files(node) == before

    assert Path(json.loads(muster(node, *restore, "a", "--json"))["aside"]).readlink() == outside
    assert list(outside.rglob("*")) == [outside / "b"]
    shutil.rmtree(top / "app/a")
    assert "aside" not in muster(node, *restore, "a/b/one")
    assert Path(json.loads(muster(node, *restore, "db", "--json"))["aside"]).read_text() == "newer"
    assert "before gone failed: db" in muster(node, *restore, "db", "--path", "gone", code=1)
    assert muster(node, *restore, "link", "--path", "/srv/conf").count("is restored") == 2
    del saved["app/a/b/two"]
    assert files(node) == saved


def retained_for(node: LocalNode, reason: str) -> list[str]:
    with node.client(IN_TIME_S) as client:
        rows = client.admin.volume_snapshots("app").snapshots
    return [row.id for row in rows if reason in row.reasons]


def test_a_file_is_copied_out_of_a_manual_snapshot_while_the_program_runs(make_cluster, tmp_path):
    cluster = make_cluster(2)
    n1, n2 = with_workers(cluster), cluster.nodes[1]
    muster(n1, *BTRFS, "--prefer", "n1", *SLEEP)
    app = fill(n1) / "app"
    (tmp_path / "private").write_text("of the host")
    (app / "out").symlink_to(tmp_path)
    (app / "leak").symlink_to(tmp_path / "private")
    os.mkfifo(app / "pipe")
    (app / os.fsdecode(b"\xff\x1b[2J")).touch()
    (app / "big.gz").write_bytes(saved := os.urandom(700_000))
    assert "so far" not in muster(n2, "data", "snapshot", "app")
    (app / "big.gz").unlink()
    muster(n1, "move", "app", "--to", "n2")

    listing = muster(n1, "data", "ls", "app")
    assert f"out -> {tmp_path}" in listing
    assert "\x1b" not in listing
    (ini,) = json.loads(muster(n1, "data", "ls", "app", "/srv/conf", "--json"))["files"]
    assert (ini["name"], ini["bytes"]) == ("ini", 100_000)
    copies = tmp_path / "copies"
    copies.mkdir()
    refusals = {
        "leak": "is a symbolic link",
        "out/private": "leads through 'out'",
        "../../../live/data/db": "neither '..'",
        str(tmp_path / "private"): "is not in the volume",
        "pipe": "has no contents",
        "a": "is a directory",
        "missing": "does not exist",
    }
    for path, reason in refusals.items():
        assert reason in muster(n1, "data", "cp", "app", path, str(copies), code=1)
    assert "private" not in muster(n1, "data", "ls", "app", "out/")
    muster(n1, "data", "cp", "app", "big.gz", str(copies))
    assert "exists already" in muster(n1, "data", "cp", "app", "db", f"{copies}/big.gz", code=8)
    assert [each.read_bytes() for each in copies.iterdir()] == [saved]

    muster(n1, "stop", "app")
    assert json.loads(muster(n1, "data", "snapshot", "app", "--json"))["nodes"] == ["n2", "n1"]
    assert len(retained_for(n1, "manual")) == 2


GROUP = """
[app]
data = "/srv/app"
data-engine = "btrfs"
data-size = "512M"
data-keep = "24h"
[[app.members]]
name = "setup"
command = ["true", "{setup}"]
once = true
[[app.members]]
name = "web"
command = ["sh", "-c", "echo schema-{schema} >$MUSTER_DATA/db; exec sleep 600"]
"""


def test_each_new_version_retains_the_files_from_before_it(make_cluster, tmp_path):
    cluster = make_cluster(2)
    node = with_workers(cluster)
    file = tmp_path / "app.toml"

    def deploy(schema: int, setup: int) -> None:
        file.write_text(GROUP.format(schema=schema, setup=setup))
        muster(node, "apply", "--yes", str(file))

    deploy(1, setup=1)
    deploy(2, setup=1)
    assert "while the group runs on" in muster(node, "logs", "app")
    muster(node, "move", "app")  # this is no new version
    deploy(3, setup=2)  # the whole group restarts
    copies = [
        muster(node, "data", "cp", "app", "db", "-", "--at", snapshot).split()[0]
        for snapshot in retained_for(node, "deployment")
    ]
    assert copies == ["schema-1", "schema-2"]


def test_a_restore_is_refused_during_a_trial(make_cluster):
    node = with_workers(make_cluster(1))
    muster(node, *BTRFS, *SLEEP)
    restore = ("data", "restore", "app", "--at", retain(node))
    wait_for(lambda: "trial" not in muster(node, "history", "app"), IN_TIME_S, "no verdict")
    with node.client(IN_TIME_S) as client:
        good = client.programs.list("app").programs[0].program
        task = replace(good.task, command=("sleep", "601"), health=Health(command=("false",)))
        client.programs.put("app", replace(good, task=task), replace=True)
    muster(node, "stop", "app")
    assert "is on trial" in muster(node, *restore, code=8)


def test_a_new_verb_alone_shows_the_program_with_that_name(shared_host):
    node = shared_host
    for verb in ("snapshots", "restore", "cp"):
        assert f"muster data {verb} NAME" in muster(node, "data", verb, code=5)
        muster(node, "run", "--name", verb, "--data", f"/srv/{verb}", *SLEEP)
        assert f"/srv/{verb}" in muster(node, "data", verb)
    assert "--data-engine btrfs" in muster(node, "data", "snapshots", "restore", code=8)
    assert "name a program" in muster(node, "data", "restore", "--at", "1h", code=2)


def test_a_btrfs_volume_comes_back_from_an_archive_and_from_a_backup(make_cluster, tmp_path):
    old = make_cluster(2)
    n1, n2 = with_workers(old), old.nodes[1]
    backups = str(tmp_path / "backups")
    archive = str(tmp_path / "app.tar")
    muster(n1, *KEEPING, "--prefer", "n1", *SLEEP)
    top = fill(n1)
    saved = files(n1)
    muster(n1, "data", "export", "app", archive)
    muster(n1, "backup", backups)
    (top / "app/db").unlink()
    muster(n1, "stop", "app")
    muster(n1, "data", "import", "app", archive)
    assert files(n1) == saved
    (top / "app/db").unlink()
    muster(n1, "rm", "app")
    muster(n1, "restore", backups, "--only", "app")
    muster(n1, "start", "app")
    muster(n1, "move", "app", "--to", "n2")
    assert files(n2) == saved
    for node in old.nodes:
        node.kill_host()

    new = make_cluster(1, founders=0)
    (node,) = new.nodes
    restore = ("restore", backups, "--config", str(node.config_path), "--yes")
    muster(node, *restore)
    node.start_host()
    new.wait_for_leader()
    muster(node, *restore)
    assert files(node) == saved


def test_the_tree_log_is_switched_while_the_program_runs(make_cluster):
    node = with_workers(make_cluster(1))
    command = ("--data-replicas", "0", "--", "sh", "-c", "echo $$ >> $MUSTER_DATA/pids; sleep 600")
    volume = node.directory / "data/srv/app"

    def has_tree_log():
        return b"notreelog" not in subprocess.check_output(["findmnt", "-o", "OPTIONS", volume])

    muster(node, *BTRFS, *command)
    assert not has_tree_log()
    muster(node, *BTRFS, "--data-treelog", *command)
    wait_for(has_tree_log, IN_TIME_S, "the option has no effect")
    muster(node, *BTRFS, *command)
    wait_for(lambda: not has_tree_log(), IN_TIME_S, "the option stays")
    assert "cannot be changed" in muster(node, *BTRFS, "--data-nocow", *command, code=2)
    assert len((volume / "pids").read_text().split()) == 1


def test_a_removed_program_loses_neither_its_engine_nor_its_snapshots_by_omission(make_cluster):
    node = with_workers(make_cluster(1))
    alone = ("--data-replicas", "0")
    snapshot = retain(node, *alone)
    muster(node, "rm", "app")
    assert "repeat --data-engine btrfs" in muster(node, *RUN, *alone, *SLEEP, code=2)
    assert "repeat --data-keep 24h,7d" in muster(node, *BTRFS, *alone, *SLEEP, code=2)
    assert retain(node, *alone) == snapshot
    muster(node, "rm", "app")
    muster(node, *RUN, *alone, "--data-engine", "files", *SLEEP)
    assert not (node.directory / "data/srv/app").is_mount()
