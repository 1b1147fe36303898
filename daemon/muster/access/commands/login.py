"""`muster login`, `muster logout` and `muster relay`: the use of a cluster from another machine."""

from __future__ import annotations

import contextlib
import os
from pathlib import Path
from typing import TYPE_CHECKING, Final

import msgspec

from muster.control.cli import render
from muster.control.cli.context import Command, Context, Exit
from muster_protocol.errors import LocalError, UsageError
from muster_protocol.text import NotUtf8, decode_text

if TYPE_CHECKING:
    import argparse
    import socket

    from muster.control.cli.parser import Parser
    from muster_protocol.control.access import WhoamiResult

# --- muster login ---------------------------------------------------------------------------------

LOGIN_EXAMPLES = """
muster login ssh://web1,ssh://web2                     # with the rights of your user there
muster login https://web1,https://web2                 # asks for a token
muster login https://web1,https://web2 < token.txt
"""

LOGIN_HELP = """
The token comes from MUSTER_TOKEN or MUSTER_TOKEN_FILE, or else from the terminal or standard input.
ssh:// needs none. The command checks the login, and stores it with MUSTER_CA_FILE in
~/.config/muster/login.json. Later commands and the Python library use it, unless --socket,
MUSTER_SOCKET or MUSTER_ADDRESS is set. docs/operating/remote-access.md shows more.
"""

INPUT_BYTES_MAX: Final = 1024


def _login_arguments(parser: Parser) -> None:
    parser.add_argument(
        "addresses",
        metavar="ADDRESSES",
        help="ssh://[USER@]HOST[:PORT] or https://HOST[:PORT]; several, with commas, give failover",
    )
    parser.epilog = LOGIN_HELP


def _login(args: argparse.Namespace, context: Context) -> int:
    from muster.client._remote.addresses import parse_addresses
    from muster.client.settings import token_of

    if args.socket:
        raise UsageError("muster login takes its addresses as an argument, and no --socket")
    addresses = parse_addresses(args.addresses)
    token = token_of(context.environ)
    if not token and any(address.is_tls for address in addresses):
        token = _read_token(context)
    who = log_in(context, ",".join(address.text for address in addresses), token=token)
    line = f"logged in at {who.node} as the {who.kind} {who.name}: {', '.join(who.grants)}"
    context.show(who, lambda _: [line])
    return Exit.OK


def log_in(context: Context, addresses: str, *, token: str) -> WhoamiResult:
    """Check a login, and store it. Errors: as `Client.call`; UsageError, OSError."""
    from muster.base.atomic_files import replacing
    from muster.client.settings import Login

    path = Path(_path(context))
    ca_file = context.environ.get("MUSTER_CA_FILE", "")
    context.use(addresses, token=token)
    who = context.client.admin.whoami()
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    with replacing(path) as file:
        file.write(
            msgspec.json.encode(Login(addresses, token, ca_file and os.path.abspath(ca_file)))
        )
    for name in ("MUSTER_SOCKET", "MUSTER_ADDRESS"):
        if context.environ.get(name):
            context.terminal.note(f"{name} is set, and overrides this login")
    return who


def _path(context: Context) -> str:
    from muster.base.config.paths import login_file

    if not (path := login_file(context.environ)):
        raise UsageError("there is no place for a login: set HOME or XDG_CONFIG_HOME")
    return path


def _read_token(context: Context) -> str:
    import getpass

    text = ""
    if context.may_prompt:
        with contextlib.suppress(EOFError):
            text = getpass.getpass("Token from `muster token create`: ")
    else:
        try:
            text = decode_text(context.stdin.readline(INPUT_BYTES_MAX), errors="replace")
        except NotUtf8 as error:
            raise UsageError(f"the token on standard input: {error}") from None
    if not text.strip():
        where = "on standard input, in MUSTER_TOKEN or in MUSTER_TOKEN_FILE"
        raise UsageError(f"https:// needs a token from `muster token create`: give it {where}")
    return text.strip()


# --- muster logout --------------------------------------------------------------------------------

LOGOUT_EXAMPLES = """
muster logout              # the token stays valid until: muster token revoke NAME
"""


def _logout(_args: argparse.Namespace, context: Context) -> int:
    from muster_protocol.control.bases import DoneResult

    message = "logged out"
    try:
        os.unlink(_path(context))
    except FileNotFoundError:
        message = "there was no login"
    context.show(DoneResult(message=message), render.done)
    return Exit.OK


# --- muster relay ---------------------------------------------------------------------------------

RELAY_EXAMPLES = """
muster status --socket ssh://web1     # runs `muster relay` on web1
"""

RELAY_HELP = """
In authorized_keys, restrict,command="muster relay" lets a key use the cluster with the rights of
its user, and gives it no shell.
"""

RELAY_BYTES: Final = 64 * 1024


def _relay_arguments(parser: Parser) -> None:
    parser.epilog = RELAY_HELP


def _relay(_args: argparse.Namespace, context: Context) -> int:
    import threading

    from muster.base.config.paths import client_socket
    from muster.client.target import Target

    if context.may_prompt:
        raise UsageError("muster relay is for ssh:// addresses, and does not talk to a terminal")
    daemon = Target(context.socket or client_socket(context.environ)).dial()
    if daemon is None:
        raise LocalError("the daemon has too many clients")
    daemon.setblocking(True)
    threading.Thread(target=_pass_requests, args=(daemon,), daemon=True).start()
    with contextlib.suppress(ConnectionResetError):
        while data := daemon.recv(RELAY_BYTES):
            context.terminal.write_bytes(data)
    return Exit.OK


def _pass_requests(daemon: socket.socket) -> None:
    """At the end of the input, the daemon cancels what is left, and closes the connection."""
    from socket import SHUT_WR

    with contextlib.suppress(OSError):  # the daemon has closed it first
        while data := os.read(0, RELAY_BYTES):  # a buffered read would block the exit
            daemon.sendall(data)
    with contextlib.suppress(OSError):
        daemon.shutdown(SHUT_WR)


LOGIN = Command(_login, LOGIN_EXAMPLES, _login_arguments)
LOGOUT = Command(_logout, LOGOUT_EXAMPLES, asks_daemon=False)
RELAY = Command(_relay, RELAY_EXAMPLES, _relay_arguments)
