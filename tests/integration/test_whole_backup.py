"""`muster backup` and `muster restore`, with real daemons and workers."""

from __future__ import annotations

import json
import os
import pwd
import re
import shutil
import subprocess
import sys
import tomllib
from collections.abc import Callable
from pathlib import Path

import pytest

from muster.backups.commands import saving
from muster.client.errors import RequestError
from muster.node.commands.local_cluster import LocalCluster, LocalNode, ask, wait_for
from muster_protocol.errors import MusterError
from testkit import commandline
from testkit.daemons import IN_TIME_S, muster, with_workers

pytestmark = pytest.mark.integration

PAGE = Path(__file__).parents[2] / "docs/operating/backup.md"
TWO = ("--data", "/srv/app", "--data", "/srv/conf")


def until_members(node: LocalNode, number: int) -> None:
    def are_there() -> bool:
        status = ask(node, "status")
        return bool(status and status.members_alive == number and ask(node, "programs.list"))

    wait_for(are_there, IN_TIME_S, "the hosts do not join")


def until_workers_accept(node: LocalNode, name: str) -> None:
    """Wait until each worker would take this volume. A cluster on hold lists no workers."""
    with node.client(IN_TIME_S) as client:
        wait_for(
            lambda: {host.why_not for host in client.admin.volume_hosts(name).hosts} == {""},
            IN_TIME_S,
            "a worker refuses the program",
        )


def test_a_cluster_comes_back_on_hosts_with_other_names(
    make_cluster: Callable[..., LocalCluster], tmp_path: Path
) -> None:
    old = make_cluster()
    backups = str(tmp_path / "backups")
    n1, n2, _ = with_workers(old), *old.nodes[1:]
    (tmp_path / "pw").write_text("sesame")
    secret = ("--secret", f"pw={tmp_path / 'pw'}")
    where = ("--on", "n2,n3", "--prefer", "n2")
    muster(n1, "run", "--name", "app", *TWO, *where, *secret, "--", "sleep", "600")
    count = ("sh", "-c", "echo ran >>$MUSTER_DATA/log")
    muster(n1, "run", "--name", "job", "--data", "/srv/job", "--once", "--", *count)
    with n1.client(IN_TIME_S) as client:
        client.kv.put("colour", b"blue")
        client.call("shared.put", key="prices", type="map", parts={"a=b": "two\nlines"})
        client.call("shared.count", key="visits", amount=7)
    (n2.directory / "data/srv/app/db").write_bytes(os.urandom(3_000_000))
    (n2.directory / "data/srv/conf/ini").write_text("written just before the backup")
    assert "which alone opens the secret files of app" in muster(n1, "backup", backups)
    for node in old.nodes:
        node.kill_host()

    new = make_cluster(2, founders=0)
    first, second = new.nodes
    for node in new.nodes:
        node.config_path.write_text(node.config_path.read_text().replace('name = "n', 'name = "m'))
    restore = ("restore", backups, "--config", str(first.config_path), "--yes")
    assert "app/pw need the old cluster's secret" in muster(first, *restore, code=8)
    assert not (first.directory / "state").exists()
    shutil.copy(old.secret_file, new.secret_file)
    assert muster(first, *restore) == muster(first, *restore)
    for node in new.nodes:
        node.start_host()
    until_members(first, 2)
    assert "--rename n2=NEW" in muster(first, *restore, code=1)
    muster(first, *restore, "--skip", "app")
    assert "app: its volume is on m2" in muster(first, *restore, "--rename", "n2=m2")
    for name in ("app", "conf"):
        both = [node.directory / "data/srv" / name for node in (n2, second)]
        subprocess.run(["diff", "--recursive", *both], check=True)
    (second.directory / "data/srv/app/db").write_text("newer")
    assert "is restored already" in muster(second, "restore", backups, "--yes")
    assert (second.directory / "data/srv/app/db").read_text() == "newer"
    assert [log.read_text() for log in new.directory.glob("*/data/srv/job/log")] == ["ran\n"]
    with second.client(IN_TIME_S) as client:
        assert client.call("kv.get", key="colour").entry.value == b"blue"
        assert next(client.stream("shared.read", key="prices")).parts == {"a=b": "two\nlines"}
        assert next(client.stream("shared.read", key="visits")).parts == {"": "7"}


def test_a_restore_sets_the_worker_up_and_prints_what_it_lacks(
    make_cluster: Callable[..., LocalCluster], tmp_path: Path
) -> None:
    old = with_workers(make_cluster(1))
    backups = str(tmp_path / "backups")
    muster(old, "run", "--name", "app", *TWO, "--data-replicas", "0", "--", "sleep", "600")
    muster(old, "backup", backups)
    old.kill_host()
    (node,) = make_cluster(1, founders=0).nodes
    blank = re.sub(r"(?m)^(secret_file|data) = .*\n", "", node.config_path.read_text())
    node.config_path.write_text(blank)
    restore = ("restore", backups, "--config", str(node.config_path), "--yes")
    assert "add --worker" in muster(node, *restore, "--allow-data", "/srv", code=2)
    assert "--only needs" in muster(node, *restore, "--worker", "--only", "app", code=2)

    output = muster(node, *restore, "--worker", "--allow-data", "/srv/app")
    printed = tomllib.loads("\n".join(re.findall(r"(?m)^  .*", output)))
    assert printed["worker"]["data"] == ["/srv/app", "/srv/conf"]
    assert "muster join THIS_HOST --worker --allow-data /srv/app" in output
    assert 'add the data "/srv/conf" to [worker]' in output
    assert "add the " not in muster(node, *restore, "--worker", "--allow-data", "/srv/conf")
    node.start_host()
    until_members(node, 1)
    assert "belongs to the first run" in muster(node, *restore, "--worker", code=2)
    until_workers_accept(node, "app")


def test_an_export_yields_to_a_move_and_a_missing_volume_fails_the_backup(
    make_cluster: Callable[..., LocalCluster], tmp_path: Path
) -> None:
    cluster = make_cluster()
    backups = str(tmp_path / "backups")
    n1, n2, _ = with_workers(cluster), *cluster.nodes[1:]
    where = ("--on", "n2,n3", "--prefer", "n2")
    muster(n1, "run", "--name", "app", *TWO, *where, "--", "sleep", "600")
    (n2.directory / "data/srv/app/db").write_bytes(os.urandom(30_000_000))
    with n1.client(IN_TIME_S) as client:
        items = client.stream("volumes.export", name="app")
        assert next(item.node for item in items if item.node) == "n3"
        muster(n1, "move", "app")  # nobody reads the archive meanwhile
        with pytest.raises(RequestError, match="broke off"):
            list(items)
    alone = ("--data", "/srv/lone", "--data-copies", "0")
    muster(n1, "run", "--name", "lone", *alone, "--", "sleep", "600")
    for node in (n1, *cluster.nodes[1:]):
        if (node.directory / "data/srv/lone").exists():
            foreign = (node.directory / "data/srv/lone/db").open("w")  # so no snapshot is possible
    fourth = LocalNode(cluster, 4, secret_file=cluster.secret_file)  # it has no vote and no worker
    cluster.nodes.append(fourth)
    fourth.start()
    until_members(fourth, 4)
    with foreign:
        output = muster(fourth, "backup", backups, code=1)
    assert re.search("lacks volumes/lone.tar: .* is no process of the program", output)
    (backup,) = Path(backups).glob("*-incomplete")
    assert list(json.loads((backup / "manifest.json").read_text())["volumes"]) == ["app"]
    subprocess.run(["sha256sum", "--check", "SHA256SUMS"], cwd=backup, check=True)
    with (backup / "volumes/app.tar").open("r+b") as file:
        file.seek(1_000_000)
        file.write(b"damage")
    assert "volumes/app.tar is damaged" in muster(n1, "backup", "check", backups, code=1)


@pytest.mark.parametrize("why", ["a new version was deployed meanwhile", "no leader"])
def test_a_backup_leaves_out_a_volume_that_a_newer_version_may_have_migrated(
    make_cluster, tmp_path, monkeypatch, why
) -> None:
    node = with_workers(make_cluster(1))
    declare = ("run", "--name", "app", "--replace", "--data", "/srv/app", "--once", "--", "touch")
    muster(node, *declare, str(node.directory / "data/srv/app/v1"))
    save_shared = saving._save_shared

    def deploy_meanwhile(*arguments):
        muster(node, *declare, str(node.directory / "data/srv/app/v2"))
        return save_shared(*arguments)

    def lose_the_leader(*_):
        raise MusterError(why)

    monkeypatch.setattr(saving, "_save_shared", deploy_meanwhile)
    if why == "no leader":
        monkeypatch.setattr(saving, "_has_other_code", lose_the_leader)
    done = commandline.muster("--socket", str(node.socket), "backup", str(tmp_path / "backups"))
    assert done.code == 1
    assert why in done.stderr
    assert list(tmp_path.glob("backups/*/volumes/*")) == []
    (manifest,) = tmp_path.glob("backups/*/manifest.json")
    assert json.loads(manifest.read_text())["volumes"] == {}


def test_a_running_program_without_a_replica_is_exported_at_one_moment(
    make_cluster: Callable[..., LocalCluster], tmp_path: Path
) -> None:
    (node,) = make_cluster(1).nodes
    node.start_host()
    until_members(node, 1)
    count = "while i=$((i+1)); do echo $i >>$MUSTER_DATA/n; echo $i >>$MUSTER_DATA_2/n; done"
    muster(node, "run", "--name", "app", *TWO, "--", "sh", "-c", count)
    top = node.directory / "data/srv"
    big = os.urandom(30_000_000)
    (top / "app/z").write_bytes(big)  # it is read between the two others
    muster(node, "data", "export", "app", str(tmp_path / "app.tar"))
    subprocess.run(["tar", "-xf", "app.tar"], cwd=tmp_path, check=True)
    first, second = (len((tmp_path / f"srv/{e}/n").read_text().split()) for e in ("app", "conf"))
    assert 0 < second <= first <= second + 1
    assert (tmp_path / "srv/app/z").read_bytes() == big
    wait_for(lambda: not list(top.glob(".*/stage")), IN_TIME_S, "the snapshot stays")
    with node.client(IN_TIME_S) as client:
        items = client.stream("volumes.export", name="app")
        assert not next(items).node  # the worker's own sign: an early end is no older worker
        next(item for item in items if item.node)
        muster(node, "stop", "app")
        assert list(top.glob(".*/stage"))
        node.kill_host()
    node.start_host()
    wait_for(
        lambda: (listing := ask(node, "programs.list")) and listing.hosts, IN_TIME_S, "no worker"
    )
    muster(node, "data", "export", "app", str(tmp_path / "app.tar"))
    assert not list(top.glob(".*/stage"))


@pytest.mark.skipif(shutil.which("restic") is None, reason="needs restic")
def test_the_nightly_job_of_the_manual_works(shared_hosts: LocalCluster, tmp_path: Path) -> None:
    (job,) = re.findall(r"```toml\n(.*?)```", PAGE.read_text(), flags=re.DOTALL)
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    ours = {
        'user = "backup"': f'user = "{pwd.getpwuid(os.geteuid()).pw_name}"',
        '"/var/backups/muster"': f'"{tmp_path}/backups", PATH = "{path}"',
        "sftp:vault:/srv/restic": f"{tmp_path}/vault",
    }
    for theirs, here in ours.items():
        job = job.replace(theirs, here)
    (tmp_path / "backup.toml").write_text(job)
    (tmp_path / "restic.password").write_text("sesame")
    restic = ["restic", "--no-cache", "-r", "vault", "--password-file", "restic.password"]
    subprocess.run([*restic, "init"], cwd=tmp_path, check=True)
    n1 = shared_hosts.nodes[0]
    muster(n1, "apply", str(tmp_path / "backup.toml"), "--yes")
    muster(n1, "start", "backup")

    def last_end():
        """Until the leader has placed the job, the list has no instance of it."""
        listing = ask(n1, "programs.list")
        rows = listing.programs if listing else []
        return next((instance.ended for row in rows for instance in row.copies), None)

    ended = wait_for(last_end, IN_TIME_S, "the job does not end")
    assert ended.code == 0, muster(n1, "logs", "backup")
    subprocess.run([*restic, "restore", "latest", "--target", "back"], cwd=tmp_path, check=True)
    assert "1 program" in muster(n1, "backup", "check", f"{tmp_path}/back{tmp_path}/backups")


def test_a_backup_names_links_that_lead_out_of_a_volume(shared_host, tmp_path) -> None:
    node = shared_host
    muster(node, "run", "--name", "app", *TWO, "--", "sleep", "600")
    harmless = {"app/a": "../conf/x", "app/b": "/srv/app/x", "app/python": "/usr/bin/python3"}
    for link, target in {"app/pg_wal": "/mnt/wal", "conf/up": "../other", **harmless}.items():
        (node.directory / "data/srv" / link).symlink_to(target)
    links = "/srv/app/pg_wal -> /mnt/wal, /srv/conf/up -> ../other"
    for verb in ((), ("check",)):
        said = muster(node, "backup", *verb, str(tmp_path / "backups"))
        assert f"not in it: the files behind these links of app: {links}\n" in said


def test_a_backup_is_not_called_restored_on_a_host_that_has_run_on_since(
    make_cluster, tmp_path
) -> None:
    """An operator wants to go back to the same backup a second time."""
    (node,) = make_cluster(1, founders=0).nodes
    old = with_workers(make_cluster(1))
    backups = str(tmp_path / "backups")
    muster(old, "kv", "put", "colour", "blue")
    muster(old, "backup", backups)
    old.kill_host()
    restore = ("restore", backups, "--config", str(node.config_path), "--yes")
    muster(node, *restore)
    node.start()
    until_members(node, 1)
    muster(node, "kv", "put", "colour", "red")
    node.kill_host()
    assert "has run since" in muster(node, *restore, code=8)
    (node.directory / "state").rename(tmp_path / "before")
    muster(node, *restore)
    node.start()
    until_members(node, 1)
    assert muster(node, "kv", "get", "colour") == "blue"


def test_one_program_comes_back_from_the_backup_of_its_own_cluster(make_cluster, tmp_path) -> None:
    """Another cluster has a program with the same name, and a newer backup in that directory."""
    backups = str(tmp_path / "backups")
    ours, theirs = (with_workers(make_cluster(1)) for _ in range(2))
    for node, seconds in ((ours, "600"), (theirs, "700")):
        muster(node, "run", "--name", "app", "--", "sleep", seconds)
        muster(node, "backup", backups)
    muster(ours, "rm", "app")
    assert "backups of several clusters" in muster(ours, "restore", backups, "--only", "app")
    assert "sleep 600" in muster(ours, "ps")
