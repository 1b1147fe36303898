"""`muster postgres` against Patroni on etcd, and its proxies (root).

Both databases run on the same three booted hosts, with the same settings. They suffer each fault
at the same moment, so other load on the machine hits both alike.
"""

from __future__ import annotations

import argparse
import itertools
import json
import random
import re
import statistics
import sys
import time

from acceptance.postgres.database import ADDRESS, DIRECTORY, RECOVERY_TIMEOUT_S, Database
from acceptance.postgres.ledger import ENTRY, ENTRY_PORT, TABLE, Clients
from hostkit import faults, needs, sandbox
from hostkit.cluster import each
from hostkit.lab import Lab
from hostkit.systems import FULL
from hostkit.waiting import until
from testkit.recording import add_record_option, recording

HOME = "/var/lib/postgresql/peer"
PORT = 5433
PSQL = f"psql -h {HOME} -p {PORT} -U postgres"
PATRONICTL = f"patronictl -c {HOME}/peer.yml"
BENCH_S = 3
"""Many short runs take turns, because the speed of a shared machine drifts."""

PROXY_CASES = {"writes through the proxies": "-N", "reads through the proxies": "-S"}

UNIT = """\
[Service]
User=postgres
Environment=PATH=/usr/lib/postgresql/15/bin:/usr/local/bin:/usr/bin
ExecStart=/usr/bin/env {}
KillMode=mixed
Restart=always
RestartSec=2
CPUWeight=200
IOWeight=200
[Install]
WantedBy=multi-user.target
"""
"""With the weights of muster-worker."""


class Peer:
    """Patroni on etcd, beside muster's database."""

    def __init__(self, database):
        self._database = database
        self._cluster = cluster = database.cluster
        database.judge()
        dynamic = json.loads(cluster.up.read(f"{DIRECTORY}/data/patroni.dynamic.json"))
        each(cluster, lambda host: self._start(host, dynamic))
        self.roles()[0].run(
            f"""{PSQL} -c "CREATE USER shop PASSWORD '{database.password}'" """
            f"-c 'CREATE DATABASE shop OWNER shop' && {PSQL} -U shop -c '{TABLE}'"
        )

    def _start(self, host, dynamic):
        runtime = host.run("dirname /run/muster-worker/secrets/*/patroni.yml").strip()
        text = host.run(f"cat {runtime}/patroni.yml").replace(runtime, HOME)
        config = json.loads(text.replace(":5432", f":{PORT}").replace(":8008", ":8009"))
        config["scope"] = "peer"
        config["etcd"] = {"host": f"{host.address}:2379", "use_proxies": True}
        initdb = ["data-checksums", {"encoding": "UTF8"}, {"locale": "C.UTF-8"}]
        config["bootstrap"] = {"dcs": dynamic, "initdb": initdb}
        config["postgresql"] |= {
            "data_dir": f"{HOME}/data",
            "create_replica_methods": ["basebackup"],
            "basebackup": {"checkpoint": "fast"},
        }
        host.write(f"{HOME}/peer.yml", json.dumps(config))
        url = f"http://{host.address}"
        members = ",".join(f"{x.name}=http://{x.address}:2380" for x in self._cluster)
        etcd = (
            f"etcd --enable-v2 --name {host.name} --data-dir {HOME}/etcd"
            f" --initial-cluster {members}"
            f" --listen-client-urls {url}:2379 --advertise-client-urls {url}:2379"
            f" --listen-peer-urls {url}:2380 --initial-advertise-peer-urls {url}:2380"
        )
        host.write("/etc/systemd/system/peer-etcd.service", UNIT.format(etcd))
        host.write("/etc/systemd/system/peer.service", UNIT.format(f"patroni {HOME}/peer.yml"))
        host.run(f"cp {runtime}/*.pem {runtime}/pg_hba.conf {HOME} && chown -R postgres {HOME}")
        host.run("systemctl enable --now peer-etcd peer && sync -f /srv")

    def roles(self):
        """The hosts of the primary and of the synchronous standby, once both standbys stream."""

        def found():
            code, rows = self._cluster.up.attempt(f"{PATRONICTL} list -f json 2>/dev/null")
            names = {} if code else {row["Role"]: row["Member"] for row in json.loads(rows)}
            if not names.keys() >= {"Leader", "Sync Standby"}:
                return None
            hosts = [self._cluster.named(names[role]) for role in ("Leader", "Sync Standby")]
            count = "SELECT count(*) FROM pg_stat_replication WHERE state = 'streaming'"
            return hosts[0].attempt(f'{PSQL} -Atc "{count}"') == (0, "2\n") and hosts

        return until(found, "Patroni on etcd does not recover", RECOVERY_TIMEOUT_S)

    def common_primary(self):
        """Two of three hosts can lead each database, so one can lead both."""
        while (ours := self._database.judge()[0]) is not (theirs := self.roles())[0]:
            if ours is theirs[1]:
                ours.run(f"{PATRONICTL} switchover --force --candidate {ours.name}")
            else:
                ours.run("muster postgres switchover db")
        return ours


def random_moment():
    time.sleep(random.uniform(2, 4))  # the result depends on where in its loop Patroni is
    return time.time() - 1


def measure_gaps(database, peer, ledger, arguments, record):
    """The times without commits. `ledger`: that of the peer's clients."""

    def add(case, began):
        database.await_commit()
        ledger.next_answer(within_s=RECOVERY_TIMEOUT_S)
        address_s = database.ledger.of(ADDRESS).gap_s(began)
        record.add(case, gap_s=database.ledger.gap_s(began), address_gap_s=address_s)
        record.add(case, "etcd", gap_s=ledger.gap_s(began))

    for _ in range(arguments.drains):
        ours, theirs = database.judge()[0], peer.roles()[0]
        began = random_moment()
        theirs.run("systemctl stop --no-block peer")  # without muster, the operator does this
        ours.run(f"muster drain {ours.name}")
        theirs.run("systemctl stop peer")
        add("drain", began)
        theirs.run(f"systemctl start peer && muster undrain {ours.name}")
    for _ in range(arguments.cuts):
        host = peer.common_primary()
        began = random_moment()
        with faults.POWER_CUT(host):
            add("power cut", began)


def measure_proxies(database, rounds, record):
    """From a standby's host. Both sides have libpq's default settings, and so use TLS."""
    primary, _, host = database.judge()
    database.clients.close()
    pgbench = {
        "muster": f"{database.pgbench(ENTRY)} -p {ENTRY_PORT}",
        "direct": database.pgbench(primary.address),
    }
    host.run(f"{pgbench['direct']} -q -i -s 4")
    for number, (case, option) in itertools.product(range(rounds), PROXY_CASES.items()):
        for side in sorted(pgbench, reverse=bool(number % 2)):
            output = host.run(f"{pgbench[side]} -n {option} -c 4 -T {BENCH_S}")
            record.add(case, side, per_s=tps_of(output))
    database.start_clients()


def tps_of(output):
    return float(re.findall(r"tps = ([\d.]+)", output)[0])


def measure_rates(database, peer, rounds, record):
    host = peer.common_primary()
    database.clients.close()
    ports = {"muster": 5432, "etcd": PORT}
    pgbench = {side: f"{database.pgbench(host.address)} -p {port}" for side, port in ports.items()}
    for command in pgbench.values():
        host.run(f"{command} -q -i -s 4 && {command} -c 4 -T {BENCH_S}")
    for number in range(rounds):
        for side in sorted(ports, reverse=bool(number % 2)):
            output = host.run(f"{pgbench[side]} -n -c 4 -T {BENCH_S}")
            record.add("pgbench", side, per_s=tps_of(output))


def report(record):
    print("| case | mean of | rounds | muster | other | ratio |\n|---|---|--:|--:|--:|--:|")
    for case, sides in record.samples.items():
        other = sides["direct" if case in PROXY_CASES else "etcd"]
        (theirs,) = map(statistics.mean, other.values())
        for name, values in sides["muster"].items():
            ours = statistics.mean(values)
            figures = f"{ours:.1f} | {theirs:.1f} | {ours / theirs:.2f}"
            print(f"| {case} | {name} | {len(values)} | {figures} |")


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--patroni", choices=("debian", "newest"), default="debian")
    parser.add_argument("--drains", type=int, default=32, help="one takes from 2 to 5 s")
    parser.add_argument("--cuts", type=int, default=10, help="of the primary's power")
    parser.add_argument("--rounds", type=int, default=16, help="of pgbench")
    add_record_option(parser)
    arguments = parser.parse_args()
    if reason := needs.why_no_lab():
        sys.exit(f"bench postgres: {reason}")
    sandbox.enter()
    with (
        recording("postgres", arguments) as record,
        Lab() as lab,
        Database(lab, arguments.patroni, FULL.having("etcd-server")) as database,
    ):
        record.versions["Patroni"] = database.cluster.run("patroni --version").split()[-1]
        measure_proxies(database, arguments.rounds, record)
        peer = Peer(database)
        with Clients(database.password, PORT) as clients:
            clients.write_to(*(host.address for host in database.cluster))
            measure_gaps(database, peer, clients.ledger, arguments, record)
        measure_rates(database, peer, arguments.rounds, record)
    report(record)


if __name__ == "__main__":
    main()
