"""Simulated keepers beside whole simulated nodes, and the workers' sockets for them.

Each has the real `Keeper`, and exchanges signed packets. A keeper goes on when its daemon ends. A
power cut ends it, and deletes the settings that the daemon has left for it.
"""

from __future__ import annotations

import contextlib
import functools
import random
from collections.abc import Sequence
from typing import Any, Final

import trio

from muster.keeper.main import RELOAD_INTERVAL_S, START_POLL_INTERVAL_S
from muster_protocol.base.wire.keepers import (
    KEEPER_SETTINGS,
    KeeperSettings,
    LeaseAck,
    signed,
    verified,
)
from muster_protocol.effects import Effect
from muster_protocol.errors import RemoteError
from muster_protocol.programs.exchange import LeaseAcks, SendBeats
from muster_protocol.programs.keeper import Keeper
from muster_protocol.programs.terms import KeeperNotice
from muster_protocol.types import Address
from muster_protocol.worker.machine import WorkerMachine
from muster_simulator.clock import WALL_START, SimClock
from muster_simulator.machines.volumes import next_stamp
from muster_simulator.machines.worker_hosts import WorkerHost
from muster_simulator.network import SimFabric, SimNetwork
from muster_simulator.workers import NodeWorkers, WorkerNode

BEATS_PORT: Final = 2
"""A worker's UDP port. The dynamic ones belong to the daemon."""

READ_DELAY_S: Final = 0.005
"""A worker reads the acknowledgements of this time together."""


class SimKeeper:
    """The service `muster-keeper` of one host."""

    def __init__(
        self, host: WorkerHost, network: SimNetwork, nursery: trio.Nursery, rng: random.Random
    ) -> None:
        self.file: KeeperSettings | None = None
        self.is_blocked = False
        """A firewall drops the packets of other hosts."""
        self.stamp = 0.0
        """On its disk, so it outlasts a power cut."""
        self.has_stalled_disk = False
        self._host = host
        self._network = network
        self._nursery = nursery
        self._fresh_token = functools.partial(rng.getrandbits, 56)
        self._scope: trio.CancelScope | None = None

    def configure(self, settings: bytes) -> None:
        self.file = KEEPER_SETTINGS.decode(settings)

    def start(self) -> None:
        if self._scope is None:
            self._scope = trio.CancelScope()
            self._nursery.start_soon(self._run, self._scope)

    def kill(self) -> None:
        if self._scope is not None:
            self._scope.cancel()
            self._scope = None

    async def _run(self, scope: trio.CancelScope) -> None:
        with scope:
            while True:
                await trio.sleep(START_POLL_INTERVAL_S)
                if self.file is not None:
                    await self._serve(self.file)

    async def _serve(self, settings: KeeperSettings) -> None:
        """Returns when the file names another node or cluster."""
        identity = settings.node, settings.cluster
        keeper = Keeper(*identity, fresh_token=self._fresh_token, now=self._now(), stamp=self.stamp)
        with contextlib.closing(await self._network.open_packets(settings.bind)) as udp:
            while (file := self.file) is not None and (file.node, file.cluster) == identity:
                with trio.move_on_after(RELOAD_INTERVAL_S):
                    while True:
                        packet, source = await udp.receive()
                        if reply := self._answer(keeper, file.keys, packet, source):
                            udp.send_nowait(reply, source)

    def _answer(self, keeper: Keeper, keys: Sequence[bytes], packet: bytes, by: Address) -> bytes:
        if self._host.is_asleep or (self.is_blocked and by.host != self._network.ip):
            return b""
        try:
            reply = keeper.answer(verified(packet, keys), now=self._now())
        except RemoteError:
            return b""  # the sender has other keys
        if isinstance(reply, LeaseAck) and reply.is_noted and not self.has_stalled_disk:
            self.stamp = next_stamp(self.stamp, WALL_START + trio.current_time())
        return signed(reply, keys) if reply is not None else b""

    def _now(self) -> float:
        return self._host.boot(trio.current_time())


class KeptWorkers(NodeWorkers):
    """The workers of a cluster in which each host has a keeper."""

    def __init__(
        self,
        nodes: Sequence[WorkerNode],
        fabric: SimFabric,
        nursery: trio.Nursery,
        rng: random.Random,
    ) -> None:
        super().__init__(nodes, fabric, nursery, rng)
        self._keys: dict[WorkerHost, tuple[bytes, ...]] = {}
        self._keepers: list[SimKeeper] = []
        for sim in nodes:
            network = SimNetwork(fabric, sim.host.ip, SimClock())
            self._keepers.append(SimKeeper(self.host(sim), network, nursery, rng))
            sim.host.configure_keeper = self.keeper(sim).configure
            nursery.start_soon(self._receive_acks, self.host(sim), network)

    def keeper(self, sim: WorkerNode) -> SimKeeper:
        return self._keepers[sim.number - 1]

    def power_on(self, sim: WorkerNode) -> None:
        super().power_on(sim)
        self.keeper(sim).start()

    def power_off(self, sim: WorkerNode) -> None:
        super().power_off(sim)
        self.keeper(sim).kill()
        self.keeper(sim).file = None

    def _handle(self, host: WorkerHost, machine: WorkerMachine, event: Any) -> tuple[Effect, ...]:
        if isinstance(event, KeeperNotice):
            self._keys[host] = event.settings.keys
        return super()._handle(host, machine, event)

    def _do(self, host: WorkerHost, machine: WorkerMachine, effect: Effect) -> None:
        if isinstance(effect, SendBeats):
            source = Address(self._ips[host.node], BEATS_PORT)
            for to, beat in effect.beats:
                self._fabric.carry(signed(beat, self._keys[host]), source, to)
        else:
            super()._do(host, machine, effect)

    async def _receive_acks(self, host: WorkerHost, network: SimNetwork) -> None:
        udp = await network.open_packets(Address(network.ip, BEATS_PORT))
        while True:
            first = await udp.receive()
            await trio.sleep(READ_DELAY_S)
            acks = []
            for packet, _ in (first, *iter(udp.receive_nowait, None)):
                with contextlib.suppress(RemoteError):  # the keeper has other keys
                    if isinstance(ack := verified(packet, self._keys[host]), LeaseAck):
                        acks.append(ack)
            if host.machine is not None:
                self._deliver(host, host.machine, LeaseAcks(tuple(acks)))
