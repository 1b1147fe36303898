"""Resolves requirements with uv into a lock (`muster_protocol.programs.dependencies`)."""

from __future__ import annotations

import os
import re
import sys
import tempfile
import urllib.parse
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final

from muster.agents.commands import packing
from muster.base.uv import UvFailed, run_uv, sources_of_pip
from muster.scheduler.commands.deps.requirements import Requirements
from muster_protocol.errors import UsageError
from muster_protocol.programs.dependencies import (
    HASHED_FILE,
    LOCAL_FOLDER,
    MINIMUM_VERSIONS,
    PYTHON_FILE,
    RUNTIME_REQUIREMENTS,
    UNHASHED_FILE,
)

DISTRIBUTION: Final = "musterd"
"""No index is asked for it: the name may be somebody else's there. Each host adds its own."""

_PIN: Final = re.compile(r"[\w.-]+==")
_SOURCE: Final = re.compile(r"(?:-e |[\w.-]+ @ )?(?P<place>.+?)(?P<marker> ; .+?)?(?: --hash=\S+)*")
_NO_SOLUTION: Final = "No solution found"
_PLAIN_OUTPUT: Final = ("--no-header", "--no-annotate", "--output-file")


def resolve(
    requirements: Requirements, python: str, environ: Mapping[str, str], more: Sequence[str] = ()
) -> bytes:
    """The lock. The same packages give the same bytes. Errors: UsageError, LocalError."""
    with tempfile.TemporaryDirectory(prefix="muster-deps-") as temporary:
        work = Path(temporary)
        try:
            entries = _compile(requirements, python, environ, work, more)
        except UvFailed as error:
            why = f"{requirements.file}: {error}"
            for name, version in MINIMUM_VERSIONS.items():
                if f"{name}>={version}" in str(error):
                    why += f" (muster itself needs {name}>={version})"
            if requirements.has_uv_lock and _NO_SOLUTION in why:
                why += " (if uv's lock is out of date, run `uv lock`)"
            raise UsageError(why) from error
        if requirements.is_package:
            entries.append(".")
        return _lock(requirements, python, entries, work)


def _compile(
    requirements: Requirements,
    python: str,
    environ: Mapping[str, str],
    work: Path,
    more: Sequence[str],
) -> list[str]:
    """One entry for each package. Errors: UvFailed."""
    directory = requirements.root or requirements.file.parent
    inputs: list[str | Path] = [requirements.file.absolute()]
    if requirements.uv_header:  # `uv pip compile` skips the sources and most settings of a script
        project = ["[project]", 'name = "the-script"', 'version = "0"', requirements.uv_header]
        inputs = [_write(work / "pyproject.toml", project), "--project", work]
    sources = sources_of_pip(environ, work if requirements.uv_header else directory)
    environ = {**environ, **sources.variables}
    output = work / "resolved.txt"
    if requirements.has_uv_lock:
        inputs += _locked_inputs(requirements.file.absolute(), environ, output)
    command: tuple[str | Path, ...] = (
        *("pip", "compile", *inputs),
        _write(work / "runtime.in", [*RUNTIME_REQUIREMENTS, *more]),
        *("--excludes", _write(work / "excludes.txt", [DISTRIBUTION])),
        *("--python", sys.executable, "--python-version", python, "--generate-hashes"),
        "--strip-extras",
        *sources.options,
        *_PLAIN_OUTPUT,
        output,
    )
    try:
        run_uv(*command, "--universal", directory=directory, environ=environ)
    except UvFailed as error:
        if _NO_SOLUTION not in str(error):
            raise
        # A directory of wheels usually lacks the packages that only Windows needs.
        platform = () if sys.platform == "linux" else ("--python-platform", "linux")
        run_uv(*command, *platform, directory=directory, environ=environ)
    entries = _entries(output)
    if any(entry.startswith(f"{DISTRIBUTION}==") for entry in entries):  # seen with uv 0.10
        raise UvFailed(f"this uv cannot leave {DISTRIBUTION} out: upgrade uv")
    return entries


def _locked_inputs(file: Path, environ: Mapping[str, str], output: Path) -> list[str | Path]:
    """The arguments that hold a resolution to uv's lock for this file. It keeps the hashes, too,
    because it finds them in its `output`. Errors: UvFailed."""
    which = f"--script={file}" if file.suffix == ".py" else "--no-default-groups"
    export = ("export", "--frozen", which, "--no-emit-local", "--prune", DISTRIBUTION)
    run_uv(*export, *_PLAIN_OUTPUT, output, directory=file.parent, environ=environ)
    entries = [entry.partition(" --hash=")[0] for entry in _entries(output)]
    pins = _write(output.with_name("pins.txt"), list(filter(_PIN.match, entries)))
    if commits := [entry for entry in entries if " @ git+" in entry]:
        # Only an override replaces a branch. It drops the extras, so the pins become requirements.
        return [pins, "--overrides", _write(output.with_name("commits.txt"), commits)]
    return ["--constraints", pins]


def _entries(file: Path) -> list[str]:
    """Without comments, and without options such as --index-url: each host has its own."""
    lines = re.sub(r"\\\n\s*", "", file.read_text(encoding="utf-8")).splitlines()
    return [line for line in map(str.strip, lines) if line and not line.startswith(("#", "--"))]


def _lock(requirements: Requirements, python: str, entries: list[str], work: Path) -> bytes:
    hashed = []
    unhashed = []
    files: dict[str, str] = {}
    for entry in entries:
        source = _SOURCE.fullmatch(entry)
        assert source is not None
        url = urllib.parse.urlsplit(source["place"])
        if url.password:
            why = f"the URL of {entry.split()[0]} has a password, which all hosts would store"
            raise UsageError(f"{requirements.file}: {why}: put it into ~/.netrc")
        if _PIN.match(entry) or url.scheme in ("http", "https"):
            hashed.append(entry)
        elif url.scheme not in ("", "file"):
            unhashed.append(entry)
        else:
            place, local = _local_package(requirements, urllib.parse.unquote(url.path))
            files |= local
            unhashed.append(f"./{place}{source['marker'] or ''}")
    for name, lines in {
        PYTHON_FILE: [python],
        HASHED_FILE: hashed,
        UNHASHED_FILE: unhashed,
    }.items():
        files[name] = str(_write(work / name, lines))
    return packing.zipped(f"the lock of {requirements.file}", files)


def _local_package(requirements: Requirements, place: str) -> tuple[Path, dict[str, str]]:
    """A path dependency's place in the lock, and its files. Errors: UsageError."""
    root = requirements.root.resolve() if requirements.root is not None else None
    if root is None or not (path := (root / place).resolve()).is_relative_to(root):
        why = f"{requirements.file} needs {place}, which no host has"
        raise UsageError(f"{why}: move it into the project's directory, or publish it on an index")
    inside = LOCAL_FOLDER / path.relative_to(root)
    if path.is_file():
        return inside, {str(inside): str(path)}
    files = packing.project_files(str(root))
    return inside, {
        os.path.join(LOCAL_FOLDER, name): file
        for name, file in files.items()
        if Path(file).is_relative_to(path)
    }


def _write(file: Path, lines: list[str]) -> Path:
    file.write_text("".join(f"{line}\n" for line in lines), encoding="utf-8")
    return file
