"""Changes and throughput with 200 routes, beside a Caddyfile.

Three nodes on loopback run the ingress, and 50 programs with four routes each. All lead to one
nginx, which answers at once. The other side is a Caddy with the same 200 sites, each with a
`reverse_proxy` to that nginx. wrk loads both in turns, by HTTPS. It needs Debian's caddy, haproxy,
nginx and wrk.
"""

from __future__ import annotations

import argparse
import contextlib
import re
import statistics
import subprocess
import tempfile
import time
from pathlib import Path
from typing import Final

from muster.node.commands.local_cluster import LocalCluster, wait_for
from support.web_load import request_rate, running
from testkit.recording import Record, add_record_option, recording
from testkit.routed_sites import HTTPS_PORT, TIMEOUT_S, Sites

PROGRAMS: Final = 50
NAMES_EACH: Final = 4
FIRST_PORT: Final = 18100
NETWORK: Final = "127.29.0"

LOADS: Final = {
    "GET, 20 bytes": ("/", ""),
    "GET, 30 kB": ("/page", ""),
    "POST, 1 kB": ("/", 'wrk.method = "POST"; wrk.body = string.rep("x", 1000)'),
}
"""Each with its path, and its script for wrk."""

NGINX: Final = """
daemon off; master_process off; pid nginx.pid; error_log stderr;
events {{ worker_connections 900; }}
http {{ access_log off; server {{
    {listens}
    location / {{ return 200 '{{"port": $server_port}}'; }}
    location /page {{ root .; }}
}} }}
"""

CADDY: Final = """{{
admin off
local_certs
skip_install_trust
auto_https disable_redirects
default_bind {address}
https_port {port}
}}
"""


def names_of(number: int) -> list[str]:
    return [f"www{each}.site{number}.test" for each in range(NAMES_EACH)]


def table(number: int, *more: str) -> str:
    routes = [f"{name}:{FIRST_PORT + number}" for name in (*names_of(number), *more)]
    return f'[site{number}]\ncommand = ["sleep", "9999"]\nroute = {routes}\n'


def write_servers(directory: Path) -> None:
    ports = range(FIRST_PORT, FIRST_PORT + PROGRAMS)
    listens = " ".join(f"listen {NETWORK}.{host}:{port};" for host in (1, 2, 3) for port in ports)
    (directory / "nginx.conf").write_text(NGINX.format(listens=listens))
    (directory / "page").write_bytes(b"x" * 30_000)
    blocks = (
        f"{name} {{\nreverse_proxy {NETWORK}.1:{port}\n}}\n"
        for number, port in enumerate(ports)
        for name in names_of(number)
    )
    head = CADDY.format(address=f"{NETWORK}.81", port=HTTPS_PORT)
    (directory / "Caddyfile").write_text(head + "".join(blocks))


def change_s(sites: Sites, file: Path, text: str, name: str, expected: object) -> float:
    """The time from the start of `muster apply` until a client sees the change."""

    def is_changed() -> bool:
        with contextlib.suppress(OSError):  # the name has no certificate yet
            return bool(sites.request(name) == expected)
        return False

    file.write_text(text)
    argv = ["muster", "--socket", str(sites.cluster.nodes[0].socket), "apply", "--yes", str(file)]
    began = time.monotonic()
    with subprocess.Popen(argv, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL):
        wait_for(is_changed, TIMEOUT_S, f"{name} has not changed")
        return time.monotonic() - began


def measure_changes(sites: Sites, file: Path, rounds: int, record: Record) -> None:
    times: dict[str, list[float]] = {"add": [], "move to another program": [], "remove": []}
    for number in range(rounds):
        name = f"new{number}.test"
        steps = (
            (table(0, name), {"port": FIRST_PORT}),
            (table(0) + table(1, name), {"port": FIRST_PORT + 1}),
            (table(1), 404),
        )
        for samples, (text, expected) in zip(times.values(), steps, strict=True):
            samples.append(change_s(sites, file, text, name, expected))
    for change, samples in times.items():
        for seconds in samples:
            record.add("changes", change, seconds=seconds)
        print(f"{change}: median {statistics.median(samples):.2f} s, at most {max(samples):.2f} s")


def rate(host: int, load: str, seconds: int) -> float:
    """The site is in the middle of the Caddyfile, which Caddy searches from its beginning."""
    path, text = LOADS[load]
    url = f"https://{names_of(PROGRAMS // 2)[0]}:{HTTPS_PORT}{path}"
    return request_rate(url, address=f"{NETWORK}.{host}", seconds=seconds, script=text)


def measure_throughput(rounds: int, seconds: int, record: Record) -> None:
    for load in LOADS:
        pairs = [[rate(host, load, seconds) for host in (80, 81)] for _ in range(rounds)]
        for pair in pairs:
            record.add(load, "muster", rate=pair[0])
            record.add(load, "Caddyfile", rate=pair[1])
        ours, theirs = map(statistics.median, zip(*pairs, strict=True))
        ratios = sorted(first / second for first, second in pairs)
        spread = f"{statistics.median(ratios):.2f} ({ratios[0]:.2f} to {ratios[-1]:.2f})"
        print(f"{load}: ingress {ours:,.0f}/s, Caddyfile {theirs:,.0f}/s, ratio {spread}")


def version_of(*argv: str) -> str:
    return str(re.findall(r"\d+\.\d+\.\d+", subprocess.check_output(argv, text=True))[0])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=int, default=4, help="the length of each turn")
    add_record_option(parser)
    args = parser.parse_args()
    with contextlib.ExitStack() as stack:
        record = stack.enter_context(recording("routes", args, round_s=args.seconds))
        record.versions["Caddy"] = version_of("caddy", "version")
        record.versions["HAProxy"] = version_of("haproxy", "-v")
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        write_servers(directory)
        stack.enter_context(running(directory, "nginx", "-p", ".", "-c", "nginx.conf"))
        stack.enter_context(running(directory, "caddy", "run"))
        sites = Sites(stack.enter_context(LocalCluster(directory / "cluster", 3, network=NETWORK)))
        sites.enable("--internal", "*")
        sites.trust_ingress()
        file = directory / "sites.toml"
        file.write_text("".join(map(table, range(PROGRAMS))))
        sites.muster("apply", file, "--yes")
        sites.ask(lambda client: not any(row.problem for row in client.admin.routes().routes))
        measure_changes(sites, file, args.rounds, record)
        measure_throughput(args.rounds, args.seconds, record)


if __name__ == "__main__":
    main()
