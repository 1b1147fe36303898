"""`make release`: all files of a release, signed, in dist/release. It publishes nothing.

CONTRIBUTING.md lists the files and the steps. All checks that need no build come first. The
directory is replaced only by a complete one.
"""

from __future__ import annotations

import argparse
import shutil
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Final

import building
import deb
from apt_source import PUBLIC_KEY, Package, read_package, write_source
from building import BuildError
from distribution import require_system_python, this_distribution
from muster import __version__
from muster.base.syncing import LIBRARY
from python_dists import build_dists, retag
from signing import Key, find_key

OUT: Final = building.ROOT / "dist/release"
TOOLS: Final = {
    "git": "git",
    "gpg": "gpg",
    "gpg-agent": "gpg-agent",
    "dpkg-deb": "dpkg",
    "cc": "gcc libc6-dev",
    "objdump": "binutils",
}


def main(argv: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="make release", description=__doc__)
    parser.add_argument("--key", default="", help="the fingerprint or user id of a secret GPG key")
    parser.add_argument("--revision", default="1", help="of the Debian package")
    parser.add_argument(
        "--packages", nargs="+", type=Path, default=[], help="from `make deb` on other machines"
    )
    args = parser.parse_args(argv)
    try:
        if not args.key:
            raise BuildError("needs a GPG key to sign with: make release KEY=FINGERPRINT")
        building.require_tools(TOOLS)
        _check_tree()
        key = find_key(args.key)
        packages = [_of_this_commit(path) for path in args.packages]
        require_system_python()
        _build(key, packages, revision=args.revision)
    except BuildError as error:
        print(f"make release: {error}", file=sys.stderr)
        return 2
    print(*sorted(OUT.iterdir()), sep="\n")
    return 0


def _check_tree() -> None:
    """A commit without a tag passes, so that a release can be tried before it is tagged."""
    if not building.is_checkout():
        raise BuildError("needs a git checkout")
    if changed := building.changed_files():
        raise BuildError(f"the tree has changes that are not committed, such as {changed[0]}")
    wanted = f"v{__version__}"
    tags = building.git("tag", "--points-at", "HEAD", "--list", "v[0-9]*").split()
    if wrong := [tag for tag in tags if tag != wanted]:
        raise BuildError(f"the tag is {wrong[0]}, but the version is {__version__}")
    if not tags and building.git("tag", "--list", wanted):
        raise BuildError(f"the tag {wanted} is on another commit: raise the version")


def _of_this_commit(path: Path) -> Package:
    package = read_package(path)
    if package.commit != building.commit():
        raise BuildError(f"{path} was built from {package.commit}, not from this commit")
    return package


def _build(key: Key, given: Sequence[Package], *, revision: str) -> None:
    OUT.parent.mkdir(exist_ok=True)
    with tempfile.TemporaryDirectory(prefix="partial-", dir=OUT.parent) as directory:
        files = Path(directory) / "release"
        files.mkdir()
        environ = building.reproducible_environ()
        retag(build_dists(files, environ), environ)
        packages = list(given)
        here = (this_distribution().suite, deb.architecture())
        if here not in [(each.suite, each.architecture) for each in given]:
            (built,) = deb.build(Path(directory), revisions=[revision])
            packages.append(read_package(built))
        assemble(files, packages, key)
        if OUT.exists():
            shutil.rmtree(OUT)
        files.rename(OUT)


def assemble(files: Path, packages: Sequence[Package], key: Key) -> None:
    """Add the packages and their apt source to a directory, and sign all its files.

    Errors: BuildError.
    """
    write_source(files / "apt", packages, key)
    for package in packages:
        _add_package(files, package.path)
    key.export(files / PUBLIC_KEY)
    listed = sorted(path for path in files.iterdir() if path.is_file())
    lines = [f"{building.sha256(path)}  {path.name}\n" for path in listed]
    (files / "SHA256SUMS").write_text("".join(lines), encoding="utf-8")
    key.sign_detached(files / "SHA256SUMS", target=files / "SHA256SUMS.asc")


def _add_package(files: Path, package: Path) -> None:
    """Copy it, and the bill of materials that it holds."""
    with tempfile.TemporaryDirectory(prefix="muster-deb-") as directory:
        root = Path(directory)
        building.run("dpkg-deb", "--extract", package, root)
        if not any(root.rglob(LIBRARY.name)):
            raise BuildError(f"{package} lacks the library in C: build it with gcc and libc6-dev")
        shutil.copyfile(root / deb.SBOM, files / f"{package.stem}.cdx.json")
    shutil.copyfile(package, files / package.name)


if __name__ == "__main__":
    sys.exit(main())
