"""Pauses, moves and pgbench on a btrfs volume with many files (root).

Run as root by `make bench NAME=large_volume`. PostgreSQL runs beside many small files, and pgbench
keeps it busy. Both hosts, a third voter and pgbench share this machine's cores and disk.

    pgbench     transactions a second, in turns with the plain disk; without and with a replica,
                and with synchronous_commit=off. Only this part runs in all --modes
    pause       how long each snapshot freezes the program, as `muster data` reports it
    move        the time from the program's exit on one host to its start on the other
    failback    the bytes that a failed host receives until it runs the program again
    increment   ten changed files among more and more others, in turns with rsync
"""

from __future__ import annotations

import argparse
import os
import statistics
import sys
import time
from typing import Final

from hostkit.lab import Lab
from muster_protocol.errors import LocalError, MusterError
from support.increments import add_files, image_bytes, measure_increments
from support.real_hosts import enter_sandbox
from support.volume_hosts import (
    POLL_INTERVAL_S,
    STEP_TIMEOUT_S,
    Database,
    Hosts,
    acknowledged,
    output_of,
    plain_database,
    received_bytes,
)
from testkit.recording import Record, add_record_option, recording

PARTS: Final = ("pgbench", "pause", "move", "failback", "increment")
MODES: Final = {
    "default": (),
    "treelog": ("--data-treelog",),
    "nocow": ("--data-treelog", "--data-nocow"),
}
MIB: Final = 2**20
DATABASE_BYTES: Final = 3 * 2**30
"""This has space for the write-ahead log, and for deleted snapshots until the kernel frees them."""


class Scenario:
    """The parts that need a cluster, on one volume."""

    def __init__(self, hosts: Hosts, mode: str, args: argparse.Namespace, record: Record) -> None:
        self._hosts = hosts
        self._database = hosts.database
        self._mode = mode
        self._args = args
        self._record = record

    def run(self, plain: Database) -> None:
        hosts = self._hosts
        args = self._args
        size_mib = (image_bytes(args.files) + DATABASE_BYTES) // MIB
        options = "--data-size", f"{size_mib}M", *MODES[self._mode]
        hosts.run(*options, "--data-replicas", "0")
        self._database.fill(args.scale)
        add_files(hosts.volume / "files", range(args.files))
        if "pgbench" in args.parts:
            self._pgbench("pgbench alone", plain)
        began = time.monotonic()
        hosts.run(*options, "--data-replicas", "1", "--replace")
        hosts.await_replica()
        mib = received_bytes(hosts.standby) / MIB
        self._add("first copy", seconds=time.monotonic() - began, mib=mib)
        if "pgbench" in args.parts:
            self._pgbench("pgbench", plain)
            self._pgbench("pgbench async", plain, is_async=True)
        if self._mode != "default":
            return
        if "pause" in args.parts:
            self._pauses()
        for _ in range(args.rounds if "move" in args.parts else 0):
            self._move()
        if "failback" in args.parts:
            self._failback()
        count = sum(len(names) for _, _, names in os.walk(hosts.volume / "files"))
        if count != args.files:
            raise LocalError(f"{count} of {args.files} files are left")

    def _add(self, case: str, **figures: float) -> None:
        self._record.add(case, self._mode, **figures)
        shown = ", ".join(f"{name} {value:.2f}" for name, value in figures.items())
        print(f"{case}, {self._mode}: {shown}", flush=True)

    def _rate(self, database: Database, *, is_async: bool) -> float:
        """Each round begins after a checkpoint, so that both servers log as many full pages."""
        database.query("CHECKPOINT")
        output_of("sync", "--file-system", self._hosts.volume, database.directory)
        if self._hosts.row().rules.copies:  # a transfer would slow the plain disk down
            self._hosts.await_replica()
        seconds: int = self._args.seconds
        pgbench = database.pgbench(self._args.clients, seconds, is_async=is_async)
        return acknowledged(pgbench) / seconds

    def _pgbench(self, case: str, plain: Database, *, is_async: bool = False) -> None:
        for _ in range(self._args.rounds):
            plain_rate = self._rate(plain, is_async=is_async)
            rate = self._rate(self._database, is_async=is_async)
            self._add(case, rate=rate, plain_rate=plain_rate, ratio=rate / plain_rate)

    def _pauses(self) -> None:
        args = self._args
        began = time.time()
        pauses = dict[float, float]()
        pgbench = self._database.pgbench(args.clients, args.rounds * args.seconds)
        while pgbench.poll() is None:
            row = self._hosts.row()
            if (wall := self._hosts.replica(row).wall) > began and row.pause_s:
                pauses[wall] = row.pause_s
            time.sleep(POLL_INTERVAL_S)  # this is far shorter than the snapshots' interval
        acknowledged(pgbench)
        if not pauses:
            raise LocalError("no snapshot has arrived during pgbench")
        for wall, pause_s in pauses.items():
            self._add("pause", ms=1000 * pause_s, interval_s=wall - began)
            began = wall

    def _move(self) -> None:
        database = self._database
        self._hosts.await_replica()
        before = database.transactions()
        pgbench = database.pgbench(self._args.clients, STEP_TIMEOUT_S)  # it ends with the server
        time.sleep(self._args.seconds)  # the database is busy meanwhile
        self._hosts.move()
        if (lost := before + acknowledged(pgbench) - database.transactions()) > 0:
            raise LocalError(f"a move has lost {lost} transactions")
        ended = database.moment("ended")
        if float((self._hosts.volume / "ended").read_text()) != ended:
            raise LocalError("a move has lost the program's last write")
        self._add("move", seconds=database.moment("started") - ended)

    def _failback(self) -> None:
        hosts = self._hosts
        args = self._args
        hosts.await_replica()
        pgbench = self._database.pgbench(args.clients, STEP_TIMEOUT_S)
        time.sleep(args.seconds)  # the failed host will have changes that its replica lacks
        before = received_bytes(hosts.active)
        hosts.fail_over()
        acknowledged(pgbench)
        acknowledged(self._database.pgbench(args.clients, args.seconds))
        expected = self._database.transactions()
        hosts.standby.boot()
        hosts.await_replica()
        hosts.move()
        self._add("failback", mib=(received_bytes(hosts.active) - before) / MIB)
        if self._database.transactions() != expected:
            raise LocalError("the failback has lost transactions")


def measure(args: argparse.Namespace, record: Record) -> None:
    for mode in args.modes:
        if not set(args.parts) & ({*PARTS} - {"increment"} if mode == "default" else {"pgbench"}):
            continue
        with Lab() as lab, plain_database(lab.work / "plain") as plain:
            plain.fill(args.scale)
            record.versions["postgres"] = plain.query("SHOW server_version").split()[0]
            Scenario(Hosts(lab), mode, args, record).run(plain)
    if "increment" in args.parts:
        with Lab() as lab:
            measure_increments(lab.work, sorted(set(args.counts)), args.rounds, record)


def positive(text: str) -> int:
    if (number := int(text)) < 1:
        raise argparse.ArgumentTypeError("must be at least 1")
    return number


def main() -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("--parts", nargs="+", choices=PARTS, default=list(PARTS))
    add("--modes", nargs="+", choices=MODES, default=list(MODES))
    add("--files", type=positive, default=300_000, help="beside PostgreSQL")
    add("--counts", type=positive, nargs="+", default=[100_000, 1_000_000], help="for increment")
    add("--rounds", type=positive, default=3)
    add("--seconds", type=positive, default=8, help="of pgbench in each round")
    add("--clients", type=positive, default=4, help="of pgbench")
    add("--scale", type=positive, default=5, help="of pgbench")
    add_record_option(parser)
    args = parser.parse_args()
    enter_sandbox("large_volume", "btrfs-progs", "rsync", "time", "postgresql")
    try:
        with recording("large_volume", args, round_s=args.seconds) as record:
            measure(args, record)
    except MusterError as error:
        sys.exit(f"bench large_volume: {error}")
    print("\nMedians:")
    for case, sides in record.samples.items():
        for side, figures in sides.items():
            shown = (f"{name} {statistics.median(each):.2f}" for name, each in figures.items())
            print(f"{case}, {side}: {', '.join(shown)}")
    return 0


if __name__ == "__main__":
    sys.exit(main())
