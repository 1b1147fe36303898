"""The scripts in packaging/, and small Debian packages to try them with."""

from __future__ import annotations

import importlib
import subprocess
from collections.abc import Mapping
from pathlib import Path
from types import ModuleType

import pytest

ROOT = Path(__file__).parents[2]


def a_script(name: str, monkeypatch: pytest.MonkeyPatch) -> ModuleType:
    """packaging/NAME.py, which is no package: the library of that name is another one."""
    monkeypatch.syspath_prepend(str(ROOT / "packaging"))
    return importlib.import_module(name)


def said(*command: str | Path) -> str:
    done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=200)
    assert done.returncode == 0, done.stderr
    return done.stdout


def write_files(root: Path, files: Mapping[str, str]) -> None:
    """Scripts become executable."""
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)
        (root / name).chmod(0o755 if text.startswith("#!") else 0o644)


def a_package(directory: Path, fields: Mapping[str, str], files: Mapping[str, str]) -> Path:
    """A package with the name muster. `fields` of its control file: at least the version."""
    fixed = {"Package": "muster", "Architecture": "all", "Maintainer": "a", "Description": "b"}
    control = {**fixed, **fields}
    root = directory / f"muster_{control['Version']}_{control['Architecture']}"
    text = "".join(f"{name}: {value}\n" for name, value in control.items())
    write_files(root, {**files, "DEBIAN/control": text})
    said("dpkg-deb", "--root-owner-group", "-Znone", "--build", root)
    return Path(f"{root}.deb")
