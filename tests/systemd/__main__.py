"""Test the Debian package under systemd, in containers: `make test-systemd` (as root).

This builds two versions of the package and boots Debian 12 in systemd-nspawn. `journey` tests the
lifecycle of one host with the package, `worker` one that runs programs of the cluster, `api` one
with `muster-api`, `deps` programs with `--deps` and `--gpus`, `data` a service that takes its data
along, and `cluster` three hosts together.

Only `--only` runs `images`, three hosts with Podman, `stack`, in which PostgreSQL and an
application fail over, and `page`, which follows docs/stack.md. The exit code is 0 if all checks
pass, 1 if not, and 2 if this machine lacks something.

This process creates namespaces (mounts, network, processes) for the containers. So the containers
do not touch the machine's own interfaces, and end with the process that holds the namespaces. This
process removes their directories and control groups, also after a failure or SIGTERM.
"""

from __future__ import annotations

import argparse
import os
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from systemd import stack_hosts
from systemd.api import api
from systemd.cluster import cluster
from systemd.containers import Container, Failed, prepare, remove_groups
from systemd.data import data
from systemd.debian_images import programs_tree
from systemd.deps import deps
from systemd.images import OPTIONS, PACKAGES, images
from systemd.journey import journey
from systemd.page import HOST_NAMES, page
from systemd.report import Report
from systemd.stack import stack
from systemd.trees import cache_directory, debian_tree
from systemd.worker import worker

ROOT: Final = Path(__file__).resolve().parents[2]
TOOLS: Final = {
    "debootstrap": "debootstrap",
    "systemd-nspawn": "systemd-container",
    "dpkg-deb": "dpkg",
    "curl": "curl",
    "ip": "iproute2",
    "nsenter": "util-linux",
}
"""The needed programs, with their Debian packages."""

NAMESPACES: Final = ("--mount", "--net", "--pid", "--fork", "--kill-child", "--mount-proc")
WITH_PODMAN: Final = {"images": images, "stack": stack, "page": page}
MORE_PACKAGES: Final = {
    "images": PACKAGES,
    "stack": stack_hosts.PACKAGES,
    "page": stack_hosts.PACKAGES,
}
"""What the hosts of these parts need."""

REVISIONS: Final = ("1", "2")


def main() -> int:
    parser = argparse.ArgumentParser(prog="make test-systemd", description=__doc__)
    parts = ("journey", "worker", "deps", "api", "data", "cluster", *MORE_PACKAGES)
    parser.add_argument("--only", choices=parts, help="one of them")
    parser.add_argument("--inside", nargs=2, type=Path, help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.inside:
        return _inside(*args.inside, only=args.only)
    if missing := _missing():
        print(f"make test-systemd: {missing}", file=sys.stderr)
        return 2
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))  # so clean-up runs
    report = Report()
    tree = report.step("a tree of Debian 12", lambda: _tree(cache_directory(), args.only))
    work = Path(tempfile.mkdtemp(prefix="run-", dir=cache_directory()))
    group = f"muster-test-{os.getpid()}"
    try:
        report.step("two packages, the second with a higher version", lambda: _packages(work))
        return _enter(Path(str(tree)), work, group, only=args.only)
    finally:
        remove_groups(group)
        shutil.rmtree(work)


def _missing() -> str:
    """A message that says what this machine lacks; "" if nothing."""
    if os.geteuid() != 0:
        return "needs root: it boots containers"
    packages = [package for tool, package in TOOLS.items() if shutil.which(tool) is None]
    if packages:
        return f"needs {', '.join(packages)}: apt-get install {' '.join(packages)}"
    if subprocess.run(
        ["unshare", *NAMESPACES, "true"], capture_output=True, check=False
    ).returncode:
        return "needs namespaces for mounts, network and processes"
    return ""


def _tree(cache: Path, only: str | None) -> str:
    if only in ("stack", "page"):
        programs_tree()  # there is no network later
    return str(debian_tree(cache, *MORE_PACKAGES.get(only or "", ())))


def _packages(work: Path) -> str:
    command = [sys.executable, str(ROOT / "packaging/deb.py"), "--out", str(work)]
    command += ["--revision", *REVISIONS]
    quick = {"DPKG_DEB_COMPRESSOR_TYPE": "gzip", "DPKG_DEB_COMPRESSOR_LEVEL": "1"}
    env = {**os.environ, **quick}
    subprocess.run(command, check=True, stdout=subprocess.DEVNULL, env=env)
    return ", ".join(sorted(path.name for path in work.glob("*.deb")))


def _enter(tree: Path, work: Path, group: str, *, only: str | None) -> int:
    """Run the tests in another process, inside new namespaces. When that process or this one ends,
    everything inside ends too."""
    options = ["--only", only] if only else []
    inside = subprocess.Popen(
        ["unshare", *NAMESPACES, sys.executable, "-m", "systemd", *options, "--inside", tree, work],
        env={**os.environ, "MUSTER_TEST_GROUP": group},
    )
    try:
        return inside.wait()
    finally:
        inside.kill()
        inside.wait()


def _inside(tree: Path, work: Path, *, only: str | None) -> int:
    report = Report()
    hosts = []
    first, second = sorted(work.glob("*.deb"))

    def make(numbers: Sequence[int], *options: str) -> list[Container]:
        names = HOST_NAMES if only == "page" else [f"n{n}" for n in numbers]
        hosts[:] = [
            Container(n, tree=tree, work=work, options=options, name=name)
            for n, name in zip(numbers, names, strict=True)
        ]
        return hosts

    try:
        prepare()
        for part, number in ((journey, 1), (worker, 5), (deps, 9), (api, 8)):
            if only in (None, part.__name__):
                part(report, make([number])[0], first, second)
                hosts[0].close()
        if only in (None, "data"):
            data(report, make([6, 7]), first, second)
            for host in hosts:
                host.close()
        if only in (None, "cluster"):
            cluster(report, make([2, 3, 4]), first)
        if only in WITH_PODMAN:
            WITH_PODMAN[only](report, make([2, 3, 4], *OPTIONS), first)
    except (Failed, OSError, subprocess.SubprocessError) as error:
        print(f"FAILED: {report.last}: {_describe(error)}", file=sys.stderr)
        for host in hosts:
            print(f"--- {host.name}: its last lines\n{_last_lines(host)}", file=sys.stderr)
        return 1
    finally:
        for host in hosts:
            host.close()
    print("ok: all checks passed")
    return 0


def _describe(error: Exception) -> str:
    stderr = getattr(error, "stderr", None)
    return f"{error}: {stderr}" if stderr else str(error)


def _last_lines(host: Container) -> str:
    try:
        return "\n".join(host.journal().splitlines()[-30:])
    except (Failed, OSError, subprocess.SubprocessError):
        return host.console()


if __name__ == "__main__":
    sys.exit(main())
