"""Routes and published ports beside nftables, ufw, firewalld and Docker, in turn.

One host runs the ingress. The other has the firewall, a single container and a group. The test is
the visitor, and also the outsider who tries the containers' ports.
"""

import contextlib
import time
from typing import NamedTuple

import pytest

from hostkit import images
from hostkit.cluster import each
from hostkit.images import BASE, REGISTRY
from hostkit.ledger import Ledger
from hostkit.visitor import ERRORS, Visitor, Website
from hostkit.waiting import until
from muster_protocol.programs.ingress import HEALTH_PATH
from systemd import builder
from systemd.admin import await_output

RECOVERY_S = 5.0
"""So soon after a reload of a firewall, the sites answer as usual."""

USUAL_S = 1.0
"""A request whose first packet is dropped takes longer."""

NAMES = ("shop.test", "wiki.test")
PUBLISHED = 8081
SERVER = f"""\
image = "{BASE.name}"
command = ["sh", "-c", "echo hello >/index.html; exec httpd -f -h /"]
stop-after = "1s"
"""
SITES = f"""
[shop]
on = ["back"]
route = "shop.test:80"
{SERVER}
[wiki]
on = ["back"]
network = "private"
[[wiki.members]]
name = "web"
route = "wiki.test:80"
port.http = "{PUBLISHED}:80"
{SERVER}
"""

NFTABLES = """\
flush ruleset
table inet filter {{
    chain input {{
        type filter hook input priority filter; policy drop
        ct state established,related accept
        iif lo accept
        meta l4proto {{ tcp, udp }} th dport 7411 accept
        iifname "podman*" meta l4proto {{ tcp, udp }} th dport 53 accept
    }}
    chain forward {{
        type filter hook forward priority filter; policy drop
        {forward}
    }}
}}
"""


class Firewall(NamedTuple):
    """Shell commands. `is_closed` succeeds if it drops forwarded packets by default."""

    start: str
    is_closed: str
    reload: str
    stop: str


POLICY_DROPS = "iptables -S FORWARD | grep -x -- '-P FORWARD DROP'"
FIREWALLS = (
    Firewall(
        "systemctl start nftables",
        "nft list chain inet filter forward | grep 'policy drop'",
        "systemctl reload nftables",
        "systemctl stop nftables",
    ),
    Firewall("ufw allow 7411 && ufw --force enable", POLICY_DROPS, "ufw reload", "ufw disable"),
    Firewall(
        "firewall-offline-cmd --add-port=7411/tcp --add-port=7411/udp && systemctl start firewalld",
        "nft list chain inet firewalld filter_FORWARD | grep 'reject with'",
        "firewall-cmd --reload",
        "systemctl stop firewalld",
    ),
    Firewall(
        # Docker sets the policy only if it is the first to enable forwarding, as after a boot.
        "echo 0 >/proc/sys/net/ipv4/ip_forward && systemctl start docker",
        POLICY_DROPS,
        "systemctl restart docker",
        "systemctl stop docker.service docker.socket containerd.service",
    ),
)


@pytest.fixture(params=["debian12", pytest.param("debian13", marks=pytest.mark.soak)])
def pair(request, lab):
    """The front has the ingress, and the back has the image."""
    system = builder.DEBIAN[request.param].having("firewalld", "docker.io")
    if request.param == "debian12":
        pair = lab.booted(["front", "back"], system=system)
    else:
        maker = builder.make(lab, request.param, "deb")
        (package,) = maker.path(f"{builder.SOURCE}/dist").glob("*.deb")
        pair = lab.booted(["front", "back"], system=system, package=False)
        each(pair, lambda host: host.install(package))
        maker.power_off()
    front, back = pair
    for host in pair:
        host.write("/etc/resolv.conf", f"nameserver {lab.address}\n")
    pair.form(f"--worker --allow-image '{REGISTRY}/*'")
    images.load([back], BASE)

    # Like a host with several addresses, the front does not connect from the cluster's by default.
    # Without `advertise`, its daemon would follow the new route, and take the second address.
    front.configure("node", advertise=front.address)
    front.run("systemctl restart musterd")
    second = f"{lab.lan.network}.200"
    front.run(f"ip address add {second}/24 dev eth0")
    front.run(f"ip route add {back.address} dev eth0 src {second}")
    front.run(f"muster ingress enable --listen {front.address} --on {front} --internal '*'")
    lab.lan.on_switch("route", "add", "10.88.0.0/15", "via", back.address)  # Podman's networks
    return pair


def test_a_visitor_reaches_the_sites_and_an_outsider_no_container(lab, pair):
    front, back = pair

    # While a forward chain drops, the host refuses the sites.
    back.write("/etc/nftables.conf", NFTABLES.format(forward=""))
    back.write("/root/sites.toml", SITES)
    back.run("systemctl start nftables")
    back.run("muster apply /root/sites.toml --yes", code=1)
    for name in ("shop", "wiki"):
        await_output(back, f"muster explain {name}", "inet filter forward")
    assert back.run("podman ps --quiet") == ""

    # With the doctor's rules, it serves them.
    rules = doctors_finding(back)["fix"].partition(": ")[2]
    rules += f"; ct status dnat meta l4proto tcp ct original proto-dst {PUBLISHED} accept"
    back.write("/etc/nftables.conf", NFTABLES.format(forward=rules))
    back.run("systemctl reload nftables")
    authority = front.run("muster ingress ca")
    sites = [Website(front.address, name=x, authority=authority, timeout_s=20.0) for x in NAMES]
    until(lambda: all(map(answers, sites)), "the sites do not answer")

    containers = back.run("podman ps --quiet")
    for firewall in FIREWALLS:
        back.run(firewall.start)
        until(lambda x=firewall: back.succeeds(x.is_closed), "the firewall stays open")
        assert_reach(pair, sites)
        ledger, ended = visits_during(back, firewall.reload, sites)
        troubled = [x for x in ledger if x.error or x.ended - x.began > USUAL_S]
        lab.report(f"{firewall.reload}: {ledger.summary()}")
        assert [x for x in troubled if x.ended > ended + RECOVERY_S] == []
        back.run(firewall.is_closed)
        assert_reach(pair, sites)
        assert doctors_finding(back)["verdict"] == "OK"
        assert back.run("podman ps --quiet") == containers
        back.run(firewall.stop)
        assert_reach(pair, sites)

    # A restart loses no request, although there is no health check.
    ledger, _ = visits_during(front, "muster restart shop", sites)
    assert ledger.failed() == []

    back.configure("worker", route_sources=[lab.address])
    back.run("systemctl reload muster-worker")
    assert [answers(Website(*address)) for address in routed(back)] == [True, True]

    back.run("systemctl stop muster-worker")
    assert "ip muster" not in back.run("nft list tables")
    assert "MUSTER" not in back.run("iptables-save")


def doctors_finding(host):
    (finding,) = (x for x in host.json("muster doctor")["findings"] if x["check"] == "firewall")
    return finding


def routed(host):
    routes = host.json("muster routes")["routes"]
    return [(backend["host"], backend["port"]) for row in routes for backend in row["backends"]]


def answers(site):
    try:
        return site.get("/").text == "hello\n"
    except ERRORS:
        return False


def assert_reach(pair, sites):
    """The containers get out, the visitor gets in, and the outsider only to the published port."""
    front, back = pair
    outward = f"wget -qO- http://{front.address}{HEALTH_PATH}"
    for name, command in (
        ("shop-0", outward),
        ("wiki-0-web", outward),
        ("wiki-0-web", "nslookup -type=a web."),
    ):
        inside = f"podman exec muster-{name} timeout 3 {command}"
        until(lambda x=inside: back.succeeds(x), f"in {name}, {command} fails", 30)
    for site in (*sites, Website(back.address, PUBLISHED)):
        assert site.get("/").text == "hello\n"

    template = "{{range .NetworkSettings.Networks}}{{.IPAddress}}{{end}}"
    inner = back.run(f"podman inspect --format '{template}' muster-shop-0 muster-wiki-0-web")
    closed = [*routed(back), *((address, 80) for address in inner.split())]
    assert each(closed, lambda x: answers(Website(*x, timeout_s=2.0))) == [False] * 4, closed


def visits_during(host, command, sites):
    """Visit the sites during a command, and for a while after it. Also returns when it ended."""
    ledger = Ledger()
    with contextlib.ExitStack() as stack:
        for name, site in zip(NAMES, sites, strict=True):
            visitor = Visitor(lambda _, x=site: x.get("/").text, name, ledger, threads=2)
            stack.enter_context(visitor)
        host.run(command)
        ended = time.time()
        until(lambda: ledger.since(ended + RECOVERY_S + USUAL_S), "the visitors hang")
    assert {request.answer for request in ledger.acknowledged()} == {"hello\n"}
    return ledger, ended
