"""Runs a part on its hosts, in namespaces of its own."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Final

from hostkit.disks import releasing
from muster_protocol.errors import LocalError
from systemd.builds import current_packages
from systemd.containers import Container, Failed, prepare, remove_groups
from systemd.parts import Part
from systemd.report import Report
from systemd.trees import cache_directory

NAMESPACES: Final = ("--mount", "--net", "--pid", "--fork", "--kill-child", "--mount-proc")


def passes(part: Part, debs: Path, *module: str) -> bool:
    """Run a part in another process, inside new namespaces. When that process or this one ends,
    everything inside ends too. `module`, with its arguments, has to pass `--inside` to
    `run_inside`."""
    report = Report()
    report.step(f"a tree of {part.suite}", part.tree)
    if part.fill_cache:
        report.step("fill the cache", part.fill_cache)
    work = tempfile.mkdtemp(dir=debs)
    group = f"muster-test-{os.getpid()}"
    again = [sys.executable, "-m", *module, "--inside", debs, work]
    environ = {**os.environ, "MUSTER_TEST_GROUP": group}
    inside = subprocess.Popen(["unshare", *NAMESPACES, *again], env=environ)
    try:
        with releasing(Path(work)):  # if the namespaces end, nothing inside is left to do that
            return inside.wait() == 0
    finally:
        inside.kill()
        inside.wait()
        remove_groups(group)
        shutil.rmtree(work)


def build_and_run(part: Part, module: str) -> int:
    """Build the package, and run an acceptance test with this process's arguments. Returns the
    exit code."""
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))  # so clean-up runs
    cache_directory().mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(prefix="run-", dir=cache_directory()) as directory:
        Report().step("make deb", lambda: current_packages(Path(directory), "1"))
        return 0 if passes(part, Path(directory), module, *sys.argv[1:]) else 1


def run_inside(part: Part, debs: Path, work: Path) -> int:
    report = Report()
    hosts = []
    try:
        prepare()
        hosts = part.hosts(work)
        part.run(report, hosts, *sorted(debs.glob("*.deb"))[: part.revisions])
    except (Failed, LocalError, OSError, subprocess.SubprocessError) as error:
        print(f"FAILED: {report.last}: {_describe(error)}", file=sys.stderr)
        for host in hosts:
            host.release_disk()
            print(f"--- {host.name}: its last lines\n{_last_lines(host)}", file=sys.stderr)
        return 1
    finally:
        for host in hosts:
            host.close()
    return 0


def _describe(error: Exception) -> str:
    stderr = getattr(error, "stderr", None)
    return f"{error}: {stderr}" if stderr else str(error)


def _last_lines(host: Container) -> str:
    try:
        return host.run("journalctl --no-pager --output=cat --lines=30 --unit='muster*'")
    except (Failed, OSError, subprocess.SubprocessError):
        return host.console()
