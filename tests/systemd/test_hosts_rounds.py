"""`muster hosts reboot`, `upgrade` and `replace`, while visitors use a site."""

import contextlib
import json
import shlex
import tomllib
from pathlib import Path

import pytest

from hostkit import packages
from hostkit.network import NETWORK
from hostkit.visitor import Visitor, Website
from hostkit.waiting import until
from systemd.admin import installed
from systemd.servers import Laptop

ADDRESS = f"{NETWORK}.80"
ALLOWED = f"--allow-data /srv --allow-address {ADDRESS}/24"
SITE = f"/usr/bin/python3 -c {shlex.quote(Path(__file__).with_name('hosts_site.py').read_text())}"
BOOT = "/proc/sys/kernel/random/boot_id"


@pytest.fixture(scope="module")
def laptop(shared_lab):
    """`shop` has a volume and a database. `pages` needs all hosts, and `pinned` the first one."""
    laptop = Laptop(shared_lab)
    laptop.rent("abc")
    shop, pages = (
        f"--route {name}.internal:{port} --health http://127.0.0.1:{port}/ --stop-after 60 "
        f"-- {SITE} {port}"
        for name, port in (("shop", 8001), ("pages", 8002))
    )
    for command in (
        f"hosts setup root@a root@b ops@c {ALLOWED} {laptop.package(packages.current())} --yes",
        f"ingress enable --everywhere --address {ADDRESS}/24 --access-log",
        "postgres create db --proxy",
        "postgres add db shop --for shop",
        "postgres psql db -- shop -c 'SET ROLE shop; CREATE TABLE tokens (token text)'",
        f"run --name shop --data /srv/shop {shop}",
        f"run --name pages --replicas 3 {pages}",
        "run --name pinned --on a -- sleep 1d",
    ):
        laptop.run(f"muster {command}")
    return laptop


def site(laptop, name, **options):
    """It has a browser's patience."""
    authority = laptop.run("muster ingress ca")
    times = {"timeout_s": 120, "connect_timeout_s": 30}
    return Website(ADDRESS, name=f"{name}.internal", authority=authority, **times, **options)


def json_of(laptop, command):
    return json.loads(laptop.run(f"muster {command} --json 2>/dev/null", code=None))


def protection(laptop):
    (database,) = json_of(laptop, "postgres status")["databases"]
    volumes = json_of(laptop, "data")["programs"]
    programs = json_of(laptop, "ps")["programs"]
    return {
        "voters": json_of(laptop, "status")["voters_reachable"],
        "servers": sorted(each["replication"] for each in database["servers"]),
        "replicas": {x["name"]: sum(bool(y["mark"][0]) for y in x["hosts"]) > 1 for x in volumes},
        "running": {x["name"]: [y["state"] for y in x["copies"]] for x in programs},
    }


@contextlib.contextmanager
def visited(lab, laptop):
    """One visitor writes, one keeps its connection, and one sends slow requests."""
    shop, pages = site(laptop, "shop"), site(laptop, "pages")
    for each in (shop, pages):  # the first request orders its certificate
        with Visitor(lambda _, each=each: each.get("/")) as ledger:
            ledger.next_answer()
    before = protection(laptop)
    with (
        contextlib.closing(site(laptop, "pages", keeps_alive=True)) as kept,
        Visitor(lambda token: shop.post(f"/{token}").text, "write", interval_s=0.2) as ledger,
        Visitor(lambda _: kept.get("/").text, "kept", ledger, interval_s=0.5),
        Visitor(lambda _: pages.get("/3").text, "slow", ledger, interval_s=1.0),
    ):
        yield
    lab.report(f"{ledger.summary()}; {len(ledger.of('write'))} writes")
    assert not ledger.failed()
    rows = laptop.run("muster postgres psql db -- shop -Atc 'TABLE tokens'")
    for kept_tokens in (shop.get("/tokens").text, rows):
        assert not ledger.of("write").lost(kept_tokens.split())
    logged = laptop.run("muster requests shop --since 1h 2>/dev/null").splitlines()
    assert not ledger.of("write").lost([line.rpartition("/")[2] for line in logged])
    assert protection(laptop) == before


def test_a_rolling_reboot_costs_no_request(shared_lab, laptop):
    before = {each: each.read(BOOT) for each in laptop.servers}
    with visited(shared_lab, laptop):
        steps = ": drain, and reboot", "waiting for its return", "everything serves again"
        laptop.interrupt("muster hosts reboot --yes", *steps)
    for server, boot in before.items():
        assert server.read(BOOT) != boot
        assert len(server.json("journalctl --list-boots -o json #")) == 2
    assert "no host needs it" in laptop.run("muster hosts reboot --if-needed")


def test_an_upgrade_costs_no_request(shared_lab, laptop):
    before = installed(laptop.servers[0])
    upgrade = f"muster hosts upgrade {laptop.package(packages.current(2))} --yes"
    with visited(shared_lab, laptop):
        laptop.interrupt(upgrade, ": get muster", ": drain, upgrade", "everything serves again")
    assert before not in map(installed, laptop.servers)
    laptop.run("muster hosts check")
    assert "already" in laptop.run(upgrade)
    older = f"muster hosts upgrade {laptop.package(packages.current(1))} --yes"
    assert "which is newer than" in laptop.run(older, code=1)


def test_a_daemon_that_does_not_start_ends_an_upgrade_which_can_be_repeated(laptop):
    _, b, _ = laptop.servers
    before = protection(laptop)
    upgrade = f"muster hosts upgrade {laptop.package(packages.current(2))} --yes"
    b.write("/run/systemd/system/musterd.service.d/broken.conf", "[Service]\nExecStartPre=false\n")
    b.run("systemctl daemon-reload; touch /var/lib/dpkg/info/muster.md5sums")  # it is outdated
    assert "b: " in laptop.run(upgrade, code=1).splitlines()[-2]
    b.run("rm -r /run/systemd/system/musterd.service.d; systemctl daemon-reload")
    b.run("systemctl stop musterd")
    assert "b: start the daemon" in laptop.run(upgrade)
    assert protection(laptop) == before


def test_a_round_goes_on_after_the_reboot_of_a_jump_host(laptop):
    config = f"Host b\nProxyJump a\nHostName {laptop.servers[1].address}\nHostKeyAlias b\n"
    laptop.host.write("/root/.ssh/config", config)
    assert "rebooted: a\n" in laptop.run("muster hosts reboot a --yes")
    laptop.host.run("rm /root/.ssh/config")


@pytest.mark.soak
def test_a_host_is_replaced_by_itself_only_after_it_is_reinstalled(laptop):
    a, b, _ = laptop.servers
    entry = tomllib.loads(laptop.host.read("/root/hosts.toml"))["hosts"]["b"]
    replace = f"muster hosts replace b {entry['ssh']} {laptop.package(packages.current(2))} --yes"
    before = protection(laptop)
    b.run("systemctl stop musterd")
    assert "musterd is down or disabled on b" in laptop.run("muster hosts reboot --yes", code=1)
    assert "b is not reinstalled" in laptop.run(replace, code=1)

    b.run("apt-get purge -y muster")
    laptop.interrupt(replace, "b: forget it", "b: join the cluster")
    assert protection(laptop) == before
    assert a.json("muster status")["members_alive"] == len(laptop.servers)


def test_a_replacement_that_cannot_finish_does_not_begin(laptop):
    a, *_ = laptop.servers
    a.run("muster stop db")
    assert "db is stopped" in laptop.run("muster hosts replace b ops@c --yes", code=1)
    a.run("muster start db")
    a.run("muster run --name solo --data /srv/solo --data-replicas 0 --prefer b -- sleep 1d")
    a.run("muster stop solo")
    assert "only b has the volume" in laptop.run("muster hosts replace b ops@c --yes", code=1)
    a.run("muster rm solo")


def test_a_host_that_does_not_return_ends_the_round_and_is_replaced(shared_lab, laptop):
    """It has the primary and the volume."""
    laptop.run("muster rm pinned")
    shop = site(laptop, "shop")
    with Visitor(lambda token: shop.post(f"/{token}").text) as ledger:
        ledger.next_answer()
    primary = json_of(laptop, "postgres status")["databases"][0]["primary"]
    if json_of(laptop, "data")["programs"][-1]["node"] != primary:
        laptop.run(f"muster move shop --to {primary}")
    laptop.run("muster data sync shop")
    until(lambda: protection(laptop)["replicas"]["shop"], "shop has no replica")
    before = protection(laptop)
    (dead,) = (each for each in laptop.servers if each.name == primary)
    dead.cut_power()
    assert f"muster hosts replace {primary}" in laptop.run("muster hosts reboot --yes", code=1)

    (new,) = laptop.rent("d")
    replace = f"muster hosts replace {primary} root@d {laptop.package(packages.current(2))} --yes"
    laptop.interrupt(
        replace, "d: join the cluster", "d: take over the server", f"{primary}: forget"
    )
    assert protection(laptop) == before
    laptop.run("muster hosts check")
    assert f"[hosts.{primary}]" not in laptop.host.read("/root/hosts.toml")
    assert not ledger.lost(shop.get("/tokens").text.split())
    assert not ledger.lost(
        laptop.run("muster postgres psql db -- shop -Atc 'TABLE tokens'").split()
    )

    laptop.servers.remove(new)  # so it stays off
    others = {each: each.read(BOOT) for each in laptop.servers if each.is_up}
    laptop.host.run(f"kill -9 {laptop.start('muster hosts reboot d --yes', 'for its return')}")
    assert "d has not returned" in laptop.run("muster hosts reboot --wait 10 --yes", code=1)
    assert {each: each.read(BOOT) for each in others} == others
    new.finish_reboot()
    assert "rebooted: d\n" in laptop.run("muster hosts reboot d --yes")
