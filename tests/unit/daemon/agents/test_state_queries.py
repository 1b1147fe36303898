"""`cluster.states(name, where=...)` on a simulated cluster. A plain filter is the judge."""

import datetime
import json
import random

import msgspec
import pytest

import muster
from muster.testing import Cluster
from muster_protocol.agents.state import IMPORTING, SavedState
from muster_protocol.control import queries
from muster_protocol.programs.agent_names import shard_of
from muster_protocol.programs.records import STATES

NOON = datetime.datetime.fromisoformat("2026-03-01T12:00+09:00")


class Address(msgspec.Struct):
    city: str = ""


class State(msgspec.Struct):
    status: str = "new"
    count: int | bool = 0
    address: Address | None = None
    due: datetime.datetime | None = None


class Ticket(muster.Agent):
    keyed = True
    state: State

    @muster.action
    def put(self, state: State) -> None:
        self.state = state


class Single(muster.Agent):
    pass


async def keys(found):
    return [each.key for each in await found]


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
async def test_a_query_finds_what_a_filter_finds_and_wakes_nobody(
    autojump_clock, monkeypatch, seed
):
    monkeypatch.setattr(queries, "PAGE_STATES", 70)
    monkeypatch.setattr(queries, "PAGE_BYTES", 2_000)
    rng = random.Random(seed)
    values = {
        "status": ["open", "1", "true"],
        "count": [1, 2, True],
        "address": [None, {"city": "a"}],
    }

    def choose():
        return {field: rng.choice(choices) for field, choices in values.items()}

    saved = {f"key/{number}": choose() for number in range(300)}
    lines = [json.dumps({"key": k, "state": s, "entries": {"a": s}}) for k, s in saved.items()]
    async with Cluster(Ticket, ticket2=Ticket, ticke=Ticket) as cluster:
        for name in ("ticke", "ticket", "ticket2"):
            await cluster.programs.stop(name)
            await cluster.states.import_lines(name, lines if name == "ticket" else lines[:50])
            await cluster.programs.start(name)
        for _ in range(10):
            where = {field: value for field, value in choose().items() if rng.random() < 0.5}
            found = await cluster.states("ticket", where=where)
            assert {each.key: each.state for each in found} == {
                key: state
                for key, state in saved.items()
                if all(json.dumps(state[field]) == json.dumps(where[field]) for field in where)
            }
            assert (found.total, found.outdated) == (300, 300)
        assert not any(run._awake for run in cluster._agents.runs.values())


async def test_nested_fields_times_and_words_match(autojump_clock):
    async with Cluster(Ticket) as cluster:
        await cluster.agent("ticket", "a").call("put", state=State("3", 3, Address("Oslo"), NOON))
        await cluster.agent("ticket", "b").call("put", state=State("open", True))
        await cluster.agent("ticket", "as new").call("put", state=State())
        for where, expected in (
            ({}, ["a", "b"]),
            ({"address.city": "Oslo"}, ["a"]),
            ({"address": Address("Oslo")}, ["a"]),
            ({"due": NOON}, ["a"]),
            ({"due": "2026-03-01T03:00:00Z"}, ["a"]),
            ({"count": "3"}, []),
            ({"count": 1}, []),
        ):
            assert await keys(cluster.states("ticket", where=where)) == expected
        for words, expected in (({"count": "3", "status": "3"}, "a"), ({"count": "true"}, "b")):
            assert await keys(cluster.states._query("ticket", words, {}, is_text=True)) == [
                expected
            ]
        [found] = await cluster.states("ticket", where={"count": 3})
        assert found.state["due"] == NOON


async def test_a_missing_field_is_an_error_unless_it_has_a_default(autojump_clock):
    async with Cluster(Ticket) as cluster:
        await cluster.agent("ticket", "a").call("put", state=State("open"))
        with pytest.raises(muster.Conflict, match=r"ticket/a has no field tier.*state migrate"):
            await cluster.states("ticket", where={"status": "closed", "tier": 1})
        for default, expected in ((1, ["a"]), (2, [])):
            found = cluster.states("ticket", where={"tier": 1}, defaults={"tier": default})
            assert await keys(found) == expected


async def test_a_damaged_agent_is_not_silently_left_out(autojump_clock):
    async with Cluster(Ticket) as cluster:
        cluster._store.put(f"{STATES}ticket/{shard_of('a')}/a", SavedState(0, IMPORTING, b""))
        with pytest.raises(muster.Conflict, match="ticket/a are incomplete"):
            await cluster.states("ticket", where={"status": "open"})


def test_bad_queries_are_refused():
    with Cluster(Ticket, Single) as cluster:
        assert len(cluster.states("ticket")) == 0
        for name, options, error in (
            ("nobody", {}, muster.NotFound),
            ("single", {}, muster.Conflict),
            ("ticket", {"where": {"a..b": 1}}, muster.UsageError),
            ("ticket", {"where": {"a": object()}}, muster.UsageError),
            ("ticket", {"defaults": {"a": 1}}, muster.UsageError),
        ):
            with pytest.raises(error):
                cluster.states(name, **options)
