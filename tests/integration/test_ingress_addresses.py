"""The ingress at an IPv4 and an IPv6 address, as curl sees it from outside the hosts."""

import subprocess

import pytest

from hostkit import faults
from hostkit.host import Service
from hostkit.network import NETWORK
from hostkit.waiting import until

pytestmark = [
    pytest.mark.integration,
    pytest.mark.thorough,
    pytest.mark.timeout(400),
    pytest.mark.needs("caddy", "haproxy", "curl"),
]

IPV4, IPV6 = f"{NETWORK}.80", "fd00:77::80"
ALLOWED = [f"{IPV4}/24", f"{IPV6}/64"]


@pytest.mark.parametrize("everywhere", ["", "--everywhere --drain 1s"], ids=["single", "fronts"])
def test_both_addresses_move_together_and_are_released(lab, everywhere):
    cluster = lab.namespaces(3, settings={"worker": {"addresses": ALLOWED}})
    *able, without_ipv6 = cluster
    lab.lan.on_switch("address", "add", "fd00:77::fe/64", "dev", "br0", "nodad")
    for host in able:
        host.run(f"ip address add fd00:77::{host.number}/64 dev eth0 nodad")
    program = "ingress-address" if everywhere else "ingress"

    def held(host):
        listed = host.run("ip -brief address show dev eth0")
        return [each for each in (IPV4, IPV6) if f" {each}/" in listed]

    def are_served():
        argv = "curl", "-sfg", "--noproxy", "*", "--max-time", "2", "--cacert", lab.work / "ca.pem"
        targets = (("--connect-to", f"::{each}:") for each in (IPV4, f"[{IPV6}]"))
        commands = ([*argv, *each, "-o", "/dev/null", "https://shop.test/"] for each in targets)
        return not any(map(subprocess.call, commands))

    def neighbours():
        """The hardware addresses to which the client would send."""
        argv = *lab.lan.prefix(0), "ip", "neighbour"
        rows = map(str.split, subprocess.check_output(argv, text=True).splitlines())
        return [row[4] for row in rows if row[0] in (IPV4, IPV6) and "lladdr" in row]

    options = f"--address {ALLOWED[1]} --address {ALLOWED[0]} --user root --data /srv/ingress"
    cluster.run(f"muster ingress enable {options} --internal '*' {everywhere}")
    serve = "python3 -m http.server -d /srv 8000"
    cluster.run(
        f"muster run --name shop --on {without_ipv6.name} --route shop.test:8000 -- {serve}"
    )
    until(lambda: cluster.up.succeeds("muster ingress ca"), "there is no CA")
    (lab.work / "ca.pem").write_text(cluster.run("muster ingress ca"))
    until(are_served, "an address is not served")
    assert " and ".join(ALLOWED) in cluster.run("muster ps")
    assert f"{ALLOWED[1]}: no device of this host" in cluster.run(f"muster explain {program}")
    cluster.run("muster export >/srv/all.toml && muster apply /srv/all.toml")
    if not everywhere:
        cluster.run("muster data sync ingress")

    other, holder = sorted(able, key=held)
    assert [held(each) for each in (holder, other, without_ipv6)] == [[IPV4, IPV6], [], []]
    with faults.dead(Service.WORKER)(holder):
        until(lambda: held(other) == [IPV4, IPV6], "the addresses do not move")
        assert held(holder) == []
        mac = other.run("cat /sys/class/net/eth0/address").strip()
        until(lambda: neighbours() == [mac, mac], "an address is not announced")
        until(are_served, "an address is not served")

    cluster.run("muster stop ingress")
    assert not any(map(held, cluster))
