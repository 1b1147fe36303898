"""Changes the engine of a volume on this host. Errors of all functions: MusterError, OSError.

`copy_ahead` copies the bulk while the program runs, and `convert` copies the rest at the next
start. One atomic step then changes the engine: the catalog of the image gets a volume, or the image
is renamed. Until then, the old volume is only read. Afterwards, it is kept aside.
"""

from __future__ import annotations

import contextlib
import math
import shutil
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final

import msgspec
from msgspec.structs import replace

from muster.base.atomic_files import replacing
from muster.base.process_tree import Source
from muster.volumes.btrfs import mounting, subvolumes, tools
from muster.volumes.btrfs.allocation import HOST_RESERVE_BYTES
from muster.volumes.btrfs.engine import BtrfsEngine
from muster.volumes.channel import Offer
from muster.volumes.engine import Engine, OnReport
from muster.volumes.freeze import frozen, mapped
from muster.volumes.local_copy import CopyPass, Verified
from muster.volumes.messages import HEARTBEAT_INTERVAL_S, Report
from muster.volumes.metadata import VolumeState
from muster_protocol.errors import LocalError, UsageError
from muster_protocol.programs.records import NO_MARK
from muster_protocol.units import format_size
from muster_protocol.volumes.start_rules import arrival

COPY: Final = "conversion"
"""The name of the copy: a subvolume of the image, or a directory in each metadata folder."""

STAMPS: Final = "conversion.stamps"
"""This file has the `Verified` of each directory. It exists as long as the copy does."""

STAMP_STEP_S: Final = 1.02
"""After this time, a write gets another stamp, even if a file system counts whole seconds."""

PASSES_MAX: Final = 3
SHORT_PASS_S: Final = 30.0
"""After a longer pass, much may have changed, so another one precedes the stop."""

FREEZE_RETRIES: Final = 5
FREEZE_RETRY_INTERVAL_S: Final = 10.0
"""Each failed attempt pauses the program for `freeze.PAUSE_MAX_S`."""

IMAGE_RESERVE_FRACTION: Final = 0.1
"""The copy leaves so much of an image free for what the program writes until it stops."""


def copy_ahead(former: Engine, engine: Engine, source: Source, on_report: OnReport) -> None:
    """Copy and verify the volume of a running program. The reports have the bytes that are left."""
    metadata = former.metadata
    copies = _make_copies(engine)
    for _ in range(PASSES_MAX):
        began = time.monotonic()
        passes = _passes(engine, metadata.directories, copies, is_live=True)
        progress = _Progress(sum(each.size_bytes for each in passes), on_report)
        # Each write that the listed stamps do not show has to end before the files are read.
        time.sleep(STAMP_STEP_S)
        inodes = _mapped_during_freeze(source, metadata.path / "freeze")
        for each, copy in zip(passes, copies, strict=True):
            _check_space(engine, copy, each.growth_bytes)
            each.copy(progress.advance)
            _check_space(engine, copy, 0)  # small files take more than their size
        inodes |= mapped(source, only_writable=False)
        verified = [each.verify(progress.advance, inodes) for each in passes]
        with replacing(metadata.path / STAMPS, temporary=metadata.path / f"{STAMPS}.new") as file:
            file.write(msgspec.msgpack.encode(verified))
        if time.monotonic() - began < SHORT_PASS_S:
            return


def _mapped_during_freeze(source: Source, lock: Path) -> set[int]:
    """A program freezes only after its present write, which a busy disk can delay. Errors:
    UsageError if that happens each time."""

    def attempt() -> set[int]:
        with frozen(source, lock):
            return mapped(source, only_writable=False)

    for _ in range(FREEZE_RETRIES):
        with contextlib.suppress(UsageError):
            return attempt()
        time.sleep(FREEZE_RETRY_INTERVAL_S)
    return attempt()


def convert(former: Engine, make_engine: Callable[[], Engine]) -> Report:
    """Prepare a volume that another engine has."""
    metadata = former.metadata
    report = former.inspect()
    former.check_start(report)
    (metadata.path / STAMPS).touch()
    engine = make_engine()
    if report.exists:
        copies = _make_copies(engine)
        with former.reading(NO_MARK, None) as (stored, _):
            sources = []
            for inner, directory in zip(stored, metadata.directories, strict=True):
                if not inner.exists():  # this version appends it to the volume
                    directory.mkdir(mode=0o700, exist_ok=True)
                sources.append(inner if inner.exists() else directory)
            for each in _passes(engine, sources, copies, is_live=False):
                each.copy(lambda _: None)
                each.verify(lambda: None)
        _switch(former, engine, copies, VolumeState(report.mark))
    elif isinstance(former, BtrfsEngine):
        former.retire()
    (metadata.path / STAMPS).unlink()
    return replace(engine.prepare(), edits=report.edits, wall=report.wall)


def _switch(former: Engine, engine: Engine, copies: Sequence[Path], state: VolumeState) -> None:
    """The image is locked, because an inspection would mount it at the directories."""
    if isinstance(engine, BtrfsEngine):
        with engine.store.edited() as catalog:
            engine.store.adopt(engine.store.top / COPY, catalog, state)
            former.retire(is_converted=True)
        return
    assert isinstance(former, BtrfsEngine)
    with former.store.locked():
        mounting.unbind(former.store.top)
        with engine.replacing(state) as stages:
            for copy, stage in zip(copies, stages, strict=True):
                copy.rename(stage)
        former.retire(is_converted=True)


def discard(former: Engine) -> None:
    """Delete the copy of a conversion that has not ended, and an image that has nothing else."""
    metadata = former.metadata
    if not (metadata.path / STAMPS).exists():
        return
    tools.run("rm", "-rf", "--", *(path.resolve() / COPY for path in metadata.paths))
    if metadata.has_image():
        store = BtrfsEngine(metadata, former.begin).store
        subvolumes.delete(store.top / COPY)
        store.delete_if_empty()
    (metadata.path / STAMPS).unlink()


def _make_copies(engine: Engine) -> list[Path]:
    copies = [path / COPY for path in engine.metadata.paths]
    if isinstance(engine, BtrfsEngine):
        store = engine.store
        store.image.grow(store.rules.size_bytes)
        if not (store.top / COPY).exists():
            subvolumes.create(store.top / COPY)
        copies = store.directories(store.top / COPY)
    for copy in copies:
        copy.mkdir(mode=0o700, exist_ok=True)
    return copies


def _passes(
    engine: Engine, sources: Sequence[Path], copies: Sequence[Path], *, is_live: bool
) -> list[CopyPass]:
    data = (engine.metadata.path / STAMPS).read_bytes()
    verified = iter(msgspec.msgpack.decode(data, type=list[Verified]) if data else [])
    return [
        CopyPass(source, copy, next(verified, {}), is_live=is_live)
        for source, copy in zip(sources, copies, strict=True)
    ]


def _check_space(engine: Engine, copy: Path, size_bytes: int) -> None:
    usage = shutil.disk_usage(copy)
    reserve = int(usage.total * IMAGE_RESERVE_FRACTION) if engine.name else HOST_RESERVE_BYTES
    if (missing := size_bytes + reserve - usage.free) > 0:
        amount = format_size(math.ceil(missing / 2**20) * 2**20)
        fix = "raise --data-size by" if engine.name else "its disk needs another"
        raise LocalError(f"the data do not fit: {fix} {amount} or more")


class _Progress:
    def __init__(self, left_bytes: int, on_report: OnReport) -> None:
        self._left_bytes = left_bytes
        self._on_report = on_report
        self._report_at = 0.0

    def advance(self, size_bytes: int = 0) -> None:
        self._left_bytes = max(0, self._left_bytes - size_bytes)
        if time.monotonic() >= self._report_at:
            self._report_at = time.monotonic() + HEARTBEAT_INTERVAL_S
            self._on_report(Report(is_busy=True, missing_bytes=self._left_bytes))


def make_way(former: Engine, offer: Offer, on_report: OnReport) -> OnReport:
    """Snapshots of another engine arrive. Returns the function for their receiver's reports.

    A replica stays in use until the new one is complete. Any other volume is set aside at once.
    """
    old = former.inspect()
    verdict = arrival(old.mark if old.exists else None, offer.term, offer.lost)
    if verdict == "refuse":
        raise LocalError(f"{former.metadata.directory} has the data of a later start")
    is_covered = verdict == "take" and not offer.base.lacks(old.mark, old.edits)
    is_in_use = old.exists and is_covered and not old.is_original
    if not is_in_use and (old.exists or isinstance(former, BtrfsEngine)):
        former.retire(is_converted=is_covered)

    def report(new: Report) -> None:
        nonlocal is_in_use
        if is_in_use and new.exists and not new.is_awaited and new.mark.term == offer.term:
            is_in_use = False
            if not mounting.device_at(former.metadata.directory):  # or `bind` has set it aside
                former.retire(is_converted=True)
                new = replace(new, aside=former.metadata.aside())
        on_report(old if is_in_use and not new.is_awaited else new)

    return report
