"""When an instance has its floating address. `addresses` speaks to the kernel."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from functools import partial
from typing import Final

import trio

from muster.base.logs import Logger
from muster.base.world import Clock
from muster.worker.host.addresses import Addresses, hold_locally
from muster.worker.host.firewall import Firewall
from muster.worker.instances import CannotStart, OrderedInstance
from muster.worker.output.logs import InstanceLog
from muster_protocol.programs.failover import SHORT_LEASE_S
from muster_protocol.programs.host_ports import binds_its_address
from muster_protocol.programs.reasons import Code
from muster_protocol.programs.records import Task
from muster_protocol.programs.wording import say
from muster_protocol.programs.workloads import is_address
from muster_protocol.store.leases import LEASE_S
from muster_protocol.types import Address

POLL_INTERVAL_S: Final = 0.05
"""After a lost heartbeat, a start waits until the short lease is long enough for its address."""

LIFETIME_MAX_S: Final = 30.0
"""Even in a pause, the address of a worker that has died does not stay for longer."""

LINK_POLL_INTERVAL_S: Final = 1.0
LINK_TIMEOUT_S: Final = 10.0
"""A card that resets, or negotiates its speed again, has no link for some seconds."""


class HeldAddresses:
    """The addresses of this host's instances. Programs of an earlier release may share one."""

    def __init__(
        self, addresses: Addresses, firewall: Firewall, *, clock: Clock, logger: Logger
    ) -> None:
        self._addresses = addresses
        self._firewall = firewall
        self._clock = clock
        self._logger = logger
        self._leased_until = 0.0
        self._holders: list[OrderedInstance] = []
        """The instances that have their address now. One with a volume outlives its processes."""

    def renew(self, until: float) -> None:
        """The kernel deletes all addresses at this time, unless another renewal comes before."""
        self._leased_until = until
        self._refresh()

    def refresh_short_lease(self) -> None:
        """Call this at each heartbeat: under a short lease, a lifetime is 1 s."""
        if self._leased_until <= self._clock.now() + SHORT_LEASE_S:
            self._refresh()

    def refresh_long_lease(self) -> None:
        """Call this each second: a long lease outlasts `LIFETIME_MAX_S`."""
        if self._leased_until > self._clock.now() + LEASE_S:
            self._refresh()

    def _refresh(self) -> None:
        for instance in self._holders:
            name = instance.run.name
            for address in instance.run.task.addresses:
                try:
                    self._hold(address)
                except CannotStart as error:  # the kernel deletes the address at the old time
                    self._logger.warning("address.not-renewed", name=name, why=str(error))

    @contextlib.asynccontextmanager
    async def of(self, instance: OrderedInstance, allowed: Sequence[str]) -> AsyncIterator[None]:
        """Hold the address of an instance from before its start until its processes have ended. One
        on trial gets it later, from `watch`, or has it closed until then. Errors: CannotStart."""
        task = instance.run.task
        for address in task.addresses:
            if reason := self._addresses.why_not(address, allowed):
                raise CannotStart(reason)
        async with self._firewall.guarding(instance):
            try:
                if (task.address and instance.may_serve.is_set()) or binds_its_address(task):
                    self._take(instance)
                    while not (self._has_all(task) or instance.stopping.is_set()):
                        await self._clock.sleep(POLL_INTERVAL_S)
                yield
            finally:
                self.release(instance)

    @contextlib.asynccontextmanager
    async def deferring(self, instance: OrderedInstance) -> AsyncIterator[None]:
        """Take no new connections at the address of an instance. Errors: CannotStart."""
        async with self._firewall.deferring(instance.run.task.addresses):
            yield

    def release(self, instance: OrderedInstance) -> None:
        if instance in self._holders:
            self._holders.remove(instance)
            for address in instance.run.task.addresses:
                if all(address not in other.run.task.addresses for other in self._holders):
                    self._addresses.drop(address)

    @contextlib.asynccontextmanager
    async def of_entry(self, entry: Address) -> AsyncIterator[None]:
        """The address of a database's entry, for this host's processes and containers alone.
        Errors: CannotStart."""
        async with self._firewall.confining(entry):
            try:
                hold_locally(entry.host)
            except OSError as error:
                raise CannotStart(f"cannot add {entry.host}: {error.strerror}") from error
            yield

    async def watch(
        self,
        instance: OrderedInstance,
        log: InstanceLog,
        report_health: Callable[[str, bool], None],
        reaches_leader: Callable[[], Awaitable[bool]],
    ) -> None:
        """Give a running instance its address after its trial. Then report a lost link, and address
        conflicts: another machine has it, too."""
        task = instance.run.task
        if not instance.may_serve.is_set():
            log.note(f"it gets the address {' and '.join(task.addresses)} once it is healthy")
            await instance.may_serve.wait()
        try:
            if instance not in self._holders:
                self._take(instance)
            await self._firewall.update()
        except CannotStart as error:
            report_health(str(error), False)
            return

        conflicts: dict[str, str] = {}

        def on_conflict(address: str, other: str) -> None:
            reason = f"another machine has its address {address}, too: {other}" if other else ""
            log.note(reason or f"no other machine has the address {address} any more")
            conflicts[address] = reason
            if task.health is None:  # else the next check would replace this
                report_health("; ".join(filter(None, conflicts.values())), True)

        async def probe(address: str) -> None:
            try:
                notify = partial(on_conflict, address)
                await self._addresses.watch_conflicts(address, notify, self._clock)
            except OSError as error:
                log.note(f"cannot ask for other owners of {address}: {error.strerror}")

        async with trio.open_nursery() as nursery:
            for address in task.addresses:
                nursery.start_soon(probe, address)
            if not is_address(task):  # the leader moves that, by the checks of the hosts
                nursery.start_soon(self._watch_links, instance, reaches_leader)

    async def _watch_links(
        self, instance: OrderedInstance, reaches_leader: Callable[[], Awaitable[bool]]
    ) -> None:
        """Report while only the clients' network is cut off. If the cluster's is, too, the lease
        decides how long the program runs. It is not stopped here, because only the leader knows
        whether another host has a link."""
        deadline = self._clock.now() + LINK_TIMEOUT_S
        while True:
            await self._clock.sleep(LINK_POLL_INTERVAL_S)
            is_overdue = self._clock.now() >= deadline and await reaches_leader()
            lost = [x for x in instance.run.task.addresses if not self._addresses.has_link(x)]
            if not lost:
                deadline = self._clock.now() + LINK_TIMEOUT_S
                instance.report_link("")
            elif is_overdue:
                instance.report_link(say(Code.NO_LINK, detail=lost[0]))
                if not self._addresses.why_not(lost[0], lost):
                    self._addresses.drop(lost[0])  # the next renewal takes the device with a link

    def _has_all(self, task: Task) -> bool:
        return all(map(self._addresses.has, task.addresses))

    def _take(self, instance: OrderedInstance) -> None:
        """Errors: CannotStart."""
        self._holders.append(instance)
        for address in instance.run.task.addresses:
            self._hold(address)

    def _hold(self, address: str) -> None:
        """Errors: CannotStart."""
        until = min(self._leased_until, self._clock.now() + LIFETIME_MAX_S)
        try:
            self._addresses.hold(address, until)
        except OSError as error:
            raise CannotStart(f"cannot get address {address}: {error.strerror}") from error
