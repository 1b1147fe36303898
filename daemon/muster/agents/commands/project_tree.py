"""Finds the files of a directory that are sent to the hosts."""

from __future__ import annotations

import itertools
import os
import re
from collections.abc import Collection, Iterator
from pathlib import Path
from typing import Final

from muster.agents.commands.ignore_files import IgnoreFiles

IGNORE_FILE: Final = ".musterignore"

OF_TOOLS: Final = re.compile(
    r"__pycache__|node_modules|venv|\.(git.*|hg|svn|jj|.*env.*|.*cache|[tn]ox|eggs|idea|vscode"
    r"|devcontainer|hypothesis|ipynb_checkpoints)"
)
"""These directories are left out without a warning."""

LINKED_BYTES_MAX: Final = 512 * 1024
"""A link to more usually leads to a data set, so it is followed only on request."""


class ProjectTree:
    """`files` and `empty_folders` map names in the archive to paths. `left_out` has the directories
    that a program may miss, each with the reason. Errors: UsageError."""

    def __init__(self, directory: str, without: Collection[str] = ()) -> None:
        """`without`: the real paths of all that travels in artifacts. An artifact that contains
        the whole project takes nothing away from it."""
        self._without = () if os.path.realpath(directory) in without else without
        self.files: dict[str, str] = {}
        self.empty_folders: dict[str, str] = {}
        self.left_out: dict[str, str] = {}
        self._top = Path(directory)
        self._ignored = IgnoreFiles(IGNORE_FILE, self._top)
        self._links = list[str]()
        for folder, folders, files in os.walk(directory, followlinks=True):
            if not (folders or files):
                self.empty_folders[f"{os.path.relpath(folder, directory)}/"] = folder
            folders[:] = [name for name in folders if self._enters(Path(folder, name))]
            for path in (os.path.join(folder, file) for file in files):
                if not (self._ignored.is_ignored(Path(path)) or self._is_artifact(path)):
                    self._add(path)

    def _add(self, path: str) -> None:
        """A linked file that cannot be read is no error. Earlier releases followed no link, and
        their projects must still deploy."""
        name = os.path.relpath(path, self._top)
        is_linked = any(name.startswith(f"{link}/") for link in self._links)
        if is_linked and not (os.path.isfile(path) and os.access(path, os.R_OK)):
            self.left_out[name] = "it is not a readable file"
        else:
            self.files[name] = path

    def _is_artifact(self, path: Path | str) -> bool:
        return bool(self._without) and os.path.realpath(path) in self._without

    def _enters(self, folder: Path) -> bool:
        if self._ignored.is_ignored(folder, is_directory=True) or self._is_artifact(folder):
            return False
        is_wanted = self._ignored.keeps_by_name(folder)
        if not is_wanted and (OF_TOOLS.fullmatch(folder.name) or _is_build_output(folder)):
            return False
        reason = ""
        if folder.name.startswith(".") and not is_wanted:
            reason = f"it is hidden (the line !{folder.name} in {IGNORE_FILE} sends it)"
        elif folder.is_symlink() and not (reason := _why_not_followed(folder, is_wanted)):
            self._links.append(str(folder.relative_to(self._top)))
        if reason:
            self.left_out[str(folder.relative_to(self._top))] = reason
        return not reason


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


def _why_not_followed(link: Path, is_wanted: bool) -> str:
    above = Path(os.path.abspath(link)).parents
    if any(each.resolve().is_relative_to(link.resolve()) for each in above):
        return "it is a link to a directory that contains it"
    totals = itertools.accumulate(_sizes(link))
    if not is_wanted and any(total > LINKED_BYTES_MAX for total in totals):
        how = f"the line !{link.name} in {IGNORE_FILE} sends it"
        return f"it is a link to more than {LINKED_BYTES_MAX} bytes ({how})"
    return ""


def _sizes(directory: Path) -> Iterator[int]:
    for folder, folders, files in os.walk(directory):
        folders[:] = [name for name in folders if not OF_TOOLS.fullmatch(name)]
        yield from (Path(folder, file).lstat().st_size for file in files)
