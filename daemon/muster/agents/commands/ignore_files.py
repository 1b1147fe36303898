"""Ignore files in the syntax of gitignore(5)."""

from __future__ import annotations

import fnmatch
from collections.abc import Sequence
from pathlib import Path

from muster_protocol.errors import UsageError
from muster_protocol.text import SAVE, NotUtf8, decode_text


class IgnoreFiles:
    """All ignore files with one name, in a directory and below."""

    def __init__(self, name: str, top: Path) -> None:
        self._name = name
        self._top = top
        self._patterns: dict[Path, list[str]] = {}
        """By directory."""

    def is_ignored(self, path: Path, *, is_directory: bool = False) -> bool | None:
        """True if this path is ignored, False if a pattern with `!` keeps it, None if none matches.
        Errors: UsageError if an ignore file cannot be read."""
        if path == self._top:
            return None
        if self.is_ignored(path.parent, is_directory=True):
            return True
        for directory in path.parents:  # the nearest file wins, and its last line
            for line in reversed(self._read(directory)):
                pattern = line.removeprefix("!")
                parts = path.relative_to(directory).parts
                if _applies(pattern, parts, is_directory=is_directory):
                    return pattern == line
            if directory == self._top:
                break
        return None

    def keeps_by_name(self, directory: Path) -> bool:
        """Whether the top ignore file has `!` with this directory's name or path, and no wildcard.
        Errors: UsageError."""
        kept = [line[1:].strip("/") for line in self._read(self._top) if line.startswith("!")]
        return directory.name in kept or str(directory.relative_to(self._top)) in kept

    def _read(self, directory: Path) -> list[str]:
        if directory not in self._patterns:
            file = directory / self._name
            try:
                text = _text_of(file) if file.is_file() else ""
            except OSError as error:
                raise UsageError(f"{file}: {error.strerror}") from error
            lines = (line.rstrip() for line in text.split("\n"))
            self._patterns[directory] = [line for line in lines if line and line[0] != "#"]
        return self._patterns[directory]


def _text_of(file: Path) -> str:
    """Single bytes may be of another encoding, as in file names. Errors: UsageError, OSError."""
    data = file.read_bytes()
    if file.name == ".gitignore":  # it only tells what git ignores, and git refuses no content
        return data.decode("utf-8-sig", "surrogateescape")
    try:
        text = decode_text(data, errors="surrogateescape")
    except NotUtf8 as error:
        raise UsageError(f"{file}: {error}") from error
    if "\0" in text:  # from `>>` in Windows PowerShell
        raise UsageError(f"{file}: some lines are UTF-16 text: write them again, and {SAVE}")
    return text


def _applies(pattern: str, parts: Sequence[str], *, is_directory: bool) -> bool:
    """Whether a pattern matches a path. Without a slash before its end, it matches at any depth."""
    if pattern.endswith("/") and not is_directory:
        return False
    pattern = pattern.removeprefix("\\").removesuffix("/")
    anchored = pattern.removeprefix("/") if "/" in pattern else f"**/{pattern}"
    return _matches(anchored.split("/"), parts)


def _matches(globs: Sequence[str], parts: Sequence[str]) -> bool:
    if not (globs and parts):
        return not (globs or parts)
    first, *rest = globs
    if first == "**":
        return not rest or any(_matches(rest, parts[at:]) for at in range(len(parts)))
    return fnmatch.fnmatchcase(parts[0], first) and _matches(rest, parts[1:])
