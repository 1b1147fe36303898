"""Keeps the MAC address of a container bridge from changing.

Unless it was given one, a bridge has the lowest MAC address of its ports. So the start or the end
of one container can change it, and the others then lose their gateway until their ARP entries
expire, for 8 s or more. netavark sets an address only in releases after that of Debian 12.
"""

from __future__ import annotations

import json
import socket

from muster.base.netfilter.ruleset import run


def interface_index(name: str) -> int:
    """The index, which is new each time Podman creates the bridge; 0 while there is none."""
    try:
        return socket.if_nametoindex(name)
    except OSError:
        return 0


def pin_mac(bridge: str) -> None:
    """Give a bridge the address that it has now. Blocks. Errors: LocalError."""
    (link,) = json.loads(run("ip", "-json", "link", "show", "dev", bridge))
    run("ip", "link", "set", "dev", bridge, "address", link["address"])
