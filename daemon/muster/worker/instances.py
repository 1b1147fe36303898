"""Instances of programs: each is a command, a systemd unit, an agent, a group of these, or only an
address."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final, Protocol

import msgspec
import trio
from msgspec.structs import replace

from muster.base.config.paths import SYSTEM_CONFIG
from muster.base.process_tree import Source
from muster.volumes.freeze import thaw
from muster_protocol.errors import LocalError
from muster_protocol.programs.exchange import HealthChecked, Killed, NewCheck, RunInstance
from muster_protocol.programs.reasons import Plain, Reason

NOT_STARTED: Final = 127
"""The exit code of an instance that could not be started, as from a shell. An instance without an
exit code would count as one whose host died, which is no failure of the program."""

PAYLOAD: Final = "libpod-payload-*"
"""The control group of a container itself."""

STOPPED_EARLY: Final = Plain("it had to stop before it started")


class ExitStatus(msgspec.Struct, frozen=True):
    """How an instance has ended. `code`: its exit code, or minus the signal. `why`: the reason for
    users; "" if the code is enough. `was_interrupted`: another instance is to blame, so this one
    may start again at once."""

    code: int
    why: Reason = ""
    was_interrupted: bool = False

    @property
    def how(self) -> str:
        """The exit code or the signal, as text."""
        return f"exit code {self.code}" if self.code >= 0 else f"signal {-self.code}"

    @property
    def ending(self) -> str:
        """The note about it in a log."""
        return f"ended with {self.how}: {self.why}" if self.why else f"ended with {self.how}"


WHERE_TO_ALLOW: Final = f"{SYSTEM_CONFIG}, then: systemctl reload muster-worker"


class CannotStart(LocalError):
    """An instance cannot be started. The text is its reason, for users."""


class CommandTimedOut(CannotStart):
    """A short command has not ended in time."""


def not_allowed(wanted: str, key: str, allowed: Sequence[str]) -> str:
    """Why a host does not take a program: this key of its section [worker] lacks an entry."""
    reason = f"{wanted} is not in [worker] {key} ({', '.join(allowed) or 'empty'})"
    return f"{reason}: add it in {WHERE_TO_ALLOW}"


def for_test_cluster(text: str, data_below: str) -> str:
    """A refusal with the advice for `muster dev`, if the host is one of it. Such a host has a
    `data_below` beside its settings."""
    if not data_below:
        return text
    settings = f"{Path(data_below).parent.parent}/n*/muster.toml"
    return text.replace(WHERE_TO_ALLOW, f"{settings}, then start muster dev again with that --dir")


class RunningInstance(Protocol):
    """One instance of a program that runs on this host."""

    def ask_to_stop(self) -> None:
        """Ask it to stop gracefully. Does not wait, and may be called at any time."""

    def kill(self) -> None:
        """Kill all its processes. Does not wait, and may be called at any time, also twice."""

    async def wait(self) -> ExitStatus:
        """Wait until none of its processes is left. Call this once."""

    @property
    def source(self) -> Source | None:
        """Its processes, for `usage.Meter`. None if there is none."""

    @property
    def is_up(self) -> trio.Event:
        """Set once it runs. A service may take a while to start."""


def already_set() -> trio.Event:
    """An event that is already set."""
    event = trio.Event()
    event.set()
    return event


class AddressOnly:
    """A `RunningInstance` without a process, for a host that only gets an address."""

    source = None

    def __init__(self) -> None:
        self.is_up = already_set()
        self.lingering = trio.CancelScope()
        """Cancelled when it is killed. For what takes time after `wait`."""
        self._end = trio.Event()

    def ask_to_stop(self) -> None:
        self._end.set()

    def kill(self) -> None:
        self._end.set()
        self.lingering.cancel()

    async def wait(self) -> ExitStatus:
        await self._end.wait()
        return ExitStatus(0)


class OrderedInstance:
    """An instance from its order to its end. It may have to stop before it has started."""

    def __init__(
        self, run: RunInstance, report: Callable[[HealthChecked | Killed], object]
    ) -> None:
        """`report` gets its health, and the news that all its processes were killed."""
        self.run = run
        self._report = report
        self._health = HealthChecked(run.epoch, Plain("it is starting"), may_go_on=True)
        self._link_problem: Reason = ""
        self.running: RunningInstance | None = None
        self.checking = trio.CancelScope()
        """Cancelled when its health check changes."""
        self.preparing = trio.CancelScope()
        """Cancelled when it has to stop. For what takes time before the start."""
        self.may_serve = trio.Event()
        """Set once it may have its address: at once, or after its trial (`DataOrder.is_trial`)."""
        if run.data is None or not run.data.is_trial:
            self.may_serve.set()
        self.stopping = trio.Event()
        """Set once it was asked to stop, or killed."""
        self.variables: dict[str, str] = {}
        """More variables for its command, and for its health check."""
        self.parent: Path | None = None
        """Without control groups: holds a command with a volume, and those of `muster exec`."""
        self._must_stop = False
        self._must_die = False

    @property
    def source(self) -> Source | None:
        """Its processes, if it runs and may be frozen for a snapshot."""
        if self.running is None or self._must_stop:
            return None
        return self.parent or self.running.source

    @property
    def restarts_without_leader(self) -> bool:
        """Whether this host would start it again by itself, if it failed now."""
        return self.run.task.may_overlap and not self.run.task.once

    @property
    def lacks_container(self) -> bool:
        """Whether Podman runs, but has not created the container yet."""
        source = self.running.source if self.running and self.run.task.container else None
        return isinstance(source, Path) and not any(source.glob(PAYLOAD))

    def report(self, event: HealthChecked | Killed) -> None:
        """Pass on its health or its kill. A lost link comes before any result that lets it run."""
        if isinstance(event, HealthChecked) and event.may_go_on:
            self._health = event
            event = replace(event, why=self._link_problem or event.why)
        self._report(event)

    def report_link(self, problem: Reason) -> None:
        """Say why clients cannot reach its address; "" if they can."""
        if problem != self._link_problem:
            self._link_problem = problem
            self.report(replace(self._health, epoch=self.run.epoch))

    def started(self, running: RunningInstance) -> None:
        self.running = running
        if self._must_stop:
            running.ask_to_stop()
        if self._must_die:
            running.kill()

    def replace_check(self, effect: NewCheck) -> None:
        """Use another health check from now on."""
        task = replace(self.run.task, health=effect.health)
        self.run = replace(self.run, version=effect.version, task=task)
        self.checking.cancel()

    def ask_to_stop(self) -> None:
        if self.run.task.data and (source := self.source):
            thaw(source)  # it may be frozen for a snapshot, and would not get the signal
        self._must_stop = True
        self.stopping.set()
        self.preparing.cancel()
        if self.running is not None:
            self.running.ask_to_stop()

    def kill(self) -> None:
        self._must_die = True
        self.stopping.set()
        self.preparing.cancel()
        if self.running is not None:
            self.running.kill()
