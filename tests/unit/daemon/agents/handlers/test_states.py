"""The control methods of saved states: of agents with keys, and of instances."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest
from msgspec.structs import replace

from muster.agents.handlers.states import forget_while_stopped
from muster_protocol.agents.link import AgentCall, CallOutcome
from muster_protocol.agents.planned import FORGET, RESET, plan
from muster_protocol.agents.state import SavedState
from muster_protocol.base.wire.framing import encode
from muster_protocol.control.programs import CallResult
from muster_protocol.errors import Refused, UsageError
from muster_protocol.programs.agent_names import full_name
from muster_protocol.programs.records import (
    BEFORE,
    DECODERS,
    ENTRIES,
    PROGRAMS,
    STATES,
    UNDO,
    AgentCode,
    Program,
    Task,
    entries_of,
    record_bytes,
)
from muster_protocol.store.commands import Get, List, Put
from testkit.program_cluster import ProgramsDaemon

CARTS = Program(task=Task(agent=AgentCode(module="cart", keyed=True)))
COUNTERS = Program(task=Task(agent=AgentCode(module="counter")), replicas=3)


@pytest.fixture
def daemon() -> ProgramsDaemon:
    return ProgramsDaemon()


def store(daemon: ProgramsDaemon, key: str, value: bytes) -> None:
    daemon.cluster.change(Put(key, value))


def save(daemon: ProgramsDaemon, agent: str, code: str = "cart:", **state: Any) -> None:
    """Save the state of an agent. `agent`: its full name."""
    store(daemon, STATES + agent, encode(SavedState(1, code, encode(state) if state else b"")))


def value(daemon: ProgramsDaemon, key: str) -> bytes:
    found: Any = daemon.cluster.registry.read(Get(key))
    return found.entry.value


def stored(daemon: ProgramsDaemon, prefix: str = STATES) -> list[str]:
    found: Any = daemon.cluster.registry.read(List(prefix))
    return [entry.key.removeprefix(prefix) for entry in found.entries]


def declare(daemon: ProgramsDaemon, name: str, program: Program, *, is_wanted: bool = True) -> None:
    store(daemon, PROGRAMS + name, record_bytes(replace(program, is_wanted=is_wanted)))


@pytest.mark.slow
async def test_the_agents_of_a_class_are_listed_page_by_page(daemon: ProgramsDaemon) -> None:
    declare(daemon, "cart", CARTS)
    keys = {f"{number}@example.org/ä" for number in range(1_500)}
    save(daemon, full_name(CARTS, "cart/gone", {}))
    for key in sorted(keys):
        save(daemon, full_name(CARTS, f"cart/{key}", {}), items=3)
    save(daemon, "carthorse/1/anna")
    found, pages, after = [], 0, ""
    while after or not pages:
        page = await daemon.ask("programs.agents", name="cart", after=after)
        pages, after, found = pages + 1, page.next, found + page.agents
    assert pages > 1
    assert {row.key for row in found} == keys
    assert len(found) == len(keys)
    assert found[0].size == len(encode({"items": 3})) + 1


async def test_the_list_reports_which_agents_need_an_operator(daemon: ProgramsDaemon) -> None:
    declare(daemon, "cart", CARTS)
    lost = plan("cart/anna", "Pay", {"n": 1}, 60.0, ()).unknown("it died")
    state = SavedState(1, "cart:", b"", (lost.saved(),))
    store(daemon, STATES + full_name(CARTS, "cart/anna", {}), encode(state))
    save(daemon, full_name(CARTS, "cart/bob", {}), items=1)
    rows = (await daemon.ask("programs.agents", name="cart")).agents
    assert {row.key: row.trouble for row in rows} == {
        "anna": "nobody knows whether its planned Pay n=1 was done: it died",
        "bob": "",
    }


async def test_only_agents_with_keys_are_listed(daemon: ProgramsDaemon) -> None:
    declare(daemon, "counter", COUNTERS)
    with pytest.raises(Refused, match="counter has no keys: muster state show counter"):
        await daemon.ask("programs.agents", name="counter")


async def test_users_name_an_agent_by_its_key_or_its_instance(daemon: ProgramsDaemon) -> None:
    declare(daemon, "cart", CARTS)
    declare(daemon, "counter", COUNTERS)
    save(daemon, full_name(CARTS, "cart/anna", {}), items=3)
    save(daemon, full_name(CARTS, "cart/gone", {}))
    save(daemon, "counter", total=1)
    save(daemon, "counter/2", total=2)
    shown = {
        name: (await daemon.ask("programs.state", name=name)).state
        for name in ("cart/anna", "counter/0", "counter/2")
    }
    counters = {"counter/0": {"total": 1}, "counter/2": {"total": 2}}
    assert shown == {"cart/anna": {"items": 3}, **counters}
    with pytest.raises(UsageError, match="has its own state: name one, such as counter/0"):
        await daemon.ask("programs.state", name="counter")
    for name in ("cart/bob", "cart/gone"):
        with pytest.raises(Refused, match=f"{name} has no saved state: it is as new"):
            await daemon.ask("programs.state", name=name)
    with pytest.raises(UsageError, match="name one, such as cart/anna"):
        await daemon.ask("programs.state", name="cart")


async def test_the_instance_of_a_host_has_the_name_of_its_node(daemon: ProgramsDaemon) -> None:
    everywhere = Program(task=Task(agent=AgentCode(module="limits")), everywhere=True)
    declare(daemon, "limits", everywhere)
    save(daemon, f"limits/{daemon.cluster.hosts[1].node}", rate=7)
    assert (await daemon.ask("programs.state", name="limits/h1")).state == {"rate": 7}
    daemon.node.name = "h0"
    with pytest.raises(UsageError, match="has its own state: name one, such as limits/h0"):
        await daemon.ask("programs.state", name="limits")


async def test_one_agent_is_reset_by_its_host(daemon: ProgramsDaemon) -> None:
    declare(daemon, "cart", CARTS)
    save(daemon, full_name(CARTS, "cart/anna", {}), items=3)
    calls: list[AgentCall] = []
    outcomes = [CallOutcome(), CallOutcome(refusal="busy", why="it is busy")]

    async def call(asked: AgentCall, *, deadline: float) -> CallOutcome:
        calls.append(asked)
        return outcomes.pop(0)

    daemon.node.caller = lambda: SimpleNamespace(call=call)
    result = await daemon.ask("programs.reset", name="cart/anna")
    assert result.message == "cart/anna begins with a new state"
    assert [(each.agent, each.action) for each in calls] == [("cart/anna", RESET)]
    with pytest.raises(Refused, match="it is busy"):
        await daemon.ask("programs.reset", name="cart/anna")
    assert stored(daemon) == [full_name(CARTS, "cart/anna", {})], "its host deletes it"


async def test_agents_that_are_stopped_are_reset_without_a_start(daemon: ProgramsDaemon) -> None:
    declare(daemon, "cart", CARTS, is_wanted=False)
    anna, bob = (full_name(CARTS, f"cart/{key}", {}) for key in ("anna", "bob"))
    for agent in (anna, bob, f"{anna}/x"):
        save(daemon, agent, items=3)
        store(daemon, entries_of(agent) + "a", b"1")
    await daemon.ask("programs.reset", name="cart/anna")
    assert sorted(stored(daemon)) == sorted([bob, f"{anna}/x"])
    assert len(stored(daemon, ENTRIES)) == 2
    (row,) = (await daemon.ask("programs.list", name="cart")).programs
    assert row.program is not None
    assert not row.program.is_wanted


@pytest.mark.parametrize(("name", "program"), [("cart", CARTS), ("counter", COUNTERS)])
async def test_all_agents_of_a_program_are_reset_together(
    daemon: ProgramsDaemon, name: str, program: Program
) -> None:
    declare(daemon, name, program)
    daemon.run(5.0)
    for agent in (name, f"{name}/1", f"{name}/2/x", "other"):
        save(daemon, agent, items=3)
        store(daemon, entries_of(agent) + "a", b"1")
    result = await daemon.ask("programs.reset", name=name)
    assert result.message == f"all agents of {name} begin with new states"
    assert stored(daemon) == ["other"]
    assert stored(daemon, ENTRIES) == ["other\0a"]
    (row,) = (await daemon.ask("programs.list", name=name)).programs
    assert row.program is not None
    assert row.program.is_wanted


async def test_a_class_with_keys_keeps_its_newest_states_after_a_rollback(
    daemon: ProgramsDaemon,
) -> None:
    """The present version can come back, too, if the states do not fit the earlier one."""
    newer = Program(task=Task(agent=AgentCode(module="newer", keyed=True)), version=7)
    declare(daemon, "cart", newer)
    save(daemon, full_name(CARTS, "cart/anna", {}), "newer:", items=3)
    store(daemon, UNDO + "cart", record_bytes(CARTS))
    result = await daemon.ask("programs.rollback", name="cart")
    assert result.message == "cart returns to its earlier version, with the newest states"
    assert (await daemon.ask("programs.state", name="cart/anna")).state == {"items": 3}
    records = [DECODERS[kind].decode(value(daemon, kind + "cart")) for kind in (PROGRAMS, UNDO)]
    assert [(each.task.agent.module, each.version) for each in records] == [
        ("cart", 8),
        ("newer", 7),
    ]
    await daemon.ask("programs.restart", name="cart")
    with pytest.raises(Refused, match="there is no earlier version of cart"):
        await daemon.ask("programs.rollback", name="cart")
    store(daemon, UNDO + "cart", record_bytes(replace(CARTS, version=9)))  # as a later deployment
    await daemon.ask("programs.rollback", name="cart")


async def test_a_rollback_brings_back_the_states_of_all_instances(daemon: ProgramsDaemon) -> None:
    declare(daemon, "counter", COUNTERS)
    for copy in ("counter", "counter/1"):
        save(daemon, copy, "newer:", total=9)
        store(daemon, BEFORE + copy, encode(SavedState(1, "counter:", encode({"total": 5}))))
    save(daemon, "counter/2", "counter:", total=7)  # the newer version has not changed it
    store(daemon, UNDO + "counter", record_bytes(COUNTERS))
    result = await daemon.ask("programs.rollback", name="counter")
    assert result.message.endswith(", with the state that it had then")
    totals = [
        (await daemon.ask("programs.state", name=f"counter/{copy}")).state["total"]
        for copy in range(3)
    ]
    assert totals == [5, 5, 7]


async def test_a_stopped_agent_with_a_key_forgets_what_it_has_planned(
    daemon: ProgramsDaemon,
) -> None:
    declare(daemon, "cart", CARTS, is_wanted=False)
    anna = full_name(CARTS, "cart/anna", {})
    one, other = (plan("cart/anna", "Pay", {"n": n}, 60.0, ()) for n in range(2))
    timers = (one.saved(), other.saved())
    store(daemon, STATES + anna, encode(SavedState(1, "cart:", b"", timers)))
    call = AgentCall(1, "cart/anna", FORGET, encode({"ids": [one.id]}), "s", 1)
    assert await forget_while_stopped(daemon.node, call) == CallResult()
    left = (await daemon.ask("programs.state", name="cart/anna")).planned
    assert [row.id for row in left] == [other.id]


async def test_an_agent_that_waits_for_a_host_stops_no_others_to_forget(
    daemon: ProgramsDaemon,
) -> None:
    declare(daemon, "cart", CARTS)
    call = AgentCall(1, "cart/anna", FORGET, encode({"ids": ["x"]}), "s", 1)
    assert await forget_while_stopped(daemon.node, call) is None


async def test_the_entries_of_an_agent_are_listed_page_by_page(daemon: ProgramsDaemon) -> None:
    declare(daemon, "cart", CARTS)
    agent = full_name(CARTS, "cart/anna", {})
    save(daemon, agent, items=3)
    store(daemon, entries_of(agent + "e") + "2026/x", b"1")  # of another one
    store(daemon, entries_of(agent), b"1")  # the mark of a deletion
    for number in range(1_500):
        store(daemon, f"{entries_of(agent)}{2025 + number % 2}/{number:04}", encode({"n": number}))
    found, pages, after = [], 0, ""
    while after or not pages:
        page = await daemon.ask("programs.entries", name="cart/anna", after=after)
        pages, after, found = pages + 1, page.next, found + page.entries
    assert pages == 2
    assert len({row.key for row in found}) == len(found) == 1_500
    page = await daemon.ask("programs.entries", name="cart/anna", prefix="2026/")
    assert [(row.key, row.value) for row in page.entries[:2]] == [
        ("2026/0001", {"n": 1}),
        ("2026/0003", {"n": 3}),
    ]
    assert len(page.entries) == 750
    assert not page.next
    shown = await daemon.ask("programs.state", name="cart/anna")
    assert shown.entries == 1_500
    assert shown.entries_size == sum(9 + len(encode(row.value)) for row in found)
