"""Which rules of iptables certainly keep the members from a routed container."""

from ipaddress import ip_address

import pytest

from muster.base.netfilter.obstacles import in_iptables

MEMBERS = [ip_address("192.0.2.2"), ip_address("192.0.2.3")]
UFW = """\
:FORWARD DROP [0:0]
-A FORWARD -m comment --comment "not -j ACCEPT" -j NETAVARK_FORWARD
-A FORWARD -i docker0 ! -o docker0 -j ACCEPT
-A FORWARD -j ufw-before-forward
-A FORWARD -m limit --limit 3/min -j LOG --log-prefix "[UFW BLOCK] "
-A FORWARD -j ufw-reject-forward
-A NETAVARK_FORWARD -s 10.88.0.0/16 -j ACCEPT
-A ufw-before-forward -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT
-A ufw-before-forward -p icmp -m icmp --icmp-type 3 -j ACCEPT
-A ufw-before-forward -j ufw-user-forward
"""
REJECT = "-A ufw-reject-forward -j REJECT --reject-with icmp-port-unreachable\n"


@pytest.mark.parametrize(
    ("rules", "is_obstacle"),
    [
        ("", False),
        (REJECT, True),
        (REJECT + "-A ufw-user-forward -s 192.0.2.0/24 -j ACCEPT", False),
        (REJECT + "-A ufw-user-forward -s 198.51.100.0/24 -j ACCEPT", True),
        (REJECT + "-A ufw-user-forward -m set --match-set hosts src -j ACCEPT", False),
        ("-A ufw-user-forward -s 192.0.2.0/24 -j DROP", True),
        ("-A ufw-user-forward -s 192.0.2.2/32 -j DROP", False),
        ("-A ufw-user-forward -i eth1 -j DROP", False),
    ],
)
def test_only_a_rule_that_certainly_drops_all_members_is_an_obstacle(rules, is_obstacle):
    assert bool(in_iptables(UFW + rules, MEMBERS, overrides_policy=True)) == is_obstacle


def test_the_policy_is_an_obstacle_if_the_worker_may_open_nothing():
    assert "ufw route" in in_iptables(UFW, MEMBERS, overrides_policy=False).fix
    docker = ":FORWARD DROP [0:0]\n"
    rule = in_iptables(docker, MEMBERS, overrides_policy=False).fix.partition("iptables -I ")[2]
    assert in_iptables(f"{docker}-A {rule}", MEMBERS, overrides_policy=False) is None
