"""Only a deadline that was missed on an overloaded machine gives a test a second attempt."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

TESTS = """
import os
import pytest
from muster.node.commands.local_cluster import OutOfTime

attempted = set()

def fail_once(name, load, error):
    os.getloadavg = lambda: (load * os.cpu_count(), 0, 0)
    if name not in attempted:
        attempted.add(name)
        raise error

@pytest.mark.integration
def test_overloaded():
    fail_once("overloaded", 9, OutOfTime("no leader"))

@pytest.mark.integration
def test_quiet():
    fail_once("quiet", 1, OutOfTime("no leader"))

@pytest.mark.integration
def test_wrong():
    fail_once("wrong", 9, AssertionError("OutOfTime"))

def test_simulated():
    fail_once("simulated", 9, OutOfTime("no leader"))
"""


@pytest.mark.slow
def test_a_rerun_needs_a_missed_deadline_and_an_overload(tmp_path):
    (tmp_path / "test_it.py").write_text(TESTS)
    done = subprocess.run(
        [sys.executable, "-m", "pytest", "-p", "testkit.reruns", "-q"],
        cwd=tmp_path,
        env={**os.environ, "PYTHONPATH": str(Path(__file__).parents[1])},
        capture_output=True,
        text=True,
    )
    assert "3 failed, 1 passed" in done.stdout, done.stdout + done.stderr
    reruns = [line for line in done.stdout.splitlines() if line.startswith("RERUN")]
    assert reruns == ["RERUN test_it.py::test_overloaded: no leader (load per core: 9.0)"]
