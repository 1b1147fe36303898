"""The judge of `gpus`: a program that locks a file for each of its GPUs. It uses nothing of muster.

The kernel frees such a lock when the last process that has it is gone, as it frees a GPU's memory.
"""

from __future__ import annotations

import fcntl
import json
import os
import signal
import sys
import time
from pathlib import Path

LINGER_S = 0.5


def hold() -> None:
    """Lock the visible GPUs until this process ends, and add a line to the ledger."""
    directory = Path(os.environ["JUDGE"])
    uuids = [each for each in os.environ["CUDA_VISIBLE_DEVICES"].split(",") if each]
    taken = []
    for uuid in uuids:
        descriptor = os.open(directory / uuid, os.O_CREAT | os.O_RDWR)
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            taken.append(uuid)
    line = {"run": os.environ["RUN"], "pid": os.getpid(), "gpus": uuids, "taken": taken}
    with (directory / "ledger").open("a") as ledger:
        ledger.write(json.dumps(line) + "\n")


def main() -> None:
    """Hold the GPUs for so many seconds. A child keeps them a little longer than its parent lives,
    as a data loader does."""
    hold()
    reading, writing = os.pipe()
    if os.fork():
        time.sleep(float(sys.argv[1]))
        return
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    os.close(writing)
    os.read(reading, 1)
    time.sleep(LINGER_S)


if __name__ == "__main__":
    main()
