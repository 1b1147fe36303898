"""Finds the files of a directory that are sent to the hosts."""

from __future__ import annotations

import itertools
import os
import re
import zlib
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from muster.agents.commands.ignore_files import IgnoreFiles
from muster_protocol.limits import VALUE_BYTES_MAX

IGNORE_FILE: Final = ".musterignore"

OF_TOOLS: Final = re.compile(
    r"__pycache__|node_modules|venv|\.(git.*|hg|svn|jj|.*env.*|.*cache|[tn]ox|eggs|idea|vscode"
    r"|devcontainer|hypothesis|ipynb_checkpoints)"
)
"""These directories are left out without a warning."""

LINKED_BYTES_MAX: Final = 2 * VALUE_BYTES_MAX
"""So much source code still fits when packed. A link to more usually leads to a data set."""

READ_BYTES_MAX: Final = 64 * VALUE_BYTES_MAX
"""The estimate of a packed size reads so much of a file. Hardly any larger one fits."""

ZIP_ENTRY_BYTES: Final = 76
"""The two headers of a file in a zip archive. Each is followed by the file's name."""


class ProjectTree:
    """`files` and `empty_folders` map names in the archive to paths. `left_out` has the directories
    that a program may miss, each with the reason. Errors: UsageError."""

    def __init__(self, directory: str) -> None:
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
                if not self._ignored.is_ignored(Path(path)):
                    self.files[os.path.relpath(path, directory)] = path
        if self._links:
            self._trim_links()

    def _trim_links(self) -> None:
        """Leave out the linked files that cannot be read, and then the largest links until the rest
        fits. Earlier releases followed no link, and their projects must still deploy."""
        sizes = {name: _packed_size(name, path) for name, path in self.files.items()}
        below = {
            link: [name for name in sizes if name.startswith(f"{link}/")] for link in self._links
        }
        for name in itertools.chain(*below.values()):
            if not sizes[name]:
                self._leave_out(name, [name], "it is not a readable file")
        for link in sorted(below, key=lambda link: (-sum(sizes[n] for n in below[link]), link)):
            if sum(sizes[name] for name in self.files if name != "uv.lock") > VALUE_BYTES_MAX:
                self._leave_out(link, below[link], "it is a link that makes the code too large")

    def _leave_out(self, name: str, files: list[str], reason: str) -> None:
        self.left_out[name] = reason
        for file in files:
            self.files.pop(file, None)

    def _enters(self, folder: Path) -> bool:
        if self._ignored.is_ignored(folder, is_directory=True):
            return False
        is_wanted = self._ignored.keeps_by_name(folder)
        if not is_wanted and (OF_TOOLS.fullmatch(folder.name) or _is_build_output(folder)):
            return False
        reason = ""
        if folder.name.startswith(".") and not is_wanted:
            reason = f"it is hidden (the line !{folder.name} in {IGNORE_FILE} sends it)"
        elif folder.is_symlink() and not (reason := _why_not_followed(folder)):
            self._links.append(str(folder.relative_to(self._top)))
        if reason:
            self.left_out[str(folder.relative_to(self._top))] = reason
        return not reason


def _packed_size(name: str, path: str) -> int:
    """About how many bytes a file takes in the archive; 0 if it cannot be read."""
    if not (os.path.isfile(path) and os.access(path, os.R_OK)):
        return 0
    with open(path, "rb") as file:
        content = file.read(READ_BYTES_MAX)
    return len(zlib.compress(content)) + ZIP_ENTRY_BYTES + 2 * len(os.fsencode(name))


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
