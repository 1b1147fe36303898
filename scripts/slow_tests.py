"""Run the tests that `make test` leaves out: scripts/slow_tests.py WORKERS [FILES]

Tests with real processes mostly wait. Those in virtual time run beside them at a low priority, and
use the CPU time that is left.
"""

from __future__ import annotations

import signal
import subprocess
import sys
import tempfile

import pytest


def main(workers: str, *files: str) -> int:
    # If the paths leave a folder and return to it, pytest 9.1 forgets its conftest.py.
    marked = [sys.executable, "-m", "pytest", *sorted(files), "-m"]
    real = [*marked, "(slow or thorough) and not virtual_time", "-n", workers, "--dist=loadgroup"]
    virtual = ["nice", *marked, "(slow or thorough) and virtual_time", "--timeout=1800"]
    virtual += ["-n", str(min(2, int(workers))), "--dist=worksteal"]
    signal.signal(signal.SIGINT, lambda *_: None)  # both get Ctrl-C too, and have to clean up
    with tempfile.TemporaryFile("w+", errors="replace") as later:
        runs = [subprocess.Popen(real), subprocess.Popen(virtual, stdout=later, stderr=later)]
        signal.signal(signal.SIGTERM, lambda *_: [run.send_signal(signal.SIGINT) for run in runs])
        codes = [run.wait() for run in runs]
        if codes[1] != pytest.ExitCode.NO_TESTS_COLLECTED:
            later.seek(0)
            print(f"\nIn virtual time:\n{later.read()}", end="")
    ran = [code for code in codes if code != pytest.ExitCode.NO_TESTS_COLLECTED]
    if not ran:
        sys.exit(f"make test-slow: there is no slow test in {' '.join(files)}")
    return int(any(ran))


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
