"""`cluster.shared`: the types of values, and watches that outlive their daemon."""

from __future__ import annotations

from typing import Any

import anyio
import msgspec
import pytest

import muster
from muster.client.errors import Failed
from muster.client.shared_values import BATCH_CHARACTERS, Values, after_batches, batches
from muster.client.typed import shared
from muster.client.typed.blocking import shared as blocking_shared
from muster_protocol.control.connection import Code
from muster_protocol.control.shared import (
    SharedConflict,
    SharedConflictsResult,
    SharedItem,
    SharedListResult,
    SharedRow,
    SharedWrittenResult,
)
from muster_protocol.errors import UsageError
from testkit.fake_daemon import HANG_UP, FakeDaemon, Stream, refusal


class Door(msgspec.Struct, frozen=True):
    code: str


@pytest.mark.parametrize(
    ("kind", "value", "text"),
    [
        (str, "4711", "4711"),
        (int, 4711, "4711"),
        (float, 1, "1.0"),
        (list[int], [1, 2], "[1,2]"),
        (dict[int, str], {1: "a"}, '{"1":"a"}'),
        (Door, Door("4711"), '{"code":"4711"}'),
    ],
)
def test_text_stays_text_and_other_types_are_json(kind: Any, value: Any, text: str) -> None:
    values = Values("door", kind)
    assert values.text(value) == text
    assert values.value(text) == value


def test_an_element_has_one_text_in_all_processes() -> None:
    values = Values("groups", frozenset[str], order="deterministic")
    assert values.text(frozenset("hgfedcba")) == '["a","b","c","d","e","f","g","h"]'


@pytest.mark.parametrize(
    ("kind", "value", "why"),
    [
        (str, 5, "door: 5 is not a valid str: the second argument names other types"),
        (int, "x", 'door: "x" is not a valid int: Expected `int`, got `str`'),
        (list[int], ["x"], r'door: ["x"] is not a valid list[int]: Expected `int`'),
        (float, object, "is not a valid float: Encoding objects of type type is unsupported"),
    ],
)
def test_a_wrong_type_is_refused_in_one_line(kind: Any, value: Any, why: str) -> None:
    with pytest.raises(UsageError) as refused:
        Values("door", kind).text(value)
    assert why in str(refused.value)
    assert "\n" not in str(refused.value)


def test_what_somebody_else_has_written_may_have_a_wrong_type() -> None:
    with pytest.raises(UsageError, match="door: hello is not a valid Door: JSON is malformed"):
        Values("door", Door).value("hello")


def test_many_or_long_parts_take_several_requests() -> None:
    assert [len(each) for each in batches({str(n): "" for n in range(2_001)})] == [1000, 1000, 1]
    half = "x" * (BATCH_CHARACTERS // 2)
    assert [list(each) for each in batches({"a": half, "b": half, "c": half})] == [
        ["a", "b"],
        ["c"],
    ]
    assert not list(batches({}))


@pytest.fixture(autouse=True)
def patient(monkeypatch: pytest.MonkeyPatch) -> None:
    """A test on a busy machine is no slow program."""
    for module in (shared, blocking_shared):
        monkeypatch.setattr(module, "SLOW_S", 60.0)


def an_item(parts: dict[str, str | None], *, more: bool = False) -> SharedItem:
    return SharedItem(type="set", parts=parts, more=more)


@pytest.mark.slow
@pytest.mark.parametrize("backend", ["asyncio", "trio"])
def test_a_watch_shows_the_whole_value_and_goes_on_when_the_daemon_comes_back(
    daemon: FakeDaemon, backend: str
) -> None:
    daemon.answers(
        "shared.read",
        Stream([an_item({"1": ""}, more=True), an_item({"2": ""}), an_item({"1": None})]),
        Stream([an_item({"2": ""}), HANG_UP]),  # nothing has changed meanwhile
        Stream([an_item({"3": ""})]),
    )

    async def watch() -> list[set[int]]:
        async with muster.connect(str(daemon.path)) as cluster:
            seen = cluster.shared.set("ports", int).watch()
            return [await anext(seen) for _ in range(3)]

    assert anyio.run(watch, backend=backend) == [{1, 2}, {2}, {3}]
    assert {(each.type, each.follow) for each in daemon.params("shared.read")} == {("set", True)}


def test_a_watch_of_a_missing_daemon_or_of_another_type_fails_at_once(daemon: FakeDaemon) -> None:
    daemon.answers("shared.read", refusal(Code.USAGE, "bans is a set, not a map"))
    with pytest.raises(muster.MusterError, match="is a set"):
        next(muster.Client(str(daemon.path)).shared.map("bans").watch())
    with pytest.raises(muster.Unreachable):
        next(muster.Client("/nowhere").shared.set("bans").watch())


def test_a_slow_program_gets_the_newest_value_and_not_each(
    daemon: FakeDaemon, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(blocking_shared, "SLOW_S", -1.0)
    old = Stream([an_item({"1": ""}), an_item({"2": ""})])
    new = Stream([an_item({"9": ""})])
    daemon.answers("shared.read", old, new)
    seen = muster.Client(str(daemon.path)).shared.set("ports", int).watch()
    assert [next(seen), next(seen)] == [{1}, {9}]


def test_a_read_waits_while_the_daemon_restarts(daemon: FakeDaemon) -> None:
    daemon.answers("shared.read", Stream([HANG_UP]), Stream([an_item({"a": ""})]))
    daemon.answers("shared", HANG_UP, SharedListResult(keys=[]))
    with muster.Client(str(daemon.path)) as cluster:
        assert cluster.shared.set("bans").get() == {"a"}


def test_a_write_names_the_conflicting_values_that_it_replaces(daemon: FakeDaemon) -> None:
    found = [
        SharedConflict(key="price", id=f"{n:016x}:1", value=str(n), host=f"web{n}", wall=n)
        for n in (2, 1)
    ]
    daemon.answers("shared.rivals", SharedConflictsResult(rivals=found))
    daemon.answers("shared.put", SharedWrittenResult(changes=1))
    with muster.Client(str(daemon.path)) as cluster:
        price = cluster.shared.value("price", int)
        rivals = price.rivals()
        assert [(each.value, each.host, each.time) for each in rivals] == [
            (2, "web2", 2),
            (1, "web1", 1),
        ]
        price.set(max(each.value for each in rivals), after=rivals)
        price.set(3)
    first, second = daemon.params("shared.put")
    assert (first.parts, first.after) == ({"": "2"}, [each.id for each in found])
    assert second.after is None


def test_removing_nothing_does_not_delete_the_key(daemon: FakeDaemon) -> None:
    with muster.Client(str(daemon.path)) as cluster:
        cluster.shared.set("bans").remove()
        cluster.shared.map("prices").remove()
    assert not daemon.requests


def test_an_addition_is_not_repeated_if_its_answer_is_lost(daemon: FakeDaemon) -> None:
    row = SharedRow(key="visits", type="counter", elements=1, text="7")
    daemon.answers("shared.count", SharedWrittenResult(changes=1, now=row), HANG_UP)
    with muster.Client(str(daemon.path)) as cluster:
        visits = cluster.shared.counter("visits")
        assert visits.add(3) == 7
        with pytest.raises(muster.OutcomeUnknown):
            visits.add(3)
    assert [each.amount for each in daemon.params("shared.count")] == [3, 3]


def test_a_list_has_all_pages(daemon: FakeDaemon) -> None:
    rows = [SharedRow(key=key, type="set", elements=1) for key in "ab"]
    daemon.answers(
        "shared", SharedListResult(keys=rows[:1], more=True), SharedListResult(keys=rows[1:])
    )
    with muster.Client(str(daemon.path)) as cluster:
        assert cluster.shared.list().keys == rows
    assert [each.after for each in daemon.params("shared")] == ["", "a"]


def test_one_value_is_the_newest_of_its_conflicting_values(daemon: FakeDaemon) -> None:
    """An old value may have a type that the program does not know."""
    found = [
        SharedConflict(key="prices", field="milk", id="00:1", value=value, host="web1", wall=0)
        for value in ("119", "old")
    ]
    daemon.answers(
        "shared.rivals", SharedConflictsResult(rivals=found), SharedConflictsResult(rivals=[])
    )
    with muster.Client(str(daemon.path)) as cluster:
        assert cluster.shared.map("prices", int).get("milk") == 119
        assert cluster.shared.value("price", int).get() is None
    asked = [(params.key, params.field) for params in daemon.params("shared.rivals")]
    assert asked == [("prices", "milk"), ("price", "")]


def test_an_error_in_a_later_batch_says_how_many_parts_were_written() -> None:
    with (
        pytest.raises(Failed, match="full; the first 2,500 of 9,000 were"),
        after_batches(2000, 9000),
    ):
        raise Failed("full", details={"written": 500})
    with (
        pytest.raises(muster.OutcomeUnknown, match="the first 2,000 of"),
        after_batches(2000, 9000),
    ):
        raise muster.TimedOut("no answer")
    with pytest.raises(muster.TimedOut, match=r"^no answer$"), after_batches(0, 9000):
        raise muster.TimedOut("no answer")
