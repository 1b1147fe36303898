"""`Agent` is an ordinary class, with all the members that releases have promised."""

from __future__ import annotations

import abc
import re
from pathlib import Path
from typing import Any, Protocol
from unittest import mock

import pytest

import muster
from muster.runtime.agent import USER_MEMBERS, unlist

ROOT = Path(__file__).parents[4]
PROMISES = (ROOT / "tests/compat/promises.txt").read_text()
PROMISED = set(re.findall(r"^muster\.Agent\.([a-z]\w*)", PROMISES, flags=re.MULTILINE))


class Counter(muster.Agent):
    step = 1

    @muster.action
    def add(self) -> None:
        pass


@pytest.mark.parametrize("spec", [Counter, Counter()], ids=["class", "instance"])
def test_a_mock_has_all_members_of_its_agent(spec: object) -> None:
    for double in (mock.Mock(spec=spec), mock.create_autospec(Counter, instance=True)):
        double.add()
        double.post("event")
        double.post.assert_called_once_with("event")
        assert not hasattr(double, "subtract")


def test_the_bases_of_an_agent_are_ordinary_classes() -> None:
    assert {type(base) for base in Counter.__mro__} == {type}


def test_the_promised_unlist_hides_a_member_that_keeps_working() -> None:
    class Quiet(Counter):
        pass

    unlist(Quiet, {"step"})
    assert set(dir(Counter())) - set(dir(Quiet())) == {"step"}
    assert Quiet().step == 1


def test_the_reference_has_only_the_members_for_users() -> None:
    reference = (ROOT / "docs/reference/python-api.md").read_text()
    described = set(re.findall(r"^(?:#### |- \*\*`)self\.(\w+)", reference, flags=re.MULTILINE))
    assert "plan" in described
    assert described <= USER_MEMBERS


def test_each_promised_member_is_still_there() -> None:
    assert [name for name in PROMISED if not hasattr(Counter(), name)] == []
    only_in_instances = {name for name in PROMISED if not hasattr(muster.Agent, name)}
    assert only_in_instances == {"state", "own_entries", "surroundings"}


class Named(Protocol):
    name: str


class Registered(type):
    pass


@pytest.mark.parametrize("base", [abc.ABC, Named, Registered("Plugin", (), {})])
def test_an_agent_may_have_a_base_with_a_metaclass(base: Any) -> None:
    class Mixed(muster.Agent, base):
        pass

    assert Mixed().patterns() == []
