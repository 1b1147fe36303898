"""The agents that run in one process, and their connection to the daemon."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Final

import msgspec
import trio
from msgspec.structs import replace

from muster.agents.process.large_values import LargeValues
from muster.agents.process.lifecycle import AgentRun, Ports, actions_grace_s
from muster.agents.process.open_calls import Respond
from muster.agents.process.open_streams import OpenStreams
from muster.agents.process.save_window import SaveWindow
from muster.agents.process.shard import ShardRun
from muster.base.net.frames import FrameStream
from muster.base.world import Clock
from muster.client.target import Target
from muster.runtime._frame_batcher import InlineBatcher
from muster.runtime.actions import Action
from muster.runtime.agent import Agent
from muster.runtime.inline import InlineSteps
from muster.runtime.lines import Line
from muster.runtime.looplag import Turns
from muster_protocol.agents import chunks, link, streams
from muster_protocol.agents.process_control import StartAgent
from muster_protocol.base.wire.framing import encode
from muster_protocol.errors import RemoteError, UsageError
from muster_protocol.limits import FRAME_BYTES_MAX
from muster_protocol.programs.agent_names import holder_of, key_of
from muster_protocol.programs.reasons import Code, Plain, Reason
from muster_protocol.programs.wording import say

if TYPE_CHECKING:
    from muster.base.endpoints import ByteStream

REPLY_TIMEOUT_S: Final = 2.0
"""After this time without a reply, the daemon is asked again: it may have restarted."""

LOAD_REPORT_INTERVAL_S: Final = 1.0
"""How often the process reports how busy it is, at most."""

FLUSH_TIMEOUT_S: Final = 0.5
"""How long an agent that has ended waits until the daemon has taken its last answers."""

ABANDONED_MAX: Final = 16_384
"""Abandoned calls that are remembered. Most had their reply just when their caller left."""


class _Caller(msgspec.Struct, frozen=True):
    """The `Respond` of one call: the connection over which it has come, its number there, and
    when."""

    send: Callable[[_Caller, link.Ending], None]
    connection: Line
    number: int
    received_at: float

    def __call__(self, ending: link.Ending) -> None:
        self.send(self, ending)


def _counted(problem: str, parked_turns: int) -> Reason:
    if problem and parked_turns:
        return say(Code.PARKED_TURNS, detail=str(parked_turns), problem=problem)
    return Plain(problem)


def _stuck_thread(agent: str, action: str) -> str:
    """The problem of an agent whose action has left a thread running."""
    prefix = f"{key}: " if (key := key_of(agent)) else ""
    return (
        f"{prefix}a thread of the cancelled action {action} still runs, and keeps its slot: "
        f"`muster restart {agent.partition('/')[0]}` frees it"
    )


class RunningAgents:
    """The agents and shards of this process."""

    def __init__(self, clock: Clock) -> None:
        self.ports = Ports(
            self.send, self._call, clock, steps=InlineSteps(clock), number_of=self._number_of
        )
        self.ports.waited_s = self._waited_s
        self.ports.large = LargeValues(clock)
        self.ports.streams = OpenStreams(clock, self._abandon, self.ports.large)
        self._declared: dict[int, Callable[[str], Action]] = {}
        """The actions of each run, by its epoch."""
        self.runs: dict[int, AgentRun | ShardRun] = {}
        """By epoch."""
        self._stopped_at: dict[int, float] = {}
        self.turns = Turns(clock)
        """An instrument that measures how busy this process is."""
        self._by_name: dict[str, AgentRun | ShardRun] = {}
        self._connection: Line | None = None
        """The connection to the daemon."""
        self._saves: SaveWindow
        """That of `_connection`. Over the next one, each agent sends its save again."""
        self._answered_calls: set[int] = set()
        """The numbers of the calls on it whose replies the daemon has sent after their save."""
        self._has_daemon = trio.Event()
        self._replies: dict[str, link.Fetched | link.AgentOpened] = {}
        self._has_answer = trio.Event()
        self._load_reported_at = 0.0
        """When `busy_percent` was last reported."""
        self._reported_busy_s = 0.0
        """The seconds at work until then."""

    async def run(
        self,
        start: StartAgent,
        make_agent: Callable[[], Agent],
        *,
        on_running: Callable[[str], None],
    ) -> None:
        """Run one agent, or one shard, until it is stopped. `on_running` gets the problem that its
        last run has left. Errors: as `AgentRun.run`."""
        agent = make_agent()
        run: AgentRun | ShardRun = (
            ShardRun(start, make_agent, self.ports)
            if agent.keyed
            else AgentRun(start, agent, self.ports)
        )
        self.runs[start.epoch] = run
        self._declared[start.epoch] = agent.action
        self._by_name[start.agent] = run
        try:
            await run.run(on_running=lambda: on_running(run.problem))
            if (stopped_at := self._stopped_at.get(start.epoch)) is not None:
                with self.ports.clock.move_on_at(stopped_at + actions_grace_s(start)):
                    await self.ports.large.wait_until_fetched(start.agent)
                    await self.ports.streams.wait_until_read(start.agent)
        finally:
            self._stopped_at.pop(start.epoch, None)
            if self._connection is not None:
                self._saves.run_ended(start.epoch)
            del self.runs[start.epoch]
            del self._declared[start.epoch]
            if self._by_name[start.agent] is run:
                del self._by_name[start.agent]

    def stop(self, epoch: int) -> None:
        """End one of `runs` gracefully. Callers may fetch its large replies and read its streams
        for as long as its actions may run."""
        self._stopped_at.setdefault(epoch, self.ports.clock.now())
        self.runs[epoch].stop()

    def problems(self) -> dict[int, Reason]:
        """The problem of each agent and shard, by epoch; "" if it has none."""
        warnings = self.ports.lost_changes.items()
        lost = {name: say(Code.LOST_CHANGE, warning=text) for name, text in warnings}
        stuck = {
            holder_of(agent): _stuck_thread(agent, action)
            for agent, action in self.ports.slots.stuck(self.ports.clock.now()).items()
        }
        return {
            epoch: _counted(stuck.get(run.start.agent, "") or run.problem, run.parked_turns)
            or lost.get(run.start.agent.partition("/")[0], "")
            for epoch, run in self.runs.items()
        }

    def send(self, message: link.Message) -> None:
        """Send a message to the daemon. The message gets lost while there is no connection."""
        if self._connection is None:
            return
        if isinstance(message, link.SaveState):
            self._saves.add(message)
        else:
            self._connection.sender.add(message)

    async def flush(self) -> None:
        """Wait until all messages have left this process. If the daemon does not read them, callers
        retry, and get the saved replies."""
        if self._connection is not None:
            with trio.move_on_after(FLUSH_TIMEOUT_S):
                await self._connection.sender.flush()

    async def _call(self, call: link.AgentCall) -> link.Ending:
        """Call another agent."""
        while self._connection is None:
            await self._has_daemon.wait()
        return await self._connection.ask(call)

    async def ask(self, request: link.Message, key: str) -> link.Fetched | link.AgentOpened:
        """Ask the daemon until it answers. `key`: a digest, or the name of an agent."""
        while key not in self._replies:
            await self._has_daemon.wait()
            self.send(request)
            with trio.move_on_after(REPLY_TIMEOUT_S):
                while key not in self._replies:
                    await self._has_answer.wait()
        return self._replies.pop(key)

    async def serve(self, stream: ByteStream) -> None:
        """Use a connection to the daemon until it ends."""
        frames = FrameStream(stream, bytes_max=FRAME_BYTES_MAX)
        sender = InlineBatcher(frames, self.ports.steps)
        connection = Line(sender)
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(sender.run)
                self.ports.large.connected(nursery)
                nursery.start_soon(self.ports.streams.expiry.run)
                self._connection = connection
                self._saves = SaveWindow(sender.add)
                self._answered_calls = set()
                self._has_daemon.set()
                sender.add(link.Begin(supports_cancel=True, saves_turns=True))
                for run in self.runs.values():
                    run.connected()
                while received := await frames.receive_all():
                    with self.ports.steps:
                        for message in link.messages_in(received):
                            self._receive(message, connection)
                nursery.cancel_scope.cancel()
        except* (trio.BrokenResourceError, trio.ClosedResourceError, RemoteError):
            pass  # the daemon has ended, or is of a release that we do not understand
        self._connection = None
        self._has_daemon = trio.Event()
        connection.end()
        await stream.aclose()

    def _receive(self, message: link.Message, connection: Line) -> None:
        if isinstance(message, link.Ending):
            connection.answered(message)
        elif isinstance(message, link.AgentCall):
            caller = _Caller(self._respond, connection, message.number, self.ports.clock.now())
            run = self._by_name.get(holder_of(message.agent))
            is_upload = message.action in (chunks.RESERVE, chunks.FETCH)
            if run is None or (is_upload and run.start.epoch in self._stopped_at):
                caller(link.NotHere(0))
            elif message.action in chunks.ACTIONS:
                self.ports.streams.note_transfer(message)
                self.ports.large.serve(message, caller)
            elif message.action == streams.PULL:
                self.ports.streams.pull(message, caller)
            else:
                self._deliver(run, message, caller)
        elif isinstance(message, link.CancelCall):
            if not self.ports.streams.caller_left(message):
                self._abandon(message)
        elif isinstance(message, link.Begin):
            connection.supports_cancel = message.supports_cancel
            self.ports.saves_in_bulk = message.saves_in_bulk
            self.ports.stores_large_jobs = message.stores_large_jobs
            self.ports.saves_turns = message.saves_turns
            path = message.blob_socket
            self.ports.large.blobs.target = Target(path, message.blob_token) if path else None
        elif isinstance(message, link.Fetched):
            self._answered(message.digest, message)
        elif isinstance(message, link.AgentOpened) and not message.epoch:
            self._answered(message.agent, message)
        elif isinstance(message, link.ToAgent):
            self._pass_on(message)

    def _deliver(self, run: AgentRun | ShardRun, call: link.AgentCall, caller: Respond) -> None:
        """Pass a call to its agent, through a stream if the action yields."""
        name = call.action.removeprefix(streams.OPEN)
        wants_stream = name != call.action
        try:
            declared = self._declared[run.start.epoch](name)
        except UsageError as unknown:
            if wants_stream:  # the prefix must not lead to a reserved action, such as a reset
                caller(link.CallReply(0, encode(link.failure(unknown))))
            else:
                run.receive_call(call, caller)
            return
        if declared.durable:  # a caller may spell it with capitals
            call = replace(call, action=declared.name)
        if call.request_id and declared.durable:
            call = replace(call, since=None)  # its receipt outlasts what the gate remembers
        if call.request_id and not (declared.durable or call.id_is_optional):
            refusal = UsageError(f"a request id needs durable=True, which {declared.name} lacks")
            caller(link.CallReply(0, encode(link.failure(refusal))))
        elif declared.is_stream != wants_stream:
            is_stopping = run.start.epoch in self._stopped_at  # the next version may differ
            caller(link.NotHere(0) if is_stopping else streams.wrong_kind(call))
        elif wants_stream:
            self.ports.streams.open(replace(call, action=declared.name), caller, run.receive_call)
        else:
            run.receive_call(call, caller)

    def _abandon(self, call: link.CancelCall) -> None:
        run = self._by_name.get(holder_of(call.agent))
        if run is not None and not run.caller_left(call):
            over = self.ports.over
            over[call.session, call.request] = True
            if len(over) > ABANDONED_MAX:
                del over[next(iter(over))]

    def _pass_on(self, message: link.ToAgent) -> None:
        if (run := self.runs.get(message.epoch)) is not None:
            if isinstance(message, link.StateSaved):
                self._answered_calls.update(message.answered)
                if self._saves.unanswered:
                    self._saves.answered(message)
            run.receive(message)

    def _number_of(self, caller: Respond) -> int:
        if isinstance(caller, _Caller) and caller.connection is self._connection:
            return caller.number
        return 0

    def _waited_s(self, caller: Respond) -> float:
        return self.ports.clock.now() - caller.received_at if isinstance(caller, _Caller) else 0.0

    def _respond(self, caller: _Caller, ending: link.Ending) -> None:
        """Send the end of a call. If the connection has ended, too, the caller retries the call."""
        is_answered = self._number_of(caller) in self._answered_calls
        if is_answered:
            self._answered_calls.remove(caller.number)
        now = self.ports.clock.now()
        interval_s = now - self._load_reported_at
        if isinstance(ending, link.CallReply) and interval_s >= LOAD_REPORT_INTERVAL_S:
            busy_s = self.turns.seconds.sum_s
            utilisation = min(1.0, (busy_s - self._reported_busy_s) / interval_s)
            self._load_reported_at = now
            self._reported_busy_s = busy_s
            ending = replace(ending, busy_percent=round(100 * utilisation))
        elif is_answered:  # only a report of the load is worth sending it again
            return
        caller.connection.sender.add(replace(ending, number=caller.number))

    def _answered(self, key: str, reply: link.Fetched | link.AgentOpened) -> None:
        self._replies[key] = reply
        self._has_answer.set()
        self._has_answer = trio.Event()
