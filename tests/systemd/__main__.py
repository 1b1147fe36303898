"""Test the Debian package under systemd, in containers: `make test-systemd` (as root).

It boots Debian in systemd-nspawn. docs/trust/testing.md lists the parts. The exit code is 0 if
all checks pass, 1 if not, and 2 if this machine lacks something.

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
from pathlib import Path
from typing import Final

from systemd.builds import current_packages
from systemd.parts import DEFAULT, PARTS
from systemd.report import Report
from systemd.runner import NAMESPACES, passes, run_inside
from systemd.trees import cache_directory

TOOLS: Final = {
    "debootstrap": "debootstrap",
    "systemd-nspawn": "systemd-container",
    "dpkg-deb": "dpkg",
    "curl": "curl",
    "ip": "iproute2",
    "nsenter": "util-linux",
}
"""The needed programs, with their Debian packages."""

REVISIONS: Final = ("1", "2")


def main() -> int:
    parser = argparse.ArgumentParser(prog="make test-systemd", description=__doc__)
    parser.add_argument("--only", nargs="+", choices=PARTS, default=list(DEFAULT))
    parser.add_argument("--inside", nargs=2, type=Path, help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.inside:
        return run_inside(PARTS[args.only[0]], *args.inside)
    if missing := _missing():
        print(f"make test-systemd: {missing}", file=sys.stderr)
        return 2
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))  # so clean-up runs
    cache_directory().mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(prefix="run-", dir=cache_directory()) as directory:
        debs = Path(directory)
        if revisions := REVISIONS[: max(PARTS[name].revisions for name in args.only)]:
            Report().step("make deb", lambda: current_packages(debs, *revisions))
        failed = [name for name in args.only if not _passes(name, debs)]
    print(f"FAILED: {' '.join(failed)}" if failed else "ok: all checks passed")
    return 1 if failed else 0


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


def _passes(name: str, debs: Path) -> bool:
    print(f"--- {name}", flush=True)
    return passes(PARTS[name], debs, "systemd", "--only", name)


if __name__ == "__main__":
    sys.exit(main())
