"""Databases on volumes of three hosts, under load. The test and the benchmark `data` use them."""

import contextlib
import shutil
import sqlite3
import tempfile
import time

from databases.engines import DATABASES, NUMBERS, PAGE_BYTES
from databases.writers import Writers
from hostkit.lab import GIB
from hostkit.waiting import until
from muster_protocol.control.programs import Declared, DeclaredRules, DeclaredTask

DISK_BYTES = 10 * GIB
"""Enough for what is kept aside. The image takes only the space that its host uses."""


def await_whole(cluster):
    """Wait until the hosts have recovered from a fault, so that it does not mix with the next."""
    cluster.await_healthy()
    count = lambda: len(cluster.up.call("programs.list").hosts)  # noqa: E731
    until(lambda: count() == len(cluster), "not all hosts run programs")


def announced_losses(cluster, name, since):
    """The times of which muster has said that their changes are missing. A host that was cut off
    has not heard of its own loss."""
    moves = [row for host in cluster for row in host.call("programs.moves", name=name).moves]
    return sorted({(row.lost_since, row.lost_until) for row in moves if row.lost_until > since})


class Site:
    """`databases` has the `Writers` of each database."""

    def __init__(self, lab, names, *, mib, every_s=5.0, replicas=2, rate=20.0, failover="default"):
        users = sorted({DATABASES[name].user for name in names})
        settings = {"cluster": {"failover": failover}, "worker": {"users": users, "data": ["/srv"]}}
        self.cluster = lab.namespaces(disk_bytes=DISK_BYTES, settings=settings)
        self.random = lab.random
        self.databases = []
        self._every_s = every_s
        pages = mib * 2**20 // PAGE_BYTES // 100 * 100
        for name in names:
            connect, script, user = DATABASES[name]
            command = "sh", "-c", script
            task = DeclaredTask(command=command, user=user, data=f"/srv/{name}", stop_within_s=30.0)
            program = Declared(task=task, data=DeclaredRules(every_s=every_s, copies=replicas))
            self.cluster.up.call("programs.put", name=name, program=program)
            self.databases.append(Writers(name, connect, self.cluster, pages=pages))
        for database in self.databases:
            database.fill()
            lab.enter_context(database.writing(rate))
        self.settle()

    def settle(self):
        """Wait until all hosts work, and all that was written before is replicated."""
        await_whole(self.cluster)
        self.await_service(self.cluster, time.time())
        for database in self.databases:
            self.cluster.up.call("programs.sync", name=database.name)

    def await_service(self, hosts, since):
        """Returns how long it took until the last database served on one of these hosts."""
        return max(each.await_answer(hosts, since).ended for each in self.databases) - since

    def move(self, database, to):
        """Returns how long the database did not serve."""
        began = time.time()
        self.cluster.up.call("programs.move", name=database.name, to=to.name)
        return database.ledger.gap_s(began, database.await_answer([to], began).ended)

    def gather(self):
        """Move all databases to one host, and return it."""
        host = self.random.choice(self.cluster)
        for database in self.databases:
            if database.host is not host:
                self.move(database, host)
        self.settle()
        time.sleep(self.random.uniform(0, 1.2 * self._every_s))  # any moment between two snapshots
        return host

    def judge(self, since, *, may_lose=False):
        """Wait for the recovery from a fault, and judge each database. Returns the lost writes."""
        self.settle()
        lost = []
        for database in self.databases:
            announced = announced_losses(self.cluster, database.name, since) if may_lose else []
            lost += database.judge(since, announced)
        numbers = {write.token for write in lost if write.service == "sqlite"}
        # Their host may be moving them aside now.
        until(lambda: not numbers or numbers <= self._kept_aside(), "lost writes are not kept")
        return lost

    def _kept_aside(self):
        """The writes in the directories that hosts have kept aside, or still have from before. Only
        SQLite can tell, because it needs no server."""
        (home,) = (each.host for each in self.databases if each.name == "sqlite")
        folders = [x for host in self.cluster for x in host.volumes.glob(".sqlite.muster/aside-*")]
        folders += [host.volumes / "sqlite" for host in self.cluster.without(home)]
        found = set()
        for folder in folders:
            with (
                contextlib.suppress(OSError, sqlite3.Error),  # a snapshot changes it just now
                tempfile.TemporaryDirectory() as copy,
            ):
                shutil.copytree(folder, copy, dirs_exist_ok=True)
                with contextlib.closing(sqlite3.connect(f"{copy}/database")) as database:
                    found.update(number for (number,) in database.execute(NUMBERS))
        return found
