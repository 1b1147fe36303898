"""What `make install` makes."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).parents[3]


def test_type_checkers_find_the_source() -> None:
    """They follow the search path, but not the hooks by which pip links to several folders."""
    command = [sys.executable, "-I", "-c", "import sys; print(*sys.path, sep='\\n')"]
    path = subprocess.run(command, capture_output=True, text=True, check=True).stdout.splitlines()
    assert {str(ROOT / folder) for folder in ("daemon", "protocol", "simulator")} <= set(path)


def test_each_package_is_locked_once_and_heavy_ones_come_last() -> None:
    runtime, test, slow = (
        set(re.findall(r"^(\S+)==", (ROOT / f"requirements{level}.lock").read_text(), re.MULTILINE))
        for level in ("", "-test", "-slow")
    )
    assert len(runtime | test | slow) == len(runtime) + len(test) + len(slow)
    assert {"pytest", "mypy", "numpy"} <= test
    assert {"dspy", "pandas", "dask", "scikit-learn", "matplotlib"} <= slow
