"""Break each step of the tour in turn, and check that the tour names the broken step.

Run by `make test-tour`. Two tours run at a time, on different loopback addresses.
"""

from __future__ import annotations

import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor

from muster.node.commands.tour import STEPS

AT_ONCE = 2


def broken(job: tuple[int, str]) -> tuple[str, bool, str]:
    """Run the tour with one broken step. Returns the step's name, whether the tour named it, and
    the tour's last error line."""
    number, name = job
    command = [sys.executable, "-m", "muster.control.cli.main", "dev", "--tour", "--sabotage", name]
    command += ["--network", f"127.0.{10 + number}"]
    done = subprocess.run(
        command, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=180, check=False
    )
    last_line = done.stderr.strip().splitlines()[-1] if done.stderr.strip() else "(nothing)"
    return name, done.returncode == 1 and f"({name})" in last_line, last_line


def main() -> int:
    started = time.monotonic()
    jobs = [(number, step.name) for number, step in enumerate(STEPS)]
    failures = 0
    with ThreadPoolExecutor(AT_ONCE) as pool:
        for name, was_named, last_line in pool.map(broken, jobs):
            print(f"{'named ' if was_named else 'MISSED'}  {name:16} {last_line}", flush=True)
            failures += not was_named
    took = time.monotonic() - started
    print(f"{len(jobs) - failures} of {len(jobs)} broken steps were named, in {took:.0f} s")
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main())
