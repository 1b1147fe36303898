"""The volumes of programs on simulated hosts, and the snapshots that travel between the hosts.

`VolumeHosts` does what a worker does with the processes of `muster.volumes`. A volume is the
set of the writes in it, one bit for each. So "has it all?" is one operation.
"""

from __future__ import annotations

import collections
import math
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from muster_protocol.effects import Effect
from muster_protocol.programs import exchange
from muster_protocol.programs.exchange import DataOrder, HostData, SentReplica
from muster_protocol.programs.keeper import STAMP_AHEAD_S, STAMP_INTERVAL_S
from muster_protocol.programs.reasons import Plain, Reason
from muster_protocol.programs.records import LIVE, NO_MARK, VolumeVersion
from muster_protocol.types import NodeId
from muster_protocol.volumes.start_rules import arrival
from muster_protocol.worker.machine import WorkerMachine
from muster_simulator.machines.worker_hosts import HostProcess, WorkerHost, WorkerHosts

POLL_INTERVAL_S: Final = 0.5
"""How often a sender checks whether its next snapshot is due."""

RETRY_INTERVAL_S: Final = 2.0
"""The backoff after a host has taken no snapshot."""

FINAL_SNAPSHOT_TIMEOUT_S: Final = 10.0
SESSION_OVER_TIMEOUT_S: Final = 2.0
"""How long the end of a program waits for its last snapshot, and if its session is over."""


def next_stamp(stamp: float, wall: float) -> float:
    """What a keeper has on its disk after it has noted a heartbeat at this time."""
    is_due = wall >= stamp - STAMP_AHEAD_S + STAMP_INTERVAL_S
    return wall + STAMP_AHEAD_S if is_due else stamp


class SimVolume(msgspec.Struct, frozen=True):
    """A program's volume. `wall`: when it was current. `writes`: a bit for each write."""

    mark: VolumeVersion = NO_MARK
    wall: float = 0.0
    writes: int = 0


class Sender(msgspec.Struct, eq=False):
    """Sends the snapshots of one instance. `due`: when the next one goes to each host; never while
    one is in flight. `ended`: the instance and its exit code, if the last snapshot is due."""

    host: WorkerHost
    machine: WorkerMachine
    name: str
    epoch: int
    order: DataOrder
    replicas: dict[NodeId, SentReplica] = {}
    due: dict[NodeId, float] = {}
    ended: tuple[HostProcess, int] | None = None


class VolumeHosts(WorkerHosts):
    """Hosts with disks, which outlive the workers."""

    wall_start = 0.0
    """The wall clock of all hosts at time zero."""

    def __init__(self, *args: Any, **options: Any) -> None:
        self.disks = collections.defaultdict[NodeId, dict[str, SimVolume]](dict)
        self.aside = collections.defaultdict[NodeId, int](int)
        """The writes in volumes that were set aside."""
        self.full_until = collections.defaultdict[NodeId, float](float)
        """Until then, a host takes no snapshots."""
        self.failed_disks: dict[NodeId, bool] = {}
        """The hosts whose disks take no writes, each with whether it can still be read."""
        self.written = collections.defaultdict[str, list[float]](list)
        """When each program made each of its writes."""
        self._senders: dict[int, Sender] = {}
        super().__init__(*args, **options)

    def end_worker(self, host: WorkerHost) -> None:
        super().end_worker(host)
        self._senders = {e: each for e, each in self._senders.items() if each.host is not host}

    def _why_not(self, host: WorkerHost, check: exchange.CheckProgram) -> Reason:
        if check.task.data and host.node in self.failed_disks:
            return Plain("its disk has failed")
        return super()._why_not(host, check)

    def _do(self, host: WorkerHost, machine: WorkerMachine, effect: Effect) -> None:
        if isinstance(effect, exchange.TryFit):
            self._report(host)
        elif isinstance(effect, exchange.InstanceVolume) and effect.epoch in self._senders:
            sender = self._senders[effect.epoch]
            if effect.order is None:
                self.heap.at(SESSION_OVER_TIMEOUT_S, self._finish, sender)
            else:
                sender.order = effect.order
        super()._do(host, machine, effect)

    def _report(self, host: WorkerHost) -> None:
        """The worker reports to the leader what its host has."""
        sent = {
            s.name: tuple(s.replicas.values()) for s in self._senders.values() if s.host is host
        }
        disk = self.disks[host.node].items()
        data = tuple(HostData(n, d.mark, d.wall, replicas=sent.get(n, ())) for n, d in disk)
        if (is_readable := self.failed_disks.get(host.node)) is not None:
            data = tuple(replace(d, disk_error="EIO", is_unreadable=not is_readable) for d in data)
        if host.machine is not None and data:
            self._deliver(host, host.machine, exchange.DataKnown(data))

    # --- a program runs -----------------------------------------------------------------------

    def _launch(self, host: WorkerHost, machine: WorkerMachine, effect: exchange.Launch) -> None:
        run = effect.run
        disk = self.disks[host.node]
        if run.data is not None:
            disk[run.name] = replace(
                disk.get(run.name, SimVolume()), mark=VolumeVersion(run.epoch, LIVE)
            )
        super()._launch(host, machine, effect)
        if run.data is not None:
            sender = Sender(host, machine, run.name, run.epoch, run.data)
            self._senders[run.epoch] = sender
            self._report(host)
            self._send(sender)
            self._write(sender)

    def _write(self, sender: Sender) -> None:
        host = sender.host
        times = self.written[sender.name]
        now = self.heap.now
        if sender.epoch in host.processes:
            if not host.is_asleep and host.node not in self.failed_disks:
                disk = self.disks[host.node]
                writes = disk[sender.name].writes | 1 << len(times)
                disk[sender.name] = replace(
                    disk[sender.name], wall=self.wall_start + now, writes=writes
                )
                times.append(now)
            self.heap.at(self.rng.expovariate(1.0), self._write, sender)

    def _ended(
        self, host: WorkerHost, machine: WorkerMachine, process: HostProcess, code: int
    ) -> None:
        """The last snapshot goes to the other hosts before the leader hears of the end."""
        if (sender := self._senders.get(process.epoch)) is None:
            super()._ended(host, machine, process, code)
            return
        sender.ended = process, code
        self._deliver(host, machine, exchange.Killed(process.epoch))
        self.heap.at(FINAL_SNAPSHOT_TIMEOUT_S if sender.order.to else 0.0, self._finish, sender)

    def _finish(self, sender: Sender) -> None:
        if sender.ended is not None and self._senders.pop(sender.epoch, None) is not None:
            super()._ended(sender.host, sender.machine, *sender.ended)

    # --- snapshots ----------------------------------------------------------------------------

    def _send(self, sender: Sender) -> None:
        """Take the snapshots that are due, until the instance is over."""
        if sender.epoch not in self._senders:
            return
        is_last = sender.ended is not None
        mark = VolumeVersion(sender.epoch, LIVE if is_last else int(1_000 * self.heap.now))
        for node in sender.order.to if not sender.host.is_asleep else ():
            due = sender.due.get(node, 0.0)
            if due <= self.heap.now or (is_last and due < math.inf):
                sender.due[node] = math.inf
                snapshot = replace(self.disks[sender.host.node][sender.name], mark=mark)
                self.heap.at(self.rng.expovariate(1.0), self._arrive, sender, node, snapshot)
        self.heap.at(POLL_INTERVAL_S, self._send, sender)

    def _arrive(self, sender: Sender, node: NodeId, snapshot: SimVolume) -> None:
        """A snapshot is complete on another host, which answers when it is on its disk."""
        is_taken = self._take(sender, node, snapshot)
        if is_taken:
            sender.replicas[node] = SentReplica(node, snapshot.mark, snapshot.wall)
            self._report(sender.host)
        sender.due[node] = self.heap.now + (sender.order.every_s if is_taken else RETRY_INTERVAL_S)
        last = VolumeVersion(sender.epoch, LIVE)
        if all(n in sender.replicas and sender.replicas[n].mark == last for n in sender.order.to):
            self._finish(sender)

    def _take(self, sender: Sender, node: NodeId, snapshot: SimVolume) -> bool:
        host = self._host_of(node)
        if host is None or host.machine is None or host.is_asleep or host.is_cut:
            return False
        if self.heap.now < self.full_until[host.node] or host.node in self.failed_disks:
            return False
        is_final = snapshot.mark.number == LIVE  # no other one works without a write
        if sender.host.node in self.failed_disks and not (
            is_final and self.failed_disks[sender.host.node]
        ):
            return False
        disk = self.disks[host.node]
        mine = disk.get(sender.name)
        how = arrival(mine.mark if mine else None, sender.epoch, sender.order.lost)
        if how == "aside":  # the first snapshot comes next
            self.aside[host.node] |= disk.pop(sender.name).writes
        elif how == "take":
            disk[sender.name] = snapshot
        self._report(host)
        return how == "take"

    def _host_of(self, node: NodeId) -> WorkerHost | None:
        """The host of a node; None if it has no daemon to make a connection."""
        return next(host for host in self.hosts if host.node == node)
