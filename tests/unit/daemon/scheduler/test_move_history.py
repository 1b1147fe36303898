"""The history of moves, as it follows from the leader's signals."""

from __future__ import annotations

import pytest

from muster.scheduler.handlers.moves import moves_result
from muster.scheduler.move_history import Moved, MoveHistory, Moving
from muster.testing import WALL_EPOCH_S, AgentHarness
from muster_protocol.effects import Emit, Notify
from muster_protocol.programs.exchange import InstanceState, Phase
from muster_protocol.programs.records import Allocation
from muster_protocol.scheduler.overview import InstanceView, Overview

WEB = {"name": "web", "slot": "0"}


class Leader:
    """Answers what this node asks the leader."""

    def __init__(self) -> None:
        self.overview: Overview | None = None

    async def __call__(self) -> Overview | None:
        return self.overview


@pytest.fixture
def leader() -> Leader:
    return Leader()


@pytest.fixture
def agent(leader: Leader) -> MoveHistory:
    return MoveHistory(overview=leader, wall=lambda: WALL_EPOCH_S)


async def tell(harness: AgentHarness, what: str, **more: object) -> None:
    await harness.send(Emit(f"cluster.agent.{what}", {**WEB, **more}))


async def test_a_move_is_in_progress_until_the_instance_runs(
    agent: MoveHistory, autojump_clock: object
) -> None:
    async with AgentHarness(agent) as harness:
        await tell(harness, "displaced", node="n1", why="its host is drained")
        assert agent.state.active == (
            Moving("web", "0", "n1", "its host is drained", wall=WALL_EPOCH_S),
        )
        await tell(harness, "moved", node="n2", previous="n1", is_planned=False)
        assert [row.state for row in moves_result(agent.state, {}, "").moves] == ["starting"]
        await tell(harness, "settled", node="n2", previous="n1", why="drained", took_s=0.25)
        assert agent.state.active == ()
        assert agent.state.history == (
            Moved("web", "0", "n1", "n2", "drained", 0.25, WALL_EPOCH_S),
        )


async def test_a_move_that_is_called_off_ends_too(
    agent: MoveHistory, autojump_clock: object
) -> None:
    async with AgentHarness(agent) as harness:
        await tell(harness, "displaced", node="n1")
        await tell(harness, "stayed", node="n1", why="n2 cannot run it")
        (row,) = moves_result(agent.state, {}, "web").moves
        assert (row.state, row.node, row.to, row.why) == ("stayed", "n1", "", "n2 cannot run it")
        assert moves_result(agent.state, {}, "db").moves == []


async def test_a_long_move_is_reported_once(agent: MoveHistory, autojump_clock: object) -> None:
    async with AgentHarness(agent, with_shell=True) as harness:
        agent._wall = harness.clock.wall
        await tell(harness, "displaced", node="n1")
        await harness.advance(20.0)
        assert harness.notices == []
        await harness.advance(60.0)
        (notice,) = harness.of(Notify)
        assert notice.fields == {"programs": ["web"]}


async def test_programs_that_cannot_leave_their_host_are_known(
    agent: MoveHistory, leader: Leader, autojump_clock: object
) -> None:
    leader.overview = Overview(
        is_leader=True,
        instances=(
            InstanceView("web", "0", 7, Allocation(node="n1"), note="no other host can run it"),
            InstanceView("db", "0", 8, Allocation(node="n1")),
        ),
    )
    async with AgentHarness(agent, with_shell=True) as harness:
        await harness.advance(60.0)
        assert agent.state.waiting == {"web": "no other host can run it"}


async def test_a_move_ends_although_its_leader_has_died_meanwhile(
    agent: MoveHistory, leader: Leader, autojump_clock: object
) -> None:
    """The next leader does not know that the instance has moved, and reports nothing."""
    state = InstanceState("web", "0", 7, Phase.RUNNING, 1.0)
    leader.overview = Overview(
        is_leader=True, instances=(InstanceView("web", "0", 7, Allocation(), state),)
    )
    async with AgentHarness(agent, with_shell=True) as harness:
        await tell(harness, "displaced", node="n1")
        await tell(harness, "moved", node="n2", previous="n1")
        await harness.advance(60.0)
        assert agent.state.active == ()


async def test_a_host_to_which_moves_take_long_is_known(
    agent: MoveHistory, autojump_clock: object
) -> None:
    async with AgentHarness(agent, with_shell=True) as harness:
        for node, took_s in (("n1", 0.1), ("n2", 0.2), ("n3", 8.0)):
            await tell(harness, "settled", node=node, previous="n4", took_s=took_s)
        await harness.advance(10.0)
        assert agent.state.slow == ("n3",)


async def test_a_move_reports_which_changes_are_missing(
    agent: MoveHistory, autojump_clock: object
) -> None:
    async with AgentHarness(agent) as harness:
        lost = {"lost": "changes are missing", "lost_since": 5.0, "lost_until": 9.0}
        await tell(harness, "settled", node="n2", previous="n1", why="n1 died", took_s=1.0, **lost)
        (row,) = moves_result(agent.state, {}, "").moves
        assert (row.why, row.lost_since, row.lost_until) == ("n1 died; changes are missing", 5, 9)
