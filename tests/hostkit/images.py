"""Container images that are made of Debian's programs, so that no test needs a registry."""

from __future__ import annotations

import io
import re
import subprocess
import tarfile
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from hostkit.booted import SystemdHost
from hostkit.cache import cached
from hostkit.cluster import each
from hostkit.systems import FULL

REGISTRY: Final = "registry.example.org"
BIN: Final = "/usr/lib/postgresql/15/bin"
PATH: Final = f"ENV PATH=/usr/local/bin:{BIN}:/usr/bin:/bin"

USERS: Final = {
    "/etc/passwd": "root:x:0:0::/:/bin/sh\npostgres:x:999:999::/:/bin/sh\napp:x:1000:1000::/:\n",
    "/etc/group": "root:x:0:\npostgres:x:999:\napp:x:1000:\n",
}

START_POSTGRES: Final = """\
#!/bin/sh -e
if [ ! -e $PGDATA/PG_VERSION ]; then
    initdb --auth=trust --no-locale --encoding=UTF8
    echo "host all all all trust" >>$PGDATA/pg_hba.conf
fi
exec postgres -c listen_addresses=* -c unix_socket_directories=/tmp -c jit=off
"""


class Image(NamedTuple):
    """An image has busybox, and `USERS`."""

    name: str
    programs: Sequence[str] = ()
    """Files of the system `FULL`. Their libraries come along."""
    trees: Sequence[str] = ()
    """Directories of that system."""
    scripts: Mapping[str, str] = {}
    folders: Mapping[str, int] = {}
    """Empty directories, with their owners."""
    changes: Sequence[str] = ()
    """Lines of a Containerfile."""


POSTGRES: Final = Image(
    f"{REGISTRY}/postgres:15",
    programs=(
        *(f"{BIN}/{name}" for name in ("postgres", "initdb", "pg_isready", "psql", "pg_dump")),
        *(f"{BIN}/../lib/{name}.so" for name in ("plpgsql", "dict_snowball")),
    ),
    trees=("/usr/share/postgresql/15", "/usr/share/zoneinfo/Etc"),
    scripts={"/usr/local/bin/start": START_POSTGRES},
    folders={"/var/lib/postgresql/data": 999},
    changes=(
        "ENV PGDATA=/var/lib/postgresql/data",
        "VOLUME /var/lib/postgresql/data",
        "USER postgres",
        "STOPSIGNAL SIGINT",
        'CMD ["start"]',
    ),
)

APPLICATION: Final = Image(
    f"{REGISTRY}/app:1",
    programs=(f"{BIN}/psql",),
    folders={"/data": 1000},
    changes=("VOLUME /data", "USER app", 'CMD ["httpd", "-f", "-h", "/www"]'),
)
"""It serves /www, with the scripts in /www/cgi-bin. The declaration brings these files."""

CADDY: Final = Image(
    "docker.io/library/caddy:2",
    programs=("/usr/bin/caddy",),
    folders={"/data": 0, "/config": 0},
    changes=(
        "ENV XDG_DATA_HOME=/data",
        "ENV XDG_CONFIG_HOME=/config",
        'CMD ["caddy", "run", "--config", "/etc/caddy/Caddyfile", "--adapter", "caddyfile"]',
    ),
)


BASE: Final = Image(f"{REGISTRY}/base:1")
"""It has only busybox. With `HOSTS_PYTHON` as volumes, it borrows Python from its host."""
HOSTS_PYTHON: Final = ("/usr:/usr:ro", "/lib:/lib:ro", "/lib64:/lib64:ro")


def load(hosts: Sequence[SystemdHost], *images: Image) -> None:
    """Give these images to the Podman of each host. All hosts of a lab get the same IDs."""
    first = hosts[0]
    for image in images:
        saved = f"{first.shared}/{re.sub(r'[/:]', '-', image.name)}.tar"
        if not first.has(saved):
            changes = " ".join(f"--change='{line}'" for line in (PATH, *image.changes))
            taken = first.take(archive_of(image))
            first.run(f"podman import --quiet {changes} {taken} {image.name} && rm {taken}")
            first.run(f"podman save --quiet -o {saved} {image.name}")
        each(
            hosts, lambda host, saved=saved: host.run(f"podman load -q -i {saved} && sync -f /srv")
        )


def archive_of(image: Image) -> Path:
    """A tar file with the image's files."""

    def make(folder: Path) -> None:
        with FULL.files() as tree:
            _write(image, tree, folder / "image.tar")

    return cached("image", (image, USERS, FULL.layers()), make) / "image.tar"


def _write(image: Image, tree: Path, archive: Path) -> None:
    programs = [_in_tree(tree, "realpath", path).strip() for path in image.programs]
    needed = _in_tree(tree, "ldd", *programs) if programs else ""
    libraries = sorted(set(re.findall(r"(/\S+) \(0x", needed)))
    with tarfile.open(archive, "w", dereference=True) as tar:
        for path in ("/bin/busybox", *programs, *libraries, *image.trees):
            real = _in_tree(tree, "realpath", path).strip()
            tar.add(f"{tree}{real}", path)
        for name in set(_in_tree(tree, "busybox", "--list").split()) - {"busybox"}:
            _add(tar, f"/bin/{name}", type=tarfile.SYMTYPE, linkname="busybox")
        for path, text in {**USERS, **image.scripts}.items():
            _add(tar, path, text.encode(), mode=0o755)
        _add(tar, "/tmp", type=tarfile.DIRTYPE, mode=0o1777)
        for path, owner in image.folders.items():
            _add(tar, path, type=tarfile.DIRTYPE, mode=0o700, uid=owner, gid=owner)


def _add(tar: tarfile.TarFile, path: str, content: bytes = b"", **fields: object) -> None:
    entry = tarfile.TarInfo(path.lstrip("/"))
    entry.size = len(content)
    for name, value in fields.items():
        setattr(entry, name, value)
    tar.addfile(entry, io.BytesIO(content))


def _in_tree(tree: Path, *argv: str) -> str:
    done = subprocess.run(["chroot", tree, *argv], capture_output=True, text=True, check=True)
    return done.stdout
