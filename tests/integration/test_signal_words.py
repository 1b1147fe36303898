"""`muster signals send` delivers each word as the action's annotation asks."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from muster.node.commands.local_cluster import LocalNode, wait_for
from testkit.daemons import IN_TIME_S, muster

pytestmark = pytest.mark.integration

AGENT = """
from typing import Any
import msgspec, muster

class State(msgspec.Struct):
    seen: list[str] = []

class Words(muster.Agent):
    state: State

    @muster.action
    def note(self, text: str, number: float, untyped: Any, maybe: str | None) -> None:
        self.state.seen.append(repr((text, number, untyped, maybe)))

    @muster.action
    def seen(self) -> list[str]:
        return self.state.seen

    routes = {"app.release.built": note}
"""

CASES = [
    (("4815162", "7", "7", "null"), ("4815162", 7.0, 7, None)),
    (("3.10", "3.10", "3.10", "4.5"), ("3.10", 3.1, "3.10", "4.5")),
    (("7041e12", "1e3", "1e3", "NaN"), ("7041e12", 1000.0, "1e3", "NaN")),
    (("true", "-0.5", "true", '"7"'), ("true", -0.5, True, "7")),
    (('{"a":1}', "2", "7041e999", "[]"), ('{"a":1}', 2.0, "7041e999", "[]")),
    (("null", "0", "[1]", "9" * 40), ("null", 0.0, [1], "9" * 40)),
]


def test_the_annotations_decide_what_a_word_is(shared_host: LocalNode, tmp_path: Path) -> None:
    (tmp_path / "words.py").write_text(AGENT)
    muster(shared_host, "run", str(tmp_path / "words.py"))
    for words, _ in CASES:
        data = map("{}={}".format, ("text", "number", "untyped", "maybe"), words)
        muster(shared_host, "signals", "send", "app.release.built", *data)

    def seen() -> list[str]:
        return list(json.loads(muster(shared_host, "call", "words", "seen", "--json"))["value"])

    wait_for(lambda: len(seen()) == len(CASES), IN_TIME_S, "a signal is lost")
    assert seen() == [repr(values) for _, values in CASES]
