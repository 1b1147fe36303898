"""The worker's child that builds an environment. It runs as the program's user, because installing
a package may run its code.

Its argument is a descriptor with a `BuildOrder`. Each line of its output is the step that it is at.
After a failure, the last line is the reason. What is complete already needs no index.
"""

from __future__ import annotations

import errno
import fcntl
import hashlib
import io
import os
import platform
import re
import shutil
import sys
import time
import zipfile
from pathlib import Path
from typing import Final

import msgspec

import muster_protocol
from muster.base import libc
from muster.base.uv import OWN_PYTHON, UvFailed, run_uv
from muster.worker.environment_packages import Installer, local_packages
from muster.worker.host.environment_files import COMPLETE, FILES, VENV
from muster_protocol.errors import LocalError
from muster_protocol.programs.artifacts import STORED_CODE_BYTES_MAX
from muster_protocol.programs.dependencies import MINIMUM_VERSIONS, PYTHON_FILE

_MUSTER_PACKAGES: Final = (Path(__file__).parents[1], Path(muster_protocol.__file__).parent)


class BuildOrder(msgspec.Struct, frozen=True, kw_only=True):
    """Install `lock` in the directory `packages`, and unpack `code` in `project`. `options`: for
    uv. After an upgrade, this comes from a worker of the earlier release."""

    packages: str
    lock: bytes
    project: str = ""
    code: bytes = b""
    options: tuple[str, ...] = ()
    fetched_lock: str = ""
    fetched_code: str = ""
    """In place of a zip file that is a blob: the directory with its files."""


def main() -> int:
    """Returns the exit code."""
    with os.fdopen(int(sys.argv[1]), "rb") as file:
        order = msgspec.msgpack.decode(file.read(), type=BuildOrder)
    try:
        build(order)
    except (LocalError, OSError, zipfile.BadZipFile) as error:
        _report(str(error))
        return 1
    return 0


def _report(line: str) -> None:
    sys.stdout.write(f"{line}\n")
    sys.stdout.flush()


def build(order: BuildOrder) -> None:
    """Make what is missing. Errors: LocalError, OSError, BadZipFile."""
    packages = Path(order.packages)
    with (packages / "building").open("w") as guard:
        fcntl.flock(guard, fcntl.LOCK_EX)  # other programs may have the same lock
        is_built = (packages / COMPLETE).exists()
        local = local_packages(packages / "lock", Path(order.project)) if is_built else []
        if order.project and _unpack_project(order) and any(each.project for each in local):
            (packages / COMPLETE).unlink(missing_ok=True)  # its build may write into the project
        if not ((packages / COMPLETE).exists() and (packages / VENV / "bin/python").exists()):
            if _began_before_boot(packages):  # uv does not sync its cache
                _clean_cache(packages)
            (packages / COMPLETE).unlink(missing_ok=True)
            _install_or_clean_up(packages, order)
            _mark_complete(packages)
        _add_muster(packages)


def _unpack_project(order: BuildOrder) -> bool:
    """Returns whether it was missing."""
    project = Path(order.project)
    with (project / "building").open("w") as guard:
        fcntl.flock(guard, fcntl.LOCK_EX)
        if (project / COMPLETE).exists():
            return False
        _unpack(order.fetched_code or order.code, project / FILES)
        _mark_complete(project)
        return True


def _began_before_boot(packages: Path) -> bool:
    """Whether a power cut may have ended the last build."""
    venv = packages / VENV
    booted = time.time() - time.clock_gettime(time.CLOCK_BOOTTIME)
    return venv.exists() and not (packages / COMPLETE).exists() and venv.stat().st_mtime < booted


def _clean_cache(packages: Path) -> None:
    """uv waits for other builds that use it."""
    run_uv("cache", "clean", directory=packages, environ=os.environ)


def _install_or_clean_up(packages: Path, order: BuildOrder) -> None:
    """A build must not leave the disk full: the store may be on it."""
    try:
        _install(packages, order)
    except (LocalError, OSError) as error:
        _remove(packages / VENV)
        if os.strerror(errno.ENOSPC) in str(error):
            _clean_cache(packages)
        raise


def _install(packages: Path, order: BuildOrder) -> None:
    lock = packages / "lock"
    venv = packages / VENV
    _unpack(order.fetched_lock or order.lock, lock)
    _remove(venv)
    version = (lock / PYTHON_FILE).read_text(encoding="utf-8").strip()
    python = sys.executable if version == OWN_PYTHON else version
    # For a range of versions, muster's own interpreter is a candidate, too.
    path = f"{os.environ.get('PATH', os.defpath)}:{Path(sys.executable).resolve().parent}"
    environ = {**os.environ, "PATH": path}
    try:
        run_uv("venv", "--no-project", f"--python={python}", venv, directory=lock, environ=environ)
    except UvFailed as error:
        if version == OWN_PYTHON or "interpreter" not in str(error):
            raise
        reason = f"the host has no working Python {version}: install it"
        raise LocalError(
            f"{reason}, or use the host's Python {platform.python_version()}"
        ) from error
    report = _Progress().report
    project = Path(order.project)
    Installer(
        lock=lock, venv=venv, project=project, options=order.options, on_line=report
    ).install()


class _Progress:
    """Follows uv's messages about large downloads and builds, of which several run at once."""

    def __init__(self) -> None:
        self._steps: dict[str, str] = {}

    def report(self, line: str) -> None:
        if began := re.match(r"(Downloading|Building) ([\w.-]+)", line):
            self._steps[began[2]] = f"{began[1].lower()} {began[2]}"
        elif ended := re.match(r"(Downloaded|Built) ([\w.-]+)", line):
            self._steps.pop(ended[2], None)
        _report(next(iter(self._steps.values()), ""))


def _add_muster(packages: Path) -> None:
    """Let the environment import a copy of this host's muster. muster's own site-packages would
    bring libraries for another Python. Earlier copies stay, since programs may run with them."""
    site = next((packages / VENV).glob("lib/*/site-packages"))
    link = site / "muster.pth"
    if unmet := _unmet_requirement(site):
        if link.exists():
            return
        raise LocalError(f"this host's muster needs {unmet}: declare the program again")
    copy = packages / f"muster-{_muster_digest()}"
    if not (copy / COMPLETE).exists():
        _remove(copy)
        for package in _MUSTER_PACKAGES:
            unfinished = shutil.ignore_patterns("*.pyc.*")  # another Python is writing these
            shutil.copytree(package, copy / package.name, ignore=unfinished)
        _mark_complete(copy)
    staged = link.with_suffix(".new")
    staged.write_text(f"{copy}\n", encoding="utf-8")
    staged.replace(link)


def _unmet_requirement(site: Path) -> str:
    for name, minimum in MINIMUM_VERSIONS.items():
        installed = (_numbers(path.name) for path in site.glob(f"{name}-*.dist-info"))
        if max(installed, default=[]) < _numbers(minimum):
            return f"{name}>={minimum}"
    return ""


def _numbers(version: str) -> list[int]:
    return [int(number) for number in re.findall(r"\d+", version)]


def _muster_digest() -> str:
    """A digest of the source files, because two builds may have the same version."""
    digest = hashlib.sha256()
    for package in _MUSTER_PACKAGES:
        for file in sorted(package.rglob("*.py")):
            digest.update(file.read_bytes())
    return digest.hexdigest()[:16]


def _unpack(content: bytes | str, directory: Path) -> None:
    _remove(directory)
    if isinstance(content, str):
        shutil.copytree(content, directory)
        return
    directory.mkdir()
    with zipfile.ZipFile(io.BytesIO(content)) as archive:
        if sum(member.file_size for member in archive.infolist()) > STORED_CODE_BYTES_MAX:
            raise LocalError(f"its files have more than {STORED_CODE_BYTES_MAX} bytes")
        for member in archive.infolist():
            file = Path(archive.extract(member, directory))
            if member.external_attr >> 16 & 0o100:
                file.chmod(0o755)


def _remove(directory: Path) -> None:
    if directory.exists():
        shutil.rmtree(directory)


def _mark_complete(directory: Path) -> None:
    """Sync first: after a power cut, the marker must not stand beside empty files."""
    _sync(directory)
    (directory / COMPLETE).touch()


def _sync(directory: Path) -> None:
    descriptor = os.open(directory, os.O_RDONLY)
    try:
        libc.syncfs(descriptor)
    finally:
        os.close(descriptor)


if __name__ == "__main__":
    sys.exit(main())
