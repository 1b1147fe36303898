"""Packs resolved packages into a lock (`muster_protocol.programs.dependencies`)."""

from __future__ import annotations

import os
import urllib.parse
from collections.abc import Collection
from pathlib import Path

import msgspec

from muster.agents.commands import packing
from muster.deps.pylock import Package
from muster.deps.requirements import Requirements, python_request
from muster.deps.resolving import write_lines
from muster_protocol.errors import UsageError
from muster_protocol.programs import dependencies
from muster_protocol.programs.dependencies import LOCAL_FOLDER, WORKSPACE_FOLDER, LocalPackage


def packed_lock(
    wanted: Requirements,
    python: str,
    packages: list[Package],
    work: Path,
    project: str = "",
    *,
    without: Collection[str] = (),
) -> bytes:
    """The same packages give the same bytes. For a command, `project` is the name of the directory
    in which it starts on the hosts. `without`: as for `ProjectTree`. Errors: UsageError."""
    hashed = list[str]()
    unhashed = list[str]()
    local = []
    files: dict[str, str] = {}
    for package in sorted(dict.fromkeys(packages), key=lambda each: each.name):
        if urllib.parse.urlsplit(package.url).password:
            reason = f"the URL of {package.name} has a password, which all hosts would store"
            raise UsageError(f"{wanted.file}: {reason}: put it into ~/.netrc")
        line = package.pin
        if package.path is not None:
            place, its_files = _place(wanted, package.path, without)
            line = f"{'-e ' if package.is_editable else ''}./{place}"
            home = project if package.is_editable and place.is_relative_to(LOCAL_FOLDER) else ""
            if not home:
                files |= its_files
            if home or (package.version and package.path.is_dir()):
                files |= {} if package.is_editable else _manifests(package.path, place)
                local.append(_local(package, place, home))
                continue
        line += package.condition + "".join(f" --hash={each}" for each in package.hashes)
        (unhashed if package.path or package.url.startswith("git+") else hashed).append(line)
    texts = {
        dependencies.PYTHON_FILE: [python_request(wanted, python)],
        dependencies.HASHED_FILE: hashed,
        dependencies.UNHASHED_FILE: unhashed,
    }
    if local:
        texts[dependencies.LOCAL_FILE] = [msgspec.json.encode(local).decode()]
        hashed.append(f"-r {dependencies.UPGRADE_FILE}")
    files |= {name: str(write_lines(work / name, lines)) for name, lines in texts.items()}
    return packing.zipped(f"the lock of {wanted.file}", files, with_modes=True)


def _local(package: Package, place: Path, project: str) -> LocalPackage:
    return LocalPackage(
        name=package.name,
        path=str(place.relative_to(LOCAL_FOLDER) if project else place),
        project=project,
        is_editable=package.is_editable,
        condition=package.condition,
        version=package.version,
    )


def _place(
    wanted: Requirements, path: Path, without: Collection[str]
) -> tuple[Path, dict[str, str]]:
    """A path dependency's place in the lock, and its files. Errors: UsageError."""
    if wanted.root and path.is_relative_to(root := wanted.root.resolve()):
        place = LOCAL_FOLDER / path.relative_to(root)
    elif wanted.workspace and path.is_relative_to(wanted.workspace):
        root = wanted.workspace
        place = WORKSPACE_FOLDER / path.relative_to(root)
    else:
        reason = (
            f"{wanted.file} needs {os.path.relpath(path, wanted.file.parent)}, which no host has"
        )
        raise UsageError(
            f"{reason}: move it into the project's directory, or publish it on an index"
        )
    if path.is_file():
        return place, {str(place): str(path)}
    sent = map(Path, packing.project_files(str(root), without).values())
    inside = [file for file in sent if file.is_relative_to(path)]
    if not inside:
        raise UsageError(f"{wanted.file} needs {path}, which is among the files that are not sent")
    return place, {str(place / file.relative_to(path)): str(file) for file in inside}


def _manifests(path: Path, place: Path) -> dict[str, str]:
    """Without a repository, setuptools-scm finds data files only in the list of the last build."""
    found = (*path.glob("*.egg-info/SOURCES.txt"), *path.glob("*/*.egg-info/SOURCES.txt"))
    return {str(place / file.relative_to(path)): str(file) for file in found}
