"""Faults hit a group of a mount, Redis and nginx with one address, on three booted hosts.

The hosts share a directory as they would a NAS. A client writes to Redis, and reads a page of
nginx, through the address. Ten times a second, the processes, mounts and addresses of all hosts are
inspected. Nothing may be on two hosts, no confirmed write may be lost, and the group must return.
"""

import contextlib
import socket
import time

import pytest

from acceptance.group_judge import doubled, forgetful
from hostkit import faults
from hostkit.network import NETWORK
from hostkit.systems import MINIMAL
from hostkit.visitor import Visitor, Website
from hostkit.waiting import until

ADDRESS = f"{NETWORK}.200"
PLACE = "/srv/shop"
UNITS = ["srv-shop.mount", "redis-server.service", "nginx.service"]
BACK_S = 150.0
"""The group has to be back within this time. After a stop by hand, the worker waits for 60 s."""
LATEST_S = 15.0
"""No fault takes longer to be noticed: a worker that hangs ends with its lease, after 8 s."""
STEADY_S = 3.0
REPLY_TIMEOUT_S = 0.5

FILES = {
    "/etc/systemd/system/srv-shop.mount": f"""
[Mount]
What=/shared/shop
Where={PLACE}
Type=none
Options=bind
""",
    "/etc/systemd/system/redis-server.service.d/shop.conf": f"""
[Service]
ExecStart=
ExecStart=/usr/bin/redis-server --supervised systemd --daemonize no --dir {PLACE} \\
  --appendonly yes --protected-mode no --bind 0.0.0.0
ReadWritePaths=-{PLACE}
""",
    "/etc/nginx/sites-available/default": f"server {{ listen 80; root {PLACE}; }}",
    "/root/shop.toml": f"""
[shop]
units = {UNITS}
address = "{ADDRESS}/24"
health = "http://127.0.0.1/index.html"
stop-after = "20s"
""",
}


def parts_on(host):
    """The members and the address, as far as this host's kernel has them."""
    found = {"address"} if host.has_address(ADDRESS) else set()
    processes = []
    with contextlib.suppress(OSError):  # the host has lost its power
        processes = list(host.path("/proc").glob("[0-9]*"))
        if f" {PLACE} " in host.read("/proc/1/mountinfo"):
            found.add("mount")
    for process in processes:
        with contextlib.suppress(OSError):  # it has ended
            _, name, state, *_ = (process / "stat").read_text().split()
            if name in ("(nginx)", "(redis-server)") and state != "Z":
                found.add(name.strip("()"))
    return found


def increment(_):
    """Returns the new value of a counter."""
    with socket.create_connection((ADDRESS, 6379), REPLY_TIMEOUT_S) as redis:
        redis.sendall(b"INCR orders\r\n")
        return int(redis.recv(4_096).removeprefix(b":"))


@pytest.fixture(scope="module")
def cluster(shared_lab):
    (shared_lab.shared / "shop").mkdir()
    (shared_lab.shared / "shop").chmod(0o777)
    (shared_lab.shared / "shop/index.html").write_text("welcome")
    hosts = shared_lab.booted(system=MINIMAL.having("redis-server", "nginx-light"))
    hosts.form()
    for host in hosts:
        for path, text in FILES.items():
            host.write(path, text)
        host.configure("worker", units=UNITS, addresses=[f"{ADDRESS}/24"])
    hosts.run_everywhere("systemctl daemon-reload; systemctl enable --now muster-worker")
    hosts.run("muster apply /root/shop.toml --yes")
    return hosts


@pytest.fixture(scope="module")
def ledger(shared_lab, cluster):
    site = Website(ADDRESS, timeout_s=REPLY_TIMEOUT_S)
    requests = shared_lab.visit(increment, "redis", errors=(OSError, ValueError))
    return shared_lab.visit(lambda _: site.get("/index.html").text, "nginx", requests)


def command(text):
    return faults.Fault(text, lambda host: host.run(text), lambda _: None)


SHORT = (
    faults.POWER_CUT,
    faults.PARTITION,
    faults.DRAIN,
    command("systemctl kill -s KILL redis-server"),
)
LONG = (
    "muster move shop",
    "systemctl kill --kill-whom=main -s KILL muster-worker",
    "systemctl kill --kill-whom=main -s STOP muster-worker",
    "systemctl restart muster-worker",
    "systemctl kill -s STOP nginx",
    "systemctl stop nginx",
    f"umount --lazy {PLACE}",
)


@pytest.mark.parametrize(
    "fault", [*SHORT, *(pytest.param(command(x), marks=pytest.mark.soak) for x in LONG)], ids=str
)
def test_the_group_returns_on_one_host_with_all_writes(shared_lab, cluster, ledger, fault):
    def look():
        return [(part, host) for host in cluster for part in parts_on(host)]

    def is_back():
        """It has worked for a while since its last failure, or the clients notice none."""
        now, failures = time.time(), [x.ended for x in ledger.failed() if x.ended > began]
        return now > (max(failures) + STEADY_S if failures else began + LATEST_S)

    for _ in range(shared_lab.size(1, 2)):
        ledger.next_answer("redis")
        (holder,) = {host for _, host in look()}
        assert parts_on(holder) == {"mount", "redis-server", "nginx", "address"}
        with Visitor(lambda _: doubled(look), errors=()) as looks:
            began = time.time()
            with fault(holder):
                until(is_back, "the group is not back", BACK_S)
                assert ledger.next_answer("nginx").answer == "welcome"
            cluster.await_healthy()
            looks.next_answer()
        assert [each for each in looks if each.answer] == []
        assert not forgetful(ledger.of("redis"))
        outage_s = max(ledger.of(service).gap_s(began) for service in ("redis", "nginx"))
        shared_lab.report(f"back after {outage_s:.1f} s")
