"""Serves an export or import of a volume (`muster_protocol.volumes.archives`).

The worker checks what `[worker]` allows, and gives the daemon's connection to a child. So no byte
of the archive passes through the process that has to renew the lease.
"""

from __future__ import annotations

import shutil
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Final

import msgspec
import trio

from muster.base.world import Clock
from muster.runtime.lines import Frames
from muster.volumes.folders import IMAGE, folder_of
from muster.worker.admission import Admission
from muster.worker.volumes.snapshots import START_POLL_INTERVAL_S, started
from muster.worker.volumes.volumes import Volumes
from muster_protocol.base.wire.framing import encode
from muster_protocol.errors import LocalError
from muster_protocol.programs.exchange import CheckProgram
from muster_protocol.programs.reasons import Code, code_of
from muster_protocol.volumes.archives import (
    ARCHIVES_WANTED,
    RUNS_THERE,
    TRANSFER_TIMEOUT_S,
    ArchiveWanted,
    Capacity,
    Failed,
    Piece,
)

COMMAND: Final = (sys.executable, "-Im", "muster.volumes.archives")


class Archives:
    """Serves the requests for archives."""

    def __init__(
        self, volumes: Volumes, *, clock: Clock, new_admission: Callable[[], Admission]
    ) -> None:
        """`new_admission`: each probe gets its own, so that it displaces no check of the leader."""
        self._volumes = volumes
        self._clock = clock
        self._new_admission = new_admission

    async def serve(self, frames: Frames) -> None:
        """Answer one request. Errors: RemoteError, trio.BrokenResourceError."""
        request = ARCHIVES_WANTED.decode(await frames.receive() or b"")
        try:
            if not request.task.data:
                raise LocalError(f"{request.name} has no volume")
            paths = [Path(path) for path in self._volumes.paths(request.task)]
            if request.kind == "probe":
                await frames.send(encode(await self._probe(request, paths)))
            else:
                await frames.send(encode(Piece()))  # an end without a message means an older worker
                await self._transfer(request, paths[0], frames.stream.socket.fileno())
        except (LocalError, OSError) as error:
            await frames.send(encode(Failed(str(error))))

    async def _transfer(self, request: ArchiveWanted, first: Path, descriptor: int) -> None:
        """Run the child until it ends, or the program needs its volume. The daemon then sees a
        stream without an end. Errors: LocalError, OSError."""
        volumes = self._volumes
        name = request.name
        takes_snapshot = request.kind in ("export", "retain")
        begin = await volumes.begin(request.task, request.rules)
        with self._clock.move_on_after(TRANSFER_TIMEOUT_S / 2):
            while takes_snapshot and volumes.is_running(name) and not volumes.source(name):
                await self._clock.sleep(START_POLL_INTERVAL_S)  # it is starting or stopping
        source = volumes.source(name) or ""
        may_run = request.kind in ("snapshots", "list", "read") or (source and takes_snapshot)
        if volumes.is_running(name) and not may_run:
            raise LocalError(RUNS_THERE)
        order = (request, str(first), begin, source if isinstance(source, int) else str(source))
        with volumes.reading(name):
            child = await trio.run_process(
                (*COMMAND, str(descriptor)),
                stdin=msgspec.json.encode(order),
                pass_fds=(descriptor,),
                check=False,
                deliver_cancel=_kill,
            )
            if request.kind == "restore":
                await volumes.inspect_again(name)
            if child.returncode:
                async with started("look", str(first), begin) as process:  # this removes its stage
                    await process.receive()

    async def _probe(self, request: ArchiveWanted, paths: list[Path]) -> Capacity:
        """Errors: LocalError if this host cannot run the program; OSError."""
        check = CheckProgram(request.name, request.version, request.task, rules=request.rules)
        fit = await self._new_admission().check(check)
        assert fit is not None, "no other check is under way"
        if fit.why_not and code_of(fit.reason) not in (
            Code.PULLING,
            Code.BUILDING,
            Code.FETCH_FAILED,
        ):
            raise LocalError(fit.why_not)
        free_bytes, device = await trio.to_thread.run_sync(
            _free_space, paths[:1] if request.rules else paths
        )
        image = trio.Path(folder_of(paths[0]), IMAGE)
        if request.rules and await image.exists():  # an import uses it again
            free_bytes += (await image.stat()).st_size
        return Capacity(free_bytes, device, dict(self._volumes.section.labels_by_name))


async def _kill(process: trio.Process) -> None:
    process.kill()


def _free_space(paths: list[Path]) -> tuple[int, int]:
    """The free bytes of the fullest file system, and its device number. Blocks."""
    file_systems = []
    for directory in paths:
        ancestor = next(parent for parent in directory.parents if parent.exists())
        file_systems.append((shutil.disk_usage(ancestor).free, ancestor.stat().st_dev))
    return min(file_systems)
