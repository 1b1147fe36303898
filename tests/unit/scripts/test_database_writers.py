"""The judge of `make acceptance NAME=data` and `NAME=cuts` must find what is wrong."""

import contextlib
from types import SimpleNamespace

import pytest

from databases.writers import Connection, Writers
from hostkit.ledger import Request


class FakeHost:
    network = contextlib.nullcontext


def writers_of(hosts, kept, damage=""):
    """Write N begins in second N, on the Nth of these hosts. The database has kept these."""
    engine = SimpleNamespace(numbers=lambda: set(kept), check=lambda _: damage, close=lambda: None)
    writers = Writers("db", lambda: engine, [], pages=1)
    connections = {name: Connection(FakeHost(), 0.0) for name in hosts}
    for number, name in enumerate(hosts, start=1):
        writers.ledger.append(Request("db", number, number, number + 0.5, connections[name]))
    return writers


def test_an_announced_loss_passes_and_is_counted_once():
    writers = writers_of("aabb", kept=[1, 3, 4])
    assert [write.token for write in writers.judge(0, [(1.9, 2.9)])] == [2]
    assert writers.judge(0) == []


@pytest.mark.parametrize(
    ("hosts", "kept", "damage", "verdict"),
    [
        ("aabb", [3, 4], "", "lost"),
        ("aabb", [1, 2, 3, 4], "a page is torn", "damaged"),
        ("abab", [1, 2, 3, 4], "", "two instances"),
    ],
)
def test_another_loss_damage_or_two_instances_fail(hosts, kept, damage, verdict):
    with pytest.raises(AssertionError, match=verdict):
        writers_of(hosts, kept, damage).judge(0, [(1.9, 2.9)])
