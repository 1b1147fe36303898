"""Move real databases between hosts, hurt their hosts, and count the writes that are missing.

Run as root by `make acceptance NAME=data`. SQLite, PostgreSQL and Redis run as programs with data
on three hosts, each with a network and a disk of its own. On each host a client writes to them all
the time, and remembers each acknowledged write.

After each fault, the database has to be valid. It may lack only writes of the time that muster has
announced as lost, and its old host must have kept them aside. A planned move, a killed worker, a
short reboot, and a power cut of all hosts may lose nothing at all. The exit code is 1 if something
else was missing, or if two instances answered at the same time.
"""

from __future__ import annotations

import argparse
import contextlib
import functools
import os
import random
import shutil
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence, Set
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, Final

import msgspec

from acceptance.catalog import require
from databases.engines import DATABASES, PAGE_BYTES
from databases.hosts import DISK, Host, hosts
from databases.ledger import Ledger
from muster.node.commands.local_cluster import LocalCluster, OutOfTime, wait_for
from muster_protocol.control.programs import Declared, DeclaredRules, DeclaredTask
from muster_protocol.errors import MusterError
from testkit.recording import Record, add_record_option, recording
from testkit.settled import is_whole

SIZE: Final = 3
MIB: Final = 2**20
DISK_BYTES: Final = 10 * 2**30
"""Enough for what is kept aside. The image takes only the space that its host uses."""

RECOVERY_TIMEOUT_S: Final = 180.0
"""The test fails if something takes longer. On a busy machine, all of it is slow."""

BOOT_S: Final = 6.0
"""After a power cut, the next host starts at most this much later."""

ANY_MOMENT_S: Final = 6.0
"""Longer than the time between two snapshots."""

RESTART_S: Final = 15.0
"""A killed worker starts again within this time, so sometimes after the end of its lease."""

REBOOT_FAILOVER: Final = "90s"
REBOOT_S: Final = 70.0
"""A host is off for at most this time, and needs some seconds to boot."""

UNEXPECTED_SHOWN: Final = 3


class Result(msgspec.Struct, frozen=True):
    """One database after one fault.

    `again_s`: until it acknowledged the next write. `missing`: acknowledged writes, and
    `unexpected` those of them that muster has not announced, or that no host has kept aside (SQLite
    only). `lost_s`: how much time it has announced. `twice`: how often two instances answered at
    once.
    """

    again_s: float
    missing: int = 0
    unexpected: int = 0
    lost_s: float = 0.0
    damage: str = ""
    twice: int = 0

    @property
    def is_well(self) -> bool:
        return not (self.unexpected or self.damage or self.twice)


class Bench:
    """A cluster that runs the databases."""

    def __init__(self, cluster: LocalCluster, made: Sequence[Host], rng: random.Random) -> None:
        self.cluster = cluster
        self.hosts = {host.name: host for host in made}
        self.chance = rng
        self.ledgers: list[Ledger] = []

    def call(self, method: str, **params: object) -> Any:
        """Ask the hosts until one answers."""
        why = ""

        def answer() -> object:
            nonlocal why
            for host in self.hosts.values():
                try:
                    with host.node.client(RECOVERY_TIMEOUT_S) as client:
                        return client.call(method, **params)
                except MusterError as error:
                    why = f"{host.name}: {error}"
            return None

        try:
            return wait_for(answer, RECOVERY_TIMEOUT_S, f"no answer to {method}")
        except OutOfTime as error:
            raise OutOfTime(f"{error}; {why}") from error

    def run(self, ledger: Ledger, rules: DeclaredRules) -> None:
        """Start a database, and fill it."""
        database = DATABASES[ledger.name]
        task = DeclaredTask(
            command=("sh", "-c", database.script),
            user=database.user,
            data=f"{DISK}/{ledger.name}",
            stop_within_s=30.0,
        )
        program = Declared(task=task, data=rules)
        self.call("programs.put", name=ledger.name, program=program)
        wait_for(lambda: self.fill(ledger), RECOVERY_TIMEOUT_S, f"{ledger.name} does not run")
        ledger.start()
        self.ledgers.append(ledger)

    def fill(self, ledger: Ledger) -> bool:
        for host in self.hosts.values():
            with contextlib.suppress(OSError), contextlib.closing(ledger.connect(host)) as made:
                made.fill(ledger.pages)
                return True
        return False

    def settle(self) -> None:
        """Wait until all hosts work, and all that was written before is replicated."""
        wait_for(lambda: is_whole(self.cluster), RECOVERY_TIMEOUT_S, "not all nodes are healthy")
        every = lambda: len(self.call("programs.list").hosts) == SIZE  # noqa: E731
        wait_for(every, RECOVERY_TIMEOUT_S, "not all hosts run programs")
        now = time.time()
        for ledger in self.ledgers:
            serves = functools.partial(ledger.first_after, now, self.hosts)
            wait_for(serves, RECOVERY_TIMEOUT_S, f"{ledger.name} does not serve")
            self.call("programs.sync", name=ledger.name)

    def move(self, ledger: Ledger, to: str) -> float:
        """Returns how long the database did not serve."""
        began = time.time()
        self.call("programs.move", name=ledger.name, to=to)
        serves = functools.partial(ledger.first_after, began, {to})
        again = wait_for(serves, RECOVERY_TIMEOUT_S, f"{ledger.name} does not move to {to}")
        return again - ledger.last_before(again, self.hosts.keys() - {to})

    def losses(self, name: str, since: float) -> list[tuple[float, float]]:
        """The times of which muster has said that their changes are missing. A host that was cut
        off has not heard of its own loss."""
        found = set[tuple[float, float]]()
        for host in self.hosts.values():
            with host.node.client(RECOVERY_TIMEOUT_S) as client:
                moves = client.call("programs.moves", name=name).moves
            found.update((row.lost_since, row.lost_until) for row in moves)
        return sorted(each for each in found if each[1] > since)

    def gather(self) -> Host:
        """Move all databases to one host, and wait until any moment between two snapshots."""
        host = self.chance.choice(list(self.hosts.values()))
        for ledger in self.ledgers:
            if ledger.host() != host.name:
                self.move(ledger, host.name)
        self.settle()
        time.sleep(self.chance.uniform(0, ANY_MOMENT_S))
        return host


def keep_logs(cluster: LocalCluster, databases: Sequence[str], directory: Path) -> None:
    """Copy what the hosts have logged, and what they know of each database."""
    directory.mkdir(parents=True, exist_ok=True)
    for node in cluster.nodes:
        shutil.copyfile(node.log_path, directory / f"{node.name}.log")
    environ = {**os.environ, "MUSTER_SOCKET": str(cluster.nodes[0].socket)}
    for name in databases:
        with (directory / f"{name}.log").open("wb") as file:
            for argv in (["logs", name, "-n", "1000"], ["explain", name], ["data", name]):
                command = [sys.executable, "-m", "muster.control.cli.main", *argv]
                subprocess.run(command, stdout=file, stderr=file, env=environ, check=False)


# --- faults -------------------------------------------------------------------------------------


def moves(bench: Bench) -> list[float]:
    """Move each database to another host. Returns how long each did not serve."""
    others = [sorted(bench.hosts.keys() - {ledger.host()}) for ledger in bench.ledgers]
    targets = [bench.chance.choice(names) for names in others]
    with ThreadPoolExecutor() as pool:
        return list(pool.map(bench.move, bench.ledgers, targets))


def killed(bench: Bench) -> list[float]:
    host = bench.gather()
    host.cut_power()
    took = elsewhere(bench, host)
    host.boot()
    return took


def cut(bench: Bench) -> list[float]:
    host = bench.gather()
    host.isolate()
    took = elsewhere(bench, host)
    host.reconnect()
    return took


def worker(bench: Bench) -> list[float]:
    host = bench.gather()
    host.kill_worker()
    began = time.time()
    time.sleep(RESTART_S * bench.chance.random() ** 3)
    host.start_worker()
    return served_s(bench, began, bench.hosts.keys())


def reboot(bench: Bench) -> list[float]:
    host = bench.gather()
    host.cut_power()
    began = time.time()
    time.sleep(bench.chance.uniform(0, REBOOT_S))
    host.boot()
    return served_s(bench, began, bench.hosts.keys())


def elsewhere(bench: Bench, host: Host) -> list[float]:
    return served_s(bench, time.time(), bench.hosts.keys() - {host.name})


def served_s(bench: Bench, began: float, names: Set[str]) -> list[float]:
    """How long it takes until each database serves on one of these hosts."""
    return [
        wait_for(
            functools.partial(ledger.first_after, began, names),
            RECOVERY_TIMEOUT_S,
            f"{ledger.name} does not serve again",
        )
        - began
        for ledger in bench.ledgers
    ]


def power(bench: Bench) -> list[float]:
    """End all hosts at once, and boot them in a random order. The time begins with the first."""
    made = list(bench.hosts.values())
    with ThreadPoolExecutor() as pool:
        list(pool.map(Host.cut_power, made))
    bench.chance.shuffle(made)
    began = time.time()
    for host in made:
        host.boot()  # from this thread: the kernel ends its processes with it
        time.sleep(bench.chance.uniform(0, BOOT_S))
    return served_s(bench, began, bench.hosts.keys())


class Fault(msgspec.Struct, frozen=True):
    """`run` hurts hosts, and returns how long each database did not serve."""

    title: str
    runs: int
    run: Callable[[Bench], list[float]]
    may_lose: bool = False


FAULTS: Final = {
    "moves": Fault("planned move", 30, moves),
    "killed": Fault("power cut of its host", 30, killed, may_lose=True),
    "cut": Fault("host cut off", 10, cut, may_lose=True),
    "worker": Fault("killed worker", 30, worker),
    "reboot": Fault(f"reboot within {REBOOT_FAILOVER}", 10, reboot),
    "power": Fault("power cut of all hosts", 10, power),
}


def once(bench: Bench, fault: Fault) -> dict[str, Result]:
    """Hurt the hosts, and wait until they have recovered. Returns the result by database."""
    since = time.time()
    took = fault.run(bench)
    bench.settle()
    return {
        ledger.name: judge(bench, ledger, since, recovery_s, may_lose=fault.may_lose)
        for ledger, recovery_s in zip(bench.ledgers, took, strict=True)
    }


def judge(
    bench: Bench, ledger: Ledger, since: float, recovery_s: float, *, may_lose: bool
) -> Result:
    """Compare the ledger with the database, and with what muster has announced since then."""
    losses = bench.losses(ledger.name, since)
    missing = ledger.missing()
    unexpected = [
        each
        for each in missing
        if not (may_lose and any(low <= each.done and each.sent <= high for low, high in losses))
    ]
    if ledger.name == "sqlite" and missing:
        kept = set[int]()

        def are_kept() -> bool:
            kept.update(ledger.kept())
            return all(each.number in kept for each in missing)

        with contextlib.suppress(OutOfTime):  # their host may be moving them aside now
            wait_for(are_kept, RECOVERY_TIMEOUT_S, "not kept")
        unexpected += [each for each in missing if each.number not in kept]
    for each in unexpected[:UNEXPECTED_SHOWN]:
        print(f"{ledger.name} lacks {each}, and muster has announced {losses}", file=sys.stderr)
    lost_s = sum(high - low for low, high in losses)
    twice = ledger.together(since)
    return Result(recovery_s, len(missing), len(unexpected), lost_s, ledger.damage(), twice)


def report(
    bench: Bench, faults: Sequence[str], runs: int | None, deadline: float, record: Record
) -> bool:
    """Hurt the hosts in a random order, and print a row for each fault and database, also after an
    error. Returns whether there was a run, and all was as announced."""
    order = [name for name in faults for _ in range(runs or FAULTS[name].runs)]
    bench.chance.shuffle(order)
    done: dict[tuple[str, str], list[Result]] = {}
    try:
        for number, name in enumerate(order, start=1):
            if time.monotonic() > deadline:
                break
            for database, result in once(bench, FAULTS[name]).items():
                done.setdefault((name, database), []).append(result)
                record.add(
                    name,
                    database,
                    recovery_s=result.again_s,
                    missing=result.missing,
                    lost_s=result.lost_s,
                )
                if not result.is_well:
                    record.failures.append(f"{name}: {database}: {result}")
                print(f"{number}: {name}: {database}: {result}", file=sys.stderr, flush=True)
    finally:
        print("| fault | database | runs | serves again after, median | worst | missing writes "
              "| of them not announced | announced, worst | not valid | two at once |\n"
              "|---|---|---:|---:|---:|---:|---:|---:|---:|---:|")  # fmt: skip
        for name, database in sorted(done, key=lambda key: (faults.index(key[0]), key[1])):
            cells = [FAULTS[name].title, database, *figures(done[name, database])]
            print(f"| {' | '.join(cells)} |", flush=True)
    return bool(done) and not record.failures


def figures(rows: Sequence[Result]) -> list[str]:
    times = [row.again_s for row in rows]
    return [
        str(len(rows)),
        f"{statistics.median(times):.1f} s",
        f"{max(times):.1f} s",
        str(sum(row.missing for row in rows)),
        str(sum(row.unexpected for row in rows)),
        f"{max(row.lost_s for row in rows):.1f} s",
        str(sum(bool(row.damage) for row in rows)),
        str(sum(row.twice for row in rows)),
    ]


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "--only",
        default=",".join(name for name in FAULTS if name != "reboot"),
        help=f"faults, with commas between; with reboot, the failover time is {REBOOT_FAILOVER}",
    )
    parser.add_argument("--database", default=",".join(DATABASES), help="the same for databases")
    parser.add_argument("--runs", type=int, help="of each fault")
    parser.add_argument("--mib", type=int, default=20, help="the content of each database")
    parser.add_argument("--every", type=float, default=5.0, help="seconds between two snapshots")
    parser.add_argument("--copies", type=int, default=SIZE - 1, help="on other hosts")
    parser.add_argument("--rate", type=float, default=20.0, help="writes a second")
    parser.add_argument("--within", type=float, default=90.0, help="minutes; no run begins later")
    parser.add_argument("--logs", type=Path, help="keep what the hosts logged in this directory")
    parser.add_argument("--seed", type=int, default=random.SystemRandom().randrange(10**6))
    add_record_option(parser)
    args = parser.parse_args()
    faults = args.only.split(",")
    databases = args.database.split(",")
    if unknown := (set(faults) - set(FAULTS)) | (set(databases) - set(DATABASES)):
        parser.error(f"there is no {', '.join(sorted(unknown))}")
    if args.runs is not None and args.runs < 1:
        parser.error("--runs must be at least 1")
    require("data")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))  # so clean-up runs
    print(f"seed {args.seed}", file=sys.stderr)
    deadline = time.monotonic() + 60 * args.within
    try:
        with recording("data", args) as record, started(args, databases) as bench:
            if args.record:
                initdb = subprocess.check_output(["initdb", "--version"], text=True)
                record.versions["PostgreSQL"] = initdb.split()[2]
            return 0 if report(bench, faults, args.runs, deadline, record) else 1
    except MusterError as error:
        print(f"data: {error}", file=sys.stderr)
        return 1
    except KeyboardInterrupt:
        return 128 + signal.SIGINT


@contextlib.contextmanager
def started(args: argparse.Namespace, databases: Sequence[str]) -> Iterator[Bench]:
    """The hosts, with the databases under load."""
    users = sorted({DATABASES[name].user for name in databases})
    settings = {
        "cluster": {"failover": REBOOT_FAILOVER if "reboot" in args.only else "default"},
        "node": {"state_dir": f"{DISK}/muster/state"},
        "worker": {
            "state_dir": f"{DISK}/muster/worker",
            "users": users,
            "data": [DISK],
            "data_below": "",
        },
    }
    with (
        tempfile.TemporaryDirectory(prefix="muster-bench-") as directory,
        contextlib.ExitStack() as stack,
    ):
        made = hosts(Path(directory), SIZE, disk_bytes=DISK_BYTES, settings=settings)
        cluster, machines = stack.enter_context(made)
        if args.logs is not None:
            stack.callback(keep_logs, cluster, databases, args.logs)
        for host in machines:
            host.boot()
        bench = Bench(cluster, machines, random.Random(args.seed))
        bench.settle()
        for name in databases:
            pages = args.mib * MIB // PAGE_BYTES // 100 * 100
            ledger = Ledger(name, machines, pages=pages, per_second=args.rate)
            stack.callback(ledger.close)
            bench.run(ledger, DeclaredRules(every_s=args.every, copies=args.copies))
        bench.settle()
        yield bench


if __name__ == "__main__":
    sys.exit(main())
