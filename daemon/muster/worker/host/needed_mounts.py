"""The file systems that a program names with `--needs-mount`."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from pathlib import PurePosixPath
from typing import Final

from muster.base.mounts import mounts
from muster.base.world import Clock

POLL_INTERVAL_S: Final = 2.0


async def watch_mounts(
    needed: Sequence[str], clock: Clock, report_health: Callable[[str, bool], None]
) -> None:
    """Report a failure once one of these paths is not mounted at two polls in a row. The program
    would write to the bare directory. An automounter mounts a path again when it is used."""
    before: list[str] = []
    while needed:
        await clock.sleep(POLL_INTERVAL_S)
        present = mounts()
        paths = [PurePosixPath(each.path) for each in present]
        automatic = [each.path for each in present if each.kind == "autofs"]
        missing = [
            str(path)
            for path in map(PurePosixPath, needed)
            if path not in paths and not any(map(path.is_relative_to, automatic))
        ]
        if lost := [path for path in missing if path in before]:
            report_health(f"{lost[0]} is no longer mounted", False)
            return
        before = missing
