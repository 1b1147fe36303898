"""Random runs of groups. `test_programs` has groups on whole nodes."""

from __future__ import annotations

import random

import pytest
import trio

from muster.worker.groups.member import Member, Shared
from muster_protocol.programs.exchange import RunInstance
from muster_protocol.programs.records import Task
from muster_simulator.checkers.violated import Violated
from muster_simulator.clock import SimClock
from muster_simulator.groups import SimGroup
from muster_simulator.program_operator import GROUP

RUN = RunInstance("shop", "0", 7, 1, Task(members=GROUP))


@pytest.mark.parametrize("seed", range(1, 30))
async def test_a_group_holds_whenever_it_has_to_stop(seed: int, autojump_clock: object) -> None:
    rng = random.Random(seed)
    clock = SimClock()
    ended: list[int] = []
    group = SimGroup(RUN, clock=clock, rng=rng, report=str)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(group.run, ended.append)
        await clock.sleep(rng.uniform(0.0, 12.0))
        if rng.random() < 0.5:
            clock.pause()
            await trio.sleep(rng.uniform(0.0, 12.0))
            clock.resume()
        group.group.ask_to_stop()
        await clock.sleep(rng.uniform(0.0, 5.0))
        group.group.kill()
        await clock.sleep(0.2)
        assert len(ended) == 1


async def test_a_member_that_starts_too_early_is_a_violation() -> None:
    group = SimGroup(RUN, clock=SimClock(), rng=random.Random(1), report=str)
    with pytest.raises(Violated, match="web of shop starts after"):
        await group._run_member(Member(RUN, "web", Shared(), print))
