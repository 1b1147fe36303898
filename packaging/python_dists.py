"""The source archives and wheels of musterd and musterd-simulator.

Each wheel is built from its source archive. So an archive that lacks a file fails the build.
"""

from __future__ import annotations

import os
import re
import shutil
import sys
import tempfile
import zipfile
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from building import ROOT, BuildError, pip, run
from muster.base.syncing import LIBRARY
from muster.hosts.source import ARCHIVE, LEFTOVERS, pack

SOURCES: Final = ("daemon", "protocol", "simulator", "pyproject.toml", "README.md", "LICENSE")
"""The files from which they are built."""

BUILD_SDIST: Final = "import sys, setuptools.build_meta as b; b.build_sdist(sys.argv[1])"

GLIBC_MINOR_MIN: Final = 17
"""On most architectures, pip knows no manylinux tag with an older glibc."""


def build_dists(out: Path, environ: Mapping[str, str] | None = None) -> Path:
    """Build all four files in `out`. Returns the wheel of musterd. Errors: BuildError."""
    with tempfile.TemporaryDirectory(prefix="muster-source-") as directory:
        source = Path(directory)
        copy_sources(source)
        (source / "daemon" / ARCHIVE).write_bytes(pack(ROOT))
        shutil.copy2(source / "LICENSE", source / "simulator")
        for project in (source, source / "simulator"):
            run(sys.executable, "-c", BUILD_SDIST, out, cwd=project, env=environ)
    options = ("--no-deps", "--no-build-isolation", "--no-index", "--no-cache-dir")
    pip("wheel", *options, "--wheel-dir", out, *out.glob("musterd*.tar.gz"), env=environ)
    (wheel,) = out.glob("musterd-*.whl")
    return wheel


def copy_sources(target: Path) -> None:
    """Copy `SOURCES`, without what Python, pip and setuptools write beside them."""
    ignored = shutil.ignore_patterns(*LEFTOVERS)
    for name in SOURCES:
        if (ROOT / name).is_dir():
            shutil.copytree(ROOT / name, target / name, ignore=ignored)
        else:
            shutil.copy2(ROOT / name, target / name)


def retag(wheel: Path, environ: Mapping[str, str] | None = None) -> Path:
    """Replace the tag `linux_*`, which indexes refuse. Returns the wheel's new path.

    Errors: BuildError if it has no library in C, or one that is not portable.
    """
    member = f"muster/base/{LIBRARY.name}"
    with zipfile.ZipFile(wheel) as packed, tempfile.TemporaryDirectory() as directory:
        if member not in packed.namelist():
            raise BuildError("the library in C was not built: apt-get install gcc libc6-dev")
        headers = run("objdump", "--private-headers", packed.extract(member, directory))
    tag = manylinux_tag(headers, machine=os.uname().machine)
    command = (sys.executable, "-m", "wheel", "tags", "--remove", f"--platform-tag={tag}")
    return wheel.with_name(run(*command, wheel, env=environ).strip())


def manylinux_tag(headers: str, *, machine: str) -> str:
    """The tag of PEP 600 for a library, from the output of objdump: the newest glibc of its
    symbols. Errors: BuildError if it needs more than glibc."""
    for needed in re.findall(r"NEEDED\s+(\S+)", headers):
        if not needed.startswith(("libc.so.6", "ld-linux")):
            raise BuildError(f"the library in C needs {needed}, which not every Linux has")
    minors = map(int, re.findall(r"GLIBC_2\.(\d+)", headers))
    return f"manylinux_2_{max([GLIBC_MINOR_MIN, *minors])}_{machine}"
