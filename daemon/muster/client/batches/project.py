"""Compares the Python files of a pool with those that a client would import."""

from __future__ import annotations

import hashlib
import sys
from pathlib import Path
from typing import Final

from muster_protocol.agents.batches import PoolCode
from muster_protocol.base.wire.framing import encode
from muster_protocol.errors import UsageError

SOURCE_FOLDER: Final = "src"
"""A pool imports from this folder of its project, too."""


def code_in(directory: Path) -> PoolCode:
    """The Python files of a project."""
    paths = sorted(path for path in directory.rglob("*.py") if path.is_file())
    files = {str(path.relative_to(directory)): _digest(path) for path in paths}
    return PoolCode(hashlib.sha256(encode(files)).hexdigest(), files)


def check_current(pool: str, code: PoolCode) -> None:
    """Errors: UsageError if this process would import another version of a file of the pool. The
    main script may differ, because its functions travel with each call."""
    main = Path(getattr(sys.modules["__main__"], "__file__", None) or "").resolve()
    for name, digest in code.files.items():
        names = name, name.removeprefix(f"{SOURCE_FOLDER}/")
        paths = (Path(folder, each) for folder in sys.path for each in names)
        path = next(filter(_is_file, paths), None)
        if path is not None and path.resolve() != main and _digest(path) != digest:
            raise UsageError(
                f"{pool} has another version of {path}: repeat muster run --pool with --replace"
            )


def _is_file(path: Path) -> bool:
    try:
        return path.is_file()
    except PermissionError:  # an import skips such a folder, too
        return False


def _digest(path: Path) -> str:
    return hashlib.sha256(path.read_bytes()).hexdigest()
