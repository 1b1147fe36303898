"""One process for one volume: see `messages`."""

from __future__ import annotations

import contextlib
import os
import sys
import threading
import time
from collections.abc import Callable
from pathlib import Path

import msgspec

from muster.volumes.engines import begin_update, copy_ahead, look, prepare, receive, send, tend
from muster.volumes.messages import (
    HEARTBEAT_INTERVAL_S,
    MESSAGE_BYTES_MAX,
    Begin,
    Report,
    next_order,
    reason,
)
from muster_protocol.errors import MusterError, RemoteError


def main(kind: str, path: str, descriptor: str = "-1") -> None:
    """Errors become a `Report`, which the worker passes on."""
    os.nice(10)  # if the host is busy, programs come first
    Path("/proc/self/oom_score_adj").write_text("0")  # if memory runs out, the worker stays
    directory = Path(path)
    begin = msgspec.json.decode(os.read(0, MESSAGE_BYTES_MAX), type=Begin)
    try:
        match kind:
            case "send":
                send(directory, int(descriptor), begin, send_report)
            case "receive":
                threading.Thread(target=_end_with_worker, daemon=True).start()
                receive(directory, int(descriptor), begin, send_report)
            case "prepare" if begin.takes_progress:
                send_report(prepare(directory, begin, send_report))
            case "prepare":
                send_report(prepare(directory, begin))
            case "look":
                send_report(look(directory, begin, _make_heartbeat(begin)))
            case "convert" if (order := next_order(0)) and order.processes:
                threading.Thread(target=_end_with_worker, daemon=True).start()
                copy_ahead(directory, begin, order.processes, send_report)
                send_report(Report())
            case "update" if (order := next_order(0)) and order.processes:
                begin_update(directory, begin, order.processes)
                send_report(Report())
            case "tend":
                tend(directory, begin, send_report)
    except (MusterError, OSError) as error:
        send_report(Report(why_not=reason(error), is_remote=isinstance(error, RemoteError)))
    except Exception as error:  # a fault of muster must not end the snapshots unnoticed
        send_report(Report(why_not=f"its process has crashed: {error!r:.200}", is_lasting=True))
        raise


def _make_heartbeat(begin: Begin) -> Callable[[], None]:
    """A function that sends the worker a heartbeat, at most once a second."""
    sent_at = time.monotonic()

    def heartbeat() -> None:
        nonlocal sent_at
        if begin.takes_progress and time.monotonic() - sent_at > HEARTBEAT_INTERVAL_S:
            sent_at = time.monotonic()
            send_report(Report(is_busy=True))

    return heartbeat


def send_report(report: Report) -> None:
    try:
        os.write(0, msgspec.json.encode(report))
    except ConnectionError:  # the worker has ended
        os._exit(0)


def _end_with_worker() -> None:
    """A replica survives this process's exit at any point."""
    with contextlib.suppress(ConnectionError):  # it has not read all of our reports
        os.read(0, 1)
    os._exit(0)


if __name__ == "__main__":
    main(*sys.argv[1:])
