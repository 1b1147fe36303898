"""`Cluster`: agents that save their state, on simulated hosts that can die.

The agents run as on a real host, and so does the daemon's end of their connection. The worker, the
network and Raft are missing. So one host has all agents, and a save takes no time.
"""

from __future__ import annotations

import contextlib
import functools
import traceback
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from typing import TYPE_CHECKING, Any, Final, TypeVar, cast

import trio
import trio.testing
from msgspec.structs import replace

from muster.agents.caller import AgentCaller
from muster.agents.process.lifecycle import restored
from muster.agents.process.running import RunningAgents
from muster.base.endpoints import ByteStream
from muster.base.world import SeededEntropy
from muster.client._backends.for_trio import TrioBackend
from muster.client._steps import Step
from muster.client.agents import answer
from muster.client.bursts import Age, Bursts
from muster.client.errors import error_of
from muster.client.typed.cluster import AsyncCluster
from muster.client.typed.programs import AsyncPrograms
from muster.client.typed.queue import AsyncQueue
from muster.client.typed.states import AsyncStates
from muster.control.requests import failure_of
from muster.runtime.agent import Agent
from muster.runtime.bus import Bus
from muster.runtime.lines import Frames
from muster.runtime.queue import Queue
from muster.runtime.resources import loaded, resources_of, with_values
from muster.testing._blocking import BlockingCluster
from muster.testing._handles import AgentOf, Jobs, VariableOf
from muster.testing._leftovers import Leftovers
from muster.testing._requests import AsyncRequests, LoneDaemon
from muster.testing._scenario import Scenario, in_scenario
from muster.testing._time import CallerClock
from muster.testing.harness import TESTER
from muster.testing.lone_node import NODE, LoneNode, MemoryStore
from muster_protocol.access.rights import ADMIN
from muster_protocol.agents import link
from muster_protocol.agents.process_control import StartAgent
from muster_protocol.agents.state import SAVED_STATES
from muster_protocol.control.programs import CallResult, InstanceAnswer
from muster_protocol.effects import Emit
from muster_protocol.errors import MusterError, OutcomeUnknown, Refused, UsageError, first_of
from muster_protocol.programs import records
from muster_protocol.programs.agent_names import SHARDS, full_name, held_name, with_key
from muster_protocol.scheduler.stored import no_program
from muster_protocol.signals import signal as signals
from muster_protocol.store.commands import Done, Get

if TYPE_CHECKING:
    from muster.testing.executor import InlineExecutor

T = TypeVar("T")

FAILOVER_S: Final = 10.0
"""After the death of a host, its agents start on the next one so much later."""

RESTART_DELAY_S: Final = 10.0
"""The delay before the restart of an agent that has ended by itself."""


class _Stream:
    """A `ByteStream` in memory. Only its task sends, so nothing leaves a host that has died."""

    def __init__(self, stream: trio.abc.Stream) -> None:
        self.receive_some = stream.receive_some
        self.aclose = stream.aclose
        self._stream = stream
        self._unsent = b""

    def send_nowait(self, data: bytes) -> bool:
        """Keep `data` for the next `send_all`."""
        self._unsent += data
        return False

    async def send_all(self, data: bytes) -> None:
        """Send what was kept, and `data`."""
        unsent = self._unsent
        self._unsent = b""
        await self._stream.send_all(unsent + data)


class Cluster(Scenario):
    """A simulated cluster that runs the given agent classes inside a `with` or `async with` block.

    `async with` gives the methods of `muster.connect()`, under asyncio or in `simulate`. `with`
    gives those of `muster.Client`, as a `BlockingCluster`.

    States are saved, failed steps are retried, and hosts can be killed. Each agent is named after
    its class in lower case, or by a keyword: `Cluster(Orders, stock=Warehouse)`.

        >>> import msgspec
        >>> import muster
        >>> from muster.testing import Cluster, simulate
        >>>
        >>> class Items(msgspec.Struct):
        ...     items: list[str] = []
        ...
        >>> class Cart(muster.Agent):
        ...     keyed = True
        ...     state: Items
        ...
        ...     @muster.action
        ...     def add(self, item: str) -> None:
        ...         self.state.items.append(item)
        ...
        >>> async def scenario():
        ...     async with Cluster(Cart) as cluster:
        ...         cart = cluster.agent("cart", "anna")
        ...         await cart.call(Cart.add, item="tea")
        ...         await cluster.kill_host()
        ...         await cart.call(Cart.add, item="milk")
        ...         print(cluster.state("cart", "anna"))
        ...
        >>> simulate(scenario)
        Items(items=['tea', 'milk'])

    As on a real cluster, an exception in an action does not end the test: it is printed, and the
    caller gets `Refused`. One host runs all agents at a time, and there is no `kv`, `lock` or
    shared data. `emitted` lists the published signals, and `deaths` counts the killed hosts. Each
    host loads the resources again, and an error in one ends the test. Variables of classes and
    modules outlive a host only here, so a change of one gives an `UnsavedDataWarning`.

    Errors: UsageError under trio without a virtual clock, or if you pass an instance instead of a
    class; whatever the constructor of a class raises.
    """

    def __init__(self, *agents: type[Agent], **named: type[Agent]) -> None:
        super().__init__()
        self.emitted: list[signals.Signal] = []
        """The signals that the agents have published."""
        self.deaths = 0
        """How many hosts have died."""
        self._classes = _by_name(agents) | named
        self._dies_in: str | None = None
        self._stopped: set[str] = set()
        self._quotas: dict[str, int] = {}
        requests: Any = AsyncRequests(self._ask)
        self.states = AsyncStates(requests)
        """Sizes, export, import and migration of keyed agents, as with a real client."""
        self.programs = AsyncPrograms(requests)
        """Only `agents`, `stop`, `start` and `remove` work here. The last three restart the other
        agents, as `replace` does."""

    def __enter__(self) -> BlockingCluster:
        background = self._start_background()
        try:
            background.started.result()
        except KeyboardInterrupt:
            background.stop(has_failed=True)
            raise
        return BlockingCluster(self, background)

    def __exit__(self, _kind: object, error: BaseException | None, _traceback: object) -> None:
        assert self._background is not None, "`__enter__` has started it"
        self._background.stop(has_failed=error is not None).result()

    @contextlib.asynccontextmanager
    async def _open(self) -> AsyncIterator[None]:
        self._samples = _construct(self._classes)
        self._renewer = Jobs(self.clock.now)
        self._bus = Bus()
        self._entropy = SeededEntropy("0")
        self._bus.attach(("**",), name=TESTER, sink=self._record_signal)
        self._store = MemoryStore(self._die)
        connect, connections = trio.open_memory_channel[ByteStream](1)
        clock = CallerClock(self._pace)
        node = LoneNode(clock, self._entropy, self._bus, self._store, connections.receive)
        self._caller = AgentCaller(node)
        self._daemon = LoneDaemon(node, self._caller, self._set_wanted)
        self._bursts = Bursts(TrioBackend(self.clock))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._caller.serve)
            nursery.start_soon(self._run_hosts, connect)
            await self.settle()
            yield
            nursery.cancel_scope.cancel()
        if self._dies_in is not None:
            raise UsageError(f"no host has died during {self._dies_in}: no agent has begun it")
        saves = self._store.saves
        number, _ = self._store.dies_at
        if saves < number:
            raise UsageError(f"no host has died in save {number}: there were {saves}")

    async def _run_hosts(self, connect: trio.MemorySendChannel[ByteStream]) -> None:
        """Run one host after the other."""
        while True:
            self._store.is_host_dead = False
            self._is_stopping = False
            self._leftovers = Leftovers(self._classes.values())
            self._agents = RunningAgents(self.clock)
            self._pace.slots = self._agents.ports.slots
            self._has_ended = trio.Event()
            self._must_end = trio.Event()
            self._agents.ports.note = self._event_begins
            self._agents.ports.action_begins = self._begins
            self._agents.ports.node = NODE
            self._agents.ports.simulated_pool = self.executor
            stream, other_end = trio.testing.memory_stream_pair()
            connect.send_nowait(cast("ByteStream", _Stream(other_end)))
            async with trio.open_nursery() as nursery:
                self._scope = nursery.cancel_scope
                await self._run_host(nursery, cast("trio.SocketStream", stream))
                nursery.cancel_scope.cancel()
            await trio.aclose_forcefully(stream)
            self._has_ended.set()
            if self._store.is_host_dead:
                self._leftovers.warn()
                await self.clock.sleep(FAILOVER_S)

    async def _run_host(self, nursery: trio.Nursery, stream: trio.SocketStream) -> None:
        await Frames(stream).receive()  # it is for the worker
        nursery.start_soon(self._agents.serve, cast("ByteStream", _Stream(stream)))
        async with contextlib.AsyncExitStack() as resources, trio.open_nursery() as agents:
            values = {
                name: await resources.enter_async_context(loaded(kind()))
                for name, kind in self._classes.items()
                if resources_of(kind)
            }
            if values:  # each host loads its resources again, also those that it keeps in a module
                self._leftovers = Leftovers(self._classes.values())
            for name, kind in self._classes.items():
                self._declare(name)
                if name in self._stopped:
                    continue
                for slot in range(SHARDS if kind.keyed else 1):
                    agents.start_soon(self._run_agent, name, kind, str(slot), values.get(name, {}))
            await self._must_end.wait()  # all programs may be stopped
        await trio.testing.wait_all_tasks_blocked()  # the last answers leave

    def _declare(self, name: str) -> None:
        program = replace(
            _program(self._classes[name]),
            is_wanted=name not in self._stopped,
            quota_bytes=self._quotas.get(name, 0),
        )
        self._store.put(records.PROGRAMS + name, program)

    async def _run_agent(
        self, name: str, kind: type[Agent], slot: str, resources: dict[str, Any]
    ) -> None:
        """Run an agent, or a shard. If it ends by itself, start it again."""
        make_agent = functools.partial(with_values, kind, resources)
        held = held_name(_program(kind), name, slot)
        code = f"{kind.__module__}:{kind.__qualname__}"
        while not self._is_stopping:
            allocation = records.Allocation(session=NODE, node=NODE)
            epoch = self._store.put(records.allocation_key(name, slot), allocation)
            start = StartAgent(held, epoch, code)
            try:
                await self._agents.run(start, make_agent, on_running=lambda _: None)
            except* (Exception, SystemExit) as group:  # noqa: BLE001 (the user's code)
                traceback.print_exception(first_of(group))
                await self.clock.sleep(RESTART_DELAY_S)
            self._agents.send(link.CloseAgent(held, epoch))

    # --- agents -------------------------------------------------------------------------------

    def agent(self, name: str, key: str = "", *, timeout_s: float = link.CALL_S) -> AgentOf:
        """Return a handle to the agent `name`, or to the one with this `key`. Its `call`, `stream`
        and `call_all` work like those of a real client, and `timeout_s` is their default."""
        return AgentOf(self._send, self._settling, with_key(name, key), timeout_s)

    def variable(self, name: str) -> VariableOf:
        """Return a handle to the variable `name`, with `ask`, `tell`, `best` and `value`."""
        return VariableOf(self.agent(name), functools.partial(self.state, name))

    def queue(self, name: str) -> AsyncQueue:
        """Return a handle to the queue `name`, like that of a real client. Leases are not renewed
        here, so a consumer loses its job after `lease_s`. Consumers do not prefetch."""
        return AsyncQueue(cast("Any", self), name)

    def executor(self, name: str) -> InlineExecutor:  # noqa: ARG002 (as that of a real client)
        """Return an executor, for any `name`. It runs each call at once, in this process. Calls,
        results and exceptions are pickled as for a real pool, with the same limits."""
        from muster.testing.executor import InlineExecutor  # it needs cloudpickle

        return InlineExecutor()

    def _has_jobs(self) -> bool:
        return self._renewer.are_open

    _put_job = AsyncCluster._put_job  # noqa: SLF001 (this stands in for a client)

    async def _pause(self, seconds: float) -> None:
        await self._run(functools.partial(self.clock.sleep, seconds), is_poll=True)

    def state(self, name: str, key: str = "") -> Any:
        """Return the saved state of an agent, or its default state if nothing is saved yet."""
        return self._state(self._classes[name], with_key(name, key))

    def _state(self, kind: type[Agent], called: str) -> Any:
        full = full_name(_program(kind), called, {})
        result = self._store.applied.read(Get(records.STATES + full))
        if isinstance(result, Done) and result.entry is not None:
            return restored(SAVED_STATES.decode(result.entry.value), kind())
        return kind().state

    @in_scenario
    async def send(self, emit: Emit) -> None:
        """Publish a signal, such as `muster.Emit("door.lock.opened", {"door": 3})`, and wait until
        the agents have handled it. No simulated time passes."""
        wall = self.clock.wall()
        id_ = signals.make_id(wall, self._entropy.token_bytes(10))
        self._bus.publish(signals.build(emit, id=id_, source=TESTER, time=wall))
        await self.settle()

    @in_scenario
    async def replace(self, *agents: type[Agent], **named: type[Agent]) -> None:
        """Deploy new versions, as `muster run --replace` does:
        `await cluster.replace(orders=NewOrders)`. All agents stop cleanly and restart, and
        `migrate` runs where needed.

        Errors: UsageError if a version does not accept the saved state, and whatever `migrate`
        raises. For a keyed class, only the calls to such an agent fail.
        """
        new = _by_name(agents) | named
        samples = _construct(new)
        for name, kind in new.items():
            if not kind.keyed:
                self._state(kind, name)
        self._classes |= new
        self._samples |= samples
        self._stopped -= new.keys()
        await self._restart_agents()

    @in_scenario
    async def set_quota(self, name: str, quota_bytes: int) -> None:
        """Limit the states and entries of a program, as `muster run --quota` does. 0 lifts it."""
        if name not in self._classes or type(quota_bytes) is not int or quota_bytes < 0:
            raise UsageError("a quota needs the name of a program, and a whole number of bytes")
        self._quotas[name] = quota_bytes
        self._declare(name)

    @in_scenario
    async def _ask(self, method: str, fields: dict[str, Any]) -> Any:
        with _as_client_errors():
            return await self._daemon.ask(method, fields)

    async def _set_wanted(self, name: str, is_wanted: bool | None) -> None:
        """Start or stop a program. With None, it is stopped and forgotten."""
        if name not in self._classes:
            raise no_program(name)
        self._stopped = self._stopped - {name} if is_wanted else self._stopped | {name}
        self._declare(name)
        await self._restart_agents()
        if not is_wanted:
            for entry in self._store.applied.entries(records.ALLOCATIONS + name):
                self._store.put(entry.key, records.Allocation())
        if is_wanted is None:
            del self._classes[name]
            self._quotas.pop(name, None)

    async def _restart_agents(self) -> None:
        self._is_stopping = True
        self._must_end.set()
        for epoch in self._agents.runs:
            self._agents.stop(epoch)
        await self._has_ended.wait()
        await self.settle()

    # --- dead hosts ---------------------------------------------------------------------------

    @in_scenario
    async def kill_host(self) -> None:
        """Kill the host now. Its agents start on the next one after ten simulated seconds, and
        their callers wait."""
        self._die()
        await self.settle()

    def kill_host_during(self, action: str) -> None:
        """Kill the host when an agent next starts the action with this name. Its result is lost.

        A turn or a stream counts as begun, so without `retries`, its caller gets `OutcomeUnknown`.
        An `async` action with `retries` that is no step runs, and loses one attempt.
        Any other action dies before its start is saved, and runs on the next host.

        Errors: UsageError at the end of the block, if no agent started it.
        """
        self._dies_in = action

    def kill_host_at_save(self, number: int = 1, *, is_saved: bool = False) -> None:
        """Kill the host during the `number`th save from now. With `is_saved`, that save is
        committed, but no caller hears of it; otherwise it is lost.

        Errors: UsageError at the end of the block, if there were fewer saves.
        """
        self._store.dies_at = self._store.saves + number, is_saved

    def _die(self) -> None:
        if not self._scope.cancel_called:
            self.deaths += 1
            self._store.is_host_dead = True
            self._scope.cancel()

    def _event_begins(self, _planned: str, action: str) -> None:
        if action == self._dies_in:
            agents = (self._samples[name] for name in self._classes)
            if not any(_dies_while_running(agent, action) for agent in agents):
                self._begins(action)

    def _begins(self, action: str) -> None:
        if action == self._dies_in:
            self._dies_in = None
            self._die()

    def _record_signal(self, signal: signals.Signal) -> bool:
        if signal.source != TESTER:
            self.emitted.append(signal)
        return True

    @in_scenario
    async def call(self, call: link.AgentCall, *, timeout_s: float = link.CALL_S) -> Any:
        """Deliver a raw call. Tests use `cluster.agent(...).call` instead."""
        return answer(await self._outcome(call, timeout_s))

    async def _outcome(self, call: link.AgentCall, timeout_s: float) -> link.CallOutcome:
        return await self._settled(functools.partial(self._request, call, timeout_s))

    def _is_poll(self, step: Step) -> bool:
        """Whether this request waits for a job or its result."""
        kind = self._classes.get(step.agent, Agent)
        return issubclass(kind, Queue) and step.action in ("take", "result")

    async def _send(self, step: Step, timeout_s: float, *, to_all: bool, settles: bool) -> Any:
        """The `Send` of the handles."""
        request: Callable[..., Awaitable[Any]] = self._request_all if to_all else self._request
        send = functools.partial(request, step.as_call(), timeout_s)
        settled = functools.partial(self._settled, send)
        return await self._run(settled if settles else send, is_poll=self._is_poll(step))

    async def _settled(self, request: Callable[[], Awaitable[T]]) -> T:
        """Make a request, and wait for the actions that have started since. So a call does not wait
        for those of an earlier, concurrent call, nor for one that has exceeded its timeout."""
        ignored = self._pace.actions()
        try:
            return await request()
        except MusterError:
            ignored = self._pace.actions()
            raise
        finally:
            await self._pace.settle(ignored)

    def _settling(self) -> Callable[[], Awaitable[None]]:
        """A function that waits for the actions that start from now on."""
        settle = functools.partial(self._pace.settle, self._pace.actions())
        return functools.partial(self._run, settle)

    async def _request_all(self, call: link.AgentCall, timeout_s: float) -> CallResult:
        """Call all instances of an agent. Here it has only one."""
        with _as_client_errors():
            deadline = self.clock.now() + timeout_s
            instances = await self._caller.finder.instances(call.agent, deadline=deadline)
        answers = []
        for instance, agent in instances.items():
            try:
                outcome = await self._request(replace(call, agent=agent), timeout_s)
            except MusterError as error:
                outcome = link.failure(error)
            fields = ("value", "refusal", "why", "trace_id", "tracebacks")
            reply = {field: getattr(outcome, field) for field in fields}
            answers.append(InstanceAnswer(copy=instance, **reply))
        return CallResult(answers=answers)

    async def _request(self, call: link.AgentCall, timeout_s: float) -> link.CallOutcome:
        age = Age()

        async def send(action: str, within_s: float, *, may_defer: bool) -> link.CallOutcome:
            waited_s = age.at(self.clock.now())
            sent = link.as_try(call, action, within_s, may_defer=may_defer, waited_s=waited_s)
            outcome = await self._caller.call(sent, deadline=self.clock.now() + within_s)
            return link.for_caller(outcome, call, ADMIN)

        with _as_client_errors():
            return await self._bursts.call(call.agent, call.action, timeout_s, send)


@contextlib.contextmanager
def _as_client_errors() -> Iterator[None]:
    """Turn the daemon's errors into those that a client raises."""
    try:
        yield
    except (Refused, OutcomeUnknown, UsageError) as error:
        raise error_of(failure_of(0, error)) from None


def _construct(kinds: dict[str, type[Agent]]) -> dict[str, Agent]:
    """An agent of each class. Errors: that of a constructor, which `muster run` reports, too."""
    return {name: with_values(kind, {}) for name, kind in kinds.items()}


def _dies_while_running(agent: Agent, action: str) -> bool:
    """Whether `kill_host_during` waits for the save of this action's start. If the host died
    earlier, the test would see neither an unknown outcome nor a repetition."""
    try:
        declared = agent.action(action)
    except UsageError:  # it belongs to another class
        return False
    is_repeated = declared.is_effectful and declared.may_repeat and not agent.is_step(action)
    return declared.exclusive or declared.is_stream or is_repeated


def _by_name(agents: Sequence[type[Agent]]) -> dict[str, type[Agent]]:
    if instances := [each for each in agents if isinstance(each, Agent)]:
        raise UsageError(
            f"Cluster makes the agents: give it the class {type(instances[0]).__name__}"
        )
    return {each.__name__.lower(): each for each in agents}


def _program(kind: type[Agent]) -> records.Program:
    code = records.AgentCode(module=kind.__module__, kind=kind.__qualname__, keyed=kind.keyed)
    return records.Program(task=records.Task(agent=code))
