"""Install muster outside the checkout, as developers do, and run a program, an agent and a pool.

Each case has a new virtual environment: with pip or uv, from a wheel or a local Git URL, for the
oldest and the newest Python. The dependencies are the newest of the index, not those of the lock.
Both sources have the last commit, without uncommitted changes.
"""

from __future__ import annotations

import argparse
import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from acceptance.catalog import require

ROOT = Path(__file__).resolve().parents[2]
CASES = ("pip/wheel", "pip/git", "uv/wheel", "uv/git")

SESSION = """
muster dev --dir cluster --network 127.0.93 --detach
trap 'muster dev stop' EXIT
muster run --name hello -- sh -c 'echo "hello from $MUSTER_NODE"; exec sleep 1000'
muster logs hello | grep 'hello from n'
muster new counter
muster run counter.py --prefer n1
test "$(muster call counter add amount=3)" = 3
muster move counter --to n3
test "$(python -W error -c "$CLIENT")" = 4
mkdir project && cd project
echo 'def square(number): return number * number' >arithmetic.py
muster run --pool . --name pool
test "$(python -W error -c "$POOL_CLIENT")" = 332833500
muster status --strict
"""

CLIENT = """
import sys
import muster

assert muster.__file__.startswith(sys.prefix), muster.__file__
with muster.Client() as cluster:
    print(cluster.agent("counter").call("add"))
"""

POOL_CLIENT = """
import os
import muster
from arithmetic import square

with muster.Client() as cluster, cluster.executor("pool") as pool:
    assert pool.submit(lambda: os.environ["MUSTER_NODE"]).result() in ("n1", "n2", "n3")
    print(sum(pool.map(square, range(1000))))
"""


def run(*command, **options):
    """The output of a command. If it fails, so does the test."""
    done = subprocess.run(command, capture_output=True, text=True, timeout=900, **options)
    if done.returncode:
        sys.exit(f"FAILED: {' '.join(map(str, command))}\n{done.stdout}{done.stderr}")
    return done.stdout.strip()


def check(python, installer, requirement, directory):
    venv = directory / "venv"
    environ = {name: value for name, value in os.environ.items() if not name.startswith("PYTHON")}
    options = {"cwd": directory, "env": environ}
    if installer == "pip":
        run(python, "-m", "venv", venv, **options)
        run(venv / "bin/pip", "install", requirement, **options)
    else:
        run("uv", "venv", "--python", python, venv, **options)
        run("uv", "pip", "install", "--python", venv, requirement, **options)
    environ = {
        "PATH": f"{venv}/bin:{os.defpath}",
        "HOME": str(directory),
        "MUSTER_SOCKET": f"{directory}/cluster/n2/muster.sock",
        "CLIENT": CLIENT,
        "POOL_CLIENT": POOL_CLIENT,
    }
    run("sh", "-exc", SESSION, cwd=directory, env=environ)
    logs = sorted(directory.glob("cluster/*/log"))
    assert logs
    for log in logs:
        text = log.read_text()
        if "Traceback" in text or "Warning: " in text:
            sys.exit(f"FAILED: {log.name}:\n{text}")


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--python", nargs="+", default=["3.11", "3.14"], metavar="VERSION")
    parser.add_argument("--only", nargs="+", choices=CASES, default=CASES)
    args = parser.parse_args()
    require("install")
    with tempfile.TemporaryDirectory(prefix="muster-") as name:
        work = Path(name)
        run("git", "clone", ROOT, work / "clone")
        run("uv", "build", "--python", sys.executable, "--out-dir", work, work / "clone")
        (wheel,) = work.glob("*.whl")
        sources = {"wheel": wheel, "git": f"git+file://{work}/clone"}
        for version in args.python:
            python = run("sh", ROOT / "scripts/find-python", version)
            for case in args.only:
                installer, source = case.split("/")
                began = time.monotonic()
                with tempfile.TemporaryDirectory(dir=work) as directory:
                    check(python, installer, sources[source], Path(directory))
                print(f"{run(python, '-V')}, {case}: passed in {time.monotonic() - began:.0f} s")


if __name__ == "__main__":
    main()
