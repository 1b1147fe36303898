"""Finds what a host lacks for a database's server. It changes nothing."""

from __future__ import annotations

import errno
import os
import re
import shutil
import socket
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from muster.postgres.server.place import Place, run_tool, try_lock
from muster_protocol.errors import LocalError
from muster_protocol.programs.postgres.declaration import PRIMARY_LOCK

PATRONI_MIN: Final = 3
"""Earlier versions have no failsafe mode."""

SCRIPT_BYTES_MAX: Final = 256


def lacks(place: Place, host: str) -> Iterator[str]:
    """Each lack with its remedy. `host`: this host's address in the cluster."""
    if os.geteuid() == 0:
        yield "PostgreSQL does not run as root: name another --user"
    is_running = _is_running(place)
    yield from _packages(place.settings.version, is_running=is_running)
    if reason := why_not_directory(place):
        yield reason
    if not is_running:
        yield from _ports(place, host)


def _packages(version: int, *, is_running: bool) -> Iterator[str]:
    """A host repeats this check every few seconds. So it does not start the Patroni of a running
    server only to ask for its version."""
    missing = []
    if _major_version("postgres") != version:
        missing.append(f"postgresql-{version}")
    if (patroni := shutil.which("patroni")) is None:
        missing.append("patroni")
    elif not is_running and _major_version(patroni) < PATRONI_MIN:
        yield f"it needs Patroni {PATRONI_MIN} or later"
    elif not (is_running or _has_etcd_client(Path(patroni))):
        missing.append("python3-etcd")
    if missing:
        yield f"it lacks packages: apt-get install {' '.join(missing)}"


def _major_version(program: str) -> int:
    found = re.search(r"\d+", run_tool(program, "--version")) if shutil.which(program) else None
    return int(found[0]) if found else 0


def _has_etcd_client(patroni: Path) -> bool:
    """Only a script that names its Python can be checked."""
    with patroni.open("rb") as script:
        found = re.fullmatch(rb"#! *(/\S*python[\d.]*)\s*", script.readline(SCRIPT_BYTES_MAX))
    try:
        if found:
            probe = "import importlib.util; assert importlib.util.find_spec('etcd')"
            run_tool(os.fsdecode(found[1]), "-c", probe)
    except LocalError:
        return False
    return True


def why_not_directory(place: Place) -> str:
    """A server only uses a directory that is empty, or that has its database's name in it."""
    directory = place.directory
    nearest = next(each for each in (directory, *directory.parents) if os.access(each, os.F_OK))
    if not os.access(nearest, os.R_OK | os.W_OK | os.X_OK):
        return f"it cannot write to {nearest}: install -d -o {os.environ['USER']} {directory}"
    if not place.owner_file.exists() or not (owner := place.owner_file.read_text()):
        names = {each.name for each in directory.glob("*")}
        is_used = names - {"lost+found", PRIMARY_LOCK, place.owner_file.name}
        return f"{directory} is not empty: name another --data" if is_used else ""
    if owner != place.name:
        return f"{directory} belongs to the database {owner}: name another --data"
    version_file = place.data / "PG_VERSION"
    version = version_file.read_text().strip() if version_file.exists() else ""
    if version.isdigit() and int(version) != place.settings.version:
        return f"its data are of PostgreSQL {version}: add --pg-version {version}"
    return ""


def _is_running(place: Place) -> bool:
    if not os.access(place.owner_file, os.R_OK):
        return False
    with place.owner_file.open() as file:
        return not try_lock(file)


def _ports(place: Place, host: str) -> Iterator[str]:
    settings = place.settings
    if is_port_taken(place, host):
        fix = "if that server is unused: systemctl disable --now postgresql"
        yield f"port {settings.port} is in use: name another --port, or {fix}"
    if _is_taken(host, settings.patroni_port):
        yield f"port {settings.patroni_port} is in use: name another --patroni-port"


def is_port_taken(place: Place, host: str) -> bool:
    """Whether a process listens on PostgreSQL's port. Errors: LocalError."""
    return any(_is_taken(each, place.settings.port) for each in place.listen_addresses(host))


def _is_taken(address: str, port: int) -> bool:
    with socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET) as trial:
        trial.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            trial.bind((address, port))
        except OSError as error:
            if error.errno != errno.EADDRINUSE:
                reason = f"it cannot listen on port {port} of {address}: {error.strerror}"
                raise LocalError(reason) from error
            return True
    return False
