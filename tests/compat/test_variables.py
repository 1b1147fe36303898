"""An earlier release takes a variable over, and goes on with what this one has learned."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path
from typing import Any

import msgspec
import pytest

import muster
from compat.test_mixed_programs import Upgrade, hosts, today
from muster.entry_points import WORKER
from muster.node.commands.local_cluster import launch, wait_for
from muster.testing import AgentHarness, simulate
from muster_protocol.base.wire.framing import encode
from testkit.daemons import IN_TIME_S
from testkit.daemons import muster as command
from testkit.releases import environment

__all__ = ["today"]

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


@pytest.mark.slow
@pytest.mark.parametrize(
    "release", ["before_volumes", "before_roles", "before_blobs", "before_keepers", "previous"]
)
def test_a_stored_variable_keeps_its_results_its_pin_and_its_step(
    release: str, request: pytest.FixtureRequest
) -> None:
    saved = run_with(request.getfixturevalue(release), None)

    async def scenario() -> None:
        async with AgentHarness(Heat(state=saved)) as heat:
            assert await heat.call("Tried") == [{"value": 1.0, "mean": 0.9, "results": 1}]
            assert await heat.call("Feedback", value=0.0, result=True) == 1.0
            if release in ("before_keepers", "previous"):  # their ranges of floats have finer steps
                await heat.call("Set", value=0.5)
                return
            with pytest.raises(muster.UsageError, match=r"in steps of 1$"):
                await heat.call("Set", value=0.5)

    simulate(scenario)


@pytest.mark.parametrize("has_entries", [True, False])
@pytest.mark.slow
def test_trials_count_once_after_a_move_to_the_previous_release_and_back(
    before_blobs: Path, has_entries: bool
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
            back = in_mixed_cluster(run_with(before_blobs, heat.agent.state, rows=1))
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


@pytest.mark.integration
@pytest.mark.timeout(600)
def test_a_variable_moves_between_real_hosts_of_both_releases(
    make_cluster: Any, before_blobs: Path, today: Path, tmp_path: Path
) -> None:
    cluster = make_cluster()
    new, old, _ = cluster.nodes
    for node in cluster.nodes:
        environ = Upgrade().install(node, today if node is new else before_blobs)
        node.start(environ | {"MUSTER_CLUSTER_AUTO_UPGRADE": "true"})
        node.worker = launch(WORKER, node.config_path, environ=environ)
    cluster.wait_for_leader()
    wait_for(lambda: hosts(new) == 3, IN_TIME_S, "not all hosts run programs")
    file = tmp_path / "heat.py"
    file.write_text(HEAT.partition("async def")[0])
    command(new, "run", str(file))
    with new.client(IN_TIME_S) as client:

        def move_to(node: Any) -> None:
            if client.call("programs.list", name="heat").programs[0].copies[0].node != node.name:
                command(new, "move", "heat", "--to", node.name)

        heat, agent = client.variable("heat"), client.agent("heat")
        move_to(new)
        trials = [heat.ask() for _ in range(8)]
        assert {trial.value for trial in trials} == {0.0, 1.0}
        assert all(trial.tell(trial.value) for trial in trials[:-1])
        move_to(old)
        assert agent.call("Set") == 1.0
        assert {row["value"] for row in agent.call("Tried")} == {0.0, 1.0}
        move_to(new)
        assert [trial.tell(trial.value) for trial in trials] == [False] * 7 + [True]
        assert heat.best() == 1.0
