"""`AgentHarness`: run one agent against a script, on a virtual clock, without network or disk.

The host, driver, executor and bus are the real ones. Only the interfaces to the outside are
replaced, so an agent that passes here behaves the same in the daemon.
"""

from __future__ import annotations

import contextlib
import copy
import functools
import itertools
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Mapping, Sequence
from dataclasses import replace
from types import MappingProxyType
from typing import Any, Final, TypeVar, overload

import msgspec
import outcome
import trio
import trio.testing

from muster.base.world import SeededEntropy
from muster.runtime import asyncio_actions
from muster.runtime._saved_form import convert_state, saved_arguments
from muster.runtime._saved_steps import StepLog
from muster.runtime.actions import Action, ActionContext, OtherAgents, action, checked_timeout
from muster.runtime.agent import Agent
from muster.runtime.bus import Bus
from muster.runtime.directives import Asked, Cause, Caused, Fail, Forget, Invoke, Reply, Schedule
from muster.runtime.executor import Executor, Services
from muster.runtime.generators import Outlet
from muster.runtime.host import AgentHost
from muster.runtime.mailbox import Mailbox, is_refused
from muster.runtime.resources import loaded
from muster.testing._scenario import Scenario, in_scenario
from muster.testing._time import THREAD_S as THREAD_S
from muster.testing._time import WALL_EPOCH_S as WALL_EPOCH_S
from muster.testing._time import VirtualClock as VirtualClock
from muster_protocol.agents.method_calls import Async, AsyncCalls, Called, P, Plain, R, Yields
from muster_protocol.agents.payloads import Payload
from muster_protocol.agents.streams import why_wrong_kind
from muster_protocol.agents.values import as_sent
from muster_protocol.effects import Effect, Emit, Notify, Persist
from muster_protocol.errors import OutcomeUnknown, Refused, UsageError
from muster_protocol.programs.agent_names import with_key
from muster_protocol.signals.signal import Signal

T = TypeVar("T")

CALL_S: Final = 30.0
"""How long a call to a peer may take."""

TESTER: Final = "test"
"""The source of signals that a test sends."""


ON_TRIO: Final = (
    "a scenario runs on trio, although async actions run on asyncio: use a nursery of trio for "
    "asyncio.gather, and `await cluster.advance(seconds)` for asyncio.sleep"
)


def simulate(scenario: Callable[[], Awaitable[T]]) -> T:
    """Run the `async` function `scenario` on a simulated clock, and return its result.

    The clock jumps ahead whenever all tasks wait, so hours pass at once. It stands still during an
    `async` action, in which time is real: `asyncio.sleep(20)` takes 20 s there, and counts towards
    the timeouts of the action and of its call.

    The scenario itself runs on trio, so it cannot use `asyncio.gather` or `asyncio.sleep`. With
    pytest-trio, you can instead write it as a test with the fixture `autojump_clock`. Tests
    under pytest-asyncio, and blocking tests with `with Cluster(...)`, do not need this function.
    """
    try:
        return trio.run(scenario, clock=trio.testing.MockClock(autojump_threshold=0))
    except (RuntimeError, TypeError, ExceptionGroup) as error:
        if "event loop" in repr(error) or "unrecognized yield message" in repr(error):
            error.add_note(f"hint: {ON_TRIO}")
        raise


class _Peer(AsyncCalls):
    """An agent that another one calls."""

    def __init__(self, name: str, host: _Host | None, timeout_s: float) -> None:
        self._name = name
        self._host = host
        self._timeout_s = timeout_s

    async def _call(self, action: str, params: dict[str, Any], **more: Any) -> Any:
        self._found().check_kind(action, is_stream=False)
        command = Invoke(action, as_sent(params | more))
        call = functools.partial(self._found().call, timeout_s=self._timeout_s)
        return as_sent(await asyncio_actions.in_trio(call, command))

    def _stream(self, called: Called, timeout_s: float | None) -> AsyncGenerator[Any]:
        return self._found().stream(called, timeout_s or self._timeout_s, asyncio_actions.in_trio)

    def _found(self) -> _Host:
        if self._host is None:
            raise Refused("not-found", f"there is no agent {self._name!r}")
        return self._host


class _Peers(OtherAgents):
    """The other agents, as an action sees them."""

    def __init__(self, hosts: Mapping[str, _Host]) -> None:
        self._hosts = hosts

    def agent(self, name: str, key: str = "", *, timeout_s: float | None = None) -> _Peer:
        name = with_key(name, key)
        return _Peer(name, self._hosts.get(name), checked_timeout(timeout_s, CALL_S))

    def executor(self, name: str) -> Any:  # noqa: ARG002 (any name will do)
        from muster.testing.executor import InlineExecutor  # it needs cloudpickle

        return InlineExecutor()


class _Mailbox(Mailbox):
    """Give calls and planned actions their ids, and roll back what an action has changed in place
    before it refused."""

    def __init__(self, agent: Agent) -> None:
        super().__init__(agent)
        self._planned = itertools.count(1)

    def _add(self, effect: Schedule, cause: Cause | None, now: float) -> None:
        if isinstance(effect.event, Invoke):
            params = saved_arguments(self.agent, effect.event.action, effect.event.params)
            planned = replace(effect.event, params=params, call_id=f"planned-{next(self._planned)}")
            effect = replace(effect, event=planned)
        super()._add(effect, cause, now)

    def _pass_on(self, event: Any, cause: Cause | None, now: float) -> tuple[Effect, ...]:
        if isinstance(event, Asked) and isinstance(event.command, Invoke):
            call_id = event.command.call_id or f"call-{event.request}"
            called = replace(event.command, call_id=call_id)
            event = replace(event, command=called)
        before = copy.deepcopy(self.agent.state)
        entries = self.agent.own_entries.encoded
        effects = super()._pass_on(event, cause, now)
        if is_refused(effects, event.request if isinstance(event, Asked) else None):
            self.agent.state = before
            entries.undo()
        entries.commit()
        entries.begin_save()  # nothing saves them here
        if Caused(Forget(), cause) in effects:
            self._forget()
        self.agent.own_saved_form.settle_if_valid(self.agent)  # `validate_state` checks the type
        return effects

    def _forget(self) -> None:
        """Go back to the state with which each agent of this class begins."""
        self.agent.state = convert_state({}, self.agent.state_schema)
        self.agent.own_entries.encoded.forget()
        self._timers.clear()


class _Collected(Outlet):
    """Keeps all items of a stream."""

    def __init__(self) -> None:
        self.items: list[Any] = []

    async def begin_try(self) -> bool:
        return not self.items

    async def put(self, item: bytes | Payload, /) -> None:
        self.items.append(item if isinstance(item, Payload) else msgspec.msgpack.decode(item))


class _Host(AgentHost):
    """Runs an agent that can call its peers."""

    peers: Mapping[str, _Host] = MappingProxyType({})

    @functools.cached_property
    def _outlets(self) -> dict[str, Outlet]:
        return {}

    def check_kind(self, name: str, *, is_stream: bool) -> None:
        """Errors: UsageError for a call of a generator, or a stream of another action."""
        try:
            declared = self.agent.action(name)
        except UsageError:  # the call reports it, unless a mock answers
            return
        if declared.is_stream != is_stream:
            raise UsageError(why_wrong_kind(name, yields=declared.is_stream))

    async def stream(
        self, called: Called, timeout_s: float, in_trio: Callable[..., Awaitable[Any]]
    ) -> AsyncGenerator[Any]:
        """Run an action to its end. Then yield its items, and raise its error."""
        self.check_kind(called.name, is_stream=True)
        command = Invoke(called.name, as_sent(called.params), f"stream-{len(self._outlets)}")
        outlet = self._outlets[command.call_id] = _Collected()
        call = functools.partial(self.call, command, timeout_s=timeout_s)
        ended = await outcome.acapture(in_trio, call)
        for item in outlet.items:
            yield called.typed_item(item)
        ended.unwrap()

    def _surrounded(self, context: ActionContext) -> ActionContext:
        context = replace(context, outlet=self._outlets.get(context.call_id))
        steps = StepLog(context.agent, context.call_id, {})
        return replace(context, cluster=_Peers(self.peers), steps=steps)


class AgentHarness(Scenario):
    """Runs one agent, with its timers and signals, inside an `async with` block.

    Nothing is saved, failed planned actions are not retried, and an exception in a plain action is
    raised from the block. To test failovers and workflows, use `Cluster`.

        >>> import msgspec
        >>> import muster
        >>> from muster.testing import AgentHarness, mock_agent, simulate
        >>>
        >>> class Best(msgspec.Struct):
        ...     loss: float = 1.0
        ...
        >>> class Trainer(muster.Agent):
        ...     state: Best
        ...
        ...     @muster.action
        ...     def keep_best(self, loss: float) -> None:
        ...         if loss < self.state.loss:
        ...             self.state.loss = loss
        ...             self.emit("trainer.record.broken", {"loss": loss})
        ...
        ...     routes = {"trainer.epoch.finished": keep_best}
        ...
        >>> async def scenario():
        ...     listener = mock_agent("listener", {"trainer.record.*": ()})
        ...     async with AgentHarness(Trainer(), listener) as harness:
        ...         await harness.call(Trainer.keep_best, loss=0.4)
        ...         await harness.send(muster.Emit("trainer.epoch.finished", {"loss": 0.7}))
        ...         await harness.advance(60.0)
        ...         print([signal.data for signal in harness.emitted], harness.agent.state)
        ...         print([signal.type for signal in listener.received])
        ...
        >>> simulate(scenario)
        [{'loss': 0.4}] Best(loss=0.4)
        ['trainer.record.broken']

    Errors: UsageError under trio without a virtual clock.
    """

    def __init__(
        self,
        agent: Agent,
        *peers: Agent,
        node: str = "node-1",
        seed: str = "0",
        with_shell: bool = False,
        recording: Sequence[type[Effect]] = (),
    ) -> None:
        """Prepare to run the instance `agent`.

        - `peers`: other agents, real or from `mock_agent`. They get the agent's signals, and its
          `async` actions can call them by their `name`.
        - `node`: the name of the simulated host.
        - `seed`: the seed of the runtime's random numbers.
        - `with_shell`: also run sensors, `serve` and `effect_handlers`. Otherwise the effects of
          these handlers are only recorded.
        - `recording`: further types of effects that are only recorded.
        """
        super().__init__()
        self.agent = agent
        """The agent under test. `harness.agent.state` is its state."""
        self.effects: list[Effect] = []
        """The agent's effects, in order, but without `Schedule`, which its mailbox handles."""
        self.emitted: list[Signal] = []
        """The signals that the agent published."""
        self.persisted: dict[str, bytes] = {}
        """The agent's records by name, as they would be found after a crash."""
        self._peers = peers
        self._node = node
        self._seed = seed
        self._with_shell = with_shell
        self._recording = recording

    @contextlib.asynccontextmanager
    async def _open(self) -> AsyncIterator[None]:
        self.bus = Bus()
        services = Services(
            node=self._node,
            clock=self.clock,
            entropy=SeededEntropy(self._seed),
            bus=self.bus,
            log=lambda agent, notice: None,  # noqa: ARG005
            persist=self._persist,
            observe=self._observe,
        )
        self._tester = Executor(services, agent=TESTER)
        self.bus.attach(("**",), name=TESTER, sink=self._record_signal)
        async with contextlib.AsyncExitStack() as resources, trio.open_nursery() as nursery:
            for agent in (*self._peers, self.agent):
                await resources.enter_async_context(loaded(agent))
            peers = {
                with_key(peer.name, peer.key): _Host(peer, services, mailbox=_Mailbox(peer))
                for peer in self._peers
            }
            for peer in peers.values():
                peer.slots = msgspec.structs.replace(peer.slots, table=self._pace.slots)
                await nursery.start(peer.run)
            mailbox = _Mailbox(self.agent)
            self.host = _Host(
                self.agent,
                services,
                with_shell=self._with_shell,
                own_handlers={**self._recorders(), Forget: _do_nothing},
                mailbox=mailbox,
            )
            self.host.peers = peers
            self.host.slots = msgspec.structs.replace(self.host.slots, table=self._pace.slots)
            await nursery.start(self.host.run)
            await self.settle()
            yield
            nursery.cancel_scope.cancel()

    @in_scenario
    async def send(self, what: Any) -> None:
        """Publish an `Emit` or a `Signal`, and wait until the agents have handled it. No simulated
        time passes. Any other value is posted to the agent as an event."""
        if isinstance(what, Emit):
            what = self._tester.signal_for(what, None)
        if isinstance(what, Signal):
            self.bus.publish(what)
        elif not self.host.post(what):
            raise UsageError(f"agent {self.agent.name} did not take {what!r}")
        await self.settle()

    @overload
    async def call(self, command: Async[P, R], /, *args: P.args, **params: P.kwargs) -> R: ...
    @overload
    async def call(self, command: Plain[P, R], /, *args: P.args, **params: P.kwargs) -> R: ...
    @overload
    async def call(
        self, command: str | msgspec.Struct | Invoke, *, timeout_s: float = 60.0, **params: Any
    ) -> Any: ...
    async def call(  # type: ignore[misc] # `command=` works, too
        self, command: Any, *args: Any, timeout_s: Any = 60.0, **params: Any
    ) -> Any:
        """Call an action, given as a method or by name, and return its reply.

        The reply is serialized as on a cluster: with a name, structs arrive as dicts. `timeout_s`
        is in simulated seconds. Any other `command` goes to the agent's `handle_request`.

        Errors: Refused if the action rejects the call; UsageError for an unknown action or wrong
        arguments.
        """
        called = None
        if isinstance(command, str) or callable(command):
            called = Called(command, args, params)
            self.host.check_kind(called.name, is_stream=False)
            command = Invoke(called.name, as_sent(called.params))
        reply = await self._call(command, timeout_s)
        return reply if called is None else called.typed(as_sent(reply))

    @in_scenario
    async def _call(self, command: Any, timeout_s: float) -> Any:
        ignored = self._pace.actions()
        try:
            return await self.host.call(command, timeout_s=timeout_s)
        except OutcomeUnknown:  # the action may still run
            ignored = self._pace.actions()
            raise
        finally:
            await self._pace.settle(ignored)
            self.agent.validate_state()

    @overload
    def stream(
        self, action: Yields[P, R], /, *args: P.args, **params: P.kwargs
    ) -> AsyncGenerator[R]: ...
    @overload
    def stream(self, action: str, /, **params: Any) -> AsyncGenerator[Any]: ...
    async def stream(
        self, action: Any, /, *args: Any, timeout_s: Any = 60.0, **params: Any
    ) -> AsyncGenerator[Any]:
        """Run an action that yields to its end, and then iterate over its items. Its error comes
        after them. To get items while the action runs, use `Cluster`."""
        async for item in self.host.stream(Called(action, args, params), timeout_s, self._run):
            yield item
        await self.settle()

    @in_scenario
    async def settle(self) -> None:
        """Wait until the agents are idle, and then check the agent's state against its type.

        Errors: StateInvalid.
        """
        await super().settle()
        self.agent.validate_state()

    def of(self, kind: type[T]) -> list[T]:
        """Return the recorded effects of one type, such as `harness.of(muster.Emit)`."""
        return [effect for effect in self.effects if isinstance(effect, kind)]

    @property
    def notices(self) -> list[str]:
        """The event names of what the agent has logged, such as `agent.action.refused`."""
        return [notice.event for notice in self.of(Notify)]

    def _recorders(self) -> Mapping[type[Effect], Callable[[Any], None]]:
        handlers = dict(self.agent.effect_handlers())
        if not self._with_shell:
            handlers = dict.fromkeys(handlers, _do_nothing)
        return handlers | dict.fromkeys(self._recording, _do_nothing)

    def _observe(self, agent: str, effect: Effect) -> None:
        if agent == self.agent.name:
            self.effects.append(effect)

    def _record_signal(self, signal: Signal) -> bool:
        if signal.source == f"{self._node}/{self.agent.name}":
            self.emitted.append(signal)
        return True

    async def _persist(self, agent: str, record: Persist) -> None:
        if agent == self.agent.name:
            self.persisted[record.name] = record.data


def _do_nothing(effect: Effect) -> None:
    """The handler of an effect that is only recorded."""


Answer = Sequence[Effect] | Callable[[Any], Any] | Exception
"""A mock's reaction: these effects, the function's result, or this error."""


class InTurn:
    """A script for `mock_agent`: it gives each of `answers` once, in order, and then nothing."""

    def __init__(self, *answers: Answer) -> None:
        self._replies = list(answers)

    def __call__(self, what: Any) -> Any:
        return _react_to(self._replies.pop(0), what) if self._replies else ()


class MockAgent(Agent):
    """The agent that `mock_agent` returns."""

    def __init__(
        self, name: str, routes: Mapping[str, Answer], answers: Mapping[type[Any], Any]
    ) -> None:
        self.received: list[Signal] = []
        """The received signals, in order. One that matches two routes appears twice."""
        self.requests: list[Any] = []
        """The received commands, in order."""
        self._replies = answers
        self.routes = {pattern: self._react(pattern, reply) for pattern, reply in routes.items()}
        super().__init__(name=name)

    def handle_request(self, asked: Asked, *, now: float) -> tuple[Effect, ...]:  # noqa: ARG002
        self.requests.append(asked.command)
        if type(asked.command) not in self._replies:
            return ()
        try:
            value = self._replies[type(asked.command)]
            return (Reply(asked.request, _react_to(value, asked.command)),)
        except Exception as error:  # noqa: BLE001 (the error is the scripted answer)
            return (Fail(asked.request, error),)

    def _react(self, pattern: str, reply: Answer) -> Action:
        return action(name=f"answer to {pattern}")(functools.partial(self._record, reply))

    def _record(
        self, reply: Answer, state: Any, _params: Any, context: ActionContext
    ) -> tuple[Any, tuple[Effect, ...]]:
        assert context.signal is not None
        self.received.append(context.signal)
        return state, tuple(_react_to(reply, context.signal))


def mock_agent(
    name: str,
    routes: Mapping[str, Answer] = MappingProxyType({}),
    *,
    answers: Mapping[type[Any], Any] = MappingProxyType({}),
) -> MockAgent:
    """An agent that records its input and answers from a script.

    `routes` maps a pattern to the reaction to each matching signal: a sequence of effects, a
    function of the signal that returns one, or an exception to raise (which ends the mock, and so
    the scenario). `InTurn(a, b)` gives the next answer each time. `answers` maps the type of a
    command to its reply. A function is called with the command, and an exception is the failure. A
    command that is not listed gets no reply.
    """
    return MockAgent(name, routes, answers)


def _react_to(reply: Any, what: Any) -> Any:
    if isinstance(reply, Exception):
        raise reply
    return reply(what) if callable(reply) else reply
