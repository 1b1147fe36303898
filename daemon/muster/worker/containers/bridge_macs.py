"""Sets what netavark leaves out on a container bridge: a fixed MAC address, and the hairpin mode.

Unless it was given one, a bridge has the lowest MAC address of its ports. So the start or the end
of one container can change it, and the others then lose their gateway until their ARP entries
expire, for 8 s or more. netavark sets an address only in releases after that of Debian 12.

If the bridge's packets pass the firewall (`br_netfilter`, which Docker loads), a container's
connection to its own published port has to leave the bridge where it came in. Without the hairpin
mode, it hangs.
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


def allow_hairpin(bridge: str) -> None:
    """For the containers on a bridge, but for no other port. Blocks. Errors: LocalError."""
    links = json.loads(run("ip", "-json", "link", "show", "master", bridge, "type", "veth"))
    ports = [link["ifname"] for link in links if link]  # some releases list {} for each other link
    commands = (f"link set dev {port} type bridge_slave hairpin on\n" for port in ports)
    run("ip", "-force", "-batch", "-", text="".join(commands))  # a container may have just ended
