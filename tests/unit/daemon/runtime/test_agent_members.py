"""Completion and `help` show an agent without the runtime's members, which still work."""

from __future__ import annotations

import abc
import pydoc
import re
import rlcompleter
from pathlib import Path
from typing import Any, Protocol

import pytest

import muster
from muster.runtime.agent import USER_MEMBERS
from muster.runtime.directives import Started

ROOT = Path(__file__).parents[4]
PROMISES = (ROOT / "tests/compat/promises.txt").read_text()
PROMISED = set(re.findall(r"^muster\.Agent\.([a-z]\w*)", PROMISES, flags=re.MULTILINE))
UNLISTED = PROMISED - USER_MEMBERS


class Counter(muster.Agent):
    step = 1

    @muster.action
    def add(self) -> None:
        pass


def public(value: object) -> set[str]:
    return {name for name in dir(value) if not name.startswith("_")}


def test_dir_lists_only_what_is_for_users() -> None:
    assert {"post", "handle", "serve", "attach", "mount", "keeps_tape", "own_trouble"} < UNLISTED
    assert public(muster.Agent) == USER_MEMBERS - {"state"}
    assert public(muster.Agent()) == USER_MEMBERS
    assert public(Counter()) == USER_MEMBERS | {"add", "step"}
    assert not public(muster.Queue()) & UNLISTED


def test_the_repl_completes_only_what_is_for_users() -> None:
    completer = rlcompleter.Completer({"Agent": muster.Agent, "counter": Counter()})
    assert completer.attr_matches("Agent.p") == ["Agent.plan("]
    assert completer.attr_matches("counter.p") == ["counter.plan("]


def test_help_and_the_reference_have_no_entry_for_the_others() -> None:
    text = pydoc.plain(pydoc.render_doc(muster.Agent))
    entries = set(re.findall(r"^ \|  (?:async )?(\w+)(?:\(| = |$)", text, flags=re.MULTILINE))
    assert {"plan", "migrate", "routes"} < entries
    assert not entries & UNLISTED
    reference = (ROOT / "docs/reference/python-api.md").read_text()
    described = set(re.findall(r"^(?:#### |- \*\*`)self\.(\w+)", reference, flags=re.MULTILINE))
    assert "plan" in described
    assert described <= USER_MEMBERS


def test_each_promised_member_is_still_there() -> None:
    assert [name for name in PROMISED if not hasattr(Counter(), name)] == []
    only_in_instances = {name for name in PROMISED if not hasattr(muster.Agent, name)}
    assert only_in_instances == {"state", "own_entries", "surroundings"}


def test_an_override_is_listed_and_can_call_super() -> None:
    class Greeter(muster.Agent):
        def mount(self, *, now: float) -> tuple[Any, ...]:
            return (*super().mount(now=now), muster.Emit("greeter.run.started", {}))

    greeter = Greeter()
    greeter.lag_event = float
    assert "mount" in public(Greeter)
    assert {"mount", "lag_event"} < public(greeter)
    assert greeter.handle(Started(), now=0.0) == (muster.Emit("greeter.run.started", {}),)


class Named(Protocol):
    name: str


class Registered(type):
    pass


@pytest.mark.parametrize("base", [abc.ABC, Named, Registered("Plugin", (), {})])
def test_an_agent_may_have_a_base_with_a_metaclass(base: Any) -> None:
    class Mixed(muster.Agent, base):
        pass

    assert Mixed().patterns() == []
    assert "patterns" not in dir(Mixed)
