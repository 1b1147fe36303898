"""How much memory and processor time instances use, as the kernel counts it."""

from __future__ import annotations

import shlex
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from muster.worker.host.host_command import ProcessSpec
from muster.worker.host.processes import Processes
from muster.worker.host.usage import Meter, totals
from muster_protocol.programs.exchange import Usage
from testkit.peer_nodes import until

MIB = 2**20

HELD_BYTES = 50_000_000

COMMAND = f"""
{shlex.quote(sys.executable)} -IS -c '
import time
held = b"x" * {{size}}
print("up", flush=True)
while True: {{step}}' & wait
"""
"""Both commands run Python, so its own size does not count in their difference."""


async def test_all_processes_of_a_command_count(
    processes: Processes, shell: Callable[[str], ProcessSpec]
) -> None:
    busy = processes.start(shell(COMMAND.format(size=HELD_BYTES, step="pass")))
    idle = processes.start(shell(COMMAND.format(size=0, step="time.sleep(60)")))
    meter = Meter()
    sources = {1: busy.source, 2: idle.source, 3: idle.source}

    def busy_is_ahead() -> bool:
        """The start of the idle command takes some processor time, too."""
        usage = meter.measure(sources, now=1.0)
        return (usage[1].cores or 0.0) > 4 * (usage[2].cores or 0.0)

    async with busy.output, idle.output:
        assert await busy.output.receive_some()
        assert await idle.output.receive_some()
        assert meter.measure(sources, now=0.0)[1].cores is None, "one measurement is not enough"
        await until(busy_is_ahead)
        usage = meter.measure(sources, now=1.0)
        assert usage[2] == usage[3]
        idle_bytes = 2 * (usage[2].memory_bytes or 0)
        assert (usage[1].memory_bytes or 0) - idle_bytes == pytest.approx(HELD_BYTES, rel=0.2)
        for running in (busy, idle):
            running.kill()
            await running.wait()
    assert meter.measure(sources, now=2.0) in ({}, dict.fromkeys(sources, Usage(0, 0.0)))


def test_a_control_group_counts_without_page_cache(tmp_path: Path) -> None:
    def uses(memory: int, cached: int, cpu_s: int) -> None:
        (tmp_path / "memory.current").write_text(f"{memory * MIB}\n")
        (tmp_path / "memory.stat").write_text(f"file 9\ninactive_file {cached * MIB}\n")
        (tmp_path / "cpu.stat").write_text(f"usage_usec {cpu_s * 1_000_000}\nuser_usec 1\n")

    meter = Meter()
    found = []
    for at in range(0, 70, 10):
        uses(memory=1_000, cached=800, cpu_s=2 * min(at, 30))
        found.append(meter.measure({7: tmp_path}, now=at)[7])
    assert {usage.memory_bytes for usage in found} == {210_000_000}
    assert [usage.cores for usage in found] == [None, 2.0, 2.0, 2.0, 1.33, 0.67, 0.0]


def test_instances_with_one_process_share_it(tmp_path: Path) -> None:
    (tmp_path / "memory.current").write_text("90000000")
    (tmp_path / "memory.stat").touch()
    (tmp_path / "cpu.stat").write_text("usage_usec 0")
    found = Meter().measure(dict.fromkeys(range(3), tmp_path), now=0.0)
    assert found == dict.fromkeys(range(3), Usage(30_000_000))


def test_the_members_of_a_group_are_added_up() -> None:
    parts = {(7, 0): Usage(100, 0.1), (7, 1): Usage(50, None), (7, 2): Usage(1, 0.25)}
    assert totals({**parts, (8, 0): Usage(5)}) == {7: Usage(151, 0.35), 8: Usage(5)}
