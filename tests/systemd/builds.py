"""What the tests build or download before they lose the network. The cache keeps what is slow."""

from __future__ import annotations

import fcntl
import hashlib
import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Final

from systemd.trees import cache_directory
from testkit.releases import COMMITS

ROOT: Final = Path(__file__).resolve().parents[2]
QUICK: Final = {"DPKG_DEB_COMPRESSOR_TYPE": "gzip", "DPKG_DEB_COMPRESSOR_LEVEL": "1"}


def build_packages(source: Path, out: Path, *revisions: str) -> str:
    """Run the `make deb` of a tree, with this environment's tools. Returns the files' names."""
    command = [sys.executable, source / "packaging/deb.py", "--out", out, "--revision", *revisions]
    path = os.pathsep.join(str(source / name) for name in ("daemon", "protocol", "simulator"))
    environ = {**os.environ, **QUICK, "PYTHONPATH": path}
    subprocess.run(command, check=True, stdout=subprocess.DEVNULL, env=environ)
    return ", ".join(sorted(path.name for path in out.glob("*.deb")))


def current_packages(out: Path, *revisions: str, root: Path = ROOT) -> str:
    """Put the packages of this checkout into `out`, and return their names. Thirty checks of a
    release need them, so `build/` keeps those of the last commit. Uncommitted work is not kept."""

    def git(*arguments: str) -> str:
        return subprocess.check_output(["git", *arguments], cwd=root, text=True).strip()

    def clean_commit() -> str:
        changes = git("status", "--porcelain", "--untracked-files=normal")
        return "" if changes else git("rev-parse", "HEAD")

    if not (root / ".git").exists() or not (commit := clean_commit()):
        return build_packages(root, out, *revisions)
    cache = root / "build/test-packages" / "-".join(revisions)
    cache.mkdir(parents=True, exist_ok=True)
    packages, stamp = cache / "packages", cache / "commit"
    with stamp.open("a") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if stamp.read_text() != commit:
            stamp.write_text("")
            shutil.rmtree(packages, ignore_errors=True)
            build_packages(root, packages, *revisions)
            if clean_commit() == commit:
                stamp.write_text(commit)
        return ", ".join(Path(shutil.copy(x, out)).name for x in sorted(packages.glob("*.deb")))


def released_package(version: str) -> Path:
    """The package of an earlier release, as that release builds it."""
    commit = COMMITS[version]
    cached = cache_directory() / f"package-{commit}"
    if not cached.is_dir():
        archive = subprocess.check_output(["git", "archive", commit], cwd=ROOT)
        with tempfile.TemporaryDirectory(dir=cache_directory()) as directory:
            source = Path(directory)
            subprocess.run(["tar", "-x", "-C", source], input=archive, check=True)
            build_packages(source, source / "dist", "1")
            (source / "dist").rename(cached)
    (package,) = cached.glob("*.deb")
    return package


def wheelhouse(python: str) -> Path:
    """A directory with the files of requirements.lock, for a version of Python."""
    lock = ROOT / "requirements.lock"
    digest = hashlib.sha256(lock.read_bytes()).hexdigest()[:12]
    cached = cache_directory() / f"wheels-{python}-{digest}"
    if not cached.is_dir():
        with tempfile.TemporaryDirectory(dir=cache_directory()) as directory:
            wheels = Path(directory) / "wheels"
            download = [sys.executable, "-m", "pip", "-qq", "download", "--no-deps"]
            options = [f"--python-version={python}", "--dest", wheels, "-r", lock]
            subprocess.run([*download, *options], check=True)
            wheels.rename(cached)
    return cached


def pack_working_tree(archive: Path) -> None:
    """Write a tar file with all that git does not ignore, committed or not."""
    listing = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"]
    names = subprocess.check_output(listing, cwd=ROOT, text=True).split("\0")
    present = "\0".join(name for name in names if name and os.path.lexists(ROOT / name))
    pack = ["tar", "--create", "--file", archive, "--null", "--files-from=-"]
    subprocess.run(pack, input=present, text=True, cwd=ROOT, check=True)
