"""A backup is searched by key, and gives the agents that a plain dictionary has."""

import hashlib
import random

import pytest

from muster.store.disaster_recovery import state_of
from muster.store.disk.backup_index import BackupIndex
from muster.store.disk.backups import BackupFileHeader, read_backup, write_backup
from muster_protocol.agents.stored_agents import stored_agents
from muster_protocol.errors import StorageCorrupt
from muster_protocol.programs.records import STATES, entries_of
from muster_protocol.store.commands import Command, Put
from muster_protocol.store.registry import Registry

AGENTS = [
    "chat",
    "chat-x",
    "chat/1/a",
    "chat/1/a/",
    "chat/1/ab",
    "chat/10/a",
    "chat/2",
    "chats/1/a",
]
RECORDS = ["\0access/a", "\0code/a", "\0programs/chat", "\0tasks/chat"]


def written(path, values):
    registry = Registry()
    for number, put in enumerate(values.items()):
        registry.apply(Command("a" * 32, number + 1, 0, 0.0, Put(*put)))
    header = BackupFileHeader(1, "0" * 32, "", "", "", 0.0, registry.revision, 0, 1)
    backup, sha256 = write_backup(path, header, registry.capture().slices(), replace=False)
    assert backup == read_backup(path)
    assert sha256 == hashlib.sha256(path.read_bytes()).hexdigest()
    return backup


@pytest.mark.parametrize("seed", range(10))
def test_it_finds_each_agent_and_each_record(tmp_path, monkeypatch, seed):
    rng = random.Random(seed)
    monkeypatch.setattr("muster_protocol.store.slices.SLICE_ITEMS", rng.choice((1, 3, 500)))
    agents = {
        agent: {f"{number}": rng.randbytes(3) for number in range(rng.choice((0, 1, 9)))}
        for agent in rng.sample(AGENTS, rng.randrange(len(AGENTS) + 1))
    }
    values = dict.fromkeys([*RECORDS, "user", "\0before/chat", entries_of("chat/1/0") + "x"], b"1")
    for agent, entries in agents.items():
        values[STATES + agent] = agent.encode()
        values |= {entries_of(agent) + key: value for key, value in entries.items()}
    index = BackupIndex(written(tmp_path / "store", values))
    assert [entry.key for entry in state_of(index.records()).capture().all_entries()] == RECORDS
    for name in [*AGENTS, "chat/"]:
        names = [
            a for a in sorted(agents) if (a.startswith(name) if name == "chat/" else a == name)
        ]
        found = [(a.name, a.saved, a.entries) for a in stored_agents(index.scan, name, None)]
        assert found == [(agent, agent.encode(), agents[agent]) for agent in names]


def test_a_file_that_changes_after_its_verification_is_refused(tmp_path):
    path = tmp_path / "store"
    index = BackupIndex(written(path, {"key": b"value"}))
    path.write_bytes(path.read_bytes().replace(b"key", b"kez"))
    with pytest.raises(StorageCorrupt, match="damaged at byte"):
        list(index.scan("", "z"))
