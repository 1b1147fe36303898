"""`muster restore --only`, with real daemons and workers."""

from __future__ import annotations

import json
import os

import pytest

from muster.client.errors import RequestError
from muster.node.commands.local_cluster import wait_for
from testkit.daemons import IN_TIME_S, muster, with_workers

pytestmark = pytest.mark.integration

CART = """
import msgspec, muster

class State(msgspec.Struct):
    total: int = 0

class Cart(muster.Agent):
    keyed = True
    state: State

    @muster.action
    def add(self, amount: int) -> int:
        self.state.total += amount
        return self.state.total
"""
MAILS = "import muster\n\nclass Mails(muster.Queue):\n    tries = 3\n"
SHOW = "cat $MUSTER_SECRETS/pw $MUSTER_FILES/ini >$MUSTER_DATA/seen"


def test_a_removed_program_comes_back_although_the_first_attempt_fails(shared_hosts, tmp_path):
    n1, n2, _ = shared_hosts.nodes
    backups = str(tmp_path / "backups")
    (tmp_path / "pw").write_text("sesame ")
    (tmp_path / "ini").write_text("blue")
    options = ("--secret", f"pw={tmp_path}/pw", "--file", f"{tmp_path}/ini:ini", "--may", "view")
    script = f"{SHOW}; cp $MUSTER_TOKEN_FILE $MUSTER_DATA/token; exec sleep 600"
    where = ("--data", "/srv/blog", "--prefer", "n2")
    muster(n1, "run", "--name", "blog", *where, *options, "--", "sh", "-c", script)
    volume = n2.directory / "data/srv/blog"
    token = volume / "token"
    old_token = wait_for(lambda: token.exists() and token.read_text(), IN_TIME_S, "no token")
    token.unlink()
    (volume / "seen").unlink()
    (volume / "db").write_bytes(saved := os.urandom(1_000_000))
    declaration = muster(n1, "export", "blog")
    muster(n1, "backup", backups)
    (volume / "db").write_text("newer")
    restore = ("restore", backups, "--only", "blog")
    muster(n1, "stop", "blog")
    assert "there is a program 'blog' already" in muster(n1, *restore, code=8)
    assert "has no program 'blob'" in muster(n1, "restore", backups, "--only", "blob", code=5)
    assert "no effect" in muster(n1, *restore, "--skip", "blog", code=2)
    muster(n1, "rm", "blog")

    (archive,) = tmp_path.glob("backups/*/volumes/blog.tar")
    whole = archive.read_bytes()
    archive.write_bytes(whole[:500_000] + b"damage" + whole[500_006:])
    assert "blog.tar is damaged" in muster(n1, *restore, code=1)
    assert (volume / "db").read_text() == "newer"
    assert "is unfinished" in muster(n1, "start", "blog", code=8)
    replacing = ("run", "--name", "blog", "--replace", "--", "true")
    assert "is unfinished" in muster(n1, *replacing, code=8)
    archive.write_bytes(whole)
    assert json.loads(muster(n1, *restore, "--json"))["node"] == "n2"

    assert "already" in muster(n1, *restore, code=8)
    assert not token.exists()  # it has not run
    muster(n1, "start", "blog")
    assert wait_for(lambda: token.exists() and token.read_text(), IN_TIME_S, "none") != old_token
    assert (volume / "seen").read_text() == "sesame blue"
    assert (volume / "db").read_bytes() == saved
    assert [each.read_text() for each in volume.parent.glob(".*/aside-*/db")] == ["newer"]
    assert muster(n1, "export", "blog").endswith(declaration)


def test_agents_pools_and_schedules_come_to_a_cluster_with_lower_revisions(make_cluster, tmp_path):
    old_cluster = make_cluster(1)
    old = with_workers(old_cluster)
    backups = str(tmp_path / "backups")
    (tmp_path / "project").mkdir()
    files = {"cart.py": CART, "mails.py": MAILS, "pw": "sesame", "project/empty.py": ""}
    for name, text in files.items():
        (tmp_path / name).write_text(text)
    with old.client(IN_TIME_S) as client:
        for _ in range(500):
            client.kv.put("colour", b"blue")
        muster(old, "run", str(tmp_path / "mails.py"))
        client.queue("mails").put_all(["x" * 3000] * 300)
    for name in ("cart", "cart2"):
        muster(old, "run", str(tmp_path / "cart.py"), "--name", name)
        muster(old, "call", f"{name}/anna", "add", "amount=40")
    muster(old, "run", "--pool", str(tmp_path / "project"), "--name", "pool", "--processes", "1")
    job = ("--cron", "0 3 29 2 *", "--on", "n1", "--secret", f"pw={tmp_path}/pw")
    muster(old, "run", "--name", "job", *job, "--", "sh", "-c", "cat $MUSTER_SECRETS/pw; echo")
    muster(old, "backup", backups)
    old.kill_host()

    new_cluster = make_cluster(1)
    config = new_cluster.nodes[0].config_path
    config.write_text(config.read_text().replace('name = "n', 'name = "m'))
    new = with_workers(new_cluster)
    only = ("restore", backups, "--only")
    assert "may run again" not in muster(new, *only, "cart")
    assert "may run again: queued jobs: mails (300)" in muster(new, *only, "mails")
    assert json.loads(muster(new, *only, "pool", "--json"))["programs"] == ["pool", "pool.queue"]
    assert "--rename n1=NEW" in muster(new, *only, "job", code=2)
    renaming = (*only, "job", "--rename", "n1=m1")
    assert "--secret-file" in muster(new, *renaming, code=8)
    assert "the job job" in muster(new, *renaming, "--secret-file", str(old_cluster.secret_file))
    for name in ("cart", "mails", "job", "pool.queue", "pool"):
        muster(new, "start", name)
    assert muster(new, "call", "cart/anna", "add", "amount=2").strip() == "42"
    assert "300 waiting" in muster(new, "queue", "mails")
    wait_for(lambda: "sesame" in muster(new, "logs", "job"), IN_TIME_S, "the job does not run")
    assert "0 3 29 2 *" in muster(new, "export", "job")
    muster(new, "kv", "get", "colour", code=5)
    muster(new, "run", str(tmp_path / "cart.py"), "--name", "cart2")
    assert muster(new, "call", "cart2/anna", "add", "amount=2").strip() == "2"
    with new.client(IN_TIME_S) as client:
        with client.executor("pool") as pool:
            assert pool.submit(abs, -3).result(IN_TIME_S) == 3
        for key, reason in {"cart2\0x": "belongs to no agent", "cart\0x": "already"}.items():
            with pytest.raises(RequestError, match=reason):
                client.admin.restore_states("cart", "any", states={}, entries={key: b"x"})
