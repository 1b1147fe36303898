"""Installs the packages of an unpacked lock into a new virtual environment."""

from __future__ import annotations

import errno
import importlib.metadata
import os
import re
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final

import msgspec

from muster.base.uv import PackageSources, UvFailed, run_uv, single_sources
from muster.worker.host.environment_files import FILES
from muster_protocol.errors import LocalError
from muster_protocol.programs.dependencies import (
    HASHED_FILE,
    LOCAL_FILE,
    UNHASHED_FILE,
    UPGRADE_FILE,
    LocalPackage,
)

VERSION_VARIABLES: Final = (
    *("SETUPTOOLS_SCM_PRETEND_VERSION", "PDM_BUILD_SCM_VERSION", "PBR_VERSION"),
    *("POETRY_DYNAMIC_VERSIONING_BYPASS", "UV_DYNAMIC_VERSIONING_BYPASS"),
)
"""With these, build backends take a version instead of asking git. hatch-vcs reads the first."""


def local_packages(lock: Path, project: Path) -> list[LocalPackage]:
    """The entries of `LOCAL_FILE`. Errors: LocalError unless they fit this project; OSError."""
    if not (lock / LOCAL_FILE).exists():
        return []
    try:
        packages = msgspec.json.decode((lock / LOCAL_FILE).read_bytes(), type=list[LocalPackage])
    except msgspec.DecodeError as error:
        raise LocalError(f"this host's muster cannot read the lock: {error}") from error
    if any(each.project not in ("", project.name) for each in packages):
        raise LocalError("its lock was made for other code or another name: declare it again")
    return packages


class Installer(msgspec.Struct, frozen=True, kw_only=True):
    """`options` are for uv, and `on_line` gets its messages."""

    lock: Path
    venv: Path
    project: Path
    options: tuple[str, ...]
    on_line: Callable[[str], object]

    def install(self) -> None:
        """Install all packages. Errors: LocalError, OSError."""
        local = local_packages(self.lock, self.project)
        # `torch==2.5` also matches the 2.5+cpu of another index, which has another hash.
        pins = [re.sub(r"^([\w.-]+)==(?!=)", r"\1===", line) for line in self._lines(HASHED_FILE)]
        self._install_hashed(pins)
        self._run(self._lines(UNHASHED_FILE), PackageSources())
        for package in local:
            self._install_local(package)

    def _lines(self, name: str) -> list[str]:
        lines = (self.lock / name).read_text(encoding="utf-8").replace("\\\n", "").split("\n")
        return [line for line in lines if line not in ("", f"-r {UPGRADE_FILE}")]

    def _install_hashed(self, pins: list[str]) -> None:
        """uv takes a version from the first source that has it, even if only another source has the
        file with the right hash. So each source gets a turn. If none has all files, the list is
        halved."""
        errors = []
        others = single_sources(os.environ, self.options)
        for sources in (PackageSources(), *others):
            try:
                return self._run(pins, sources, "--require-hashes")
            except UvFailed as error:
                if os.strerror(errno.ENOSPC) in str(error):
                    raise  # the caller has to free the disk at once
                errors.append(error)
        if not others or len(pins) == 1:
            raise errors[0]
        self._install_hashed(pins[: len(pins) // 2])
        return self._install_hashed(pins[len(pins) // 2 :])

    def _install_local(self, package: LocalPackage) -> None:
        path = (self.project / FILES if package.project else self.lock) / package.path
        line = f"{'-e ' if package.is_editable else ''}{path.as_uri()}{package.condition}"
        self._run([line], PackageSources(dict.fromkeys(VERSION_VARIABLES, package.version)))
        site = [str(each) for each in self.venv.glob("lib/*/site-packages")]
        for built in importlib.metadata.distributions(name=package.name, path=site):
            if package.version not in ("", built.version):
                raise LocalError(
                    f"{package.name} {package.version} gets the version {built.version} without "
                    "its git repository: write the version into its pyproject.toml"
                )

    def _run(self, lines: Sequence[str], sources: PackageSources, *more: str) -> None:
        if not lines:
            return
        file = self.lock / "installing.txt"
        file.write_text("\n".join(lines), encoding="utf-8")
        variables = {**os.environ, **sources.variables}
        run_uv(
            *("pip", "install", f"--python={self.venv}", "--no-deps", "--no-sources", *more),
            *(*dict.fromkeys(self.options + sources.options), "-r", file.name),
            directory=self.lock,
            environ={name: value for name, value in variables.items() if value},
            on_line=self.on_line,
        )
