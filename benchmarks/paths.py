"""200 routes with paths and lists, against 0.5.0 without.

Each side is one node on loopback, whose routes all lead to one nginx. Today's code runs the issuer
and a front, with a trusted proxy, and each route has a path and three allowed networks. wrk loads
the sides in turns, while the other ingress is frozen. It needs Debian's caddy, haproxy, nginx and
wrk.
"""

from __future__ import annotations

import argparse
import contextlib
import itertools
import statistics
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import psutil

from muster.entry_points import WORKER
from muster.node.commands.local_cluster import LocalCluster, launch
from support.turns import compiled_release, in_turn
from support.web_load import request_rate, running
from testkit.recording import add_record_option, recording
from testkit.releases import environment
from testkit.routed_sites import HTTPS_PORT, Sites

RELEASE: Final = "0.5.0"
NETWORKS: Final = {"muster": "127.29.1", RELEASE: "127.29.2"}
NAMES: Final = [f"site{number}.test" for number in range(200)]
PORT: Final = 18100
PATH: Final = "/shop/api"
CASE: Final = "GET requests for 20 bytes"

NGINX: Final = """
daemon off; master_process off; pid nginx.pid; error_log stderr;
events {{ worker_connections 900; }}
http {{ access_log off; server {{ {listens} return 200 'twenty bytes of text'; }} }}
"""


def declare(cluster: LocalCluster, *, has_rules: bool) -> Sites:
    sites = Sites(cluster)
    options = [f"--route={name}{PATH if has_rules else ''}:{PORT}" for name in NAMES]
    ingress = ["--internal", "*", "--listen", cluster.host(1), "--on", "n1"]
    if has_rules:
        ingress[2:] = (
            "--everywhere",
            "--listen=cluster",
            "--trusted-proxy=192.0.2.0/24",
            "--drain=1",
        )
        options += [
            f"--allow-from={name}{PATH}=10.{number}.0.0/17,2001:db8::/32,127.0.0.0/8"
            for number, name in enumerate(NAMES)
        ]
    sites.enable(*ingress)
    sites.muster("run", "--name", "sites", "--on", "n1", *options, "--", "sleep", "9999")
    sites.ask(lambda client: not any(row.problem for row in client.admin.routes().routes))
    return sites


@contextlib.contextmanager
def frozen(sites: Sites) -> Iterator[None]:
    """Only the side under load pays for its polls. A health check allows 5 s."""
    programs = psutil.Process(sites.cluster.nodes[0].worker.pid).children(recursive=True)
    for each in programs:
        each.suspend()
    try:
        yield
    finally:
        for each in programs:
            each.resume()
        time.sleep(0.5)  # it asks for new backends


def rate(sites: Sites, seconds: int) -> float:
    url = f"https://{NAMES[100]}:{HTTPS_PORT}{PATH}/orders"
    return request_rate(url, address=sites.cluster.host(1), seconds=seconds)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=15)
    parser.add_argument("--seconds", type=int, default=2, choices=(1, 2, 3), help="of each turn")
    add_record_option(parser)
    args = parser.parse_args()
    with contextlib.ExitStack() as stack:
        record = stack.enter_context(recording("paths", args, round_s=args.seconds))
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        listens = " ".join(f"listen {each}.1:{PORT};" for each in NETWORKS.values())
        (directory / "nginx.conf").write_text(NGINX.format(listens=listens))
        stack.enter_context(running(directory, "nginx", "-p", ".", "-c", "nginx.conf"))
        environ = environment(stack.enter_context(compiled_release(RELEASE)))
        sides = {}
        for side, network in NETWORKS.items():
            cluster = stack.enter_context(LocalCluster(directory / side, 1, network=network))
            for node in cluster.nodes if side == RELEASE else ():
                node.start(environ)
                node.worker = launch(WORKER, node.config_path, environ=environ)
            sides[side] = declare(cluster, has_rules=side != RELEASE)
        ratios = []
        for number in range(args.rounds):
            rates = {}
            for side, other in itertools.permutations(in_turn([*sides], number)):
                with frozen(sides[other]):
                    rates[side] = rate(sides[side], args.seconds)
            for side in sides:
                record.add(CASE, side, rate=rates[side])
            ratios.append(rates["muster"] / rates[RELEASE])
            print(", ".join(f"{side}: {rates[side]:,.0f}/s" for side in sides), flush=True)
    print(f"ratio {statistics.median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})")


if __name__ == "__main__":
    main()
