"""Reads the packages that uv has resolved, from the standard file pylock.toml (PEP 751)."""

from __future__ import annotations

import hashlib
import os
import tomllib
import urllib.parse
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgspec


class Package(msgspec.Struct, frozen=True, kw_only=True):
    """A package comes from its `path` or its `url`. If it has neither, it comes from an index.
    `marker` is the condition under which a host needs it. `hashes` look like "sha256:...".
    `found_in`: the local directory that stands for the index, as with `--find-links`."""

    name: str
    version: str = ""
    url: str = ""
    path: Path | None = None
    is_editable: bool = False
    marker: str = ""
    hashes: tuple[str, ...] = ()
    found_in: Path | None = None

    @property
    def pin(self) -> str:
        """The requirement that selects exactly this package."""
        url = self.path.as_uri() if self.path else self.url
        return f"{self.name} @ {url}" if url else f"{self.name}=={self.version}"

    @property
    def condition(self) -> str:
        """The marker as it follows a requirement."""
        return f" ; {self.marker}" if self.marker else ""


def read(file: Path, *, for_all_platforms: bool = False) -> list[Package]:
    """The packages in a file that uv has written. If uv has resolved for one platform,
    `for_all_platforms` adds the other wheels of each version that lie in the same local directory.
    Errors: OSError."""
    tables = tomllib.loads(file.read_text(encoding="utf-8")).get("packages", ())
    for table in tables:
        if for_all_platforms and table.get("wheels"):
            table["wheels"] += _wheels_beside(table["wheels"][0], file.parent)
    return [_package(table, file.parent) for table in tables]


def _local_path(file: dict[str, Any], directory: Path) -> Path | None:
    url = urllib.parse.urlsplit(file.get("url", ""))
    path = file.get("path", urllib.parse.unquote(url.path))
    return Path(os.path.normpath(directory / path)) if path and url.scheme in ("", "file") else None


def _wheels_beside(wheel: dict[str, Any], directory: Path) -> Iterator[dict[str, Any]]:
    if (path := _local_path(wheel, directory)) is None:
        return
    name, version, _ = path.name.split("-", 2)
    for other in path.parent.glob(f"{name}-{version}-*.whl"):
        if other != path:
            with other.open("rb") as handle:
                yield {"hashes": {"sha256": hashlib.file_digest(handle, "sha256").hexdigest()}}


def _package(table: dict[str, Any], directory: Path) -> Package:
    source = table.get("directory") or table.get("archive") or table.get("vcs") or {}
    url = source.get("url", "")
    if "vcs" in table:
        url = f"git+{url}@{source['commit-id']}"
    if url and "subdirectory" in source:
        url = f"{url.partition('#')[0]}#subdirectory={source['subdirectory']}"
    files = [source, table.get("sdist", {}), *table.get("wheels", ())]
    hashes = {":".join(pair) for file in files for pair in file.get("hashes", {}).items()}
    local = next(filter(None, (_local_path(file, directory) for file in files[1:])), None)
    return Package(
        name=table["name"],
        version=table.get("version", ""),
        url=url,
        path=Path(os.path.normpath(directory / source["path"])) if "path" in source else None,
        is_editable=source.get("editable", False),
        marker=table.get("marker", ""),
        hashes=tuple(sorted(hashes)),
        found_in=local.parent if local else None,
    )
