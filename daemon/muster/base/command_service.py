"""Runs one command for musterd, outside its sandbox. systemd starts this for each connection to
`systemd/muster-command.socket`.

    musterd → a line with an `CommandRequest`
            ← an empty line; without it, musterd runs the command itself
            ← `CommandResult`, or what is wrong

If musterd closes the connection before, the command is killed. The exit code is then 1, and systemd
kills the processes that belong to root.

A daemon that somebody has taken over must not escape its sandbox in this way. So this runs only
the commands that the settings of the host name, with the environment that systemd gave to musterd.
"""

from __future__ import annotations

import contextlib
import socket
import sys
import tomllib
from pathlib import Path
from typing import Final

import msgspec
import trio

from muster.base.operator_commands import CommandRequest, CommandResult, run_here

SETTINGS: Final = Path("/etc/muster/muster.toml")
ENVIRONMENT: Final = Path("/run/muster-command.environment")
"""`systemd/musterd.service` writes it as root."""


async def serve(accepted: socket.socket, settings: Path, environment: Path) -> int:
    """Run a command to its end, if the settings name it. Returns the exit code of this service."""
    connection = trio.SocketStream(trio.socket.from_stdlib_socket(accepted))
    line = b""
    while not line.endswith(b"\n"):
        data = await connection.receive_some()
        if not data:
            return 0
        line += data
    request = msgspec.json.decode(line, type=CommandRequest)
    variables = _variables(request, settings, environment)
    if variables is None:
        return 0
    reply: CommandResult | str = ""
    with contextlib.suppress(trio.BrokenResourceError):  # musterd may go at any moment
        await connection.send_all(b"\n")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(_cancel_with, connection, nursery.cancel_scope)
            try:
                reply = await run_here(request, variables)
            except OSError as error:
                reply = error.strerror or str(error)
            nursery.cancel_scope.cancel()
        await connection.send_all(msgspec.json.encode(reply))
    return 0 if isinstance(reply, CommandResult) else 1


def _variables(request: CommandRequest, settings: Path, environment: Path) -> dict[str, str] | None:
    """The environment that systemd gave to musterd; None if this command may not run here."""
    config = tomllib.loads(settings.read_text(encoding="utf-8-sig"))
    checks = config.get("health", {}).get("checks", {}).values()
    allowed = [config.get(name, {}).get("command") for name in ("alerts", "fencing")]
    allowed += [config.get("discovery", {}).get("exec")]
    allowed += [check["command"] for check in checks]
    allowed += config.get("votes", {}).get("commands", {}).values()
    if request.command not in allowed or not all(
        n.startswith("MUSTER_") for n in request.variables
    ):
        return None
    pairs = (entry.partition("=") for entry in environment.read_text().split("\0") if entry)
    return {name: value for name, _, value in pairs}


async def _cancel_with(connection: trio.SocketStream, running: trio.CancelScope) -> None:
    """Cancel `running` when musterd closes the connection."""
    with contextlib.suppress(trio.BrokenResourceError):
        await connection.receive_some()
    running.cancel()


if __name__ == "__main__":
    sys.exit(trio.run(serve, socket.socket(fileno=0), SETTINGS, ENVIRONMENT))
