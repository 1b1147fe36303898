"""The component `calling`: carries calls to agents, and saves their states.

    a client ─▶ `calling` on its node ─▶ `calling` on the node of the callee ─▶ its process

The processes of agents are children of `muster-worker`. This component keeps one idle connection
to the worker. The worker hands it to the next process that wants one, after a first frame that
says what that process runs (`process_rights`).

**A call waits for its agent**, while that moves or starts again. So the caller's node keeps the
call and retries it, always at the node where the agent is at that moment. The call has the same
session and number each time, so it is deduplicated (`agents.state`).

**A caller may cancel**: its deadline passes, its connection closes, or its own action is cancelled.
Then a `CancelCall` follows the route of the call (`Line.leave`).
"""

from __future__ import annotations

import functools
import math
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Final

import msgspec
import trio

from muster.agents.lookup import AgentFinder, Target
from muster.agents.process_link import MALFORMED, AgentProcessLink, ProcessServices
from muster.agents.saving import StateWriter
from muster.agents.store_client import StoreClient
from muster.base.histogram import Histogram
from muster.base.net.frames import FrameStream
from muster.base.net.peers import CONNECTION_ERRORS, serving
from muster.base.polling import until_poll
from muster.runtime._frame_batcher import FrameBatcher, InlineBatcher
from muster.runtime.agent import Agent
from muster.runtime.inline import InlineSteps
from muster.runtime.lines import Line
from muster.runtime.supervisor import AgentSpec
from muster.runtime.timer import DeadlineTimer
from muster_protocol.agents import link
from muster_protocol.agents.link import CallAttempts
from muster_protocol.agents.long_polls import is_long_poll
from muster_protocol.agents.process_rights import ProcessRights
from muster_protocol.agents.recent_calls import RecentCalls
from muster_protocol.base import features
from muster_protocol.base.wire.framing import encode
from muster_protocol.base.wire.hello import Purpose
from muster_protocol.errors import Refused, UsageError, first_of
from muster_protocol.limits import FRAME_BYTES_MAX
from muster_protocol.programs.agent_names import holder_of, instance_of
from muster_protocol.programs.reasons import Code
from muster_protocol.store.commands import List
from muster_protocol.types import Address, NodeId
from muster_protocol.worker.messages import WorkerHello

if TYPE_CHECKING:
    from muster.agents.ports import CallerContext
    from muster.base.net.peers import PeerConnection
    from muster_protocol.signals.signal import Signal

OutcomeOrRetry = link.CallOutcome | Callable[[], Awaitable[link.CallOutcome]]
"""The outcome of a call, or a function that retries the call. Whoever gets it awaits it in a task.
"""

POLL_INTERVAL_S: Final = 1.0
"""How often this component polls for a worker, and for the failure of other nodes."""

BACKOFF_STEP_S: Final = 0.005
BACKOFF_MAX_S: Final = 0.25
"""The first and the longest backoff before a call is retried. Each is 5 ms longer than the last
one: a move takes a fraction of a second, the death of a host ten seconds."""

DIAL_TIMEOUT_S: Final = 2.0

DISPLACED: Final = "cluster.agent.displaced"


def spec(node: CallerContext) -> AgentSpec:
    """How a node makes this component."""
    return AgentSpec(AgentCaller.name, lambda: AgentCaller(node))


class AgentCaller(Agent):
    """The component `calling`: carries calls to agents, and saves their states."""

    name = "calling"

    def __init__(self, node: CallerContext) -> None:
        super().__init__()
        self._node = node
        self._me = node.me
        self._streams = node.streams
        self._clock = node.clock
        self._store = StoreClient(node)
        self.finder = AgentFinder(node, self._store)
        self.steps = InlineSteps(self._clock)
        """Batches writes: the messages that a `with` block causes leave at its end."""
        self._nursery: trio.Nursery | None = None
        self.here: dict[str, Line] = {}
        """The processes of this host, by the full names of the agents and shards that it holds."""
        self._peer_lines: dict[NodeId, Line] = {}
        """The connections to other nodes, for calls to their agents."""
        self._peer_scopes: dict[NodeId, trio.CancelScope] = {}
        """These end them."""
        self._peer_epochs: dict[str, int] = {}
        """The epoch of the newest connection of each node that calls agents here."""
        self._dialling: set[NodeId] = set()
        self._unreached: set[NodeId] = set()
        """The nodes whose last dial has failed."""
        self.writer: StateWriter
        self._timer = DeadlineTimer(self._clock, self._expire)
        self.call_seconds = Histogram()
        """How long calls took that this node was asked for, from the request to the reply. Long
        polls do not count."""
        self.recent: dict[str, RecentCalls] = {}
        """The calls to the agents of each program on this host, whoever asked for them."""

    # --- interface ----------------------------------------------------------------------------

    def begin(
        self, call: link.AgentCall, reply: Callable[[OutcomeOrRetry], object], *, deadline: float
    ) -> Callable[[], None] | None:
        """Begin a call without a task for the first attempt. `reply` is called once, with the
        outcome, or with a function that retries the call. Returns a function for a caller who
        cancels during the first attempt."""
        try:
            attempts = CallAttempts(call, revision=self._store.current().revision())
            is_first = call.since is None and not (call.step and call.step.begun_wall)
            is_plain = is_first and not (call.request_id and self._is_doubtful(call))
            target = self.finder.find_here(attempts) if is_plain else None
        except (Refused, UsageError):  # `call` raises it again
            target = None
        line = self._line_to(target) if target is not None else None
        if target is None or line is None:  # the agent takes no calls now, or this is a retry
            reply(functools.partial(self.call, call, deadline=deadline))
            return None
        load = target.load
        begun_at = self._clock.now()
        load.calls += 1

        def ended(ending: link.Ending) -> None:
            load.calls -= 1
            if isinstance(ending, link.NotHere):
                self.finder.note_unready(target)
            outcome = attempts.ended(ending)
            if outcome is not None and not is_long_poll(call):
                self.call_seconds.observe(self._clock.now() - begun_at)
            reply(outcome or functools.partial(self._retry, attempts, deadline, begun_at))

        number = line.begin(attempts.begin(target.agent, target.node), ended, deadline=deadline)
        self._timer.at(deadline)
        return functools.partial(line.leave, number)

    def has_version(self, feature: features.Feature) -> bool:
        """Whether the cluster has the version that this feature needs."""
        return self._store.has_version(feature)

    async def instances(self, agent: str, *, deadline: float) -> dict[str, str]:
        return await self.finder.instances(agent, deadline=deadline)

    def busy(self) -> tuple[str, float]:
        """The program of this host whose agents had the busiest process since the last call of this
        method, and the fraction of its time in which it was busy."""
        name, line = max(
            self.here.items(), key=lambda item: item[1].busy_percent, default=("", None)
        )
        utilisation = line.busy_percent / 100 if line is not None else 0.0
        for process in self.here.values():
            process.busy_percent = 0
        return instance_of(name)[0], utilisation

    async def call(self, call: link.AgentCall, *, deadline: float) -> link.CallOutcome:
        """Call an agent, wherever it runs. `call` has the name that users give (`agent_names`), and
        its number is not used. If the agent does not run now, the call waits.

        Errors: Refused("not-found", "not-quorate", "timed-out", "unsupported") or UsageError if
        nothing was done; OutcomeUnknown.
        """
        if call.request_id and self._is_doubtful(call):
            await self._check_request(call, deadline)
        is_repeated = call.since is not None or (call.step and call.step.begun_wall)
        if is_repeated and "/" not in call.agent:
            # Its caller's daemon has ended, or its step runs again. One instance may have run it.
            instances = await self.finder.instances(call.agent, deadline=deadline)
            if len(instances) > 1 and (outcome := await self._ask_any(call, deadline)) != link.NEW:
                return outcome
            for agent in instances.values() if len(instances) > 1 else ():
                lookup = msgspec.structs.replace(call, agent=agent, is_question=True)
                outcome = await self.call(lookup, deadline=deadline)
                if outcome != link.NEW:
                    return outcome
        attempts = CallAttempts(call, revision=self._store.current().revision())
        return await self._retry(attempts, deadline, self._clock.now())

    def _is_doubtful(self, call: link.AgentCall) -> bool:
        """Whether a repetition of this request could miss its receipt."""
        is_certain = "/" in call.agent and self.has_version(features.DURABLE_TURNS)
        return not (is_certain or call.id_is_optional)

    async def _check_request(self, call: link.AgentCall, deadline: float) -> None:
        """Errors: Refused if an earlier release could drop the request id; UsageError if the call
        could reach any of several instances."""
        if "/" not in call.agent and await self.finder.has_instances(call.agent, deadline=deadline):
            reason = f"each instance of {call.agent} knows only its own request ids"
            raise UsageError(f"{reason}: name one, such as {call.agent}/0")
        if not self.has_version(features.DURABLE_TURNS):
            await self._store.submit(List(limit=1))  # a node that has just started may lag
        if not self.has_version(features.DURABLE_TURNS):
            version = self._node.cluster_version()
            raise Refused("unsupported", features.DURABLE_TURNS.refusal(version, "a request id"))

    async def _retry(
        self, attempts: CallAttempts, deadline: float, begun_at: float
    ) -> link.CallOutcome:
        """Make attempts until the outcome is certain. Errors: as `call`."""
        backoff_s = BACKOFF_STEP_S
        has_failed_over = False
        target = line = None
        with self._clock.move_on_at(deadline):
            while self._clock.now() < deadline:
                if not has_failed_over and self.finder.has_lost_host(attempts):
                    has_failed_over = True
                    elsewhere = await self._fail_over(attempts, deadline, begun_at)
                    if elsewhere != link.NEW:
                        return elsewhere
                try:
                    target = await self.finder.find(attempts, deadline=deadline)
                except Refused:
                    if not attempts.instance:
                        raise
                    target = None  # an attempt may have done it, so this refusal is not the outcome
                line = self._line_to(target) if target is not None else None
                if target is not None and line is not None:
                    with target.load:
                        ending = await line.ask(attempts.begin(target.agent, target.node))
                    outcome = attempts.ended(ending)
                    if outcome is not None:
                        if not is_long_poll(attempts.sent):
                            self.call_seconds.observe(self._clock.now() - begun_at)
                        return outcome
                elif target is not None and not self._awaits_dial(target.node):
                    attempts.missed(target.agent)
                    self.finder.note_unready(target)
                await self._clock.sleep(backoff_s)
                backoff_s = min(backoff_s + BACKOFF_STEP_S, BACKOFF_MAX_S)
        error = attempts.given_up()
        verdict = self._node.verdict()
        if isinstance(error, Refused) and not verdict.may_act:
            raise Refused("not-quorate", f"not quorate: {verdict.reason}")
        if isinstance(error, Refused) and target is not None:
            raise self._timeout_error(attempts.agent, target.node, is_reached=line is not None)
        raise error

    async def _ask_any(self, call: link.AgentCall, deadline: float) -> link.CallOutcome:
        """Ask a ready instance about a retried call. It answers a `read_only` one itself, which so
        does not wait for the instance on a dead host."""
        question = msgspec.structs.replace(call, is_question=True)
        attempts = CallAttempts(question, revision=self._store.current().revision())
        return await self._retry(attempts, deadline, self._clock.now())

    def _awaits_dial(self, node: NodeId) -> bool:
        """Whether a call waits for a new connection, in place of trying another instance. Otherwise
        the first burst of a node would stay on its own host."""
        return node in self._dialling and node not in self._unreached

    def _timeout_error(self, agent: str, node: NodeId, *, is_reached: bool) -> Refused:
        """The timeout of a call to an agent that has a host."""
        host = self._node.names().get(node, node[:8])
        program = agent.partition("/")[0]
        reason = (
            f"{agent} takes no calls on {host}, as while it starts or stops: muster ps {program}"
        )
        if not is_reached and node != self._me:
            reason = f"{agent} is on {host}, to which this host gets no connection: muster status"
        return Refused("timed-out", reason)

    async def _fail_over(
        self, attempts: CallAttempts, deadline: float, begun_at: float
    ) -> link.CallOutcome:
        """Fail over: let another instance run the call of a dead one. `NEW` if none has taken it.
        Errors: OutcomeUnknown."""
        try:
            if not await self.finder.has_other_instances(attempts, deadline=deadline):
                return link.NEW
            outcome = await self._retry(attempts.for_failover(), deadline, begun_at)
        except Refused:  # that says nothing of the first instance
            return link.NEW
        return link.NEW if outcome.is_forgotten else outcome

    def _line_to(self, target: Target) -> Line | None:
        """The connection to an agent; None if it takes no calls now."""
        is_here = target.node == self._me
        line = (
            self.here.get(holder_of(target.agent)) if is_here else self._line_to_peer(target.node)
        )
        return None if line is None or line.sender.is_full else line

    def _expire(self, now: float) -> float:
        """End those first attempts whose deadline has passed. Returns the next deadline."""
        lines = dict.fromkeys((*self.here.values(), *self._peer_lines.values()))
        return min((line.expire(now) for line in lines), default=math.inf)

    def _address_of(self, node: NodeId) -> Address | None:
        return next((peer.address for peer in self._node.others() if peer.id == node), None)

    def _line_to_peer(self, node: NodeId) -> Line | None:
        """The connection to another node. If there is none yet, this begins one, and returns None.
        No call waits for it: a host that is switched off does not answer, and its agents move."""
        line = self._peer_lines.get(node)
        nursery = self._nursery
        if line is None and nursery is not None and node not in self._dialling:
            self._dialling.add(node)
            nursery.start_soon(self._connect, nursery, node)
        return line

    async def _connect(self, nursery: trio.Nursery, node: NodeId) -> None:
        address = self._address_of(node)
        try:
            if address is None:
                return
            with self._clock.move_on_after(DIAL_TIMEOUT_S):
                connection = await self._streams.dial(node, address, Purpose.AGENT_CALLS)
                line = Line(InlineBatcher(connection, self.steps))
                self._peer_lines[node] = line
                line.supports_cancel = features.CANCELLED_CALLS.in_peer(connection.peer.minor_max)
                nursery.start_soon(self._receive_replies, node, line, connection)
        except CONNECTION_ERRORS:
            pass  # the streams count refusals
        finally:
            self._dialling.remove(node)
            if node in self._peer_lines:
                self._unreached.discard(node)
            else:
                self._unreached.add(node)

    async def _receive_replies(self, node: NodeId, line: Line, connection: PeerConnection) -> None:
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(line.sender.run)
                self._peer_scopes[node] = nursery.cancel_scope
                nursery.start_soon(self._cancel_on_failure, node, nursery.cancel_scope)
                while data := await connection.receive():
                    for message in link.FRAMES.decode(data):
                        if isinstance(message, link.Ending):
                            line.answered(message)
                nursery.cancel_scope.cancel()
        except* CONNECTION_ERRORS:
            pass
        finally:
            del self._peer_lines[node]
            self._peer_scopes.pop(node, None)
            line.end()
            with trio.CancelScope(shield=True):
                await connection.aclose()

    async def _cancel_on_failure(self, node: NodeId, scope: trio.CancelScope) -> None:
        """Cancel `scope` when a node has failed. TCP notices a host without power after 15 s."""
        while self._address_of(node) is not None:
            await self._clock.sleep(POLL_INTERVAL_S)
        scope.cancel()

    def _on_displaced(self, signal: Signal) -> bool:
        """Stop waiting for a host that has lost its lease. With fast failover, its agents run
        elsewhere seconds before gossip calls it failed."""
        if signal.data.get("reason_code") == Code.HOST_LOST:
            names = self._node.names()
            for node, scope in self._peer_scopes.items():
                if names.get(node) == signal.data.get("node"):
                    scope.cancel()
        return True

    # --- calls from other nodes ---------------------------------------------------------------

    async def _serve_peer(self, connection: PeerConnection) -> None:
        """Pass the calls of another node to the agents of this host. Calls over an older connection
        of that node are ignored: it has retried them over the new one. Errors, in groups:
        `CONNECTION_ERRORS`."""
        sender = InlineBatcher(connection, self.steps)
        node = connection.peer.node_id
        self._peer_epochs[node] = connection.epoch
        async with trio.open_nursery() as nursery:
            nursery.start_soon(sender.run)
            while data := await connection.receive():
                if self._peer_epochs[node] != connection.epoch:
                    break
                with self.steps:
                    for message in link.FRAMES.decode(data):
                        if isinstance(message, link.AgentCall):
                            self._forward_call(message, sender)
                        elif isinstance(message, link.CancelCall):
                            self._forward_cancel(message)
            nursery.cancel_scope.cancel()

    def _forward_call(self, call: link.AgentCall, sender: FrameBatcher) -> None:
        line = self.here.get(holder_of(call.agent))
        if line is None or line.sender.is_full:  # nothing has happened: the caller tries again
            sender.add(link.NotHere(call.number))
        else:
            line.begin(call, functools.partial(_forward_reply, sender, call.number))

    def _forward_cancel(self, cancel: link.CancelCall) -> None:
        line = self.here.get(holder_of(cancel.agent))
        if line is not None and line.supports_cancel:
            line.sender.add(cancel)

    # --- the processes of this host -----------------------------------------------------------

    async def serve(self) -> None:
        """Serve the agents of this host, and calls from here and elsewhere, until cancelled."""
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            nursery.start_soon(self._timer.run)
            self.writer = StateWriter(self._node, self._store, self.steps, nursery)
            displaced = self._node.bus.attach([DISPLACED], name=self.name, sink=self._on_displaced)
            try:
                with serving(self._streams, {Purpose.AGENT_CALLS: self._serve_peer}, nursery):
                    while True:
                        try:
                            await self._await_process()
                        except CONNECTION_ERRORS:
                            await until_poll(self._clock, POLL_INTERVAL_S)  # there is no worker now
            finally:
                displaced.close()
                self._nursery = None
                self.writer.close()

    async def _await_process(self) -> None:
        """Keep one connection to the worker ready, until a process uses it. Errors:
        `CONNECTION_ERRORS`."""
        assert self._nursery is not None
        frames, first = await self._ask_worker(WorkerHello("agents", wants_scope=True))
        self._nursery.start_soon(self._serve_process, frames, first)

    async def _ask_worker(self, hello: WorkerHello) -> tuple[FrameStream, bytes]:
        """A new connection to the worker, and its first frame. Errors: `CONNECTION_ERRORS`."""
        worker = await self._node.dial_worker()
        frames = FrameStream(worker, bytes_max=FRAME_BYTES_MAX)
        try:
            await frames.send(encode(hello))
            first = await frames.receive()
            if not first:
                raise ConnectionError("the worker or the process has ended")
        except BaseException:
            with trio.CancelScope(shield=True):
                await frames.aclose()
            raise
        return frames, first

    async def _admit(
        self, process: AgentProcessLink, messages: list[link.Message]
    ) -> list[link.Message]:
        """Those messages that are about the process's own programs, of which some may be new. Its
        later messages wait meanwhile. Errors: `CONNECTION_ERRORS`."""
        assert process.rights.scope is not None
        hello = WorkerHello("scope", process=process.rights.scope.process)
        frames, first = await self._ask_worker(hello)
        await frames.aclose()
        process.rights = ProcessRights(link.SCOPES.decode(first)[0])
        return process.without_foreign(messages)

    async def _serve_process(self, frames: FrameStream, first: bytes) -> None:
        """Serve a process of agents until it ends."""
        sender = InlineBatcher(frames, self.steps)
        process = None
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(sender.run)
                process = self._make_process(sender, nursery)
                messages = link.messages_in([first])
                if messages and isinstance(messages[0], link.ProcessScope):
                    process.rights = ProcessRights(messages[0])
                else:  # the worker has an earlier release, so the process has sent these
                    process.receive(messages)
                while received := await frames.receive_all():
                    messages = link.messages_in(received)
                    if process.rights.has_foreign(messages):
                        messages = await self._admit(process, messages)
                    with self.steps:
                        process.receive(messages)
                    while self.writer.is_backlogged(process):
                        await self.writer.wait_for_admission()
                nursery.cancel_scope.cancel()
        except* CONNECTION_ERRORS:
            pass
        except* (UsageError, msgspec.MsgspecError) as errors:  # it must not end this component
            assert process is not None
            process.log_refusal(MALFORMED, first_of(errors))
        finally:
            if process is not None:
                self.writer.forget(process)
                process.end()
            with trio.CancelScope(shield=True):
                await frames.aclose()

    def _make_process(self, sender: FrameBatcher, nursery: trio.Nursery) -> AgentProcessLink:
        services = ProcessServices(self._store, self.writer, self.call, self.here, self.recent)
        return AgentProcessLink(self._node, services, sender, nursery)


def _forward_reply(sender: FrameBatcher, number: int, reply: link.Ending) -> None:
    sender.add(msgspec.structs.replace(reply, number=number))
