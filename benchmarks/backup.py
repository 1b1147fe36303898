"""`muster backup` of 150,000 small files, compared with `tar`.

Run by `make bench NAME=backup`, as root. The program runs on btrfs, and has one replica. The backup
is taken on the program's host, so the archive comes from the replica through two daemons. `tar`
reads the program's directory. Both read from a warm page cache, and sync their file.
"""

from __future__ import annotations

import argparse
import os
import random
import shutil
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Final

import psutil

from muster.node.commands.local_cluster import LocalCluster
from support.turns import Figures, in_turn, print_ratios, three_nodes

FILES_PER_FOLDER: Final = 500
TARS: Final = {"tar": "", "tar with attributes": "--xattrs --acls --sparse"}
"""The options of each side. Only the second one saves all that a backup has."""


def write_files(top: Path, count: int, mean_bytes: int) -> None:
    chance = random.Random(1)
    for number in range(count):
        folder = top / str(number // FILES_PER_FOLDER)
        folder.mkdir(exist_ok=True)
        size = int(chance.expovariate(1 / mean_bytes))
        (folder / str(number)).write_bytes(chance.randbytes(size))


def cpu_s() -> float:
    """The CPU time of this process, and of all below it, also of those that have ended."""
    me = psutil.Process()
    ours = {me, *me.children(recursive=True)}
    running = psutil.process_iter(["cpu_times"])
    return float(sum(sum(each.info["cpu_times"][:4]) for each in running if each in ours))


def run(*argv: str | Path) -> Figures:
    before_s = cpu_s()
    began = time.monotonic()
    subprocess.run(argv, check=True, stdout=subprocess.DEVNULL)
    return {"wall_s": time.monotonic() - began, "cpu_s": cpu_s() - before_s}


def measure(cluster: LocalCluster, args: argparse.Namespace) -> None:
    node = cluster.nodes[0]
    muster = Path(sys.executable).with_name("muster"), "--socket", node.socket
    volume = node.directory / "data/srv/files"
    output = cluster.directory / "output"
    size_mib = 1024 + 2 * args.files * (args.bytes + 4096) // 2**20
    data = "--data", "/srv/files", "--data-engine", "btrfs", "--data-size", f"{size_mib}M"
    where = "--on", "n1,n2", "--prefer", "n1"
    run(*muster, "run", "--name", "files", *data, *where, "--", "sleep", "infinity")
    write_files(volume, args.files, args.bytes)
    run(*muster, "data", "verify", "files")
    commands: dict[str, tuple[str | Path, ...]] = {"muster": (*muster, "backup", output)}
    for side, options in TARS.items():
        script = f'tar {options} -cf "$0" -C "$1" . && sync "$0"'
        commands[side] = "sh", "-c", script, output / "files.tar", volume
    rounds: dict[str, list[Figures]] = {side: [] for side in commands}
    for number in range(args.rounds):
        for side in in_turn(list(commands), number):
            output.mkdir()
            figures = run(*commands[side])
            shutil.rmtree(output)
            rounds[side].append(figures)
            print(f"{side}: {figures['wall_s']:.2f} s, CPU {figures['cpu_s']:.2f} s", flush=True)
    print_ratios(f"{args.files:,} files", rounds, {"wall_s": "time", "cpu_s": "CPU"})


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--files", type=int, default=150_000)
    parser.add_argument("--bytes", type=int, default=700, help="the mean size of a file")
    parser.add_argument("--rounds", type=int, default=5)
    args = parser.parse_args()
    if min(args.files, args.bytes, args.rounds) < 1:
        parser.error("--files, --bytes and --rounds must be positive")
    if os.geteuid() or not shutil.which("mkfs.btrfs"):
        sys.exit("bench backup: it needs root and btrfs-progs")
    with (
        tempfile.TemporaryDirectory(prefix="muster-backup-") as top,
        three_nodes(Path(top), "127.0.187", has_workers=True) as cluster,
    ):
        measure(cluster, args)


if __name__ == "__main__":
    main()
