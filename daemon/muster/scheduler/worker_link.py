"""Connects the worker of this host with the leader, wherever that is.

The worker sends a renewal of its session, and this component passes it to every voter. Only the
leader answers, and the reply goes back (`renewal_relay`). The component also looks after this
host's keeper (`keeper_link`). For fast failover without keepers, it carries the worker's
heartbeats, and observes those of other hosts (`heartbeats`).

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

from muster.base.net.frames import FrameStream
from muster.base.net.peers import CONNECTION_ERRORS, end_with, serving
from muster.base.notices import RateLimitedNotices
from muster.base.polling import until_poll
from muster.runtime.agent import Agent
from muster.runtime.supervisor import AgentSpec
from muster.scheduler.code_link import send_code
from muster.scheduler.heartbeats import Heartbeats
from muster.scheduler.host_metrics import HostMetrics
from muster.scheduler.keeper_link import KeeperLink
from muster.scheduler.last_lines import LastLinesWriter
from muster.scheduler.names.latest import LatestNames
from muster.scheduler.renewal_relay import RenewalRelay
from muster.scheduler.volume_link import VolumeLink
from muster_protocol.base import features
from muster_protocol.base.wire.framing import encode
from muster_protocol.base.wire.heartbeats import HeartbeatAck
from muster_protocol.base.wire.hello import Purpose
from muster_protocol.base.wire.membership import MemberState
from muster_protocol.effects import Effect, Emit, Notify
from muster_protocol.errors import Refused, RemoteError, first_of
from muster_protocol.limits import FRAME_BYTES_MAX
from muster_protocol.programs.exchange import (
    EXPIRY_TIMEOUT_S,
    LEASE_S,
    InstanceState,
    Poke,
    RenewalReply,
    WorkerRenewal,
)
from muster_protocol.programs.failover import (
    EXTENDED_TIMEOUT_S,
    DaemonNotice,
    FailoverTime,
    Fallback,
    timeout_of,
)
from muster_protocol.programs.images import ImageLookup
from muster_protocol.programs.listings import Receipt
from muster_protocol.programs.terms import KeeperNotice
from muster_protocol.scheduler.overview import OVERVIEWS, Overview, OverviewRequest
from muster_protocol.store.quorum import Standing
from muster_protocol.types import NO_CLUSTER, Address, NodeId, Severity
from muster_protocol.worker.messages import (
    LOG_LINES,
    LOGS_WANTED,
    MISSING,
    LogLine,
    LogLines,
    LogsWanted,
    Output,
    Progress,
    WorkerHello,
    gap_note,
)

if TYPE_CHECKING:
    from muster.base.net.peers import PeerConnection
    from muster.scheduler.ports import WorkerLinkContext

WORKER_POLL_INTERVAL_S: Final = 1.0
"""How often this component tries to connect to a worker. systemd restarts one after the same
time."""

WORKER_MISSING_AFTER_S: Final = 10.0
"""A worker that is absent for so long does not come back by itself."""

QUERY_TIMEOUT_S: Final = 3.0
"""How long one voter may take to answer a query. After that, another one is asked."""

QUERY_RETRY_INTERVAL_S: Final = 0.1

STARTUP_GRACE_S: Final = 3.0
"""A daemon that starts needs up to this time to hear of the quorum. Queries wait meanwhile."""

PREPARE_STOP_TIMEOUT_S: Final = 4.0
"""How long a stop waits for the leases. That takes 0.3 s, and more on a busy host or during an
election. After this time, the ordinary lease has to do."""

PREPARE_STOP_POLL_INTERVAL_S: Final = 0.02

NOTICE_INTERVAL_S: Final = 10.0
"""How often the worker gets its keys again, because a message to it may get lost."""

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
        self._last_lines = LastLinesWriter(
            node, self.logs, functools.partial(self._notices.report, "lines")
        )
        self.data = VolumeLink(clock, self.streams, self.addresses, self.greet_worker)
        self.send_code = functools.partial(send_code, node, self.greet_worker)
        self.names = LatestNames(clock, self.overview, self._leased_session)
        self._to_leader: PeerConnection | None = None
        """Left open for the next query: to greet takes more time than to answer."""
        self.heartbeats = Heartbeats(node, self._acknowledged)
        self.keeper = KeeperLink(node, self._configure_worker)
        self._configured: KeeperNotice | None = None
        self._configured_at = -math.inf
        """The newest notice for the worker, and when it was sent."""
        self._renewal_at = -math.inf
        self._relay: RenewalRelay | None = None
        """None without a worker."""
        self._is_restarting = False
        self._has_left = False
        self.fell_back_at = clock.now()
        """When this host last had the failover time that its setting asks for."""
        self._began = clock.now()
        self._no_worker_since = self._began
        self.renewal: WorkerRenewal | None = None
        """The newest one of this host's worker, while that is connected."""

    def handle_event(self, event: Any, *, now: float) -> tuple[Effect, ...]:
        return (event,) if isinstance(event, Emit) else super().handle_event(event, now=now)

    def statistics(self) -> Mapping[str, Any]:
        return {"has_worker": self._relay is not None}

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
    def member_addresses(self) -> tuple[str, ...]:
        """The IP addresses of all members. One that counts as failed here may run the ingress."""
        members = (each for each in self._node.members() if each.state is not MemberState.LEFT)
        return tuple(dict.fromkeys((self.host_address, *(each.address.host for each in members))))

    @property
    def misses_worker(self) -> bool:
        """Whether programs could run on this host before, and cannot now."""
        is_missing = (
            self._relay is None
            and self.clock.now() - self._no_worker_since >= WORKER_MISSING_AFTER_S
        )
        return is_missing and Path(self._node.config.worker.state_dir).is_dir()

    @property
    def failover(self) -> FailoverTime | None:
        """The failover time of this host; None without a worker."""
        return self.renewal.failover if self.renewal is not None else None

    @property
    def is_leased(self) -> bool:
        """Whether this host's worker holds a lease. When that lapses, it renews a new session."""
        is_recent = self.clock.now() < self._renewal_at + LEASE_S
        return self.renewal is not None and not self.renewal.is_new and is_recent

    async def prepare_stop(self, *, is_restart: bool) -> None:
        """Wait until no short lease depends on this daemon. Before a restart, also wait until the
        lease of this host is extended. A host that leaves the cluster gives its lease up."""
        self.heartbeats.is_stopping = True
        self._is_restarting = is_restart
        if self.renewal is not None:
            self._notify_worker(self.renewal)
        with self.clock.move_on_after(PREPARE_STOP_TIMEOUT_S):
            while self._holds_up_stop() or self.heartbeats.observer.is_relied_on(
                now=self.clock.now()
            ):
                await self.clock.sleep(PREPARE_STOP_POLL_INTERVAL_S)
        if not is_restart:
            self._has_left = True
            self._configure_worker()

    def _holds_up_stop(self) -> bool:
        renew = self.renewal
        if renew is None or renew.is_leaving or not self._knows_notices(renew):
            return False
        timeout_s = renew.failover.timeout_s
        needs_daemon = timeout_s < EXPIRY_TIMEOUT_S and not renew.lease.is_kept
        if renew.notice != self._notice or needs_daemon:
            return True
        is_stored = renew.lease.is_restart_stored or timeout_s >= EXTENDED_TIMEOUT_S
        is_pending = renew.extension.is_wanted and not is_stored
        return is_pending and self._node.verdict().standing in (Standing.QUORATE, Standing.ELECTING)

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
        receipt: Receipt | None = None,
        deadline: float,
    ) -> Overview:
        """The leader's view of all programs. `explain`: a program for which it evaluates all
        hosts. `balance`: it also plans moves that even out their load. `sync`: a program whose
        volume is replicated at once. The other options are those of `OverviewRequest`.

        Errors: Refused("not-quorate", "timed-out").
        """
        ask = OverviewRequest(explain, balance, sync, names, verify, images, routes, receipt)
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
        async with contextlib.aclosing(self.log_replies(node, wanted)) as replies:
            async for reply in replies:
                for line in reply.lines:
                    yield line

    async def log_replies(self, node: NodeId, wanted: LogsWanted) -> AsyncGenerator[LogLines]:
        """The same as the worker sends it. Errors: as `logs`."""
        try:
            stream = await self._reach_logs(node, wanted)
        except Refused:
            if node != self._me or wanted.search is None:
                raise
            yield self._search_without_worker()
            return
        try:
            while data := await stream.receive():
                yield LOG_LINES.decode(data)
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
        leader = self._leader()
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
            reply = None
            with self.clock.move_on_after(QUERY_TIMEOUT_S) as scope:
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(self._cancel_at_election, scope)
                    with contextlib.suppress(*CONNECTION_ERRORS):
                        reply = await self._ask(voter, address, ask)
                    nursery.cancel_scope.cancel()
            if reply is not None and reply.is_leader:
                return reply
        return None

    async def _cancel_at_election(self, scope: trio.CancelScope) -> None:
        """Stop waiting for a dead leader once there is another one. With fast failover, names and
        routes would otherwise change later than the programs."""
        before = self._leader()
        while self._leader() in (before, None):
            await self.clock.sleep(QUERY_RETRY_INTERVAL_S)
        scope.cancel()

    def _leader(self) -> NodeId | None:
        store = self._node.store()
        return store.leader() if store is not None else None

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
        wanted = LOGS_WANTED.decode(data)
        try:
            worker = await self._open_logs(self._me, wanted)
        except (OSError, trio.BrokenResourceError):
            if wanted.search is not None:
                await connection.send(encode(self._search_without_worker()))
            return
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(end_with, connection, nursery.cancel_scope)
                while data := await worker.receive():
                    await connection.send(data)
                nursery.cancel_scope.cancel()
        finally:
            await worker.aclose()

    def _search_without_worker(self) -> LogLines:
        """A host that has never had a worker has no lines."""
        if not Path(self._node.config.worker.state_dir).is_dir():
            return LogLines((), progress=Progress.DONE)
        note = gap_note(self.clock.wall(), MISSING.format("its muster-worker is not running"))
        return LogLines((note,), progress=Progress.FAILED)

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
            nursery.start_soon(self.heartbeats.run)
            nursery.start_soon(self.keeper.run)
            nursery.start_soon(self._last_lines.run)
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
        self._relay = RenewalRelay(worker, self)
        self._configured = None
        self.fell_back_at = self.clock.now()
        try:
            await self._relay.run()
        except* RemoteError as group:
            self._log_refusal(str(first_of(group)))
        except* (trio.BrokenResourceError, trio.ClosedResourceError):
            pass  # the worker has ended
        finally:
            self._relay = None
            self._no_worker_since = self.clock.now()
            self.renewal = None

    def _log_refusal(self, reason: str) -> None:
        notice = Notify("programs.worker.refused", Severity.ERROR, {"reason": reason})
        self._notices.report("worker", notice)

    def _acknowledged(self, ack: HeartbeatAck) -> None:
        if self._relay is not None:
            self._relay.send_ack(ack)

    @property
    def _notice(self) -> DaemonNotice:
        is_fast = self._node.config.cluster.failover == "fast"
        is_leaving = self.heartbeats.is_stopping and not self._is_restarting
        return DaemonNotice(is_fast and not is_leaving, self._is_restarting)

    def _knows_notices(self, renew: WorkerRenewal) -> bool:
        is_enabled = features.FAST_FAILOVER.in_cluster(self._node.cluster_version())
        return is_enabled and renew.knows(features.FAST_FAILOVER)

    def _notify_worker(self, renew: WorkerRenewal) -> None:
        if renew.notice != self._notice and self._knows_notices(renew) and self._relay is not None:
            self._relay.send(self._notice)

    def _configure_worker(self, renew: WorkerRenewal | None = None) -> None:
        """Give the worker the keys and the failover time."""
        renew = renew or self.renewal
        settings = self.keeper.settings
        if self._relay is None or settings is None or not (renew and renew.knows(features.KEEPERS)):
            return
        timeout_s = timeout_of(self._node.config.cluster.failover)
        assert timeout_s is not None
        if self._has_left:  # the keepers would grant its lease for ever
            settings = msgspec.structs.replace(settings, cluster=NO_CLUSTER)
        notice = KeeperNotice(settings, timeout_s)
        now = self.clock.now()
        if notice != self._configured or now >= self._configured_at + NOTICE_INTERVAL_S:
            self._configured = notice
            self._configured_at = now
            self._relay.send(notice)

    def complete(self, renew: WorkerRenewal) -> WorkerRenewal:
        """Take a renewal of the worker. Returns it with this daemon's facts."""
        self._notify_worker(renew)
        if self._configured is None:
            self._configure_worker(renew)
        self._report_lapse(renew)
        self._last_lines.observe(renew.states)
        self._renewal_at = self.clock.now()
        store = self._node.store()
        if store is not None and store.is_disk_hanging(self._renewal_at):
            renew = msgspec.structs.replace(renew, is_disk_hanging=True)
        if self._notice.is_fast and not self._knows_notices(renew):
            is_old = not renew.knows(features.FAST_FAILOVER)
            fallback = Fallback.OLD_WORKER if is_old else Fallback.OLD_CLUSTER
            failover = FailoverTime(is_fast=True, fallback=fallback)
            renew = msgspec.structs.replace(renew, failover=failover)
        if renew.failover.fallback in (Fallback.NONE, Fallback.UNITS):
            self.fell_back_at = self.clock.now()
        self.renewal = self.metrics.complete(renew)
        return self.renewal

    def is_clone(self) -> bool:
        return self._node.is_clone()

    def for_leader(self, renew: WorkerRenewal) -> WorkerRenewal | None:
        """The renewal that the voters get; None if they get none. A clone asks for no lease. It
        only reports the end of one that it got while the original was away."""
        if not self.is_clone():
            return renew
        if not (renew.is_new and renew.replaces and renew.knows(features.CLONES)):
            return None
        return msgspec.structs.replace(renew, is_leaving=True, states=())

    def _report_lapse(self, renew: WorkerRenewal) -> None:
        """A worker that opens another session has lost its lease, and its programs with it."""
        before = self.renewal
        if before is None or before.session == renew.session:
            return
        running = {state.name for state in renew.states}
        if names := sorted({state.name for state in before.states} - running):
            fields = {"programs": ", ".join(names)}
            self._node.log(self.name, Notify("programs.lease.lapsed", Severity.WARNING, fields))

    def _leased_session(self) -> str:
        return self.renewal.session if self.renewal is not None and self.is_leased else ""

    def refresh_names(self, reply: RenewalReply) -> None:
        """Keep the names current while the leader answers this host's worker."""
        if features.HELD_LISTS.in_cluster(self._node.cluster_version()):
            self.names.renewed(reply)

    def renew_locally(
        self, renew: WorkerRenewal, send: Callable[[RenewalReply | Poke], object]
    ) -> None:
        """Pass a renewal to this node's own scheduler, which answers if it leads."""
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
