"""`map` on a ProcessPoolExecutor, with its default of one input in a chunk."""

from __future__ import annotations

import platform
from concurrent.futures import ProcessPoolExecutor

from support.drivers.mapping import CORES, MapSystem
from support.drivers.serving import serve

if __name__ == "__main__":
    serve(lambda: MapSystem(platform.python_version(), ProcessPoolExecutor(CORES).map))
