"""Install the peers' Python packages on demand, into a cache directory of their own.

The peers run with muster's interpreter, and get their packages through PYTHONPATH. Two builds of
one Python version can differ in speed by a quarter.
"""

from __future__ import annotations

import importlib.metadata
import os
import subprocess
import sys
import sysconfig
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from muster_protocol.errors import LocalError

PINNED: Final = {
    "celery": "5.7.0",
    "dbos": "3.9.0",
    "dramatiq": "2.2.1",
    "huggingface_hub": "2.8.0",
    "kombu": "5.7.0",
    "numpy": "2.4.6",
    "onnxruntime": "1.32.0",
    "ray": "2.61.0",
    "redis": "8.2.1",
    "tokenizers": "1.0.1",
}


def cache() -> Path:
    """The virtual environment of the peers."""
    return Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "muster-peers")


def site_packages() -> Path:
    return Path(sysconfig.get_path("purelib", "venv", {"base": str(cache())}))


def missing(names: Iterable[str]) -> list[str]:
    """The requirements for those of these packages that the cache lacks in their pinned version."""
    found = importlib.metadata.distributions(path=[str(site_packages())])
    installed = {each.name.lower(): each.version for each in found}
    wanted = sorted({*names})
    return [f"{name}=={PINNED[name]}" for name in wanted if installed.get(name) != PINNED[name]]


def install(names: Iterable[str]) -> None:
    """Install the missing ones. Errors: LocalError."""
    if not (requirements := missing(names)):
        return
    print(f"installing {', '.join(requirements)} into {cache()}", file=sys.stderr)
    if not (site_packages() / "pip").exists():
        _run(sys.executable, "-m", "venv", "--clear", str(cache()))
    run_python("-m", "pip", "install", "--quiet", *requirements)


def install_extra(name: str, extra: str) -> None:
    """Install an extra of a package. pip finds out whether it is there. Errors: LocalError."""
    install([name])
    run_python("-m", "pip", "install", "--quiet", f"{name}[{extra}]=={PINNED[name]}")


def run_python(*arguments: str) -> None:
    """Run the interpreter of the peers' environment. Errors: LocalError."""
    _run(str(cache() / "bin" / "python"), *arguments)


def _run(*command: str) -> None:
    done = subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
    if done.returncode:
        reason = done.stdout.strip().rpartition("\n")[2]
        raise LocalError(f"cannot install the peers: {reason}")
