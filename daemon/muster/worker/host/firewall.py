"""Keeps the programs of this host apart, with the rules of `firewall_rules`.

* A group's network is reachable only by its published ports. netavark's own option `isolate` would
  also cut these off from other groups.
* A port that a container publishes on all addresses is hidden at other programs' floating
  addresses. An address without a program is exempt: it exists to lead to others.
* Podman cannot publish a port on an address that the host lacks. So such a version on trial has its
  address from the start, but that is closed until the verdict.

A host that needs none of these rules needs no packet filter.
"""

from __future__ import annotations

import contextlib
import ipaddress
import socket
from collections.abc import AsyncIterator, Iterator
from typing import Final, TypeVar

import trio

from muster.base.logs import Logger
from muster.base.world import Clock
from muster.worker.firewall_rules import CHECK_TTL, Drop, closing, hiding, install, isolating
from muster.worker.instances import CannotStart, OrderedInstance
from muster_protocol.errors import LocalError
from muster_protocol.programs.host_ports import (
    binds_its_address,
    floating_ip,
    parsed,
    published_ports,
)

_T = TypeVar("_T")

REPAIR_INTERVAL_S: Final = 30.0
"""How often the rules are installed again. A reload of the host's firewall may delete them."""


class Firewall:
    """The rules for the instances and networks that this host has now."""

    def __init__(self, *, clock: Clock, logger: Logger) -> None:
        self._clock = clock
        self._logger = logger
        self._instances: list[OrderedInstance] = []
        self._bridges: list[str] = []
        self._installed: list[Drop] = []
        self._lock = trio.Lock()

    async def run(self) -> None:
        """Repair the rules periodically, until cancelled."""
        while True:
            await self._clock.sleep(REPAIR_INTERVAL_S)
            await self._update_or_warn(repair=True)

    def guarding(self, instance: OrderedInstance) -> contextlib.AbstractAsyncContextManager[None]:
        """The rules for the address and the ports of an instance. Errors: CannotStart."""
        task = instance.run.task
        if (task.address and not task.where) or (task.container and task.container.publish):
            return self._with(self._instances, instance)
        return contextlib.nullcontext()

    def isolating(self, bridge: str) -> contextlib.AbstractAsyncContextManager[None]:
        """The rules for the network of a group. Errors: CannotStart."""
        return self._with(self._bridges, bridge)

    async def update(self, *, repair: bool = False) -> None:
        """Install the rules if they have changed, as after a verdict. Errors: CannotStart."""
        async with self._lock:
            rules = list(self._rules())
            if rules != self._installed or (repair and rules):
                try:
                    await trio.to_thread.run_sync(install, rules)
                except LocalError as error:
                    raise CannotStart(f"cannot set its firewall rules: {error}") from error
                self._installed = rules

    @contextlib.asynccontextmanager
    async def _with(self, items: list[_T], item: _T) -> AsyncIterator[None]:
        items.append(item)
        try:
            await self.update()
            yield
        finally:
            items.remove(item)
            with trio.CancelScope(shield=True):
                await self._update_or_warn()

    async def _update_or_warn(self, *, repair: bool = False) -> None:
        try:
            await self.update(repair=repair)
        except CannotStart as error:  # `run` retries
            self._logger.warning("firewall.not-updated", why=str(error))

    def _rules(self) -> Iterator[Drop]:
        for bridge in self._bridges:
            yield from isolating(bridge)
        runs = [each.run for each in self._instances]
        # A member has the name of its group. Programs of an earlier release may share an address.
        addresses = {run.name: ip for run in runs if "." in (ip := floating_ip(run.task))}
        for run in runs:
            ports = parsed(published_ports(run.task)) if run.task.container else ()
            for port in ports:
                for address in addresses.values():
                    if port.is_wildcard and address != addresses.get(run.name):
                        yield from hiding(address, port.protocol, port.outside)
        for each in self._instances:
            if not each.may_serve.is_set() and binds_its_address(each.run.task):
                yield from closing(floating_ip(each.run.task))


async def connect_for_check(host: str, port: int) -> trio.SocketStream:
    """A connection for a health check, which also reaches a closed address. Errors: OSError."""
    try:
        ipaddress.IPv4Address(host)
    except ValueError:
        return await trio.open_tcp_stream(host, port)
    with contextlib.ExitStack() as on_error:
        connection = on_error.enter_context(trio.socket.socket())
        connection.setsockopt(socket.IPPROTO_IP, socket.IP_TTL, CHECK_TTL)
        await connection.connect((host, port))
        on_error.pop_all()
    return trio.SocketStream(connection)
