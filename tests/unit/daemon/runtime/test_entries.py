"""The entries of an agent, as its actions see them."""

import contextlib
import random

import msgspec
import pydantic
import pytest

import muster
from muster.runtime.entries import AgentEntries
from muster.testing import Cluster
from muster_protocol.errors import Refused, UsageError


class Order(msgspec.Struct):
    item: str
    count: int = 1


def test_a_value_that_was_read_is_a_copy():
    entries = AgentEntries(Order)
    entries["7"] = Order("tea")
    entries["7"].count = 2
    assert entries["7"] == Order("tea")
    changed = entries["7"]
    changed.count = 2
    entries["7"] = changed
    assert dict(entries) == {"7": Order("tea", 2)}


def test_a_value_of_another_type_is_refused_when_it_is_set():
    entries = AgentEntries(Order)
    with pytest.raises(msgspec.ValidationError, match="item"):
        entries["7"] = {"count": 1}
    assert "7" not in entries


@pytest.mark.parametrize("key", ["", "a\0", "x" * 257, 7])
def test_a_key_is_a_short_printable_text(key):
    with pytest.raises(UsageError, match="a key has 1 to 256 bytes"):
        AgentEntries()[key] = 1


def test_who_may_only_read_learns_why():
    entries = AgentEntries()
    entries["a"] = 1
    for_reading = entries.read_only("not now")
    assert for_reading["a"] == 1
    with pytest.raises(Refused, match="not now"):
        del for_reading["a"]


def test_a_constraint_of_pydantic_holds():
    entries = AgentEntries(list[pydantic.PositiveInt])
    entries["a"] = [1]
    for key in "ab":
        with pytest.raises(msgspec.ValidationError, match="greater than 0"):
            entries[key] = [0]


class Basket(msgspec.Struct):
    best: Order | None = None
    orders: list[Order] = []
    by_name: dict[str, Order] = {}


def written_by_another_version(kind, value):
    untyped = AgentEntries()
    untyped["a"] = value
    return AgentEntries(kind, untyped.encoded), untyped


def change(rng, basket):
    """Make one random change. Returns whether all unknown fields still have a certain place."""
    harmless = [
        lambda: setattr(basket.best, "count", 5),
        lambda: setattr(basket.by_name["x"], "count", 6),
        lambda: basket.by_name.update(y=Order("new")),
        lambda: basket.orders.insert(rng.randrange(3), Order("new")),
        lambda: rng.shuffle(basket.orders),
    ]
    risky = [
        lambda: setattr(basket, "best", None),
        lambda: setattr(basket.orders[0], "count", 7),
        lambda: basket.by_name.update(z=basket.orders.pop()),
    ]
    chosen = rng.choice(harmless + risky)
    chosen()
    return chosen in harmless


@pytest.mark.parametrize("seed", range(10))
def test_a_write_keeps_each_unknown_field_in_its_place_or_is_refused(seed):
    rng = random.Random(seed)
    best, named, *orders = ({"item": item, "note": item} for item in "abcde")
    stored = {"best": best, "by_name": {"x": named}, "orders": orders, "owner": "anna"}
    entries, untyped = written_by_another_version(Basket, stored)
    for _ in range(30):
        basket = entries["a"]
        is_harmless = change(rng, basket)
        try:
            entries["a"] = rng.choice([basket, msgspec.structs.replace(basket)])
        except Refused:
            assert not is_harmless
        else:
            assert entries["a"] == basket
        saved = untyped["a"]
        every = [saved["best"], *saved["by_name"].values(), *saved["orders"]]
        notes = sorted(each["item"] + each["note"] for each in every if "note" in each)
        assert (saved["owner"], notes) == ("anna", ["aa", "bb", "cc", "dd", "ee"])


def test_unknown_fields_follow_a_value_to_another_key_and_end_with_their_entry():
    entries, untyped = written_by_another_version(Order, {"item": "tea", "note": "hot"})
    entries["b"] = entries.pop("a")
    entries["a"] = Order("milk")
    assert (untyped["b"]["note"], untyped["a"]) == ("hot", {"item": "milk", "count": 1})


def test_a_struct_in_array_form_keeps_its_last_fields():
    class Row(Order, array_like=True): ...

    entries, untyped = written_by_another_version(Row, ["tea", 1, "hot"])
    entries["a"] = Row("tea", 2)
    assert untyped["a"] == ["tea", 2, "hot"]


def notes(field):
    class Notes(muster.Agent):
        entry_schema = msgspec.defstruct("Note", [(field, str, ""), ("pins", int, 0)])

        @muster.action(exclusive=True)
        async def pin(self):
            note = self.entries.get("0", self.entry_schema("hello"))
            note.pins += 1
            self.entries["0"] = note
            return note

    return Notes


async def test_a_renamed_field_survives_a_rollback_and_can_be_migrated(autojump_clock):
    class Migrating(notes("content")):
        def migrate_entry(self, old):
            old["content"] = old.pop("text")
            return old

    class Mistaken(Migrating):
        def migrate_entry(self, old):
            return old["typo"]

    async def pin(version):
        await cluster.replace(notes=version)
        return await cluster.agent("notes").call("pin")

    async with Cluster(notes("text")) as cluster:
        await pin(notes("text"))
        assert await pin(notes("content")) == {"content": "", "pins": 2}
        assert await pin(notes("text")) == {"text": "hello", "pins": 3}
        with pytest.raises(Refused, match="migrate_entry of the entry 0: KeyError"):
            await pin(Mistaken)
        assert await pin(Migrating) == {"content": "hello", "pins": 4}
        assert await pin(Mistaken) == {"content": "hello", "pins": 5}


def test_a_rename_in_two_steps_survives_a_rollback():
    def version(field, other):
        entries = AgentEntries(msgspec.defstruct("Order", [(field, str)]), untyped.encoded)
        entries.migrate = lambda old: {field: old[other]}
        return entries

    _, untyped = written_by_another_version(Order, {"item": "tea"})
    for field, other in [("item", "product"), ("product", "item")] * 2:
        entries = version(field, other)
        entries["a"] = entries["a"]
        assert untyped["a"] == {field: "tea"}


@pytest.mark.parametrize("action", ["read", "read_async", "read_in_turn"])
async def test_an_unreadable_entry_is_a_problem_once_an_action_fails(autojump_clock, action):
    class Old(muster.Agent):
        @muster.action
        def write(self, value):
            self.entries["2026/7"] = value

    class New(Old):
        entry_schema = Order

        @muster.action
        def read(self):
            return self.entries["2026/7"]

        @muster.action(read_only=True)
        async def read_async(self):
            return self.read()

        @muster.action(exclusive=True)
        async def read_in_turn(self):
            return self.read()

        @muster.action
        def problem(self):
            with contextlib.suppress(msgspec.ValidationError):
                self.read()
            return self.own_entries.problem

    async with Cluster(shop=Old) as cluster:
        shop = cluster.agent("shop")
        await shop.call("write", value={"name": "tea"})
        await cluster.replace(shop=New)
        assert not await shop.call("problem")
        with pytest.raises(Refused, match=r"entry 2026/7 .*`item`.*migrate_entry"):
            await shop.call(action)
        assert "entry 2026/7" in await shop.call("problem")
        await shop.call("write", value={"item": "tea"})
        assert not await shop.call("problem")
