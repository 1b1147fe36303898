"""A directory that apt can use as a signed source, in the Debian repository format.

    muster.asc                                the public key, for Signed-By
    dists/SUITE/InRelease                     signed; has the checksums of the indexes
    dists/SUITE/main/binary-ARCH/Packages     an index; has the checksums of the packages
    pool/SUITE/*.deb

Each package names its suite, so they may come from several machines. There is no Valid-Until: the
source would stop working unless somebody signed it again and again.
"""

from __future__ import annotations

import email.parser
import email.utils
import shutil
from collections.abc import Sequence
from pathlib import Path
from typing import Final, NamedTuple

from building import BuildError, run, sha256
from signing import Key

PUBLIC_KEY: Final = "muster.asc"
RELEASE: Final = """\
Origin: muster
Label: muster
Suite: {suite}
Codename: {suite}
Date: {date}
Architectures: {architectures}
Components: main
SHA256:
{checksums}
"""


class Package(NamedTuple):
    """A file of `make deb`, with its control file and some fields of that."""

    path: Path
    control: str
    suite: str
    architecture: str
    commit: str


def read_package(path: Path) -> Package:
    """Errors: BuildError if `make deb` has not made it."""
    if not path.is_file():
        raise BuildError(f"there is no file {path}")
    control = run("dpkg-deb", "--field", path)
    fields = email.parser.HeaderParser().parsestr(control)
    if fields["Package"] != "muster" or "Built-For" not in fields:
        raise BuildError(f"{path} is no package of this release's `make deb`")
    return Package(path, control, fields["Built-For"], fields["Architecture"], fields["Commit"])


def write_source(target: Path, packages: Sequence[Package], key: Key) -> None:
    """Create the directory `target`. Errors: BuildError."""
    target.mkdir()
    key.export(target / PUBLIC_KEY)
    for package in packages:
        _add(target, package)
    for suite in sorted((target / "dists").iterdir()):
        (suite / "Release").write_text(_release(suite), encoding="utf-8")
        key.sign_inline(suite / "Release", target=suite / "InRelease")
        key.sign_detached(suite / "Release", target=suite / "Release.gpg")


def _add(target: Path, package: Package) -> None:
    index = target / "dists" / package.suite / f"main/binary-{package.architecture}/Packages"
    if index.exists():
        raise BuildError(f"two packages are for {package.suite} on {package.architecture}")
    file = target / "pool" / package.suite / package.path.name
    file.parent.mkdir(parents=True, exist_ok=True)
    shutil.copyfile(package.path, file)
    lines = [
        package.control.rstrip(),
        f"Filename: {file.relative_to(target)}",
        f"Size: {file.stat().st_size}",
        f"SHA256: {sha256(file)}",
    ]
    index.parent.mkdir(parents=True)
    index.write_text("\n".join(lines) + "\n", encoding="utf-8")


def _release(suite: Path) -> str:
    indexes = sorted(suite.glob("main/binary-*/Packages"))
    lines = [f" {sha256(each)} {each.stat().st_size} {each.relative_to(suite)}" for each in indexes]
    return RELEASE.format(
        suite=suite.name,
        date=email.utils.formatdate(usegmt=True),  # apt ignores a file that is older than its own
        architectures=" ".join(each.parent.name.removeprefix("binary-") for each in indexes),
        checksums="\n".join(lines),
    )
