"""What holds the processes of all members of a group, so that a snapshot freezes them together.

That is a control group above theirs. Without control groups, it is a directory that names their
subreapers (`process_tree`). Either one is a `Source`, which stays the same when members restart.

No member starts during a freeze. In a frozen control group, the start would block the worker.
Without one, the new member would write while the volume is read. So `freeze.frozen` and each start
lock this directory.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import shutil
import tempfile
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Final

import psutil
import trio

from muster.base.process_tree import SUBREAPERS, Source, processes
from muster.base.world import Clock
from muster.worker.host.cgroups import Cgroups
from muster.worker.instances import STOPPED_EARLY, CannotStart

POLL_INTERVAL_S: Final = 0.01

SPAWN_TIMEOUT_S: Final = 1.0
"""A subreaper starts its command after some 20 ms. A stop of its member waits for that."""


class Parent:
    """The parent of one group's members."""

    def __init__(self, path: Path, clock: Clock) -> None:
        self.path = path
        self._clock = clock

    @contextlib.asynccontextmanager
    async def thawed(self, stopping: trio.Event) -> AsyncIterator[None]:
        """The group is not frozen inside this block. Errors: CannotStart if `stopping` is set
        before it begins."""
        lock = os.open(self.path, os.O_RDONLY | os.O_CLOEXEC)
        try:
            while not _try_lock(lock):
                if stopping.is_set():
                    raise CannotStart(STOPPED_EARLY)
                await self._clock.sleep(POLL_INTERVAL_S)
            yield
        finally:
            fcntl.flock(lock, fcntl.LOCK_UN)  # a child may have the descriptor for a moment
            os.close(lock)

    async def add(self, source: Source) -> None:
        """Add a member that has just started, inside `thawed`."""
        if not isinstance(source, int):
            return  # its control group is below this one
        (self.path / SUBREAPERS / str(source)).touch()
        # A subreaper itself is never frozen. That of a short command may be gone already.
        with self._clock.move_on_after(SPAWN_TIMEOUT_S), contextlib.suppress(psutil.NoSuchProcess):
            while not processes(source) and psutil.Process(source).status() != psutil.STATUS_ZOMBIE:
                await self._clock.sleep(POLL_INTERVAL_S)

    def discard(self, source: Source) -> None:
        """A member has ended."""
        if isinstance(source, int):
            (self.path / SUBREAPERS / str(source)).unlink()


@contextlib.contextmanager
def new_parent(
    name: str, cgroups: Cgroups | None, *, runtime: Path, clock: Clock
) -> Iterator[Parent]:
    """A parent, until all its members have ended. `runtime`: a directory in memory. Errors:
    CannotStart."""
    with contextlib.ExitStack() as cleanup:
        try:
            if cgroups is not None:
                group = cgroups.make_parent(name)
                cleanup.callback(group.remove)
                path = group.path
            else:
                path = Path(tempfile.mkdtemp(prefix="group-", dir=runtime))
                cleanup.callback(shutil.rmtree, path)
                (path / SUBREAPERS).mkdir()
        except OSError as error:
            raise CannotStart(f"cannot group its members: {error.strerror}") from error
        yield Parent(path, clock)


def _try_lock(descriptor: int) -> bool:
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True
