"""The entry point of `muster-worker`. It can be imported on any system."""

from __future__ import annotations

from collections.abc import Sequence

from muster.base.linux import exit_without_linux


def main(argv: Sequence[str] | None = None) -> int:
    """Returns the exit code of the process."""
    exit_without_linux("muster-worker")
    from muster.worker.main import main as run

    return run(argv)
