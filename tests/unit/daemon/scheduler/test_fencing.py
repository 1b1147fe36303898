"""When an unresponsive host is fenced, and who waits for that."""

from __future__ import annotations

import pytest

from muster_protocol.control.programs import InstanceRow
from muster_protocol.errors import Refused, UsageError
from muster_protocol.programs.exchange import EXPIRY_TIMEOUT_S
from muster_protocol.programs.records import Fence, Program, StoredRecord, Task
from muster_protocol.scheduler.fencing import RETRY_INTERVAL_S, UnresponsiveHost, to_try
from muster_protocol.types import NodeId
from muster_simulator.machines.worker_hosts import WorkerHost
from testkit.program_cluster import ProgramsDaemon

WEB = Program(task=Task(command=("serve",)), fence=True, prefer=("h1",))
MOVED_S = EXPIRY_TIMEOUT_S + 10.0


class Site:
    """Three hosts. The program runs on the second one, which hangs."""

    def __init__(self) -> None:
        self.daemon = ProgramsDaemon()
        self.holder: WorkerHost = self.daemon.cluster.hosts[1]

    async def begin(self, program: Program = WEB, *, hangs: bool = True) -> None:
        await self.daemon.ask("programs.put", name="web", program=program)
        self.daemon.run(5.0)
        assert (await self.copy()).node == "h1"
        if hangs:
            self.daemon.cluster.fall_asleep(self.holder, is_paused=False)

    async def copy(self) -> InstanceRow:
        """The row of its only instance."""
        (program,) = (await self.daemon.ask("programs.list")).programs
        (copy,) = program.copies
        assert isinstance(copy, InstanceRow)
        return copy

    @property
    def was_cut_off(self) -> bool:
        return self.holder.boots > 0


async def test_a_hanging_host_is_fenced_before_its_program_starts_elsewhere() -> None:
    here = Site()
    await here.begin()
    here.daemon.run(EXPIRY_TIMEOUT_S + 0.3)
    assert (await here.copy()).note.startswith("h1 is unresponsive, and is fenced before")
    here.daemon.run(10.0)
    assert here.was_cut_off
    assert (await here.copy()).node in ("h0", "h2")
    (row,) = (await here.daemon.ask("hosts.fences")).fences
    assert (row.node, row.why, row.programs) == ("h1", "", [])


async def test_a_program_without_fence_never_waits() -> None:
    here = Site()
    await here.begin(Program(task=WEB.task, prefer=WEB.prefer))
    here.daemon.run(MOVED_S)
    assert not here.was_cut_off
    assert (await here.copy()).node in ("h0", "h2")


async def test_no_host_is_fenced_for_a_program_that_no_other_host_can_run() -> None:
    here = Site()
    await here.begin(Program(task=WEB.task, on=("h1",), fence=True))
    here.daemon.run(3 * MOVED_S)
    assert not here.was_cut_off
    assert (await here.copy()).state == "waiting"


async def test_no_host_is_fenced_whose_worker_ends_gracefully() -> None:
    here = Site()
    await here.begin(hangs=False)
    here.daemon.cluster.stop_worker(here.holder)
    here.daemon.run(2.0)
    assert (await here.copy()).node in ("h0", "h2")
    here.daemon.run(MOVED_S)
    assert not here.was_cut_off


async def test_a_stopped_program_needs_no_switch_until_it_starts_again() -> None:
    here = Site()
    await here.begin()
    await here.daemon.ask("programs.stop", name="web")
    here.daemon.run(MOVED_S)
    assert not here.was_cut_off
    await here.daemon.ask("programs.start", name="web")
    here.daemon.run(10.0)
    assert here.was_cut_off
    assert (await here.copy()).node in ("h0", "h2")


@pytest.mark.parametrize("after_s", [1.0, EXPIRY_TIMEOUT_S + 0.3])
async def test_a_removed_program_may_not_start_anew_beside_its_hanging_host(after_s: float) -> None:
    here = Site()
    await here.begin()
    here.daemon.run(after_s)
    await here.daemon.ask("programs.remove", name="web")
    here.daemon.run(EXPIRY_TIMEOUT_S)
    assert (await here.daemon.ask("programs.list")).programs == []
    was_cut_off = here.was_cut_off
    await here.daemon.ask("programs.put", name="web", program=WEB)
    here.daemon.run(0.1)
    assert was_cut_off or (await here.copy()).state == "waiting"
    here.daemon.run(10.0)
    assert here.was_cut_off
    assert (await here.copy()).node in ("h0", "h1", "h2")


async def test_nobody_confirms_that_a_host_is_off_which_answers() -> None:
    here = Site()
    await here.begin()
    here.daemon.run(EXPIRY_TIMEOUT_S + 0.3)
    with pytest.raises(Refused, match="no program waits until h2 is fenced"):
        await here.daemon.ask("hosts.confirm", node="h2")
    with pytest.raises(Refused, match="h1 is not off, because its musterd answers"):
        await here.daemon.ask("hosts.confirm", node="h1")


@pytest.mark.parametrize("many", [{"everywhere": True}, {"at_boot": True}, {}])
async def test_programs_that_may_run_twice_have_no_fence(many: dict[str, bool]) -> None:
    program = Program(task=Task(command=("x",), may_overlap=not many), fence=True, **many)
    with pytest.raises(UsageError, match="`fence` is for a program that may run once only"):
        await ProgramsDaemon().ask("programs.put", name="web", program=program)


def test_a_failed_attempt_is_repeated_after_a_backoff_and_another_session_at_once() -> None:
    node = NodeId("1" * 32)
    fences = {node: StoredRecord(5, Fence(session="a", wall=100.0, why="no answer"))}

    def tries(session: str, wall: float) -> bool:
        return bool(list(to_try({node: UnresponsiveHost(node, session, ("web",))}, fences, wall)))

    assert not tries("a", 100.0 + RETRY_INTERVAL_S - 1.0)
    assert tries("a", 100.0 + RETRY_INTERVAL_S)
    assert tries("a", 50.0), "the clock was set back"
    assert tries("b", 101.0)
