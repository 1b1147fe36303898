"""Finds the files of a directory that are sent to the hosts."""

from __future__ import annotations

import itertools
import os
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from muster.agents.commands.ignoring import IgnoreFiles
from muster_protocol.limits import VALUE_BYTES_MAX

IGNORE_FILE: Final = ".musterignore"

OF_TOOLS: Final = re.compile(
    r"__pycache__|node_modules|venv|\.(git.*|hg|svn|jj|.*env.*|.*cache|[tn]ox|eggs|idea|vscode"
    r"|devcontainer|hypothesis|ipynb_checkpoints)"
)
"""These directories are left out without a warning."""

LINKED_BYTES_MAX: Final = 2 * VALUE_BYTES_MAX
"""So much source code still fits when packed. A link to more usually leads to a data set."""


class ProjectTree:
    """`files` and `empty_folders` map names in the archive to paths. `left_out` has the directories
    that a program may miss, each with the reason. Errors: UsageError."""

    def __init__(self, directory: str) -> None:
        self.files: dict[str, str] = {}
        self.empty_folders: dict[str, str] = {}
        self.left_out: dict[str, str] = {}
        self._top = Path(directory)
        self._ignored = IgnoreFiles(IGNORE_FILE, self._top)
        for folder, folders, files in os.walk(directory, followlinks=True):
            if not (folders or files):
                self.empty_folders[f"{os.path.relpath(folder, directory)}/"] = folder
            folders[:] = [name for name in folders if self._enters(Path(folder, name))]
            for path in (os.path.join(folder, file) for file in files):
                if not self._ignored.is_ignored(Path(path)):
                    self.files[os.path.relpath(path, directory)] = path

    def _enters(self, folder: Path) -> bool:
        if self._ignored.is_ignored(folder, is_directory=True):
            return False
        is_wanted = self._ignored.keeps_by_name(folder)
        if not is_wanted and (OF_TOOLS.fullmatch(folder.name) or _is_build_output(folder)):
            return False
        why = ""
        if folder.name.startswith(".") and not is_wanted:
            why = f"it is hidden (the line !{folder.name} in {IGNORE_FILE} sends it)"
        elif folder.is_symlink():
            why = _why_not_followed(folder)
        if why:
            self.left_out[str(folder.relative_to(self._top))] = why
        return not why


def _is_build_output(folder: Path) -> bool:
    """Whether setuptools has copied modules here. A build would prefer them to the real ones."""
    build = folder.parent
    return (
        build.name == "build"
        and any(build.with_name(name).exists() for name in ("pyproject.toml", "setup.py"))
        and not (build / "__init__.py").exists()
        and re.fullmatch(r"lib|(lib|bdist|temp)\..+|scripts-[\d.]+", folder.name) is not None
        and (folder.name != "lib" or any(folder.rglob("*.py")))
    )


def _why_not_followed(link: Path) -> str:
    above = Path(os.path.abspath(link)).parents
    if any(each.resolve().is_relative_to(link.resolve()) for each in above):
        return "it is a link to a directory that contains it"
    if any(total > LINKED_BYTES_MAX for total in itertools.accumulate(_sizes(link))):
        return f"it is a link to more than {LINKED_BYTES_MAX} bytes"
    return ""


def _sizes(directory: Path) -> Iterator[int]:
    for folder, folders, files in os.walk(directory):
        folders[:] = [name for name in folders if not OF_TOOLS.fullmatch(name)]
        yield from (Path(folder, file).lstat().st_size for file in files)
