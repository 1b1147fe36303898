"""Finds the bridges of each container, for which the firewall needs rules."""

from __future__ import annotations

import contextlib
import ipaddress
import re
from collections.abc import AsyncIterator
from typing import Final

from muster.base.netfilter.obstacles import PODMAN_BRIDGES
from muster.worker.containers.networks import Networks
from muster.worker.containers.podman import Podman, last_line
from muster.worker.containers.podman_rules import PodmanRules
from muster.worker.firewall_rules import Attachment, Bridge
from muster.worker.host.firewall import Firewall
from muster.worker.instances import CannotStart, OrderedInstance
from muster_protocol.programs.host_ports import parsed
from muster_protocol.programs.records import Container, Task

DEFAULT_NETWORK: Final = "podman"
DEFAULT_MODES: Final = ("", "bridge", "default", "private")
PROXIED_MODES: Final = ("slirp4netns", "pasta")
"""In these, a process of Podman accepts the connections itself."""

INSPECT: Final = (
    "driver={{.Driver}} internal={{.Internal}} dns={{.DNSEnabled}} bridge={{.NetworkInterface}}"
    "{{range .Subnets}} {{.Subnet}}{{end}};"
)

NO_IPV6: Final = "the cluster uses IPv6, so a route needs --network host, or a network with IPv6"


class Attachments:
    """The containers of this host, as its firewall sees them."""

    def __init__(
        self, podman: Podman, networks: Networks, firewall: Firewall, rules: PodmanRules
    ) -> None:
        self._podman = podman
        self._networks = networks
        self._firewall = firewall
        self._rules = rules
        self._default: Bridge | None = None
        """Cached, so that a failover does not wait for one more command of Podman."""

    async def why_no_route(self, task: Task, host_address: str, *, has_ingress: bool) -> str:
        """Why other hosts could not reach the routed ports of a container, or of a group with a
        network; "" if nothing is known to prevent that. `has_ingress`: the ingress runs here, so
        its connections pass no forward chain."""
        is_ipv6 = ":" in host_address
        if task.container is None:  # each member is checked too, but knows nothing of this network
            has_route = any(each.container and each.container.routed for each in task.members)
            return NO_IPV6 if is_ipv6 and has_route else ""
        try:
            bridges = await self._bridges_of(task.container)
        except CannotStart as error:
            return str(error)
        if not task.container.routed or not bridges:
            return ""
        if is_ipv6 and not any(6 in bridge.versions for bridge in bridges):
            return NO_IPV6
        has_usual_names = all(bridge.name.startswith(PODMAN_BRIDGES) for bridge in bridges)
        if has_ingress or not has_usual_names:
            return ""
        obstacle = await self._firewall.obstacle(host_address)
        return f"{obstacle.what}: {obstacle.fix}" if obstacle else ""

    @contextlib.asynccontextmanager
    async def of(
        self, instance: OrderedInstance, name: str, *, in_group: bool
    ) -> AsyncIterator[None]:
        """Keep the rules for the container `name` during this block. `in_group`: it joins the
        network of its group. Errors: CannotStart."""
        run = instance.run
        container = run.task.container
        assert container is not None
        if in_group:
            bridges = [await self._networks.bridge_for(run)]
        else:
            bridges = await self._bridges_of(container)
        routed = [outside for _, outside in container.routed]
        attachment = Attachment(bridges, routed, parsed(container.publish))
        async with contextlib.AsyncExitStack() as stack:
            if bridges or routed:
                await stack.enter_async_context(self._firewall.attaching(attachment))
            if bridges:
                stack.enter_context(self._rules.watching(name, instance, attachment))
            yield

    async def _bridges_of(self, container: Container) -> list[Bridge]:
        """Errors: CannotStart."""
        mode = container.network.partition(":")[0]
        if not container.has_own_ports or mode in PROXIED_MODES:
            return []
        if mode in (*DEFAULT_MODES, DEFAULT_NETWORK):
            self._default = self._default or await self._inspect(DEFAULT_NETWORK)
            found = [self._default]
        else:
            found = [await self._inspect(network) for network in mode.split(",")]
        return [bridge for bridge in found if bridge is not None]

    async def _inspect(self, network: str) -> Bridge | None:
        """None if the host forwards nothing for this network, or if there is no such network:
        containers.conf can rename the default one. Errors: CannotStart."""
        ask = self._podman.ask
        code, output = await ask("network", "inspect", f"--format={INSPECT}", "--", network)
        if code and (await ask("network", "exists", "--", network))[0] != 1:
            raise CannotStart(f"cannot inspect the network {network}: {last_line(code, output)}")
        found = re.search(r"driver=bridge internal=false dns=(\w+) bridge=([\w.-]+) (.+);", output)
        if found is None:
            return None
        subnets = tuple(ipaddress.ip_network(each, strict=False) for each in found[3].split())
        has_dns = found[1] == "true"
        return Bridge(found[2], subnets, has_dns, is_default=network == DEFAULT_NETWORK)
