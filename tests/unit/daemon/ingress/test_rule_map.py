"""The map's entries, against Python's `ipaddress`."""

import ipaddress
import random

import pytest

from muster.ingress.rule_map import RuleMap, network_entries
from muster_protocol.programs.routes import AllowList, Proxies

PATHS = "", "/a", "/A/b", "/ab", "/a/b/c"


def find(entries, text):
    return entries.get(max((key for key in entries if text.startswith(key)), key=len, default=""))


@pytest.mark.parametrize("seed", range(20))
def test_a_client_has_to_be_in_each_list_above_its_path(seed):
    rng = random.Random(seed)

    def address():
        return ipaddress.ip_address(rng.choice(("10.0.0.0", "a00::"))) + rng.randrange(512)

    def network():
        ip = address()
        length = rng.choice((0, *range(ip.max_prefixlen - 9, ip.max_prefixlen + 1)))
        return ipaddress.ip_network((ip, length), strict=False)

    lists = [(path, [network() for _ in range(5)]) for path in rng.choices(PATHS, k=3)]
    declared = (AllowList(prefix=f"x{path}", networks=tuple(map(str, x))) for path, x in lists)
    entries = network_entries(tuple(declared), Proxies())
    for _ in range(50):
        client, path = address(), rng.choice(PATHS).lower()
        above = [x for each, x in lists if f"{path}/".startswith(f"{each.lower()}/")]
        guard = find(entries, f"guard:x{path}/")
        digits = client.packed.hex().upper()
        is_admitted = guard is None or bool(find(entries, f"admit:{guard}:{len(digits)}:{digits}"))
        assert is_admitted == all(any(client in each for each in x) for x in above)


def test_requests_see_all_of_a_change_or_none():
    rng = random.Random(0)
    rules = RuleMap()
    stored = {"bank": "0"}
    visible = {}
    for _ in range(100):
        before = visible
        after = {key: rng.choice("xy") for key in rng.sample("abcd", rng.randrange(4))}
        for command in rules.switch_to(after):
            verb, _, _, key, *value = command.split()
            assert (stored.pop(key, None) is None) == (verb == "add")
            stored.update((key, each) for each in value)
            visible = {key[1:]: each for key, each in stored.items() if key[0] == stored["bank"]}
            assert visible in (before, after)
        assert visible == after
