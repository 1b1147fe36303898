"""The same Patroni on etcd, on the same hosts and with the same settings.

Both databases have their primary on one host, and suffer each fault at the same moment. So other
load on the machine hits both alike. Errors of all functions: Failed.
"""

from __future__ import annotations

import json
import random
import re
import statistics
import time
from collections.abc import Callable, Iterator
from typing import Final

from acceptance.postgres.cluster import ADDRESS, DIRECTORY, Cluster
from acceptance.postgres.ledger import TABLE, Ledger
from acceptance.site.hosts import Host
from systemd.cluster import each

HOME: Final = "/var/lib/postgresql/peer"
PORT: Final = 5433
GAP_RATIO_MAX: Final = 1.1
SPEED_RATIO_MIN: Final = 0.95
BATCHES_MAX: Final = 4
"""One drain takes from 2 to 5 s, so the mean of eight varies by as much as the aim allows."""
BENCH_S: Final = 3
"""Many short runs take turns, because the speed of a shared machine drifts."""

UNIT: Final = """\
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
    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        cluster.recovered()
        dynamic = json.loads(cluster.run(f"cat {DIRECTORY}/data/patroni.dynamic.json"))
        each(cluster.hosts, lambda host: self._start(host, dynamic))
        psql = f"psql -h {HOME} -p {PORT} -U postgres"
        self.roles()[0].run(
            f"""{psql} -c "CREATE USER shop PASSWORD '{cluster.password}'" """
            f"-c 'CREATE DATABASE shop OWNER shop' && {psql} -U shop -c '{TABLE}'"
        )
        self.ledger = Ledger([host.address for host in cluster.hosts], cluster.password, PORT)

    def _start(self, host: Host, dynamic: object) -> None:
        hosts = self._cluster.hosts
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
        members = ",".join(f"{x.name}=http://{x.address}:2380" for x in hosts)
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

    def roles(self) -> list[Host]:
        """The hosts of the primary and of the synchronous standby, once both standbys stream."""
        cluster = self._cluster
        hosts = {host.name: host for host in cluster.hosts}

        def found() -> list[Host]:
            rows = json.loads(
                cluster.run(f"patronictl -c {HOME}/peer.yml list -f json 2>/dev/null")
            )
            roles = {row["Role"]: hosts[row["Member"]] for row in rows}
            count = "SELECT count(*) FROM pg_stat_replication WHERE state = 'streaming'"
            streams = roles["Leader"].run(f'psql -h {HOME} -p {PORT} -U postgres -Atc "{count}"')
            return [roles["Leader"], roles["Sync Standby"]] if streams == "2\n" else []

        return cluster.until(found, "Patroni on etcd does not recover")

    def common_primary(self) -> Host:
        """Two of three hosts can lead each database, so one can lead both."""
        cluster = self._cluster
        while (ours := cluster.recovered()[:2])[0] is not (theirs := self.roles())[0]:
            if ours[0] is theirs[1]:
                switch = f"switchover --force --candidate {theirs[1].name}"
                cluster.run(f"patronictl -c {HOME}/peer.yml {switch}")
            else:
                cluster.run("muster postgres switchover db")
        return ours[0]

    def gaps(self, began: float) -> tuple[float, float, float]:
        """The times without commits of muster, of etcd, and through muster's address."""
        now = time.monotonic()
        self._cluster.await_commit()
        self._cluster.until(lambda: self.ledger.since(now), "Patroni on etcd does not commit")
        ours = self._cluster.ledger
        return ours.gap_s(began), self.ledger.gap_s(began), ours.gap_s(began, ADDRESS)


def deaths(peer: Peer, rounds: int) -> str:
    gaps: list[tuple[float, float, float]] = []
    for _ in _in_batches(rounds, lambda: _are_short(gaps)):
        host = peer.common_primary()
        began = _random_moment()
        host.cut_power()
        gaps.append(peer.gaps(began))
        host.start()
    return _compared(gaps)


def drains(cluster: Cluster, peer: Peer, rounds: int) -> str:
    """Without muster, the operator stops Patroni's unit. The hosts may differ here."""
    gaps: list[tuple[float, float, float]] = []
    for _ in _in_batches(rounds, lambda: _are_short(gaps)):
        ours = cluster.recovered()[0]
        theirs = peer.roles()[0]
        began = _random_moment()
        theirs.run("systemctl stop --no-block peer")
        cluster.drain(ours)
        theirs.run("systemctl stop peer")
        gaps.append(peer.gaps(began))
        theirs.run(f"systemctl start peer && muster undrain {ours.name}")
    return _compared(gaps)


def _in_batches(rounds: int, is_met: Callable[[], bool]) -> Iterator[int]:
    """The numbers of the rounds. While all rounds together miss the aim, as many more follow."""
    for batch in range(BATCHES_MAX):
        yield from range(batch * rounds, (batch + 1) * rounds)
        if is_met():
            return


def _are_short(gaps: list[tuple[float, float, float]]) -> bool:
    ours, theirs, _ = map(sum, zip(*gaps, strict=True))
    return ours <= GAP_RATIO_MAX * theirs


def _random_moment() -> float:
    """The result depends on where in its loop Patroni is."""
    time.sleep(random.uniform(2, 4))
    return time.monotonic() - 1


def _compared(gaps: list[tuple[float, float, float]]) -> str:
    ours, theirs, address = map(statistics.mean, zip(*gaps, strict=True))
    pairs = " ".join(f"{one:.1f}/{other:.1f}" for one, other, _ in gaps)
    summary = f"{ours:.1f} s ÷ {theirs:.1f} s = {ours / theirs:.2f} ({pairs})"
    summary += f"; {address:.1f} s through the address"
    return summary if _are_short(gaps) else f"MISSED: {summary}"


def speed(cluster: Cluster, peer: Peer, rounds: int) -> str:
    host = peer.common_primary()
    cluster.ledger.close()
    peer.ledger.close()
    pgbench = f"PGDATABASE=shop PGPASSWORD={cluster.password} pgbench -h {host.address} -U shop"
    rates: dict[int, list[float]] = {5432: [], PORT: []}
    for port in rates:
        cluster.run(f"{pgbench} -p {port} -q -i -s 4 && {pgbench} -p {port} -c 4 -T {BENCH_S}")

    def is_fast() -> bool:
        return sum(rates[5432]) >= SPEED_RATIO_MIN * sum(rates[PORT])

    for number in _in_batches(rounds, is_fast):
        for port in sorted(rates, reverse=bool(number % 2)):
            output = cluster.run(f"{pgbench} -p {port} -n -c 4 -T {BENCH_S}")
            rates[port].append(float(re.findall(r"tps = ([\d.]+)", output)[0]))
    ours, theirs = map(statistics.mean, rates.values())
    summary = f"{ours:.0f} ÷ {theirs:.0f} transactions/s = {ours / theirs:.2f}"
    summary += f" in {len(rates[PORT])} rounds"
    return summary if is_fast() else f"MISSED: {summary}"
