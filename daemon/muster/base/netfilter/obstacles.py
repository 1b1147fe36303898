"""Finds the chain of the host's firewall that keeps other hosts from a routed container.

Podman publishes a port by destination NAT, so its packets pass the forward chains, and no input
chain. This module follows the first packet of such a connection through them. It knows only the
common conditions, and follows both branches of any other. A chain is an obstacle only if every
branch drops the packet, because a false alarm would keep a site off a host on which it works.
"""

from __future__ import annotations

import collections
import functools
import ipaddress
import json
import re
import shutil
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, Final, NamedTuple

from muster.base.netfilter.ruleset import FAMILIES, IPTABLES, read_iptables, run
from muster_protocol.errors import LocalError
from muster_protocol.programs.routes import HOST_PORTS

Source = ipaddress.IPv4Address | ipaddress.IPv6Address
Json = dict[str, Any]

PODMAN_BRIDGES: Final = ("podman", "cni-podman")
"""The names that Podman gives to its bridges begin like this."""

INNER_INTERFACE: Final = r"lo|(podman|cni-podman|docker).*|br-[0-9a-f]{12}"
"""No packet of another host arrives there."""

OPTIONS: Final = {
    "-s": "saddr",
    "-i": "iifname",
    "-o": "oifname",
    "-p": "l4proto",
    "--ctstate": "state",
    "--state": "state",
}
"""The conditions of iptables, with their names in nftables."""

VERDICTS: Final = ("accept", "drop", "reject", "return", "jump", "goto", "queue")

FIRST_PORT: Final = HOST_PORTS[0]
LAST_PORT: Final = HOST_PORTS[-1]
NFT_RULES: Final = (
    "ct state established,related accept",
    f"ct status dnat meta l4proto tcp ct original proto-dst {FIRST_PORT}-{LAST_PORT} accept",
    'iifname "podman*" accept',
)


class Obstacle(NamedTuple):
    """`what` names the chain, and `fix` the rules that it needs."""

    what: str
    fix: str


class _Rule(NamedTuple):
    conditions: Sequence[bool | None]
    """Whether the packet meets each one; None if that is unknown."""
    verdict: str
    target: str = ""


def find_obstacle(sources: Sequence[Source], *, overrides_policy: bool) -> Obstacle | None:
    """A chain that drops the connections of all `sources`, which have one IP version.
    `overrides_policy`: the worker may append its chain to FORWARD. Blocks. Errors: LocalError."""
    if not sources:
        return None
    table = read_iptables(sources[0].version).get("filter", "")
    listing = run("nft", "--json", "--terse", "list ruleset") if shutil.which("nft") else "{}"
    try:
        objects = json.loads(listing).get("nftables", ())
    except ValueError as error:
        raise LocalError(f"nft lists its rules in invalid JSON: {error}") from error
    found = in_iptables(table, sources, overrides_policy=overrides_policy)
    return found or _in_nftables(objects, sources, has_iptables=bool(table))


def _may_pass(chains: Mapping[str, Sequence[_Rule]], first: str, *, by_default: bool) -> bool:
    @functools.cache
    def verdicts(chain: str) -> frozenset[str]:  # the kernel allows no loops
        found: set[str] = set()
        for rule in chains.get(chain, ()):
            if False in rule.conditions:
                continue
            ends = verdicts(rule.target) if rule.target else frozenset([rule.verdict])
            comes_back = rule.verdict == "jump" and "return" in ends
            found |= ends - {"return"} if comes_back else ends
            if all(rule.conditions) and not comes_back:
                return frozenset(found)
        return frozenset([*found, "return"])

    return bool(verdicts(first) & {"accept", "queue", *(["return"] if by_default else [])})


def _meets(key: str, values: Iterable[object], source: Source, *, negated: bool) -> bool | None:
    results = [_has(key, each, source) if isinstance(each, str) else None for each in values]
    if any(results):
        return not negated
    return None if None in results else negated


def _has(key: str, value: str, source: Source) -> bool | None:
    """Whether a property of the packet has this value; None if that is unknown."""
    match key:
        case _ if value.startswith("@"):  # a named set
            return None
        case "state" | "status":
            return value.lower() in ("new", "dnat")
        case "l4proto":
            return value in ("tcp", "6")
        case "saddr":
            try:
                return source in ipaddress.ip_network(value, strict=False)
            except ValueError:  # such as a MAC address
                return None
        case "iifname" | "iif" if re.fullmatch(INNER_INTERFACE, value):
            return False
        case "oifname" | "oif" if not value.startswith(PODMAN_BRIDGES):
            is_prefix = any(each.startswith(value.rstrip("*+")) for each in PODMAN_BRIDGES)
            return None if is_prefix else False
    return None


# --- iptables -------------------------------------------------------------------------------------


def in_iptables(
    table: str, sources: Sequence[Source], *, overrides_policy: bool
) -> Obstacle | None:
    """The obstacle in the table `filter`, as iptables-save prints it."""
    by_default = overrides_policy or ":FORWARD DROP" not in table
    for source in sources:
        if _may_pass(_iptables_chains(table, source), "FORWARD", by_default=by_default):
            return None
    if re.search(r"^-A ufw6?-before-forward ", table, re.MULTILINE):
        fix = f"for each other host, run a command like: ufw route prepend allow from {sources[0]}"
        return Obstacle("ufw does not forward connections to routed containers", fix)
    command = IPTABLES[sources[0].version]
    match = f"-p tcp -m conntrack --ctstate DNAT --ctorigdstport {FIRST_PORT}:{LAST_PORT}"
    return Obstacle(
        f"the chain FORWARD of {command} drops connections to routed containers",
        f"add this rule to your firewall: {command} -I FORWARD {match} -j ACCEPT",
    )


def _iptables_chains(table: str, source: Source) -> dict[str, list[_Rule]]:
    chains = collections.defaultdict(list)
    bare = re.sub(r' --comment ("(\\.|[^"\\])*"|\S+)', "", table)
    for chain, matches, how, target in re.findall(r"(?m)^-A (\S+)(.*?) -([jg]) (\S+)", bare):
        conditions = [
            _meets(OPTIONS.get(option, ""), value.split(","), source, negated=bool(negation))
            for negation, option, value in re.findall(r" (! )?(-\S+)(?: ([^-!\s]\S*))?", matches)
            if option != "-m" or value not in ("comment", "conntrack", "state", "tcp")
        ]
        if target in ("ACCEPT", "DROP", "REJECT", "RETURN", "QUEUE", "NFQUEUE"):
            chains[chain].append(_Rule(conditions, target.removeprefix("NF").lower()))
        else:  # a target such as LOG acts like an empty chain
            chains[chain].append(_Rule(conditions, "jump" if how == "j" else "goto", target))
    return chains


# --- nftables -------------------------------------------------------------------------------------


def _in_nftables(
    objects: Sequence[Json], sources: Sequence[Source], *, has_iptables: bool
) -> Obstacle | None:
    family = FAMILIES[sources[0].version]
    rules = [each["rule"] for each in objects if "rule" in each]
    tables = (each["table"] for each in objects if "table" in each)
    dormant = [f"{t['family']} {t['name']}" for t in tables if "dormant" in (t.get("flags") or ())]
    for chain in (each["chain"] for each in objects if "chain" in each):
        table = f"{chain['family']} {chain['table']}"
        name = chain["name"]
        if chain.get("hook") != "forward" or chain["family"] not in (family, "inet"):
            continue
        if table in dormant or (has_iptables and (table, name) == (f"{family} filter", "FORWARD")):
            continue
        own = [rule for rule in rules if f"{rule['family']} {rule['table']}" == table]
        by_default = chain.get("policy") != "drop"
        if any(_may_pass(_nft_chains(own, each), name, by_default=by_default) for each in sources):
            continue
        if chain["table"] == "firewalld":
            fix = (
                "set StrictForwardPorts=no in firewalld.conf, or put the hosts in the zone trusted"
            )
            return Obstacle("firewalld does not forward connections to routed containers", fix)
        return Obstacle(
            f"the nftables chain {table} {name} drops connections to routed containers",
            f"begin it with: {'; '.join(NFT_RULES)}",
        )
    return None


def _nft_chains(rules: Iterable[Json], source: Source) -> dict[str, list[_Rule]]:
    chains: dict[str, list[_Rule]] = collections.defaultdict(list)
    for rule in rules:
        chains[rule["chain"]] += _nft_rules(rule["expr"], (), source)
    return chains


def _nft_rules(
    statements: Iterable[Json | str], conditions: Sequence[bool | None], source: Source
) -> Iterator[_Rule]:
    """A verdict map gives one rule for each of its elements."""
    for statement in statements:
        # nft prints a statement as text if it has no JSON form for it.
        kind, body = next(iter(statement.items())) if isinstance(statement, dict) else ("", {})
        if kind in VERDICTS:
            yield _Rule(conditions, kind, body["target"] if kind in ("jump", "goto") else "")
        elif kind == "match" and body["op"] in ("==", "!=", "in"):
            met = _nft_meets(body["left"], body["right"], source, negated=body["op"] == "!=")
            conditions = (*conditions, met)
        elif kind == "vmap" and isinstance(body["data"], dict):
            for value, verdict in body["data"]["set"]:
                met = _nft_meets(body["key"], value, source, negated=False)
                yield from _nft_rules([verdict], (*conditions, met), source)
        elif kind == "vmap":  # the elements of a named map are not listed
            yield _Rule((*conditions, None), "accept")
        elif kind not in ("counter", "log"):
            conditions = (*conditions, None)


def _nft_meets(left: object, right: Any, source: Source, *, negated: bool) -> bool | None:
    match left:
        case {"payload": {"protocol": "udp" | "icmp" | "icmpv6"}}:
            return False
        case {"payload": {"protocol": "ip" | "ip6" as family}} if (
            family != FAMILIES[source.version]
        ):
            return False
        case {"ct": {"key": key}} | {"meta": {"key": key}} | {"payload": {"field": key}}:
            return _meets(key, _nft_values(right), source, negated=negated)
    return None


def _nft_values(right: object) -> list[object]:
    match right:
        case {"set": [*elements]} | [*elements]:
            return [value for each in elements for value in _nft_values(each)]
        case {"prefix": {"addr": address, "len": length}}:
            return [f"{address}/{length}"]
    return [right]
