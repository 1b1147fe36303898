"""Finds a client's daemon and token: in its arguments, in the environment, or in the file of
`muster login`. docs/operating/remote-access.md gives the order."""

from __future__ import annotations

import functools
import os
from collections.abc import Mapping
from typing import Final

import msgspec

from muster.base.config.paths import client_socket, login_file
from muster.client._decoding import analysed
from muster.client.errors import malformed_token
from muster.client.target import Target
from muster_protocol.errors import UsageError
from muster_protocol.limits import TOKEN_CHARACTERS_MAX
from muster_protocol.text import NotUtf8, decode_text

INHERITED_TOKEN: Final = "MUSTER_ACCESS_TOKEN"  # noqa: S105 (a variable's name)
"""`muster lock` gives its command a fencing token in MUSTER_TOKEN, and moves the access token
here."""


class Login(msgspec.Struct, frozen=True):
    """The settings for a remote cluster. `address`: one or more, separated by commas."""

    address: str
    token: str = ""
    ca_file: str = ""

    def __repr__(self) -> str:
        return f"Login({self.address!r})"


def target_of(
    path: str | Target | None,
    environ: Mapping[str, str],
    *,
    token: str | None = None,
    peer: str = "",
) -> Target:
    """The target for the arguments of `muster.Client`. Errors: UsageError; Forbidden for a
    malformed token."""
    if isinstance(path, Target):
        return path
    login = login_of(path, environ)
    is_of_file = token is None and "MUSTER_TOKEN" not in environ
    if token is None:
        token = token_of(environ) or (login.token if login is not None else "")
    if len(token) > TOKEN_CHARACTERS_MAX or not token.isascii():
        raise malformed_token()
    if login is None:
        target = Target(path or client_socket(environ), token, peer)
    else:
        from muster.client._remote.hosts import Remote  # a local client loads no threads and no TLS

        target = Remote(login.address, token, peer, environ.get("MUSTER_CA_FILE") or login.ca_file)
    file = os.path.abspath(environ.get("MUSTER_TOKEN_FILE", "/"))  # noqa: PTH100 (no pathlib)
    is_of_file &= os.path.isfile(file)  # noqa: PTH113 (the same)
    if is_of_file and not file.startswith(("/dev/fd/", "/proc/")):  # a descriptor may be reused
        target.renew_token = functools.partial(token_of, {"MUSTER_TOKEN_FILE": file})
    return target


def login_of(path: str | None, environ: Mapping[str, str]) -> Login | None:
    """The remote cluster that the client should use; None for a daemon on this host. Errors:
    UsageError."""
    address = path or _address_of(environ)
    if not address:
        return _stored_login(environ)
    if "://" not in address:
        return None
    stored = _stored_login(environ)
    if stored is not None and _endpoints(address) <= _endpoints(stored.address):
        return msgspec.structs.replace(stored, address=address)
    return Login(address)  # other hosts must not get the stored token


def _endpoints(addresses: str) -> set[tuple[bool, str, int]]:
    from muster.client._remote.addresses import parse_addresses

    return {(each.is_tls, each.host, each.port) for each in parse_addresses(addresses)}


def _address_of(environ: Mapping[str, str]) -> str:
    """The addresses or the socket that the environment names; "" if it names none."""
    address = environ.get("MUSTER_ADDRESS", "")
    socket = environ.get("MUSTER_SOCKET", "")
    is_url = "://" in address
    # A fence command gets the IP address of the host MUSTER_NODE under the same name.
    if not address or (not is_url and "MUSTER_NODE" in environ):
        return socket
    if not is_url:
        raise UsageError("MUSTER_ADDRESS: write each address as ssh://HOST or https://HOST")
    if socket:
        raise UsageError("both MUSTER_ADDRESS and MUSTER_SOCKET are set: unset one of them")
    return address


def _stored_login(environ: Mapping[str, str]) -> Login | None:
    if not (path := login_file(environ)):
        return None
    try:
        with open(path, "rb") as file:  # noqa: PTH123 (the CLI starts without pathlib)
            return msgspec.json.decode(decode_text(file.read()), type=analysed(Login))
    except (FileNotFoundError, NotADirectoryError, PermissionError):  # after su, HOME is another's
        return None
    except (OSError, ValueError, NotUtf8) as error:
        raise UsageError(f"cannot read {path}: {error}; `muster logout` deletes it") from None


def environment_for(socket: str, environ: Mapping[str, str]) -> dict[str, str]:
    """The environment for a command that must use this socket, and nothing of another cluster."""
    foreign = ("MUSTER_ADDRESS", "MUSTER_TOKEN", "MUSTER_TOKEN_FILE", INHERITED_TOKEN)
    kept = {name: value for name, value in environ.items() if name not in foreign}
    return kept | {"MUSTER_SOCKET": socket}


def token_of(environ: Mapping[str, str]) -> str:
    """The access token of the environment, or "". Errors: UsageError if a variable or the file is
    empty, or the file is unreadable."""
    token = _variable("MUSTER_TOKEN", environ)
    if token.isdecimal():  # a fencing token, which scripts may pass on without MUSTER_LOCK
        token = environ.get(INHERITED_TOKEN, "").strip()
    if token or not (path := _variable("MUSTER_TOKEN_FILE", environ)):
        return token
    try:
        with open(path, "rb") as file:  # noqa: PTH123 (the same)
            token = decode_text(file.read(2 * TOKEN_CHARACTERS_MAX), errors="replace").strip()
    except NotUtf8 as error:
        raise UsageError(f"MUSTER_TOKEN_FILE: {path}: {error}") from None
    except OSError as error:  # the variable may hold a token by mistake, so do not quote it
        raise UsageError(f"cannot read the file in MUSTER_TOKEN_FILE: {error.strerror}") from None
    if not token:
        raise UsageError(f"MUSTER_TOKEN_FILE: {path} is empty")
    return token


def _variable(name: str, environ: Mapping[str, str]) -> str:
    """Its value; "" if it is not set. Errors: UsageError if it is empty, as a missing secret of a
    CI job is: the client must not go on with other rights."""
    value = environ.get(name, "").removeprefix("\ufeff").strip()  # $(cat FILE) keeps a BOM
    if not value and name in environ:
        raise UsageError(f"{name} is empty: give it a value, or unset it")
    return value
