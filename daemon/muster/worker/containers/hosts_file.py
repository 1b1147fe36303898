"""The /etc/hosts of a group's members, on a host whose own file has the name of a member.

Podman appends the host's file to the entries of `--add-host`, so that name would have two
addresses. In Podman 4.3, no option of `podman run` chooses another base file.
"""

from __future__ import annotations

from collections.abc import Mapping
from ipaddress import IPv4Address


def own_hosts_file(base: str, members: Mapping[str, IPv4Address], gateway: IPv4Address) -> str:
    """The host's file `base`, in which each member's name has only the member's address. It is ""
    if Podman's own file is as good."""
    taken = {name.lower() for name in members}
    entries = [words for line in base.split("\n") if (words := line.partition("#")[0].split())]
    if not any(name.lower() in taken for _, *names in entries for name in names):
        return ""
    listed = {name for _, *names in entries for name in names}
    defaults = {"localhost": "127.0.0.1", "host.containers.internal": str(gateway)}
    entries += [[address, name] for name, address in defaults.items() if name not in listed]
    lines = [f"{address} {name}\n" for name, address in members.items()]
    for address, *names in entries:
        if others := [name for name in names if name.lower() not in taken]:
            lines.append(f"{address} {' '.join(others)}\n")
    return "".join(lines)
