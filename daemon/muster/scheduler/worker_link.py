"""Connects the worker of this host with the leader, wherever that is.

The worker sends a renewal of its session, and this component passes it to every voter. Only the
leader answers, and the reply goes back. Without a worker, this component only carries queries.

**A renewal must not wait for anything else**, or the lease ends and all programs with it. So each
voter has a stream of its own, which only ever sends the newest renewal. No error reports a cut
cable, and after a heal the kernel may wait for seconds before it sends again. So if a renewal has
waited for its reply for `RENEWAL_TIMEOUT_S`, each voter gets a new stream. The old one is used
until the new one is there.

This component runs no programs, and keeps no output. It carries queries about them, from any node
to the leader, or to the host that has the output.
"""

from __future__ import annotations

import contextlib
import functools
import math
from collections.abc import AsyncGenerator, Callable, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, TypeVar

import msgspec
import trio

from muster.base.net.frames import FrameStream, MessageOutbox
from muster.base.net.peers import CONNECTION_ERRORS, end_with, serving
from muster.base.notices import RateLimitedNotices
from muster.base.polling import until_poll
from muster.runtime.agent import Agent
from muster.runtime.supervisor import AgentSpec
from muster.scheduler.code_link import send_code
from muster.scheduler.host_metrics import HostMetrics
from muster.scheduler.names.latest import LatestNames
from muster.scheduler.volume_link import VolumeLink
from muster_protocol.base.wire.framing import encode
from muster_protocol.base.wire.hello import Purpose
from muster_protocol.effects import Effect, Emit, Notify
from muster_protocol.errors import Refused, RemoteError, first_of
from muster_protocol.limits import FRAME_BYTES_MAX
from muster_protocol.programs.exchange import (
    LEASE_S,
    MESSAGES,
    CodeWanted,
    DataStreamWanted,
    FromWorker,
    InstanceState,
    Poke,
    RenewalReply,
    WorkerRenewal,
)
from muster_protocol.programs.images import ImageLookup
from muster_protocol.scheduler.overview import OVERVIEWS, Overview, OverviewRequest
from muster_protocol.types import Address, NodeId, Severity
from muster_protocol.worker.messages import (
    LOG_LINES,
    LOGS_WANTED,
    LogLine,
    LogsWanted,
    Output,
    WorkerHello,
)

if TYPE_CHECKING:
    from muster.base.net.peers import PeerConnection
    from muster.scheduler.ports import WorkerLinkContext

WORKER_POLL_INTERVAL_S: Final = 1.0
"""How often this component tries to connect to a worker. systemd restarts one after the same
time."""

WORKER_MISSING_AFTER_S: Final = 10.0
"""A worker that is absent for so long does not come back by itself."""

DIAL_TIMEOUT_S: Final = 2.0
RENEWAL_TIMEOUT_S: Final = 2.0
"""After this time without a reply, the voters get new streams. An election takes 1.3 s at
most."""

BACKOFF_MAX_S: Final = 4.0
"""Once the lease is over, the leader may be too busy for handshakes. So the delay between two
dials, and the time that each may take, grow with the silence by up to this much."""

REDIAL_INTERVAL_S: Final = 1.0
LAST_RENEWAL_LINGER_S: Final = 0.2
"""How long the daemon waits until a worker's last renewal has left. This renewal reports that all
instances have ended, so that they start elsewhere at once."""

REPLIES_MAX: Final = 16
QUERY_TIMEOUT_S: Final = 3.0
"""How long one voter may take to answer a query. After that, another one is asked."""

QUERY_RETRY_INTERVAL_S: Final = 0.1

STARTUP_GRACE_S: Final = 3.0
"""A daemon that starts needs up to this time to hear of the quorum. Queries wait meanwhile."""

S = TypeVar("S", FrameStream, "PeerConnection")

NO_WORKER: Final = "this host runs no programs: the service muster-worker is not running"


def spec(node: WorkerLinkContext) -> AgentSpec:
    """How a node makes this component."""
    return AgentSpec(WorkerLink.name, lambda: WorkerLink(node))


class WorkerLink(Agent):
    """The component `hosting`: carries renewals between this host's worker and the leader."""

    name = "hosting"

    def __init__(self, node: WorkerLinkContext) -> None:
        super().__init__()
        self._node = node
        self._me = node.me
        self.streams = node.streams
        clock = node.clock
        self.clock = clock
        self.rng = node.entropy.stream("renewals")
        self.metrics = HostMetrics(node, self.post)
        self._notices = RateLimitedNotices(clock, functools.partial(node.log, self.name))
        self.data = VolumeLink(clock, self.streams, self.addresses, self.greet_worker)
        self.send_code = functools.partial(send_code, node, self.greet_worker)
        self.names = LatestNames(clock, self.overview)
        self._to_leader: PeerConnection | None = None
        """Left open for the next query: to greet takes more time than to answer."""
        self._has_worker = False
        self._began = clock.now()
        self._no_worker_since = self._began
        self.renewal: WorkerRenewal | None = None
        """The newest one of this host's worker, while that is connected."""

    def handle_event(self, event: Any, *, now: float) -> tuple[Effect, ...]:
        return (event,) if isinstance(event, Emit) else super().handle_event(event, now=now)

    def statistics(self) -> Mapping[str, Any]:
        return {"has_worker": self._has_worker}

    # --- interface ----------------------------------------------------------------------------

    @property
    def states(self) -> tuple[InstanceState, ...]:
        """The instances of this host."""
        return self.renewal.states if self.renewal is not None else ()

    @property
    def host_address(self) -> str:
        """The address at which the other hosts reach this one."""
        return self._node.address.host

    @property
    def misses_worker(self) -> bool:
        """Whether programs could run on this host before, and cannot now."""
        is_missing = (
            not self._has_worker
            and self.clock.now() - self._no_worker_since >= WORKER_MISSING_AFTER_S
        )
        return is_missing and Path(self._node.config.worker.state_dir).is_dir()

    async def overview(
        self,
        explain: str = "",
        *,
        balance: bool = False,
        sync: str = "",
        names: bool = False,
        verify: bool = False,
        images: tuple[ImageLookup, ...] = (),
        routes: bool = False,
        deadline: float,
    ) -> Overview:
        """The leader's view of all programs. `explain`: a program for which it evaluates all
        hosts. `balance`: it also plans moves that even out their load. `sync`: a program whose
        volume is replicated at once. The other options are those of `OverviewRequest`.

        Errors: Refused("not-quorate", "timed-out").
        """
        ask = OverviewRequest(explain, balance, sync, names, verify, images, routes)
        while True:
            verdict = self._node.verdict()
            if not verdict.may_act and self.clock.now() >= self._began + STARTUP_GRACE_S:
                raise Refused("not-quorate", f"not quorate: {verdict.reason}")
            with self.clock.move_on_at(deadline):
                overview = await self._ask_all(ask) if verdict.may_act else None
                if overview is not None:
                    return overview
                await self.clock.sleep(QUERY_RETRY_INTERVAL_S)
            if self.clock.now() >= deadline:
                raise Refused("timed-out", "no leader answers questions about programs")

    async def logs(self, node: NodeId, wanted: LogsWanted) -> AsyncGenerator[LogLine]:
        """A program's output on that node, as its worker keeps it. Without `wanted.follow`, this
        ends with the newest line.

        Errors: Refused if that host runs no programs, RemoteError if it does not answer.
        """
        stream = await self._reach_logs(node, wanted)
        try:
            while data := await stream.receive():
                for line in LOG_LINES.decode(data).lines:
                    yield line
        except (trio.BrokenResourceError, trio.ClosedResourceError) as error:
            raise RemoteError("logs", "the connection was lost") from error
        finally:
            await stream.aclose()

    async def output(self, node: NodeId, wanted: LogsWanted) -> Output:
        """The next output of a job on that node, byte for byte. `wanted` names its epoch.

        Errors: Refused("not-found") if that host does not have it, RemoteError if it does not
        answer.
        """
        stream = await self._reach_logs(node, wanted)
        try:
            with self.clock.move_on_after(QUERY_TIMEOUT_S):
                data = await stream.receive()
                output = LOG_LINES.decode(data).output if data else None
                if not data:
                    raise RemoteError("logs", "the connection was lost")
                if output is None:  # it never had it, or its release is older
                    raise Refused("not-found", "that host does not have this output")
                return output
        except (trio.BrokenResourceError, trio.ClosedResourceError) as error:
            raise RemoteError("logs", "the connection was lost") from error
        finally:
            await stream.aclose()
        raise RemoteError("logs", f"no answer within {QUERY_TIMEOUT_S:.0f} s")

    # --- queries ----------------------------------------------------------------------------

    def addresses(self) -> Mapping[NodeId, Address]:
        return {member.id: member.address for member in self._node.others()}

    def voters(self) -> Mapping[NodeId, Address]:
        """The other nodes that may lead, the leader first."""
        consistency = self._node.store()
        leader = consistency.leader() if consistency is not None else None
        voters = [each for each in self._node.others() if each.meta.voter and not each.meta.witness]
        voters.sort(key=lambda member: member.id != leader)
        return {member.id: member.address for member in voters}

    async def _ask_all(self, ask: OverviewRequest) -> Overview | None:
        """Ask every node that may lead, until the leader answers."""
        scheduler = self._node.scheduler()
        if scheduler is not None:
            overview = await scheduler.overview(ask)
            if overview.is_leader:
                return overview
        for voter, address in self.voters().items():
            # A voter that is down or unresponsive: ask the next one.
            with self.clock.move_on_after(QUERY_TIMEOUT_S), contextlib.suppress(*CONNECTION_ERRORS):
                reply = await self._ask(voter, address, ask)
                if reply is not None and reply.is_leader:
                    return reply
        return None

    async def _ask(self, voter: NodeId, address: Address, ask: OverviewRequest) -> Overview | None:
        """Errors: `CONNECTION_ERRORS`."""
        connection = self._to_leader
        self._to_leader = None
        if connection is not None and connection.peer.node_id != voter:
            await connection.aclose()
            connection = None
        if connection is None:
            connection = await self.streams.dial(voter, address, Purpose.PROGRAMS)
        reply = None
        try:
            await connection.send(encode(ask))
            data = await connection.receive()
            reply = OVERVIEWS.decode(data) if data else None
            return reply
        finally:
            if reply is not None and reply.is_leader and self._to_leader is None:
                self._to_leader = connection
            else:
                await connection.aclose()

    # --- logs ---------------------------------------------------------------------------------

    async def _reach_logs(self, node: NodeId, wanted: LogsWanted) -> FrameStream | PeerConnection:
        """Errors: as `logs`."""
        try:
            with self.clock.move_on_after(QUERY_TIMEOUT_S):
                return await self._open_logs(node, wanted)
        except RemoteError as error:
            if error.cause != "purpose":
                raise
            raise Refused("unsupported", NO_WORKER) from error  # its release knows no programs
        except (OSError, trio.BrokenResourceError) as error:
            if node == self._me:  # this host has no worker
                raise Refused("unsupported", NO_WORKER) from error
            raise RemoteError("logs", f"no connection: {error}") from error
        raise RemoteError("logs", f"no answer within {QUERY_TIMEOUT_S:.0f} s")

    async def _open_logs(self, node: NodeId, wanted: LogsWanted) -> FrameStream | PeerConnection:
        """Errors: `CONNECTION_ERRORS`."""
        if node == self._me:
            return await _begin(await self.greet_worker(WorkerHello("logs")), wanted)
        address = self.addresses().get(node)
        if address is None:
            raise ConnectionError("it is down, or no member")
        return await _begin(await self.streams.dial(node, address, Purpose.PROGRAM_LOGS), wanted)

    async def _serve_logs(self, connection: PeerConnection) -> None:
        """Pass the lines of this host's worker to another node. Without a worker, there are none.
        Errors: `CONNECTION_ERRORS`."""
        data = await connection.receive()
        if not data:
            return
        try:
            worker = await self._open_logs(self._me, LOGS_WANTED.decode(data))
        except (OSError, trio.BrokenResourceError):
            return
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(end_with, connection, nursery.cancel_scope)
                while data := await worker.receive():
                    await connection.send(data)
                nursery.cancel_scope.cancel()
        finally:
            await worker.aclose()

    # --- the worker ---------------------------------------------------------------------------

    async def serve(self) -> None:
        """Carry renewals whenever there is a worker, until cancelled."""
        try:
            await self._find_worker()
        finally:
            if self._to_leader is not None:
                await self._to_leader.aclose()

    async def _find_worker(self) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.names.run)
            served = {
                Purpose.PROGRAM_LOGS: self._serve_logs,
                Purpose.PROGRAM_DATA: self.data.accept,
            }
            with serving(self.streams, served, nursery):
                while True:
                    try:
                        worker = await self.greet_worker(WorkerHello("renewals"))
                    except PermissionError:
                        self._log_refusal("the user of musterd may not open the worker's socket")
                    except (OSError, trio.BrokenResourceError):
                        pass  # there is no worker now
                    else:
                        await self._relay_renewals(worker)
                    await until_poll(self.clock, WORKER_POLL_INTERVAL_S)

    async def greet_worker(self, hello: WorkerHello) -> FrameStream:
        """Errors: OSError if there is no worker, trio.BrokenResourceError if it has just ended."""
        stream = await self._node.world.network.dial_here(self._node.config.worker.socket)
        return await _begin(FrameStream(stream, bytes_max=FRAME_BYTES_MAX), hello)

    async def _relay_renewals(self, worker: FrameStream) -> None:
        """Pass on the worker's renewals and their replies, until it ends."""
        relay = RenewalRelay(worker, self)
        self._has_worker = True
        try:
            await relay.run()
        except* RemoteError as group:
            self._log_refusal(str(first_of(group)))
        except* (trio.BrokenResourceError, trio.ClosedResourceError):
            pass  # the worker has ended
        finally:
            self._has_worker = False
            self._no_worker_since = self.clock.now()
            self.renewal = None

    def _log_refusal(self, reason: str) -> None:
        notice = Notify("programs.worker.refused", Severity.ERROR, {"reason": reason})
        self._notices.report("worker", notice)

    def renew_locally(
        self, renew: WorkerRenewal, send: Callable[[RenewalReply | Poke], object]
    ) -> None:
        """Pass a renewal to this node's own scheduler, which answers if it leads."""
        self.renewal = renew
        scheduler = self._node.scheduler()
        if scheduler is not None:
            scheduler.receive_renewal(self._me, renew, send)


async def _begin(stream: S, message: WorkerHello | LogsWanted) -> S:
    """Send the first message. Closes the stream if that fails."""
    try:
        await stream.send(encode(message))
    except BaseException:
        await stream.aclose()
        raise
    return stream


# --- renewals -----------------------------------------------------------------------------------


class _Lane(msgspec.Struct, eq=False):
    """A stream to one voter, or the attempt to open it."""

    scope: trio.CancelScope
    renewed: trio.Event
    """Set when there is a newer renewal to send."""


class RenewalRelay:
    """Carries the renewals of one connection to the worker, and their replies."""

    def __init__(self, worker: FrameStream, link: WorkerLink) -> None:
        self._worker = worker
        self._link = link
        self._clock = link.clock
        self._replies = MessageOutbox(worker.send, messages_max=REPLIES_MAX)
        self._renewal = b""
        self._unanswered_since: float | None = None
        self._lanes: dict[NodeId, list[_Lane]] = {}
        """For each voter, the newest lane last."""
        self._dialled_at: dict[NodeId, float] = {}
        """When each voter was last dialled, plus the backoff."""
        self._backoff_s = 0.0

    async def run(self) -> None:
        """Run until the worker closes the connection. Errors, in groups: RemoteError if it sends
        anything else than renewals; trio.BrokenResourceError."""
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._replies.run)
                while data := await self._worker.receive():
                    renew = MESSAGES.decode(data)
                    if isinstance(renew, DataStreamWanted):
                        nursery.start_soon(self._link.data.connect, renew)
                        continue
                    if isinstance(renew, CodeWanted):
                        nursery.start_soon(self._link.send_code, renew)
                        continue
                    if not isinstance(renew, WorkerRenewal):
                        raise RemoteError("programs", "the worker sent no renewal")
                    renew = self._link.metrics.complete(renew)
                    self._renewal = encode(renew)
                    self._broadcast(nursery)
                    self._link.renew_locally(renew, self._answered)
                # The worker has ended: let its last renewal leave.
                await self._clock.sleep(LAST_RENEWAL_LINGER_S)
                nursery.cancel_scope.cancel()
        finally:
            await self._worker.aclose()

    def _answered(self, reply: RenewalReply | Poke) -> None:
        if isinstance(reply, RenewalReply):
            self._unanswered_since = None
            reply = msgspec.structs.replace(reply, address=self._link.host_address)
        self._replies.add(encode(reply))

    def _broadcast(self, nursery: trio.Nursery) -> None:
        """Send the newest renewal to every voter."""
        now = self._clock.now()
        if self._unanswered_since is None:
            self._unanswered_since = now
        unanswered_s = now - self._unanswered_since
        is_overdue = unanswered_s >= RENEWAL_TIMEOUT_S
        self._backoff_s = min(max(0.0, unanswered_s - LEASE_S) / 4, BACKOFF_MAX_S)
        for voter, address in self._link.voters().items():
            lanes = self._lanes.setdefault(voter, [])
            dialled_s = now - self._dialled_at.get(voter, -math.inf)
            # There is no stream to this voter, or the leader's reply may be stuck in the old one.
            is_stuck = is_overdue and dialled_s >= RENEWAL_TIMEOUT_S
            needs_stream = is_stuck if lanes else dialled_s >= REDIAL_INTERVAL_S
            if needs_stream:
                self._dialled_at[voter] = now + self._backoff_s * self._link.rng.uniform(0.5, 1.0)
                lanes.append(_Lane(trio.CancelScope(), trio.Event()))
                nursery.start_soon(self._run_lane, lanes[-1], lanes, voter, address)
            for lane in lanes:
                lane.renewed.set()

    async def _run_lane(
        self, lane: _Lane, lanes: list[_Lane], voter: NodeId, address: Address
    ) -> None:
        """Use one stream to a voter until it ends. The next renewal then opens another one."""
        try:
            with lane.scope:
                connection = await self._dial(voter, address)
                if connection is not None:
                    # The new stream works, so the older ones are not needed any more.
                    for older in lanes[: lanes.index(lane)]:
                        older.scope.cancel()
                    await self._exchange(lane, connection)
        except* CONNECTION_ERRORS:
            pass  # the streams count refusals
        finally:
            lanes.remove(lane)

    async def _dial(self, voter: NodeId, address: Address) -> PeerConnection | None:
        """Errors: `CONNECTION_ERRORS`."""
        with self._clock.move_on_after(DIAL_TIMEOUT_S + self._backoff_s):
            return await self._link.streams.dial(voter, address, Purpose.PROGRAMS)
        return None

    async def _exchange(self, lane: _Lane, connection: PeerConnection) -> None:
        """Errors, in groups: `CONNECTION_ERRORS`."""
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._send_renewals, lane, connection)
                while data := await connection.receive():
                    reply = MESSAGES.decode(data)
                    if isinstance(reply, FromWorker):
                        raise RemoteError("programs", "a renewal where an answer was expected")
                    self._answered(reply)
                nursery.cancel_scope.cancel()
        finally:
            await connection.aclose()

    async def _send_renewals(self, lane: _Lane, connection: PeerConnection) -> None:
        while True:
            lane.renewed = trio.Event()
            await connection.send(self._renewal)
            await lane.renewed.wait()
