"""The problems of a voter's pages, for the status."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING, NamedTuple

from muster.base.disk_space import ENOUGH_BYTES
from muster.store.disk.page_files import disk_bytes
from muster.store.paging.policy import LARGE_BYTES
from muster_protocol.health.sign_rules import DISK_HANG_S
from muster_protocol.limits import STORE_BYTES_MAX
from muster_protocol.store.pages import size_of_pages
from muster_protocol.types import Severity
from muster_protocol.units import format_size

if TYPE_CHECKING:
    from muster.store.paging.pager import Pager


class PageProblem(NamedTuple):
    """The parts of a `Problem` that do not depend on the node."""

    key: str
    text: str
    fix: str
    severity: Severity = Severity.ERROR


def page_problems(pager: Pager, name: str, free_bytes: int) -> Iterator[PageProblem]:
    """The present problems of the voter `name`, whose disk has so much free space."""
    if pager.repair.obstacle and not pager.fetching_bytes:
        text = f"the agents' data on {name} is damaged: {pager.repair.obstacle}"
        fix = (
            "start the other voters, and check the disks; without an intact copy, restore a backup"
        )
        yield PageProblem("pages", text, fix)
    elif pager.stored.is_damaged:
        text = f"{name} repairs damaged data of agents from the other voters"
        if left := pager.fetching_bytes or size_of_pages(pager.stored.damaged):
            text += f": {format_size(left)} left"
        yield PageProblem("pages", text, f"check the disk of {name}: dmesg", Severity.WARNING)
    elif pager.fetching_bytes >= LARGE_BYTES:
        text = f"{name} catches up: it fetches {format_size(pager.fetching_bytes)} of agents' data"
        yield PageProblem("pages", text, "stop no other voter meanwhile", Severity.WARNING)
    elif pager.applier.stalled_s >= DISK_HANG_S:
        text = f"{name} does not apply the log: it waits for the database with the agents' data"
        yield PageProblem("pages", text, f"check the disk of {name}: dmesg; df -h")
    size = max(pager.stored.table.size, pager.lacking_bytes)
    needed = disk_bytes(size) + ENOUGH_BYTES
    if size >= LARGE_BYTES and free_bytes < needed:
        text = f"the disk of {name} is too small for a catch-up or a repair of the agents' data"
        if pager.writer.is_unmigrated:
            text = f"{name} has no space to move the agents' data to its disk, so the store's "
            text += f"limit stays at {format_size(STORE_BYTES_MAX)}"
        fix = f"keep {format_size(needed)} free on {name}, or delete data: muster state list"
        yield PageProblem("pages-space", text, fix, Severity.WARNING)
