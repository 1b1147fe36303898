"""`muster hosts upgrade` takes a busy cluster from the last release to this one."""

import itertools
import shlex
from pathlib import Path

import pytest

from hostkit import packages
from hostkit.booted import SHARED
from hostkit.ledger import Period
from hostkit.network import NETWORK
from hostkit.visitor import Visitor, Website
from systemd.admin import installed
from systemd.servers import Laptop
from testkit.releases import RELEASES

INGRESS, DATABASE = f"{NETWORK}.80", f"{NETWORK}.90"
ALLOWED = (
    f"--allow-data /srv --allow-address {INGRESS}/24 --allow-address {DATABASE}/24"
    " --allow-user postgres"
)
SITE = f"/usr/bin/python3 -c {shlex.quote(Path(__file__).with_name('hosts_site.py').read_text())}"
MOVE_S = 15.0
"""A request may fail for so long before and after an address changes its host."""
PSQL = "muster postgres psql db -- shop -Atc"
NOTES = """\
import muster

class Notes(muster.Agent):
    keyed = True

    @muster.action
    def write(self, text: str) -> None:
        self.entries["text"] = text

    @muster.action(read_only=True)
    def read(self) -> str:
        return self.entries["text"]
"""


def start_site(cluster):
    """`shop` has a volume and a database, and `pages` runs on all hosts."""
    shop, pages = (
        f"--route {name}.internal:{port} --health http://127.0.0.1:{port}/ --stop-after 60 "
        f"-- {SITE} {port}"
        for name, port in (("shop", 8001), ("pages", 8002))
    )
    cluster.form(f"--worker {ALLOWED}")
    cluster.up.write("/root/notes.py", NOTES)
    for command in (
        f"muster ingress enable --everywhere --address {INGRESS}/24",
        f"muster postgres create db --address {DATABASE}/24",
        "muster postgres add db shop --for shop",
        f"{PSQL} 'SET ROLE shop; CREATE TABLE tokens (token text)'",
        f"muster run --name shop --data /srv/shop {shop}",
        f"muster run --name pages --replicas 3 {pages}",
        "muster run /root/notes.py",
    ):
        cluster.run(command)


def moves(holders, service):
    """The times around each change of an address's host."""
    changes = (b.ended for a, b in itertools.pairwise(holders) if a.answer != b.answer)
    return [Period(service, at - MOVE_S, at + MOVE_S) for at in changes]


@pytest.mark.soak
def test_an_upgrade_loses_no_write_and_the_earlier_exports_open(lab):
    laptop = Laptop(lab)
    cluster = laptop.rent("abc", package=packages.released(RELEASES[-1]))
    start_site(cluster)
    options = {"authority": cluster.run("muster ingress ca"), "timeout_s": 120}
    shop, pages = (Website(INGRESS, name=f"{x}.internal", **options) for x in ("shop", "pages"))
    for site in (shop, pages):  # the first request orders its certificate
        with Visitor(lambda _, site=site: site.get("/")) as first:
            first.next_answer()
    shop.post("/exported")
    cluster.run(
        f"""set -e; cd {SHARED}; muster call notes/a write text=exported
        muster state export notes >notes.jsonl; muster data export shop shop.tar.gz
        muster call notes/a write text=later"""
    )
    before = installed(cluster.up)

    def holders_of(address):
        return lab.visit(lambda _: [host.has_address(address) for host in cluster])

    ingress, primary = holders_of(INGRESS), holders_of(DATABASE)
    with (
        Visitor(lambda token: shop.post(f"/{token}").text, "write", interval_s=0.2) as ledger,
        Visitor(lambda _: pages.get("/").text, "read", ledger, interval_s=0.2),
    ):
        laptop.run("muster hosts setup a b c --yes")
        laptop.run(f"muster hosts upgrade {laptop.package(packages.current())} --yes")
        ledger.next_answer("write")

    for service in ("write", "read"):
        lab.report(f"{service}: {ledger.of(service).summary()}")
    for request in ledger.failed():
        lab.report(repr(request))
    assert before not in map(installed, cluster)
    assert not ledger.failed(
        [*moves(ingress, "read"), *moves(ingress, "write"), *moves(primary, "write")]
    )
    for kept in (shop.get("/tokens").text, cluster.run(f"{PSQL} 'TABLE tokens'")):
        assert not ledger.of("write").lost(kept.split())
    assert "later" in cluster.run("muster call notes/a read")

    cluster.run(f"muster state import notes {SHARED}/notes.jsonl --replace")
    assert "exported" in cluster.run("muster call notes/a read")
    cluster.run(f"muster stop shop && muster data import shop {SHARED}/shop.tar.gz")
    assert shop.get("/tokens").text.split() == ["exported"]
