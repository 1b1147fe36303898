"""Instructions of a put and a call, beside another commit.

Run by `make bench NAME=instructions ARGS="--against COMMIT"` (a few minutes). It needs valgrind.
Time is simulated, so other load on the machine does not change the counts. A put includes the
client, the control socket and three simulated voters. A call runs in `muster.testing.Cluster`, with
the daemon's routing and saving, but without the control socket and Raft.
"""

from __future__ import annotations

import argparse
import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Final

ROOT: Final = Path(__file__).resolve().parents[1]
TREES: Final = ("daemon", "protocol", "simulator")
GROWTH_MAX: Final = 0.03


def count(source: Path, scratch: Path) -> dict[str, float]:
    """The instructions for each request of each load, with the code below `source`."""
    valgrind = ["valgrind", "-q", "--tool=cachegrind", "--cache-sim=no"]
    files = [f"--cachegrind-out-file={scratch}/%p", f"--log-file={scratch}/log"]
    loads = [sys.executable, "-P", str(ROOT / "benchmarks/support/counted_loads.py"), str(scratch)]
    path = os.pathsep.join(str(source / tree) for tree in TREES)
    environ = {**os.environ, "PYTHONPATH": path, "PYTHONHASHSEED": "0"}
    subprocess.check_output(loads, env=environ)  # compiles the modules, which is slow in valgrind
    counts = {}
    output = subprocess.check_output([*valgrind, *files, *loads], env=environ, text=True)
    for line in output.splitlines():
        name, requests, *pids = line.split(";")
        before, after = (int((scratch / pid).read_text().rpartition("summary:")[2]) for pid in pids)
        counts[name] = (after - before) / int(requests)
    return counts


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--against", default="HEAD", metavar="COMMIT", help="default: HEAD")
    commit = parser.parse_args().against
    if shutil.which("valgrind") is None:
        parser.error("it needs `apt-get install valgrind`")
    archive = subprocess.run(["git", "archive", commit, *TREES], cwd=ROOT, capture_output=True)
    if archive.returncode:
        parser.error(archive.stderr.decode().strip())
    with tempfile.TemporaryDirectory(prefix="muster-") as directory:
        scratch = Path(directory)
        subprocess.run(["tar", "-x"], input=archive.stdout, cwd=scratch, check=True)
        theirs, ours = count(scratch, scratch), count(ROOT, scratch)
    growth = {name: ours[name] / theirs[name] - 1 for name in ours}
    print(f"{'':20}{commit[:10]:>12}{'this tree':>12}")
    for name in ours:
        print(f"{name:20}{theirs[name]:12,.0f}{ours[name]:12,.0f}{growth[name]:+8.1%}")
    return 1 if max(growth.values()) > GROWTH_MAX else 0


if __name__ == "__main__":
    sys.exit(main())
