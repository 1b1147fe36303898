"""An earlier release takes a variable over, and goes on with what this one has learned."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path
from typing import Any

import msgspec
import pytest

import muster
from muster.testing import AgentHarness, simulate
from muster_protocol.base.wire.framing import encode
from testkit.releases import environment

TAKE_OVER = """
import sys
import muster
from muster.testing import AgentHarness, simulate
from muster.worker.agents.life import restored
from muster_protocol.agents.state import SavedState

class Level(muster.Variable):
    values = muster.Number(1, 9)

async def scenario():
    level = Level()
    level.state = restored(SavedState(1, "a", sys.stdin.buffer.read()), level)
    async with AgentHarness(level) as level:
        print([row["value"] for row in await level.call("Tried")], await level.call("Get"))

simulate(scenario)
"""
"""Code of that release."""


class Level(muster.Variable):
    values = muster.Number(1, 9)


def test_an_earlier_release_keeps_what_a_variable_has_learned(before_volumes: Path) -> None:
    states: list[Any] = []

    async def scenario() -> None:
        async with AgentHarness(Level()) as level:
            for value in (1, 7, 3):
                await level.call("Feedback", value=value, result=value / 10)
            assert await level.call("Set") == 7
            states.append(level.agent.state)

    simulate(scenario)
    taken = subprocess.run(
        [sys.executable, "-c", TAKE_OVER],
        input=encode(states[0]),
        env=environment(before_volumes),
        capture_output=True,
        check=False,
    )
    assert taken.stdout.decode() == "[7, 3, 1] 7\n", taken.stderr.decode()
    assert msgspec.msgpack.decode(encode(states[0])).keys() == {"value", "is_kept", "known"}


HEAT = """
import sys
import msgspec
import muster
from muster.testing import AgentHarness, simulate

class Heat(muster.Variable):
    values = muster.Number(0.0, 1.0)

async def scenario():
    saved = msgspec.msgpack.decode(sys.stdin.buffer.read())
    async with AgentHarness(Heat(state=saved)) as heat:
        assert saved is None or len(await heat.call("Tried")) == int(sys.argv[1])
        await heat.call("Feedback", value=1.0, result=0.9)
        await heat.call("Set")
        sys.stdout.buffer.write(msgspec.msgpack.encode(heat.agent.state))

simulate(scenario)
"""
"""Code of each release with variables: it opens a state, if it gets one, and saves the next."""


class Heat(muster.Variable):
    values = muster.Number(0.0, 1.0)


def run_with(release: Path, state: Any, rows: int = 0) -> Any:
    done = subprocess.run(
        [sys.executable, "-c", HEAT, str(rows)],
        input=encode(state),
        env=environment(release),
        capture_output=True,
        check=False,
    )
    assert done.returncode == 0, done.stderr.decode()
    return msgspec.msgpack.decode(done.stdout)


@pytest.mark.parametrize("release", ["before_volumes", "before_roles", "previous"])
def test_a_stored_variable_keeps_its_results_its_pin_and_its_step(
    release: str, request: pytest.FixtureRequest
) -> None:
    saved = run_with(request.getfixturevalue(release), None)

    async def scenario() -> None:
        async with AgentHarness(Heat(state=saved)) as heat:
            assert await heat.call("Tried") == [{"value": 1.0, "mean": 0.9, "results": 1}]
            assert await heat.call("Feedback", value=0.0, result=True) == 1.0
            with pytest.raises(muster.UsageError, match=r"in steps of 1$"):
                await heat.call("Set", value=0.5)

    simulate(scenario)


@pytest.mark.parametrize("has_entries", [True, False])
def test_trials_count_once_after_a_move_to_the_previous_release_and_back(
    previous: Path, has_entries: bool
) -> None:
    def in_mixed_cluster(state: Any = None) -> Heat:
        heat = Heat(state=state)
        heat.has_fine_steps = False
        heat.own_entries.why_not = "" if has_entries else "as with --when-alone keep"
        return heat

    async def scenario() -> None:
        async with AgentHarness(in_mixed_cluster()) as heat:
            told, still_open = [(await heat.call("Ask"))["id"] for _ in range(2)]
            assert await heat.call("Tell", id=told, result=False)
            await heat.advance(60.0)
            back = in_mixed_cluster(run_with(previous, heat.agent.state, rows=1))
            back.own_entries.encoded = heat.agent.own_entries.encoded
            async with AgentHarness(back, seed="1") as again:
                assert [row["value"] for row in await again.call("Tried")] == [1.0, 0.0]
                if has_entries:
                    assert not await again.call("Tell", id=told, result=False)
                    assert await again.call("Tell", id=still_open, result=False)
                else:
                    with pytest.raises(muster.Refused, match="too old"):
                        await again.call("Tell", id=told, result=False)
                assert await again.call("Tell", id=(await again.call("Ask"))["id"], result=1)

    simulate(scenario)
