"""Three hosts and a laptop follow examples/web-stack/README.md, and must print what it shows.

Meanwhile, a customer outside the hosts places orders over TLS, and trusts only the root certificate
that the page exports. After each section, the database is compared with the customer's ledger.
"""

import itertools
import time

from acceptance.page_reader import Reader, sections
from hostkit import images
from hostkit.ledger import Period
from hostkit.network import NETWORK
from hostkit.visitor import Website
from hostkit.waiting import until
from systemd.page_images import IMAGES

NAME = "shop.example.org"
ADDRESS = f"{NETWORK}.100"
FAILOVER_S = 90.0
LOSS_S = 35.0
"""The time between two snapshots, and the time that one takes."""

VARYING = r"\bweb\d\b|[\d.]+ (?:s|ms|min|[KM]iB)\b|\d{4}-\d\d-\d\d(?:T\d+Z| [\d:]+)?|\b\d\d:[\d:]+"
"""Hosts, durations, sizes and times: they differ from run to run."""

PROGRESS = r"^muster: shop: .*\n|(?:\n\x1b\[2K.*)*\n\x1b\[2K"
"""Lines that depend on how long a step takes, and the line that a terminal overwrites."""

UNPINNED = r"^\S+ is not pinned to a digest: .*\n"
"""Unlike a reader's hosts, these have no registry."""


def test_the_web_stack_does_what_its_page_shows(lab):
    cluster = lab.booted(["web1", "web2", "web3"])
    (laptop,) = lab.booted(["laptop"], package=False)
    laptop.write("/root/.curlrc", f"resolve = {NAME}:443:{ADDRESS}\nmax-time = 10\n")
    cluster.form()
    images.load(cluster, *IMAGES)
    reader = Reader(lab, cluster, ignored=f"{PROGRESS}|{UNPINNED}", varying=VARYING)
    preparation, start, *changes = sections("examples/web-stack/README.md")

    def type_command(step):
        host = laptop if step.host == laptop.name else cluster.named(step.host)
        reader.type(host if host.is_up else cluster.up, step)

    def holder():
        return cluster.named(ledger.next_answer(within_s=FAILOVER_S).answer.text.split()[0])

    assert not list(reader.steps(preparation))
    cluster.run_everywhere("systemctl enable muster-worker && systemctl restart muster-worker")
    for step in reader.steps(start):
        type_command(step)
    root = (reader.directory / "root.crt").read_text()
    site = Website(ADDRESS, name=NAME, authority=root, timeout_s=3.0)  # longer than a freeze
    ledger = lab.visit(lambda token: site.post(f"/orders/{token}"), tokens=itertools.count())
    ledger.next_answer()
    may_be_lost = []

    for section in changes:
        began, dead = time.time(), None
        for step in reader.steps(section):
            now = time.time()
            if step.loses:  # whichever host the page names, the one with the stack dies
                dead = holder()
                dead.cut_power()
                may_be_lost.append(Period("", now - LOSS_S, time.time()))
                assert holder() is not dead
                # The page lets its reader wait. The site answers before its next health check.
                until(lambda: "running" in cluster.run("muster ps"), "it is not healthy")
                continue
            type_command(step)
            if step.command.startswith("muster backup /"):
                backup_began, newer = now, ledger.next_answer()
            elif step.command == "muster stop shop":
                may_be_lost.append(Period("", backup_began, time.time()))
        if dead:
            dead.boot()
            cluster.await_healthy()

        ledger.next_answer()
        orders = ledger.acknowledged()
        kept = set(map(int, site.get("/orders").text.split()))
        assert not orders.lost(kept, may_be_lost)
        figures = f"outage {ledger.gap_s(began):.1f} s, {len(orders.lost(kept))} orders lost so far"
        lab.report(f"{section.splitlines()[0]}: {figures}")

    assert newer.token not in kept, "it has an order that is newer than the backup"
    versions_and_schemas = {tuple(each.answer.text.split()[1:]) for each in orders}
    assert versions_and_schemas == {("7", "1"), ("8", "1")}
    assert len({each.answer.certificate for each in orders}) == 1
