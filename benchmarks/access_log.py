"""The cost of the access log, and a search in it beside grep.

Two clusters on loopback serve one nginx, one of them with `--access-log`. wrk loads them in turns,
by HTTPS. Then the three hosts of that cluster get the files of a day with a million requests, of
which one in a hundred has failed. It needs Debian's caddy, haproxy, nginx and wrk.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import random
import statistics
import subprocess
import tempfile
import time
from datetime import UTC, datetime
from pathlib import Path
from typing import Final

import psutil

from muster.node.commands.local_cluster import LocalCluster
from support.web_load import request_rate, running
from testkit.routed_sites import HTTPS_PORT, Sites

NETWORKS: Final = {"with the log": "127.28.0", "without": "127.28.1"}
PORT: Final = 18100
REQUESTS: Final = 1_000_000
HOUR_S: Final = 3_600

NGINX: Final = """
daemon off; master_process off; pid nginx.pid; error_log stderr;
events {{ worker_connections 900; }}
http {{ access_log off; server {{ {listens} location / {{ return 200 '{{}}'; }} }} }}
"""


def start_site(stack: contextlib.ExitStack, directory: Path, network: str, *options: str) -> Sites:
    sites = Sites(stack.enter_context(LocalCluster(directory / network, 3, network=network)))
    sites.enable("--internal", "*", *options)
    sites.trust_ingress()
    sites.muster("run", "--name", "shop", "--route", f"shop.test:{PORT}", "--", "sleep", "9999")
    sites.serial("shop.test")
    sites.until_route("shop.test", lambda row: row.backends)
    return sites


def spread(pairs: list[tuple[float, float]]) -> str:
    ratios = sorted(first / second for first, second in pairs)
    return f"{statistics.median(ratios):.2f} ({ratios[0]:.2f} to {ratios[-1]:.2f})"


def measure_throughput(rounds: int, seconds: int) -> None:
    url = f"https://shop.test:{HTTPS_PORT}/products/4711/reviews?page=2"
    pairs = []
    for number in range(rounds):
        rates = {
            side: request_rate(url, address=f"{NETWORKS[side]}.80", seconds=seconds)
            for side in list(NETWORKS)[:: -1 if number % 2 else 1]
        }
        pairs.append((rates["with the log"], rates["without"]))
    ours, theirs = map(statistics.median, zip(*pairs, strict=True))
    print(f"with the log {ours:,.0f}/s, without {theirs:,.0f}/s, ratio {spread(pairs)}")


def write_day(directories: list[Path], start: int) -> list[Path]:
    chance = random.Random(0)
    count = REQUESTS // 24 // len(directories) + 1
    files = []
    for directory in directories:
        directory.mkdir(exist_ok=True)
        for began in range(start, start + 24 * HOUR_S, HOUR_S):
            files.append(directory / f"{began}.jsonl")
            with files[-1].open("w") as file:
                for number in range(count):
                    line = {
                        "at": round((began + HOUR_S * number / count) * 1e6),
                        "client": f"203.0.113.{chance.randrange(256)}",
                        "host": "shop.test",
                        "method": "GET",
                        "path": f"/products/{chance.randrange(10**5)}/reviews",
                        "status": 500 if chance.random() < 0.01 else 200,
                        "size": chance.randrange(50_000),
                        "ms": chance.randrange(200),
                        "program": "shop",
                        "via": "reads0/10.0.0.2-20417",
                        "end": "--",
                    }
                    print(json.dumps(line, separators=(",", ":")), file=file)
            os.utime(files[-1], (began + HOUR_S, began + HOUR_S))
    return files


def timed(*argv: object) -> tuple[float, int]:
    """The time of a command, and the number of its lines."""
    began = time.monotonic()
    output = subprocess.run(list(map(str, argv)), check=True, capture_output=True).stdout
    return time.monotonic() - began, output.count(b"\n")


def measure_searches(sites: Sites, rounds: int) -> None:
    """grep selects by the leading digits of the time, so it gets 4,000 s instead of the hour."""
    start = (int(time.time()) - 30 * HOUR_S) // 10_000 * 10_000
    files = write_day([x.directory / "worker/requests" for x in sites.cluster.nodes], start)
    since = start + 40_000
    times = (datetime.fromtimestamp(x, UTC).isoformat() for x in (since, since + HOUR_S))
    command = "muster", "--socket", sites.cluster.nodes[0].socket, "requests", "shop.test"
    hour = *command, "--since", next(times), "--until", next(times)
    prefix = f'^{{"at":{since // 10_000}[0-3]'
    searches = {
        "the errors of an hour": ((*hour, "--status", "5xx"), f'{prefix}.*"status":5'),
        "all requests of an hour": (hour, prefix),
    }
    for name, (argv, pattern) in searches.items():
        runs = [(timed(*argv), timed("grep", "-h", pattern, *files)) for _ in range(rounds)]
        pairs = [(ours_s, grep_s) for (ours_s, _), (grep_s, _) in runs]
        ours, theirs = map(statistics.median, zip(*pairs, strict=True))
        lines = f"{runs[0][0][1]:,} and {runs[0][1][1]:,} lines"
        print(f"{name}: muster {ours:.3f} s, grep {theirs:.3f} s, {lines}, ratio {spread(pairs)}")
    daemon = psutil.Process(sites.cluster.nodes[0].pid)
    for name, argv in (("an hour", hour), ("the whole day", (*command, "--since", "2d"))):
        seconds, count = timed(*argv)
        size = daemon.memory_info().rss
        print(f"{name}, {count:,} lines in {seconds:.1f} s: the daemon has {size / 2**20:.1f} MiB")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=9)
    parser.add_argument("--seconds", type=int, default=3, help="the length of each turn")
    args = parser.parse_args()
    with contextlib.ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        hosts = (f"{network}.{host}" for network in NETWORKS.values() for host in (1, 2, 3))
        listens = " ".join(f"listen {host}:{PORT};" for host in hosts)
        (directory / "nginx.conf").write_text(NGINX.format(listens=listens))
        stack.enter_context(running(directory, "nginx", "-p", ".", "-c", "nginx.conf"))
        sites = start_site(stack, directory, NETWORKS["with the log"], "--access-log")
        measure_searches(sites, args.rounds)
        start_site(stack, directory, NETWORKS["without"])
        measure_throughput(args.rounds, args.seconds)


if __name__ == "__main__":
    main()
