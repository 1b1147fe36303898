"""Removals, resets and rollbacks end although their request does not, also in a full store."""

from __future__ import annotations

import itertools
from types import SimpleNamespace

import pytest
import trio

from muster.agents.handlers.stored_tasks import agent_store, finish_tasks
from muster.agents.stored import tasks
from muster.agents.stored.access import AgentStore
from muster.base.world import TrioClock
from muster_protocol.agents.state import SAVED_STATES, SavedState
from muster_protocol.base.wire.framing import encode
from muster_protocol.errors import Refused, UsageError
from muster_protocol.programs import records as r
from muster_protocol.store import commands
from muster_protocol.store.listing import items
from testkit.program_cluster import ProgramsDaemon


@pytest.fixture
def daemon(monkeypatch):
    monkeypatch.setattr(commands, "PURGE_KEYS_MAX", 4)
    return ProgramsDaemon()


async def deploy(daemon, code=b"one", name="chat", *, keyed=False):
    """Returns the record of a program that has saved a state and five entries."""
    program = r.Program(task=r.Task(agent=r.AgentCode(module="chat", keyed=keyed)))
    request = {"program": program, "code": code, "secrets": {"key": code}, "replace": True}
    await daemon.ask("programs.put", name=name, **request)
    registry = daemon.cluster.registry
    stored = r.DECODERS[r.PROGRAMS].decode(registry.entry(r.PROGRAMS + name).value)
    agent = f"{name}/1/anna" if keyed else name
    if (before := registry.entry(r.STATES + agent)) is not None:
        daemon.cluster.change(commands.Put(r.BEFORE + agent, before.value))
    state = encode(SavedState(1, stored.task.agent.identity, code))
    daemon.cluster.change(commands.Put(r.STATES + agent, state))
    for number in range(5):
        daemon.cluster.change(commands.Put(r.entries_of(agent) + str(number), b"1"))
    return stored


def records_of(daemon):
    listed = items(daemon.cluster.registry.read, "\0")
    return {x.key: x.value for x in listed if "chat" in x.key or x.key.startswith(r.CODE)}


def state_of(daemon):
    return SAVED_STATES.decode(records_of(daemon)[r.STATES + "chat"]).state


async def lead(daemon):
    """Run the leader's loop for a few seconds."""
    node = daemon.node
    clock, node.clock = node.clock, TrioClock()
    node.leadership = lambda: SimpleNamespace(entries=daemon.cluster.registry.entries)
    with trio.move_on_after(3):
        await finish_tasks(node)
    node.clock = clock


async def test_the_leader_finishes_a_removal_which_is_listed_until_then(daemon, autojump_clock):
    await deploy(daemon, b"other", "chat2", keyed=True)
    before = records_of(daemon)
    program = await deploy(daemon, keyed=True)
    await tasks.begin_removal(agent_store(daemon.node), "chat", (program.task.agent.digest,))
    listed = (await daemon.ask("states.usage")).programs
    assert {row.name: row.task for row in listed} == {"chat": "removal", "chat2": ""}
    await lead(daemon)
    assert records_of(daemon) == before


async def test_no_late_step_of_a_removal_touches_the_next_program(daemon):
    """The program is declared again just before the first operation, then the second, and so on."""
    store = agent_store(daemon.node)
    program = await deploy(daemon, keyed=True)
    for turn in itertools.count():
        numbers = itertools.count()
        expected = {}

        async def submit(operation, turn=turn, numbers=numbers, expected=expected):
            if next(numbers) == turn:
                await deploy(daemon, keyed=True)
                expected.update(records_of(daemon))
            return await store.execute(operation)

        daemon.cluster.change(commands.Put(r.STATES + "chat/2/old", b"x"))
        await tasks.begin_removal(store, "chat", (program.task.agent.digest,))
        assert await tasks.finish(AgentStore(submit), "chat", daemon.node.clock, within_s=1)
        assert records_of(daemon) == expected
        assert r.STATES + "chat/2/old" not in expected
        if not expected:
            break
    assert turn > 10


async def test_a_name_is_not_free_while_shards_of_the_removed_class_can_save(daemon, monkeypatch):
    monkeypatch.setattr("muster.agents.handlers.stored_tasks.REMOVAL_S", 0.3)
    await deploy(daemon, keyed=True)
    await tasks.begin_removal(agent_store(daemon.node), "chat")

    async def is_running(_store, _name):
        return True

    with monkeypatch.context() as patch:
        patch.setattr(AgentStore, "is_running", is_running)
        with pytest.raises(Refused, match="removed program chat"):
            await deploy(daemon, keyed=True)
    daemon.cluster.change(commands.Put(r.STATES + "chat/2/late", b"x"))
    await deploy(daemon, keyed=True)
    assert r.STATES + "chat/2/late" not in records_of(daemon)


async def test_rm_deletes_what_an_earlier_release_has_left(daemon):
    daemon.cluster.change(commands.Put(r.entries_of("chat/1/anna") + "x", b"1"))
    (row,) = (await daemon.ask("states.usage")).programs
    assert not row.is_declared
    with pytest.raises(Refused, match="no program"):
        await daemon.ask("programs.remove", name="chat")
    assert records_of(daemon) == {}


async def test_the_leader_finishes_a_rollback_and_a_reset(daemon, autojump_clock):
    first = await deploy(daemon)
    await deploy(daemon, b"two")
    await tasks.begin_restart(agent_store(daemon.node), "chat", first)
    await lead(daemon)
    assert state_of(daemon) == b"one"
    await tasks.begin_restart(agent_store(daemon.node), "chat")
    with pytest.raises(Refused, match="reset of chat is under way"):
        await daemon.ask("programs.start", name="chat")
    await lead(daemon)
    assert (await daemon.ask("states.usage")).programs == []
    program = daemon.cluster.stored().programs["chat"].record
    assert (program.task, program.is_wanted) == (first.task, True)


async def test_a_later_deployment_ends_a_rollback(daemon, autojump_clock):
    first = await deploy(daemon)
    await deploy(daemon, b"two")
    await tasks.begin_restart(agent_store(daemon.node), "chat", first)
    await deploy(daemon, b"three")
    await lead(daemon)
    assert state_of(daemon) == b"three"
    assert tasks.TASKS + "chat" not in records_of(daemon)


async def test_a_full_store_takes_deployments_rollbacks_and_deletions(daemon):
    await deploy(daemon)
    registry = daemon.cluster.registry
    daemon.cluster.change(commands.Put("filler", bytes(250_000)))
    registry.store_bytes_max = registry.store_bytes
    await deploy(daemon, b"two" * 100)
    assert state_of(daemon) == b"two" * 100
    await daemon.ask("programs.rollback", name="chat", to=1)
    assert state_of(daemon) == b"one"
    await daemon.ask("programs.put", name="web", program=r.Program(task=r.Task(command=("a",))))
    await daemon.ask("programs.reset", name="chat")
    await daemon.ask("programs.remove", name="chat")
    assert records_of(daemon) == {}


async def test_an_older_cluster_lists_rolls_back_and_removes_without_new_operations(daemon):
    daemon.cluster.registry.version = 6
    daemon.node.cluster_version = lambda: 6
    await deploy(daemon)
    await deploy(daemon, b"two")
    await daemon.ask("programs.rollback", name="chat", to=1)
    assert state_of(daemon) == b"one"
    await daemon.ask("programs.remove", name="chat")
    assert records_of(daemon) == {}
    await deploy(daemon, keyed=True)
    (row,) = (await daemon.ask("programs.agents", name="chat")).agents
    assert (row.key, row.stored_bytes) == ("anna", None)


async def test_a_quota_is_refused_for_a_program_that_saves_nothing(daemon):
    program = r.Program(task=r.Task(command=("a",)), quota_bytes=1_000)
    with pytest.raises(UsageError, match="only agents"):
        await daemon.ask("programs.put", name="web", program=program)
