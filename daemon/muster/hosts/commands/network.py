"""Chooses the address of each host, and writes the scripts for WireGuard and ufw."""

from __future__ import annotations

import collections
import ipaddress
import re
from collections.abc import Collection, Iterator, Mapping
from typing import Final

from muster.hosts.commands.facts import TUNNEL, Facts, Interface
from muster.hosts.commands.hosts_file import WIREGUARD, Edits, Entry, HostsFile
from muster.scheduler.commands.waiting import NotDone
from muster_protocol.types import Address

TUNNEL_NETWORK: Final = ipaddress.ip_network("10.74.0.0/24")
TUNNEL_PORT: Final = 7417
"""A host may have a WireGuard of its own on the usual port."""

BRIDGES: Final = re.compile(r"docker|br-[0-9a-f]{12}$|(cni-)?podman|virbr|lxcbr|lxdbr")
"""These lead only to a host's own containers and machines. A `br-lan` is not one of Docker's."""

WEB_PORTS: Final = ("80/tcp", "443/tcp")

START_TUNNEL: Final = f"""
file=/etc/wireguard/{TUNNEL}.conf
if [ "$is_new" ] && [ -e $file ]; then  # from an earlier membership, with its address and peers
    systemctl stop wg-quick@{TUNNEL}
    mv $file $file.old
fi
if [ ! -e $file ]; then
    mkdir -p -m 700 /etc/wireguard
    key=$(wg genkey)
    (umask 077; cat >$file.new) <<END
[Interface]
Address = $address
ListenPort = {TUNNEL_PORT}
MTU = 1280
PrivateKey = $key
END
    mv $file.new $file
fi
# At a shutdown, muster still needs the tunnel to move the host's programs.
mkdir -p /etc/systemd/system/musterd.service.d
cat >/etc/systemd/system/musterd.service.d/{TUNNEL}.conf <<END
[Unit]
Wants=wg-quick@{TUNNEL}.service
After=wg-quick@{TUNNEL}.service
END
systemctl daemon-reload
systemctl enable --now wg-quick@{TUNNEL}
"""

SET_PEER: Final = f"""
[ -z "$old" ] || wg set {TUNNEL} peer "$old" remove
[ -z "$key" ] ||
    wg set {TUNNEL} peer "$key" endpoint "$endpoint" allowed-ips "$address" persistent-keepalive 25
wg-quick save {TUNNEL}
"""

ALLOW: Final = "for rule; do ufw allow $rule comment muster; done"
DISALLOW: Final = "ufw delete allow $rule"


def address_edits(file: HostsFile, facts: Mapping[str, Facts]) -> Edits:
    """The network, and an address for each host that lacks one. Errors: NotDone."""
    lacking = [name for name in facts if not file.hosts[name].address]
    chosen = {name: me.ip for name in lacking if facts[name].cluster and (me := facts[name].me)}
    new = [name for name in lacking if name not in chosen]
    edits: Edits = {}
    network = file.network
    if new and not network:
        network = edits["network",] = _shared_network(facts)
    taken = {*chosen.values(), *(entry.address for entry in file.hosts.values())}
    free = (str(each) for each in TUNNEL_NETWORK.hosts() if str(each) not in taken)
    for name in new:
        chosen[name] = next(free) if network == WIREGUARD else _address_in(network, name, facts)
    return edits | {("hosts", name, "address"): address for name, address in chosen.items()}


def _usable(name: str, facts: Mapping[str, Facts]) -> list[Interface]:
    """A floating address has the longest prefix, so it comes last."""
    counts = collections.Counter(x.ip for each in facts.values() for _, x in each.interfaces)
    own = [x for device, x in facts[name].interfaces if not BRIDGES.match(device)]
    return sorted((x for x in own if counts[x.ip] == 1), key=lambda x: x.network.prefixlen)


def _shared_network(facts: Mapping[str, Facts]) -> str:
    of_each = [{x.network for x in _usable(name, facts) if x.is_private} for name in facts]
    shared = [each for each in set.intersection(*of_each) if each.num_addresses > 1]
    found = sorted(str(each) for each in shared if each.version == 4) or sorted(map(str, shared))
    if len(found) != 1:
        what = f"the networks {' and '.join(found)}" if found else "no private network"
        how = "give muster hosts setup --network CIDR, or --network wireguard"
        raise NotDone(f"the hosts share {what}", how)
    return found[0]


def _address_in(network: str, name: str, facts: Mapping[str, Facts]) -> str:
    for each in _usable(name, facts):
        if each.ip in ipaddress.ip_network(network):
            return str(each.ip)
    raise NotDone(f"{name} has no address in {network}", "connect it to that network")


def why_wrong_address(network: str, entry: Entry, facts: Facts) -> str:
    if facts.cluster and facts.me and facts.me.ip != entry.address:
        return f"has the address {facts.me.ip} in the cluster, and not {entry.address}"
    address = ipaddress.ip_address(entry.address)
    wanted = TUNNEL_NETWORK if network == WIREGUARD else ipaddress.ip_network(network or address)
    if address not in wanted:
        return f"has the address {address}, which is not in the network {wanted}"
    if network == WIREGUARD:
        others = (name for name, x in facts.interfaces if name != TUNNEL and x.ip in wanted)
        return next((f"uses {wanted}, the tunnel's network, on {name}" for name in others), "")
    if entry.endpoint:
        return "has an endpoint, which only WireGuard uses"
    is_own = facts.cluster or any(each.ip == address for _, each in facts.interfaces)
    return "" if is_own else f"does not have the address {address}"


def node_settings(name: str, network: str, entry: Entry) -> dict[str, str]:
    """For a host that is to become a member."""
    must_bind = network == WIREGUARD or ":" in entry.address  # the default is all of IPv4
    return {"node.name": name, f"node.{'bind' if must_bind else 'advertise'}": entry.address}


def endpoint_of(entry: Entry, facts: Facts) -> str:
    """Where the other hosts reach its WireGuard."""
    public = (x for _, x in facts.interfaces if x.is_global and x.version == 4)
    ip = entry.endpoint or next((str(each.ip) for each in public), facts.ssh_address)
    return str(Address(ip, TUNNEL_PORT))


def wanted_rules(file: HostsFile, name: str, facts: Facts) -> Iterator[str]:
    """What a firewall has to admit, in the words of ufw. Members reach all ports, because a routed
    command may have any. A port that another program has must not be opened."""
    if file.network == WIREGUARD:
        yield from (f"{TUNNEL_PORT}/udp", f"in on {TUNNEL}")
    else:
        others = (entry.address for other, entry in file.hosts.items() if other != name)
        yield from (member_rule(address) for address in others if address)
    if "5432/tcp" not in facts.listeners:
        yield "in on podman+ to any port 5432 proto tcp"
    if "caddy" in (*file.packages, *facts.packages):
        yield from (port for port in WEB_PORTS if port not in facts.listeners)


def member_rule(address: str) -> str:
    return f"from {address}"


def admitted(facts: Facts) -> Iterator[tuple[str, str]]:
    """The members' addresses in WireGuard and ufw, each with the command that removes it."""
    for address, (key, _) in facts.peers.items():
        yield address, f"wg set {TUNNEL} peer {key} remove && wg-quick save {TUNNEL}"
    for rule in facts.ufw_rules or ():
        if found := re.fullmatch(r"ufw allow from (\S+) comment 'muster'", rule):
            yield found[1], f"ufw delete allow {member_rule(found[1])}"


def has_rule(rule: str, added: Collection[str]) -> bool:
    """Whether ufw has a rule for these packets. A new one would replace even a denial."""
    rules = (re.sub(r" log(-all)?\b| comment .*", "", line) for line in added)
    return any(each.split()[2:] == rule.split() for each in rules)


def has_own_rule(rule: str, added: Collection[str]) -> bool:
    return f"ufw allow {rule} comment 'muster'" in added
