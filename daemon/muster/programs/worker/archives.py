"""Serves an export or import of a volume (`muster_protocol.programs.archives`).

The worker checks what `[worker]` allows, and gives the daemon's connection to a child. So no byte
of the archive passes through the process that has to renew the lease.
"""

from __future__ import annotations

import shutil
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Final

import msgspec
import trio

from muster.programs.worker.fits import Fits
from muster.runtime.lines import Frames
from muster_protocol.errors import LocalError
from muster_protocol.ground.wire.framing import encode
from muster_protocol.programs.archives import (
    ARCHIVES_WANTED,
    RUNS_THERE,
    ArchiveWanted,
    Capacity,
    Failed,
)
from muster_protocol.programs.exchange import PULLING, CheckProgram

if TYPE_CHECKING:
    from muster.programs.worker.worker import Worker

COMMAND: Final = (sys.executable, "-Im", "muster.programs.archives")


async def serve_archive(worker: Worker, frames: Frames) -> None:
    """Answer one request. Errors: RemoteError, trio.BrokenResourceError."""
    wanted = ARCHIVES_WANTED.decode(await frames.receive() or b"")
    try:
        if not wanted.task.data:
            raise LocalError(f"{wanted.name} has no volume")
        paths = [Path(each) for each in worker.data.paths(wanted.task)]
        if wanted.kind == "probe":
            await frames.send(encode(await _probe(worker, wanted, paths)))
        else:
            await _transfer(worker, wanted, paths[0], frames.stream.socket.fileno())
    except (LocalError, OSError) as error:
        await frames.send(encode(Failed(str(error))))


async def _transfer(worker: Worker, wanted: ArchiveWanted, first: Path, descriptor: int) -> None:
    """Run the child until it ends, or the program needs its volume. The daemon then sees a stream
    without an end. Errors: LocalError, OSError."""
    order = msgspec.json.encode((wanted, str(first), await worker.data.begin(wanted.task)))
    if worker.data.is_running(wanted.name):
        raise LocalError(RUNS_THERE)
    with worker.data.reading(wanted.name):
        await trio.run_process(
            (*COMMAND, str(descriptor)),
            stdin=order,
            pass_fds=(descriptor,),
            check=False,
            deliver_cancel=_kill,
        )


async def _kill(process: trio.Process) -> None:
    process.kill()


async def _probe(worker: Worker, wanted: ArchiveWanted, paths: list[Path]) -> Capacity:
    """Errors: LocalError if this host cannot run the program; OSError."""
    fits = Fits(worker.data.section, worker)  # its own, so that no check of the leader is left out
    check = CheckProgram(wanted.name, wanted.version, wanted.task)
    fit = await fits.check(check)
    assert fit is not None, "no other check is under way"
    if fit.why_not not in ("", PULLING):
        raise LocalError(fit.why_not)
    free_bytes, device = await trio.to_thread.run_sync(_space, paths)
    return Capacity(free_bytes, device, dict(worker.data.section.labels_by_name))


def _space(paths: list[Path]) -> tuple[int, int]:
    """The free bytes of the fullest file system, and its number. Blocks."""
    found = []
    for directory in paths:
        above = next(each for each in directory.parents if each.exists())
        found.append((shutil.disk_usage(above).free, above.stat().st_dev))
    return min(found)
