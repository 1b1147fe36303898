"""Routes and published ports beside nftables, ufw, firewalld and Docker, in turn.

One host runs the ingress. The other has the firewall, a single container and a group. This process
is the visitor, and also the outsider who tries the containers' ports.
"""

from __future__ import annotations

import http.client
import json
import socket
import ssl
import subprocess
import threading
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

from muster_protocol.programs.ingress import HEALTH_PATH
from systemd import images, release, stack_hosts
from systemd.cluster import each, install
from systemd.containers import NETWORK, Container, join_bridge
from systemd.journey import CONFIG, READY_S, expect
from systemd.report import Report

PACKAGES: Final = ("caddy", "haproxy", "nftables", "ufw", "firewalld", "docker.io")
DOCKER: Final = ("docker.service", "docker.socket", "containerd.service")
MASKED: Final = ("caddy.service", "haproxy.service", "firewalld.service", *DOCKER)

RECOVERY_S_MAX: Final = 5.0
REQUEST_TIMEOUT_S: Final = 20.0
VISIT_INTERVAL_S: Final = 0.2

ALLOWED: Final = f"""\
{images.ALLOWED}users = ["muster-agents", "muster-ingress"]
data = ["/var/lib/muster-ingress"]
"""

NAMES: Final = ("shop.test", "wiki.test")
PUBLISHED: Final = 8081
SERVER: Final = f"""\
image = "{images.IMAGE}"
command = ["sh", "-c", "echo hello >/index.html; exec httpd -f -h /"]
stop-after = "1s"
"""
SITES: Final = f"""
[shop]
on = ["n3"]
route = "shop.test:80"
{SERVER}
[wiki]
on = ["n3"]
network = "private"
[[wiki.members]]
name = "web"
route = "wiki.test:80"
port.http = "{PUBLISHED}:80"
{SERVER}
"""

NFTABLES: Final = """\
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


POLICY_DROPS: Final = "iptables -S FORWARD | grep -x -- '-P FORWARD DROP'"
FIREWALLS: Final = {
    "nftables": Firewall(
        "systemctl start nftables",
        "nft list chain inet filter forward | grep 'policy drop'",
        "systemctl reload nftables",
        "systemctl stop nftables",
    ),
    "ufw": Firewall(
        "ufw allow 7411 && ufw --force enable", POLICY_DROPS, "ufw reload", "ufw disable"
    ),
    "firewalld": Firewall(
        "firewall-offline-cmd --add-port=7411/tcp --add-port=7411/udp"
        " && systemctl unmask firewalld && systemctl start firewalld",
        "nft list chain inet firewalld filter_FORWARD | grep 'reject with'",
        "firewall-cmd --reload",
        "systemctl stop firewalld",
    ),
    "Docker": Firewall(
        # Docker sets the policy only if it is the first to enable forwarding, as after a boot.
        f"systemctl unmask {' '.join(DOCKER)}"
        " && echo 0 >/proc/sys/net/ipv4/ip_forward && systemctl start docker",
        POLICY_DROPS,
        "systemctl restart docker",
        f"systemctl stop {' '.join(DOCKER)}",
    ),
}


def firewalls(report: Report, hosts: Sequence[Container], package: Path) -> None:
    """Run all steps. Errors: Failed."""
    step = report.step
    front, back = hosts
    join_bridge()
    step("boot two hosts", lambda: each(hosts, _boot))
    step("install the package on each", lambda: each(hosts, lambda host: install(host, package)))
    step("muster init and muster join", lambda: _join(front, back))
    step("the ingress on one host", lambda: _enable_ingress(front, back))
    step("a forward chain drops: the other refuses the sites", lambda: _refuse(back))
    step("with the doctor's rules, it serves them", lambda: _follow_doctor(front, back))
    for name, firewall in FIREWALLS.items():
        step(name, partial(_beside, firewall, front, back))
    step("a restart without a health check loses no request", lambda: _restart(front))
    step("route_sources admits the outsider", lambda: _admit_outsider(back))
    step("a stopped worker leaves no rule", lambda: _leave_nothing(back))


def with_own_package(report: Report, machines: Sequence[Container], wheels: Path) -> None:
    """Run all steps on another release of Debian, for which one machine builds the package first.
    Errors: Failed."""
    builder, *hosts = machines
    builder.share(wheels, "/srv/wheels")
    _boot(builder)
    report.step("make deb", lambda: release.make(builder, "deb"))
    builder.power_off()
    firewalls(report, hosts, *builder.upper.glob("root/muster/dist/*.deb"))


def _boot(host: Container) -> None:
    for unit in MASKED:
        host.write(f"/etc/systemd/system/{unit}", "")
    host.write("/etc/resolv.conf", f"nameserver {NETWORK}.1\n")
    stack_hosts.add_podman_disk(host)
    stack_hosts.boot(host)


def _join(front: Container, back: Container) -> None:
    result = json.loads(front.run("muster init --json"))
    back.run(f"echo {result['secret']} | {result['join']}")


def _enable_ingress(front: Container, back: Container) -> None:
    # Like a host with several addresses, it does not connect from the cluster's by default.
    front.run(f"ip address add {NETWORK}.200/24 dev host0")
    front.run(f"ip route add {back.address} dev host0 src {NETWORK}.200")
    each((front, back), lambda host: stack_hosts.allow(host, ALLOWED))
    back.run(images.MAKE_IMAGE)
    front.run(f"muster ingress enable --listen {front.address} --on {front.name} --internal '*'")
    subprocess.run(["ip", "route", "add", "10.88.0.0/15", "via", back.address], check=True)


def _refuse(back: Container) -> None:
    back.write("/etc/nftables.conf", NFTABLES.format(forward=""))
    back.run("systemctl start nftables")
    back.write("/root/sites.toml", SITES)
    back.run("muster apply /root/sites.toml --yes", code=1)
    for name in ("shop", "wiki"):
        says = lambda name=name: "inet filter forward" in back.run(f"muster explain {name}")  # noqa: E731 (binds the loop variable)
        back.until(says, READY_S, f"muster explain {name} does not name the chain")
    expect(not back.run("podman ps --quiet"), "a container runs")


def _doctor(host: Container) -> dict[str, str]:
    findings = json.loads(host.run("muster doctor --json", code=None))["findings"]
    return next(finding for finding in findings if finding["check"] == "firewall")


def _follow_doctor(front: Container, back: Container) -> None:
    rules = _doctor(back)["fix"].partition(": ")[2]
    rules += f"; ct status dnat meta l4proto tcp ct original proto-dst {PUBLISHED} accept"
    back.write("/etc/nftables.conf", NFTABLES.format(forward=rules))
    back.run("systemctl reload nftables")
    back.until(lambda: all(_visit(front, name) for name in NAMES), 2 * READY_S, "no site")


def _beside(firewall: Firewall, front: Container, back: Container) -> str:
    containers = back.run("podman ps --quiet")
    back.run(firewall.start)
    is_closed = f"{firewall.is_closed} && echo closed"
    back.until(lambda: back.run(is_closed, code=None).endswith("closed\n"), READY_S, "it is open")
    _check_reach(front, back)
    visits, ended = _visits_during(front, back, firewall.reload)
    # After the last visit that failed or had to wait, the sites answer as usual.
    troubled = [x.ended for x in visits if not x.is_answered or x.ended - x.began > 1]
    recovery_s = max([ended, *troubled]) - ended
    failed = sum(not visit.is_answered for visit in visits)
    summary = f"back {recovery_s:.1f} s after a reload; {failed} of {len(visits)} requests failed"
    expect(recovery_s <= RECOVERY_S_MAX, summary)
    back.run(firewall.is_closed)
    _check_reach(front, back)
    finding = _doctor(back)
    expect(finding["verdict"] == "OK", f"the doctor says: {finding}")
    expect(back.run("podman ps --quiet") == containers, "a container has restarted")
    back.run(firewall.stop)
    _check_reach(front, back)
    return f"the visitor is served, the outsider is not; {summary}"


def _check_reach(front: Container, back: Container) -> None:
    outward = f"wget -qO- http://{front.address}{HEALTH_PATH}"
    for name, command in (
        ("shop-0", outward),
        ("wiki-0-web", outward),
        ("wiki-0-web", "nslookup -type=a web."),
    ):
        inside = f"podman exec muster-{name} busybox timeout 3 busybox {command} && echo works"
        works = lambda inside=inside: back.run(inside, code=None).endswith("works\n")  # noqa: E731 (binds the loop variable)
        back.until(works, READY_S, f"in {name}, {command} fails")
    expect(all(_visit(front, name) for name in NAMES), "a site does not answer")
    expect(_get((back.address, PUBLISHED)), "the published port does not answer")
    template = "{{range .NetworkSettings.Networks}}{{.IPAddress}}{{end}}"
    inner = back.run(f"podman inspect --format '{template}' muster-shop-0 muster-wiki-0-web")
    closed = [*_routed(back), *((address, 80) for address in inner.split())]
    expect(len(closed) == 2 * len(NAMES), f"the containers have only {closed}")
    with ThreadPoolExecutor(len(closed)) as pool:
        reached = list(pool.map(partial(_get, timeout_s=2), closed))
    expect(not any(reached), f"of {closed}, the outsider reaches {reached}")


def _routed(host: Container) -> list[tuple[str, int]]:
    routes = json.loads(host.run("muster routes --json"))["routes"]
    return [(backend["host"], backend["port"]) for row in routes for backend in row["backends"]]


def _restart(front: Container) -> str:
    visits, _ = _visits_during(front, front, "muster restart shop")
    failed = sum(not visit.is_answered for visit in visits)
    expect(not failed, f"{failed} of {len(visits)} requests have failed")
    return f"{len(visits)} requests"


def _admit_outsider(back: Container) -> None:
    back.write(CONFIG, back.read(CONFIG) + f'route_sources = ["{NETWORK}.1"]\n')
    back.run("systemctl reload muster-worker")
    expect([_get(address) for address in _routed(back)] == [True, True], "it is not admitted")


def _leave_nothing(back: Container) -> None:
    back.run("systemctl stop muster-worker")
    rules = back.run("nft list tables; iptables-save")
    expect("ip muster" not in rules and "MUSTER" not in rules, f"these are left: {rules}")


class Visit(NamedTuple):
    began: float
    is_answered: bool
    ended: float


def _visits_during(front: Container, host: Container, command: str) -> tuple[list[Visit], float]:
    """Visit the sites during a command, and for a while after it. Also returns when it ended."""

    def visit(name: str) -> Visit:
        return Visit(time.monotonic(), _visit(front, name), time.monotonic())

    def run() -> float:
        host.run(command)
        return time.monotonic()

    visits = []
    with ThreadPoolExecutor(256) as pool:
        ended = pool.submit(run)
        while not ended.done() or time.monotonic() < ended.result() + RECOVERY_S_MAX + 1:
            visits += [pool.submit(visit, name) for name in NAMES]
            threading.Event().wait(VISIT_INTERVAL_S)
    return [future.result() for future in visits], ended.result()


def _visit(front: Container, name: str) -> bool:
    return _get((front.address, 443), name)


def _get(address: tuple[str, int], name: str = "", *, timeout_s: float = REQUEST_TIMEOUT_S) -> bool:
    """Whether a site answers there; by HTTPS if it has a `name`."""
    connection = http.client.HTTPConnection(name or address[0])
    try:
        connection.sock = socket.create_connection(address, timeout_s)
        if name:
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
            context.check_hostname = False
            context.verify_mode = ssl.CERT_NONE
            connection.sock = context.wrap_socket(connection.sock, server_hostname=name)
        connection.request("GET", "/")
        return connection.getresponse().read() == b"hello\n"
    except (OSError, http.client.HTTPException):
        return False
    finally:
        connection.close()
