"""Inject faults into a group of a mount, Redis and nginx with one address, on three booted hosts.

Run as root by `make acceptance NAME=group`. The hosts are containers with systemd, and share a
directory as they would a NAS. A client writes to Redis, and reads a page of nginx, through the
address. Ten times a second, a checker inspects the processes, mounts and addresses of all hosts.
The exit code is 1 if a member or the address was on two hosts, if an acknowledged write is missing,
or if the group did not come back.
"""

from __future__ import annotations

import argparse
import os
import random
import re
import shutil
import signal
import socket
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final

from acceptance.catalog import require
from systemd.cluster import each, install, set_up
from systemd.containers import BRIDGE, NETWORK, Container, Failed, prepare, remove_groups
from systemd.journey import CONFIG
from systemd.report import Report
from systemd.trees import cache_directory, debian_tree

ROOT: Final = Path(__file__).resolve().parents[2]
NAMESPACES: Final = ("--mount", "--net", "--pid", "--fork", "--kill-child", "--mount-proc")
ADDRESS: Final = f"{NETWORK}.200"
NAS = "/srv/nas"
PLACE = "/srv/shop"
BACK_S: Final = 150.0
"""The group has to be back within this time. After a stop by hand, the worker waits for 60 s."""

LATEST_S: Final = 15.0
"""No fault takes longer to be noticed: a worker that hangs ends with its lease, after 8 s."""

STEADY_S: Final = 3.0
POLL_INTERVAL_S: Final = 0.1
REPLY_TIMEOUT_S: Final = 0.5

FILES: Final = {
    "/etc/systemd/system/srv-shop.mount": f"""
[Mount]
What={NAS}
Where={PLACE}
Type=none
Options=bind
""",
    "/etc/systemd/system/redis-server.service.d/shop.conf": f"""
[Service]
ExecStart=
ExecStart=/usr/bin/redis-server --supervised systemd --daemonize no --dir {PLACE} \\
  --appendonly yes --protected-mode no --bind 0.0.0.0
ReadWritePaths=-{PLACE}
""",
    "/etc/nginx/sites-available/default": f"server {{ listen 80; root {PLACE}; }}",
}
WORKER: Final = f"""
units = ["srv-shop.mount", "redis-server.service", "nginx.service"]
addresses = ["{ADDRESS}/24"]
"""
GROUP: Final = f"""
[shop]
units = ["srv-shop.mount", "redis-server.service", "nginx.service"]
address = "{ADDRESS}/24"
health = "http://127.0.0.1/index.html"
stop-after = "20s"
"""


class Judge:
    """Polls all hosts, and uses the group as a client."""

    def __init__(self, hosts: Sequence[Container]) -> None:
        self.hosts = hosts
        self.twice: list[str] = []
        """The units and addresses that were on two hosts at once."""
        self.written = 0
        """The highest number that Redis has acknowledged."""
        self.lost = 0
        self.failed_at = self.works_since = 0.0
        self.looks = 0
        self.threads = [
            threading.Thread(target=self._always, args=(work,), daemon=True)
            for work in (self._look, self._use)
        ]
        for thread in self.threads:
            thread.start()

    def is_content(self) -> bool:
        """Whether nothing was wrong. A thread that has crashed has seen nothing since."""
        return not (self.twice or self.lost) and all(each.is_alive() for each in self.threads)

    def _always(self, work: Callable[[], None]) -> None:
        while True:
            began = time.monotonic()
            work()
            time.sleep(max(0.0, began + POLL_INTERVAL_S - time.monotonic()))

    def _look(self) -> None:
        found = self.places()
        self.looks += 1
        for what, hosts in found.items():
            if len(hosts) > 1:
                self.twice.append(f"{what} on {' and '.join(sorted(hosts))}")

    def places(self) -> dict[str, set[str]]:
        """The hosts of each member, and of the address."""
        found: dict[str, set[str]] = {"redis-server": set(), "nginx": set()}
        for path in Path("/proc").glob("[0-9]*"):
            try:
                name = (path / "comm").read_text().strip()
                if name in found and "State:\tZ" not in (path / "status").read_text():
                    group = (path / "cgroup").read_text()
                    found[name] |= set(re.findall(r"/muster-test-\d+/(n\d+)", group)[:1])
            except OSError:
                continue  # it has ended
        found["the mount"] = {x.name for x in self.hosts if f" {PLACE} " in x.proc("mountinfo")}
        found["the address"] = {x.name for x in self.hosts if ADDRESS in x.proc("net/fib_trie")}
        return found

    def _use(self) -> None:
        try:
            number = int(_ask(6379, b"INCR orders\r\n").removeprefix(b":"))
            page = _ask(80, b"GET /index.html HTTP/1.0\r\n\r\n")
        except (OSError, ValueError):
            self.failed_at = time.monotonic()
            self.works_since = 0.0
            return
        self.lost += max(0, self.written + 1 - number)
        self.written = number
        if b"welcome" in page:
            self.works_since = self.works_since or time.monotonic()

    def back(self, began: float) -> float:
        """Wait until the group works again. Returns for how long after `began` it did not: 0 if
        the client has noticed nothing."""
        while (now := time.monotonic()) < began + BACK_S:
            if self.works_since and now > self.works_since + STEADY_S:
                if self.failed_at > began:
                    return self.works_since - began
                if now > began + LATEST_S:
                    return 0.0
            time.sleep(POLL_INTERVAL_S)
        raise Failed(f"the group is not back after {BACK_S:.0f} s: {self.places()}")


def _ask(port: int, request: bytes) -> bytes:
    with socket.create_connection((ADDRESS, port), REPLY_TIMEOUT_S) as connection:
        connection.sendall(request)
        answer = connection.recv(4_096)
        while port == 80 and (more := connection.recv(4_096)):
            answer += more
        return answer


# --- faults ---------------------------------------------------------------------------------------


def power(host: Container) -> Callable[[], object]:
    host.cut_power()
    return host.boot


def cut(host: Container) -> Callable[[], object]:
    host.isolate()
    return host.reconnect


def drain(host: Container) -> Callable[[], object]:
    host.run(f"muster drain {host.name}")
    return lambda: host.run(f"muster undrain {host.name}")


def command(text: str) -> Callable[[Container], Callable[[], object]]:
    def work(host: Container) -> Callable[[], object]:
        host.run(text, code=None)  # the judge decides, by what the client sees
        return lambda: None

    return work


FAULTS: Final[dict[str, Callable[[Container], Callable[[], object]]]] = {
    "the host loses its power": power,
    "the host is cut off": cut,
    "drain": drain,
    "move": command("muster move shop"),
    "SIGKILL of the worker": command("systemctl kill --kill-whom=main -s KILL muster-worker"),
    "the worker hangs": command("systemctl kill --kill-whom=main -s STOP muster-worker"),
    "SIGKILL of Redis": command("systemctl kill -s KILL redis-server"),
    "nginx hangs": command("systemctl kill -s STOP nginx"),
    "nginx is stopped by hand": command("systemctl stop nginx"),
    "the mount is taken away": command(f"umount --lazy {PLACE}"),
    "restart of the worker": command("systemctl restart muster-worker"),
}


def bench(hosts: Sequence[Container], package: Path, *, faults: int, seed: int) -> bool:
    """Returns whether all went well. Errors: Failed."""
    step = Report().step
    rng = random.Random(seed)
    step("boot three hosts", lambda: each(hosts, lambda host: host.boot()))
    step("install muster", lambda: each(hosts, lambda host: install(host, package)))
    step("found a cluster", lambda: set_up(hosts))
    step("allow the units", lambda: each(hosts, allow))
    hosts[0].write("/root/shop.toml", GROUP)
    step("muster apply", lambda: hosts[0].run("muster apply /root/shop.toml --yes"))
    began = time.monotonic()
    judge = Judge(hosts)
    times = dict[str, list[float]]()
    judge.failed_at = time.monotonic()
    step("it serves", lambda: f"{judge.back(began):.1f} s")
    names = [*FAULTS, *rng.choices(list(FAULTS), k=max(0, faults - len(FAULTS)))][:faults]
    rng.shuffle(names)
    for name in names:
        (holder,) = judge.places()["nginx"]
        host = next(each for each in hosts if each.name == holder)

        def hurt(name: str = name, host: Container = host) -> str:
            began = time.monotonic()
            repair = FAULTS[name](host)
            times.setdefault(name, []).append(judge.back(began))
            repair()
            settle(hosts)
            (now,) = judge.places()["nginx"]
            summary = f"back after {times[name][-1]:.1f} s, {host.name} -> {now}"
            return f"{summary}; on two hosts at once: {len(judge.twice)}"

        step(name, hurt)
    for name, found in times.items():
        print(f"{name:28} {' '.join(f'{took_s:5.1f}' for took_s in found)} s")
    every = [took_s for found in times.values() for took_s in found]
    print(f"median {statistics.median(every):.1f} s, longest {max(every):.1f} s")
    print(f"{judge.written} writes, {judge.lost} lost; {judge.looks} looks at all hosts")
    print(f"on two hosts at once: {len(judge.twice)} {sorted(set(judge.twice))}")
    return judge.is_content()


def allow(host: Container) -> None:
    for path, text in FILES.items():
        host.write(path, text)
    host.write(CONFIG, host.read(CONFIG) + WORKER)
    host.run("systemctl daemon-reload; systemctl disable --now redis-server nginx")
    host.run("systemctl enable --now muster-worker")


def settle(hosts: Sequence[Container]) -> None:
    """Wait until all hosts are there again."""

    def is_whole() -> bool:
        status = hosts[0].run("muster status", code=None)
        explained = hosts[0].run("muster explain shop", code=None)  # it may have no quorum yet
        fits = re.findall("it could run here|it runs here", explained)
        return status.startswith("HEALTHY") and len(fits) == len(hosts)

    hosts[0].until(is_whole, BACK_S, "the cluster is not healthy")


def _inside(tree: Path, work: Path, faults: int, seed: int) -> int:
    shared = work / "shared"
    hosts = list[Container]()
    shared.mkdir()
    try:
        prepare()
        for command in (
            f"mount -t tmpfs nas:/shop {shared}",
            f"ip addr add {NETWORK}.1/24 dev {BRIDGE}",
        ):
            subprocess.run(command.split(), check=True)
        shared.chmod(0o777)
        (shared / "index.html").write_text("welcome")
        for number in (2, 3, 4):
            hosts.append(Container(number, tree=tree, work=work))
            hosts[-1].share(shared, NAS)
        (package,) = work.glob("*.deb")
        return 0 if bench(hosts, package, faults=faults, seed=seed) else 1
    except (Failed, subprocess.SubprocessError) as error:
        print(f"FAILED: {error} {getattr(error, 'stderr', '') or ''}", file=sys.stderr)
        for host in hosts:
            logs = "journalctl --no-pager -o short-precise -n 60 -u muster-worker -u srv-shop.mount"
            print(f"--- {host.name}\n{host.run(logs, code=None)}", file=sys.stderr)
        return 1
    finally:
        for host in hosts:
            host.close()


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--faults", type=int, default=20)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--inside", nargs=2, type=Path, help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.inside:
        return _inside(*args.inside, args.faults, args.seed)
    if args.faults < 1:
        parser.error("--faults must be at least 1")
    require("group")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))  # so clean-up runs
    tree = debian_tree(cache_directory(), "redis-server", "nginx-light")
    work = Path(tempfile.mkdtemp(prefix="run-", dir=cache_directory()))
    group = f"muster-test-{os.getpid()}"
    try:
        make = [sys.executable, str(ROOT / "packaging/deb.py"), "--out", str(work)]
        quick = {**os.environ, "DPKG_DEB_COMPRESSOR_TYPE": "gzip", "DPKG_DEB_COMPRESSOR_LEVEL": "1"}
        subprocess.run(make, check=True, stdout=subprocess.DEVNULL, env=quick)
        again = [sys.executable, "-m", "acceptance.group", *sys.argv[1:]]
        return subprocess.run(
            ["unshare", *NAMESPACES, *again, "--inside", tree, work],
            env={**os.environ, "MUSTER_TEST_GROUP": group}, check=False,
        ).returncode  # fmt: skip
    finally:
        remove_groups(group)
        shutil.rmtree(work)


if __name__ == "__main__":
    sys.exit(main())
