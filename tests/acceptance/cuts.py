"""Cut the power of hosts with a btrfs volume: `make acceptance NAME=cuts`, as root.

One volume holds a library of many files, a busy database and a growing folder of uploads. Clients
outside remember each acknowledged write. A cut drops all that the host has not synced, but not what
would be in the cache of a real disk.

After each cut, the database has to be valid, and writes may be missing only after a failover, from
the time that muster has announced. `diff -r` compares the uploads with what was sent, and each
replica with the original. At the end, it also compares the library on each host. muster must not
have needed a repair. The seed decides the library, and the order and delays of the cuts.
"""

from __future__ import annotations

import argparse
import contextlib
import fcntl
import functools
import itertools
import json
import os
import random
import select
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, Final

from acceptance.catalog import require
from acceptance.data import MIB, RECOVERY_TIMEOUT_S, SIZE, Bench, keep_logs
from databases import uploads
from databases.engines import DATABASES
from databases.hosts import DISK, Host, hosts
from databases.ledger import Ledger
from muster.node.commands.local_cluster import OutOfTime, ask, wait_for
from muster_protocol.control.programs import Declared, DeclaredRules, DeclaredTask
from muster_protocol.errors import MusterError
from testkit.recording import Record, add_record_option, recording

NAME: Final = "cloud"
METADATA: Final = f".{NAME}.muster"
FILES_PER_FOLDER: Final = 500
SNAPSHOT_INTERVAL_S: Final = 2.0
COPY_TIMEOUT_S: Final = 1800.0
"""The library may take so long to be replicated and verified."""

KINDS: Final = {
    "host": "the program's host",
    "replica": "a replica's host",
    "both": "both at once",
    "received": "a replica's host, when `btrfs receive` has just ended",
    "recorded": "a replica's host, when it has just recorded a snapshot",
}


class Violation(Exception):
    """A promise is broken, or the test is not what it claims to be."""


def say(text: str) -> None:
    print(time.strftime("%T"), text, flush=True)


def diff(*arguments: str | Path) -> None:
    result = subprocess.run(["diff", "-rq", *arguments], capture_output=True, text=True)
    if result.returncode:
        raise Violation((result.stdout + result.stderr)[:2000])


def write_library(top: Path, files: int, seed: int) -> None:
    chance = random.Random(seed)
    for number in range(files):
        folder = top / str(number // FILES_PER_FOLDER)
        if not number % FILES_PER_FOLDER:
            folder.mkdir(parents=True)
        (folder / str(number)).write_bytes(chance.randbytes(int(chance.expovariate(1 / 700))))


# --- the image of a host ------------------------------------------------------------------------


def image_of(host: Host) -> Path:
    (top,) = (host.workers_disk / "run/muster-volumes").iterdir()
    return top


def recorded(host: Host) -> list[str]:
    """The names of the snapshots that count, the newest last."""
    catalog = json.loads((host.disk.path / METADATA / "btrfs.json").read_text())
    return [each["name"] for each in catalog["snapshots"]]


def hold(host: Host, name: str, stack: contextlib.ExitStack) -> Path | None:
    """Keep a snapshot from being deleted, as an export does. Returns None if it is gone."""
    with (host.disk.path / METADATA / "btrfs.lock").open() as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if name not in recorded(host):
            return None
        path = image_of(host) / "snapshots" / name
        folder = os.open(path, os.O_RDONLY)
        stack.callback(os.close, folder)
        fcntl.flock(folder, fcntl.LOCK_SH)
    return path / "data"


@contextlib.contextmanager
def common_snapshot(host: Host, replica: Host) -> Iterator[list[Path]]:
    def hold_newest() -> list[Path | None]:
        name = recorded(replica)[-1]
        paths = [hold(each, name, stack) for each in (host, replica)]
        return paths if all(paths) else []

    with contextlib.ExitStack() as stack:
        yield wait_for(hold_newest, RECOVERY_TIMEOUT_S, "the hosts have no common snapshot")


def await_moment(has_come: Callable[[], bool]) -> None:
    deadline = time.monotonic() + RECOVERY_TIMEOUT_S
    while not has_come():
        if time.monotonic() > deadline:
            raise Violation("no snapshot arrives")
        time.sleep(0.002)  # `wait_for` polls too rarely to hit the moment


def has_received(host: Host) -> bool:
    """If `btrfs receive` runs, wait for its end."""
    with contextlib.suppress(FileNotFoundError, ProcessLookupError):  # a process has ended
        for pid in host.pids():
            if b"\0receive\0--chroot\0" in Path(f"/proc/{pid}/cmdline").read_bytes():
                with os.fdopen(os.pidfd_open(pid), "rb", buffering=0) as process:
                    return bool(select.select([process], [], [], RECOVERY_TIMEOUT_S)[0])
    return False


# --- the test -----------------------------------------------------------------------------------


class Trial:
    """The program, its clients, and the files that are expected. Errors of all methods: Violation,
    MusterError."""

    def __init__(self, bench: Bench, args: argparse.Namespace) -> None:
        self.bench = bench
        self.args = args
        self.hosts = list(bench.hosts.values())[: args.replicas + 1]
        self.expected = bench.cluster.directory / "expected"
        self.database = Ledger(args.database, self.hosts, pages=args.pages, per_second=args.rate)
        self.uploads = uploads.UploadLedger("uploads", self.hosts, pages=1, per_second=5)
        self.ledgers = self.database, self.uploads

    def row(self) -> Any:
        return self.bench.call("programs.data", name=NAME).programs[0]

    def roles(self) -> tuple[Host, list[Host]]:
        """The program's host, and those of the replicas."""
        host = self.bench.hosts[self.uploads.host()]
        return host, [each for each in self.hosts if each is not host]

    def start(self) -> None:
        args = self.args
        database = DATABASES[args.database]
        server = uploads.SERVER + " --unique-names" * args.treelog
        task = DeclaredTask(
            command=("sh", "-c", f"{server} &\n{database.script}"),
            user=database.user,
            data=f"/{NAME}",
            data_engine="btrfs",
        )
        rules = DeclaredRules(
            every_s=SNAPSHOT_INTERVAL_S,
            copies=args.replicas,
            size_bytes=args.image_mib * MIB,
            nocow=args.nocow,
            treelog=args.treelog,
        )
        program = Declared(task=task, data=rules, on=tuple(each.name for each in self.hosts))
        self.bench.call("programs.put", name=NAME, program=program)
        wait_for(lambda: self.bench.fill(self.database), RECOVERY_TIMEOUT_S, "it does not run")
        host = self.bench.hosts[wait_for(lambda: self.row().node, RECOVERY_TIMEOUT_S, "no host")]
        write_library(host.workers_disk / NAME / "library", args.files, args.seed)
        say(f"{args.files} files are written")
        self.await_replicas(host, COPY_TIMEOUT_S)
        for ledger in self.ledgers:
            ledger.start()
        self.settle()

    def await_replicas(self, host: Host, timeout_s: float) -> None:
        now = time.time()

        def are_current() -> bool:
            time.sleep(0.25)  # frequent requests would take CPU time from the copy
            rows = [each for each in self.row().hosts if each.node != host.name]
            return sum(each.wall > now and each.verified > 0 for each in rows) == self.args.replicas

        wait_for(are_current, timeout_s, "the replicas do not catch up")

    def await_service(self) -> None:
        now = time.time()
        for ledger in self.ledgers:
            serves = functools.partial(ledger.first_after, now, self.bench.hosts)
            wait_for(serves, RECOVERY_TIMEOUT_S, f"{ledger.name} does not serve")

    def settle(self) -> None:
        try:
            self.bench.settle()
            self.await_service()
            self.await_replicas(self.roles()[0], RECOVERY_TIMEOUT_S)
        except OutOfTime:
            for node in self.bench.cluster.nodes:
                say(f"{node.name}: {ask(node, 'status')}\n{node.log()[-2000:]}")
            raise

    def cut(self, kind: str) -> dict[str, float]:
        """Cut the power, let the hosts recover, and judge. Returns the figures."""
        chance = self.bench.chance
        host, replicas = self.roles()
        replica = chance.choice(replicas)
        victims = {"host": [host], "both": [host, replica]}.get(kind, [replica])
        time.sleep(chance.uniform(0, 2 * SNAPSHOT_INTERVAL_S))  # any moment between snapshots
        if kind == "received":
            await_moment(lambda: has_received(replica))
        elif kind == "recorded":
            before = set(recorded(replica))
            await_moment(lambda: not before.issuperset(recorded(replica)))
        wall = time.time()

        def cut_with_canary(victim: Host) -> None:
            (image_of(victim) / "canary").write_text(str(wall))
            victim.cut_power()

        with ThreadPoolExecutor() as pool:
            list(pool.map(cut_with_canary, victims))
        if kind == "host":
            self.await_service()
        for victim in chance.sample(victims, len(victims)):
            victim.boot()
        self.settle()
        canaries = [image_of(victim) / "canary" for victim in victims]
        dropped = any(not each.exists() or each.read_text() != str(wall) for each in canaries)
        for each in canaries:
            each.unlink(missing_ok=True)  # btrfs would flush a file that is written over
        figures = self.judge_loss(wall, may_lose=kind == "host")
        self.judge_files()
        return {**figures, "dropped": dropped}

    def judge_loss(self, wall: float, *, may_lose: bool) -> dict[str, float]:
        announced = self.bench.losses(NAME, wall)
        missing = [each for ledger in self.ledgers for each in ledger.missing()]
        for each in missing:
            is_announced = any(low <= each.done and each.sent <= high for low, high in announced)
            if not (may_lose and is_announced):
                raise Violation(f"{each} is missing after a cut at {wall}; announced: {announced}")
        if any(ledger.together(wall) for ledger in self.ledgers):
            raise Violation("two instances have replied at the same time")
        times = [wall, *(each.done for each in missing)]
        return {
            "missing": len(missing),
            "lost_s": max(times) - min(times),
            "announced_s": sum(high - low for low, high in announced),
        }

    def judge_files(self) -> None:
        if damage := self.database.damage():
            raise Violation(f"the database is damaged: {damage}")
        host, replicas = self.roles()
        for replica in replicas:
            with common_snapshot(host, replica) as (original, copy):
                diff("--exclude=library", original, copy)
                uploads.write_expected(original / "uploads", self.expected)
                diff(self.expected, original / "uploads")
                for top in (original, copy):
                    flags = subprocess.check_output(["lsattr", top / "library/0/0"]).split()[0]
                    if (b"C" in flags) != self.args.nocow:
                        raise Violation(f"a file in {top} has the attributes {flags}")
        with self.bench.cluster.nodes[-1].client() as client:
            for repair in client.stream("events", pattern="program.repaired"):
                raise Violation(repair.words)

    def judge_library(self) -> None:
        host, replicas = self.roles()
        with tempfile.TemporaryDirectory(dir="/dev/shm") as expected:  # a disk would take minutes
            write_library(Path(expected), self.args.files, self.args.seed)
            diff(expected, host.workers_disk / NAME / "library")
            for replica in replicas:
                with common_snapshot(host, replica) as (_, copy):
                    diff(expected, copy / "library")

    def close(self) -> None:
        for ledger in self.ledgers:
            ledger.close()


@contextlib.contextmanager
def started(args: argparse.Namespace) -> Iterator[Trial]:
    settings = {
        "node": {"state_dir": f"{DISK}/muster/state"},
        "worker": {
            "state_dir": f"{DISK}/muster/worker",
            "users": [DATABASES[args.database].user, "root"],
            "data_below": DISK,  # the hosts share /run, so their images cannot be mounted there
        },
    }
    disk_bytes = (2 * args.image_mib + 1024) * MIB
    with contextlib.ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="muster-cuts-")))
        made = hosts(directory, SIZE, disk_bytes=disk_bytes, settings=settings)
        cluster, machines = stack.enter_context(made)
        if args.logs is not None:
            stack.callback(keep_logs, cluster, [NAME], args.logs)
        for host in machines:
            host.boot()
        bench = Bench(cluster, machines, random.Random(args.seed))
        bench.settle()
        trial = stack.enter_context(contextlib.closing(Trial(bench, args)))
        trial.start()
        yield trial


def run(args: argparse.Namespace, record: Record) -> None:
    """Errors: Violation, MusterError."""
    kinds = list(itertools.islice(itertools.cycle(args.only), args.cuts))
    random.Random(args.seed).shuffle(kinds)
    with started(args) as trial:
        say("the replicas are complete")
        for number, kind in enumerate(kinds, start=1):
            figures = trial.cut(kind)
            record.add(kind, args.database, **figures)
            text = ", ".join(f"{name} {round(value, 1)}" for name, value in figures.items())
            say(f"{number}: {kind}: {text}; it runs on {trial.uploads.host()}")
        trial.close()
        trial.judge_library()
        counts = ", ".join(f"{each.name} {len(each.written)}" for each in trial.ledgers)
        say(f"all files are equal; acknowledged writes: {counts}")
    if not any(any(each[args.database]["dropped"]) for each in record.samples.values()):
        raise Violation("no cut has dropped the unsynced file that was written just before it")


def print_table(record: Record, database: str) -> None:
    print("| power cut of | cuts | dropped an unsynced file | loss, median | worst |")
    print("|---|---:|---:|---:|---:|")
    for kind in filter(record.samples.__contains__, KINDS):
        samples = record.samples[kind][database]
        losses = samples["lost_s"]
        counts = f"{KINDS[kind]} | {len(losses)} | {sum(samples['dropped'])}"
        print(f"| {counts} | {statistics.median(losses):.1f} s | {max(losses):.1f} s |")


def positive(text: str) -> int:
    if int(text) < 1:
        raise ValueError(text)
    return int(text)


def parser() -> argparse.ArgumentParser:
    made = argparse.ArgumentParser(description=__doc__)
    made.add_argument("--files", type=positive, default=300_000, help="in the library")
    made.add_argument("--cuts", type=positive, default=30)
    made.add_argument("--only", nargs="+", choices=KINDS, default=["host", *KINDS], help="in turn")
    made.add_argument("--database", choices=DATABASES, default="postgres")
    made.add_argument("--pages", type=positive, default=5000, help="of 4 KiB, in whole hundreds")
    made.add_argument("--rate", type=positive, default=500, help="the most commits a second")
    made.add_argument(
        "--replicas", type=int, choices=(1, 2), default=1, help="with 1, n3 only votes"
    )
    made.add_argument("--image-mib", type=positive, default=7168)
    made.add_argument("--nocow", action="store_true", help="use --data-nocow")
    made.add_argument("--treelog", action="store_true", help="use --data-treelog")
    made.add_argument("--logs", type=Path, help="keep what the hosts logged in this directory")
    made.add_argument("--seed", type=int, default=random.SystemRandom().randrange(10**6))
    add_record_option(made)
    return made


def main() -> int:
    args = parser().parse_args()
    if args.pages % 100:
        parser().error("--pages must be a multiple of 100")
    require("cuts")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))  # so clean-up runs
    say(f"seed {args.seed}")
    try:
        with recording("cuts", args) as record, contextlib.ExitStack() as stack:
            stack.callback(print_table, record, args.database)
            run(args, record)
    except (Violation, MusterError) as error:
        print(f"cuts: {error}", file=sys.stderr)
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
