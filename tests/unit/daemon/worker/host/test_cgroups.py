"""What the kernel reports about a control group."""

from __future__ import annotations

import signal
from collections.abc import Callable
from pathlib import Path

import pytest
from msgspec.structs import replace

from muster.base.world import BootClock
from muster.worker.host.cgroups import LIMITS, Cgroup, Cgroups
from muster.worker.host.host_command import ProcessSpec
from muster.worker.host.process_tags import ProcessTags
from muster.worker.host.processes import Processes


@pytest.mark.parametrize(
    ("oom", "oom_kill", "limit", "why"),
    [
        (0, 0, "52428800", ""),
        (1, 1, "52428800", "it needed more than its 50 MiB"),
        (0, 1, "52428800", "this host ran out of memory"),
        (0, 1, "max", "this host ran out of memory"),
    ],
)
def test_a_lack_of_memory_is_reported(
    tmp_path: Path, oom: int, oom_kill: int, limit: str, why: str
) -> None:
    (tmp_path / "memory.events").write_text(f"low 0\nmax 9\noom {oom}\noom_kill {oom_kill}\n")
    (tmp_path / "memory.max").write_text(f"{limit}\n")
    result = Cgroup(tmp_path, ProcessTags(tmp_path, BootClock()).new("web")).why_killed()
    assert result.startswith(why)
    assert bool(result) == bool(why)


def test_a_group_goes_with_the_groups_that_its_program_has_made(cgroups: Cgroups) -> None:
    group = cgroups.make("web")
    (group.path / "a/b").mkdir(parents=True)
    group.remove()
    assert not group.path.exists()


@pytest.fixture
def limited(cgroups: Cgroups) -> Processes:
    """Commands on a kernel that limits them, such as that of Debian 12."""
    if missing := set(LIMITS) - set(cgroups.limits):
        pytest.skip(f"control groups of version 2 do not limit {' and '.join(sorted(missing))}")
    return Processes(clock=BootClock(), lock=-1, cgroups=cgroups)


async def test_a_command_ends_when_it_needs_more_memory_than_it_may(
    limited: Processes, shell: Callable[[str], ProcessSpec]
) -> None:
    greedy = replace(shell("tail /dev/zero; echo it goes on"), memory_bytes_max=50 * 2**20)
    running = limited.start(greedy)
    assert [chunk async for chunk in running.output] == []
    ended = await running.wait()
    assert (ended.code, ended.why) == (-signal.SIGKILL, "it needed more than its 50 MiB of memory")
    await running.output.aclose()


def test_a_member_has_its_limits_below_its_parent(cgroups: Cgroups) -> None:
    if "memory" not in cgroups.limits:
        pytest.skip("control groups of version 2 do not limit memory")
    parent = cgroups.make_parent("shop")
    member = cgroups.make("shop", memory_bytes=2**26, parent=parent.path)
    assert (member.path / "memory.max").read_text() == f"{2**26}\n"
    assert (parent.path / "memory.oom.group").read_text() == "0\n", "the others run on"


def test_the_kill_of_a_guest_neither_ends_its_program_nor_explains_its_end(tmp_path: Path) -> None:
    group = Cgroup(tmp_path, ProcessTags(tmp_path, BootClock()).new("web"))
    (tmp_path / "memory.max").write_text("52428800\n")
    (tmp_path / "memory.events").write_text("oom 0\noom_kill 0\n")
    group.share(has_guests=True)
    assert (tmp_path / "memory.oom.group").read_text() == "0"
    (tmp_path / "memory.events").write_text("oom 1\noom_kill 1\n")
    group.share(has_guests=False)
    assert (tmp_path / "memory.oom.group").read_text() == "1"
    assert not group.why_killed()
    assert group.why_killed(has_sigkill=True)
