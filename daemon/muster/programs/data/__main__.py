"""One process for one directory: see `messages`."""

from __future__ import annotations

import contextlib
import os
import sys
import threading
from pathlib import Path

import msgspec

from muster.programs.data.keep import Keep
from muster.programs.data.messages import MESSAGE_BYTES_MAX, Begin, Told, reason
from muster.programs.data.receive import prepare, receive
from muster.programs.data.send import send
from muster_protocol.errors import MusterError


def main(work: str, path: str, descriptor: str = "-1") -> None:
    """Errors become a `Told`, which the worker passes on."""
    os.nice(10)  # if the host is busy, programs come first
    Path("/proc/self/oom_score_adj").write_text("0")  # if memory runs out, the worker stays
    directory = Path(path)
    begin = msgspec.json.decode(os.read(0, MESSAGE_BYTES_MAX), type=Begin)
    try:
        match work:
            case "send":
                send(directory, int(descriptor), begin, tell)
            case "receive":
                threading.Thread(target=_end_with_worker, daemon=True).start()
                receive(directory, int(descriptor), begin, tell)
            case "prepare":
                tell(prepare(directory, begin))
            case "look":
                keep = Keep.of(directory, begin)
                keep.tidy()
                tell(keep.look())
    except (MusterError, OSError) as error:
        tell(Told(why_not=reason(error)))


def tell(told: Told) -> None:
    try:
        os.write(0, msgspec.json.encode(told))
    except ConnectionError:  # the worker has ended
        os._exit(0)


def _end_with_worker() -> None:
    """A copy survives the end at any point."""
    with contextlib.suppress(ConnectionError):  # it has not read all that it was told
        os.read(0, 1)
    os._exit(0)


if __name__ == "__main__":
    main(*sys.argv[1:])
