"""The addresses of a group's members, and the firewall rules that belong to its network."""

from __future__ import annotations

from ipaddress import IPv4Network

import pytest

from muster.worker.containers.networks import member_options, with_hostnames_as_aliases
from muster.worker.instances import CannotStart
from muster.worker.network_removal import is_rule_of
from muster_protocol.programs.exchange import RunInstance
from muster_protocol.programs.records import Container, Task

DB = Task(name="db", container=Container(image="db", aliases=("store",), hostname="db"))
SUBNET = IPv4Network("10.89.1.0/24")


def test_each_container_has_a_fixed_address_and_a_command_has_none() -> None:
    assert member_options(Task(members=(Task(command=("x",)), DB)), "net", SUBNET) == [
        (),
        (
            "--network=net:ip=10.89.1.3,mac=02:6d:0a:59:01:03,alias=db,alias=store",
            "--sysctl=net.ipv4.ip_unprivileged_port_start=0",
            "--add-host=db:10.89.1.3",
            "--add-host=store:10.89.1.3",
        ),
    ]


def test_a_member_with_its_own_network_does_not_join() -> None:
    member = Task(name="agent", container=Container(image="agent", network="host"))
    assert member_options(Task(members=(member,)), "net", SUBNET) == [()]


@pytest.mark.parametrize(("slot", "names"), [("0", ["a_b", "a-b"]), ("1", ["a_b", "a-b-1"])])
def test_the_other_members_resolve_a_default_hostname(slot: str, names: list[str]) -> None:
    group = Task(members=(Task(name="a_b", container=Container(image="a")), DB))
    aliased = with_hostnames_as_aliases(RunInstance("shop", slot, 1, 1, group), "n1")
    assert aliased.members[1] == DB
    hosts = [each for each in member_options(aliased, "net", SUBNET)[1] if "10.89.1.2" in each]
    assert hosts == [f"--add-host={name}:10.89.1.2" for name in names]


def test_a_subnet_may_be_too_small() -> None:
    with pytest.raises(CannotStart, match="too few addresses for 2 members"):
        member_options(Task(members=(DB, DB)), "net", IPv4Network("10.89.1.0/30"))


@pytest.mark.parametrize(
    ("rule", "is_ours"),
    [
        ("-A POSTROUTING -s 10.89.1.0/24 -j NETAVARK-1D87", True),
        ("-A NETAVARK-DN-1D87 -p tcp --dport 80 -j DNAT --to-destination 10.89.1.2:80", True),
        ('-A NETAVARK-HOSTPORT-DNAT --comment "dnat name: net id: 5e" -j NETAVARK-DN-1D87', True),
        ("-A NETAVARK_ISOLATION_2 -o podman1 -j DROP", True),
        ("-A NETAVARK_ISOLATION_2 -o podman11 -j DROP", False),
        ("-A NETAVARK_FORWARD -s 10.89.11.0/24 -j ACCEPT", False),
        ('-A NETAVARK-HOSTPORT-DNAT --comment "dnat name: net2 id: 5e" -j NETAVARK-DN-77', False),
        ("-A FORWARD -s 10.89.1.0/24 -i podman1 -j DROP", False),
        ("-N NETAVARK-DN-1D87", False),
    ],
)
def test_only_netavarks_rules_for_one_network_are_deleted(rule: str, is_ours: bool) -> None:
    assert is_rule_of(rule, "net", "podman1", [SUBNET]) == is_ours
