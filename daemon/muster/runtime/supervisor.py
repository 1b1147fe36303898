"""The supervisor: restarts agents that fail, while all others run on.

Every agent has a task of its own. This task makes the agent with its factory and runs it. If that
raises an error, the task backs off and restarts it. The backoff grows with the number of recent
failures and is jittered. After `restarts_max` restarts within `period_s` the agent is **parked**:
it is shown, an alert goes out, and `unpark` starts it again. Restarting forever would hide the bug
and burn the host; ending the daemon would take the healthy agents with it.

If an agent was parked because the host lacked a resource (disk space, descriptors, memory,
threads), the agent has no bug. The supervisor then starts it again every `SCARCE_RETRY_S`, without
another alert.

The strategies are Erlang's, as trio nurseries give them:

    one-for-one   every agent in a task beside the others
    rest-for-one  agent k+1 lives inside the nursery of agent k, so what was started after a failed
                  agent ends with it and is started again after it, in order

The nurseries form a tree, so no list of dependencies is needed. While an agent is backing off or
parked, the agents inside its nursery are stopped.

`Exception` is caught here and nowhere else. Two things pass: cancellation, which is never an
`Exception`, and *fatal* errors, such as corrupt storage. After a fatal error the whole daemon must
not go on, so the error propagates and ends the nursery above the supervisor.

An agent misses the signals that are published while it is down. Facts that must not be lost belong
in the store.
"""

from __future__ import annotations

import collections
import enum
import errno
import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from types import MappingProxyType
from typing import TYPE_CHECKING, Any, Final

import trio

from muster.runtime.actions import Backoff
from muster.runtime.directives import Spawn
from muster.runtime.driver import Overflow
from muster.runtime.executor import Executor, Services
from muster.runtime.host import MAILBOX_MAX, AgentHost, HostState, HostStatistics
from muster_protocol.effects import Notify
from muster_protocol.errors import DiskFull, Refused, StorageCorrupt, UsageError
from muster_protocol.signals import signal
from muster_protocol.types import Severity

if TYPE_CHECKING:
    from muster.runtime.agent import Agent

NAME: Final = "supervisor"
"""The name of the supervisor in its own signals and notices."""

SCARCE: Final = (
    errno.ENOSPC,
    errno.EDQUOT,
    errno.EMFILE,
    errno.ENFILE,
    errno.ENOMEM,
    errno.ENOBUFS,
    errno.EAGAIN,
)
"""Error numbers for a lack of resources, such as memory, that may end by itself."""

SCARCE_RETRY_S: Final = 60.0
"""The wait before an agent that lacked a resource is retried. A shorter one would cost too
much: a voter that starts reads its whole log, which may take a second of processor time."""

ERROR_CHARS_MAX: Final = 500
"""The maximum length of an error's text in statistics and alerts, because it goes into a signal."""


class Strategy(enum.StrEnum):
    """Which other agents are restarted together with a failed one."""

    ONE_FOR_ONE = "one-for-one"
    REST_FOR_ONE = "rest-for-one"


@dataclass(frozen=True, slots=True)
class RestartPolicy:
    """When to restart and when to give up.

    Erlang allows one restart in 5 s, because supervisors above can take over. There is none above
    this one, so it allows five restarts in a minute. The delays between them double from 0.2 s to
    3.2 s. So an agent that always fails at once is parked after about six seconds.
    """

    restarts_max: int = 5
    period_s: float = 60.0
    backoff: Backoff = field(default_factory=lambda: Backoff(first_s=0.2, max_s=30.0))


DEFAULT_POLICY: Final = RestartPolicy()


@dataclass(frozen=True, slots=True)
class AgentSpec:
    """How to make one agent, for each of its starts. The agents from `factory` must be called
    `name`."""

    name: str
    factory: Callable[[], Agent]
    policy: RestartPolicy = DEFAULT_POLICY
    mailbox_max: int = MAILBOX_MAX
    overflow: Overflow = Overflow.DROP_NEWEST


@dataclass(frozen=True, slots=True)
class ChildStatistics:
    """One supervised agent. `restarts` counts all restarts, `restarts_recent` those within the
    policy's `period_s`."""

    name: str
    state: HostState
    restarts: int
    restarts_recent: int
    last_error: str
    host: HostStatistics | None


Kinds = Mapping[str, Callable[[str, Mapping[str, Any]], AgentSpec]]
"""The kinds of agents that `Spawn` can start, each with a function that makes the specification
from a name and options."""


class _Child:
    """One agent, through all its restarts."""

    def __init__(self, spec: AgentSpec) -> None:
        self.spec = spec
        self.state = HostState.STARTING
        self.host: AgentHost | None = None
        self.restarts = 0
        self.recent: collections.deque[float] = collections.deque()
        self.last_error = ""
        self.is_stopping = False
        self.is_retrying_parked = False
        """Whether the agent was parked for a lack of resources, and is now retried."""
        self.wake = trio.Event()

    def restarts_within(self, now: float) -> int:
        while self.recent and now - self.recent[0] >= self.spec.policy.period_s:
            self.recent.popleft()
        return len(self.recent)


class Supervisor:
    """Runs agents and restarts those that fail. `run` it in a nursery; `stop` ends it
    gracefully."""

    def __init__(
        self,
        services: Services,
        specs: Sequence[AgentSpec] = (),
        *,
        strategy: Strategy = Strategy.ONE_FOR_ONE,
        fatal: tuple[type[BaseException], ...] = (StorageCorrupt,),
        kinds: Kinds = MappingProxyType({}),
    ) -> None:
        """`specs` are started in order. `fatal` errors end `run` instead of the agent alone.

        Errors: UsageError if a name occurs twice.
        """
        self._services = services
        self._strategy = strategy
        self._fatal = fatal
        self._kinds = kinds
        self._executor = Executor(services, agent=NAME)
        self._rng = services.entropy.stream(NAME)
        self._children: dict[str, _Child] = {}
        for spec in specs:
            self._add(spec)
        self._nursery: trio.Nursery | None = None
        self._stopping = trio.Event()

    # --- lifecycle --------------------------------------------------------------------------------

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Start all agents in order, and restart those that fail, until `stop`. Reports to
        `task_status` when each agent has started, or failed to start, for the first time.

        Errors: fatal ones, in an ExceptionGroup.
        Cancellation: all agents are cancelled at once; for a graceful end, `stop` first.
        """
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            first = list(self._children.values())
            if self._strategy is Strategy.REST_FOR_ONE:
                if first:
                    await nursery.start(self._supervise, first[0], first[1:])
            else:
                for child in first:
                    await nursery.start(self._supervise, child, [])
            task_status.started()
            await self._stopping.wait()

    async def stop(self) -> None:
        """End all agents, the last one first, each after its records are on the disk."""
        for child in reversed(list(self._children.values())):
            await self._stop_child(child)
        self._stopping.set()

    async def start_agent(self, spec: AgentSpec) -> None:
        """Start one more agent beside the others, whatever the strategy. `stop` ends it before
        them.

        Errors: UsageError if the name is taken; Refused if the supervisor does not run.
        """
        if self._nursery is None or self._stopping.is_set():
            raise Refused("stopped", "the supervisor is not running")
        await self._nursery.start(self._supervise, self._add(spec), [])

    async def remove_agent(self, name: str) -> None:
        """End an agent and forget it. Errors: UsageError for an unknown name."""
        child = self._child(name)
        await self._stop_child(child)
        if self._children.get(name) is child:
            del self._children[name]

    def unpark(self, name: str) -> None:
        """Start a parked agent again, and forget its recent restarts.

        Errors: UsageError if the agent is unknown or not parked.
        """
        child = self._child(name)
        if child.state is not HostState.PARKED:
            raise UsageError(f"{name} is {self._state(child)}, not parked")
        child.recent.clear()
        child.wake.set()

    # --- access to agents by name -----------------------------------------------------------------

    def host(self, name: str) -> AgentHost:
        """The present host of an agent. A restart makes a new host, so do not keep this one.

        Errors: UsageError for an unknown name, Refused "unavailable" while the agent is down.
        """
        child = self._child(name)
        if child.host is None:
            raise Refused("unavailable", f"{name} is {self._state(child)}")
        return child.host

    def hosts(self) -> list[AgentHost]:
        """The hosts of all agents that run now; see `host`."""
        return [child.host for child in self._children.values() if child.host is not None]

    def names(self) -> list[str]:
        """All agents, in the order in which they were started."""
        return list(self._children)

    def statistics(self, *, with_hosts: bool = True) -> tuple[ChildStatistics, ...]:
        """Without `with_hosts`, each `host` is None, and no agent computes its statistics."""
        now = self._services.clock.now()
        return tuple(
            ChildStatistics(
                name=child.spec.name,
                state=self._state(child),
                restarts=child.restarts,
                restarts_recent=child.restarts_within(now),
                last_error=child.last_error,
                host=child.host.statistics() if with_hosts and child.host is not None else None,
            )
            for child in self._children.values()
        )

    # --- for agents (`Lifecycle`) -----------------------------------------------------------------

    def spawn(self, effect: Spawn) -> None:
        """Carry out the effect `Spawn`. If the kind is unknown or the name taken, log a warning."""
        try:
            make = self._kinds.get(effect.kind)
            if make is None:
                raise UsageError(f"no kind of agent is called {effect.kind!r}")
            child = self._add(make(effect.name, effect.options))
        except UsageError as error:
            fields = {"agent": effect.name, "kind": effect.kind, "error": str(error)}
            self._notify("agent.spawn.refused", Severity.WARNING, fields)
            return
        assert self._nursery is not None, "only a running agent returns this effect"
        self._nursery.start_soon(self._supervise, child, [])

    def stop_agent(self, name: str) -> None:
        """Carry out the effect `StopAgent`. If there is no agent of that name, log a warning."""
        if name not in self._children:
            self._notify("agent.stop.refused", Severity.WARNING, {"agent": name})
            return
        assert self._nursery is not None, "only a running agent returns this effect"
        self._nursery.start_soon(self.remove_agent, name)

    # --- one agent --------------------------------------------------------------------------------

    async def _supervise(
        self,
        child: _Child,
        rest: Sequence[_Child],
        *,
        task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED,
    ) -> None:
        """Run one agent and restart it after errors. `rest`: the agents that live inside it."""
        report = _StartReport(task_status)
        if child.is_stopping and rest:  # this agent was removed, but those inside it were not
            await self._supervise(rest[0], rest[1:], task_status=task_status)
        try:
            while not child.is_stopping:
                error = await self._run_once(child, rest, report)
                if error is None:
                    return  # it was asked to end
                report.send()  # a failed first start must not hold up the agents after it
                await self._back_off(child, error)
        finally:
            child.state = HostState.STOPPED

    async def _run_once(
        self, child: _Child, rest: Sequence[_Child], report: _StartReport
    ) -> Exception | None:
        """Run the agent once. Returns the error that ended it, or None if it was asked to end."""
        child.state = HostState.STARTING
        try:
            agent = child.spec.factory()
            assert agent.name == child.spec.name, f"agent {child.spec.name} is called {agent.name}"
            child.host = AgentHost(
                agent,
                self._services,
                mailbox_max=child.spec.mailbox_max,
                overflow=child.spec.overflow,
                lifecycle=self,
            )
            async with trio.open_nursery() as nursery:
                await nursery.start(child.host.run)
                if rest:  # rest-for-one: the next agent lives inside this one's nursery
                    await nursery.start(self._supervise, rest[0], rest[1:])
                report.send()
        except self._fatal:  # raised by the factory; those of a running agent come in a group
            raise
        except BaseExceptionGroup as group:
            return self._survivable(child, group)
        except Exception as error:  # noqa: BLE001 (this is the place for errors nobody foresaw)
            return error
        finally:
            child.host = None
        return None

    def _survivable(self, child: _Child, group: BaseExceptionGroup[BaseException]) -> Exception:
        """The error that ended an agent. If the group holds an error that must end the daemon, this
        method raises it instead."""
        if group.subgroup(self._fatal) is not None:
            raise group
        ordinary, cancellation = group.split(Exception)
        if cancellation is None:
            assert isinstance(ordinary, ExceptionGroup)
            return ordinary
        # The agent was cancelled and also raised an error: log the error, pass on the cancellation.
        if ordinary is not None:
            fields = {"agent": child.spec.name, "error": describe(ordinary)}
            self._notify("agent.failed", Severity.ERROR, fields)
        raise cancellation

    async def _back_off(self, child: _Child, error: Exception) -> None:
        """Wait until the agent may restart: for its backoff, or for an operator."""
        if child.is_stopping:
            return
        policy = child.spec.policy
        clock = self._services.clock
        child.wake = trio.Event()
        child.last_error = describe(error)
        recent = child.restarts_within(clock.now())
        fields = {"agent": child.spec.name, "error": child.last_error, "restarts": recent}
        if recent >= policy.restarts_max:
            # Park it. Only `unpark` wakes it, or the end of `retry_s` if it lacked a resource.
            child.state = HostState.PARKED
            retry_s = SCARCE_RETRY_S if is_scarcity(error) else math.inf
            if not child.is_retrying_parked or retry_s == math.inf:
                self._notify("agent.parked", Severity.ERROR, fields)
                self._executor.perform(signal.health_alert("agent_parked", fields))
            with clock.move_on_after(retry_s) as timeout:
                await child.wake.wait()
            child.is_retrying_parked = timeout.cancelled_caught
            # One more failure parks it again, as its restarts are used up.
            if child.is_retrying_parked:
                child.recent = collections.deque([clock.now()] * policy.restarts_max)
        else:
            # Restart it after a backoff, which grows with the number of recent restarts.
            child.state = HostState.BACKING_OFF
            child.is_retrying_parked = False
            delay_s = policy.backoff.delay_s(recent, self._rng)
            self._notify("agent.failed", Severity.ERROR, {**fields, "retry_in_s": delay_s})
            with clock.move_on_after(delay_s):
                await child.wake.wait()
            child.recent.append(clock.now())
        if not child.is_stopping:
            child.restarts += 1

    async def _stop_child(self, child: _Child) -> None:
        child.is_stopping = True
        child.wake.set()
        if (host := child.host) is not None:
            host.request_stop()
            await host.wait_ended()

    def _add(self, spec: AgentSpec) -> _Child:
        if spec.name in self._children:
            raise UsageError(f"there is an agent called {spec.name} already")
        self._children[spec.name] = _Child(spec)
        return self._children[spec.name]

    def _child(self, name: str) -> _Child:
        child = self._children.get(name)
        if child is None:
            raise UsageError(f"no agent is called {name!r}")
        return child

    def _state(self, child: _Child) -> HostState:
        return child.host.state if child.host is not None else child.state

    def _notify(self, event: str, severity: Severity, fields: Mapping[str, Any]) -> None:
        self._executor.perform(Notify(event, severity, fields))


class _StartReport:
    """Reports once that an agent has started or failed to. Further reports have no effect."""

    def __init__(self, task_status: trio.TaskStatus[None]) -> None:
        self._task_status: trio.TaskStatus[None] | None = task_status

    def send(self) -> None:
        if self._task_status is not None:
            self._task_status.started()
            self._task_status = None


def is_scarcity(error: BaseException) -> bool:
    """Whether the host lacked something that it may have again: disk space, descriptors, memory or
    threads."""
    if isinstance(error, BaseExceptionGroup):
        return any(is_scarcity(inner) for inner in error.exceptions)
    if isinstance(error, MemoryError | DiskFull) or "can't start new thread" in str(error):
        return True  # for a missing thread, Python has only this text
    if isinstance(error, OSError) and error.errno in SCARCE:
        return True
    return error.__cause__ is not None and is_scarcity(error.__cause__)


def describe(error: BaseException) -> str:
    """The error in one line. For a group: the type and text of its first error, and the number of
    the others. The text goes to other members, so characters that UTF-8 cannot encode, as in some
    file names, are escaped."""
    first = error
    others = 0
    while isinstance(first, BaseExceptionGroup):
        others += len(first.exceptions) - 1
        first = first.exceptions[0]
    text = f"{type(first).__name__}: {first}"[:ERROR_CHARS_MAX]
    text = text.encode(errors="backslashreplace").decode()
    return f"{text} (and {others} more)" if others else text
