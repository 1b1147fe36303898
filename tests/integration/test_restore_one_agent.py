"""One agent comes back from a backup, also after its page was damaged, with real processes."""

from __future__ import annotations

import contextlib
import json
import sqlite3
import subprocess
import sys
from pathlib import Path

import pytest

from acceptance.conversations import program
from acceptance.conversations.ledger import Conversations
from muster.node.commands.local_cluster import LocalCluster, ask, wait_for
from testkit.daemons import IN_TIME_S

pytestmark = pytest.mark.integration


def run(node, *arguments, code=0):
    argv = (Path(sys.executable).with_name("muster"), "--socket", node.socket, *arguments)
    done = subprocess.run(argv, capture_output=True, text=True, check=False, timeout=120)
    assert done.returncode == code, done.stderr
    return done


def agents_in(export):
    rows = [json.loads(line) for line in export.stdout.splitlines() if line.startswith("{")]
    return {row["key"]: row for row in rows}


def start(cluster):
    (node,) = cluster.nodes
    node.start()
    cluster.wait_for_leader()
    wait_for(lambda: (up := ask(node, "upgrade")) and up.version == up.newest, IN_TIME_S, "old")
    return node


def damage(node, text):
    """Change a letter in the page with this text, with the stock library."""
    (path,) = (node.directory / "state").glob("agents-*.db")
    with contextlib.closing(sqlite3.connect(path)) as database, database:
        found = database.execute("SELECT name, data FROM pages WHERE instr(data, ?)", (text,))
        ((name, data),) = found.fetchall()
        changed = data.replace(text, b"x" + text[1:])
        database.execute("UPDATE pages SET data = ? WHERE name = ?", (changed, name))


def test_an_agent_returns_after_a_mistake_and_after_damage(tmp_path_factory, tmp_path, network):
    backups, line = tmp_path / "backups", tmp_path / "line"
    with LocalCluster(tmp_path_factory.mktemp("c"), 1, network=network) as cluster:
        node = start(cluster)
        node.start_worker()
        run(node, "run", "--name", "chat", program.__file__)
        run(node, "stop", "chat")
        Conversations(40).import_all(node)
        run(node, "start", "chat")
        saved = agents_in(run(node, "state", "export", "chat"))
        run(node, "backup", backups)
        from_backup = ("state", "export", "chat", "--backup", backups)
        line.write_text(run(node, *from_backup, "--key", "user7").stdout)
        run(node, "state", "reset", "chat/user7", "--yes")
        assert "next:" not in run(node, "state", "import", "chat", line, "--replace").stderr
        exported = agents_in(run(node, "state", "export", "chat"))
        assert exported == saved | {"user7": saved["user7"] | {"code": exported["user7"]["code"]}}
        run(node, "stop", "chat")
        node.stop()

        assert agents_in(run(node, *from_backup)) == saved
        assert "has no agent chat/ben" in run(node, *from_backup, "--key", "ben", code=5).stderr
        assert "no program" in run(node, "state", "export", "x", "--backup", backups, code=5).stderr
        assert "needs --backup" in run(node, "state", "export", "chat", "--key", "a", code=2).stderr

        # A restore puts all pages into a Raft snapshot, so that no log can rebuild them.
        (store,) = backups.glob("*/store")
        run(node, "store", "restore", store, "--yes", "--config", node.config_path)
        damage(node, saved["user7"]["entries"]["000050"].encode())
        start(cluster)
        assert "chat/user7" in run(node, "backup", backups, code=1).stderr
        assert "chat/user7" in run(node, "store", "backup", tmp_path / "store", code=1).stderr
        (incomplete,) = backups.glob("*-incomplete")
        for source in ((), ("--backup", incomplete)):
            export = run(node, "state", "export", "chat", *source, code=1)
            left = agents_in(export)
            assert "user7" not in left
            assert len(left) >= len(saved) - 3
            assert all(
                left.get(key) == row or f"chat/{key}" in export.stderr for key, row in saved.items()
            )
        assert "chat/user7" in run(node, "rm", "chat").stderr
        run(node, "restore", backups, "--only", "chat")
        assert agents_in(run(node, "state", "export", "chat")) == saved

        node.stop()
        run(node, "store", "restore", store, "--yes", "--config", node.config_path)
        recover = ("raft", "recover", "--config", node.config_path)
        survey = json.loads(run(node, *recover, "--inspect", "--json").stdout)
        confirmed = ("--yes", "--as-of", f"{survey['last_term']}/{survey['last_index']}")
        assert "the quorum is not lost" in run(node, *recover, *confirmed, code=8).stderr
        damage(node, saved["user7"]["entries"]["000050"].encode())
        assert "chat/user7" in run(node, *recover, *confirmed).stderr
        start(cluster)
        assert agents_in(run(node, "state", "export", "chat", code=1)) == left
