"""A small change of a large image: `--push` against ssh (root).

A booted laptop sends new builds to three booted hosts, by turns in each way. A time ends when the
Podman of each host has the image. The bytes are all that the laptop's interface has sent meanwhile,
with the requests, and the headers of TLS and TCP.
"""

from __future__ import annotations

import argparse
import json
import statistics
import time
from collections.abc import Sequence
from typing import Final

from acceptance.project.hosts import cluster_and_laptop
from hostkit import sandbox
from hostkit.host import Host
from hostkit.lab import Lab
from hostkit.systems import FULL
from hostkit.waiting import until

BASE: Final = """
mkdir -p /srv/base/bin /srv/project/src && cd /srv && cp /bin/busybox base/bin/
head -c {mb}000000 /dev/urandom | split -b 100k -a 4 - base/
tar -cC base . | podman import -q - localhost/base && rm -r base
head -c {kb}000 /dev/urandom | split -b 10k -a 4 - project/src/
printf 'FROM localhost/base\\nCOPY src /src\\n' >project/Dockerfile
mkdir -p /root/.ssh && ssh-keygen -q -t ed25519 -N '' -f /root/.ssh/id_ed25519
"""
BUILD: Final = "cd /srv/project && date +%s%N >src/main.py && podman build -q -t orders:7 ."
PUSH: Final = """. /root/login; muster run --name orders --replace --detach --image orders:7 \
--push --network none --init -- /bin/busybox sleep 86400"""
STORE: Final = "/var/lib/containers/storage"


def commands(hosts: Sequence[Host]) -> dict[str, str]:
    ssh = "ssh -o StrictHostKeyChecking=accept-new"
    loads = [f"podman save orders:7 | {ssh} {host.address} podman load -q" for host in hosts]
    return {
        "muster run --push": PUSH,
        "ssh, host by host": " && ".join(loads),
        "ssh, all at once": " & ".join([*loads, "wait"]),
    }


def release(hosts: Sequence[Host], laptop: Host, command: str) -> tuple[float, float]:
    """Returns the seconds, and the sent bytes for each byte of the changed layer."""

    def sent() -> int:
        return int(laptop.run("cat /sys/class/net/eth0/statistics/tx_bytes"))

    def has_arrived() -> bool:
        lists = (host.path(f"{STORE}/overlay-images/images.json") for host in hosts)
        return all(each.exists() and image in each.read_text() for each in lists)

    image = laptop.run(BUILD).split()[-1]
    layers = json.loads(laptop.path(f"{STORE}/overlay-layers/layers.json").read_text())
    laptop.run("sync -f /srv")
    before = sent()
    began = time.monotonic()
    laptop.run(command)
    until(has_arrived, "the image does not reach all hosts")
    result = time.monotonic() - began, (sent() - before) / layers[-1]["diff-size"]
    hosts[0].run("muster start orders")  # it waits for the rollout
    return result


def compare(lab: Lab, args: argparse.Namespace) -> None:
    hosts, laptop = cluster_and_laptop(lab, FULL.having("openssh-server"))
    hosts.run_everywhere("systemctl start ssh")
    laptop.run(BASE.format(mb=args.mb, kb=args.source_kb))
    for host in hosts:
        host.write("/root/.ssh/authorized_keys", laptop.read("/root/.ssh/id_ed25519.pub"))
    print(f"the first push: {release(hosts, laptop, PUSH)[0]:.1f} s")
    results: dict[str, list[tuple[float, float]]] = {}
    for _ in range(args.rounds):
        for name, command in commands(hosts).items():
            took_s, ratio = release(hosts, laptop, command)
            print(f"  {name}: {took_s:.1f} s, {ratio:.2f} times the layer", flush=True)
            results.setdefault(name, []).append((took_s, ratio))
    for name, rounds in results.items():
        times, ratios = zip(*rounds, strict=True)
        spread = f"{statistics.median(times):.1f} s ({min(times):.1f} to {max(times):.1f})"
        print(f"{name:18} {spread}, sent at most {max(ratios):.2f} times the changed layer")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--mb", type=int, default=500, help="of the base image")
    parser.add_argument("--source-kb", type=int, default=1000, help="of the layer that changes")
    parser.add_argument("--rounds", type=int, default=5)
    args = parser.parse_args()
    if min(args.mb, args.source_kb, args.rounds) < 1:
        parser.error("--mb, --source-kb and --rounds must be positive")
    if not sandbox.is_possible():
        parser.error("it needs root, and namespaces for mounts and processes")
    sandbox.enter()
    with Lab() as lab:
        compare(lab, args)


if __name__ == "__main__":
    main()
