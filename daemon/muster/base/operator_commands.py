"""Runs the commands that operators set: `alerts.command`, `fencing.command`, `discovery.exec`,
`health.checks` and `votes.commands`.

Children of musterd inherit its sandbox (`systemd/musterd.service`). There, `sudo` and `sendmail`
do not get their privileges, and Java and Node crash. So systemd starts these commands beside
musterd, as the same user (`command_service`). Without that service, musterd does it.
"""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
from collections.abc import Mapping, Sequence
from typing import Final

import msgspec
import trio

from muster.base.world import TrioClock

SERVICE: Final = "/run/muster-command.socket"

OUTPUT_BYTES_MAX: Final = 64 * 1024
"""How much output of a command is read: enough for a thousand addresses with comments."""

GRACE_S: Final = 1.0
"""The time between SIGTERM and SIGKILL. Whoever cancels a command may have to wait so long."""

LINGER_S: Final = 5.0
"""How long the output of a command is read after its end. A process that it has left in the
background may hold the pipes for ever, as the master of `ssh` does with ControlPersist."""

POLL_INTERVAL_S: Final = 0.01


class CommandRequest(msgspec.Struct, frozen=True):
    """`text`: the command's standard input. `variables`: those that it gets besides. Their names
    begin with MUSTER_. `awaits_background`: wait for all processes that hold its output."""

    command: Sequence[str]
    text: bytes
    variables: Mapping[str, str]
    awaits_background: bool = False


class CommandResult(msgspec.Struct, frozen=True):
    """A command that has ended. `errors`: the last line of its standard error."""

    code: int
    output: str
    errors: str


async def run_command(
    command: Sequence[str],
    *,
    text: bytes = b"",
    variables: Mapping[str, str] | None = None,
    awaits_background: bool = False,
) -> CommandResult:
    """Run a command to its end. The options are those of `CommandRequest`.

    Errors: OSError if it cannot be started, or writes too much.
    Cancellation: all its processes end, except those that left its process group.
    """
    request = CommandRequest(command, text, variables or {}, awaits_background)
    return await _run_outside(request) or await run_here(request, os.environ)


async def _run_outside(request: CommandRequest) -> CommandResult | None:
    """None if that service does not exist, or does not run this command."""
    reply = bytearray()
    try:
        connection = await trio.open_unix_socket(SERVICE)
    except OSError:
        return None
    async with connection:
        with contextlib.suppress(trio.BrokenResourceError):  # the service has ended
            await connection.send_all(msgspec.json.encode(request) + b"\n")
            async for data in connection:
                reply += data
    if not reply:
        return None
    try:
        ended = msgspec.json.decode(reply, type=CommandResult | str)
    except msgspec.DecodeError as error:
        raise OSError("the service that ran the command was killed") from error
    if isinstance(ended, str):
        raise OSError(ended)
    return ended


async def run_here(request: CommandRequest, environment: Mapping[str, str]) -> CommandResult:
    """Run a command as a child of this process. Errors and cancellation: as `run_command`."""
    process = await trio.lowlevel.open_process(
        request.command,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        env={**environment, **request.variables},
        start_new_session=True,
    )
    assert process.stdin
    assert process.stdout
    assert process.stderr
    output = bytearray()
    errors = bytearray()
    try:
        async with process.stdout, process.stderr, trio.open_nursery() as nursery:
            if not request.awaits_background:
                nursery.start_soon(_cancel_after_end, process, nursery.cancel_scope)
            async with trio.open_nursery() as pipes:
                pipes.start_soon(_write, process.stdin, request.text)
                pipes.start_soon(_read, process.stdout, output, nursery.cancel_scope)
                pipes.start_soon(_read, process.stderr, errors, nursery.cancel_scope)
            nursery.cancel_scope.cancel()
        if max(len(output), len(errors)) > OUTPUT_BYTES_MAX:
            raise OSError(f"the command printed more than {OUTPUT_BYTES_MAX // 1024} KiB")
        code = await process.wait()
    except BaseException:
        with trio.CancelScope(shield=True):
            await _end_group(process)
        raise
    lines = (line.strip() for line in reversed(errors.decode(errors="replace").split("\n")))
    return CommandResult(code, output.decode(errors="replace"), next(filter(None, lines), ""))


async def _cancel_after_end(process: trio.Process, reading: trio.CancelScope) -> None:
    await process.wait()
    await TrioClock().sleep(LINGER_S)
    reading.cancel()


async def _end_group(process: trio.Process) -> None:
    """End a process with its group. SIGTERM comes first, because `sudo` can pass only that on."""
    clock = TrioClock()  # a real process does not follow a simulated clock
    # The group's number is not given away while it has a process. PermissionError: all that are
    # left belong to root, and `systemd/muster-command@.service` ends them.
    with contextlib.suppress(ProcessLookupError, PermissionError):
        os.killpg(process.pid, signal.SIGTERM)
        with clock.move_on_after(GRACE_S):
            await process.wait()
            while True:
                os.killpg(process.pid, 0)
                await clock.sleep(POLL_INTERVAL_S)
        os.killpg(process.pid, signal.SIGKILL)
    with clock.move_on_after(GRACE_S):
        await process.wait()


async def _write(pipe: trio.abc.SendStream, text: bytes) -> None:
    async with pipe:
        with contextlib.suppress(trio.BrokenResourceError):  # not every command reads it
            await pipe.send_all(text)


async def _read(pipe: trio.abc.ReceiveStream, into: bytearray, reading: trio.CancelScope) -> None:
    """Read to the end of `pipe`. If there is too much, cancel `reading`."""
    async for data in pipe:
        into += data
        if len(into) > OUTPUT_BYTES_MAX:
            reading.cancel()
