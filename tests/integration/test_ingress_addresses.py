"""The ingress at an IPv4 and an IPv6 address, as curl sees it from outside the hosts."""

import contextlib
import shlex
import subprocess
from functools import partial

import pytest

from hostkit import faults
from hostkit.host import Service
from hostkit.network import NETWORK
from hostkit.visitor import Visitor, Website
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


SLOW_SERVER = """
import http.server, time

class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        time.sleep(float(self.path[1:]))
        self.send_response(200)
        self.end_headers()

http.server.ThreadingHTTPServer(("", 8000), Handler).serve_forever()
"""


@pytest.mark.parametrize("command", ["drain {}", "move ingress-address"])
def test_the_address_of_the_fronts_moves_without_a_failed_request(lab, command):
    """One request outlasts the front's own `--drain`, and one connection is idle."""
    cluster = lab.namespaces(3, settings={"worker": {"addresses": ALLOWED[:1]}})
    options = f"--address {ALLOWED[0]} --user root --data /srv/ingress --internal '*' --drain 3s"
    cluster.run(f"muster ingress enable --everywhere {options}")
    (holder,) = (host for host in cluster if host.has_address(IPV4))
    route = f"--on {cluster.without(holder)[0].name} --route shop.test:8000"
    cluster.run(f"muster run --name shop {route} -- python3 -c {shlex.quote(SLOW_SERVER)}")
    until(lambda: cluster.up.succeeds("muster ingress ca"), "there is no CA")
    times = {"timeout_s": 60, "connect_timeout_s": 30}
    site = partial(
        Website, IPV4, name="shop.test", authority=cluster.run("muster ingress ca"), **times
    )
    with Visitor(lambda _: site().get("/0")) as ledger:
        ledger.next_answer()
    busy = lab.enter_context(contextlib.closing(site(keeps_alive=True)))
    idle = lab.enter_context(contextlib.closing(site(keeps_alive=True)))
    idle.get("/0")

    with (
        Visitor(lambda _: site().get("/0"), "new", interval_s=0.02) as ledger,
        Visitor(lambda _: busy.get("/0"), "kept", ledger),
        Visitor(lambda _: site().get("/12"), "slow", ledger, interval_s=3600),
    ):
        ledger.next_answer("kept")
        cluster.run(f"muster {command.format(holder.name)}")
        assert not holder.has_address(IPV4)
        ledger.next_answer("new")
    lab.report(f"{ledger.of('new').summary()}")
    assert not ledger.failed()
    assert ledger.of("slow")
    assert "breaks" not in cluster.run("muster logs ingress-address")
