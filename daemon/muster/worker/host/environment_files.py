"""The directories of programs with `--deps` on this host.

    UID/packages-DIGEST/        one lock: venv/, and muster-*/ with the copy of muster in it
    UID/project-DIGEST-NAME/    files/ has the code of a command, which starts there
    UID/cache/                  uv hard-links its cache into environments, so each user has one

These three belong to the program's user, and those above them to the worker. So no program can
replace one with a link. The worker writes nothing inside them. Their modification time is when they
were last known to be needed.
"""

from __future__ import annotations

import os
import re
import shutil
from pathlib import Path
from typing import Final

import msgspec

from muster_protocol.programs.dependencies import project_directory
from muster_protocol.programs.records import Dependencies

COMPLETE: Final = "complete"
"""Written last. An environment is built in its place: renaming breaks its scripts."""

VENV: Final = "venv"
FILES: Final = "files"

_NAME: Final = re.compile(r"cache|(?:packages|project)-([0-9a-f]{64})(?:-.+)?")


class EnvironmentPaths(msgspec.Struct, frozen=True):
    """The directories of one program. `project`: None if it is an agent."""

    packages: Path
    project: Path | None
    cache: Path

    @property
    def needed(self) -> tuple[Path, ...]:
        """Those that the program needs to run."""
        return (self.packages,) if self.project is None else (self.packages, self.project)

    def is_complete(self) -> bool:
        """False if somebody has deleted a directory, or the interpreter. Blocks."""
        files = [self.packages / VENV / "bin/python", *(each / COMPLETE for each in self.needed)]
        return all(map(os.path.exists, files))

    def create(self, uid: int, gid: int) -> None:
        """Make those that are missing, for this user. Blocks. Errors: OSError."""
        of_user = self.cache.parent
        for directory in (of_user.parent, of_user):
            if not directory.exists():
                directory.mkdir(parents=True, exist_ok=True)
                directory.chmod(0o711)
        for directory in (self.cache, *self.needed):
            directory.mkdir(mode=0o700, exist_ok=True)
            os.chown(directory, uid, gid)
            os.utime(directory)


def paths_of(root: Path, uid: int, name: str, deps: Dependencies) -> EnvironmentPaths:
    """The directories of the program `name`, which runs as this user."""
    of_user = root / str(uid)
    project = of_user / project_directory(deps.project, name) if deps.project else None
    return EnvironmentPaths(of_user / f"packages-{deps.lock}", project, of_user / "cache")


def listed(root: Path) -> dict[Path, str]:
    """All directories, each with its digest; "" for a cache. Blocks. Errors: OSError."""
    paths = (path for path in sorted(root.glob("*/*")) if path.parent.name.isdigit())
    return {path: found[1] or "" for path in paths if (found := _NAME.fullmatch(path.name))}


def delete_if_older(directory: Path, wall: float) -> bool:
    """Delete a directory that was last needed before this time. Blocks. Errors: OSError."""
    if directory.stat().st_mtime >= wall:
        return False
    (directory / COMPLETE).unlink(missing_ok=True)
    shutil.rmtree(directory)
    return True
