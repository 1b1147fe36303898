"""Unresponsive hosts are fenced before programs with `fence` start elsewhere: simulated nodes."""

from __future__ import annotations

from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager
from typing import Any

import pytest
import trio

from muster.base.operator_commands import CommandResult
from muster_protocol.errors import Refused
from muster_protocol.programs.exchange import EXPIRY_TIMEOUT_S
from muster_protocol.scheduler.fencing import RETRY_INTERVAL_S
from simulation.test_programs import MOVED_S, Site, site
from testkit.control import ask
from testkit.node_cluster import SimNode

pytestmark = pytest.mark.slow


class Switch:
    """A power switch for all hosts. It takes `takes_s`, and ends with `code`."""

    def __init__(self, here: Site) -> None:
        self.here = here
        self.code = 0
        self.takes_s = 2.0
        self.used: list[str] = []
        self.variables: Mapping[str, str] = {}

    async def run(
        self, command: Sequence[str], *, variables: Mapping[str, str], awaits_background: bool
    ) -> CommandResult:
        assert (command, awaits_background) == (("off",), True)
        self.variables = variables
        self.used.append(variables["MUSTER_NODE"])
        await trio.sleep(self.takes_s)
        if self.code == 0:
            await self.here.cluster.power_off(self.host(variables["MUSTER_NODE"]))
        return CommandResult(self.code, "", "no answer" if self.code else "")

    def host(self, name: str) -> SimNode:
        return next(sim for sim in self.here.cluster.nodes if sim.name == name)


@asynccontextmanager
async def fenced(
    monkeypatch: pytest.MonkeyPatch, *, names: Sequence[str] = ("web",), leads: bool = False
) -> AsyncIterator[tuple[Site, Switch, SimNode]]:
    """A site with a switch, whose programs run on one host. `leads`: on that of the leader."""
    async with site(fencing__command=("off",)) as here:
        switch = Switch(here)
        monkeypatch.setattr("muster.scheduler.fencing.run_command", switch.run)
        leader = here.cluster.leader()
        assert leader is not None
        holder = next(sim for sim in here.cluster.nodes if (sim is leader) == leads)
        for name in names:
            program: Any = {"task": {"command": ("x",)}, "fence": True, "prefer": (holder.name,)}
            await here.ask(leader, "programs.put", name=name, program=program)
            await here.cluster.until(lambda: here.on(name) == [holder])  # noqa: B023
        await trio.sleep(3.0)
        yield here, switch, holder


def hang(here: Site, holder: SimNode) -> None:
    """This host becomes unresponsive. A moment later it could go on as if nothing had happened."""
    for other in here.cluster.nodes:
        if other is not holder:
            here.cluster.fabric.cut(holder.host.ip, other.host.ip)


@pytest.mark.parametrize("leads", [False, True])
async def test_an_unresponsive_host_is_fenced_once_before_its_programs_start_elsewhere(
    leads: bool, monkeypatch: pytest.MonkeyPatch, autojump_clock: object
) -> None:
    async with fenced(monkeypatch, names=("web", "db"), leads=leads) as (here, switch, holder):
        hang(here, holder)
        await here.cluster.until(lambda: switch.used, MOVED_S + 3.0)
        assert here.on() == here.on("db") == []
        assert await here.cluster.until(lambda: here.on() and here.on("db")) >= switch.takes_s
        await trio.sleep(2 * EXPIRY_TIMEOUT_S)
        assert switch.used == [holder.name]
        assert switch.variables["MUSTER_PROGRAMS"] == "db web"
        assert switch.variables["MUSTER_ADDRESS"] == holder.host.ip
        leader = here.on()[0]
        events = [event.words for event in leader.running.event_store.events()]
        assert f"{holder.name} was unresponsive, and is fenced" in events


async def test_a_program_waits_while_the_command_fails_and_operators_hear_why(
    monkeypatch: pytest.MonkeyPatch, autojump_clock: object
) -> None:
    async with fenced(monkeypatch) as (here, switch, holder):
        switch.code = 1
        hang(here, holder)
        await here.cluster.until(lambda: len(switch.used) == 2, MOVED_S + 2 * RETRY_INTERVAL_S)
        other = next(sim for sim in here.cluster.nodes if sim is not holder)
        assert here.on() == []
        (row,) = (await here.ask(other, "programs.list")).programs
        why = "off ended with exit code 1: no answer"
        assert (
            row.copies[0].note == f"{holder.name} is unresponsive, and could not be fenced: {why}"
        )
        await trio.sleep(30.0)
        problems = {row.key: row for row in (await ask(other, "alerts")).alarms}
        assert problems[f"fence:{holder.name}"].next.endswith(
            f"muster fence --confirmed {holder.name}"
        )
        assert "program:web" not in problems
        await here.ask(other, "hosts.confirm", node=holder.name)
        await here.cluster.until(here.on)
        assert here.on() != [holder]


async def test_a_person_may_be_faster_than_the_command(
    monkeypatch: pytest.MonkeyPatch, autojump_clock: object
) -> None:
    async with fenced(monkeypatch) as (here, switch, holder):
        switch.code = 1
        switch.takes_s = 20.0
        hang(here, holder)
        await here.cluster.until(lambda: switch.used, MOVED_S)
        other = next(sim for sim in here.cluster.nodes if sim is not holder)
        await here.ask(other, "hosts.confirm", node=holder.name)
        await here.cluster.until(here.on)
        await trio.sleep(switch.takes_s + RETRY_INTERVAL_S)
        assert switch.used == [holder.name]
        (row,) = (await here.ask(other, "hosts.fences")).fences
        assert (row.node, row.why) == (holder.name, "")


async def test_a_program_takes_its_data_along_once_its_host_is_cut_off(
    monkeypatch: pytest.MonkeyPatch, autojump_clock: object
) -> None:
    async with site(fencing__command=("off",)) as here:
        switch = Switch(here)
        monkeypatch.setattr("muster.scheduler.fencing.run_command", switch.run)
        holder = here.cluster.nodes[0]
        task = {"command": ("x",), "data": "/srv/wiki"}
        program = {"task": task, "data": {"every_s": 5.0}, "prefer": (holder.name,), "fence": True}
        await here.ask(holder, "programs.put", name="wiki", program=program)
        await here.cluster.until(lambda: here.on("wiki") == [holder])
        await trio.sleep(20.0)
        hang(here, holder)
        await here.cluster.until(lambda: here.on("wiki") not in ([], [holder]), 2 * MOVED_S)
        assert switch.used == [holder.name]


async def test_the_next_leader_cuts_off_a_host_if_the_last_one_could_not_finish(
    monkeypatch: pytest.MonkeyPatch, autojump_clock: object
) -> None:
    async with fenced(monkeypatch) as (here, switch, holder):
        switch.takes_s = 20.0
        leader = here.cluster.leader()
        assert leader is not None
        hang(here, holder)
        await here.cluster.until(lambda: switch.used, MOVED_S)
        here.cluster.fabric.heal_all()
        await here.cluster.power_off(holder)
        await here.ask(leader, "programs.list")
        await here.cluster.crash(leader)
        await here.cluster.start(leader)
        await here.cluster.until(here.on, 60.0)
        assert switch.used == [holder.name] * 2


async def test_a_host_that_comes_back_by_itself_is_not_cut_off(
    monkeypatch: pytest.MonkeyPatch, autojump_clock: object
) -> None:
    async with fenced(monkeypatch) as (here, switch, holder):
        switch.code = 1
        hang(here, holder)
        await here.cluster.until(lambda: switch.used, MOVED_S)
        here.cluster.fabric.heal_all()
        await here.cluster.until(here.on, 20.0)
        await trio.sleep(2 * RETRY_INTERVAL_S)
        assert len(switch.used) == 1
        with pytest.raises(Refused, match="no program waits"):
            await here.ask(holder, "hosts.confirm", node=holder.name)


async def test_a_host_whose_worker_was_killed_is_not_cut_off(
    monkeypatch: pytest.MonkeyPatch, autojump_clock: object
) -> None:
    async with fenced(monkeypatch) as (here, switch, holder):
        here.workers.kill_worker(here.workers.host(holder))
        await here.runs()
        await trio.sleep(2 * EXPIRY_TIMEOUT_S)
        assert switch.used == []


@pytest.mark.parametrize("seed", ["1", "2", "3"])
async def test_a_short_outage_fences_nobody_with_fast_failover(
    seed: str, monkeypatch: pytest.MonkeyPatch, autojump_clock: object
) -> None:
    """Seen: after an outage of 3 s, two of three healthy hosts were powered off."""
    async with site(fencing__command=("off",), cluster__failover="fast", seed=seed) as here:
        switch = Switch(here)
        monkeypatch.setattr("muster.scheduler.fencing.run_command", switch.run)
        nodes = here.cluster.nodes
        await trio.sleep(13.0)
        for sim in nodes:
            program: Any = {"task": {"command": ("x",)}, "fence": True, "prefer": (sim.name,)}
            await here.ask(sim, "programs.put", name=sim.name, program=program)
        for out_s in (2.5, 3.0, 4.0, 5.0):
            await trio.sleep(20.0)
            for sim in nodes:
                hang(here, sim)
            await trio.sleep(out_s)
            here.cluster.fabric.paths.heal_all()
        await trio.sleep(20.0)
        assert (switch.used, len(here.workers.running())) == ([], 3)
        holder = here.on("n1")[0]
        hang(here, holder)
        assert 9.5 < await here.cluster.until(lambda: switch.used) < 11.0
