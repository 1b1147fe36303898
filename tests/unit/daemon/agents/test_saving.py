"""Saves share transactions, and each is repeated until its outcome is certain."""

from __future__ import annotations

import functools
import random
from types import SimpleNamespace

import pytest
import trio
import trio.testing

from muster.agents.saving import StateWriter
from muster.base.world import SystemEntropy
from muster.runtime.inline import InlineSteps
from muster_protocol.agents.link import SaveState, StateSaved
from muster_protocol.agents.state import SAVES_IN_FLIGHT_BYTES_MAX
from muster_protocol.errors import OutcomeUnknown, UsageError
from muster_protocol.programs.records import STATES, entries_of
from muster_protocol.store.commands import Get, Put, check_operation, checked_command
from muster_protocol.store.registry import Registry
from muster_protocol.store.versions import NEWEST
from testkit.fake_node import FakeNode


class Store:
    """Applies each command at once, after the checks of a real one."""

    def __init__(self):
        self.registry, self.commands = Registry(), []
        self.registry.version = NEWEST

    def begin_commands(self, commands, settle, *, deadline):
        for command in commands:
            check_operation(command.operation)
            self.commands.append(command)
            settle(command, self.registry.apply(checked_command(command)[0]))

    def value(self, key):
        entry = getattr(self.registry.read(Get(key)), "entry", None)
        return entry and entry.value


def writer_of(store, nursery, version=NEWEST):
    node = FakeNode(entropy=SystemEntropy())
    client = SimpleNamespace(
        current=lambda: store, has_version=lambda wanted: wanted.in_cluster(version)
    )
    return StateWriter(node, client, InlineSteps(node.clock), nursery)


async def outcomes(store, writes, version=NEWEST):
    found = []
    async with trio.open_nursery() as nursery:
        writer_of(store, nursery, version).write(writes, lambda _, saved: found.append(saved))
    return found


async def test_saves_that_come_together_are_one_command():
    store = Store()
    saved = await outcomes(store, [SaveState(f"a{n}", 7, 0, b"x") for n in range(50)])
    assert len(store.commands) == 1
    assert [each.revision for each in saved] == [1] * 50


async def test_each_save_is_a_put_until_the_cluster_knows_transactions():
    store = Store()
    await outcomes(store, [SaveState(name, 7, 0, b"x") for name in "ab"], version=1)
    assert [type(command.operation) for command in store.commands] == [Put, Put]


async def test_saves_before_and_after_a_change_of_the_clock_keep_their_times():
    store = Store()
    await outcomes(
        store, [SaveState("a", 7, 0, b"x", wall=9e3), SaveState("b", 7, 0, b"x", wall=5)]
    )
    assert [command.wall for command in store.commands] == [9e3, 5]


@pytest.mark.parametrize("seed", range(20))
async def test_a_save_has_the_outcome_that_it_would_have_alone(seed):
    """Some are late, some come twice, and some are as large as a save can be."""
    rng, store = random.Random(seed), Store()
    writes = []
    for number in range(rng.randint(1, 150)):
        count, size = rng.choices([(0, 9), (3, 9), (126, 9), (2, 100_000)], [20, 5, 1, 1])[0]
        entries = {f"e{each}": bytes(size) for each in range(count)}
        expected = rng.choices([0, 10**6], [30, seed % 2])[0]
        writes.append(SaveState(f"a{number}", 7, expected, b"new", entries=entries))
    twice = rng.sample(writes, min(len(writes), seed % 3))

    saved = await outcomes(store, writes + twice)

    assert len(saved) == len(writes + twice)
    on_time = [write.agent for write in writes if not write.expected]
    assert sorted(each.agent for each in saved if each.revision) == sorted(on_time)
    for write in writes:
        keys = [STATES + write.agent, *(entries_of(write.agent) + key for key in write.entries)]
        assert {store.value(key) is None for key in keys} == {bool(write.expected)}


async def test_a_state_that_can_never_be_saved_is_refused(autojump_clock):
    async def submit(command, *, is_first, deadline):
        raise UsageError("too large")

    def begin(commands, settle, *, deadline):
        settle(commands[0], UsageError("too large"))

    store = SimpleNamespace(begin_commands=begin, submit=submit)
    with trio.fail_after(5):
        saved = await outcomes(store, [SaveState("counter", 7, 5, b"x")])
    assert saved == [StateSaved("counter", 7, 5, 0, "too large")]


async def test_the_store_may_answer_after_the_writer_has_ended():
    """An error there would end the component `consistency`."""
    late, saved = [], []

    def begin(commands, settle, *, deadline):
        late.append(functools.partial(settle, commands[0], OutcomeUnknown("no answer")))

    async with trio.open_nursery() as nursery:
        writer = writer_of(SimpleNamespace(begin_commands=begin), nursery)
        writer.write([SaveState("counter", 7, 5, b"x")], lambda *outcome: saved.append(outcome))
        writer.close()
    late[0]()
    assert not saved


class SlowStore(Store):
    def __init__(self):
        super().__init__()
        self.pending = []

    def begin_commands(self, commands, settle, *, deadline):
        self.pending += [(command, settle) for command in commands]

    async def apply_all(self):
        """Returns the most commands that were pending at a time."""
        most = 0
        while self.pending:
            most = max(most, len(self.pending))
            command, settle = self.pending.pop(0)
            settle(command, self.registry.apply(command))
            await trio.testing.wait_all_tasks_blocked()
        return most


LARGE = bytes(190_000)
ADMITTED = SAVES_IN_FLIGHT_BYTES_MAX // len(LARGE) + 1


def flood(writer, saved):
    for number in range(60):
        write = SaveState(f"a{number}", 7, 0, LARGE)
        writer.write([write], lambda write, _: saved.append(write.agent), "busy")


async def test_large_saves_wait_and_another_process_overtakes_them(nursery):
    store, saved = SlowStore(), []
    writer = writer_of(store, nursery)
    flood(writer, saved)
    writer.write([SaveState("small", 7, 0, b"x")], lambda *_: saved.append("small"), "calm")
    assert writer.is_backlogged("busy")
    assert not writer.is_backlogged("calm")
    assert await store.apply_all() == ADMITTED + 1
    assert saved.pop(ADMITTED + 1) == "small"
    assert saved == [f"a{number}" for number in range(60)]
    assert not writer.is_backlogged("busy")


async def test_the_waiting_saves_of_an_ended_process_are_dropped(nursery):
    store, saved = SlowStore(), []
    writer = writer_of(store, nursery)
    flood(writer, saved)
    writer.forget("busy")
    await store.apply_all()
    assert len(saved) == ADMITTED
