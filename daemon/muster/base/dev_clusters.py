"""Finds the test clusters that this user runs with `muster dev`.

Each cluster has a link to its directory below the user's home. The link only shows where to look:
a cluster counts if the directory and its `dev.sock` belong to this user, and the socket listens.
So a killed `muster dev` leaves nothing that counts, even if another user takes its place in /tmp.
"""

# The CLI starts without pathlib.
# ruff: noqa: PTH100, PTH103, PTH108, PTH110, PTH112, PTH115, PTH116, PTH120, PTH208, PTH211

from __future__ import annotations

import contextlib
import os
import re
import socket
import sys
from collections.abc import Iterator, Mapping
from typing import Final

from muster.base.config import paths

SOCKET_NAME: Final = "dev.sock"
"""The socket of `muster dev` itself, beside the folders of its hosts."""

HOST_NAME: Final = r"n[1-9][0-9]*"

CLUSTER_VARIABLES: Final = (
    *("MUSTER_SOCKET", "MUSTER_ADDRESS", "MUSTER_CONFIG", "MUSTER_CONTROL_SOCKET"),
    *("MUSTER_TOKEN", "MUSTER_TOKEN_FILE", "MUSTER_CA_FILE"),
)
"""Each of these shows that the user means a certain cluster."""


def running_clusters(environ: Mapping[str, str]) -> list[str]:
    """The directories of this user's running test clusters."""
    return sorted({directory for _, directory in _links(environ) if is_running(directory)})


def is_running(directory: str) -> bool:
    """Whether a `muster dev` of this user runs the cluster in this directory."""
    path = f"{directory}/{SOCKET_NAME}"
    return _is_ours(directory) and _is_ours(path) and _listens(path)


def has_other_source(environ: Mapping[str, str]) -> bool:
    """Whether a variable, a login, a local socket or a configuration stands for another cluster.
    If that one is down, a command must fail, and not change a test cluster in its place."""
    if any(map(environ.get, CLUSTER_VARIABLES)):
        return True
    config = paths.config_file(environ, uid=os.geteuid())
    files = paths.login_file(environ), paths.client_socket(environ), config, paths.SYSTEM_CONFIG
    return any(map(paths.may_exist, files))


def socket_of(directory: str) -> str:
    """The control socket of the cluster's last host that is up, or else of n1."""
    hosts = [name for name in os.listdir(directory) if re.fullmatch(HOST_NAME, name)]
    hosts.sort(key=lambda name: -int(name[1:]))
    sockets = (f"{directory}/{name}/muster.sock" for name in hosts)
    return next(filter(_listens, sockets), f"{directory}/n1/muster.sock")


def host_of(path: str) -> tuple[str, str] | None:
    """The cluster's directory and the host's name, if this is a socket as `muster dev` has them."""
    found = re.fullmatch(rf"(.*)/({HOST_NAME})/muster\.sock", os.path.abspath(path))
    return (found[1], found[2]) if found else None


def how_to_reach(path: str, environ: Mapping[str, str]) -> str:
    """The advice about test clusters if no daemon is at the socket `path`; "" if there is none."""
    from shlex import quote

    advice = []
    if host := host_of(path):
        directory, name = host
        if is_running(directory):
            return f"if you have killed this host: muster dev revive {name}"
        if os.path.exists(f"{directory}/{name}/muster.toml"):
            advice.append(f"if its test cluster is stopped: muster dev --dir {quote(directory)}")
        else:
            advice.append("if its test cluster has ended, muster dev starts a new one")
    advice += [
        f"for your test cluster in {each}: export MUSTER_SOCKET={quote(socket_of(each))}"
        for each in running_clusters(environ)
    ]
    return "; ".join(advice)


@contextlib.contextmanager
def announced(directory: str, environ: Mapping[str, str]) -> Iterator[None]:
    """Let commands find the cluster, and delete the links of ended ones. Errors: OSError."""
    folder = _folder(environ)
    existing = folder
    while existing and not os.path.exists(existing):
        existing = os.path.dirname(existing)
    if not _is_ours(existing):  # after su, HOME is another user's
        raise PermissionError("this user has no home directory")
    os.makedirs(folder, mode=0o700, exist_ok=True)
    for link, target in _links(environ):
        if not is_running(target):
            _unlink(link)
    link = f"{folder}/{os.urandom(8).hex()}"
    os.symlink(directory, link)
    try:
        yield
    finally:
        _unlink(link)


def _folder(environ: Mapping[str, str]) -> str:
    """The folder of the links; "" for a user without a home."""
    home = environ.get("HOME")
    base = environ.get("XDG_STATE_HOME") or (f"{home}/.local/state" if home else "")
    return f"{base}/muster-dev" if base and sys.platform == "linux" else ""


def _links(environ: Mapping[str, str]) -> Iterator[tuple[str, str]]:
    """Each link with its target."""
    folder = _folder(environ)
    for name in os.listdir(folder) if _is_ours(folder) and os.path.isdir(folder) else ():
        with contextlib.suppress(OSError):  # its cluster has just ended
            yield f"{folder}/{name}", os.readlink(f"{folder}/{name}")


def _unlink(link: str) -> None:
    with contextlib.suppress(FileNotFoundError):  # another start has deleted it
        os.unlink(link)


def _is_ours(path: str) -> bool:
    try:
        return os.stat(path).st_uid == os.geteuid()
    except OSError:
        return False


def _listens(path: str) -> bool:
    with socket.socket(socket.AF_UNIX) as probe:
        probe.setblocking(False)
        try:
            probe.connect(path)
        except OSError as error:
            return isinstance(error, BlockingIOError)  # its backlog is full
        return True
