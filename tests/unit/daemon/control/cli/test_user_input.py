"""One nesting depth holds for all input, and words of all languages are text."""

from __future__ import annotations

import contextlib
import functools
import json
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest

from muster.agents.handlers.calls import AgentHandlers
from muster.base.config.text_files import parse_toml
from muster.client.shared_values import Values
from muster_protocol.access.rights import ADMIN
from muster_protocol.agents.jobs import JobRow, QueueView
from muster_protocol.base.wire.framing import encoded
from muster_protocol.control.methods import DoneResult
from muster_protocol.control.programs import AgentCallParams, CallResult
from muster_protocol.errors import UsageError
from muster_protocol.limits import DEPTH_MAX
from muster_protocol.programs.agent_names import is_key
from muster_protocol.shared.entries import ElementKey, Replica
from muster_protocol.shared.values import VALUE, Writer
from muster_protocol.signals import signal
from testkit.commandline import muster
from testkit.fake_daemon import FakeDaemon
from testkit.fake_node import FakeNode

TOO_DEEP = f"nested more than {DEPTH_MAX} levels deep"


class Box(msgspec.Struct):
    inside: Any


def nested(depth: int, wrap=lambda inner: [inner]) -> Any:
    return functools.reduce(lambda inner, _: wrap(inner), range(depth), 1)


def call(value: Any) -> None:
    """A call as the daemon gets it from any client."""
    answers = []
    calling = SimpleNamespace(begin=lambda call, answer, *, deadline: None)
    calling.steps = contextlib.nullcontext()
    calling.has_version = lambda version: True
    node = FakeNode(clock=SimpleNamespace(now=lambda: 0.0), caller=lambda: calling)
    params = AgentCallParams(name="it", action="put", session="5" * 32, params={"data": value})
    AgentHandlers(node, Any).programs_call(
        [
            SimpleNamespace(
                params=params, caller=SimpleNamespace(rights=ADMIN), answer=answers.append
            )
        ]
    )
    if answers:
        raise answers[0]


def emit(value: Any) -> None:
    sent = signal.Signal(id="1", source="test", type="a.b", time=0.0, data={"field": value})
    signal.check_readable(sent)


ENTRANCES = {
    "parameter": lambda depth: call(nested(depth)),
    "answer": lambda depth: encoded(nested(depth, lambda inner: {"a": inner}), "the answer"),
    "state": lambda depth: encoded(nested(depth, Box), "the state"),
    "signal": lambda depth: emit(nested(depth)),
    "shared": lambda depth: Values("key", Any).text(nested(depth)),
    "toml": lambda depth: parse_toml(f"a = {'{a = ' * depth}1{'}' * depth}", "file"),
}


@pytest.mark.parametrize("enter", ENTRANCES.values(), ids=ENTRANCES)
def test_one_depth_holds_wherever_a_value_enters(enter) -> None:
    enter(DEPTH_MAX)
    for depth in (DEPTH_MAX + 1, 5_000):
        with pytest.raises(UsageError, match=TOO_DEEP):
            enter(depth)


@pytest.mark.parametrize("words", [("call", "it", "put"), ("signals", "send", "a.b")])
def test_the_same_depth_holds_for_json_on_the_command_line(daemon: FakeDaemon, words) -> None:
    daemon.answers("programs.call", CallResult())
    daemon.answers("signals.send", DoneResult(message="sent"))

    def send(depth: int) -> tuple[int, str]:
        outcome = muster(*words, f"data={'[' * depth}{']' * depth}", "--socket", str(daemon.path))
        return outcome.code, outcome.stderr

    assert send(DEPTH_MAX) == (0, "")
    assert send(DEPTH_MAX + 1) == send(50_000) == (2, f"muster: data is {TOO_DEEP}\n")


def real_muster(daemon: FakeDaemon, *words: str, **variables: str) -> str:
    command = [Path(sys.executable).with_name("muster"), "--socket", daemon.path, *words]
    done = subprocess.run(command, env=variables, capture_output=True, text=True, check=False)
    assert (done.returncode, done.stderr) == (0, "")
    return done.stdout


@pytest.mark.slow
def test_a_deeper_job_of_an_older_release_is_still_printed(daemon: FakeDaemon) -> None:
    data = msgspec.Raw(b"\x91" * 900 + b"\x01")
    view = QueueView({"waiting": 1}, 100, 0.0, [JobRow("7", "waiting", 0.0, data=data)])
    daemon.answers("programs.call", CallResult(value=view))
    printed = "".join(real_muster(daemon, "queue", "mails", "--json").split())
    assert f"{'[' * 900}1{']' * 900}" in printed


def test_accents_are_text_in_the_locale_c(daemon: FakeDaemon) -> None:
    daemon.answers("programs.call", CallResult(value="café"))
    items = real_muster(daemon, "call", "it", "put", "a=café", "--json", LC_ALL="C", PYTHONUTF8="0")
    assert daemon.params("programs.call")[0].params == {"a": "café"}
    assert json.loads(items)["value"] == "café"


def test_a_key_may_have_joiners_but_no_control_characters() -> None:
    persian = "\u0645\u06cc\u200c\u0631\u0648\u0645"
    assert is_key(persian)
    Writer(Replica(), b"life", "n1").put(ElementKey(VALUE, persian), "1", 0.0)
    assert not any(map(is_key, ("a\u200c\n", "a\u202e", "a\ud800")))
