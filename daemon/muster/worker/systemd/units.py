"""Existing systemd services and mounts, each of which the cluster keeps on one host.

**Starts.** A service in `[worker] units` starts on this host only while the host holds it, whoever
wants to start it: the boot, an administrator, a package's upgrade, its own `Restart=`. For that,
`guard_starts` gives it a condition: its file in `HELD` must not be empty. No process has to answer,
so the condition also counts while the worker hangs, is replaced or does not run at all.

**Ends.** When the worker has died for any reason, systemd runs `leftovers`, which kills all units
with a file in `HELD`. They get no time to stop gracefully: if the kernel ended the worker, the
lease is over, and another host is about to start them.

**Crashes.** With `Restart=` and a `RestartSec=` of seconds, a unit never reaches systemd's start
limit, and could fail on one host for ever. So the worker stops a service that waits for its restart
after a short run, and the leader counts that failure. Like systemd, it does not give up on it.

**Mounts** of a network end at once, whoever uses them, and although their server is dead. Those of
a disk wait until nobody uses them, because another host could mount the same disk.

`BindsTo=` in the units is no alternative. It gives a unit all the time of its own
`TimeoutStopSec=`, and it also ends a unit that the cluster does not run yet.
"""

from __future__ import annotations

import os
import shlex
import signal
import time
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Final, TypeVar

import trio

from muster.base.mounts import mounts
from muster.worker import systemctl
from muster.worker.host.host_command import volume_variables
from muster.worker.instances import (
    NOT_STARTED,
    CannotStart,
    ExitStatus,
    RunningInstance,
    already_set,
    not_allowed,
)
from muster.worker.leftovers import HELD
from muster.worker.systemd.journal import UnitJournal
from muster_protocol.errors import LocalError
from muster_protocol.programs.declare import overlap
from muster_protocol.programs.exchange import RunInstance
from muster_protocol.programs.reasons import Code, Plain, with_text
from muster_protocol.programs.wording import say

T = TypeVar("T")

DROP_INS: Final = Path("/etc/systemd/system")
DROP_IN: Final = "zz-muster.conf"
"""Comes after the drop-ins of others, such as `override.conf` of `systemctl edit`. An empty
condition there removes all that came before."""

FORMER_DROP_IN: Final = "50-muster.conf"
"""Its name in release 0.3.0."""

CONDITION: Final = """\
# This unit starts only while the cluster runs it on this host: see muster ps. muster-worker writes
# this file for each unit in [worker] units of /etc/muster/muster.toml, and deletes it when the unit
# is no longer listed there.
[Unit]
ConditionFileNotEmpty={held}/%n
"""
VARIABLES: Final = """\
[Service]
EnvironmentFile=-{held}/{pattern}
"""
ORDER: Final = """\
# Written by muster-worker. These services stop before it does. And as long as another unit names
# them, systemd remembers how they ended.
[Unit]
Before={units}
"""

RESTART_GRACE_S: Final = 60.0
"""A unit that somebody else has stopped may come back within this time. Packages stop their
service, and start it again when they are unpacked."""

SHORT_RUN_S: Final = 60.0
"""After a longer run, the leader would forget earlier failures, too."""

QUICK_RESTART_S: Final = 0.3
"""By default, systemd restarts a service after 0.1 s. Its start limit ends such a loop."""

POLL_INTERVAL_S: Final = 0.5
START_POLL_INTERVAL_S: Final = 0.2
KILL_POLL_INTERVAL_S: Final = 0.02
"""How often to check a unit that was killed. That happens 0.25 s before the end of the lease. If it
is not certain by then that no process runs, the kernel ends the worker, too."""

EXITED: Final = "1"
KILLED: Final = "2"
DUMPED: Final = "3"
"""`ExecMainCode`: how the main process ended (`si_code` in waitid(2)). 0 if there was none."""

PLAIN_RESULTS: Final = ("success", "exit-code", "signal", "core-dump")
"""The values of `Result` that add nothing to the exit code."""

MANAGED: Final = {
    "StateDirectory": "/var/lib",
    "CacheDirectory": "/var/cache",
    "LogsDirectory": "/var/log",
}
"""Where systemd makes a unit's directories."""


def guard_starts(units: Sequence[str]) -> None:
    """Let systemd start these units only while this host holds them. Free all other units.

    Only the worker that systemd runs does this. Others of this host, as in `muster dev`, leave its
    units alone. Errors: OSError, or LocalError with systemd's message.
    """
    if os.environ.get("RUNTIME_DIRECTORY") != str(HELD.parent):
        return
    units = [unit for unit in units if not _is_alias(unit)]
    services = [unit for unit in units if unit.endswith(".service")]
    texts = dict.fromkeys(units, CONDITION.format(held=HELD))
    for unit in services:
        # systemd reads this path as a glob, in which the backslash of a name would vanish.
        texts[unit] += VARIABLES.format(held=HELD, pattern=unit.replace("\\", "\\\\"))
    if services:  # the worker itself comes after the mounts of networks
        texts["muster-worker.service"] = ORDER.format(units=" ".join(services))
    wanted = {DROP_INS / f"{unit}.d" / DROP_IN: text for unit, text in texts.items()}
    present = {
        path: path.read_text()
        for name in (DROP_IN, FORMER_DROP_IN)
        for path in DROP_INS.glob(f"*.d/{name}")
    }
    if present == wanted:
        return
    for path in present.keys() - wanted.keys():
        path.unlink()
        if not any(path.parent.iterdir()):
            path.parent.rmdir()
    for path, text in wanted.items():
        path.parent.mkdir(exist_ok=True)
        path.write_text(text)
    systemctl.run("daemon-reload")


def _is_alias(unit: str) -> bool:
    """Whether another unit has this name, too. Its condition would then name a file that nobody
    writes, and it would never start."""
    try:
        return systemctl.show(unit)["Id"] != unit
    except LocalError:
        return False  # `why_not_unit` reports the reason


def why_not_unit(unit: str, allowed: Sequence[str]) -> str:
    """Why this host cannot run a unit; "" if it can. Blocks for some 10 ms."""
    if unit not in allowed:
        return not_allowed(unit, "units", allowed)
    try:
        return _why_not_managed(unit)
    except LocalError as error:
        return str(error)


def why_not_volume(unit: str, volume: Sequence[str]) -> str:
    """Why a unit would not keep its files in these directories; "" if it may. For a dynamic user,
    systemd moves them at the first start, and leaves a link. Blocks for some 10 ms.

    Errors: LocalError with systemd's message.
    """
    properties = systemctl.show(unit)
    if properties["DynamicUser"] != "yes":
        return ""
    for setting, top in MANAGED.items():
        managed = [f"{top}/{name}" for name in shlex.split(properties[setting])]
        for directory in volume:
            if any(overlap(directory, each) for each in managed):
                private = directory.replace(top, f"{top}/private", 1)
                return f"{unit} has DynamicUser=yes, so its files are elsewhere: --data {private}"
    return ""


def _why_not_managed(unit: str) -> str:
    """Errors: LocalError with systemd's message."""
    properties = systemctl.show(unit)
    if properties["Id"] != unit:
        return f"{unit} is an alias: allow and name {properties['Id']}"
    if properties["LoadState"] != "loaded":
        return f"systemd cannot load {unit}: {properties['LoadState']}"
    if properties["RemainAfterExit"] == "yes":
        # systemd calls such a unit active also when none of its processes is left.
        parts = " or ".join(shlex.split(properties["ConsistsOf"]))
        hint = f"allow and name {parts}" if parts else "nobody could see whether it works"
        return f"{unit} is active without any process (RemainAfterExit=yes): {hint}"
    if properties["KillMode"] in ("process", "none"):
        return f"{unit} leaves processes behind: set KillMode=mixed (systemctl edit {unit})"
    for other in shlex.split(properties["TriggeredBy"]):
        if other.endswith(".automount"):
            return f"{other} mounts it on any host: remove x-systemd.automount from /etc/fstab"
        # A skipped start would make it fail. A disabled one starts with the service only.
        may_start = other.endswith((".socket", ".path"))
        if may_start and systemctl.show(other)["UnitFileState"] != "disabled":
            return f"{other} starts {unit} on any host: run systemctl disable --now {other}"
    if not systemctl.has_condition(unit, "ConditionFileNotEmpty", f"{HELD}/{unit}"):
        return (
            f"{unit} may start without the cluster: its drop-in {DROP_IN} is missing, or a later "
            "one clears its condition. Then run: systemctl daemon-reload; "
            "systemctl reload muster-worker"
        )
    return ""


def runs_unasked(unit: str) -> bool:
    """Whether a unit runs here that the cluster has not given to this host. Several hosts may mount
    the same directory of a network. Blocks for some 10 ms.

    Errors: LocalError with systemd's message.
    """
    if (HELD / unit).exists():
        return False
    properties = systemctl.show(unit)
    return _is_active(properties) and (unit.endswith(".service") or systemctl.is_local(properties))


async def start_unit(
    run: RunInstance,
    allowed: Sequence[str],
    *,
    killed: Callable[[], object],
    journal: UnitJournal | None = None,
) -> RunningInstance:
    """Start a program's unit, or take it over if it runs already. `killed`: is called if all its
    processes were killed. `journal`: gets its output; a mount has none. Errors: CannotStart."""
    unit = run.task.unit
    if reason := await trio.to_thread.run_sync(why_not_unit, unit, allowed):
        raise CannotStart(reason)
    held = HELD / unit
    try:
        before = await trio.to_thread.run_sync(systemctl.show, unit)
        held.parent.mkdir(exist_ok=True)
        variables = {"MUSTER_EPOCH": str(run.epoch), **volume_variables(run.task)}
        held.write_bytes(environment_file(variables))
        # It may have failed too often for systemd. The leader decides how often it starts.
        if not run.task.is_mount or before["ActiveState"] == "failed":  # systemd may forget mounts
            await trio.to_thread.run_sync(systemctl.run, "reset-failed", unit)
        await trio.to_thread.run_sync(systemctl.run, "start", "--no-block", unit)
    except (OSError, LocalError) as error:
        held.unlink(missing_ok=True)
        raise CannotStart(str(error)) from error
    last_start = None if _is_active(before) else before["InvocationID"]
    return _Unit(
        unit, held, last_start=last_start, is_job=run.task.once, killed=killed, journal=journal
    )


def environment_file(variables: Mapping[str, str]) -> bytes:
    """A file for `EnvironmentFile=`. systemd reads its quotes and backslashes as a shell does."""
    return "".join(f"{key}={shlex.quote(text)}\n" for key, text in variables.items()).encode()


class _Unit:
    """A unit that this host holds."""

    def __init__(
        self,
        name: str,
        held: Path,
        *,
        last_start: str | None,
        is_job: bool,
        killed: Callable[[], object],
        journal: UnitJournal | None,
    ) -> None:
        """`last_start`: systemd's id of the start before this one; None if the unit ran already."""
        self._name = name
        self._held = held
        self._last_start = last_start
        self._is_job = is_job
        self._is_mount = name.endswith(".mount")
        self.is_up = already_set() if is_job else trio.Event()
        self._killed = killed
        self._is_reported_dead = False
        self._journal = journal
        self._properties: Mapping[str, str] = {}
        self._group = ""
        self._where = ""
        self._main_pid: str | None = None
        """None unless the unit was active at the last query; "0" if it has no main process."""
        self._awaited_restart = False
        self._must_stop = trio.Event()
        self._must_die = trio.Event()

    def ask_to_stop(self) -> None:
        self._forbid_starts()
        self._must_stop.set()

    def kill(self) -> None:
        self.ask_to_stop()
        self._must_die.set()

    @property
    def source(self) -> Path | None:
        groups = [Path(f"{top}{self._group}") for top in systemctl.CGROUP_ROOTS if self._group]
        return next((group for group in groups if group.exists()), None)

    async def wait(self) -> ExitStatus:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._forward_stop)
            nursery.start_soon(self._forward_kill)
            if self._journal is not None:
                nursery.start_soon(self._journal.follow)
            while await self._is_restarted(await self._inactive()):
                pass  # somebody has restarted it, and it is still ours
            self._forbid_starts()
            properties = await self._inactive()  # somebody may have started it just before
            nursery.cancel_scope.cancel()
        self._held.unlink(missing_ok=True)
        if properties["ActiveState"] == "failed":  # the cluster reports the failure
            await self._retry(partial(systemctl.run, "reset-failed", self._name))
        if self._journal is not None:
            await self._finish_journal(self._journal)
        return self._end(properties)

    async def _finish_journal(self, journal: UnitJournal) -> None:
        """No process is left. If the lease ends meanwhile, that news cannot wait for the output."""

        async def report_when_killed() -> None:
            await self._must_die.wait()
            self._report_dead()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(report_when_killed)
            await journal.finish()
            nursery.cancel_scope.cancel()

    def _report_dead(self) -> None:
        if not self._is_reported_dead:
            self._is_reported_dead = True
            self._killed()

    def _forbid_starts(self) -> None:
        """Empty the unit's file. While it exists, the unit still ends with the worker."""
        if self._held.exists():
            self._held.write_bytes(b"")

    async def _forward_stop(self) -> None:
        await self._must_stop.wait()
        # At a shutdown, systemd would stop a mount after this worker.
        how = ["--job-mode=ignore-dependencies"] if self._is_mount else []
        while True:
            await self._retry(partial(systemctl.run, "stop", "--no-block", *how, self._name))
            self._properties = await self._show()  # if it must be killed, there is no time to ask
            if not self._is_mount:
                return
            await trio.sleep(POLL_INTERVAL_S)  # somebody may still use it

    async def _forward_kill(self) -> None:
        await self._must_die.wait()
        properties = self._properties or await self._show()
        end = systemctl.unmount if self._is_mount else systemctl.kill
        await self._retry(partial(end, self._name, properties))
        self._report_dead()

    async def _show(self) -> Mapping[str, str]:
        return await self._retry(partial(systemctl.show, self._name))

    async def _retry(self, request: Callable[[], T]) -> T:
        """Retry a request until systemd takes it: it does not answer while it replaces itself
        (`systemctl daemon-reexec`)."""
        while True:
            try:
                return await trio.to_thread.run_sync(request)
            except LocalError:
                await trio.sleep(POLL_INTERVAL_S)

    async def _inactive(self) -> Mapping[str, str]:
        """Wait until the unit does not run, and is not about to. Returns its properties."""
        while True:
            if not (self._has_main_process() and self._is_alive()):
                properties = await self._show()
                is_active = properties["ActiveState"] == "active"
                self._main_pid = (properties["MainPID"] or "0") if is_active else None
                self._group = properties["ControlGroup"]
                self._where = properties["Where"]
                # If the server of a killed mount is dead, systemd waits for it.
                is_gone = self._is_mount and self._must_die.is_set() and not self._is_alive()
                if is_gone or not (_is_active(properties) or await self._has_left(properties)):
                    return properties
                if is_active:
                    self.is_up.set()
                elif not self._is_job and _keeps_failing(properties):
                    self._awaited_restart = True
                    self.ask_to_stop()
            await trio.sleep(KILL_POLL_INTERVAL_S)
            interval_s = POLL_INTERVAL_S if self.is_up.is_set() else START_POLL_INTERVAL_S
            with trio.move_on_after(interval_s):  # once `_must_die` is set, this does not wait
                await self._must_die.wait()

    async def _has_left(self, properties: Mapping[str, str]) -> bool:
        """Whether an inactive unit has left processes, as `SendSIGKILL=no` allows. They are killed,
        unless a stop is under way, which has its own deadline."""
        if self._is_mount or not _has_processes(self._group):
            return False
        if not self._must_stop.is_set():
            await self._retry(partial(systemctl.kill, self._name, properties))
        return True

    def _has_main_process(self) -> bool:
        pid = self._main_pid
        return pid == "0" or (pid is not None and Path("/proc", pid).exists())

    def _is_alive(self) -> bool:
        """A check without systemd: asking it takes a hundred times as long."""
        if self._is_mount:
            return any(mount.path == self._where for mount in mounts())
        return _has_processes(self._group)

    async def _is_restarted(self, properties: Mapping[str, str]) -> bool:
        """Whether somebody else has stopped the unit, and starts it again within
        `RESTART_GRACE_S`."""
        has_worked = properties["Result"] == "success" and self._has_started(properties)
        if self._is_job or self._is_mount or not has_worked:
            return False  # a job is done, and a group starts its mount again
        with trio.move_on_after(RESTART_GRACE_S):
            while not self._must_stop.is_set():
                await trio.sleep(POLL_INTERVAL_S)
                if _is_active(await self._show()):
                    return True
        return False

    def _has_started(self, properties: Mapping[str, str]) -> bool:
        """False if systemd skipped the start. `systemctl start` does not report that."""
        if self._is_mount and self.is_up.is_set():
            return True  # systemd may have forgotten it
        return properties["InvocationID"] != self._last_start

    def _end(self, properties: Mapping[str, str]) -> ExitStatus:
        if self._is_mount and properties["Result"] != "success":
            return ExitStatus(NOT_STARTED, Plain(f"mount failed: see journalctl -u '{self._name}'"))
        if self._is_job and properties["Result"] == "exec-condition":
            return ExitStatus(0)  # it has found nothing to do, which is no failure for systemd
        if not self._has_started(properties):
            return ExitStatus(
                NOT_STARTED, Plain(f"systemd did not start it: see systemctl status {self._name}")
            )
        status = _exit_status(self._name, properties)
        if not self._awaited_restart:
            return status
        reason = say(Code.UNIT_RETRIES)
        return ExitStatus(status.code, with_text(reason, str(status.why or reason)))


CLEAN_SIGNALS: Final = (signal.SIGHUP, signal.SIGINT, signal.SIGTERM, signal.SIGPIPE)
"""For systemd, a service that these have killed has succeeded. But a job is not done then."""


def _exit_status(unit: str, properties: Mapping[str, str]) -> ExitStatus:
    """How a unit's run has ended. `Result` decides: the main process is only one of its commands,
    and the unit may accept other codes than 0."""
    status = int(properties["ExecMainStatus"] or 0)
    result = properties["Result"]
    code = {EXITED: status, KILLED: -status, DUMPED: -status}.get(properties["ExecMainCode"])
    has_clean_signal = code is not None and -code in CLEAN_SIGNALS
    if result == "success" and not has_clean_signal:
        return ExitStatus(0)  # with a reason, it would count as failed
    if code:
        return ExitStatus(
            code, Plain("" if result in PLAIN_RESULTS else f"systemd reports: {result}")
        )
    reason = f"systemd reports: {result}, not of its main process: see journalctl -u '{unit}'"
    return ExitStatus(NOT_STARTED if code is None else 1, Plain(reason))


def _is_active(properties: Mapping[str, str]) -> bool:
    """Whether the unit runs, or is about to: systemd has a job for it, or restarts it."""
    return bool(properties["Job"]) or properties["ActiveState"] not in ("inactive", "failed")


def _keeps_failing(properties: Mapping[str, str]) -> bool:
    """Whether a service has failed soon after its start, and waits until systemd restarts it."""
    if properties["SubState"] != "auto-restart" or properties["Result"] == "success":
        return False
    started = int(properties["ExecMainStartTimestampMonotonic"]) / 1e6  # 0: an earlier step failed
    failed = int(properties["StateChangeTimestampMonotonic"]) / 1e6
    is_short = not started or failed - started < SHORT_RUN_S
    return is_short and time.monotonic() - failed > QUICK_RESTART_S


def _has_processes(group: str) -> bool:
    """Whether a control group has processes."""
    events = [Path(f"{top}{group}/cgroup.events") for top in systemctl.CGROUP_ROOTS if group]
    try:
        return any("populated 1" in path.read_text() for path in events if path.exists())
    except OSError:
        return False  # the group is gone
