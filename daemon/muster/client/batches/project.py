"""Compares the Python files of a pool with those that a client would import."""

from __future__ import annotations

import hashlib
import logging
import operator
import sys
import threading
from collections.abc import Iterator
from pathlib import Path
from types import CodeType, FunctionType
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


class LocalProject:
    """The client's versions of a pool's files. Threads may share it.

    A file that is edited later is refused once this process runs the new code. Until then, the
    client and the pool still agree, so the edit is only logged, and a long script goes on. In an
    interactive session, each edit is refused, because its user expects the new code.
    """

    def __init__(self, pool: str, code: PoolCode, main: str = "__main__") -> None:
        """Errors: UsageError if this process would import another version of a file of the pool.
        The module `main` may differ, because its functions travel with each call."""
        self._pool = pool
        self._code = code
        self._script = getattr(sys.modules[main], "__file__", None) or ""
        self._is_interactive = hasattr(sys, "ps1")  # IPython and Jupyter set it, too
        self._lock = threading.Lock()
        self._folders = list[str]()
        self._files: dict[Path, _File] = {}
        self._has_warned = False
        self.check()

    def check(self) -> None:
        """Errors: UsageError if the pool would run other code than this process."""
        with self._lock:
            if self._folders != sys.path:
                self._folders = [*sys.path]
                self._files = {each.path: self._files.get(each.path, each) for each in self._find()}
            for file in self._files.values():
                if file.is_current():
                    continue
                reason = f"{self._pool} has another version of {file.path}"
                reason += ": repeat muster run --pool with --replace"
                if self._is_interactive or not file.runs_as_before():
                    raise UsageError(reason)
                if not self._has_warned:
                    self._has_warned = True
                    logging.getLogger("muster").warning("calls still run the old code. %s", reason)

    def _find(self) -> Iterator[_File]:
        main = Path(self._script).resolve()
        for name, digest in self._code.files.items():
            names = name, name.removeprefix(f"{SOURCE_FOLDER}/")
            paths = (Path(folder, each) for folder in self._folders for each in names)
            path = next(filter(_is_file, paths), None)
            if path is not None and path.resolve() != main:
                yield _File(path.absolute(), digest, names)


class _File:
    """A local file, and what this process had loaded of it while it was the same as the pool's."""

    def __init__(self, path: Path, digest: str, names: tuple[str, ...]) -> None:
        self.path = path
        self._digest = digest
        stems = (name.removesuffix(".py").removesuffix("/__init__") for name in names)
        self._modules = [*dict.fromkeys(stem.replace("/", ".") for stem in stems)]
        self._stamp: object = None
        self._is_same = False
        self._specs: list[object] | None = None
        self._functions: dict[FunctionType, CodeType] = {}

    def is_current(self) -> bool:
        """Whether the pool has this content. The file is read only if it has been written to."""
        try:
            status = self.path.stat()
            if (stamp := (status.st_mtime_ns, status.st_ctime_ns, status.st_size)) != self._stamp:
                self._is_same = _digest(self.path) == self._digest
                self._stamp = stamp
        except FileNotFoundError:  # a client does not need the pool's files
            return True
        if self._is_same and self._is_imported_anew():
            self._specs = self._current_specs()
            self._functions = self._current_functions()
        return self._is_same

    def runs_as_before(self) -> bool:
        """False after an import, a reload, or a patch such as that of IPython's `%autoreload`."""
        return not self._is_imported_anew() and self._functions == self._current_functions()

    def _is_imported_anew(self) -> bool:
        """Each import and each reload makes a new `__spec__`, which is equal to the old one."""
        return self._specs is None or any(map(operator.is_not, self._specs, self._current_specs()))

    def _current_specs(self) -> list[object]:
        return [getattr(sys.modules.get(name), "__spec__", None) for name in self._modules]

    def _current_functions(self) -> dict[FunctionType, CodeType]:
        modules = filter(None, map(sys.modules.get, self._modules))
        values = [value for module in modules for value in [*vars(module).values()]]
        classes = [value for value in values if issubclass(type(value), type)]
        values += [member for kind in classes for member in vars(kind).values()]
        return {value: value.__code__ for value in values if type(value) is FunctionType}


def _is_file(path: Path) -> bool:
    try:
        return path.is_file()
    except PermissionError:  # an import skips such a folder, too
        return False


def _digest(path: Path) -> str:
    return hashlib.sha256(path.read_bytes()).hexdigest()
