"""Finds the servers of a database, waits for them, and runs commands beside them."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Iterable, Sequence
from typing import Final

from muster.client._exec import ExecSession
from muster.client.calls import TIMEOUT_S
from muster.control.cli.context import Context
from muster.entry_points import POSTGRES
from muster.scheduler.commands import waiting
from muster_protocol.control.exec import ExecParams
from muster_protocol.control.postgres import DatabaseRow, DatabasesResult, ServerRow
from muster_protocol.errors import LocalError
from muster_protocol.worker import exec as e

STALL_TIMEOUT_S: Final = 120.0
"""Several failovers. The time of a clone does not count."""

CLONE_TIMEOUT_S: Final = 3_600.0
POLL_INTERVAL_S: Final = 0.5


def databases(context: Context, name: str = "") -> DatabasesResult:
    def request(name: str) -> DatabasesResult:
        result: DatabasesResult = context.client.call("postgres.list", name=name)
        return result

    return waiting.call_with_retry(context, request, name, is_stored=False)


def database(context: Context, name: str) -> DatabaseRow:
    return databases(context, name).databases[0]


def is_complete(row: DatabaseRow) -> bool:
    """Whether it commits, and all its standbys are current."""
    standbys = (each for each in row.servers if each.node != row.primary)
    return row.is_writable and all(each.replication not in ("", "behind") for each in standbys)


def until(context: Context, name: str, is_done: Callable[[DatabaseRow], object]) -> DatabaseRow:
    """Errors: NotDone if the database is stopped, or takes too long."""
    began = waiting.now()
    while not is_done(row := database(context, name)):
        if row.is_stopped:
            raise waiting.NotDone(f"the database {name} is stopped", f"muster start {name}")
        starting = [each for each in row.servers if each.role == "starting" and not each.is_cut_off]
        is_cloning = row.primary and not all(each.fault for each in starting)
        if waiting.now() - began > (CLONE_TIMEOUT_S if is_cloning else STALL_TIMEOUT_S):
            reason = next(iter(row.problems), f"the database {name} is not ready")
            raise waiting.NotDone(reason, f"muster postgres status {name}")
        time.sleep(POLL_INTERVAL_S)  # the list of databases has no watch
    return row


def server(row: DatabaseRow, host: str) -> ServerRow:
    """The running server on a host. Errors: NotDone, also for the host ""."""
    for each in row.servers:
        if each.node == host and each.instance:
            return each
    lack = f"no running server on {host}" if host else "no primary"
    raise waiting.NotDone(f"the database {row.name} has {lack}", "muster postgres status")


def tool(verb: str) -> tuple[str, ...]:
    """A verb of `muster.postgres`, in the installation of the server's host."""
    return "sh", "-c", f'exec "$MUSTER_PYTHON" -Im {POSTGRES} {verb}'


def run_beside(
    context: Context,
    row: DatabaseRow,
    host: str,
    argv: Sequence[str],
    *,
    pieces: Iterable[bytes] = (),
    write: Callable[[bytes], object] | None = None,
) -> str:
    """Run a command that reads `pieces`. Returns its errors, and its output unless `write` takes
    that. Errors: MusterError, also if it fails; OSError."""
    slot = server(row, host).instance
    params = ExecParams(name=row.name, slot=slot, argv=tuple(map(str.encode, argv)))
    messages = bytearray()

    def send_input() -> None:
        for piece in pieces:
            for at in range(0, len(piece), e.CHUNK_BYTES):
                if not session.send(e.Data(piece[at : at + e.CHUNK_BYTES])):
                    return
        session.send(e.Data(b""))

    def send_heartbeats() -> None:
        while session.send(e.Ack()):
            time.sleep(e.HEARTBEAT_INTERVAL_S)  # the worker ends a silent session

    def receive(chunk: e.Data) -> None:
        (messages.extend if chunk.is_stderr or write is None else write)(chunk.data)

    with contextlib.closing(ExecSession(context.target, params, timeout_s=TIMEOUT_S)) as session:
        session.start_thread(send_input)
        session.start_thread(send_heartbeats)
        ended = session.wait(receive)
    text = messages.decode(errors="replace").strip()
    if ended.code:
        raise LocalError(f"{host}: {ended.reason or '; '.join(text.splitlines()[-3:])}")
    return text
