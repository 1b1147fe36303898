"""A pool and its client may be of different releases."""

from __future__ import annotations

import random
import subprocess
import sys
from pathlib import Path

import pytest

from muster.client.batches.generators import GeneratorIds
from muster.client.batches.pickling import PYTHON, pickled, pickled_input, run_chunk
from muster_protocol.agents.batches import Chunk
from testkit.releases import environment


@pytest.fixture(autouse=True)
def pickle_hits() -> None:
    """Replaces the watch of `conftest`: a pool and its clients do load pickles."""


def printed_by(release: Path, data: bytes, expression: str) -> str:
    """Evaluate an expression with that release, in which `value` is the unpickled data."""
    script = f"import pickle, sys; value = pickle.load(sys.stdin.buffer); print({expression})"
    command = [sys.executable, "-P", "-c", script]
    return subprocess.check_output(command, input=data, env=environment(release)).decode().strip()


@pytest.mark.slow
def test_an_earlier_pool_runs_a_function_with_a_generator(before_blobs: Path) -> None:
    rng = random.Random(1)
    [data], _ = pickled_input(lambda: -rng.random(), "", GeneratorIds())
    assert printed_by(before_blobs, data, "value()") == str(-rng.random())


def test_an_earlier_client_reads_a_rebuilt_exception(before_blobs: Path) -> None:
    class DiskFull(OSError):
        def __init__(self) -> None:
            super().__init__(28, "the disk is full")

    def fail() -> None:
        raise ExceptionGroup("all", [DiskFull()])

    chunk = Chunk("", PYTHON, [pickled(fail, "")], [(0, pickled(((), {}), ""))])
    [returned] = run_chunk(chunk, "n1")
    assert printed_by(before_blobs, returned.value, "value.exceptions[0].errno") == "28"
