"""Systemd units that the worker keeps, with a stand-in for systemctl.

`make test-systemd` does the same with systemd itself.
"""

from __future__ import annotations

import contextlib
import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any, Final

import pytest
import trio

from muster.base.mounts import Mount
from muster.worker import leftovers, systemctl
from muster.worker.host.usage import Meter
from muster.worker.instances import NOT_STARTED, CannotStart, ExitStatus, RunningInstance
from muster.worker.systemd import units
from muster.worker.systemd.units import guard_starts, runs_unasked, start_unit, why_not_unit
from muster_protocol.programs.exchange import RunInstance
from muster_protocol.programs.reasons import Code
from muster_protocol.programs.records import Task
from muster_protocol.programs.wording import say

pytestmark = pytest.mark.slow

ROOT: Final = Path(__file__).resolve().parents[5]
DB: Final = "db.service"
LASTS: Final = ["sleep", "60"]


class Systemd:
    """What the stand-in for systemctl knows."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory

    def has(self, name: str = DB, **properties: Any) -> None:
        (self.directory / f"{name}.json").write_text(json.dumps({"command": LASTS, **properties}))

    def by_hand(self, *argv: str) -> None:
        subprocess.run(["systemctl", *argv], check=True)

    def pid(self, name: str = DB) -> int:
        """The main process of a unit that runs; else 0."""
        state = self.directory / f"{name}.state"
        pid = self.directory / f"{name}.pid"
        if not pid.exists() or json.loads(state.read_text())["ActiveState"] != "active":
            return 0
        return int(pid.read_text())

    async def until(self, condition: Callable[[], object]) -> None:
        with trio.move_on_after(30):
            while True:
                if condition():
                    return
                await trio.sleep(0.01)
        self.by_hand("status", DB)
        pytest.fail("this took more than 30 s: the state of the stand-in is in the output")

    def close(self) -> None:
        for path in self.directory.glob("*.pid"):
            with contextlib.suppress(ProcessLookupError):
                os.killpg(int(path.read_text()), signal.SIGKILL)


@pytest.fixture
def systemd(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Systemd]:
    """A host with the service db, which the worker may run."""
    stand_in = ROOT / "tests/testkit/stand_ins/units"
    assert (stand_in / "systemctl").exists(), "the tests would reach this host's own systemd"
    python = Path(sys.executable).parent
    monkeypatch.setenv("PATH", f"{stand_in}:{python}:{os.environ['PATH']}")
    monkeypatch.setenv("TEST_UNITS", str(tmp_path))
    monkeypatch.setenv("RUNTIME_DIRECTORY", str(tmp_path))
    for module in (units, leftovers):
        monkeypatch.setattr(module, "HELD", tmp_path / "held")
    monkeypatch.setattr(units, "DROP_INS", tmp_path / "etc")
    monkeypatch.setattr(systemctl, "CGROUP_ROOTS", [tmp_path / "groups"])
    monkeypatch.setattr(units, "POLL_INTERVAL_S", 0.05)
    (tmp_path / "etc").mkdir()
    host = Systemd(tmp_path)
    host.has()
    guard_starts([DB])
    yield host
    host.close()


def run_of(epoch: int = 7, **task: Any) -> RunInstance:
    return RunInstance("db", "0", epoch, 1, Task(unit=DB, **task))


async def started(
    run: RunInstance, *, killed: Callable[[], object] = lambda: None
) -> RunningInstance:
    return await start_unit(run, [DB], killed=killed)


async def end_of(instance: RunningInstance) -> ExitStatus:
    with trio.fail_after(30):
        return await instance.wait()


def test_the_volume_of_a_dynamic_user_is_where_systemd_keeps_it(systemd: Systemd) -> None:
    systemd.has(StateDirectory="other db")
    assert units.why_not_volume(DB, ["/var/lib/db"]) == ""
    systemd.has(StateDirectory="other db", DynamicUser="yes")
    assert units.why_not_volume(DB, ["/var/lib/private/db", "/var/lib/db2"]) == ""
    why = units.why_not_volume(DB, ["/srv/db", "/var/lib/db/rows"])
    assert why.endswith("--data /var/lib/private/db/rows")


async def test_a_unit_starts_only_while_this_host_holds_it(systemd: Systemd) -> None:
    systemd.by_hand("start", DB)
    assert not systemd.pid()
    instance = await started(run_of(data="/srv/db", more_data=("/srv/a\\b ",)))
    await systemd.until(systemd.pid)
    variables = (systemd.directory / "held" / DB).read_text()
    assert variables == "MUSTER_EPOCH=7\nMUSTER_DATA=/srv/db\nMUSTER_DATA_2='/srv/a\\b '\n"
    instance.ask_to_stop()
    assert await end_of(instance) == ExitStatus(-signal.SIGTERM)
    systemd.by_hand("start", DB)
    assert not systemd.pid()


@pytest.mark.parametrize("is_job", [True, False])
async def test_a_job_that_its_exec_condition_skips_is_done(systemd: Systemd, is_job: bool) -> None:
    """A service that is skipped serves nobody, so it has to fail over."""
    systemd.has(command=["true"], verdict="exec-condition")
    status = await end_of(await started(run_of(once=is_job)))
    assert (status == ExitStatus(0)) == is_job


async def test_a_unit_that_runs_already_stays_as_it_is(systemd: Systemd) -> None:
    guard_starts([])
    systemd.by_hand("start", DB)
    guard_starts([DB])
    await systemd.until(systemd.pid)
    pid = systemd.pid()
    assert runs_unasked(DB)
    instance = await started(run_of())
    assert systemd.pid() == pid
    assert not runs_unasked(DB)
    instance.ask_to_stop()
    assert await end_of(instance) == ExitStatus(-signal.SIGTERM)


NAS: Final = "mnt-nas.mount"


async def mounted(systemd: Systemd, monkeypatch: pytest.MonkeyPatch, what: str) -> RunningInstance:
    """A mount that the worker has started."""

    def find() -> list[Mount]:
        state = json.loads((systemd.directory / f"{NAS}.state").read_text())
        is_there = state["ActiveState"] == "active"
        return [Mount("0:1", "/mnt/nas", "nfs", what, True, True)] * is_there

    monkeypatch.setattr(units, "mounts", find)
    systemd.has(NAS, What=what, Where="/mnt/nas")
    guard_starts([DB, NAS])
    systemd.by_hand("start", NAS)
    assert not (systemd.directory / f"{NAS}.state").exists(), "it started without the cluster"
    run = RunInstance("nas", "0", 7, 1, Task(unit=NAS))
    return await start_unit(run, [NAS], killed=lambda: None)


async def test_a_mount_is_up_once_it_is_mounted_and_ends_when_nobody_uses_it(
    systemd: Systemd, monkeypatch: pytest.MonkeyPatch
) -> None:
    instance = await mounted(systemd, monkeypatch, "/dev/sdb1")
    busy = systemd.directory / f"{NAS}.busy"
    busy.touch()
    async with trio.open_nursery() as nursery:
        ended: list[ExitStatus] = []
        nursery.start_soon(_into, ended, instance)
        with trio.fail_after(30):
            await instance.is_up.wait()
        instance.kill()
        await trio.sleep(0.3)
        assert not ended, "another host could mount the same disk"
        busy.unlink()
    assert ended == [ExitStatus(0)]


async def test_a_mount_of_a_network_ends_although_it_is_in_use(
    systemd: Systemd, monkeypatch: pytest.MonkeyPatch
) -> None:
    instance = await mounted(systemd, monkeypatch, "nas:/shop")
    (systemd.directory / f"{NAS}.busy").touch()
    async with trio.open_nursery() as nursery:
        ended: list[ExitStatus] = []
        nursery.start_soon(_into, ended, instance)
        with trio.fail_after(30):
            await instance.is_up.wait()
        instance.ask_to_stop()
        await trio.sleep(0.3)
        assert not ended
        instance.kill()
    assert ended == [ExitStatus(0)]


async def test_a_mount_that_somebody_takes_away_has_ended(
    systemd: Systemd, monkeypatch: pytest.MonkeyPatch
) -> None:
    instance = await mounted(systemd, monkeypatch, "nas:/shop")
    async with trio.open_nursery() as nursery:
        ended: list[ExitStatus] = []
        nursery.start_soon(_into, ended, instance)
        with trio.fail_after(30):
            await instance.is_up.wait()
        forgotten = json.dumps({"ActiveState": "inactive"})
        (systemd.directory / f"{NAS}.state").write_text(forgotten)
    assert ended == [ExitStatus(0)]


async def test_a_unit_is_measured_while_it_runs(systemd: Systemd) -> None:
    instance = await started(run_of())
    async with trio.open_nursery() as nursery:
        nursery.start_soon(end_of, instance)
        await systemd.until(lambda: systemd.pid() and instance.source)
        assert instance.source is not None
        usage = Meter().measure({7: instance.source}, now=0.0)[7]
        assert 0 < (usage.memory_bytes or 0) < 2**22, "sleep needs little"
        instance.ask_to_stop()


async def test_a_unit_that_ignores_sigterm_is_killed(
    systemd: Systemd, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        units, "POLL_INTERVAL_S", 60.0
    )  # the end of a killed unit is noticed at once
    ready = systemd.directory / "ready"
    systemd.has(command=["sh", "-c", f"trap '' TERM; touch {ready}; while :; do sleep 0.1; done"])
    instance = await started(run_of())
    await systemd.until(lambda: ready.exists() and systemd.pid())
    async with trio.open_nursery() as nursery:
        ended: list[ExitStatus] = []
        nursery.start_soon(lambda: _into(ended, instance))
        instance.ask_to_stop()
        held = systemd.directory / "held" / DB
        assert held.read_text() == "", "it may not start again, but has to end with the worker"
        assert systemd.pid()
        instance.kill()
        instance.kill()
    assert ended == [ExitStatus(-signal.SIGKILL)]
    assert not held.exists()


async def _into(ended: list[ExitStatus], instance: RunningInstance) -> None:
    ended.append(await end_of(instance))


REMOVES: Final = [
    "sh", "-c", "cd $TEST_UNITS; until [ -e docker-works ]; do sleep 0.05; done; touch removed"
]  # fmt: skip
"""In place of `docker rm`."""


async def test_a_killed_unit_removes_its_container(systemd: Systemd) -> None:
    waits = "cd $TEST_UNITS; trap '' TERM; sleep 60 & touch waits; wait; wait"
    systemd.has(command=["sh", "-c", waits], afterwards=REMOVES)
    removed = systemd.directory / "removed"
    killed = trio.Event()
    instance = await started(run_of(), killed=killed.set)
    await systemd.until((systemd.directory / "waits").exists)
    async with trio.open_nursery() as nursery:
        ended: list[ExitStatus] = []
        nursery.start_soon(_into, ended, instance)
        instance.ask_to_stop()
        instance.kill()
        await systemd.until(killed.is_set)
        assert not removed.exists(), "that no process goes on is known before"
        assert not ended
        (systemd.directory / "docker-works").touch()
    assert removed.exists()
    assert ended == [ExitStatus(-signal.SIGKILL)]


async def test_only_what_removes_a_container_survives(systemd: Systemd) -> None:
    """The main process has ended gracefully. Another one has not."""
    systemd.has(afterwards=REMOVES)
    killed = trio.Event()
    instance = await started(run_of(), killed=killed.set)
    await systemd.until(systemd.pid)
    async with trio.open_nursery() as nursery:
        ended: list[ExitStatus] = []
        nursery.start_soon(_into, ended, instance)
        instance.ask_to_stop()
        await systemd.until(lambda: systemctl.show(DB)["SubState"] == "stop-post")
        other = await trio.lowlevel.open_process(LASTS)
        with (systemd.directory / "groups" / DB / "cgroup.procs").open("a") as group:
            group.write(f"{other.pid}\n")
        instance.kill()
        await systemd.until(killed.is_set)
        assert await other.wait() == -signal.SIGKILL
        (systemd.directory / "docker-works").touch()
    assert (systemd.directory / "removed").exists()
    assert ended == [ExitStatus(-signal.SIGTERM)]


async def test_a_repaired_unit_starts_however_often_it_has_failed(systemd: Systemd) -> None:
    """systemd has a limit of its own, and counts each start."""
    systemd.has(command=["false"], starts_max=1)
    for _ in range(2):
        assert await end_of(await started(run_of())) == ExitStatus(1)
    assert systemctl.show(DB)["ActiveState"] == "inactive", (
        "operators would look for a failure here"
    )
    systemd.has(command=["true"], starts_max=1)
    assert await end_of(await started(run_of(once=True))) == ExitStatus(0)


async def test_a_failure_has_its_exit_code(systemd: Systemd) -> None:
    systemd.has(command=["sh", "-c", "exit 3"])
    assert await end_of(await started(run_of())) == ExitStatus(3)


@pytest.mark.parametrize(
    ("code", "result", "ended"),
    [
        (24, "success", ExitStatus(0)),
        (0, "exit-code", ExitStatus(1, "systemd reports: exit-code, not of its main process")),
    ],
    ids=["SuccessExitStatus", "ExecStartPost"],
)
async def test_a_job_succeeds_or_fails_as_systemd_says(
    systemd: Systemd, code: int, result: str, ended: ExitStatus
) -> None:
    systemd.has(command=["sh", "-c", f"exit {code}"], verdict=result)
    found = await end_of(await started(run_of(once=True)))
    assert (found.code, found.why.partition(": see")[0]) == (ended.code, ended.why)


@pytest.mark.parametrize(
    ("kind", "source", "is_local"),
    [
        ("cifs", "//nas/shop", False),
        ("nfs4", "[fd00::1]:/shop", False),
        ("fuse.s3fs", "s3fs", False),
        ("fuse.other", "nas:/shop", False),
        ("zfs", "tank/shop", True),
        ("ext4", "/dev/disk/by-path/ip-192.0.2.1:3260-iscsi-shop", True),
        ("none", "/srv/shop", True),
    ],
)
def test_a_mount_is_a_disk_unless_it_has_a_server(kind: str, source: str, is_local: bool) -> None:
    assert systemctl.is_local({"Type": kind, "What": source}) is is_local


def test_a_unit_may_have_an_escaped_name(systemd: Systemd) -> None:
    nas = r"mnt-my\x2dnas.mount"
    service = r"db@a\x2db.service"
    systemd.has(nas)
    guard_starts([nas, service])
    assert why_not_unit(nas, [nas]) == ""
    drop_in = systemd.directory / f"etc/{service}.d/zz-muster.conf"
    assert drop_in.read_text().endswith("/db@a\\\\x2db.service\n"), "systemd reads it as a glob"
    systemd.has(nas, TriggeredBy=r'"mnt-my\\x2dnas.automount"')
    assert why_not_unit(nas, [nas]).startswith(r"mnt-my\x2dnas.automount mounts it on any host")


async def test_a_job_ends_at_once(systemd: Systemd) -> None:
    systemd.has(command=["true"])
    assert await end_of(await started(run_of(once=True))) == ExitStatus(0)


async def test_a_skipped_start_is_a_failure(systemd: Systemd) -> None:
    """systemctl says nothing about it, and exits with 0."""
    systemd.has(is_skipped=True)
    ended = await end_of(await started(run_of()))
    assert ended == ExitStatus(
        NOT_STARTED, "systemd did not start it: see systemctl status db.service"
    )


async def test_a_unit_that_is_no_longer_allowed_cannot_start(systemd: Systemd) -> None:
    """The leader may not know it yet."""
    with pytest.raises(CannotStart, match=r"db\.service is not in \[worker\] units"):
        await start_unit(run_of(), [], killed=lambda: None)
    assert not systemd.pid()


async def test_a_unit_may_be_stopped_and_started_by_others(systemd: Systemd) -> None:
    """An upgrade of its package does that."""
    instance = await started(run_of())
    ended: list[ExitStatus] = []
    async with trio.open_nursery() as nursery:
        nursery.start_soon(_into, ended, instance)
        await systemd.until(systemd.pid)
        for _ in range(2):
            systemd.by_hand("stop", DB)
            assert not systemd.pid()
            systemd.by_hand("start", DB)
            await systemd.until(systemd.pid)
        assert not ended
        instance.ask_to_stop()


async def test_a_unit_that_others_stop_for_long_has_ended(
    systemd: Systemd, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(units, "RESTART_GRACE_S", 0.1)
    instance = await started(run_of())
    await systemd.until(systemd.pid)
    systemd.by_hand("stop", DB)
    assert await end_of(instance) == ExitStatus(-signal.SIGTERM)


# --- what an administrator allows -----------------------------------------------------------------


def test_a_host_that_can_run_a_unit_has_no_reason_against_it(systemd: Systemd) -> None:
    assert why_not_unit(DB, [DB]) == ""


@pytest.mark.parametrize(
    ("properties", "reason"),
    [
        ({"LoadState": "masked"}, "systemd cannot load {}: masked"),
        (
            {"KillMode": "none"},
            "{} leaves processes behind: set KillMode=mixed (systemctl edit {})",
        ),
        (
            {"RemainAfterExit": "yes", "ConsistsOf": "a b"},
            "{} is active without any process (RemainAfterExit=yes): allow and name a or b",
        ),
        (
            {"TriggeredBy": "db.timer db.socket"},
            "db.socket starts {} on any host: run systemctl disable --now db.socket",
        ),
    ],
)
def test_a_unit_that_cannot_be_kept_is_refused(
    systemd: Systemd, properties: dict[str, str], reason: str
) -> None:
    systemd.has(**properties)
    assert why_not_unit(DB, [DB]) == reason.replace("{}", DB)


def test_a_socket_that_is_disabled_starts_nothing(systemd: Systemd) -> None:
    """systemd names it as long as the service needs it."""
    systemd.has(TriggeredBy="db.socket")
    systemd.has("db.socket", UnitFileState="disabled")
    assert why_not_unit(DB, [DB]) == ""


def test_only_listed_units_are_allowed(systemd: Systemd) -> None:
    systemd.has("web.service")
    reason = "web.service is not in [worker] units (db.service): add it in"
    assert why_not_unit("web.service", [DB]).startswith(reason)
    unread = why_not_unit("web.service", [DB, "web.service"])
    assert unread.startswith("web.service may start without the cluster")


def test_an_administrators_drop_in_does_not_remove_the_condition(systemd: Systemd) -> None:
    """`systemctl edit` writes override.conf. Of a later one, the cluster must know."""
    drop_ins = systemd.directory / "etc/db.service.d"
    (drop_ins / "override.conf").write_text("[Unit]\nConditionPathExists=\n")
    systemd.by_hand("daemon-reload")
    systemd.by_hand("start", DB)
    assert not systemd.pid()
    assert why_not_unit(DB, [DB]) == ""
    (drop_ins / "zzz.conf").write_text("[Unit]\nConditionPathExists=\n")
    systemd.by_hand("daemon-reload")
    assert "a later one clears its condition" in why_not_unit(DB, [DB])


def test_an_alias_is_refused_and_does_no_harm(systemd: Systemd) -> None:
    """systemd also reads the files of an alias, but the condition there has the unit's own name."""
    systemd.has("alias.service", Id=DB)
    guard_starts(["alias.service"])
    assert not list(systemd.directory.glob("etc/alias.service.d/*"))
    reason = "alias.service is an alias: allow and name db.service"
    assert why_not_unit("alias.service", ["alias.service"]) == reason


def test_a_host_without_systemd_says_so(systemd: Systemd, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", "/nonexistent")
    assert why_not_unit(DB, [DB]) == "this host has no systemd"


def test_a_unit_that_is_no_longer_listed_belongs_to_systemd_again(systemd: Systemd) -> None:
    own = systemd.directory / "etc/db.service.d/override.conf"
    own.write_text("[Service]\nNice=5\n")
    guard_starts(["web.service"])
    drop_ins = sorted(path.parent.name for path in systemd.directory.glob("etc/*/zz-muster.conf"))
    assert drop_ins == ["muster-worker.service.d", "web.service.d"]
    guard_starts([])
    assert list(systemd.directory.glob("etc/*/*")) == [own]
    assert not (systemd.directory / "etc/web.service.d").exists()


def test_only_the_systems_own_worker_guards_units(
    systemd: Systemd, monkeypatch: pytest.MonkeyPatch
) -> None:
    """`muster dev` may run as root, too."""
    monkeypatch.delenv("RUNTIME_DIRECTORY")
    guard_starts([])
    assert (systemd.directory / "etc/db.service.d/zz-muster.conf").exists()


def test_the_drop_in_of_an_older_version_is_replaced(systemd: Systemd) -> None:
    former = systemd.directory / "etc/db.service.d/50-muster.conf"
    former.touch()
    guard_starts([DB])
    assert not former.exists()
    assert why_not_unit(DB, [DB]) == ""


# --- the end of the worker ------------------------------------------------------------------------


async def test_held_units_end_with_the_worker(systemd: Systemd) -> None:
    (systemd.directory / "docker-works").touch()
    systemd.has(afterwards=REMOVES)
    systemd.has("other.service")
    systemd.by_hand("start", "other.service")
    await started(run_of())
    await systemd.until(lambda: systemd.pid() and systemd.pid("other.service"))
    for _ in range(2):  # the second time, there is nothing to end
        assert await trio.to_thread.run_sync(leftovers.main) == 0
        assert not systemd.pid()
        assert (systemd.directory / "removed").exists()
    assert systemd.pid("other.service")


async def test_a_job_that_a_signal_has_killed_is_not_done(systemd: Systemd) -> None:
    """For systemd, SIGHUP is a clean end of a simple service."""
    hang_up = ["env", "--default-signal=HUP", "sh", "-c", "kill -HUP $$"]  # also under nohup
    systemd.has(command=hang_up, verdict="success")
    assert (await end_of(await started(run_of(once=True)))).code == -signal.SIGHUP


@pytest.mark.thorough
async def test_a_kill_is_reported_while_the_last_output_is_awaited(systemd: Systemd) -> None:
    """Else the kernel would end the worker with its lease."""
    is_finishing = trio.Event()
    is_reported = trio.Event()

    async def finish() -> None:
        is_finishing.set()
        await is_reported.wait()

    journal: Any = SimpleNamespace(follow=trio.sleep_forever, finish=finish)
    unit = await start_unit(run_of(), [DB], killed=is_reported.set, journal=journal)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(end_of, unit)
        await unit.is_up.wait()
        unit.ask_to_stop()
        await is_finishing.wait()
        assert not is_reported.is_set()
        unit.kill()


def waiting_for_restart(*, ran_s: float, result: str = "exit-code") -> dict[str, str]:
    """The properties of a service with `Restart=always` whose process ended two seconds ago."""
    ended = time.monotonic() - 2
    return {
        "ActiveState": "activating",
        "SubState": "auto-restart",
        "Result": result,
        "ExecMainCode": "1",
        "ExecMainStatus": "3",
        "InvocationID": "1",
        "ExecMainStartTimestampMonotonic": str(int((ended - ran_s) * 1e6)),
        "StateChangeTimestampMonotonic": str(int(ended * 1e6)),
    }


async def test_a_service_in_a_loop_of_restarts_ends_with_its_failure(
    systemd: Systemd, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its settings are broken on this host, and with `RestartSec=3`, systemd never gives up."""
    instance = await started(run_of())
    properties = {**systemctl.show(DB), **waiting_for_restart(ran_s=0.1), "ControlGroup": ""}

    def stop(*argv: str) -> None:
        assert argv == ("stop", "--no-block", DB)
        properties.update(ActiveState="inactive", SubState="dead")

    monkeypatch.setattr(systemctl, "show", lambda _: dict(properties))
    monkeypatch.setattr(systemctl, "run", stop)
    assert await end_of(instance) == ExitStatus(3, say(Code.UNIT_RETRIES))


def test_systemd_restarts_a_service_after_a_long_run_or_a_clean_exit() -> None:
    assert not units._keeps_failing(waiting_for_restart(ran_s=3_600))
    assert not units._keeps_failing(waiting_for_restart(ran_s=1, result="success"))


async def test_a_failed_service_ends_although_systemd_spares_its_other_processes(
    systemd: Systemd, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With `SendSIGKILL=no`, a child that ignores SIGTERM outlives the crashed main process."""
    instance = await started(run_of())
    events = systemd.directory / "groups/left/cgroup.events"
    events.parent.mkdir()
    events.write_text("populated 1\n")
    main = await trio.lowlevel.open_process(["cat"], stdin=subprocess.PIPE)
    properties = {**systemctl.show(DB), "ControlGroup": "/left", "MainPID": str(main.pid)}
    monkeypatch.setattr(systemctl, "show", lambda _: dict(properties))
    monkeypatch.setattr(systemctl, "kill", lambda *_: events.write_text("populated 0\n"))

    async def crash() -> None:
        await instance.is_up.wait()
        await main.stdin.aclose()
        await main.wait()
        properties.update(
            ActiveState="failed", Result="exit-code", ExecMainCode="1", ExecMainStatus="3"
        )

    async with trio.open_nursery() as nursery:
        nursery.start_soon(crash)
        assert await end_of(instance) == ExitStatus(3)
    assert events.read_text() == "populated 0\n"
