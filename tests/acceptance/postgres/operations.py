"""What operators do to a database, and what can go wrong then. Errors of all functions: Failed."""

from __future__ import annotations

import json
import shlex
import subprocess
import time
from typing import Final

import asyncpg

from acceptance.postgres.cluster import (
    ADDRESS,
    ALLOWED,
    CREATE,
    DIRECTORY,
    FREE_PORT,
    Cluster,
    signal_all,
)
from acceptance.postgres.faults import PATRONI, SUPERVISOR, power_cut_of_all
from acceptance.postgres.ledger import ERRORS
from acceptance.site.declarations import BASE, MOUNTS
from acceptance.site.hosts import Host
from systemd import debian_images
from systemd.cluster import each
from systemd.containers import BRIDGE, NETWORK, Failed
from systemd.journey import expect

PROJECT: Final = f"""\
name: wiki
services:
  app:
    image: {BASE.name}
    volumes: {MOUNTS[:3]}
    restart: always
    entrypoint:
      - /bin/sh
      - -c
      - /usr/lib/postgresql/15/bin/psql "$$DATABASE_URL" -c "CREATE TABLE pages ()" && sleep 9999
    x-muster:
      secret-env: {{DATABASE_URL: database-url}}
x-muster:
  "on": [HOST]
"""
MB_PER_SCALE: Final = 15
"""Of pgbench's tables."""


def clients(cluster: Cluster) -> None:
    """A container on the primary's own host connects without NAT."""
    primary = cluster.recovered()[0]
    debian_images.load([primary], BASE, primary.work)
    (primary.work / "ops/compose.yaml").write_text(PROJECT.replace("HOST", primary.name))
    cluster.run("muster postgres add db wiki --for wiki && muster apply /ops/compose.yaml --yes")
    cluster.until(lambda: "CREATE TABLE" in cluster.run("muster logs wiki"), "it cannot connect")
    expect("pg_hba" not in cluster.run("muster logs wiki"), "its first connection was refused")
    cluster.run("muster rm wiki")

    def refused(error: type[Exception], **login: object) -> None:
        try:
            cluster.ledger.query(primary.address, "SELECT 1", **login)
        except ERRORS as found:
            expect(type(found) is error, f"with {login}: {found!r}")
        else:
            raise Failed(f"a client with {login} was accepted")

    by_rules = asyncpg.InvalidAuthorizationSpecificationError
    refused(asyncpg.InsufficientPrivilegeError, database="wiki")
    refused(by_rules, ssl=False)
    refused(by_rules, user="postgres")
    stranger = f"{NETWORK}.200"
    _ip(f"addr add {stranger}/24 dev {BRIDGE}")
    _ip(f"route add {primary.address} dev {BRIDGE} src {stranger}")
    refused(by_rules)
    _ip(f"addr del {stranger}/24 dev {BRIDGE}")
    traces = "journalctl; muster events --json; muster logs db; muster export; cat /proc/*/cmdline"
    for host in cluster.hosts:
        expect(cluster.password not in host.run(traces, code=None), f"{host.name} shows a password")


def _ip(words: str) -> None:
    subprocess.run(["ip", *words.split()], check=True)


def restart(cluster: Cluster) -> None:
    primary, successor, _ = cluster.recovered()
    primary.run("muster postgres switchover db")
    expect(cluster.recovered()[0] is successor, "the synchronous standby has not taken over")
    timeline = cluster.ledger.commits[-1].timeline
    cluster.run(f"{CREATE} --allow 192.0.2.0/24 --replace")
    cluster.recovered()
    switches = cluster.ledger.commits[-1].timeline - timeline
    expect(switches == 1, f"the rollout has changed the primary {switches} times")


def frozen_patroni(cluster: Cluster) -> None:
    """Its server must have ended by the time at which another one could be promoted."""
    for frozen in (PATRONI, f"{PATRONI}|{SUPERVISOR}"):
        primary = cluster.recovered()[0]
        pid = primary.run(f"head -1 {DIRECTORY}/data/postmaster.pid").strip()
        directory = primary.path(f"/proc/{pid}/cwd")
        signal_all(primary, frozen, "STOP")
        primary.until(lambda link=directory: not link.exists(), 18, "its server runs on")
    cluster.recovered()


SLOW_RECOVERY: Final = r"""for _ in $(seq 200); do
    for pid in $(grep -laP 'postgres\x00--single' /proc/[0-9]*/cmdline | cut -d/ -f3); do
        kill -STOP $pid; sleep {seconds}; kill -CONT $pid; break 2
    done
    sleep 0.02
done >/dev/null 2>&1 &"""
"""Delays the next crash recovery, as a large database would, if Patroni uses single-user mode."""


def hasty_drains(cluster: Cluster) -> str:
    """An operator drains a host before muster has noticed a failure of the primary."""
    cluster.run("muster stop web")  # it cannot start without the database, and a drain says so
    for delay_s, recovery_s in ((0, 0), (1, 0), (2, 0), (0, 7), (0, 20)):
        primary = cluster.recovered()[0]
        crash = f"kill -KILL $(head -1 {DIRECTORY}/data/postmaster.pid); sleep {delay_s}"
        if recovery_s:
            crash = f"{SLOW_RECOVERY.format(seconds=recovery_s)} {crash}"
        # Exit code 8 is the refusal, once the crash is known.
        primary.run(f"{crash}; muster drain {primary.name} || test $? = 8")
        cluster.await_commit()
        cluster.run(f"muster undrain {primary.name}")
    primary, synchronous, _ = cluster.recovered()
    primary.cut_power()
    output = synchronous.run(f"! muster drain {synchronous.name} 2>&1")
    cluster.await_commit()
    primary.start()
    cluster.recovered()
    cluster.run("muster start web")
    return output.strip().replace("\n", " ")


def _outdate(cluster: Cluster, host: Host) -> None:
    """Stop a standby, and go on committing."""
    host.run("systemctl stop muster-worker")
    time.sleep(2)
    cluster.await_commit()


def _expect_no_primary(cluster: Cluster, host: Host, seconds: float) -> None:
    def role() -> str:
        return next(x["role"] for x in cluster.status()["servers"] if x["node"] == host.name)

    cluster.until(lambda: role() in ("waiting", "standby", "primary"), "its server does not start")
    time.sleep(seconds)  # nothing may happen
    expect(role() != "primary", f"the outdated server on {host.name} is the primary")
    cluster.await_problem("the database db has no primary")


def removal(cluster: Cluster) -> None:
    primary, synchronous, outdated = cluster.recovered()
    _outdate(cluster, outdated)
    cluster.await_problem(f"the standby of the database db on {outdated.name} is down")
    for command, code in (("muster safe-to-stop", 1), (f"muster drain {synchronous.name}", 8)):
        output = synchronous.run(command, code=code)
        expect("needs two current servers" in output, f"{command} said: {output}")
    synchronous.run("systemctl stop muster-worker")
    cluster.await_problem("commits wait")
    expect(not cluster.ledger.since(time.monotonic() - 5), "one server alone confirms commits")
    cluster.run("muster export > /ops/all.toml && muster rm db")
    primary.run("systemctl stop muster-worker")
    outdated.run("systemctl start muster-worker")
    cluster.run("timeout 10 muster apply /ops/all.toml --yes", code=None)
    _expect_no_primary(cluster, outdated, 25)
    each(cluster.hosts, lambda host: host.run("systemctl start muster-worker"))
    cluster.recovered()


def raft_recovery(cluster: Cluster) -> None:
    """The surviving store names its own host as the synchronous standby, which is long wrong."""
    primary, survivor, third = cluster.recovered()
    survivor.run("systemctl stop musterd")
    _outdate(cluster, survivor)
    each([primary, third], lambda host: host.run("systemctl stop muster-worker musterd"))
    survey = json.loads(survivor.run("muster raft recover --inspect --json"))
    as_of = f"{survey['last_term']}/{survey['last_index']}"
    survivor.run(f"muster raft recover --yes --as-of {as_of} && systemctl start musterd")
    cluster.hosts.sort(key=lambda host: host is not survivor)
    identity = cluster.until(lambda: cluster.json("muster status")["cluster"], "it has no cluster")
    for host in (primary, third):
        host.run(f"muster raft recover --rejoin {identity} --yes && systemctl start musterd")
    survivor.run("systemctl start muster-worker && muster resume --yes")
    _expect_no_primary(cluster, survivor, 25)
    each(cluster.hosts, lambda host: host.run("systemctl start muster-worker"))
    cluster.recovered()


def old_copy(cluster: Cluster) -> None:
    """The primary's host returns alone, with a snapshot of its data from the same timeline."""
    primary, *others = cluster.recovered()
    data = f"{DIRECTORY}/data"
    with primary.frozen():
        subprocess.run(["cp", "-a", primary.path(data), primary.path(f"{data}.old")], check=True)
    cluster.await_commit()
    stamp = f"cat {data}/muster-stamp"
    for _ in range(2):  # the second one shows that the store has the first
        seen = primary.run(stamp)
        cluster.until(lambda x=seen: primary.run(stamp) != x, "its data get no stamp")
    each(cluster.hosts, lambda host: host.run("systemctl disable muster-worker && sync -f /srv"))
    power_cut_of_all(cluster, primary, 0)
    each(cluster.hosts, lambda host: host.run("systemctl enable muster-worker && sync -f /srv"))
    primary.run(f"rm -r {data} && mv {data}.old {data} && systemctl start muster-worker")
    _expect_no_primary(cluster, primary, 25)
    each(others, lambda host: host.run("systemctl start muster-worker"))
    cluster.recovered()


def lost_wal(cluster: Cluster) -> None:
    """A standby returns after the primary has dropped the WAL that it needs."""
    standby = cluster.recovered()[2]
    limits = "muster postgres ctl db -- edit-config --force --pg wal_keep_size={0} "
    limits += "--pg max_slot_wal_keep_size={1}"
    cluster.run(f"{limits.format('16MB', '16MB')} && muster drain {standby.name}")
    # The commit waits for the synchronous standby. If that lagged, it would lose its WAL too.
    commit = "SELECT pg_logical_emit_message(true, 'test', '')"
    switch = f"-c 'SELECT pg_switch_wal()' -c {shlex.quote(commit)} -c CHECKPOINT "
    cluster.run(f"muster postgres psql db -- {switch * 6}")
    cluster.run(f"{limits.format('1GB', '8GB')} && muster undrain {standby.name}")
    cluster.await_problem(f"on {standby.name} is behind")
    cluster.recovered()


def replacement(cluster: Cluster) -> None:
    dead = cluster.recovered()[0]
    dead.cut_power()
    new = cluster.spares.pop()
    cluster.provision(new)
    cluster.join(new)
    cluster.hosts = [host for host in (*cluster.hosts, new) if host is not dead]
    cluster.ledger.add(new.address)
    cluster.await_commit()
    cluster.run(f"muster postgres replace db {dead.name} {new.name}")
    cluster.recovered()


def backup(cluster: Cluster, size_mb: int) -> str:
    """The old hosts are gone before the new ones boot."""
    primary, other, _ = cluster.recovered()
    pgbench = f"PGDATABASE=shop PGPASSWORD={cluster.password} pgbench -h {ADDRESS} -U shop"
    cluster.run(f"{pgbench} -q -i -I dtGp -s {-(-size_mb // MB_PER_SCALE)}")
    size = cluster.ledger.query(ADDRESS, "SELECT pg_database_size('shop')")[0]
    primary.run(f"systemd-run --unit=load sh -c '{pgbench} -n -c 2 -R 100 -T 900'")
    before = list(cluster.ledger.commits)
    began = time.monotonic()
    other.run("muster backup /vault/all", timeout_s=900)
    saving_s = time.monotonic() - began
    primary.run("systemctl is-active load")
    cluster.ledger.close()
    old = cluster.hosts
    for host in old:
        host.lose_disk()
    cluster.hosts = cluster.spares[:3]
    each(cluster.hosts, cluster.provision)
    cluster.up.write("/root/secret", cluster.secret, 0o600)
    cluster.run(f"{FREE_PORT} && muster restore /vault/all --secret-file /root/secret {ALLOWED}")
    for host in cluster.hosts[1:]:
        cluster.join(host)
    pairs = zip(old, cluster.hosts, strict=True)
    renames = " ".join(f"--rename {gone.name}={new.name}" for gone, new in pairs)
    began = time.monotonic()
    cluster.run(f"muster restore /vault/all --yes {renames}")
    restoring_s = time.monotonic() - began
    cluster.open_ledger()
    cluster.ledger.commits[:0] = before
    primary = cluster.recovered()[0]
    slot = next(x["instance"] for x in cluster.status()["servers"] if x["node"] == primary.name)
    cluster.run(
        f"muster exec db --instance {slot} -- pg_amcheck --all --install-missing --heapallindexed"
    )
    return (
        f"{size / 1e9:.2f} GB saved in {saving_s:.0f} s, restored in {restoring_s:.0f} s "
        f"with all {len(before)} commits; pg_amcheck passes"
    )
