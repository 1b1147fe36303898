"""Commands of the settings run outside the sandbox of musterd, if there is a service for that."""

from __future__ import annotations

import os
import signal
import socket
import threading
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import msgspec
import psutil
import pytest
import trio

from muster.base import operator_commands
from muster.base.command_service import CommandRequest, serve
from muster.base.operator_commands import CommandResult, run_command
from testkit.peer_nodes import until

ECHO = ["sh", "-c", 'read line; echo "$line $WHERE $MUSTER_TEXT"; echo oops >&2; exit 3']
FENCE = ["sh", "-c", "echo $WHERE $MUSTER_NODE", "fence"]
CHECK = ["sh", "-c", "echo $WHERE; exit 2", "check"]
SLOW = ["sh", "-c", 'exec 9>"$PLACE"; sleep 1000 & echo started >&9; eval "$MUSTER_END"', "slow"]


@pytest.fixture(autouse=True)
def outside(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """The service, as systemd starts it for each connection."""
    settings = tmp_path / "muster.toml"
    environment = tmp_path / "environment"
    settings.write_text(
        f"[alerts]\ncommand = {ECHO}\n[fencing]\ncommand = {FENCE}\n[discovery]\nexec = {SLOW}\n"
        f"[health.checks.raid]\ncommand = {CHECK}\n"
    )
    variables = {"WHERE": "outside", "PLACE": f"{tmp_path}/fifo", "PATH": os.environ["PATH"]}
    environment.write_text("".join(f"{name}={value}\0" for name, value in variables.items()))
    monkeypatch.setenv("WHERE", "inside")
    monkeypatch.setattr(operator_commands, "SERVICE", str(tmp_path / "socket"))

    def accept(listener: socket.socket) -> None:
        while True:
            try:
                connection, _ = listener.accept()
            except OSError:
                return  # the test is over
            with connection:
                trio.run(serve, connection, settings, environment)

    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(operator_commands.SERVICE)
        listener.listen()
        thread = threading.Thread(target=accept, args=(listener,))
        thread.start()
        yield
        listener.shutdown(socket.SHUT_RDWR)
        thread.join()


async def test_a_command_of_the_settings_runs_outside() -> None:
    ended = await run_command(ECHO, text=b"hello\n", variables={"MUSTER_TEXT": "a b"})
    assert ended == CommandResult(3, "hello outside a b\n", "oops")
    assert await run_command(CHECK) == CommandResult(2, "outside\n", "")
    fenced = await run_command(FENCE, variables={"MUSTER_NODE": "n3"})
    assert fenced == CommandResult(0, "outside n3\n", "")


@pytest.mark.parametrize(
    ("command", "variables"), [(["sh", "-c", "echo $WHERE"], {}), (ECHO, {"LD_PRELOAD": ""})]
)
async def test_other_commands_and_variables_stay_in_the_sandbox(
    command: list[str], variables: dict[str, str]
) -> None:
    """Whoever has taken over the daemon cannot leave it in this way."""
    ended = await run_command(command, variables=variables)
    assert ended.output.split() == ["inside"]


async def test_a_command_that_cannot_start_outside_says_why(tmp_path: Path) -> None:
    (tmp_path / "environment").write_text("PATH=/nowhere\0")
    with pytest.raises(OSError, match="No such file or directory"):
        await run_command(ECHO)


def test_a_command_ends_if_nobody_hears_of_its_start(tmp_path: Path) -> None:
    settings = tmp_path / "muster.toml"
    environment = tmp_path / "environment"
    settings.write_text('[alerts]\ncommand = ["sleep", "1000"]\n')
    environment.write_text("")
    ours, theirs = socket.socketpair()
    with theirs:
        ours.sendall(msgspec.json.encode(CommandRequest(["sleep", "1000"], b"", {})) + b"\n")
        ours.close()
        # It returns when the command has ended. After a failure, systemd kills what is root's.
        assert trio.run(serve, theirs, settings, environment) == 1


@pytest.mark.slow
@pytest.mark.parametrize("then", ["exit", ":"])
async def test_a_cancelled_command_gets_sigterm_before_sigkill(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, then: str
) -> None:
    """sudo passes on only that. It may run below a script, which ends at once."""
    monkeypatch.setattr(operator_commands, "GRACE_S", 30.0 if then == "exit" else 0.5)
    sudo = (
        f"trap 'echo > ended; {then}' TERM; echo $$ > pid; mv pid up; while :; do sleep 0.01; done"
    )
    async with trio.open_nursery() as nursery:
        script = f'cd {tmp_path}; sh -c "$0" 2>/dev/null & wait'
        nursery.start_soon(run_command, ["sh", "-c", script, sudo])
        await until((tmp_path / "up").exists)
        nursery.cancel_scope.cancel()
    assert (tmp_path / "ended").exists()
    pid = int((tmp_path / "up").read_text())
    await until(lambda: not psutil.pid_exists(pid))


@pytest.mark.slow
@pytest.mark.parametrize("end", ["wait", "exit 0"])
@pytest.mark.parametrize("is_outside", [True, False])
async def test_all_its_processes_end_when_nobody_waits(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_outside: bool, end: str
) -> None:
    """Also if the command itself ended, and only a child still holds its output."""
    fifo = tmp_path / "fifo"
    os.mkfifo(fifo)
    monkeypatch.setenv("PLACE", str(fifo))
    async with trio.open_nursery() as nursery:
        command = [*SLOW, *([] if is_outside else ["inside"])]
        nursery.start_soon(partial(run_command, command, variables={"MUSTER_END": end}))
        descriptor = await trio.to_thread.run_sync(os.open, fifo, os.O_RDONLY)
        os.set_blocking(descriptor, False)
        held = trio.lowlevel.FdStream(descriptor)
        assert await held.receive_some() == b"started\n"
        nursery.cancel_scope.cancel()
    async with held:
        assert await held.receive_some() == b"", "it ends with the last process that holds it"


@pytest.mark.parametrize("is_outside", [True, False])
async def test_a_command_has_ended_although_a_background_process_holds_its_output(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_outside: bool
) -> None:
    """An alert that a script has delivered must not count as failed, and be sent again."""
    monkeypatch.setattr(operator_commands, "LINGER_S", 0.01)
    monkeypatch.setenv("PLACE", str(tmp_path / "fifo"))
    command = [*SLOW, *([] if is_outside else ["inside"])]
    with trio.fail_after(60):
        ended = await run_command(command, variables={"MUSTER_END": "echo $! >&9; exit 3"})
    os.kill(int((tmp_path / "fifo").read_text().split()[-1]), signal.SIGKILL)
    assert ended.code == 3


async def test_a_fence_command_lasts_as_long_as_its_background_processes(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(operator_commands, "LINGER_S", 0.0)
    ended = await run_command(["sh", "-c", "(sleep 0.1; echo off) &"], awaits_background=True)
    assert ended.output == "off\n"
