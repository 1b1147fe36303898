"""Runs web servers, and loads them with wrk."""

from __future__ import annotations

import contextlib
import os
import re
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Final

RESOLVE: Final = """
function wrk.resolve(host, service) wrk.addrs = wrk.lookup("{address}", service) end
"""


@contextlib.contextmanager
def running(directory: Path, *argv: str) -> Iterator[None]:
    homes = dict.fromkeys(("XDG_CONFIG_HOME", "XDG_DATA_HOME"), str(directory))
    with (
        (directory / f"{argv[0]}.log").open("w") as log,
        subprocess.Popen(argv, cwd=directory, env=os.environ | homes, stderr=log) as process,
    ):
        try:
            yield
        finally:
            process.kill()


def request_rate(url: str, *, address: str, seconds: int, script: str = "") -> float:
    """Requests per second on 32 connections to `address`. A failed request ends the benchmark."""
    with tempfile.NamedTemporaryFile("w", suffix=".lua") as file:
        print(RESOLVE.format(address=address), script, file=file, flush=True)
        argv = ["wrk", "-t1", "-c32", f"-d{seconds}s", "-s", file.name, url]
        output = subprocess.run(argv, check=True, capture_output=True, text=True).stdout
    found = re.search(r"Requests/sec: +([0-9.]+)", output)
    if found is None or "Non-2xx" in output or "Socket errors" in output:
        raise SystemExit(f"requests have failed:\n{output}")
    return float(found[1])
