"""Installs packages with apt, and brings muster's own package to a host.

That comes from the operator's machine or the host's apt source, and never from another host: the
cluster must not decide what a host runs as root.
"""

from __future__ import annotations

import functools
import hashlib
from collections.abc import Sequence
from pathlib import Path
from typing import Final, NamedTuple

from muster.hosts import source
from muster.hosts.commands.facts import Facts
from muster.hosts.commands.shell import STEP_ENVIRONMENT, Shell, bind
from muster.scheduler.commands.waiting import NotDone
from muster.version import __version__
from muster_protocol.errors import UsageError

CACHE: Final = "/var/cache/muster-hosts"

HEAD_BYTES: Final = 2**20
"""A package begins with its control files, which take a tenth of this."""

APT: Final = """
export DEBIAN_FRONTEND=noninteractive NEEDRESTART_SUSPEND=1
apt_get() { apt-get -qy -o DPkg::Lock::Timeout=600 -o Dpkg::Options::=--force-confold "$@"; }
apt_install() { apt_get install --no-install-recommends --no-remove "$@"; }
apt_refresh() {
    # A power cut may have interrupted dpkg. If that only runs, apt waits for its lock below.
    [ -z "$(ls /var/lib/dpkg/updates)" ] || dpkg --configure --pending --force-confold || true
    # Its lock has no timeout.
    for delay_s in 5 15 0; do apt_get update "$@" && return; sleep $delay_s; done
    return 1
}
apt_update() { apt_refresh || true; }  # a broken source matters only if a package is missing
"""

INSTALL: Final = f"""{APT}
for package; do
    case $package in
    caddy | haproxy | patroni)  # muster starts these itself, unless the host has its own
        systemctl cat "$package" >/dev/null 2>&1 || systemctl mask "$package" ;;
    postgresql | postgresql-[0-9][0-9])
        mkdir -p /etc/postgresql-common/createcluster.d
        echo 'create_main_cluster = false' >/etc/postgresql-common/createcluster.d/muster.conf ;;
    esac
done
apt_update
apt_install --no-upgrade "$@"
"""

INSTALL_MUSTER: Final = f"""{APT}
apt_update
apt_install "$package"
"""

DESCRIBE: Final = """
head=$(mktemp)
trap 'rm "$head"' EXIT
cat >"$head"
dpkg-deb --show --showformat='${Package} ${Version} ${Architecture} ${Built-For}' "$head" || true
"""

UPLOAD: Final = f"""
mkdir -p {CACHE}
find {CACHE} -type f -mtime +90 -delete
trap 'rm -f "$file.part"' EXIT  # it may have filled the disk
cat >"$file.part"
echo "$digest  $file.part" | sha256sum --check --quiet >&2
mv "$file.part" "$file"
"""

BUILD: Final = f"""{APT}
apt_update
offered=$(apt-cache madison muster | awk -v v="$version-" 'index($3, v) == 1 {{ print $3; exit }}')
if [ "$offered" ]; then
    cd "$(mktemp -d)"
    apt_get download "muster=$offered"
    mv muster_*.deb "$package.part"
    rmdir "$PWD"
else
    apt_install --no-upgrade make gcc libc6-dev python3-venv
    systemd-run --quiet --collect --service-type=oneshot --nice=10 \\
        -p DynamicUser=yes -p PrivateTmp=yes -p EnvironmentFile=-{STEP_ENVIRONMENT} \\
        --setenv=HOME=/var/tmp --setenv=TMPDIR=/var/tmp --setenv=PYTHON=/usr/bin/python3 \\
        --setenv=DPKG_DEB_COMPRESSOR_TYPE=gzip --setenv=DPKG_DEB_COMPRESSOR_LEVEL=1 \\
        -p StandardInput="file:$archive" -p StandardOutput="truncate:$package.part" \\
        -p StandardError=truncate:{CACHE}/build.log \\
        sh -ec 'mkdir /var/tmp/build; cd /var/tmp/build; tar -xz; make deb >&2; cat dist/*.deb' ||
        {{ grep -v '^make: ' {CACHE}/build.log; exit 1; }}
fi
mv "$package.part" "$package"
"""

VERIFY: Final = """
dpkg-deb --fsys-tarfile "$package" >/dev/null
version=$(dpkg-deb --field "$package" Version)
if dpkg --compare-versions "$version" lt "$installed"; then
    echo "it has muster $installed, which is newer than $version" >&2
    exit 1
fi
dpkg-deb --info "$package" md5sums | sha256sum
"""


class Package(NamedTuple):
    """muster's package on a host. `digest`: as in `Facts`."""

    path: str
    digest: str


class Supply:
    """Where muster's package comes from."""

    def __init__(self, given: str | None) -> None:
        """`given`: a package, or a directory with one for each system. Errors: UsageError."""
        self._given = given
        self._described: dict[Path, list[str]] = {}
        self._files: Sequence[Path] = ()
        if given is not None:
            path = Path(given)
            self._files = sorted(path.glob("*.deb")) if path.is_dir() else [path]
            if not (self._files and self._files[0].is_file()):
                raise UsageError(f"there is no package at {given}: `make deb` builds one")

    def choose(self, shell: Shell, facts: Facts) -> str:
        """Describe what this host would get. Call it before `bring`. Errors: NotDone."""
        if self._given is not None:
            file = self._file_for(shell, facts)
            return f"muster {self._described[file][1]} from {file}"
        if self._archive is None:
            raise NotDone("this installation of muster lacks its source", "name a --package")
        return f"muster {__version__} from its apt source, or else build it there"

    def bring(self, shell: Shell, facts: Facts) -> Package:
        """Errors: as `Shell`, also if the host runs a newer release."""
        if self._given is not None:
            path = _upload(shell, self._file_for(shell, facts).read_bytes(), ".deb")
        else:
            assert self._archive is not None
            archive = _upload(shell, self._archive, ".tar.gz")
            path = f"{archive.removesuffix('.tar.gz')}-{facts.suite}.deb"
            if not _has(shell, path):
                version = source.debian_version(__version__)
                shell.change(bind(BUILD, version=version, archive=archive, package=path))
        working = facts.version if facts.cluster else ""  # else the older one may be the remedy
        digest = shell.run(bind(VERIFY, package=path, installed=working))
        return Package(path, digest.partition(" ")[0])

    @functools.cached_property
    def _archive(self) -> bytes | None:
        return source.own_archive()

    def _file_for(self, shell: Shell, facts: Facts) -> Path:
        """The host's dpkg reads the files, because this machine may have none."""
        for path in self._files:
            if path not in self._described:
                with path.open("rb") as file:
                    self._described[path] = shell.run(DESCRIBE, file.read(HEAD_BYTES)).split()
        wanted = [facts.architecture, facts.suite]
        found = [
            x for x, said in self._described.items() if said[:1] + said[2:] == ["muster", *wanted]
        ]
        if len(found) != 1:
            what = f"{len(found) or 'no'} packages of muster for {facts.suite} on {wanted[0]}"
            hint = "name one file" if found else "without --package, each host builds its own"
            raise NotDone(f"{shell.name}: {self._given} has {what}", hint)
        return found[0]


def _has(shell: Shell, path: str) -> bool:
    return bool(shell.run(bind('ls "$1" 2>/dev/null || true', path)))


def _upload(shell: Shell, content: bytes, suffix: str) -> str:
    """Returns its path on the host. An interrupted upload does not get that name."""
    digest = hashlib.sha256(content).hexdigest()
    path = f"{CACHE}/{digest[:16]}{suffix}"
    if not _has(shell, path):
        shell.run(bind(UPLOAD, file=path, digest=digest), content)
    return path
