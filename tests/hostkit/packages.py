"""The Debian packages of this checkout and of earlier releases."""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Final

from hostkit.cache import cached
from muster.hosts.source import SOURCES
from testkit.releases import COMMITS, ROOT

QUICK: Final = {"DPKG_DEB_COMPRESSOR_TYPE": "gzip", "DPKG_DEB_COMPRESSOR_LEVEL": "1"}
NOT_PACKAGED: Final = ("tests/", "benchmarks/", "scripts/", ".ci/", ".github/")


def build(source: Path, out: Path, *revisions: str) -> None:
    """Run the `make deb` of a tree, with this environment's tools."""
    command = [sys.executable, source / "packaging/deb.py", "--out", out, "--revision", *revisions]
    path = os.pathsep.join(str(source / name) for name in ("daemon", "protocol", "simulator"))
    environ = {**os.environ, **QUICK, "PYTHONPATH": path}
    subprocess.run(command, check=True, stdout=subprocess.DEVNULL, env=environ)


def working_tree(root: Path = ROOT) -> list[str]:
    """The files that Git does not ignore, committed or not."""
    listing = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"]
    names = subprocess.check_output(listing, cwd=root, text=True).split("\0")
    return sorted({name for name in names if name and os.path.lexists(root / name)})


def current(revision: int = 1, root: Path = ROOT) -> Path:
    """The package of this checkout. Revision 2 has the same files, for a test of an upgrade."""
    packages = cached("package", _content(root), lambda out: build(root, out, "1", "2"))
    return sorted(packages.glob("*.deb"))[revision - 1]


def wheel() -> Path:
    """The wheel of this checkout, as a release has it."""

    def make(out: Path) -> None:
        code = f"import python_dists as d; d.build_dists(d.Path({str(out)!r}))"
        subprocess.run([sys.executable, "-c", code], check=True, cwd=ROOT / "packaging")

    (found,) = cached("wheel", _content(ROOT), make).glob("musterd-*.whl")
    return found


def _content(root: Path) -> list[tuple[str, bytes]]:
    names = working_tree(root)
    files = [root / x for x in names if x in SOURCES or not x.startswith(NOT_PACKAGED)]
    return [(str(x.relative_to(root)), x.read_bytes()) for x in files if x.is_file()]


def released(version: str) -> Path:
    """The package of an earlier release, as that release builds it."""

    def make(out: Path) -> None:
        archive = subprocess.check_output(["git", "archive", COMMITS[version]], cwd=ROOT)
        with tempfile.TemporaryDirectory() as source:
            subprocess.run(["tar", "-x", "-C", source], input=archive, check=True)
            build(Path(source), out, "1")

    (package,) = cached(f"package-{version}", COMMITS[version], make).glob("*.deb")
    return package
