"""Looks after an image: its size, its free space and its checksums.

A replica's receiver does this. On the program's host, a process of its own does, because a volume
needs it even while it has no replica.
"""

from __future__ import annotations

import contextlib
import math
import os
import shutil
import time
from typing import Final

from msgspec.structs import replace

from muster.base.process_tree import Source
from muster.volumes.btrfs import subvolumes, tools
from muster.volumes.btrfs.catalog import HOUR_S, OUTDATED_AFTER_S, Catalog, Snapshot
from muster.volumes.btrfs.chunks import Balancer, allocation
from muster.volumes.btrfs.store import Store
from muster.volumes.btrfs.usage import held_bytes
from muster.volumes.messages import Begin, Report, reason
from muster_protocol.errors import LocalError
from muster_protocol.programs.exchange import Pruning
from muster_protocol.units import format_size

WARNING_FRACTION: Final = 0.8
PRUNING_FRACTION: Final = 0.9

PRUNING_LEAD_S: Final = 30.0
"""Above the warning, pruning also begins if the image would be full within this time. The kernel
needs some seconds to free the space of each snapshot."""

PRUNING_GAIN_FRACTION: Final = 0.01
"""Retained snapshots that hold less of the image stay. Deleting them would help nobody."""

MEASURING_TIME_FRACTION: Final = 0.1
"""While pruning is useless, finding that out again may take so much of the time."""

CLEANER_TIMEOUT_S: Final = 10.0
"""How long to wait for the kernel's cleaner, which frees the space of deleted subvolumes. It never
ends while somebody has one of their files open."""

CLEANER_WAKE_INTERVAL_S: Final = 2.0
"""A cleaner that could not begin sleeps until it is woken again."""

CHECK_INTERVAL_S: Final = 10.0
"""How often to run the programs that find checksum errors and nested subvolumes."""

GROW: Final = "raise --data-size with muster run --replace"
FREE_OR_GROW: Final = f"delete files, or {GROW}"

_HAS_ERRORS: Final = 64
"""This bit is in the exit code of `btrfs device stats --check`."""


class Upkeep:
    """All methods block. Errors of all: LocalError, OSError."""

    def __init__(self, store: Store, begin: Begin) -> None:
        self._store = store
        self._begin = begin
        self._check_at = -math.inf
        self._last_free = 0, -math.inf
        """The free bytes, and when they were measured."""
        self._held_bytes = 0
        """The space that no pruning frees, as it was measured last."""
        self._measure_at = -math.inf
        self._children = contextlib.ExitStack()
        self._scrub: tools.Child | None = None
        self._incomplete = ""
        self.balancer = Balancer(store.top)
        self.warning = ""
        self.fault = ""
        self.pruned: Pruning | None = None

    def close(self) -> None:
        if self._scrub is not None:  # older kernels ignore signals during a scrub
            tools.exit_code("btrfs", "scrub", "cancel", self._store.top)
        self._children.close()
        self.balancer.close()

    def tend_live(self, source: Source | None) -> Report:
        """One round on the program's host. `source`: None while the program starts or stops."""
        store = self._store
        with store.locked():
            store.image.mount()  # somebody may have unmounted it
        self.make_space()
        self.balancer.step()
        if self.check():
            self._incomplete = store.why_incomplete()
        with store.edited() as catalog:
            store.expire(catalog)
            if not (self.warning or any(each.is_retained for each in catalog.snapshots)):
                catalog.retained_wall = 0.0  # all were pruned, so do not wait for the next hour
            if source and catalog.is_retention_due(store.rules.keep, time.time()):
                store.take(catalog, source)
            if catalog.has_live:
                store.bind()  # or root could write to the bare directory, which has no replica
            report = store.report(catalog)
        fault = self._incomplete or self.fault
        return replace(report, warning=self.warning, fault=fault, pruned=self.pruned)

    # --- space --------------------------------------------------------------------------------

    def used_fraction(self) -> float:
        usage = shutil.disk_usage(self._store.top)
        return usage.used / (usage.used + usage.free)

    def make_space(self) -> None:
        """Grow the image to its declared size, and prune snapshots if it is nearly full."""
        store = self._store
        fix = FREE_OR_GROW
        self.warning = ""
        if os.statvfs(store.top).f_flag & os.ST_RDONLY:
            self.warning = (
                "its image has become read-only, and dmesg says why: "
                "fix the cause, and restart muster-worker"
            )
            return
        store.image.set_tree_log(is_on=store.rules.treelog)
        if store.image.is_nocow() != store.rules.nocow:
            how = "without" if store.rules.nocow else "with"
            self.warning = (
                f"its image was created {how} --data-nocow, and stays so: declare the program "
                f"{how} it, or export the volume and import it at a new --data directory"
            )
        try:
            store.image.grow(store.rules.size_bytes)
        except (LocalError, OSError) as error:
            fix = reason(error)
            self.warning = f"its image cannot get its full size: {fix}"
        self._prune(WARNING_FRACTION if self._fills_quickly() else PRUNING_FRACTION)
        self.warning = self.space_warning(fix) or self.warning

    def space_warning(self, fix: str = FREE_OR_GROW) -> str:
        top = self._store.top
        if (used := self.used_fraction()) >= WARNING_FRACTION:
            if aside := min(top.glob("aside-*"), default=None):
                fix += f"; {aside} is kept aside, and holds space too"
            size = format_size(shutil.disk_usage(top).total)
            return f"its image of {size} is {used * 100:.0f} % full: {fix}"
        if allocation(top).metadata_fraction >= WARNING_FRACTION:
            return f"its image has little space left for metadata: {fix}"
        return ""

    def _fills_quickly(self) -> bool:
        before, then = self._last_free
        free = shutil.disk_usage(self._store.top).free
        now = time.monotonic()
        self._last_free = free, now
        return (before - free) / max(1.0, now - then) * PRUNING_LEAD_S > free

    def _prune(self, fraction: float) -> None:
        """Delete the oldest snapshots, until the image is no fuller than this."""
        store = self._store
        count = 0
        if self.used_fraction() <= fraction:
            return
        is_clean = self.await_free_space()  # snapshots that have expired may be enough
        while self.used_fraction() > fraction:
            is_useful = self._would_free_space(is_clean=is_clean)
            with store.edited() as catalog:
                if not self._spare(catalog, with_retained=is_useful):
                    for host in catalog.outdated(OUTDATED_AFTER_S):
                        del catalog.pins[host]
                        self._measure_at = -math.inf
                oldest = self._spare(catalog, with_retained=is_useful)[: max(1, count // 2)]
                store.delete(catalog, oldest)
            if not oldest:
                return
            if retained := [each for each in oldest if each.reasons]:
                count += len(retained)
                until = time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime(retained[-1].wall))
                self.pruned = Pruning(time.time(), f"{count} up to {until}; to keep more, {GROW}")
            is_clean = self.await_free_space()

    def _would_free_space(self, *, is_clean: bool) -> bool:
        """Whether the snapshots that may be pruned hold much that nothing else holds.

        If the image `is_clean`, they hold all that the other subvolumes do not. Otherwise deleted
        subvolumes hold a part, and only reading the snapshots too shows how much.
        """
        store = self._store
        with store.edited() as catalog:
            spare = {store.path_of(each) for each in self._spare(catalog, with_retained=True)}
        now = allocation(store.top)
        gain_bytes_min = PRUNING_GAIN_FRACTION * shutil.disk_usage(store.top).total
        if self.balancer.has_started:
            gain_bytes_min += now.chunk_bytes
        used_bytes = now.used_data_bytes + now.used_metadata_bytes
        useful_below = used_bytes - gain_bytes_min
        began = time.monotonic()
        if spare and (self._held_bytes < useful_below or began >= self._measure_at):
            others = {*store.top.iterdir(), *store.snapshots.iterdir()} - spare
            paths = sorted(each for each in others if each.is_dir() and not each.is_symlink())
            deleted_bytes = 0
            if not is_clean:
                existing_bytes = held_bytes([*paths, *sorted(spare)], within_s=PRUNING_LEAD_S)
                deleted_bytes = used_bytes - existing_bytes
            self._held_bytes = deleted_bytes + held_bytes(paths, within_s=PRUNING_LEAD_S)
            self._measure_at = began + (time.monotonic() - began) / MEASURING_TIME_FRACTION
        return bool(spare) and self._held_bytes < useful_below

    def _spare(self, catalog: Catalog, *, with_retained: bool) -> list[Snapshot]:
        """The snapshots that may be pruned, in that order."""
        needed = catalog.needed()
        spare = [each for each in catalog.snapshots if each.uuid not in needed]
        spare = [each for each in spare if with_retained or not each.reasons]
        spare.sort(key=lambda each: (bool(each.occasions), bool(each.reasons)))
        return [each for each in spare if not self._store.is_being_read(each)]

    def await_free_space(self) -> bool:
        """Wait for the kernel to free the space of deleted subvolumes. Returns whether it has."""
        top = self._store.top
        deadline = time.monotonic() + CLEANER_TIMEOUT_S
        wait = "timeout", str(CLEANER_WAKE_INTERVAL_S), "btrfs", "subvolume", "sync", top
        while True:
            tools.run("btrfs", "filesystem", "sync", top)  # unlike `syncfs`, this wakes the cleaner
            is_clean = not tools.exit_code(*wait)
            if is_clean or time.monotonic() >= deadline:
                subvolumes.sync(top)
                return is_clean

    # --- checksums ----------------------------------------------------------------------------

    def check(self) -> bool:
        """Look for checksum errors, if that is due. Returns whether it was."""
        if time.monotonic() < self._check_at:
            return False
        self._check_at = time.monotonic() + min(CHECK_INTERVAL_S, self._begin.scrub_every_s)
        self._follow_scrub()
        self.fault = ""
        if has_disk_errors(self._store):
            self.fault = (
                "its image has checksum or I/O errors, and dmesg names the files: check that "
                "disk, then restore these files, or use muster move to run from a replica"
            )
        return True

    def _follow_scrub(self) -> None:
        """Scrub the whole image regularly. A clean result resets the kernel's error counters."""
        store = self._store
        every_s = min(self._begin.scrub_every_s, HOUR_S if self.fault else math.inf)
        if self._scrub is None:
            if abs(time.time() - store.catalog().scrubbed_wall) >= every_s:
                store.image.limit_scrub(self._begin.scrub_bytes_per_s)
                scrub = tools.started("btrfs", "scrub", "start", "-Bf", store.top)
                self._scrub = self._children.enter_context(scrub)
        elif (code := self._scrub.process.poll()) is not None:
            self._scrub = None
            self._children.close()
            if code == 0:
                tools.run("btrfs", "device", "stats", "--reset", store.top)
            if code == 0 or has_disk_errors(store):  # otherwise it was cancelled, and runs again
                with store.edited() as catalog:
                    catalog.scrubbed_wall = time.time()


def has_disk_errors(store: Store) -> bool:
    """Whether the kernel has counted a checksum or I/O error since the last clean scrub."""
    return bool(tools.exit_code("btrfs", "device", "stats", "--check", store.top) & _HAS_ERRORS)
