"""Restores Podman's packet filter rules after a reload of the host's firewall has deleted them.

Without them, a container reaches no other host, and connections to its ports hang: Podman holds
each port with a socket on which nobody accepts. `podman network reload` writes the rules again, but
interrupts the container's network for a moment. So it is repeated only for rules that this worker
has seen before, or after a further flush. Podman may be set up to write other rules, or none.

One command reloads all containers that have lost their ports. Several at once would be no faster,
because Podman sets up one network at a time. The other rules belong to a subnet, so one reload
restores them for all its containers.
"""

from __future__ import annotations

import contextlib
import ipaddress
import re
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Final

import msgspec
import trio

from muster.base.logs import Logger
from muster.base.netfilter.ruleset import Ruleset, run
from muster.base.world import Clock
from muster.worker.containers.bridge_macs import allow_hairpin, interface_index, pin_mac
from muster.worker.containers.podman import Podman, last_line
from muster.worker.firewall_rules import BRIDGE_PREFIXES, Attachment
from muster.worker.host.firewall import POLL_INTERVAL_S, Firewall
from muster.worker.instances import PAYLOAD, OrderedInstance
from muster_protocol.backoff import ExponentialBackoff
from muster_protocol.errors import LocalError

RELOAD_TIMEOUT_S: Final = 60.0
"""For each container. If Podman is killed meanwhile, the container is left without a network."""

RELOAD_BACKOFF: Final = ExponentialBackoff(POLL_INTERVAL_S, 60.0)

RELOADS_MAX: Final = 5
"""If Podman reports success after so many attempts, the rule is there, but cannot be listed."""

FORWARDED_PORTS: Final = r"(tcp|udp|sctp) (?:--)?dport (\d+)(?:[:-](\d+))? (?:-j DNAT|dnat) "
SOURCES: Final = r"(?:-A POSTROUTING -s|ip saddr) (\d+\.\d+\.\d+\.\d+(?:/\d+)?) "
"""Both match the syntax of iptables and that of nftables."""


class _Watched(msgspec.Struct):
    instance: OrderedInstance
    attachment: Attachment
    ruleset: Ruleset | None = None
    """The last one in which it needed no repair."""
    seen: set[str] = set()
    tried: set[str] = set()
    """The rules that were there once, and those for which a reload has reported success."""
    repairs: int = 0
    """`Firewall.repairs` before that reload. After a further flush, `tried` proves nothing."""
    missing: list[str] = []
    """The rules that a reload may restore."""
    attempts: int = 0
    retry_at: float = 0.0
    has_hairpin: bool = False

    def compare(self, ruleset: Ruleset, repairs: int) -> None:
        """Note which rules are there, and which are missing."""
        if repairs != self.repairs:
            self.repairs = repairs
            self.tried.clear()
        found = dict(expected_rules(self.attachment, ruleset))
        self.seen.update(rule for rule, is_there in found.items() if is_there)
        in_vain = self.tried - self.seen
        self.missing = [rule for rule in found if not found[rule] and rule not in in_vain]
        if not self.missing:
            self.ruleset = ruleset
            self.attempts = 0

    def lacks_port(self, ruleset: Ruleset) -> bool:
        return not all(is_there for _, is_there in _port_rules(self.attachment, ruleset))

    def note_reload(self, *, has_succeeded: bool, now: float) -> None:
        self.has_hairpin = False  # it has a new interface
        if has_succeeded:
            self.tried.update(self.missing)
            if self.attempts >= RELOADS_MAX:
                self.seen.difference_update(self.missing)
        self.retry_at = now + RELOAD_BACKOFF.delay_s(self.attempts)
        self.attempts += 1


class PodmanRules:
    """Watches the rules of this host's containers."""

    def __init__(self, podman: Podman, firewall: Firewall, *, clock: Clock, logger: Logger) -> None:
        self._podman = podman
        self._firewall = firewall
        self._clock = clock
        self._logger = logger
        self._watched: dict[str, _Watched] = {}
        self._added = trio.Event()
        self._pinned: dict[str, int] = {}
        """The index of each bridge whose MAC address was pinned."""

    @contextlib.contextmanager
    def watching(
        self, name: str, instance: OrderedInstance, attachment: Attachment
    ) -> Iterator[None]:
        """Restore the rules of the container `name` during this block."""
        self._watched[name] = _Watched(instance, attachment)
        self._added.set()
        try:
            yield
        finally:
            self._watched.pop(name, None)

    async def run(self) -> None:
        """Repair until cancelled. Containers with ports come first."""
        while True:
            if not self._watched:
                self._added = trio.Event()
                await self._added.wait()
            await self._clock.sleep(POLL_INTERVAL_S)
            await self._pin_macs()
            await self._allow_hairpins()
            ruleset = await self._firewall.repair()
            due = {name: x for name, x in self._watched.items() if x.ruleset is not ruleset}
            # A retry goes alone, so that one container's error does not concern the others.
            cut_off = {
                name: each
                for name, each in due.items()
                if ruleset and not each.attempts and each.lacks_port(ruleset)
            }
            await self._check(cut_off)
            for name, watched in sorted(due.items(), key=lambda item: not item[1].attachment.ports):
                await self._check({name: watched})

    async def _pin_macs(self) -> None:
        used = [(x.name, each) for each in self._watched.values() for x in each.attachment.bridges]
        for bridge, watched in used:
            index = interface_index(bridge)
            if index not in (0, self._pinned.get(bridge)) and _is_running(watched.instance):
                self._pinned[bridge] = index
                try:
                    await trio.to_thread.run_sync(pin_mac, bridge)
                except LocalError as error:
                    self._logger.warning("firewall.mac-not-pinned", bridge=bridge, why=str(error))

    async def _allow_hairpins(self) -> None:
        bridges: dict[str, None] = {}
        for each in self._watched.values():
            if each.attachment.published and not each.has_hairpin and _is_running(each.instance):
                each.has_hairpin = True
                names = (bridge.name for bridge in each.attachment.bridges)
                bridges |= dict.fromkeys(x for x in names if x.startswith(BRIDGE_PREFIXES))
        for bridge in filter(interface_index, bridges):
            try:
                await trio.to_thread.run_sync(allow_hairpin, bridge)
            except LocalError as error:
                self._logger.warning("firewall.no-hairpin", bridge=bridge, why=str(error))

    async def _check(self, containers: Mapping[str, _Watched]) -> None:
        now = self._clock.now()
        due = {
            name: each
            for name, each in containers.items()
            if now >= each.retry_at and _is_running(each.instance)
        }
        if not due:
            return
        # Without muster's own rules, Podman's would open the routed ports to everybody.
        ruleset = await self._firewall.repair(at_once=not all(x.seen for x in due.values()))
        if ruleset is None:
            return
        lost = {}
        for name, each in due.items():
            each.compare(ruleset, self._firewall.repairs)
            if each.missing and _is_running(each.instance):
                rule = each.missing[0]
                self._logger.warning("firewall.podman-rules-lost", container=name, rule=rule)
                lost[name] = each
        if lost:
            await self._reload(lost)

    async def _reload(self, containers: Mapping[str, _Watched]) -> None:
        names = ", ".join(containers)
        timeout_s = RELOAD_TIMEOUT_S * len(containers)
        code, output = await self._podman.ask("network", "reload", *containers, timeout_s=timeout_s)
        if code:
            reason = last_line(code, output)
            self._logger.error("firewall.not-restored", container=names, why=reason)
        # By the next poll, another flush may have deleted what Podman has just written.
        ruleset = await self._firewall.repair(at_once=True)
        for each in containers.values():
            each.note_reload(has_succeeded=not code, now=self._clock.now())
            if ruleset is not None:
                each.compare(ruleset, self._firewall.repairs)
        try:
            for port in (port for each in containers.values() for port in each.attachment.routed):
                await trio.to_thread.run_sync(_reset_unaccepted, port)
        except LocalError as error:
            self._logger.warning("firewall.connections-hang", container=names, why=str(error))


def _nat_rules(ruleset: Ruleset) -> str:
    return ruleset.iptables[4].get("nat", "") + ruleset.nft.get("inet netavark", "")


def _port_rules(attachment: Attachment, ruleset: Ruleset) -> Iterator[tuple[str, bool]]:
    forwarded = re.findall(FORWARDED_PORTS, _nat_rules(ruleset))
    for protocol, port in attachment.ports:
        ranges = ((first, last or first) for kind, first, last in forwarded if kind == protocol)
        is_there = any(int(first) <= port <= int(last) for first, last in ranges)
        yield f"forwarding of {port}/{protocol}", is_there


def expected_rules(attachment: Attachment, ruleset: Ruleset) -> Iterator[tuple[str, bool]]:
    """A description of each IPv4 rule that Podman writes for a container, and whether it exists."""
    yield from _port_rules(attachment, ruleset)
    tables = {"masquerading": _nat_rules(ruleset)}
    if "inet firewalld" in ruleset.nft:
        tables["firewalld's zone"] = ruleset.nft["inet firewalld"]
    for purpose, text in tables.items():
        sources = [ipaddress.IPv4Network(each, strict=False) for each in re.findall(SOURCES, text)]
        for subnet in (subnet for bridge in attachment.bridges for subnet in bridge.subnets):
            if isinstance(subnet, ipaddress.IPv4Network):
                yield f"{purpose} of {subnet}", any(each.subnet_of(subnet) for each in sources)


def _is_running(instance: OrderedInstance) -> bool:
    """Podman writes the rules before the container has a process, and deletes them afterwards."""
    group = instance.running.source if instance.running is not None else None
    if instance.stopping.is_set() or not isinstance(group, Path):
        return False
    try:
        return any("populated 1" in x.read_text() for x in group.glob(f"{PAYLOAD}/cgroup.events"))
    except OSError:  # it has just ended
        return False


def _reset_unaccepted(port: int) -> None:
    """End the connections that wait at Podman's socket. Those that reach the container have no
    socket with this port on the host. Blocks. Errors: LocalError."""
    run("ss", "--kill", "--tcp", "--numeric", "state", "established", f"sport = :{port}")
