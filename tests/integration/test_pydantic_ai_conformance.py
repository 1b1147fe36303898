"""pydantic-ai's conformance suite. It needs anyio's plugin, so it runs in a pytest of its own."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

SUITE = Path(__file__).parents[1] / "testkit/pydantic_ai_suite.py"


@pytest.mark.slow
def test_each_case_passes_without_an_exception():
    plugins = ["-p", "no:trio", "-p", "no:asyncio", "-p", "no:cacheprovider"]
    command = [sys.executable, "-m", "pytest", "-c", os.devnull, "-q", *plugins, SUITE]
    environ = os.environ | {"PYDANTIC_AI_REQUIRE_CONFORMANCE_EXTRAS": "1"}
    done = subprocess.run(command, env=environ, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout
    assert re.match(r"\d+ passed(, \d+ warnings?)? in", done.stdout.splitlines()[-1]), done.stdout
