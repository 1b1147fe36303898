"""The model of the store, compared with the production registry and with wrong states."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from muster_protocol.store.commands import (
    Command,
    Condition,
    Delete,
    EndLease,
    Get,
    Operation,
    Put,
    Raise,
    Transaction,
)
from muster_protocol.store.leases import LEASES, put_attached
from muster_protocol.store.registry import Registry
from muster_simulator.checkers.store_rules import StoreModel, WatchedKeys
from muster_simulator.checkers.violated import Violated

keys = st.sampled_from("ab")
expected = st.one_of(st.none(), st.integers(0, 6))
LEASE = "2" * 32
conditions = st.one_of(
    st.builds(Condition, keys, st.just("revision"), st.sampled_from("=<>"), st.integers(0, 6)),
    st.builds(Condition, keys, st.just("value"), st.just("="), st.binary(max_size=1)),
)
changes = st.lists(
    st.one_of(st.builds(Put, keys, st.binary(max_size=2)), st.builds(Delete, keys)),
    max_size=2,
    unique_by=lambda change: change.key,
).map(tuple)
operations: st.SearchStrategy[Operation] = st.one_of(
    st.builds(Put, keys, st.binary(max_size=2), expected),
    st.builds(Delete, keys, expected),
    st.builds(Get, keys),
    st.builds(Transaction, st.lists(conditions, max_size=2).map(tuple), changes, changes),
    st.sampled_from([Put(LEASES + LEASE, b""), put_attached(LEASE, "a", b"1"), EndLease(LEASE)]),
)
commands = st.lists(
    st.builds(
        Command,
        session=st.sampled_from(["0" * 32, "1" * 32]),
        request=st.integers(1, 8),
        since=st.just(0),
        wall=st.just(0.0),
        operation=operations,
    ),
    max_size=30,
)


def put(request: int, value: bytes) -> Command:
    return Command("0" * 32, request, 0, 0.0, Put("k", value))


@pytest.mark.slow
@given(commands)
def test_the_registry_does_what_the_model_says(log: list[Command]) -> None:
    registry = Registry()
    model = StoreModel()
    for command in (Command("3" * 32, 1, 0, 0.0, Raise(2)), *log):
        registry.apply(command)
        model.apply(command)
    held = {e.key: (e.revision, e.value) for e in registry.capture().all_entries()}
    model.compare("the registry", registry.revision, held)
    watched = WatchedKeys("a watcher", "")
    watched.received(registry.history.page(0))
    watched.check(model.changes)


@pytest.mark.parametrize(
    ("revision", "held", "message"),
    [
        (2, {"k": (2, b"v")}, "is at revision 2, its log makes 1"),
        (1, {"k": (1, b"w")}, r"holds 'k' as \(1, b'w'\), its log makes \(1, b'v'\)"),
        (1, {}, "holds 'k' as None"),
        (1, {"k": (1, b"v"), "other": (1, b"")}, "holds 'other'"),
    ],
)
def test_a_replica_that_differs_is_seen(
    revision: int, held: dict[str, tuple[int, bytes]], message: str
) -> None:
    model = StoreModel()
    for command in (put(1, b"v"), put(1, b"v")):
        model.apply(command)
    with pytest.raises(Violated, match=message):
        model.compare("n1", revision, held)
