"""Replicates the volume of one running instance to other hosts.

Each host has a process and a connection of its own. It gets the next snapshot when it has
acknowledged the previous one. When the program has ended, each host gets the final snapshot, which
has everything.
"""

from __future__ import annotations

import contextlib
import math
import socket
import sys
from collections.abc import AsyncGenerator, Awaitable, Callable
from pathlib import Path
from typing import Final

import msgspec
import trio
from msgspec.structs import replace

from muster.base.process_tree import Source
from muster.base.world import Clock
from muster.volumes.folders import SPARE, folder_of
from muster.volumes.messages import MESSAGE_BYTES_MAX, REPORTS, Begin, Report, TakeSnapshot
from muster_protocol.backoff import ExponentialBackoff
from muster_protocol.programs.exchange import (
    EXPIRY_TIMEOUT_S,
    LEASE_S,
    DataOrder,
    HostData,
    Repair,
    SentReplica,
)
from muster_protocol.programs.records import (
    BTRFS_INTERVAL_S,
    LIVE,
    VolumeVersion,
    frozen_fraction_max,
)
from muster_protocol.types import NodeId
from muster_protocol.worker.messages import DataStream

COMMAND: Final = (sys.executable, "-Im", "muster.volumes")

WARNING_DURATION_S: Final = 3_600.0
"""A failure that is over stays in the status long enough for its alert."""

UPKEEP_INTERVAL_S: Final = 1.0
"""How often to check the free space of an image."""

BACKOFF: Final = ExponentialBackoff(first_s=2.0, max_s=10.0)
"""The backoff after a connection was lost or refused. Each attempt may start a process on both
hosts, but an administrator who has fixed the cause waits for the next one."""

START_POLL_INTERVAL_S: Final = 0.2
"""How often to check whether the processes of an instance are there."""

PROGRESS_TIMEOUT_S: Final = 10.0
"""A program that has ended waits for its final snapshot as long as that makes progress. A host from
which nothing comes for this time gets a new connection once, which ends an export that holds it
up."""

GIVE_UP_AFTER_S: Final = EXPIRY_TIMEOUT_S - LEASE_S
"""If the session is over, another host may start the program after this time. With fast failover
it may do so sooner, and then refuses the snapshot (`start_rules.arrival`)."""

Connected = tuple[DataStream, socket.socket | None]
"""A connection to another host. Without a socket, `DataStream.why_not` says why."""


class VolumeProcess:
    """A process of `muster.volumes`. Errors of all methods: OSError if it has ended."""

    def __init__(self, ours: trio.socket.SocketType) -> None:
        self._socket = ours

    async def send(self, message: Begin | TakeSnapshot) -> None:
        await self._socket.send(msgspec.json.encode(message))

    async def receive(self) -> Report:
        """The next message."""
        if data := await self._socket.recv(MESSAGE_BYTES_MAX):
            return REPORTS.decode(data)
        raise ConnectionError("its process has ended")


@contextlib.asynccontextmanager
async def started(
    kind: str, directory: str, begin: Begin, connection: socket.socket | None = None
) -> AsyncGenerator[VolumeProcess]:
    """Start a process, which gets `connection`, and kill it at the end. It runs in the worker's
    control group, and ends with the worker, which holds the other end of its socket. Errors:
    OSError if it cannot start."""
    passed = () if connection is None else (connection.fileno(),)
    argv = (*COMMAND, kind, directory, *map(str, passed))
    ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
    with trio.socket.from_stdlib_socket(ours) as orders:
        with theirs, connection or contextlib.nullcontext():
            process = await trio.lowlevel.open_process(argv, stdin=theirs, pass_fds=passed)
        try:
            running = VolumeProcess(orders)
            await running.send(begin)
            yield running
        finally:
            process.kill()  # a program that it has frozen resumes, and replicas stay consistent
            with trio.CancelScope(shield=True):
                await process.wait()


class Replicator:
    """Sends the snapshots of one instance, or the final one of a stopped program."""

    def __init__(
        self,
        data: HostData,
        order: DataOrder,
        *,
        source: Callable[[], Source | None] = lambda: None,
        clock: Clock,
        connect: Callable[[NodeId, str], Awaitable[Connected]],
        on_change: Callable[[HostData], object],
    ) -> None:
        """`source` gives the program's processes. `on_change` gets this host's volume and
        replicas."""
        self.source = source
        self._clock = clock
        self._connect = connect
        self._on_change = on_change
        self._number = 0
        """Of the newest snapshot. No two have the same one: the program may run between them."""
        self._order = order
        self._changed = trio.Event()
        self._has_ended = False
        self._ended_wall = math.inf
        self.may_be_at_fault = False
        """Whether this host's disk can be the cause if `hand_over` has just failed."""
        self._data = data
        self._directory = ""
        self._begin = Begin()
        self._replicas: dict[NodeId, SentReplica] = {}
        self._problems: dict[NodeId, str] = {}
        """Why snapshots fail, if the cause is permanent."""
        self._pauses: dict[NodeId, float] = {}
        self._repairs: dict[NodeId, int] = {}
        """`Report.repairs` of each process."""
        self._tasks: dict[NodeId, trio.CancelScope] = {}
        self._reply_timeouts: dict[NodeId, trio.CancelScope] = {}
        """The waits for the next message of a process."""
        self._all_tasks = trio.CancelScope()
        self._tending = trio.CancelScope()
        self._upkeep: Report | None = None
        """The newest report about the image."""
        self._warning = ""
        self._warning_until = 0.0

    def warn(self, warning: str) -> None:
        """Report a single failure as the volume's warning for a while, unless it has another."""
        self._warning = warning
        self._warning_until = self._clock.now() + WARNING_DURATION_S
        self._publish()

    def follow(self, order: DataOrder | None) -> None:
        if order is None:
            self._all_tasks.deadline = trio.current_time() + GIVE_UP_AFTER_S
        elif not self._has_ended:  # otherwise, the same hosts get the final snapshots
            self._order = order
            self._begin = replace(self._begin, rules=order.rules or self._begin.rules)
            if self._data.replicas and not order.to:  # no sender is left to report that
                self._data = replace(self._data, replicas=())
                self._publish()
            self._wake()

    def end(self) -> None:
        """The instance has ended: send the final snapshots."""
        self._has_ended = True
        self._ended_wall = self._clock.wall()
        self._tending.cancel()
        for timeout in self._reply_timeouts.values():
            timeout.deadline = trio.current_time() + PROGRESS_TIMEOUT_S
        self._wake()

    def _wake(self) -> None:
        changed = self._changed
        self._changed = trio.Event()
        changed.set()

    async def run(self, data: HostData, directory: str, begin: Begin) -> None:
        """Send snapshots until the final ones are sent. `data`: what this host has at the start."""
        self._data = replace(data, verifies=True)
        self._directory = directory
        self._begin = replace(begin, rules=self._order.rules or begin.rules)
        with self._all_tasks:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._tend if begin.engine else self._delete_spare)
                while not self._has_ended:
                    for node in self._order.to:
                        if node not in self._tasks:
                            self._tasks[node] = trio.CancelScope()
                            nursery.start_soon(self._serve, node)
                    for node, task in self._tasks.items():
                        if node not in self._order.to:
                            task.cancel()
                    await self._changed.wait()

    async def _tend(self) -> None:
        """Look after the image until the program ends."""
        with self._tending:
            while True:
                try:
                    async with started("tend", self._directory, self._begin) as process:
                        while True:
                            source = _encoded(self.source())
                            await process.send(TakeSnapshot(0, source, rules=self._begin.rules))
                            self._upkeep = await process.receive()
                            self._publish()
                            await self._clock.sleep(UPKEEP_INTERVAL_S)
                except OSError as error:
                    self._upkeep = Report(why_not=f"cannot check its image: {error}")
                    self._publish()
                await self._clock.sleep(BACKOFF.first_s)

    async def _delete_spare(self) -> None:
        """Delete what a pre-copy has left. The program's start must not wait for that."""
        with self._tending:
            try:
                if not await trio.Path(folder_of(Path(self._directory)), SPARE).exists():
                    return
                async with started("tend", self._directory, self._begin) as process:
                    reason = (await process.receive()).why_not
            except OSError as error:
                reason = str(error)
            if reason:
                self._upkeep = Report(why_not=f"cannot delete its former replica: {reason}")
                self._publish()

    async def hand_over(self, directory: str, begin: Begin) -> bool:
        """Try once to send the volume of a program that does not run. True if it has arrived."""
        self._directory = directory
        self._begin = replace(begin, hands_over=True)
        self._has_ended = True
        for node in self._order.to:
            if not await self._send(node) or self._replicas[node].why_not:
                return False
        return True

    async def _serve(self, node: NodeId) -> None:
        """After the end, a final snapshot that does not arrive is sent once more."""
        backoff_s = BACKOFF.first_s
        is_last = False
        with self._tasks[node]:
            while not await self._send(node) and not is_last:
                is_last = self._has_ended
                with self._clock.move_on_after(BACKOFF.first_s if is_last else backoff_s):
                    await self._changed.wait()
                backoff_s = min(BACKOFF.after(backoff_s), self._order.every_s)
        del self._tasks[node]
        self._wake()  # the node may be wanted again

    async def _send(self, node: NodeId) -> bool:
        """Send snapshots over one connection. Returns False if another one is worth a try."""
        stream, connection = await self._connect(node, self._data.name)
        self.may_be_at_fault = connection is not None
        if connection is None:
            self._apply_report(node, Report(why_not=stream.why_not))
            return self._has_ended
        begin = replace(self._begin, lost=self._order.lost, key=stream.key)
        try:
            async with started("send", self._directory, begin, connection) as process:
                if (await self._await_reply(node, process)).why_not:
                    return False
                while not self._has_ended:
                    await self._send_snapshot(node, process)
                number = begin.base.number if begin.copies_replica else LIVE
                await process.send(TakeSnapshot(number))
                return not (await self._await_reply(node, process, number)).why_not
        except OSError:
            return False

    async def _send_snapshot(self, node: NodeId, process: VolumeProcess) -> None:
        """Send a snapshot of the running program, and wait until the next one is due."""
        order = self._order
        began = self._clock.now()
        interval_s = START_POLL_INTERVAL_S
        if source := self.source():
            self._number += 1
            number = self._number
            verify = order.verify > self._replicas[node].verify
            await process.send(
                TakeSnapshot(number, _encoded(source), verify, self._begin.rules, order.precopy)
            )
            report = await self._await_reply(node, process, number)
            if not report.why_not:
                asked = max(self._data.asked, order.asked)
                self._data = replace(self._data, asked=asked, is_over_limit=False)
                if not report.is_verifying:
                    self._replicas[node] = replace(self._replicas[node], verify=order.verify)
                self._problems.pop(node, None)
                self._forget_replaced()
                self._apply_report(node, report)
            # One long pause on a busy host must not cost minutes without a snapshot.
            pause_s = min(report.pause_s, self._pauses.get(node, 0.0))
            self._pauses[node] = report.pause_s
            fraction = frozen_fraction_max(self._begin.engine)
            every_s = min(order.every_s, BTRFS_INTERVAL_S) if report.is_verifying else order.every_s
            interval_s = max(every_s, pause_s * len(order.to) / fraction)
        with self._clock.move_on_at(began + interval_s):
            while not self._has_ended and self._order.asked == order.asked:
                if self._order.precopy != order.precopy:
                    break
                await self._changed.wait()

    def _forget_replaced(self) -> None:
        """The problem of a host that was replaced counts until another one has a replica."""
        self._problems = {n: reason for n, reason in self._problems.items() if n in self._order.to}

    async def _await_reply(
        self, node: NodeId, process: VolumeProcess, number: int | None = None
    ) -> Report:
        """The reply to the snapshot with this number, or to the connection. Errors: OSError."""
        while True:
            report = None
            with trio.move_on_after(PROGRESS_TIMEOUT_S if self._has_ended else math.inf) as timeout:
                self._reply_timeouts[node] = timeout
                report = await process.receive()
            if report is None:
                self._apply_report(
                    node, Report(why_not=f"it has not answered for {PROGRESS_TIMEOUT_S:.0f} s")
                )
                raise TimeoutError
            if report.is_busy and not report.why_not:
                continue
            self._apply_report(node, report)
            if (
                report.why_not
                or number is None
                or report.mark == VolumeVersion(self._begin.term, number)
            ):
                return report

    def _apply_report(self, node: NodeId, report: Report) -> None:
        """Report what this host has, and what that node has got."""
        previous = self._replicas.get(node, SentReplica(node))
        data = self._data
        if report.is_remote:
            self.may_be_at_fault = False
        if report.why_not:
            self._replicas[node] = replace(previous, why_not=report.why_not)
            # A program that is asked to stop is thawed, and that ends its snapshot.
            if report.is_lasting and (self._has_ended or self.source()):
                self._problems[node] = report.why_not
                data = replace(data, warning="")
        else:
            # A new connection may meet the same problem, until more data have arrived.
            is_stuck = (
                report.mark == previous.mark and report.missing_bytes >= previous.missing_bytes
            )
            is_final = report.mark == VolumeVersion(self._begin.term, LIVE)
            verified = report.verified if is_final else (report.verified or previous.verified)
            self._replicas[node] = SentReplica(
                node,
                report.mark,
                report.wall,
                report.missing_bytes,
                previous.why_not if is_stuck else "",
                verified,
                previous.verify,
                report.is_verifying,
            )
            if report.mark.term == self._begin.term and not is_stuck:
                data = replace(
                    data, warning=report.warning, outside=report.outside, fault=report.fault
                )
            if is_final:
                self._problems.clear()
                data = replace(
                    data, verified=report.verified, is_original=not self._begin.hands_over
                )
        # A new connection knows nothing of the limit until it has tried a snapshot.
        keeps_reason = not report.why_not and bool(self._replicas[node].why_not)
        self._replicas[node] = replace(
            self._replicas[node],
            is_over_limit=report.is_over_limit or (keeps_reason and previous.is_over_limit),
            is_precopied=report.is_precopied,
            final_step=report.final_step,
        )
        if report.repairs > self._repairs.get(node, 0):
            data = replace(data, repair=Repair(node, self._clock.wall(), report.repaired))
        self._repairs[node] = report.repairs
        self._data = replace(
            data,
            wall=data.wall if self._begin.hands_over else min(self._clock.wall(), self._ended_wall),
            size_bytes=report.size_bytes or data.size_bytes,
            pause_s=report.pause_s or data.pause_s,
            is_over_limit=report.is_over_limit or data.is_over_limit,
            replicas=tuple(
                self._replicas[node] for node in self._order.to if node in self._replicas
            ),
            problem=next(iter(self._problems.values()), ""),
        )
        self._publish()

    def _publish(self) -> None:
        """Report what the senders and the upkeep have found."""
        data = self._data
        upkeep = self._upkeep
        if upkeep is not None and upkeep.why_not:
            data = replace(data, warning=upkeep.why_not)
        elif upkeep is not None:
            data = replace(
                data,
                size_bytes=upkeep.size_bytes,
                aside=upkeep.aside,
                warning=upkeep.warning or data.warning,
                fault=data.fault or upkeep.fault,
                pruned=upkeep.pruned,
            )
        if self._warning and self._clock.now() < self._warning_until:
            data = replace(data, warning=data.warning or self._warning)
        self._on_change(data)


def _encoded(source: Source | None) -> str | int:
    """For `TakeSnapshot.source`."""
    return source if isinstance(source, int) else str(source or "")
