"""The previous release reads the datetimes that this one saves with their offsets."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from muster.runtime._saved_form import SavedForm, saved_arguments
from muster_protocol.agents.state import SavedState, SavedTimer
from muster_protocol.base.wire.framing import encode
from testkit.releases import environment

AGENT = """
from datetime import datetime
from typing import Any
import msgspec
import muster

class State(msgspec.Struct):
    due: datetime | None = None
    by_time: dict[datetime, list[datetime]] = {}
    loose: Any = None

class Orders(muster.Agent):
    state: State
    entry_schema = State

    @muster.action
    def remind(self, at: datetime) -> None: ...

agent = Orders()
march = datetime.fromisoformat("2027-03-01T08:00+09:00")
"""

READ = """
import sys
from muster.agents.process.lifecycle import restored
from muster_protocol.agents.state import SavedState

saved, entry = msgspec.msgpack.decode(sys.stdin.buffer.read(), type=tuple[SavedState, bytes])
agent.own_entries.encoded["a"] = entry
for state in (restored(saved, agent), agent.own_entries["a"]):
    ((key, (value,)),) = state.by_time.items()
    print(*(f"{each:%d%z}" for each in (state.due, value, key, state.loose)))
print(f"{agent.action('remind').validate(saved.timers[0].params, allow_unknown=False).at:%d%z}")
"""
"""Code of that release: it loads the state, an entry and the argument of a planned action."""


@pytest.mark.slow
def test_the_previous_release_reads_saved_offsets(previous: Path) -> None:
    names: dict[str, Any] = {}
    exec(compile(AGENT, "orders.py", "exec", dont_inherit=True), names)  # both releases run it
    agent, march = names["agent"], names["march"]
    agent.state = agent.own_entries["a"] = names["State"](march, {march: [march]}, march)
    timer = SavedTimer(0.0, "remind", saved_arguments(agent, "remind", {"at": march}))
    saved = SavedState(1, "a", SavedForm().settle(agent), (timer,))
    read = subprocess.run(
        [sys.executable, "-c", AGENT + READ],
        input=encode((saved, agent.own_entries.encoded["a"])),
        env=environment(previous),
        capture_output=True,
        check=True,
    )
    assert read.stderr == b"", "it finds no unknown field"
    days = ["01+0900 01+0900 28+0000 28+0000"] * 2 + ["01+0900"]
    assert read.stdout.decode().splitlines() == days
