"""Whether this host's firewall lets an ingress on another host reach routed containers."""

from __future__ import annotations

import ipaddress
from collections.abc import Iterable
from typing import Final

from muster.base.config.schema import WorkerSection
from muster.base.netfilter.obstacles import find_obstacle
from muster.health.doctor.findings import Finding, ok, skip, warn
from muster_protocol.errors import LocalError

CHECK: Final = "firewall"


def check_firewall(section: WorkerSection, others: Iterable[str], uid: int) -> Finding:
    """`others`: the IP addresses of the other nodes. Blocks."""
    sources = [each for each in map(ipaddress.ip_address, others) if not each.is_loopback]
    if not (section.images or section.pushed_images):
        return ok(CHECK, "this host runs no containers, so it forwards nothing")
    if not sources:
        return ok(CHECK, "no other host is known that would have to reach its containers")
    if uid != 0:
        return skip(CHECK, "only root may read the firewall's rules")
    try:
        obstacle = find_obstacle(sources, overrides_policy=section.open_ports != "none")
    except LocalError as error:
        return skip(CHECK, str(error))
    if obstacle is None:
        return ok(CHECK, "no forward chain is known to keep the other hosts from routed containers")
    return warn(CHECK, f"{obstacle.what}, so this host takes none", obstacle.fix)
