"""Lets uv find the packages of a program.

If the user's uv.lock is up to date, its packages are taken as they are, and uv resolves only those
that muster adds. Otherwise uv resolves everything, and keeps the versions and hashes that are
locked. The user's lock is never written.
"""

from __future__ import annotations

import contextlib
import importlib.metadata
import platform
import re
import sys
import tempfile
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from muster.base.uv import OWN_PYTHON, UvFailed, run_uv, sources_of_pip
from muster.deps import pip_files, pylock
from muster.deps.pylock import Package
from muster.deps.requirements import Requirements, releases_of, setting
from muster_protocol.errors import UsageError
from muster_protocol.programs.dependencies import MINIMUM_VERSIONS, RUNTIME_REQUIREMENTS

DISTRIBUTION: Final = "musterd"
"""No index is asked for it: the name may be somebody else's there. Each host adds its own."""

PLATFORMS: Final = {"x86_64": "x86_64-manylinux_2_40", "aarch64": "aarch64-manylinux_2_40"}
"""uv's names for Linux on the usual architectures."""

_NO_HASH: Final = "sha256:" + 64 * "0"

Note = Callable[[str], object]


class Resolver:
    """Resolves the requirements of one program for one minor version of Python."""

    def __init__(
        self, wanted: Requirements, python: str, environ: Mapping[str, str], work: Path, note: Note
    ) -> None:
        """`work` is an empty directory. `note` gets warnings for the user. Errors: LocalError."""
        self._wanted = wanted
        self._python = python
        self._work = work
        self._note = note
        self._file = wanted.file.parent.resolve() / wanted.file.name
        self._directory = (wanted.root or wanted.file.parent).resolve()
        self._output = work / "pylock.toml"
        self._environ = {
            name: value for name, value in environ.items() if name not in ("UV_FROZEN", "UV_LOCKED")
        }
        self._lines = pip_files.lines_of(self._file) if self._file.suffix == ".txt" else []
        # `uv pip compile` skips the sources and most settings of a script, but not of a project.
        self._project = work if wanted.uv_header else self._directory
        if wanted.uv_header:
            lines = ["[project]", 'name = "the-script"', 'version = "0"', wanted.uv_header]
            write_lines(work / "pyproject.toml", lines)
        self._sources = sources_of_pip(environ, self._project, self._lines)

    def packages(self, more: Sequence[str] = ()) -> list[Package]:
        """The user's packages, those that muster needs, and `more`. Errors: UsageError."""
        added = write_lines(self._work / "runtime.in", [*RUNTIME_REQUIREMENTS, *more])
        try:
            found = self._locked(added) if self._wanted.has_uv_lock else self._resolved(added)
            found = [built for each in found if (built := self._as_built(each))]
        except UvFailed as error:
            reason = f"{self._wanted.file}: {error}"
            for name, version in MINIMUM_VERSIONS.items():
                if f"{name}>={version}" in str(error):
                    reason += f" (muster itself needs {name}>={version})"
            raise UsageError(reason) from error
        self._note_own_wheels(found)
        return [pip_files.with_listed_hashes(each, self._lines) for each in found]

    def _note_own_wheels(self, found: list[Package]) -> None:
        """This is no error, because the hosts may have the same files in their `wheel_dirs`."""
        own = {x.name for x in found if x.found_in and x.found_in.is_relative_to(self._directory)}
        if own and self._wanted.root:
            what = f"the hosts do not search the project's find-links for {', '.join(sorted(own))}"
            how = "require each file by its path, or put it into their [worker] wheel_dirs"
            self._note(f"warning: {what}: {how}")

    def _resolved(self, *more: str | Path) -> list[Package]:
        """Resolve the user's requirements anew. `more` are further arguments for uv."""
        wanted = self._wanted
        file = self._work / "pyproject.toml" if wanted.uv_header else self._file
        if file == self._directory / "pyproject.toml":
            self._refresh(self._directory, is_editable=False)
        found = self._compile(file, *more)
        refreshed = [self._refresh(each.path, is_editable=each.is_editable) for each in found]
        if any(refreshed):  # only a resolution names the directories
            found = self._compile(file, *more)
        if wanted.is_package and all(each.path != self._directory for each in found):
            name = setting(self._directory, "project", "name")
            found.append(Package(name=name, path=self._directory, is_editable=True))
        return found

    def _refresh(self, path: Path | None, *, is_editable: bool) -> bool:
        """Let uv read a directory's dependencies anew, if its build computes them, as from a file.
        uv caches them until pyproject.toml or setup.py changes, and refuses `--refresh` offline."""
        if path is None or not path.is_dir():
            return False
        project = setting(path, "project")
        if project and not any("dependencies" in each for each in project.get("dynamic", ())):
            return False
        target = [f"--target={self._work / 'unused'}", *(["--editable"] if is_editable else [])]
        with contextlib.suppress(UvFailed):  # the resolution reports a build that it needs
            self._pip("install", "--dry-run", "--no-deps", *target, path)
        return True

    def _locked(self, added: Path) -> list[Package]:
        script = [f"--script={self._file}"] if self._file.suffix == ".py" else []
        which = script or ["--no-default-groups"]
        locked = self._listed(self._uv, "export", "--frozen", f"--prune={DISTRIBUTION}", *which)
        pins = [each.pin + each.condition for each in locked if not (each.url or each.path)]
        constraints = write_lines(self._work / "pins.txt", pins)
        python = sys.executable if self._python == OWN_PYTHON else self._python
        if self._wanted.is_package:
            self._refresh(self._directory, is_editable=True)
        try:
            self._uv("lock", "--check", f"--python={python}", *script)
        except UvFailed as error:
            if not (script or setting(self._directory, "project")):
                raise  # only the lock has the packages of a whole workspace
            self._note(
                f"run `uv lock`, or the hosts get the newest of what the lock lacks: {error}"
            )
            found = self._resolved(added, *self._held_to(locked, constraints))
        else:
            everywhere = {each.name for each in locked if not each.marker}
            needed = self._compile(added, "--constraints", constraints)
            found = locked + [each for each in needed if each.name not in everywhere]
        hashes = {each.pin: each.hashes for each in locked}
        return [replace(each, hashes=hashes.get(each.pin) or each.hashes) for each in found]

    def _held_to(self, locked: list[Package], pins: Path) -> list[str | Path]:
        """The arguments that hold a new resolution to the locked versions and commits."""
        if commits := [each.pin + each.condition for each in locked if each.url.startswith("git+")]:
            # Only an override replaces a branch. It drops extras, so the pins become requirements.
            return [pins, "--overrides", write_lines(self._work / "commits.txt", commits)]
        return ["--constraints", pins]

    def _compile(self, *inputs: str | Path) -> list[Package]:
        """Resolve for all platforms. uv prefers the versions that it finds in its output file, so a
        first run for Linux keeps it from choosing a release that has no file for the hosts."""
        excludes = write_lines(self._work / "excludes.txt", [DISTRIBUTION])

        command: tuple[str | Path, ...] = ("compile", *inputs, "--excludes", excludes)
        own = platform.machine() if sys.platform == "linux" else "x86_64"
        targets = {machine: [f"--python-platform={name}"] for machine, name in PLATFORMS.items()}
        if sys.platform == "linux":
            targets[own] = []
        with contextlib.suppress(UvFailed):  # the hosts may have another architecture
            self._pip(*command, *targets[own], "--output-file", self._output)
        with contextlib.suppress(UvFailed):
            return self._listed(self._pip, *command, "--universal")
        # A directory of wheels usually lacks the packages that only Windows needs.
        found = {}
        errors = {}
        for machine, options in targets.items():
            try:
                found[machine] = self._listed(self._pip, *command, *options, for_all_platforms=True)
            except UvFailed as error:
                errors[machine] = error
        if not found:
            raise errors[own]
        return _merged(found)

    def _listed(
        self, run: Callable[..., str], *arguments: str | Path, for_all_platforms: bool = False
    ) -> list[Package]:
        """The packages that a command of uv lists. Only its plain output shows which repositories
        need Git LFS."""
        run(*arguments, "--output-file", self._output)
        packages = pylock.read(self._output, for_all_platforms=for_all_platforms)
        if not any(each.url.startswith("git+") for each in packages):
            return packages
        urls = dict(re.findall(r"(?m)^(\S+) @ (git\+\S+[#&]lfs=true\S*)", run(*arguments)))
        return [replace(each, url=each.url and urls.get(each.name, each.url)) for each in packages]

    def _as_built(self, package: Package) -> Package | None:
        """A directory's package gets a version only if hosts may be unable to compute it, because
        they have no repository. Returns None if the package is not installed."""
        path = package.path
        if path is None or not path.is_dir():
            return package
        if self._file.suffix != ".txt" and setting(path, "tool", "uv", "package") is False:
            return None
        is_tracked = any((each / ".git").exists() for each in (path, *path.parents))
        is_dynamic = is_tracked and not setting(path, "project", "version")
        is_optional = path == self._directory and self._wanted.runs_uninstalled
        if not (is_dynamic or is_optional):
            return replace(package, version="")
        target = tempfile.mkdtemp(dir=self._work)
        editable = ["--editable"] if package.is_editable else []
        try:
            self._pip("install", "--no-deps", "--target", target, *editable, path)
        except UvFailed as error:
            if not is_optional:
                raise
            self._note(f"the project itself is not installed, since its build failed: {error}")
            return None
        (built,) = importlib.metadata.distributions(path=[target])
        return replace(package, version=built.version if is_dynamic else "")

    def _pip(self, *arguments: str | Path) -> str:
        oldest = releases_of(self._python, self._wanted.requires_python)[0]
        return run_uv(
            *("pip", *arguments, *self._sources.options, f"--project={self._project}"),
            *(f"--python={sys.executable}", f"--python-version={oldest.removesuffix('.0')}"),
            directory=self._directory,
            environ=self._environ | self._sources.variables,
        )

    def _uv(self, *arguments: str) -> str:
        """Without the indexes of pip, with which uv would regard its lock as outdated."""
        return run_uv(*arguments, directory=self._directory, environ=self._environ)


def _merged(by_machine: dict[str, list[Package]]) -> list[Package]:
    """Join the resolutions for several architectures. One without a resolution gets a requirement
    that cannot be met, so that its hosts do not run the program with packages missing."""
    alike: dict[str, dict[str, Package]] = {}
    for machine in sorted({*PLATFORMS, *by_machine}):
        unmet = Package(name=f"resolved-packages-for-{machine}", version="0", hashes=(_NO_HASH,))
        for package in by_machine.get(machine, [unmet]):
            alike.setdefault(package.pin, {})[machine] = package
    merged = []
    for packages in alike.values():
        marker = " or ".join(f"platform_machine == '{machine}'" for machine in packages)
        hashes = tuple(sorted({one for each in packages.values() for one in each.hashes}))
        is_common = packages.keys() == by_machine.keys()
        first = next(iter(packages.values()))
        merged.append(replace(first, marker="" if is_common else marker, hashes=hashes))
    return merged


def write_lines(file: Path, lines: Sequence[str]) -> Path:
    """Write a text file, and return its path."""
    file.write_text("".join(f"{line}\n" for line in lines), encoding="utf-8")
    return file
