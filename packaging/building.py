"""What all builds share: the tree, its commit, the programs that they run, and how they fail."""

from __future__ import annotations

import hashlib
import os
import shutil
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from muster.hosts.source import origin

ROOT: Final = Path(__file__).resolve().parents[1]


class BuildError(Exception):
    """The build cannot go on. The text says why."""


def run(*command: str | Path, env: Mapping[str, str] | None = None, cwd: Path | None = None) -> str:
    """The output of a program. Errors: BuildError with all that it printed."""
    done = subprocess.run(command, capture_output=True, text=True, check=False, env=env, cwd=cwd)
    if done.returncode:
        raise BuildError(f"{' '.join(map(str, command))}\n{done.stdout}{done.stderr}".rstrip())
    return done.stdout


def pip(*arguments: str | Path, env: Mapping[str, str] | None = None) -> None:
    run(sys.executable, "-m", "pip", "--quiet", "--disable-pip-version-check", *arguments, env=env)


def require_tools(tools: Mapping[str, str]) -> None:
    """`tools`: programs, with their Debian packages. Errors: BuildError if one is missing."""
    missing = {tool: package for tool, package in tools.items() if shutil.which(tool) is None}
    if missing:
        raise BuildError(
            f"needs {', '.join(missing)}: apt-get install {' '.join(missing.values())}"
        )


def sha256(path: Path) -> str:
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


def git(*arguments: str) -> str:
    return run("git", "-C", ROOT, *arguments).rstrip()


def is_checkout() -> bool:
    return (ROOT / ".git").exists() and shutil.which("git") is not None


def changed_files() -> list[str]:
    """The files that differ from the last commit, or are new."""
    status = git("status", "--porcelain", "--untracked-files=normal")
    return [line[3:] for line in status.splitlines()]


def commit() -> str:
    """The tree's commit, with "-dirty" if the tree differs from it."""
    return origin(ROOT)[0]


def source_date() -> int:
    """The time that built files get: that of the last commit."""
    return int(os.environ.get("SOURCE_DATE_EPOCH") or origin(ROOT)[1])


def reproducible_environ() -> dict[str, str]:
    return {**os.environ, "SOURCE_DATE_EPOCH": str(source_date())}
