"""The kit's `Beats` on booted hosts: where an instance runs, and that it ends before the next."""

from __future__ import annotations

import time
from typing import Final

from hostkit.beats import PROGRAM, Beats, Run
from hostkit.booted import SHARED, BootedHost
from hostkit.cluster import Cluster
from hostkit.images import BASE, HOSTS_PYTHON
from hostkit.lab import Lab
from hostkit.waiting import until
from systemd.admin import processes_with

FILE: Final = f"{SHARED}/beats"
COMMAND: Final = f"/usr/bin/python3 -IS {SHARED}/beat.py {FILE}"

_VOLUMES: Final = (*HOSTS_PYTHON, f"{SHARED}:{SHARED}")
CONTAINER: Final = f"--image {BASE.name} " + " ".join(f"--volume {each}" for each in _VOLUMES)
"""The options of a container that can run `COMMAND`."""

FAILOVER_S: Final = 30.0
"""Three times what the manual says."""

WATCH_S: Final = 1.0
"""An old instance that still lives writes many lines in this time."""


def new_beats(lab: Lab) -> Beats:
    """An empty file for the next program that runs `COMMAND`."""
    (lab.shared / "beat.py").write_text(PROGRAM)
    (lab.shared / "beats").unlink(missing_ok=True)
    beats = Beats(lab.shared / "beats")
    beats.path.chmod(0o666)
    return beats


def holder_of(cluster: Cluster[BootedHost], beats: Beats) -> BootedHost:
    """Wait until an instance writes, and just one of these hosts has it."""

    def found() -> BootedHost | None:
        holders = [host for host in cluster if processes_with(host, FILE)]
        is_alive = any(time.monotonic() - run.last < WATCH_S for run in beats.runs())
        return holders[0] if is_alive and len(holders) == 1 else None

    return until(found, f"it does not run on one of {cluster}")


def await_successor(others: Cluster[BootedHost], beats: Beats, old: Run) -> Run:
    """Wait until one of these hosts has a later instance. Returns the old one, which has ended."""
    until(lambda: beats.runs()[-1].epoch != old.epoch, "it runs nowhere else", FAILOVER_S)
    until(lambda: (new := beats.runs()[-1]).last - new.first > WATCH_S, "the new instance ends")
    holder_of(others, beats)
    assert not beats.overlaps(), beats.overlaps()
    (ended,) = (run for run in beats.runs() if run.epoch == old.epoch)
    return ended
