"""`make deb`: a Debian package with muster and all that it needs of Python, in dist/.

    /usr/lib/muster            a private virtual environment: the packages of requirements.lock
    /usr/bin/muster, musterd, muster-worker, muster-keeper, muster-api   into it
    /usr/share/muster          the muster.toml that the first installation copies to /etc/muster
    /usr/lib/systemd, sysusers.d, tmpfiles.d, manual pages, completions, documents

The environment is laid out by hand and not by `venv`, which would write this machine's paths into
it: an interpreter that is a link to Debian's, a pyvenv.cfg, scripts that name the place where they
will be. Some of what it holds is compiled for one minor version of Python, so the package depends
on that one by name (python3.11) and not on python3, and an upgrade of Debian leaves it alone. It is
to be built on the release for which it is meant.

The same tree gives the same package: times are those of the last commit, byte code is checked by
nobody (`unchecked-hash`: a package's files do not change) and made here, so that root's first
command leaves no files behind.
"""

from __future__ import annotations

import argparse
import compileall
import gzip
import hashlib
import os
import platform
import py_compile
import shutil
import sys
import tempfile
import zlib
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from building import (
    ROOT,
    BuildError,
    commit,
    pip,
    reproducible_environ,
    require_tools,
    run,
    source_date,
)
from distribution import PYTHON, require_system_python, this_distribution
from manpages import pages
from muster import __version__
from muster.base.syncing import LIBRARY
from python_dists import build_dists
from redirects import redirects
from runtime_lock import runtime_lock
from sbom import bill_of_materials

HERE: Final = ROOT / "packaging"
HOME: Final = "usr/lib/muster"
SITE: Final = f"{HOME}/lib/{PYTHON}/site-packages"
SBOM: Final = "usr/share/doc/muster/sbom.cdx.json"
PROGRAMS: Final = {
    "muster": "muster.control.cli.entry",
    "musterd": "muster.node.entry",
    "muster-worker": "muster.worker.entry",
    "muster-keeper": "muster.keeper.main",
    "muster-api": "muster.api.entry",
}
SYSTEMD_MIN: Final = 252
"""Debian 12's, with which `make test-systemd` runs."""

INSTALLED: Final = {
    "packaging/muster.toml": "usr/share/muster/muster.toml",
    "packaging/needrestart.conf": "etc/needrestart/conf.d/muster-worker.conf",
    "packaging/debian/copyright": "usr/share/doc/muster/copyright",
    "systemd/musterd.service": "usr/lib/systemd/system/musterd.service",
    "systemd/muster-blobs.socket": "usr/lib/systemd/system/muster-blobs.socket",
    "systemd/muster-blobs@.service": "usr/lib/systemd/system/muster-blobs@.service",
    "systemd/muster-command.socket": "usr/lib/systemd/system/muster-command.socket",
    "systemd/muster-command@.service": "usr/lib/systemd/system/muster-command@.service",
    "systemd/muster-worker.service": "usr/lib/systemd/system/muster-worker.service",
    "systemd/muster-keeper.service": "usr/lib/systemd/system/muster-keeper.service",
    "systemd/muster-units.service": "usr/lib/systemd/system/muster-units.service",
    "systemd/muster-api.service": "usr/lib/systemd/system/muster-api.service",
    "systemd/muster-api-renew.service": "usr/lib/systemd/system/muster-api-renew.service",
    "systemd/muster-api-renew.timer": "usr/lib/systemd/system/muster-api-renew.timer",
    "systemd/muster.sysusers": "usr/lib/sysusers.d/muster.conf",
    "systemd/muster.tmpfiles": "usr/lib/tmpfiles.d/muster.conf",
    "configs/example.toml": "usr/share/doc/muster/examples/example.toml",
    "configs/lan.toml": "usr/share/doc/muster/examples/lan.toml",
    "examples/banlist.py": "usr/share/doc/muster/examples/banlist.py",
    "examples/pg-group": "usr/share/doc/muster/examples/pg-group",
    **{
        f"{name}.md": f"usr/share/doc/muster/{name}.md"
        for name in ("README", "ARCHITECTURE", "SECURITY", "STYLE", "CONTRIBUTING")
    },
    "docs/operating/alerts.yml": "usr/share/doc/muster/docs/operating/alerts.yml",
    "docs/operating/grafana.json": "usr/share/doc/muster/docs/operating/grafana.json",
}
COMPLETIONS: Final = {
    "bash": "usr/share/bash-completion/completions/muster",
    "zsh": "usr/share/zsh/vendor-completions/_muster",
    "fish": "usr/share/fish/vendor_completions.d/muster.fish",
}
CONTROL: Final = """\
Package: muster
Version: {version}
Architecture: {architecture}
Maintainer: {maintainer}
Section: net
Priority: optional
Depends: {python}, libc6 (>= {libc}), libgcc-s1, systemd (>= {systemd}), tzdata
Recommends: default-dbus-system-bus | dbus-system-bus
Suggests: btrfs-progs
Installed-Size: {size_kib}
Built-For: {suite}
Commit: {commit}
Description: high availability for 3 to 30 Linux hosts
 One daemon on each host runs services, cron jobs, containers and Python
 agents, and fails them over when a host dies. The daemons watch each other by
 gossip and agree by Raft, without a central server.
"""


def main(argv: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="make deb", description="Build the Debian package.")
    parser.add_argument("--out", type=Path, default=ROOT / "dist", metavar="DIRECTORY")
    parser.add_argument(
        "--revision",
        default=["1"],
        nargs="+",
        help="of the package, behind muster's version; several: as many packages of the same",
    )
    parser.add_argument("--maintainer", default="", help="default: $DEBFULLNAME <$DEBEMAIL>")
    args = parser.parse_args(argv)
    try:
        require_tools({"dpkg-deb": "dpkg"})
        require_system_python(or_same_version=True)
        packages = build(args.out.resolve(), revisions=args.revision, maintainer=args.maintainer)
    except BuildError as error:
        print(f"make deb: {error}", file=sys.stderr)
        return 2
    print(*packages, sep="\n")
    return 0


def build(out: Path, *, revisions: Sequence[str], maintainer: str = "") -> list[Path]:
    """A package for each revision, in `out`. Errors: BuildError."""
    environ = reproducible_environ()
    out.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(prefix="muster-deb-") as directory:
        work = Path(directory)
        root = work / "root"
        _install_python(root, work)
        _install_files(root)
        packages = []
        for revision in revisions:
            version = this_distribution().package_version(__version__, revision=revision)
            _write(root / SBOM, bill_of_materials(root, site=SITE, version=version).encode())
            _write_control(root, version=version, maintainer=maintainer or _maintainer())
            _settle(root, source_date())
            _stamp(root, version)
            # GitHub would rename a file with a tilde, and SHA256SUMS would no longer list it.
            packages.append(out / f"muster_{version.replace('~', '.')}_{architecture()}.deb")
            run("dpkg-deb", "--root-owner-group", "--build", root, packages[-1], env=environ)
            shutil.rmtree(root / "DEBIAN")
    return packages


# --- what is in it ------------------------------------------------------------------------------


def _install_python(root: Path, work: Path) -> None:
    wheel = build_dists(work, reproducible_environ())
    site = root / SITE
    wanted = work / "requirements.txt"
    wanted.write_text("\n".join(runtime_lock()), encoding="utf-8")
    into = ("install", "--no-deps", "--no-compile", "--target", site)
    pip(*into, "--require-hashes", "--no-build-isolation", "-r", wanted)
    # By name: a wheel that is given by its path leaves that path in the package.
    names = (f"musterd=={__version__}", f"musterd-simulator=={__version__}")
    pip(*into, "--no-index", "--find-links", wheel.parent, *names)
    if not (site / "muster/base" / LIBRARY.name).exists():
        why = "the library in C was not built, so writes are a little slower"
        print(f"make deb: {why}: apt-get install gcc libc6-dev", file=sys.stderr)
    home = root / HOME
    (home / "bin").mkdir()
    (site / "bin/uv").rename(home / "bin/uv")
    shutil.rmtree(site / "bin")
    (home / "bin/python3").symlink_to(f"/usr/bin/{PYTHON}")
    version = PYTHON.removeprefix("python")
    (home / "pyvenv.cfg").write_text(f"home = /usr/bin\nversion = {version}\n", encoding="utf-8")
    (root / "usr/bin").mkdir()
    for name, module in PROGRAMS.items():
        program = home / "bin" / name
        # -I: nothing of the caller's environment or directory gets into what root runs.
        start = f"import sys\n\nfrom {module} import main\n\nsys.exit(main())\n"
        program.write_text(f"#!/{HOME}/bin/python3 -I\n{start}", encoding="utf-8")
        program.chmod(0o755)
        (root / "usr/bin" / name).symlink_to(f"../lib/muster/bin/{name}")
    _compile(site, root)


def _compile(site: Path, root: Path) -> None:
    mode = py_compile.PycInvalidationMode.UNCHECKED_HASH
    done = compileall.compile_dir(
        site, quiet=1, workers=0, invalidation_mode=mode, stripdir=root, prependdir="/"
    )
    if not done:
        raise BuildError("some module does not compile; see above")


def _install_files(root: Path) -> None:
    (root / "etc/muster").mkdir(parents=True)
    for source, target in INSTALLED.items():
        _write(root / target, (ROOT / source).read_bytes(), mode=(ROOT / source).stat().st_mode)
    manual = [path for path in ROOT.glob("docs/**/*") if path.suffix in (".md", ".svg", ".png")]
    for source_path in sorted(manual):
        name = source_path.relative_to(ROOT).as_posix()
        _write(root / "usr/share/doc/muster" / name, source_path.read_bytes())
    for name, text in redirects().items():
        _write(root / "usr/share/doc/muster" / name, text.encode())
    changelog = (ROOT / "CHANGELOG.md").read_bytes()
    _write(root / "usr/share/doc/muster/changelog.gz", _packed(changelog))
    for name, text in pages().items():
        section = name.rpartition(".")[2]
        _write(root / f"usr/share/man/man{section}/{name}.gz", _packed(text.encode()))
    for shell, target in COMPLETIONS.items():
        command = [sys.executable, "-m", "muster.control.cli.main", "completion", shell]
        _write(root / target, run(*command).encode())


def _write_control(root: Path, *, version: str, maintainer: str) -> None:
    files = sorted(path for path in root.rglob("*") if path.is_file() and not path.is_symlink())
    size = sum(path.stat().st_size for path in files)
    sums = [f"{hashlib.md5(path.read_bytes()).hexdigest()}  {path.relative_to(root)}\n"
            for path in files]  # fmt: skip
    control = CONTROL.format(
        version=version,
        architecture=architecture(),
        maintainer=maintainer,
        python=PYTHON,
        libc=platform.libc_ver()[1],
        systemd=SYSTEMD_MIN,
        size_kib=size // 1024,
        suite=this_distribution().suite,
        commit=commit(),
    )
    _write(root / "DEBIAN/control", control.encode())
    conffiles = [f"/{target}\n" for target in INSTALLED.values() if target.startswith("etc/")]
    _write(root / "DEBIAN/conffiles", "".join(conffiles).encode())
    _write(root / "DEBIAN/md5sums", "".join(sums).encode())
    for name in ("postinst", "prerm", "postrm"):
        _write(root / "DEBIAN" / name, (HERE / "debian" / name).read_bytes(), mode=0o755)


def _settle(root: Path, epoch: float) -> None:
    """Modes and times that do not depend on who builds it, and when."""
    for path in (root, *root.rglob("*")):
        if not path.is_symlink():
            is_executable = path.is_dir() or path.stat().st_mode & 0o100
            path.chmod(0o755 if is_executable else 0o644)
        os.utime(path, (epoch, epoch), follow_symlinks=False)


def _stamp(root: Path, version: str) -> None:
    """Let `muster.base.installation` tell the revisions of one commit apart. The time is before
    that of the commit, because dpkg-deb clamps later ones."""
    stamp = source_date() - zlib.crc32(version.encode()) % 86_400
    os.utime(root / SITE / "muster/version.py", (stamp, stamp))


def _write(path: Path, data: bytes, *, mode: int = 0o644) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(data)
    path.chmod(mode)


def _packed(data: bytes) -> bytes:
    return gzip.compress(data, mtime=0)


# --- where it is built ----------------------------------------------------------------------------


def architecture() -> str:
    return run("dpkg", "--print-architecture").strip()


def _maintainer() -> str:
    """As Debian's own tools find it out."""
    name = os.environ.get("DEBFULLNAME") or "local build of muster"
    address = os.environ.get("DEBEMAIL") or "root@localhost"
    return f"{name} <{address}>"


if __name__ == "__main__":
    sys.exit(main())
