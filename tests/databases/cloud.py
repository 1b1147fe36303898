"""A btrfs volume with a library of many files, a busy database and a growing folder of uploads.

A power cut drops all that the host has not synced, but not what would be in the cache of a real
disk. After each cut, the database has to be valid, and writes may be missing only after a failover,
from the time that muster has announced. The uploads must be what was sent, and each replica must
equal the original. muster must not have needed a repair.
"""

import contextlib
import fcntl
import json
import os
import random
import select
import subprocess
import tempfile
import time
from pathlib import Path

from databases import uploads
from databases.engines import DATABASES
from databases.site import announced_losses, await_whole
from databases.writers import Writers
from hostkit.cluster import Cluster, each
from hostkit.waiting import TIMEOUT_S, until
from muster_protocol.control.programs import Declared, DeclaredRules, DeclaredTask

NAME = "cloud"
METADATA = f".{NAME}.muster"
LIBRARY = f"/srv/{NAME}/library"
FILES_PER_FOLDER = 500
SNAPSHOT_INTERVAL_S = 2.0
COPY_TIMEOUT_S = 1800.0
"""The library may take so long to be replicated and verified."""


def diff(*arguments):
    result = subprocess.run(["diff", "-rq", *arguments], capture_output=True, text=True)
    assert not result.returncode, (result.stdout + result.stderr)[:2000]


def write_library(top, files):
    chance = random.Random(files)
    for number in range(files):
        folder = top / str(number // FILES_PER_FOLDER)
        if not number % FILES_PER_FOLDER:
            folder.mkdir(parents=True)
        (folder / str(number)).write_bytes(chance.randbytes(int(chance.expovariate(1 / 700))))


# --- the image of a host ------------------------------------------------------------------------


def image_of(host):
    (top,) = host.path("/srv/run/muster-volumes").iterdir()
    return top


def recorded(host):
    """The names of the snapshots that count, the newest last."""
    catalog = json.loads((host.volumes / METADATA / "btrfs.json").read_text())
    return [snapshot["name"] for snapshot in catalog["snapshots"]]


def hold(host, name, stack):
    """Keep a snapshot from being deleted, as an export does. Returns None if it is gone."""
    with (host.volumes / METADATA / "btrfs.lock").open() as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if name not in recorded(host):
            return None
        path = image_of(host) / "snapshots" / name
        folder = os.open(path, os.O_RDONLY)
        stack.callback(os.close, folder)
        fcntl.flock(folder, fcntl.LOCK_SH)
    return path / "data"


@contextlib.contextmanager
def common_snapshot(host, replica):
    def hold_newest():
        name = recorded(replica)[-1]
        paths = hold(host, name, stack), hold(replica, name, stack)
        return all(paths) and paths

    with contextlib.ExitStack() as stack:
        yield until(hold_newest, "the hosts have no common snapshot")


def await_moment(has_come):
    deadline = time.monotonic() + TIMEOUT_S
    while not has_come():
        assert time.monotonic() < deadline, "no snapshot arrives"
        time.sleep(0.002)  # `until` polls too rarely to hit the moment


def has_received(host):
    """If `btrfs receive` runs, wait for its end."""
    with contextlib.suppress(FileNotFoundError, ProcessLookupError):  # a process has ended
        for group in host.control_group.rglob("cgroup.procs"):
            for pid in group.read_text().split():
                if b"\0receive\0--chroot\0" in Path(f"/proc/{pid}/cmdline").read_bytes():
                    with os.fdopen(os.pidfd_open(int(pid)), "rb", buffering=0) as process:
                        return bool(select.select([process], [], [], TIMEOUT_S)[0])
    return False


# --- the program --------------------------------------------------------------------------------


class Cloud:
    """`rules`: those of its volume. With one replica, the third host only votes. `rate`: the most
    commits a second."""

    def __init__(self, lab, database, *, files, pages, rate, **rules):
        self._random = lab.random
        self._files = files
        self._rules = DeclaredRules(every_s=SNAPSHOT_INTERVAL_S, **rules)
        connect, script, user = DATABASES[database]
        self._cluster = lab.namespaces(disk_bytes=2 * self._rules.size_bytes + 2**30, boots=False)
        for host in self._cluster:
            # The hosts share /run, so their images cannot be mounted there.
            host.configure("worker", data_below="/srv")
            host.boot()
        self._cluster.await_healthy()
        self._hosts = Cluster(self._cluster[: self._rules.copies + 1])
        self._database = Writers(database, connect, self._hosts, pages=pages)
        self._uploads = Writers("uploads", uploads.Uploads, self._hosts, pages=1)
        self.has_dropped_a_write = False
        """Whether a cut has dropped the unsynced file that was written just before it."""

        server = uploads.SERVER + " --unique-names" * self._rules.treelog
        command = "sh", "-c", f"{server} &\n{script}"
        task = DeclaredTask(command=command, user=user, data=f"/{NAME}", data_engine="btrfs")
        program = Declared(task=task, data=self._rules, on=tuple(x.name for x in self._hosts))
        self._cluster.up.call("programs.put", name=NAME, program=program)
        host = self._database.fill()
        write_library(host.path(LIBRARY), files)
        self._await_replicas(host, COPY_TIMEOUT_S)
        lab.enter_context(self._database.writing(rate))
        lab.enter_context(self._uploads.writing(5))
        self._settle()

    def _roles(self):
        """The program's host, and those of the replicas."""
        host = self._uploads.host
        return host, self._hosts.without(host)

    def _await_replicas(self, host, within_s=TIMEOUT_S):
        now = time.time()

        def are_current():
            time.sleep(0.25)  # frequent requests would take CPU time from the copy
            rows = self._cluster.up.call("programs.data", name=NAME).programs[0].hosts
            current = [x for x in rows if x.node != host.name and x.wall > now and x.verified > 0]
            return len(current) == self._rules.copies

        until(are_current, "the replicas do not catch up", within_s)

    def _await_service(self):
        now = time.time()
        for writers in (self._database, self._uploads):
            writers.await_answer(self._hosts, now)

    def _settle(self):
        await_whole(self._cluster)
        self._await_service()
        self._await_replicas(self._uploads.host)

    def cut(self, kind):
        """Cut the power, let the hosts recover, and judge. Returns the announced losses.

        host       of the program's host, until another one has taken over
        replica    of a replica's host
        both       of both at once
        received   of a replica's host, when `btrfs receive` has just ended
        recorded   of a replica's host, when it has just recorded a snapshot
        """
        host, replicas = self._roles()
        replica = self._random.choice(replicas)
        victims = {"host": [host], "both": [host, replica]}.get(kind, [replica])
        time.sleep(self._random.uniform(0, 2 * SNAPSHOT_INTERVAL_S))  # any moment between snapshots
        if kind == "received":
            await_moment(lambda: has_received(replica))
        elif kind == "recorded":
            before = set(recorded(replica))
            await_moment(lambda: not before.issuperset(recorded(replica)))
        began = time.time()

        def cut_with_canary(victim):
            (image_of(victim) / "canary").write_text(str(began))
            victim.cut_power()

        each(victims, cut_with_canary)
        if kind == "host":
            self._await_service()
        for victim in self._random.sample(victims, len(victims)):
            victim.boot()
        self._settle()
        for canary in (image_of(victim) / "canary" for victim in victims):
            self.has_dropped_a_write |= not canary.exists() or canary.read_text() != str(began)
            canary.unlink(missing_ok=True)  # btrfs would flush a file that is written over

        announced = announced_losses(self._cluster, NAME, began) if kind == "host" else []
        for writers in (self._database, self._uploads):
            writers.judge(began, announced)
        self._judge_files()
        return announced

    def _judge_files(self):
        host, replicas = self._roles()
        for replica in replicas:
            with common_snapshot(host, replica) as (original, copy):
                diff("--exclude=library", original, copy)
                assert not (damaged := uploads.damaged(original / "uploads")), damaged
                for top in (original, copy):
                    flags = subprocess.check_output(["lsattr", top / "library/0/0"]).split()[0]
                    assert (b"C" in flags) == self._rules.nocow, f"{top} has the attributes {flags}"
        with self._cluster[-1].client() as client:
            repairs = [x.words for x in client.stream("events", pattern="program.repaired")]
        assert not repairs, repairs

    def judge_library(self):
        host, replicas = self._roles()
        with tempfile.TemporaryDirectory(dir="/dev/shm") as expected:  # a disk would take minutes
            write_library(Path(expected), self._files)
            diff(expected, host.path(LIBRARY))
            for replica in replicas:
                with common_snapshot(host, replica) as (_, copy):
                    diff(expected, copy / "library")
