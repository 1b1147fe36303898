"""Requests about shared data, on whole nodes."""

from __future__ import annotations

from contextlib import aclosing
from typing import Any

import pytest
import trio

from muster.shared.handlers.shared import BATCH_INTERVAL_S, SharedHandlers
from muster_protocol.control.shared import SharedReadParams
from muster_protocol.errors import Refused, UsageError
from testkit.control import ME, ask, audit_of
from testkit.node_cluster import SimNode, node_cluster


def follow(sim: SimNode, key: str, **params: Any) -> Any:
    """The items that a client gets which follows this key."""
    methods = SharedHandlers(sim.running.ports, audit_of(sim))
    return aclosing(methods.shared_read(SharedReadParams(key=key, follow=True, **params), ME))


async def put(sim: SimNode, key: str, kind: str = "value", /, **parts: str) -> None:
    given = {"" if name == "value" else name: text for name, text in parts.items()}
    await ask(sim, "shared.put", key=key, type=kind, parts=given)


@pytest.mark.slow
async def test_a_key_with_two_types_is_a_conflict_and_counts_on(autojump_clock: object) -> None:
    async with node_cluster(2) as cluster:
        one, two = cluster.nodes
        await cluster.start()
        await cluster.founded()
        await cluster.stop(two)
        await put(one, "seen", "set", anna="")
        await cluster.stop(one)
        await cluster.start(two)
        await ask(two, "shared.count", key="seen", amount=2)
        await cluster.start(one)
        await trio.sleep(10.0)
        assert (await ask(one, "shared.count", key="seen", amount=1)).now.text == "3"
        assert (await ask(one, "shared.rivals")).types == {"seen": ["set", "counter"]}
        assert one.running.ports.shared_data().conflicts_for(0.0) == 1
        await ask(one, "shared.remove", key="seen")
        assert (await ask(one, "shared.rivals")).types == {}


@pytest.mark.slow
async def test_hosts_that_write_without_knowing_of_each_other_are_in_conflict(
    autojump_clock: object,
) -> None:
    async with node_cluster(2) as cluster:
        one, two = cluster.nodes
        await cluster.start()
        await cluster.founded()
        await cluster.stop(two)
        await put(one, "door", value="red")
        await put(one, "prices", "map", milk="119", tea="3")
        await cluster.stop(one)
        await cluster.start(two)
        await put(two, "door", value="blue")
        await put(two, "prices", "map", milk="125")
        await put(two, "alone", value="1")
        await cluster.start(one)

        async def seen(**params: Any) -> list[tuple[str, str, str, str]]:
            found = (await ask(one, "shared.rivals", **params)).rivals
            return [(each.key, each.field, each.value, each.host) for each in found]

        doors = [("door", "", "blue", "n2"), ("door", "", "red", "n1")]
        milk = [("prices", "milk", "125", "n2"), ("prices", "milk", "119", "n1")]
        await trio.sleep(10.0)
        assert await seen() == [*doors, *milk]
        assert await seen(key="prices", field=None) == milk
        assert await seen(key="prices", field="milk") == milk
        assert await seen(key="prices", field="tea") == [("prices", "tea", "3", "n1")]
        assert await seen(key="alone", field=None) == []
        with pytest.raises(UsageError, match="prices is a map, not a value"):
            await seen(key="prices")


async def test_nothing_is_lost_if_the_daemon_stops_gracefully(autojump_clock: object) -> None:
    async with node_cluster(1) as cluster:
        (one,) = cluster.nodes
        await cluster.start()
        await cluster.founded()
        await ask(one, "shared.count", key="visits", amount=3, soon=True)
        await cluster.stop(one)
        await cluster.start()
        # The request waits until the host has read its replica.
        assert (await ask(one, "shared")).keys[0].text == "3"


@pytest.mark.slow
async def test_a_host_that_leaves_says_how_many_changes_only_it_has(
    autojump_clock: object,
) -> None:
    async with node_cluster(3) as cluster:
        one, two, three = cluster.nodes
        await cluster.start()
        await cluster.founded()
        for part in "abcd":
            await put(one, "bans", "set", **{part: ""})
        await trio.sleep(5.0)
        await cluster.stop(two)
        await cluster.stop(three)
        await put(one, "bans", "set", e="")
        await put(one, "bans", "set", f="")
        with pytest.raises(Refused, match="confirmed the last 2 changes of shared data"):
            await ask(one, "leave")


async def test_a_host_without_a_cluster_has_no_shared_data(autojump_clock: object) -> None:
    async with node_cluster(2) as cluster:
        await cluster.start(cluster.nodes[0])
        with pytest.raises(Refused, match="it belongs to no cluster"):
            await ask(cluster.nodes[0], "shared")


async def test_changes_that_come_soon_after_another_are_sent_together(
    autojump_clock: object,
) -> None:
    async with node_cluster(1) as cluster:
        (one,) = cluster.nodes
        await cluster.start()
        await cluster.founded()
        async with follow(one, "bans") as items:
            assert (await anext(items)).type == ""
            await put(one, "bans", "set", a="")
            assert (await anext(items)).parts == {"a": ""}
            began = trio.current_time()
            await put(one, "bans", "set", b="", c="")
            await ask(one, "shared.remove", key="bans", parts=["a", "b"])
            assert (await anext(items)).parts == {"a": None, "b": None, "c": ""}
            assert trio.current_time() >= began + BATCH_INTERVAL_S


async def test_who_follows_a_key_is_told_to_ask_again_if_the_component_fails(
    autojump_clock: object,
) -> None:
    async with node_cluster(1) as cluster:
        (one,) = cluster.nodes
        await cluster.start()
        await cluster.founded()
        async with follow(one, "bans") as items:
            await anext(items)
            one.components.shared.post("an event that it does not know")
            with trio.fail_after(10.0), pytest.raises(Refused, match="starts again") as refused:
                await anext(items)
        assert refused.value.reason == "timed-out"
        with trio.fail_after(10.0):
            await put(one, "bans", "set", a="")


async def test_a_key_has_one_type(autojump_clock: object) -> None:
    async with node_cluster(1) as cluster:
        (one,) = cluster.nodes
        await cluster.start()
        await cluster.founded()
        await put(one, "bans", "set", a="")
        wrong = [
            ("shared.put", {"type": "value", "parts": {"": "x"}}),
            ("shared.remove", {"type": "counter"}),
            ("shared.remove", {"type": "map", "parts": ["a"]}),
            ("shared.count", {}),
            ("shared.rivals", {}),
        ]
        for method, params in wrong:
            with pytest.raises(UsageError, match="bans is a set, not a "):
                await ask(one, method, key="bans", **params)
        async with follow(one, "bans", type="map") as items:
            with pytest.raises(UsageError, match="bans is a set, not a map"):
                await anext(items)
        assert (await ask(one, "shared")).keys[0].elements == 1
        with pytest.raises(UsageError, match="a field has a name"):
            await ask(one, "shared.put", key="prices", type="map", parts={"": "1"})


async def test_the_log_says_who_added_which_element(autojump_clock: object) -> None:
    """After a wrong ban, operators ask who banned this address."""
    async with node_cluster(1) as cluster:
        (one,) = cluster.nodes
        await cluster.start()
        await cluster.founded()
        await ask(one, "shared.put", key="bans", type="set", parts={"192.0.2.7": ""})
        trail = [note.fields for _, note in one.notes if note.event == "control.command"]
        assert [each["key"] for each in trail] == ["bans 192.0.2.7"]


@pytest.mark.slow
@pytest.mark.parametrize("cut_s", [12.0, 17.0])
async def test_hosts_are_equal_soon_after_a_short_cut(cut_s: float, autojump_clock: object) -> None:
    """TCP repeats what was lost after up to 17 s more, and may never notice such a cut."""
    async with node_cluster(3) as cluster:
        await cluster.start()
        await cluster.founded()
        await trio.sleep(20.0)
        one, two, away = cluster.nodes
        for other in (one, two):
            cluster.fabric.cut(away.host.ip, other.host.ip)
        await put(away, "bans", "set", a="")
        await trio.sleep(cut_s)
        await put(away, "bans", "set", b="")
        cluster.fabric.heal_all()
        await trio.sleep(4.0)
        assert [(await ask(sim, "shared")).keys[0].elements for sim in (one, two)] == [2, 2]


async def test_full_shared_data_says_what_was_written_and_is_an_error(
    monkeypatch: pytest.MonkeyPatch, autojump_clock: object
) -> None:
    for module in ("muster_protocol.shared.values", "muster.shared.component"):
        monkeypatch.setattr(f"{module}.ENTRIES_MAX", 3)
    async with node_cluster(1) as cluster:
        await cluster.start()
        node = await cluster.founded()
        with pytest.raises(Refused, match="shared data is full") as refused:
            await put(node, "bans", "set", a="", b="", c="", d="", e="")
        assert refused.value.details == {"written": 3}
        status = await ask(node, "status")
        assert status.word == "DEGRADED"
        assert status.problems[0].what == "the capacity for shared entries is 100 % full"
