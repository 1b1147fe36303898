"""A query for 200 of 60,000 states, beside the export of 0.6.0.

Run by `make bench NAME=queries` (some minutes). Two clusters with the same agents take turns. Both
commands print to a pipe. While the query runs, a caller saves a state as fast as it can, and the
leader both scans and commits.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from muster_protocol.programs.agent_names import shard_of
from support import tickets
from support.turns import compiled_release, in_turn, print_ratios, three_nodes
from testkit.recording import add_record_option, recording
from testkit.releases import environment

RELEASE = "0.6.0"
MATCHES = 200


class Side:
    """A cluster with the tickets, and the command line of its own release."""

    def __init__(self, cluster, release):
        self.node = cluster.wait_for_leader()
        self._environ = {**os.environ, **(environment(release) if release else {})}

    def run(self, *words):
        command = [sys.executable, "-m", "muster.control.cli.main", "--socket", self.node.socket]
        return subprocess.check_output([*command, *words], env=self._environ)

    def fill(self, file):
        self.run("run", tickets.__file__, "--name", "tickets")
        self.run("stop", "tickets")
        self.run("state", "import", "tickets", file)
        self.run("start", "tickets")


def write_tickets(file, args):
    """Returns the keys of the open ones."""
    opened = {str(number * (args.states // MATCHES)) for number in range(MATCHES)}
    entries = {f"{number:04}": "m" * 250 for number in range(args.entries)}
    with file.open("w") as lines:
        for key in sorted(map(str, range(args.states)), key=lambda key: (shard_of(key), key)):
            state = {"status": "open" if key in opened else "done", "subject": "s" * args.bytes}
            print(json.dumps({"key": key, "state": state, "entries": entries}), file=lines)
    return opened


def by_export(side):
    began = time.perf_counter()
    output = side.run("state", "export", "tickets")
    took_s = time.perf_counter() - began
    agents = map(json.loads, output.splitlines())
    return {each["key"] for each in agents if each["state"]["status"] == "open"}, {"s": took_s}


def by_query(side):
    def query():
        began = time.perf_counter()
        output = side.run("state", "list", "tickets", "--where", "status=open", "--json")
        return json.loads(output), time.perf_counter() - began

    waits = []
    with side.node.client() as client, ThreadPoolExecutor(1) as pool:
        client.agent("tickets", "busy").call("add")
        queried = pool.submit(query)
        while not queried.done():
            began = time.perf_counter()
            client.agent("tickets", "busy").call("add")
            waits.append(time.perf_counter() - began)
    found, took_s = queried.result()
    return {each["key"] for each in found["states"]}, {"s": took_s, "save_ms": 1000 * max(waits)}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--states", type=int, default=60_000)
    parser.add_argument("--bytes", type=int, default=300, help="of each state")
    parser.add_argument("--entries", type=int, default=4, help="of each agent, with 250 bytes")
    parser.add_argument("--rounds", type=int, default=3)
    add_record_option(parser)
    args = parser.parse_args()
    if args.states < MATCHES or args.rounds < 1 or min(args.bytes, args.entries) < 0:
        parser.error(f"--states must be at least {MATCHES}, and --rounds at least 1")
    with recording("queries", args) as record, contextlib.ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        opened = write_tickets(directory / "tickets.jsonl", args)
        releases = {"muster": None, RELEASE: stack.enter_context(compiled_release(RELEASE))}
        sides = {}
        for number, (name, release) in enumerate(releases.items()):
            nodes = three_nodes(directory / name, f"127.0.{62 + number}", release, has_workers=True)
            sides[name] = Side(stack.enter_context(nodes), release)
            sides[name].fill(directory / "tickets.jsonl")
        rounds = {name: [] for name in sides}
        for number in range(args.rounds):
            for name in in_turn(list(sides), number):
                keys, figures = (by_query if name == "muster" else by_export)(sides[name])
                assert keys == opened, f"{name} has found other states"
                rounds[name].append(figures)
                record.add("query", name, **figures)
    for name, figures in rounds.items():
        print(f"{name}: {statistics.median(each['s'] for each in figures):.2f} s")
    print(f"the slowest save: {max(each['save_ms'] for each in rounds['muster']):.0f} ms")
    print_ratios(f"{MATCHES} of {args.states} states", rounds, {"s": "time"})


if __name__ == "__main__":
    main()
