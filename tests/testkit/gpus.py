"""Two GPUs for a machine that has none."""

from __future__ import annotations

import json
import os
from pathlib import Path

FIRST = "GPU-1c6e5a70-3b1f-4d0e-9a52-0f7d2c8b6e41"
SECOND = "GPU-8d24f9b3-67ac-41e5-b0c9-5e3a1d7f2c68"


def stand_in_gpus(directory: Path) -> dict[str, str]:
    """The variables with which a worker finds them. The second does not report its memory."""
    gpus = [
        {"uuid": FIRST, "name": "NVIDIA L4", "memory.total": 23034},
        {"uuid": SECOND, "name": "NVIDIA GB10"},
    ]
    path = directory / "gpus.json"
    path.write_text(json.dumps(gpus))
    programs = Path(__file__).with_name("stand_ins") / "nvidia"
    return {"PATH": f"{programs}{os.pathsep}{os.environ['PATH']}", "STAND_IN_GPUS": str(path)}
