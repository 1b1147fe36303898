"""The beginning of a benchmark that makes its hosts with `hostkit`."""

from __future__ import annotations

import os
import sys

from hostkit import needs, sandbox


def enter_sandbox(name: str, *packages: str) -> None:
    """Start the benchmark again in the sandbox. Errors: SystemExit if the machine lacks something,
    such as these Debian packages."""
    if reason := needs.why_no_lab() or needs.lacking(packages):
        sys.exit(f"bench {name}: {reason}")
    os.environ["PATH"] = needs.search_path()
    sandbox.enter()
