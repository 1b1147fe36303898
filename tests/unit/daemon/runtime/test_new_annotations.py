"""Agents in the syntax of Python 3.12 to 3.14. `make test-python` runs these."""

import sys

import pytest

from muster import UsageError

pytestmark = pytest.mark.skipif(
    sys.version_info < (3, 14), reason="needs the lazy annotations of Python 3.14"
)

HEAD = """
from collections.abc import AsyncIterator
import msgspec, muster

class Item(msgspec.Struct):
    number: int = 0

type State = Item
type Stream[T] = AsyncIterator[T]
type Later = list[Unknown]
type Json = int | list[Json]

class Shop(muster.Agent):
"""


def shop(body):
    names = {"__name__": __name__}
    exec(HEAD + body, names)
    return names["Shop"]


def test_annotations_that_muster_does_not_need_may_be_unknown():
    kind = shop("""
    state: Item
    peer: Shop | None

    @muster.resource
    def database(self) -> Unknown: ...
""")
    assert kind().state.number == 0


def test_the_state_and_a_stream_may_have_an_alias():
    kind = shop("""
    state: State

    @muster.action
    async def items(self) -> Stream[Item]:
        yield Item()
""")
    assert kind.method_actions["items"].answer is type(kind().state)


@pytest.mark.parametrize(
    ("annotation", "reason"),
    [
        ("Unknown", "must be known"),
        ("Later", "must be known"),
        ("list[Later]", "must be known"),
        ("Json", "cannot contain itself"),
    ],
)
def test_a_type_that_cannot_be_used_is_refused_with_its_place(annotation, reason):
    with pytest.raises(UsageError, match=f"Shop.add(, parameter item)?: .*{reason}"):
        shop(f"    @muster.action\n    def add(self, item: {annotation}): ...")
