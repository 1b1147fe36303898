"""The address that a node advertises to the others, for hosts with several networks."""

from __future__ import annotations

from typing import Any

import pytest

from muster_protocol.base.addresses import OwnHost, choose_host

LAN = OwnHost("192.0.2.1")
UPLINK = OwnHost("198.51.100.11")
LOOPBACK = OwnHost("127.0.0.1")
BOTH = (LOOPBACK, UPLINK, LAN)
BY_LAN = {"192.0.2.2": LAN.host, "192.0.2.3": LAN.host}
BY_UPLINK = {"203.0.113.9": UPLINK.host, "203.0.113.8": UPLINK.host, None: UPLINK.host}
BY_BOTH: dict[Any, str] = {**BY_LAN, **BY_UPLINK}


@pytest.mark.parametrize(
    ("own", "known", "routes", "chosen"),
    [
        pytest.param(BOTH, {"joins": ["203.0.113.9", "192.0.2.1"]}, BY_BOTH, LAN, id="listed"),
        pytest.param(
            (LOOPBACK, UPLINK),
            {"joins": ["192.0.2.1", "192.0.2.2"]},
            {"192.0.2.1": UPLINK.host, "192.0.2.2": UPLINK.host},
            UPLINK,
            id="the LAN is not up yet",
        ),
        pytest.param(BOTH, {"joins": ["192.0.2.2"]}, BY_BOTH, LAN, id="the way to another one"),
        pytest.param(
            BOTH, {"joins": ["203.0.113.9", "192.0.2.2"]}, BY_LAN, LAN, id="no default route"
        ),
        pytest.param(
            BOTH,
            {"joins": ["203.0.113.9", "192.0.2.2"], "members": ["192.0.2.2"]},
            BY_BOTH,
            LAN,
            id="a member answers, the first address is out of use",
        ),
        pytest.param(
            BOTH,
            {"joins": ["203.0.113.9"], "members": ["192.0.2.3"]},
            BY_BOTH,
            LAN,
            id="members have other addresses than join",
        ),
        pytest.param(
            BOTH,
            {"members": ["203.0.113.8", "192.0.2.3"], "present": LAN.host},
            BY_BOTH,
            LAN,
            id="members on two networks: no change",
        ),
        pytest.param(
            BOTH,
            {"members": ["203.0.113.8"], "present": LAN.host},
            BY_BOTH,
            UPLINK,
            id="no member on the network of the present address",
        ),
        pytest.param(
            BOTH,
            {
                "discovered": [LAN.host, "192.0.2.2"],
                "members": ["203.0.113.8"],
                "present": UPLINK.host,
            },
            BY_BOTH,
            LAN,
            id="an inventory lists the LAN, and all have begun with their uplinks",
        ),
        pytest.param(
            (OwnHost("172.17.0.1"), *BOTH),
            {"discovered": ["192.0.2.2", "172.17.0.1", LAN.host]},
            {"172.17.0.1": "172.17.0.1", **BY_BOTH},
            LAN,
            id="an inventory also lists the bridge that each host has",
        ),
        pytest.param(
            BOTH,
            {"joins": ["127.0.0.1"], "members": ["192.0.2.2"], "present": LOOPBACK.host},
            BY_BOTH,
            LAN,
            id="it joins only itself, and another host has found it",
        ),
        pytest.param(BOTH, {}, BY_BOTH, UPLINK, id="nobody known: towards the internet"),
        pytest.param((LOOPBACK, LAN), {}, {}, LAN, id="nobody known, no route"),
        pytest.param((LOOPBACK,), {}, {}, None, id="no network"),
        pytest.param(
            BOTH,
            {"joins": ["127.0.0.1", "192.0.2.2"]},
            {"127.0.0.1": LOOPBACK.host, **BY_BOTH},
            LAN,
            id="other hosts cannot use loopback",
        ),
        pytest.param(
            BOTH, {"joins": ["127.0.0.1"]}, BY_BOTH, LOOPBACK, id="all nodes on this host"
        ),
    ],
)
def test_the_address_is_the_one_that_the_others_reach(
    own: tuple[OwnHost, ...],
    known: dict[str, Any],
    routes: dict[Any, str],
    chosen: OwnHost | None,
) -> None:
    facts = {"joins": [], "members": [], **known}
    found = choose_host(own, route=routes.get, **facts)
    assert found == (chosen.host if chosen is not None else None)


def test_an_address_that_does_not_last_is_never_chosen() -> None:
    fleeting = OwnHost("2001:db8::f", is_stable=False)
    stable = OwnHost("2001:db8::1")
    others = ["2001:db8::2"]
    by_fleeting = {"2001:db8::2": fleeting.host, None: fleeting.host}
    for joins in ([fleeting.host], others):
        facts: dict[str, Any] = {"joins": joins, "members": others, "route": by_fleeting.get}
        assert choose_host((fleeting, stable), **facts) == stable.host
        assert choose_host((fleeting,), present=fleeting.host, **facts) is None
