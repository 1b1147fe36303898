"""The one map from which HAProxy reads all that users have declared. The longest key wins.

    route:NAME/PATH/     a slot, `stopped`, or the URL of a redirect
    owner:SLOT/          the program of that slot's route, for the access log
    wildcard:DOMAIN/     the name `*.DOMAIN`, which takes the place of a request's own name
    exact:NAME/          exists if that name has routes of its own, although a wildcard matches it
    part:NAME/PATH/      exists if that route has a path
    guard:NAME/path/     the id of the networks that all lists of this path allow
    strict:NAME/         the same for all lists of the name
    below:NAME/first/    the same for the name's own list, and all lists below this first segment
    admit:ID:BITS        exists for each of those networks
    peer:BITS            `proxy` or `balancer`
    name:NAME/           Caddy may get a certificate for it
    thumbprint           that of the issuer's ACME account
    trusts, drains       exist if there are trusted proxies, and while a front stops
    closes               exists while a front hands its floating address over

BITS is the beginning of an address in hexadecimal, behind the number of digits in its family.

A request must never see a new route without its guard. So the map has two *banks*. A change goes to
the idle one, and a single command then switches over. Each request reads the bank's number once.
"""

from __future__ import annotations

import collections
import functools
import hashlib
import ipaddress
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Final

from muster_protocol.programs.routes import AllowList, Proxies, covers

MAP_FILE: Final = "routes.map"
INITIAL_MAP: Final = "bank 0\n"


class RuleMap:
    """The contents of both banks."""

    def __init__(self) -> None:
        self._banks: list[Mapping[str, str]] = [{}, {}]
        self._active = 0

    def switch_to(self, entries: Mapping[str, str]) -> Iterator[str]:
        """Yield the commands for the runtime API."""
        if entries == self._banks[self._active]:
            return
        bank = self._active = 1 - self._active
        before = self._banks[bank]
        self._banks[bank] = entries
        yield from (f"del map {MAP_FILE} {bank}{key}" for key in before if key not in entries)
        for key, value in entries.items():
            if before.get(key) != value:
                yield f"{'set' if key in before else 'add'} map {MAP_FILE} {bank}{key} {value}"
        yield f"set map {MAP_FILE} bank {bank}"


@functools.lru_cache(maxsize=1)
def network_entries(lists: tuple[AllowList, ...], proxies: Proxies) -> Mapping[str, str]:
    """The entries for allowed networks and proxies."""
    entries = {f"peer:{bits}": "proxy" for bits in _bits_of(proxies.trusted)}
    entries |= {f"peer:{bits}": "balancer" for bits in _bits_of(proxies.balancers)}
    if proxies.trusted:
        entries["trusts"] = "yes"
    bits = {each.networks: _bits_of(each.networks) for each in lists}
    for key, applying in _guards(lists):
        admitted = functools.reduce(_intersection, (bits[each.networks] for each in applying))
        guard = entries[key] = hashlib.sha256(" ".join(admitted).encode()).hexdigest()[:24]
        entries |= {f"admit:{guard}:{each}": "yes" for each in admitted}
    return entries


def _guards(lists: Iterable[AllowList]) -> Iterator[tuple[str, Sequence[AllowList]]]:
    """The keys of all guards, each with the lists that a client has to satisfy there."""
    by_name = collections.defaultdict(list)
    for each in lists:
        by_name[each.prefix.partition("/")[0]].append(each)
    for name, own in by_name.items():
        yield f"strict:{name}/", own
        for prefix in (each.prefix.lower() for each in own):
            yield f"guard:{prefix}/", [each for each in own if covers(each.prefix, prefix)]
            if (first := "/".join(prefix.split("/")[:2])) != name:
                near = [each for each in own if each.prefix == name or covers(first, each.prefix)]
                yield f"below:{first}/", near


def _bits_of(networks: Iterable[str]) -> list[str]:
    """A network that ends within a hexadecimal digit takes up to eight keys."""
    found = []
    for network in map(ipaddress.ip_network, networks):
        for part in network.subnets(-network.prefixlen % 4):
            digits = part.network_address.packed.hex().upper()
            found.append(f"{len(digits)}:{digits[: part.prefixlen // 4]}")
    return sorted(found)


def _intersection(first: Sequence[str], second: Sequence[str]) -> list[str]:
    """Two networks overlap only if one includes the other."""
    pairs = (first, tuple(second)), (second, tuple(first))
    return sorted({each for inner, outer in pairs for each in inner if each.startswith(outer)})
