"""Back up a cluster under load, cut the power of all its hosts, and restore it on three new ones.

It has the group of `stack`, and the store, the agent and the queue of `workload`. Their clients
write during the backup. Each write that was acknowledged before it began must come back.
"""

from __future__ import annotations

import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final

from systemd import debian_images, stack, workload
from systemd.cluster import each, install
from systemd.containers import Container
from systemd.debian_images import APPLICATION, POSTGRES
from systemd.journey import READY_S, SECRET, expect, is_healthy
from systemd.report import Report
from systemd.stack_hosts import ALLOWED, add_podman_disk, allow, boot, set_up_hosts

IMAGES: Final = (POSTGRES, APPLICATION)
KINDS: Final = ("store", "agent", "queue")
VAULT: Final = "/mnt/vault"
WRITES: Final = 100
"""Each client has made this many before the backup."""

FILL: Final = """
create table filler as select n, repeat(md5(n::text), 30) body from generate_series(1, 120000) n
"""
CHECKSUM: Final = "select count(*), sum(hashtext(body)) from filler"


def restore(report: Report, hosts: Sequence[Container], package: Path) -> None:
    """Run all steps. Errors: Failed."""
    step = report.step
    old, new = hosts[:3], hosts[3:]
    vault = Path(tempfile.mkdtemp(dir=package.parent))
    old[0].share(vault, VAULT)
    new[0].share(vault, VAULT)
    set_up_hosts(report, old, package, IMAGES)
    step("run PostgreSQL, an application, an agent and a queue", lambda: _run(old))
    checksum = _sql(old, CHECKSUM)
    acknowledged = _back_up_under_load(report, old)
    secret = old[0].read(SECRET)
    step("cut the power of all", lambda: each(old, Container.cut_power))
    step("three new hosts get the package and the images", lambda: _prepare(new, package))
    step("restore, until all services run", lambda: restore_cluster(new, secret))
    step("all earlier writes are there", lambda: _compare(new, acknowledged))
    expect(_sql(new, CHECKSUM) == checksum, "the large table has changed")
    expect(new[2].run("muster shared get bans") == "192.0.2.7\n", "the shared data differ")
    step("the cluster is healthy", lambda: is_healthy(new[0], voters=3))


def _run(hosts: Sequence[Container]) -> None:
    each(hosts, workload.start_gateway)
    stack.apply(hosts[0])
    hosts[0].run("muster run /opt/tally.py && muster run /opt/backlog.py")
    hosts[0].run("muster shared add bans 192.0.2.7")
    _sql(hosts, FILL)


def _sql(hosts: Sequence[Container], query: str) -> str:
    find = f"podman ps --quiet --filter ancestor={POSTGRES.name}"
    (holder,) = (host for host in hosts if host.run(find))
    return holder.run(f"podman exec $({find}) psql -h 127.0.0.1 -qAt -c '{query}'")


def _back_up_under_load(report: Report, hosts: Sequence[Container]) -> dict[str, set[str]]:
    """Returns the writes that were acknowledged before the backup."""
    database = stack.Client()
    others = [workload.Client(kind, workload.gateways(hosts)) for kind in KINDS]
    clients = [database, *others]

    def have_written() -> bool:
        return all(len(client.ledger) >= WRITES for client in clients)

    try:
        hosts[0].until(have_written, 3 * READY_S, "too few writes")
        acknowledged = {client.kind: set(map(str, client.ledger)) for client in others}
        acknowledged["database"] = {f"{row.number}|{row.token}" for row in database.ledger}
        report.step("muster backup", lambda: hosts[0].run(f"muster backup {VAULT}"))
    finally:
        for client in clients:
            client.close()
    for client in others:
        client.check_requests()
    return acknowledged


def _prepare(hosts: Sequence[Container], package: Path) -> None:
    each(hosts, add_podman_disk)
    each(hosts, boot)
    each(hosts, lambda host: install(host, package))
    for image in IMAGES:
        debian_images.load(hosts, image, package.parent)


def restore_cluster(hosts: Sequence[Container], secret: str, *, allowed: str = ALLOWED) -> None:
    """Restore the backup in the first host's VAULT. `allowed`: the settings of [worker]."""
    first, *others = hosts
    for host in hosts:
        host.write("/root/secret", secret, 0o600)
    first.run(f"muster restore {VAULT} --secret-file /root/secret")
    for host in others:
        host.run(f"muster join {first.address} </root/secret")
    each(hosts, lambda host: allow(host, allowed))
    first.run(f"muster restore {VAULT} --yes")


def _compare(hosts: Sequence[Container], acknowledged: Mapping[str, set[str]]) -> str:
    workload.start_gateway(hosts[0])
    gateway = workload.gateways(hosts)[0]
    found = {kind: workload.get(gateway, f"/{kind}/").split() for kind in KINDS}
    rows = hosts[0].until(lambda: stack.get("/cgi-bin/rows"), READY_S, "no rows")
    found["database"] = rows.split()
    for kind, writes in acknowledged.items():
        lost = writes.difference(found[kind])
        expect(not lost, f"the {kind} has lost {sorted(lost)}")
        expect(len(found[kind]) == len(set(found[kind])), f"the {kind} has a write twice")
    return ", ".join(f"{kind} {len(writes)}" for kind, writes in acknowledged.items())
