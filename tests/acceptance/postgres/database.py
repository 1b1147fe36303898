"""Three booted hosts with a database, set up as docs/programs/postgresql.md says."""

import datetime
import shutil
import subprocess
import sys
import time
from urllib.parse import urlsplit

from acceptance.postgres.ledger import TABLE, Clients
from hostkit import faults, images
from hostkit.booted import SHARED
from hostkit.cache import cached
from hostkit.network import NETWORK, OUTSIDE
from hostkit.systems import FULL
from hostkit.waiting import until

ADDRESS = f"{NETWORK}.90"
DIRECTORY = "/var/lib/postgresql/muster/db"
CREATE = f"muster postgres create db --address {ADDRESS}/24 --allow {NETWORK}.{OUTSIDE}/32"
WORKER = f"--worker --allow-user postgres --allow-address {ADDRESS}/24"
RECOVERY_TIMEOUT_S = 240.0

PATRONI = r"/patroni\.yml"
SUPERVISOR = r"muster\.postgres\x00serve"
"""Patterns for the command lines of these processes."""

LAUNCHER = '#!/bin/sh\nPYTHONPATH={0} exec python3 {0}/bin/{1} "$@"\n'


def boot_hosts(lab, count, patroni, system=FULL):
    """`patroni`: "debian", or "newest" for today's release on PyPI."""

    def download(folder):
        pip = [sys.executable, "-m", "pip", "install", "-qq", "--target", folder, "patroni[etcd]"]
        subprocess.run(pip, check=True)

    hosts = lab.booted(count, system=system)
    if patroni == "newest":
        if not (lab.shared / "patroni").exists():
            shutil.copytree(
                cached("patroni", datetime.date.today(), download), lab.shared / "patroni"
            )
        for host in hosts:
            for name in ("patroni", "patronictl"):
                launcher = LAUNCHER.format(f"{SHARED}/patroni", name)
                host.write(f"/usr/local/bin/{name}", launcher, 0o755)
    return hosts


class Database:
    """Clients write to each server, the floating address and each entry, until the `with` block
    ends."""

    def __init__(self, lab, patroni, system=FULL, *, has_proxies=True):
        self.patroni = patroni
        self.cluster = cluster = boot_hosts(lab, 3, patroni, system)
        lab.report(cluster.run("patroni --version").strip())
        cluster.form(f"{WORKER} --allow-image {images.BASE.name}")
        self._has_proxies = has_proxies
        cluster.run(f"{CREATE} {'--proxy' * has_proxies} && muster postgres add db shop --for web")
        cluster.run("muster run --name web -- sleep 1d")
        url = cluster.run("muster exec web -- sh -c 'cat $MUSTER_SECRETS/database-url'")
        self.password = urlsplit(url).password
        self.clients = Clients(self.password)
        self.ledger = self.clients.ledger
        self.clients.query(ADDRESS, TABLE)
        cluster.run_everywhere("sync -f /srv")

    def __enter__(self):
        self.start_clients()
        return self

    def start_clients(self):
        self.clients.write_to(ADDRESS, *(host.address for host in self.cluster))
        for host in self.cluster if self._has_proxies else ():
            self.clients.write_through_entry(host)

    def __exit__(self, *_):
        """Free the address for the next database."""
        self.clients.close()
        for host in self.cluster:
            host.close()

    def pgbench(self, address=ADDRESS):
        return f"env PGDATABASE=shop PGPASSWORD={self.password} pgbench -h {address} -U shop"

    def servers(self):
        """Their status by the names of their hosts."""
        databases = self.cluster.json("muster postgres status db").get("databases", [])
        return {server["node"]: server for each in databases for server in each["servers"]}

    def await_commit(self, address=ADDRESS):
        return self.ledger.next_answer(address, RECOVERY_TIMEOUT_S).answer

    def await_keepers(self):
        """Until then, a host's lease would end with its daemon."""

        def leases():
            return {host.json("muster status").get("lease") for host in self.cluster}

        until(lambda: leases() == {"keepers"}, "a host has no lease from the keepers")

    def await_problem(self, text):
        """Wait until a problem is grave enough for an alert."""

        def is_reported():
            problems = self.cluster.json("muster status").get("problems", [])
            return any(text in each["what"] and each["severity"] != "info" for each in problems)

        until(is_reported, f"muster status does not say {text!r}", RECOVERY_TIMEOUT_S)

    def judge(self):
        """Wait until all servers work, and judge the ledger. Returns the hosts of the primary, the
        synchronous standby and the other one."""
        self.await_commit()
        hosts = until(self._roles, "the servers have not recovered", RECOVERY_TIMEOUT_S)
        self.clients.judge(hosts[0].address, ADDRESS)
        return hosts

    def _roles(self):
        found = {x["replication"] or x["role"]: name for name, x in self.servers().items()}
        names = [found.get(role) for role in ("primary", "synchronous", "streaming")]
        if set(names) != {host.name for host in self.cluster}:
            return None
        hosts = list(map(self.cluster.named, names))
        # A report may be a few seconds old.
        senders = _pids(hosts[0], "^postgres: db: walsender.*[s]treaming")
        commits = self.ledger.since(time.time() - 2).of(ADDRESS).acknowledged()
        return hosts if len(senders) == 2 and commits else None


def _pids(host, pattern):
    grep = f"grep -laP '{pattern}' /proc/[0-9]*/cmdline 2>/dev/null | cut -d/ -f3"
    return host.run(grep).split()


def frozen(pattern):
    """The fault that stops the processes whose command lines match."""

    def send(signal, host):
        """Some may have ended since they were found."""
        pids = _pids(host, pattern)
        assert pids or signal == "CONT", f"{host.name} has no process that matches {pattern}"
        host.attempt(f"kill -{signal} {' '.join(pids)}")

    return faults.Fault(f"frozen {pattern}", lambda x: send("STOP", x), lambda x: send("CONT", x))
