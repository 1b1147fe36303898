"""Why a host cannot run a program, before it gets it."""

from __future__ import annotations

import os
import pwd
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path
from unittest.mock import Mock

import pytest
import trio
import trio.testing
from msgspec.structs import replace
from trio.testing import MockClock

from muster.base.config.schema import WorkerSection
from muster.base.world import BootClock, Clock, ThreadOffload, TrioClock
from muster.worker import check_commands, drivers
from muster.worker.admission import CHECK_TIMEOUT_S, REASON_CHARS_MAX, Admission
from muster.worker.check_commands import CheckCommands
from muster.worker.drivers import Drivers
from muster.worker.host.addresses import Addresses
from muster.worker.host.cgroups import Cgroups
from muster.worker.host.host_command import Accounts, Commands, ProcessSpec
from muster.worker.host.processes import Processes
from muster.worker.instances import CommandTimedOut
from muster_protocol.programs.exchange import CheckProgram, Fit
from muster_protocol.programs.records import AgentCode, Health, Task
from muster_protocol.scheduler.placement import is_refusal

ME = pwd.getpwuid(os.geteuid()).pw_name
WhyNot = Callable[..., Awaitable[str]]


async def no_module(check: CheckProgram) -> str:
    return f"no module {check.task.agent.module}"


async def no_volume(check: CheckProgram) -> str:
    return f"no place for {check.task.data}"


async def no_image(task: Task, section: WorkerSection) -> str:
    return f"no image {task.container.image}" if task.container else "no netavark"


def make_admission(tmp_path: Path, processes: Processes, clock: Clock) -> Admission:
    commands = Commands(Accounts([ME]), node="n1", environ=os.environ, secrets=tmp_path / "secrets")

    async def run(argv: tuple[str, ...], timeout_s: float) -> tuple[int, str]:
        return await processes.run_short(commands.make("web", Task(), argv), timeout_s=timeout_s)

    parts = dict.fromkeys(Drivers.__struct_fields__) | {
        "section": lambda: admission.section,
        "offload": ThreadOffload(),
        "checks": CheckCommands(clock, commands, processes),
        "commands": commands,
        "processes": processes,
        "containers": Mock(why_not=no_image),
        "agent_checks": Mock(check=no_module),
    }
    admission = Admission(
        section=WorkerSection(users=(ME,)),
        clock=clock,
        drivers=Drivers(**parts),
        addresses=Addresses(),
        inspect_volume=no_volume,
        is_inspecting=lambda _: False,
        find_runner=lambda check: run if check.alike_since > 0 else None,
    )
    return admission


@pytest.fixture
def why_not(tmp_path: Path) -> Iterator[WhyNot]:
    """What this host says of a task."""
    lock = os.open(tmp_path, os.O_RDONLY)
    admission = make_admission(
        tmp_path, Processes(clock=BootClock(), lock=lock, cgroups=None), clock=BootClock()
    )

    async def ask(**task: object) -> str:
        return (await admission.check(CheckProgram("web", 1, Task(**task)))).why_not

    yield ask
    os.close(lock)


async def test_a_host_can_run_what_it_has(why_not: WhyNot, tmp_path: Path) -> None:
    script = tmp_path / "serve"
    script.write_text("#!/bin/sh\n")
    script.chmod(0o755)
    health = Health(command=("true",))
    assert await why_not(command=("sleep", "1"), mounts=("/proc/",), health=health) == ""
    assert await why_not(command=("./serve",), directory=str(tmp_path)) == ""


@pytest.mark.parametrize(
    ("task", "why"),
    [
        ({"command": ("no-such-thing",)}, f"user {ME} finds no command no-such-thing"),
        ({"command": ("/etc/passwd",)}, f"user {ME} finds no command /etc/passwd"),
        ({"command": ("true",), "user": "daemon"}, "daemon is not in [worker] users"),
        (
            {"command": ("true",), "mounts": ("/mnt/no-such-disk",)},
            "/mnt/no-such-disk is not mounted",
        ),
        ({"command": ("true",), "directory": "/nowhere"}, "cannot change directory to "),
        ({"command": ("true",), "memory_bytes_max": 10**8}, "it cannot limit memory: "),
        (
            {"command": ("true",), "health": Health(command=("no-such-check",))},
            f"user {ME} finds no command no-such-check",
        ),
        ({"agent": AgentCode(module="counter")}, "no module counter"),
    ],
    ids=["command", "file", "user", "mount", "directory", "limit", "check", "agent"],
)
async def test_a_host_says_what_it_lacks(
    why_not: WhyNot, task: dict[str, object], why: str
) -> None:
    output = await why_not(**task)
    assert output.startswith(why)
    assert len(output.splitlines()) == 1


async def test_a_host_without_a_limit_runs_nothing_that_needs_it(
    tmp_path: Path, cgroups: Cgroups
) -> None:
    cgroups.limits = ("cpu",)
    processes = Processes(clock=BootClock(), lock=-1, cgroups=cgroups)
    admission = make_admission(tmp_path, processes, BootClock())
    task = Task(command=("true",), cpus_max=0.5)
    assert (await admission.check(CheckProgram("web", 1, task))).why_not == ""
    task = Task(command=("true",), memory_bytes_max=10**8)
    why_not = (await admission.check(CheckProgram("web", 1, task))).why_not
    assert why_not.startswith("it cannot limit memory: ")


async def test_a_host_runs_nothing_whose_limit_is_above_its_memory(
    tmp_path: Path, cgroups: Cgroups
) -> None:
    cgroups.limits = ("memory",)
    processes = Processes(clock=BootClock(), lock=-1, cgroups=cgroups)
    admission = make_admission(tmp_path, processes, BootClock())
    check = CheckProgram("web", 1, Task(command=("true",), memory_bytes_max=10**15))
    assert " MiB of memory, and the limit is above that" in (await admission.check(check)).why_not


async def test_an_address_belongs_where_its_command_succeeds(why_not: WhyNot) -> None:
    assert await why_not(where=("true",)) == ""
    assert await why_not(where=("false",)) == "false ended with exit code 1"
    talkative = ("sh", "-c", f"printf %{REASON_CHARS_MAX * 2}s x; exit 1")
    assert len(await why_not(where=talkative)) <= REASON_CHARS_MAX


async def test_a_unit_is_seen_to_run_also_where_it_may_not(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise the leader would start it on another host, too."""
    monkeypatch.setattr(drivers, "runs_unasked", lambda unit: unit == "db.service")
    admission = make_admission(
        tmp_path, Processes(clock=BootClock(), lock=-1, cgroups=None), BootClock()
    )
    checked = await admission.check(
        CheckProgram("db", 1, Task(unit="db.service", address="192.0.2.1/24"))
    )
    assert checked.runs_unit
    assert checked.why_not.startswith("db.service is not in [worker] units (empty): ")


async def test_a_health_check_is_tried_on_a_service_that_runs(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """If it is wrong, it would restart a service that works."""
    monkeypatch.setattr(drivers, "runs_unasked", lambda unit: True)
    monkeypatch.setattr(drivers, "why_not_unit", lambda unit, allowed: "")
    with (tmp_path / "lock").open("w") as lock:
        processes = Processes(clock=BootClock(), lock=lock.fileno(), cgroups=None)
        admission = make_admission(tmp_path, processes, BootClock())

        async def why_not(*argv: str) -> str:
            task = Task(unit="db.service", health=Health(command=argv))
            return (await admission.check(CheckProgram("db", 1, task))).why_not

        assert await why_not("true") == ""
        why = "db.service runs, but its health check fails: exit code 3: no such option"
        assert await why_not("sh", "-c", "echo no such option; exit 3") == why


async def test_a_new_health_check_is_tried_on_the_instance_that_runs(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with (tmp_path / "lock").open("w") as lock:
        processes = Processes(clock=BootClock(), lock=lock.fileno(), cgroups=None)
        admission = make_admission(tmp_path, processes, BootClock())

        async def why_not(word: str, alike_since: int) -> str:
            task = Task(command=("true",), health=Health(command=(word,)))
            return (
                await admission.check(CheckProgram("web", 2, task, alike_since=alike_since))
            ).why_not

        assert await why_not("true", 1) == ""
        assert await why_not("false", 1) == "the new check fails: exit code 1"
        assert await why_not("false", 0) == "", "nothing runs here on which to try it"


async def test_a_check_waits_for_settings_that_change(tmp_path: Path) -> None:
    admission = make_admission(
        tmp_path, Processes(clock=BootClock(), lock=-1, cgroups=None), BootClock()
    )
    found: list[Fit | None] = []

    async def check() -> None:
        found.append(
            await admission.check(CheckProgram("vip", 1, Task(address="192.0.2.1/24", user=ME)))
        )

    async with trio.open_nursery() as nursery, admission.reloading:
        nursery.start_soon(check)
        await trio.testing.wait_all_tasks_blocked()
        assert not found
        admission.section = WorkerSection(addresses=("192.0.2.2/24",))
    assert found[0].why_not.startswith("192.0.2.1/24 is not in [worker] addresses (192.0.2.2/24): ")


async def test_a_check_that_hangs_is_given_up(
    why_not: WhyNot, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(check_commands, "CHECK_TIMEOUT_S", 0.1)
    assert await why_not(where=("sleep", "1000")) == "sleep 1000 did not end within 0.1 s"


async def test_a_check_that_cannot_be_killed_is_not_repeated(
    tmp_path: Path, mock_clock: MockClock, nursery: trio.Nursery
) -> None:
    """It waits for a network disk."""
    asked = []

    class Stuck(Processes):
        async def run_short(self, command: ProcessSpec, *, timeout_s: float) -> tuple[int, str]:
            asked.append(command)
            await trio.sleep_forever()

    processes = Stuck(clock=TrioClock(), lock=-1, cgroups=None)
    admission = make_admission(tmp_path, processes, TrioClock())
    check = CheckProgram("web", 1, Task(command=("true",)))
    nursery.start_soon(admission.check, check)
    await trio.testing.wait_all_tasks_blocked()
    assert await admission.check(check) is None
    mock_clock.jump(2 * CHECK_TIMEOUT_S + 1)
    assert (await admission.check(check)).why_not == "the last check still hangs"
    assert len(asked) == 1


async def test_a_lookup_that_times_out_is_no_refusal(tmp_path: Path) -> None:
    """On a busy host, it would fail the trial of a good version."""

    class Slow(Processes):
        async def run_short(self, command: ProcessSpec, *, timeout_s: float) -> tuple[int, str]:
            raise CommandTimedOut(f"{command.argv[0]} did not end within {timeout_s:g} s")

    processes = Slow(clock=TrioClock(), lock=-1, cgroups=None)
    admission = make_admission(tmp_path, processes, TrioClock())
    fit = await admission.check(CheckProgram("web", 1, Task(command=("true",))))
    assert not is_refusal(fit.reason)
    assert fit.why_not


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can run a command as root")
@pytest.mark.parametrize("kind", ["command", "member", "health of a member", "where"])
async def test_what_a_limited_deploy_has_changed_does_not_run_as_root(
    tmp_path: Path, kind: str
) -> None:
    """Also if the lookup of the same command has just succeeded for another program."""
    started = []

    class Recording(Processes):
        async def run_short(self, command: ProcessSpec, *, timeout_s: float) -> tuple[int, str]:
            started.append(command)
            return 0, ""

    processes = Recording(clock=TrioClock(), lock=-1, cgroups=None)
    admission = make_admission(tmp_path, processes, TrioClock())
    task = {
        "command": Task(command=("true",)),
        "member": Task(members=(Task(command=("true",)),)),
        "health of a member": Task(members=(Task(health=Health(command=("true",))),)),
        "where": Task(where=("true",)),
    }[kind]
    assert (await admission.check(CheckProgram("web", 1, task))).why_not == ""
    started.clear()
    fit = await admission.check(CheckProgram("web", 2, replace(task, not_as_root=True)))
    assert fit.why_not.startswith("it would run as root, but somebody with a limited `deploy`")
    assert is_refusal(fit.reason)
    assert not started


async def test_the_command_of_where_gets_the_token_of_its_program(tmp_path: Path) -> None:
    tokens = []

    class Recording(Processes):
        async def run_short(self, command: ProcessSpec, *, timeout_s: float) -> tuple[int, str]:
            tokens.append(await trio.Path(command.environment["MUSTER_TOKEN_FILE"]).read_bytes())
            return 0, ""

    processes = Recording(clock=TrioClock(), lock=-1, cgroups=None)
    admission = make_admission(tmp_path, processes, TrioClock())
    task = Task(where=("true",), may=("view",))
    assert (await admission.check(CheckProgram("web", 1, task, token=b"muster_1"))).why_not == ""
    assert tokens == [b"muster_1"]
