"""Commands on this host: all their processes end with them, and with the worker."""

from __future__ import annotations

import contextlib
import fcntl
import os
import pwd
import signal
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

import psutil
import pytest
import trio
from msgspec.structs import replace

from hostkit.control_groups import delegated
from muster.base.world import BootClock
from muster.worker.host.cgroups import Cgroup, Cgroups
from muster.worker.host.host_command import Accounts, ProcessSpec
from muster.worker.host.ingress_command import ingress_command
from muster.worker.host.processes import IN_BACKGROUND, Processes, RunningCommand
from muster.worker.instances import CannotStart
from testkit.peer_nodes import until
from testkit.privileges import is_clone_public

Shell = Callable[[str], ProcessSpec]

FAMILY = """
trap '' TERM
sleep 1000 & echo $!
setsid sh -c 'trap "" TERM; sleep 1000 & echo $!; wait' &
sleep 0.01; wait
"""
"""Processes that ignore SIGTERM, one of them in a session of its own. Two write their ids."""


POLITE = """
trap 'echo one; exit 5' TERM
sh -c 'trap "echo two; exit" TERM; echo up; while sleep 0.01; do :; done' &
while sleep 0.01; do :; done
"""


async def lines(running: RunningCommand, count: int) -> list[str]:
    """The first lines that a command writes."""
    output = b""
    while output.count(b"\n") < count:
        chunk = await running.output.receive_some()
        assert chunk, f"it ended after {output!r}"
        output += chunk
    return output.decode().splitlines()


def is_alive(pid: int) -> bool:
    """Whether a process runs: one that has ended, and that nobody has asked about, does not."""
    try:
        stat = Path(f"/proc/{pid}/stat").read_text()
    except (FileNotFoundError, ProcessLookupError):
        return False
    return stat.rpartition(")")[2].split()[0] not in "ZX"


async def test_a_command_ends_with_its_exit_code(processes: Processes, shell: Shell) -> None:
    running = processes.start(shell("exit 3"))
    assert (await running.wait()).code == 3
    await running.output.aclose()


async def test_a_command_ends_with_its_signal(processes: Processes, shell: Shell) -> None:
    running = processes.start(shell("kill -ABRT $$"))
    assert (await running.wait()).code == -signal.SIGABRT
    await running.output.aclose()


async def test_a_request_to_stop_reaches_every_process(processes: Processes, shell: Shell) -> None:
    running = processes.start(shell(POLITE))
    assert await lines(running, 1) == ["up"]
    running.ask_to_stop()
    output = b"".join([chunk async for chunk in running.output]).split()
    assert b"one" in output
    assert b"two" in output
    assert (await running.wait()).code == 5
    await running.output.aclose()


async def test_a_stop_signal_reaches_only_the_command(processes: Processes, shell: Shell) -> None:
    script = "sleep 600 & trap 'kill -KILL $!; wait $!; exit $?' TERM; echo up; wait"
    running = processes.start(replace(shell(script), stop_signal=signal.SIGTERM))
    assert await lines(running, 1) == ["up"]
    running.ask_to_stop()
    assert (await running.wait()).code == 128 + signal.SIGKILL
    await running.output.aclose()


async def test_a_kill_ends_every_process(processes: Processes, shell: Shell) -> None:
    running = processes.start(shell(FAMILY))
    pids = [int(line) for line in await lines(running, 2)]
    running.ask_to_stop()
    assert all(map(is_alive, pids))
    running.kill()
    assert (await running.wait()).code == -signal.SIGKILL
    assert not any(map(is_alive, pids))
    running.kill()  # has no effect any more
    await running.output.aclose()


async def test_nothing_outlives_a_watchdog_that_dies_while_it_stops(processes, shell):
    command = shell("trap 'kill -KILL $$' TERM; sleep 1000 & echo $!; wait")
    watchdog = replace(ingress_command(command), argv=command.argv, account=command.account)
    running = processes.start(watchdog)
    (pid,) = await lines(running, 1)
    running.ask_to_stop()
    assert (await running.wait()).code == -signal.SIGKILL
    assert not is_alive(int(pid))
    await running.output.aclose()


@pytest.mark.parametrize("is_ours", [False, True])
async def test_only_a_foreign_kill_of_a_watchdog_may_be_blamed_on_memory(
    cgroups, shell, monkeypatch, is_ours
):
    monkeypatch.setattr(Cgroup, "why_killed", lambda _, has_sigkill: "oom" if has_sigkill else "")
    processes = Processes(clock=BootClock(), lock=-1, cgroups=cgroups)
    command = shell("sleep 1000" if is_ours else "kill -KILL $$")
    running = processes.start(replace(command, is_watchdog=True))
    if is_ours:
        running.kill()
    assert (await running.wait()).why == ("" if is_ours else "oom")
    await running.output.aclose()


@pytest.mark.slow
async def test_a_crash_is_not_blamed_on_the_processes_that_it_leaves(processes, shell):
    running = processes.start(shell("sleep 1000 & echo $!; kill -KILL $$"))
    (pid,) = await lines(running, 1)
    ended = await running.wait()
    assert (ended.code, ended.why) == (-signal.SIGKILL, "")
    assert not is_alive(int(pid))
    await running.output.aclose()


@pytest.mark.slow
async def test_a_command_that_goes_into_the_background_is_ended_with_a_hint(
    processes: Processes, shell: Shell
) -> None:
    running = processes.start(shell("sleep 1000 & echo $!"))
    (pid,) = await lines(running, 1)
    ended = await running.wait()
    assert (ended.code, ended.why) == (0, IN_BACKGROUND)
    assert not is_alive(int(pid))
    await running.output.aclose()


async def test_a_job_may_wait_for_its_background_processes(
    processes: Processes, shell: Shell, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("muster.worker.host.processes.STRAGGLER_TIMEOUT_S", 0.0)
    command = shell("setsid sh -c 'sleep 0.2; echo whole' & exit 3")
    running = processes.start(replace(command, waits_for_all=True))
    ended = await running.wait()
    assert (ended.code, ended.why, await lines(running, 1)) == (3, "", ["whole"])
    await running.output.aclose()


async def test_the_path_of_a_command_may_look_like_a_variable(
    processes: Processes, shell: Shell, tmp_path: Path
) -> None:
    (tmp_path / "a=b").symlink_to("/bin/sh")
    command = replace(shell(""), argv=(f"{tmp_path}/a=b", "-c", "echo $0", "x y"))
    assert await processes.run_short(command, timeout_s=30) == (0, "x y")


@pytest.fixture
def elsewhere() -> Iterator[Path]:
    """A group to which processes go, as when systemd opens a login session for them."""
    with delegated() as group:
        yield group / "cgroup.procs"


LOGIN = """
echo $$ >{}
env -i setsid sh -c '
exec 2>/dev/null
trap "echo bye; exit" TERM
echo $$
while sleep 0.01; do :; done'
"""


async def test_a_request_to_stop_reaches_a_command_that_has_left_its_group(
    cgroups: Cgroups, shell: Shell, elsewhere: Path
) -> None:
    running = Processes(clock=BootClock(), lock=-1, cgroups=cgroups).start(
        shell(LOGIN.format(elsewhere))
    )
    (pid,) = await lines(running, 1)
    running.ask_to_stop()
    assert await lines(running, 1) == ["bye"]
    await running.wait()
    assert not is_alive(int(pid))
    await running.output.aclose()


@pytest.mark.slow
async def test_what_has_left_the_group_ends_with_its_command(
    cgroups: Cgroups, shell: Shell, elsewhere: Path
) -> None:
    text = LOGIN.replace("exit", "").format(elsewhere)
    running = Processes(clock=BootClock(), lock=-1, cgroups=cgroups).start(
        shell(f"({text}) & sleep 0.2")
    )
    (pid,) = await lines(running, 1)
    assert (await running.wait()).why == IN_BACKGROUND
    assert not is_alive(int(pid))
    await running.output.aclose()


async def test_what_has_left_the_group_of_a_command_without_a_tag_goes_on(
    cgroups: Cgroups, shell: Shell, elsewhere: Path
) -> None:
    """Podman starts its DNS server in this way."""
    command = shell(f"sleep 1000 & echo $! > {elsewhere}; echo $!")
    processes = Processes(clock=BootClock(), lock=-1, cgroups=cgroups)
    running = processes.start(replace(command, is_tagged=False))
    (pid,) = await lines(running, 1)
    assert (await running.wait()).why == ""
    assert is_alive(int(pid))
    os.kill(int(pid), signal.SIGKILL)
    await running.output.aclose()


async def test_root_runs_nothing_that_could_not_be_found_again(
    cgroups: Cgroups, shell: Shell
) -> None:
    cgroups.tags.are_possible = False
    processes = Processes(clock=BootClock(), lock=-1, cgroups=cgroups)
    with pytest.raises(CannotStart, match="this host runs nothing as root"):
        processes.start(shell("true"))
    nobody = Accounts(["nobody"]).find("")
    assert await processes.run_short(replace(shell("true"), account=nobody), timeout_s=10.0) == (
        0,
        "",
    )


async def test_a_short_command_gives_its_answer(processes: Processes, shell: Shell) -> None:
    assert await processes.run_short(shell("echo yes; exit 1"), timeout_s=10.0) == (1, "yes")


async def test_a_short_command_that_hangs_is_killed(processes: Processes, shell: Shell) -> None:
    with pytest.raises(CannotStart, match=r"^'sleep 1000' did not end within 0.1 s"):
        await processes.run_short(shell("sleep 1000"), timeout_s=0.1)


async def test_a_short_command_ends_when_nobody_waits_for_it(
    processes: Processes, shell: Shell, tmp_path: Path
) -> None:
    file = tmp_path / "pid"
    async with trio.open_nursery() as nursery:
        command = shell(f"echo $$ >{file}.new; mv {file}.new {file}; sleep 1000")
        nursery.start_soon(partial(processes.run_short, command, timeout_s=1000.0))
        await until(file.exists)
        nursery.cancel_scope.cancel()
    assert not is_alive(int(file.read_text()))


async def test_a_missing_directory_is_named(processes: Processes, shell: Shell) -> None:
    code, output = await processes.run_short(
        replace(shell("true"), directory="/nowhere"), timeout_s=10.0
    )
    assert code == 125
    assert "/nowhere" in output


async def test_a_command_that_cannot_be_passed_to_the_kernel_is_refused(
    processes: Processes, shell: Shell
) -> None:
    with pytest.raises(CannotStart, match=r"cannot start /bin/sh: embedded null byte"):
        processes.start(shell("a\0b"))


async def test_a_command_runs_as_its_user(cgroups: Cgroups, shell: Shell) -> None:
    processes = Processes(clock=BootClock(), lock=-1, cgroups=cgroups)
    nobody = Accounts(["nobody"]).find("")
    command = replace(shell("id -u; id -G; umask"), account=nobody)
    groups = " ".join(map(str, nobody.groups))
    assert await processes.run_short(command, timeout_s=10.0) == (
        0,
        f"{nobody.uid}\n{groups}\n0022",
    )


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root, to become another user")
@pytest.mark.skipif(not is_clone_public(), reason="other users cannot read this clone")
async def test_another_user_may_open_its_output(processes: Processes, shell: Shell) -> None:
    command = replace(shell("echo yes >/dev/stderr"), account=Accounts(["nobody"]).find(""))
    assert await processes.run_short(command, timeout_s=10.0) == (0, "yes")


@pytest.fixture
def score() -> Iterator[Path]:
    """How soon this process would end if memory ran out. It differs from the usual 0."""
    path = Path("/proc/self/oom_score_adj")
    before = path.read_text()
    path.write_text("10")
    yield path
    path.write_text(before)


async def test_a_command_is_not_spared_like_the_worker_if_memory_runs_out(
    cgroups: Cgroups, shell: Shell, score: Path
) -> None:
    processes = Processes(clock=BootClock(), lock=-1, cgroups=cgroups)
    assert await processes.run_short(shell(f"cat {score}"), timeout_s=10.0) == (0, "0")


WORKER = f"""
import os, sys, trio
sys.path[:0] = {sys.path!r}
from muster.worker.host.host_command import Accounts, ProcessSpec
from muster.worker.host.processes import Processes
from muster.base.world import BootClock
from testkit.peer_nodes import until
async def main():
    account = Accounts([sys.argv[1]]).find("")
    processes = Processes(clock=BootClock(), lock=int(sys.argv[2]), cgroups=None)
    command = ProcessSpec(name="t", argv=("/bin/sh", "-c", sys.argv[3]), account=account,
                      environment=dict(os.environ), directory="/")
    running = processes.start(command)
    async for chunk in running.output:
        os.write(1, chunk)
trio.run(main)
"""


@pytest.mark.slow
def test_nothing_survives_a_worker_that_is_killed(tmp_path: Path) -> None:
    """Without systemd, too, and if all of them are stopped. The lock is free when the last process
    is gone."""
    path = tmp_path / "lock"
    with path.open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        me = pwd.getpwuid(os.geteuid()).pw_name
        argv = [sys.executable, "-c", WORKER, me, str(lock.fileno()), FAMILY]
        worker = subprocess.Popen(argv, stdout=subprocess.PIPE, pass_fds=[lock.fileno()])
    assert worker.stdout is not None
    pids = [int(worker.stdout.readline()) for _ in range(2)]
    assert all(map(is_alive, pids))
    for process in psutil.Process(worker.pid).children(recursive=True):
        with contextlib.suppress(psutil.NoSuchProcess):  # a short one
            process.suspend()
    worker.kill()
    worker.communicate()
    with path.open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
    assert not any(map(is_alive, pids))


@pytest.mark.parametrize("is_followed", [False, True])
async def test_a_slow_start_blocks_no_task_and_its_cancellation_leaves_no_process(
    processes: Processes, shell: Shell, monkeypatch: pytest.MonkeyPatch, is_followed: bool
) -> None:
    has_begun, may_go_on = threading.Event(), threading.Event()
    popen = subprocess.Popen
    children = []

    def slow_popen(*args, **options):
        has_begun.set()
        assert may_go_on.wait(30), "the event loop is blocked"
        children.append(popen(*args, **options))
        return children[0]

    monkeypatch.setattr(subprocess, "Popen", slow_popen)
    async with trio.open_nursery() as nursery:
        if is_followed:
            nursery.start_soon(processes.follow, shell("sleep 1000"), print)
        else:
            nursery.start_soon(partial(processes.run_short, shell("sleep 1000"), timeout_s=1000))
        await trio.to_thread.run_sync(has_begun.wait, 30)
        nursery.cancel_scope.cancel()
        may_go_on.set()
    assert children[0].returncode is not None
