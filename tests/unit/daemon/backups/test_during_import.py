"""A backup that is taken during `muster state import --replace` has whole agents."""

from __future__ import annotations

import json
from types import SimpleNamespace

import msgspec
import pytest

import muster
from muster.agents.stored import tasks
from muster.agents.stored.access import AgentStore
from muster.backups.commands import one_program
from muster.store.commands.tally import Tally
from muster.store.disk.backups import BackupFileHeader, write_backup
from muster.testing import Cluster
from muster_protocol.agents.entries import PURGE_MARKER
from muster_protocol.agents.state import SAVED_STATES
from muster_protocol.programs.records import ENTRIES, STATES
from muster_protocol.store.commands import Command, Get, List
from muster_protocol.store.registry import Registry

pytestmark = pytest.mark.slow

OLD = (1, dict.fromkeys(map(str, range(1_200)), 1))
NEW = (2, dict.fromkeys(map(str, range(500, 2_600)), 2))


class State(msgspec.Struct):
    version: int = 0


class Chat(muster.Agent):
    keyed = True
    state: State

    @muster.action
    def remind(self) -> None:
        self.plan(86_400.0, Chat.remind)


def data_in(states, entries):
    """The version and the entries of the only agent."""
    (saved,) = map(SAVED_STATES.decode, states.values())
    named = {key.rpartition("\0")[2]: value for key, value in entries.items()}
    named.pop(PURGE_MARKER, None)
    version = msgspec.msgpack.decode(saved.state)["version"] if saved.state else None
    return version, {name: msgspec.msgpack.decode(value) for name, value in named.items()}


async def restored_alone(slices, monkeypatch, tmp_path):
    """The data that `muster restore --only` sends."""
    sent = {"states": {}, "entries": {}}

    def restore_states(_name, *, backup, states, entries):
        sent["states"].update(states)
        sent["entries"].update(entries)

    manifest = SimpleNamespace(store=SimpleNamespace(sha256=""))
    monkeypatch.setattr(one_program.m, "read_manifest", lambda _: manifest)
    header = BackupFileHeader(1, "0" * 32, "", "", "", 0.0, Registry.restore(slices).revision, 0, 1)
    store, _ = write_backup(tmp_path / "store", header, slices, replace=True)
    monkeypatch.setattr(one_program, "verified_store", lambda *_: store)
    context = SimpleNamespace(
        client=SimpleNamespace(admin=SimpleNamespace(restore_states=restore_states), server=None),
        requests=SimpleNamespace(members=lambda: SimpleNamespace(members=[])),
    )
    one_program._Restore(None, context, tmp_path).send_states("chat")
    return data_in(**sent)


async def restored_with_the_cluster(slices, _monkeypatch, _tmp_path):
    """The data of a restored store when the class starts."""
    registry = Registry.restore(slices, None)
    registry.skip_revisions(1_000_000)

    async def submit(operation):
        if isinstance(operation, Get | List):
            return registry.read(operation)
        revision = registry.revision
        return registry.apply(Command(f"{registry.applied:032}", 1, revision, 0.0, operation))

    store = AgentStore(submit)
    await tasks.end_import(store, "chat")
    listings = [await store.listing(prefix) for prefix in (STATES, ENTRIES)]
    return data_in(*({each.key: each.value for each in page.entries} for page in listings))


async def backups_during(monkeypatch, old, new):
    """The slices of a backup after each write of the import that replaces `old` with `new`."""
    backups = []
    commit = AgentStore.commit

    async def commit_and_back_up(store, operation):
        revision = await commit(store, operation)
        backups.append([*cluster._store.applied.capture().slices()])
        return revision

    async with Cluster(Chat) as cluster:
        await cluster.agent("chat", "anna").call(Chat.remind)
        (exported,) = [json.loads(line) async for line in cluster.states.export_lines("chat")]
        await cluster.programs.stop("chat")
        for version, entries in (old, new):
            line = json.dumps(exported | {"state": {"version": version}, "entries": entries})
            with monkeypatch.context() as patch:
                patch.setattr(AgentStore, "commit", commit_and_back_up)
                backups.clear()
                await cluster.states.import_lines("chat", [line], replace=True)
    return backups


@pytest.mark.parametrize("restored", [restored_alone, restored_with_the_cluster])
async def test_an_agent_is_all_old_or_all_new_after_any_write(
    restored, autojump_clock, monkeypatch, tmp_path
):
    backups = await backups_during(monkeypatch, OLD, NEW)
    found = [await restored(slices, monkeypatch, tmp_path) for slices in backups]
    assert {version for version, _ in found} == {1, 2}
    assert all(each in (OLD, NEW) for each in found)


async def test_its_planned_action_is_counted_after_any_write(autojump_clock, monkeypatch):
    counts = set()
    for slices in await backups_during(monkeypatch, OLD, NEW):
        tally = Tally()
        assert list(tally.counting(slices)) == slices
        counts.add(tally.planned["chat"])
    assert counts == {1}
