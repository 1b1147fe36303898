"""Decides who reaches the programs of this host, with the rules of `firewall_rules`.

* Only the cluster's members, and `route_sources`, reach a container's routed port.
* The declared ports of containers pass the default policy of Docker or ufw (`open_ports`).
* A group's network is reachable only by its published ports. netavark's own option `isolate` would
  also cut these off from other groups. An `internal` member starts no connection to other networks.
* A port that a container publishes on all addresses is hidden at other programs' floating
  addresses. An address without a program is exempt: it exists to lead to others.
* Podman cannot publish a port on an address that the host lacks. So such a version on trial has its
  address from the start, but that is closed until the verdict.
* The address of the fronts takes no new connections just before it moves (`handover`).

A host that needs none of these rules needs no packet filter.
"""

from __future__ import annotations

import contextlib
import ipaddress
import math
import socket
from collections.abc import AsyncIterator, Iterator, Sequence
from functools import partial
from typing import Final, TypeVar

import trio

from muster.base.config.schema import WorkerSection
from muster.base.logs import Logger
from muster.base.netfilter.obstacles import Obstacle, find_obstacle
from muster.base.netfilter.ruleset import FAMILIES, Ruleset, generation, read_ruleset
from muster.base.world import Clock
from muster.worker import firewall_rules
from muster.worker.firewall_rules import (
    CHECK_TTL,
    Attachment,
    Drop,
    Network,
    Rule,
    closing,
    hiding,
    isolating,
)
from muster.worker.firewall_tables import install
from muster.worker.instances import CannotStart, OrderedInstance
from muster_protocol.errors import LocalError
from muster_protocol.programs.host_ports import (
    binds_its_address,
    floating_ip,
    parsed,
    published_ports,
)
from muster_protocol.types import Address

_T = TypeVar("_T")

POLL_INTERVAL_S: Final = 0.5
"""How often the kernel is asked whether any rule has changed, as in a reload of the firewall."""

LISTING_INTERVAL_S: Final = 2.0
"""How often all rules are listed if the kernel cannot say that, or after an error."""

MEMBER_LINGER_S: Final = 60.0
"""A member stays admitted for so long after the daemon has stopped naming it. A daemon that has
just started does not know all members yet."""

EVERYBODY: Final = ("0.0.0.0/0", "::/0")


class Firewall:
    """The rules for the instances and networks that this host has now."""

    def __init__(self, section: WorkerSection, *, clock: Clock, logger: Logger) -> None:
        self.repairs = 0
        """How often somebody has deleted or changed the rules."""
        self._section = section
        self._clock = clock
        self._logger = logger
        self._instances: list[OrderedInstance] = []
        self._bridges: list[tuple[str, Sequence[str]]] = []
        self._attachments: list[Attachment] = []
        self._entries: list[Address] = []
        self._leaving: list[Sequence[str]] = []
        self._members: dict[str, float] = {}
        """Their addresses, each with the time at which it expires."""
        self._installed: dict[int, list[Rule]] = {}
        """By IP version."""
        self._ruleset: Ruleset | None = None
        self._generation: int | None = None
        self._listed_at = -math.inf
        self._obstacle: tuple[object, Obstacle | None] = None, None
        """The last result, after all that it depends on."""
        self._warning = ""
        self._changed = trio.Event()
        self._lock = trio.Lock()

    async def run(self) -> None:
        """Follow changes, and repair the rules, until cancelled."""
        while True:
            with self._clock.move_on_after(POLL_INTERVAL_S if self._installed else math.inf):
                await self._changed.wait()
            if self._changed.is_set():
                self._changed = trio.Event()
                await self._update_or_warn()
            else:
                await self.repair()

    def apply_settings(self, section: WorkerSection) -> None:
        self._section = section
        self._changed.set()

    def admit(self, members: Sequence[str]) -> None:
        """Take the addresses of the cluster's members. They stay while the daemon is away."""
        now = self._clock.now()
        before = self._members
        ends = {each: min(end, now + MEMBER_LINGER_S) for each, end in before.items() if now < end}
        self._members = ends | dict.fromkeys(members, math.inf)
        if self._members.keys() != before.keys():
            self._changed.set()

    async def obstacle(self, host_address: str) -> Obstacle | None:
        """The chain of the host's own firewall that keeps all other members from routed ports."""
        others = (ipaddress.ip_address(each) for each in self._members if each != host_address)
        sources = [each for each in others if not each.is_loopback]
        opens = self._section.open_ports != "none"
        inputs = sources, opens, generation() or self._clock.now() // LISTING_INTERVAL_S
        if inputs != self._obstacle[0]:
            find = partial(find_obstacle, sources, overrides_policy=opens)
            try:
                self._obstacle = inputs, await trio.to_thread.run_sync(find, abandon_on_cancel=True)
            except LocalError as error:  # routes may well work, and the ingress probes them
                self._logger.warning("firewall.not-read", why=str(error))
                self._obstacle = inputs, None
        return self._obstacle[1]

    @contextlib.asynccontextmanager
    async def attaching(self, attachment: Attachment) -> AsyncIterator[None]:
        """The rules for the bridges and ports of a container. Errors: CannotStart."""
        self._attachments.append(attachment)
        self._changed.set()
        try:
            await (self.update() if attachment.routed else self._update_or_warn())
            yield
        finally:
            self._attachments.remove(attachment)
            self._changed.set()  # the report of its end does not wait for the packet filter

    def guarding(self, instance: OrderedInstance) -> contextlib.AbstractAsyncContextManager[None]:
        """The rules for the address and the ports of an instance. Errors: CannotStart."""
        task = instance.run.task
        if (task.address and not task.where) or (task.container and task.container.publish):
            return self._with(self._instances, instance)
        return contextlib.nullcontext()

    def isolating(
        self, bridge: str, internal: Sequence[str] = ()
    ) -> contextlib.AbstractAsyncContextManager[None]:
        """The rules for the network of a group. `internal`: the addresses of such members. Errors:
        CannotStart."""
        return self._with(self._bridges, (bridge, internal))

    def confining(self, entry: Address) -> contextlib.AbstractAsyncContextManager[None]:
        """The rules for the entry of a database. Errors: CannotStart."""
        return self._with(self._entries, entry)

    def deferring(self, addresses: Sequence[str]) -> contextlib.AbstractAsyncContextManager[None]:
        """The rules for floating addresses that are about to move. Errors: CannotStart."""
        return self._with(self._leaving, addresses)

    async def update(self) -> None:
        """Install the rules if they have changed, as after a verdict. Errors: CannotStart."""
        async with self._lock:
            wanted = self.rules()
            if wanted != self._installed:
                self._generation = None  # after an error, `repair` retries
                try:
                    await self._install(wanted)
                except LocalError as error:
                    raise CannotStart(f"cannot set its firewall rules: {error}") from error

    async def repair(self, *, at_once: bool = False) -> Ruleset | None:
        """Restore the rules if somebody has changed them. Returns all rules of the host, as the
        same object until they change; None after an error. `at_once`: do not wait for
        `LISTING_INTERVAL_S`."""
        async with self._lock:
            now = self._clock.now()
            present = generation()
            if present is None or self._ruleset is None:
                is_due = at_once or now >= self._listed_at + LISTING_INTERVAL_S
            else:
                is_due = present != self._generation
            if is_due:
                self._ruleset = None
                self._generation = present
                self._listed_at = now
                wanted = self.rules()
                try:
                    versions = {4, *wanted, *self._installed}
                    ruleset = await trio.to_thread.run_sync(read_ruleset, versions)
                    if await self._install(wanted, ruleset):
                        self.repairs += 1
                        self._logger.info("firewall.repaired")
                    self._ruleset = ruleset
                except LocalError as error:
                    self._warn(error)
            return self._ruleset

    async def _install(self, wanted: dict[int, list[Rule]], present: Ruleset | None = None) -> bool:
        """Returns whether anything was written. Errors: LocalError."""
        # After an error or a cancellation, some of the rules may be there.
        self._installed = {version: [] for version in self._installed | wanted}
        written = [
            await trio.to_thread.run_sync(install, wanted.get(version, ()), version, present)
            for version in self._installed
        ]
        self._installed = wanted
        self._warning = ""
        return any(written)

    @contextlib.asynccontextmanager
    async def _with(self, items: list[_T], item: _T) -> AsyncIterator[None]:
        items.append(item)
        self._changed.set()
        try:
            await self.update()
            yield
        finally:
            items.remove(item)
            with trio.CancelScope(shield=True):
                await self._update_or_warn()

    async def _update_or_warn(self) -> None:
        try:
            await self.update()
        except CannotStart as error:  # `run` retries
            self._warn(error)

    def _warn(self, error: LocalError) -> None:
        if str(error) != self._warning:
            self._warning = str(error)
            self._logger.warning("firewall.not-updated", why=self._warning)

    def rules(self) -> dict[int, list[Rule]]:
        """The rules that this host needs, for each IP version that has any."""
        rules = {version: list(self._for_containers(version)) for version in FAMILIES}
        rules[4] += self._between_programs()
        for entry in self._entries:
            rules[4] += firewall_rules.confining(entry.host, entry.port)
        for each in (ipaddress.ip_interface(x) for addresses in self._leaving for x in addresses):
            rules[each.version] += firewall_rules.deferring(str(each.ip), each.version)
        return {version: list(dict.fromkeys(each)) for version, each in rules.items() if each}

    def _sources(self, version: int) -> list[Network]:
        # A daemon of an earlier release names no members, and its routes must go on working.
        texts = (*self._members, *self._section.route_sources) if self._members else EVERYBODY
        networks = [ipaddress.ip_network(text.partition("%")[0]) for text in texts]
        if version == 4:
            return [*ipaddress.collapse_addresses(x for x in networks if x.version == 4)]
        return [*ipaddress.collapse_addresses(x for x in networks if x.version == 6)]

    def _for_containers(self, version: int) -> Iterator[Rule]:
        sources = self._sources(version)
        opens = self._section.open_ports
        for each in self._attachments:
            bridges = [bridge for bridge in each.bridges if version in bridge.versions]
            if bridges or not each.bridges:
                yield from firewall_rules.guarding(each, sources, version)
            for bridge in bridges if opens != "none" else ():
                yield from firewall_rules.connecting(bridge, version)
                for number in each.routed:
                    yield from firewall_rules.opening_routed(bridge, number, sources)
                for port in each.published if opens == "all" else ():
                    yield from firewall_rules.opening_published(bridge, port, version)

    def _between_programs(self) -> Iterator[Drop]:
        for bridge, internal in self._bridges:
            yield from isolating(bridge)
            yield from (firewall_rules.enclosing(bridge, address) for address in internal)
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
