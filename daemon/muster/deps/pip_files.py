"""Reads the hashes and the index options of a requirements.txt. uv's resolver reports neither."""

from __future__ import annotations

import os
import re
import urllib.parse
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from muster.deps.pylock import Package
from muster_protocol.errors import UsageError

_INCLUDE: Final = re.compile(r"(?:-[rc]|--requirement|--constraint)[\s=]*(.+)")
_HASH: Final = re.compile(r"--hash[\s=]+(\S+)")
_NAMED: Final = re.compile(r"([\w.-]+)\s*(?:\[.*?])?\s*(?:[=@<>~!;]|--hash)")


def lines_of(file: Path, parents: tuple[Path, ...] = ()) -> list[str]:
    """The lines of a file, and of the local files that it includes. uv reports their mistakes."""
    if file.resolve() in parents or not file.is_file():
        return []
    content = file.read_bytes()
    # PowerShell writes the output of `pip freeze` in UTF-16, and uv accepts that.
    encoding = "utf-16" if content.startswith((b"\xff\xfe", b"\xfe\xff")) else "utf-8-sig"
    text = re.sub(r"(?m)(^|[ \t])#.*", "", content.decode(encoding, "replace"))
    lines = []
    for line in map(str.strip, re.sub(r"\\\r?\n", " ", text).splitlines()):
        if included := _INCLUDE.fullmatch(line):
            other = file.parent / os.path.expandvars(included[1].strip("'\""))
            lines += lines_of(other, (*parents, file.resolve()))
        else:
            lines.append(line)
    return lines


def with_listed_hashes(package: Package, lines: list[str]) -> Package:
    """The package with the user's hashes, if `lines` have any for it. Errors: UsageError."""
    hashes = {each for line in lines if _names(line, package) for each in _HASH.findall(line)}
    if not hashes:
        return package
    is_comparable = all(each.startswith("sha256:") for each in (*hashes, *package.hashes))
    if is_comparable and hashes.isdisjoint(package.hashes):
        raise UsageError(f"no file of {package.name} has a hash that requirements.txt allows")
    return replace(package, hashes=tuple(sorted(hashes)))


def _names(line: str, package: Package) -> bool:
    """Whether a line requires this package, by its name or by the name of its file."""
    file = urllib.parse.unquote(os.path.basename(package.path or package.url).partition("#")[0])
    if "." in file and re.search(rf"(^|/){re.escape(file)}", urllib.parse.unquote(line)):
        return True
    named = _NAMED.match(line)
    return named is not None and re.sub(r"[-_.]+", "-", named[1]).lower() == package.name
