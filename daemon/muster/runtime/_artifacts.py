"""`muster.artifact`."""

from __future__ import annotations

import os
from pathlib import Path

from muster_protocol.errors import UsageError
from muster_protocol.programs.artifacts import variable_of


def artifact(name: str) -> Path:
    """Return the path of the file or directory that `muster run --artifact NAME=PATH` has sent with
    this program. It is complete before the program starts, and read-only.

        weights = numpy.load(muster.artifact("model") / "weights.npy", mmap_mode="r")

    This reads the environment variable `MUSTER_ARTIFACT_MODEL`. Set it to run the same code outside
    a cluster. In tests, use `muster.testing.use_artifacts`.

    Errors: UsageError if the program has no such artifact.
    """
    variable = variable_of(name)
    if not (path := os.environ.get(variable)):
        advice = f"deploy with --artifact {name}=PATH, or set {variable}"
        raise UsageError(f"this program has no artifact {name!r}: {advice}")
    return Path(path)
