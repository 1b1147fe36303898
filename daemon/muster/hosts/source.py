"""The source archive, from which a host builds its Debian package with `make deb`.

Each wheel carries one. `setup.py` loads this file alone, so it imports nothing of muster.
"""

from __future__ import annotations

import fnmatch
import gzip
import io
import re
import shutil
import subprocess
import tarfile
from pathlib import Path
from typing import Final

ARCHIVE: Final = "muster/hosts/source.tar.gz"
"""Its place in a wheel."""

ORIGIN: Final = "ORIGIN"
"""This file in the archive has the commit and its time."""

SOURCES: Final = (
    *("daemon", "protocol", "simulator", "packaging", "systemd", "configs", "docs"),
    *("examples/banlist.py", "examples/pg-group", "scripts/install"),
    *("Makefile", "pyproject.toml", "setup.py", "requirements.lock", "LICENSE"),
    *("README.md", "ARCHITECTURE.md", "SECURITY.md", "STYLE.md", "CONTRIBUTING.md", "CHANGELOG.md"),
)

LEFTOVERS: Final = ("__pycache__", "*.egg-info", "build", "*.so", ".*", Path(ARCHIVE).name)
"""Python, pip and editors write these beside the sources."""


def own_archive() -> bytes | None:
    """That of this installation. One in a checkout packs it now. None if it has neither."""
    top = Path(__file__).resolve().parents[2]
    if is_complete(top.parent):
        return pack(top.parent)
    return (top / ARCHIVE).read_bytes() if (top / ARCHIVE).exists() else None


def is_complete(root: Path) -> bool:
    return all((root / name).exists() for name in SOURCES)


def pack(root: Path) -> bytes:
    """The same files give the same bytes, so a digest tells whether a host has built them."""
    commit, wall = origin(root)

    def settled(entry: tarfile.TarInfo) -> tarfile.TarInfo | None:
        if any(fnmatch.fnmatch(Path(entry.name).name, each) for each in LEFTOVERS):
            return None
        entry.mode = 0o755 if entry.isdir() or entry.mode & 0o100 else 0o644
        entry.uid = entry.gid = 0
        entry.uname = entry.gname = ""
        entry.mtime = wall
        return entry

    packed = io.BytesIO()
    with tarfile.open(fileobj=packed, mode="w") as archive:
        for name in SOURCES:
            archive.add(root / name, name, filter=settled)
        line = f"{commit} {wall}\n".encode()
        entry = tarfile.TarInfo(ORIGIN)
        entry.size = len(line)
        archive.addfile(entry, io.BytesIO(line))
    return gzip.compress(packed.getvalue(), compresslevel=6, mtime=0)


def origin(root: Path) -> tuple[str, int]:
    """The commit of a tree, with "-dirty" if the tree differs from it, and the commit's time."""

    def git(*arguments: str) -> str:
        command = ["git", "-C", str(root), *arguments]
        return subprocess.run(command, capture_output=True, text=True, check=False).stdout  # noqa: S603 (constant)

    if (root / ORIGIN).exists():
        line = (root / ORIGIN).read_text(encoding="utf-8")
    elif (root / ".git").exists() and shutil.which("git"):
        is_dirty = git("status", "--porcelain", "--untracked-files=normal")
        line = git("log", "-1", "--no-show-signature", f"--format=%H{is_dirty and '-dirty'} %ct")
    else:
        line = ""
    commit, wall = line.split() or ("unknown", (root / "pyproject.toml").stat().st_mtime)
    return str(commit), int(wall)


def debian_version(version: str) -> str:
    """As dpkg orders versions: 0.4.0~dev0 comes before 0.4.0, but 0.4.0.dev0 after it."""
    return re.sub(r"\.?(a|b|rc)(?=\d)", r"~\1", version).replace(".dev", "~dev")
