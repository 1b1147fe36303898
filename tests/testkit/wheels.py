"""Wheels for tests of `--deps`, made without a download."""

from __future__ import annotations

import hashlib
import importlib.metadata
import zipfile
from collections.abc import Sequence
from pathlib import Path

from packaging.requirements import Requirement

from muster_protocol.programs.dependencies import MINIMUM_VERSIONS, RUNTIME_REQUIREMENTS


def write_wheel(
    directory: Path,
    name: str,
    version: str,
    requires: Sequence[str] = (),
    *,
    tag: str = "py3-none-any",
) -> Path:
    """A package whose module has its `VERSION` and its `ORIGIN`."""
    directory.mkdir(exist_ok=True)
    path = directory / f"{name}-{version}-{tag}.whl"
    info = f"{name}-{version}.dist-info"
    metadata = f"Metadata-Version: 2.1\nName: {name}\nVersion: {version}\n"
    metadata += "".join(f"Requires-Dist: {each}\n" for each in requires)
    with zipfile.ZipFile(path, "w") as wheel:
        wheel.writestr(f"{name}.py", f"VERSION = {version!r}\nORIGIN = {(directory.name, tag)!r}\n")
        wheel.writestr(f"{info}/METADATA", metadata)
        wheel.writestr(f"{info}/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\n")
        wheel.writestr(f"{info}/RECORD", "")
    return path


def write_empty_runtime(directory: Path) -> None:
    """Stand-ins for the packages that muster adds to each lock."""
    for name, version in {**MINIMUM_VERSIONS, "anyio": "4"}.items():
        write_wheel(directory, name, version)


def write_runtime(directory: Path, requirements: Sequence[str] = RUNTIME_REQUIREMENTS) -> None:
    """The real ones, from the files that are installed here."""
    directory.mkdir(exist_ok=True)
    for wanted in map(Requirement, requirements):
        if wanted.marker and not wanted.marker.evaluate({"extra": ""}):
            continue
        package = importlib.metadata.distribution(wanted.name)
        name = f"{package.name.replace('-', '_')}-{package.version}-py3-none-any.whl"
        with zipfile.ZipFile(directory / name, "w") as wheel:
            for file in package.files or ():
                if file.name == "RECORD":
                    wheel.writestr(str(file), "")
                elif file.suffix != ".pyc" and ".." not in file.parts:
                    wheel.write(file.locate(), str(file))
        write_runtime(directory, package.requires or ())


def sha256(file: Path) -> str:
    return hashlib.sha256(file.read_bytes()).hexdigest()


def write_index(directory: Path) -> str:
    """Turn a directory of wheels into an index, and return its URL."""
    for wheel in sorted(directory.glob("*.whl")):
        page = directory / wheel.name.split("-")[0].replace("_", "-").lower() / "index.html"
        page.parent.mkdir(exist_ok=True)
        with page.open("a") as file:
            file.write(f'<a href="../{wheel.name}#sha256={sha256(wheel)}">{wheel.name}</a>\n')
    return directory.as_uri()


def only_wheels(directory: Path) -> dict[str, str]:
    """The variables with which uv finds these wheels, and nothing else."""
    settings = directory.with_name("uv-settings.toml")
    settings.write_text(f'no-index = true\noffline = true\nfind-links = ["{directory}"]\n')
    return {"UV_CONFIG_FILE": str(settings), "UV_CACHE_DIR": str(directory.with_name("uv-cache"))}
