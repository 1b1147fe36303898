"""The default paths of the socket, the configuration, the state and the secret.

They have a small module of their own, because each start of the CLI needs the socket's path, but
nothing else of the configuration.
"""

from __future__ import annotations

import os
from collections.abc import Mapping

SYSTEM_SOCKET = "/run/muster/muster.sock"
SYSTEM_CONFIG = "/etc/muster/muster.toml"
SYSTEM_STATE = "/var/lib/muster"
SYSTEM_SECRET = "/etc/muster/secret"  # noqa: S105 - a path
"""The file that the systemd unit passes to the daemon as a credential."""
RUNTIME_DIRECTORIES = "/run/user"
"""Where systemd-logind makes a directory for each user."""
SYSTEM_WORKER_SOCKET = "/run/muster-worker/worker.sock"
SYSTEM_WORKER_STATE = "/var/lib/muster-worker"
SYSTEM_ENVIRONMENTS = f"{SYSTEM_WORKER_STATE}-environments"
CREDENTIAL_NAME = "muster.secret"
"""The systemd credential that holds the cluster secret (`LoadCredential=` in the unit)."""

CREDENTIAL_NONE = b"none"
"""The credential if there is no secret file (`SetCredential=` in the unit). Without this default,
systemd would refuse to start the daemon, and the operator would not see our explanation."""


def client_socket(environ: Mapping[str, str]) -> str:
    """The socket for a client: $MUSTER_SOCKET, else the user's if it exists, else the system's.
    Cron and su do not set $XDG_RUNTIME_DIR, neither for the client nor for the daemon."""
    if explicit := environ.get("MUSTER_SOCKET"):
        return explicit
    if not hasattr(os, "getuid"):  # no daemon runs on such a system
        return SYSTEM_SOCKET
    uid = os.getuid()
    runtime = environ.get("XDG_RUNTIME_DIR") or f"{RUNTIME_DIRECTORIES}/{uid}"
    candidates = (
        f"{runtime}/muster/muster.sock",
        f"{state_directory(environ, uid=uid)}/muster.sock",
    )
    return next(filter(os.path.exists, candidates), SYSTEM_SOCKET)


def login_file(environ: Mapping[str, str]) -> str:
    """The file of `muster login`; "" for a user without a home."""
    home = environ.get("HOME") or environ.get("USERPROFILE")
    base = environ.get("XDG_CONFIG_HOME") or (f"{home}/.config" if home else "")
    return f"{base}/muster/login.json" if base else ""


def users_socket(control_socket: str) -> str:
    """The socket beside the control socket that every user may open. Grants decide there."""
    return f"{control_socket.removesuffix('.sock')}.users"


def tokens_socket(control_socket: str) -> str:
    """The socket on which only tokens count, for `muster-api` and for programs. Its directory has
    nothing else, and outlasts the daemon, so that containers can mount it: their root is not an
    administrator there."""
    return f"{control_socket.removesuffix('.sock')}.tokens/sock"


def shutdown_file(control_socket: str) -> str:
    """The file by which systemd shows a stopping daemon that its host goes down too."""
    return f"{control_socket.removesuffix('.sock')}.shutdown"


def keeper_file(environ: Mapping[str, str], control_socket: str) -> str:
    """The file through which a daemon gives its keeper the keys. Under systemd, its place does not
    depend on the settings, because the keeper reads none."""
    if runtime := first_directory(environ, "RUNTIME_DIRECTORY"):
        return f"{runtime}/muster.keeper"
    return f"{control_socket.removesuffix('.sock')}.keeper"


def daemon_socket(environ: Mapping[str, str], *, uid: int) -> str:
    """The socket of a daemon: in systemd's runtime directory, else the system's for root, else the
    user's own. For a user without a session, it is in the state directory."""
    if runtime := first_directory(environ, "RUNTIME_DIRECTORY"):
        return f"{runtime}/muster.sock"
    if uid == 0:
        return SYSTEM_SOCKET
    if session := environ.get("XDG_RUNTIME_DIR"):
        return f"{session}/muster/muster.sock"
    return f"{state_directory(environ, uid=uid)}/muster.sock"


def state_directory(environ: Mapping[str, str], *, uid: int) -> str:
    """systemd's state directory, the system's for root, else the user's own (XDG)."""
    if state := first_directory(environ, "STATE_DIRECTORY"):
        return state
    if uid == 0:
        return SYSTEM_STATE
    base = environ.get("XDG_STATE_HOME") or f"{environ.get('HOME', '')}/.local/state"
    return f"{base}/muster"


def config_file(environ: Mapping[str, str], *, uid: int) -> str:
    """The configuration file that is read if it exists and no other was named."""
    if uid == 0 or "STATE_DIRECTORY" in environ:
        return SYSTEM_CONFIG
    base = environ.get("XDG_CONFIG_HOME") or f"{environ.get('HOME', '')}/.config"
    return f"{base}/muster/muster.toml"


def credential(environ: Mapping[str, str]) -> str:
    """The path of the cluster secret that systemd handed over, or ""."""
    path = _credential_path(environ)
    return path if path and not _is_none(path) else ""


def is_secret_awaited(environ: Mapping[str, str]) -> bool:
    """Whether the systemd unit would hand over `SYSTEM_SECRET`, but there is no such file."""
    path = _credential_path(environ)
    return bool(path) and _is_none(path)


def _credential_path(environ: Mapping[str, str]) -> str:
    directory = environ.get("CREDENTIALS_DIRECTORY", "")
    path = f"{directory}/{CREDENTIAL_NAME}"
    return path if directory and may_exist(path) else ""


def _is_none(path: str) -> bool:
    """Whether the credential means "no secret". False if it cannot be read: the code that reads the
    secret then reports the reason."""
    try:
        with open(path, "rb") as file:
            return file.read(len(CREDENTIAL_NONE) + 2).strip() == CREDENTIAL_NONE
    except OSError:
        return False


def may_exist(path: str) -> bool:
    """Whether `path` may exist. If this user may not search its directory, the reply is yes, and
    reading `path` gives the error."""
    try:
        os.stat(path)
    except (FileNotFoundError, NotADirectoryError):
        return False
    except OSError:
        pass
    return True


def first_directory(environ: Mapping[str, str], name: str) -> str:
    """The first directory in a variable of systemd, which separates several with colons."""
    return environ.get(name, "").partition(":")[0]
