"""The btrfs engine behind the interface of `muster.volumes.engine`."""

from __future__ import annotations

import collections
import contextlib
import errno
import os
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from muster.base.atomic_files import sync_directory
from muster.base.process_tree import Source
from muster.volumes.btrfs import flags, mounting, subvolumes, tools
from muster.volumes.btrfs.receive import Receiver
from muster.volumes.btrfs.send import Sender
from muster.volumes.btrfs.store import CATALOG, Store, new_id, priority
from muster.volumes.btrfs.upkeep import Upkeep
from muster.volumes.channel import Channel, Offer
from muster.volumes.engine import Engine, OnReport, give_to_user
from muster.volumes.messages import Begin, Report, next_order, reason
from muster.volumes.metadata import VolumeMetadata, VolumeState
from muster_protocol.errors import LocalError, MusterError
from muster_protocol.programs.records import LIVE, VolumeVersion
from muster_protocol.programs.rules.storage import CONVERTED_SUFFIX, IMAGE_MARK

SEARCHED_FOLDERS_MAX: Final = 500
SEARCHED_FOLDER_BYTES_MAX: Final = 500
"""The bounds of the search for `postmaster.pid`. On btrfs, the size of a folder is twice the length
of the names in it."""


class BtrfsEngine(Engine):
    """Creating one mounts the image, and creates that if there is none."""

    name = "btrfs"

    def __init__(self, metadata: VolumeMetadata, begin: Begin) -> None:
        super().__init__(metadata, begin)
        self.store = Store(metadata, begin)
        self.store.open()

    def inspect(self, on_progress: Callable[[], None] = lambda: None) -> Report:
        store = self.store
        with contextlib.suppress(BlockingIOError), self.metadata.locked(waits=False):
            subvolumes.delete(store.stage)  # its process was killed
        on_progress()
        with store.edited() as catalog:
            if catalog.has_live:  # operators read and edit the files of a stopped program there
                store.bind()
            report = store.report(catalog)
        return replace(report, warning=Upkeep(store, self.begin).space_warning())

    def prepare(self) -> Report:
        store = self.store
        before = store.report(store.catalog())
        self.check_start(before)
        if not before.exists:
            with self.replacing(VolumeState()):
                pass
        with contextlib.suppress(LocalError):  # `Upkeep` tries again, and warns
            store.image.grow(store.rules.size_bytes)
        with store.edited() as catalog:
            store.discard_unrecorded(catalog)
            store.promote(catalog)
            if before.exists and catalog.is_retention_due(store.rules.keep, time.time()):
                store.take(catalog, None)  # a job may end before `Upkeep` takes one
            if not before.exists:  # an empty volume is not worth a snapshot
                catalog.task_digest = self.begin.task_digest
            store.begin_version(catalog, None, self.begin.task_digest)
            mark = VolumeVersion(self.begin.term, LIVE)
            catalog.state = VolumeState(mark, more=self.metadata.more)
            catalog.sealed = None
            catalog.edits = 0
        directories = store.directories(store.live)
        for inner, directory in zip(directories, self.metadata.directories, strict=True):
            if not inner.exists():
                self._add_directory(directory, inner)
            give_to_user(inner, self.begin)
            _remove_pid_files(inner)
        with store.edited() as catalog:
            store.bind()
            return replace(store.report(catalog), edits=before.edits, wall=before.wall)

    def _add_directory(self, directory: Path, inner: Path) -> None:
        """Take in a directory that was appended to the volume. `bind` sets the original aside."""
        copy = self.store.live / "appended"
        tools.run("rm", "-rf", copy)
        copy.mkdir(mode=0o700)
        if directory.exists():
            tools.run("cp", "--archive", "--no-target-directory", "--", directory, copy)
        subvolumes.sync(copy)
        copy.rename(inner)
        subvolumes.sync(inner)

    def send(self, channel: Channel, orders: int, on_report: OnReport) -> None:
        with contextlib.closing(Sender(self.store, channel, self.begin, on_report)) as sender:
            sender.run(orders)

    def receive(self, channel: Channel, offer: Offer, on_report: OnReport) -> None:
        receiver = Receiver(self.store, channel, self.begin, on_report)
        with contextlib.closing(receiver), priority(0):  # a late snapshot means a greater loss
            receiver.run(offer)

    def tend(self, orders: int, on_report: OnReport) -> None:
        with contextlib.closing(Upkeep(self.store, self.begin)) as upkeep, priority(0):
            while order := next_order(orders):
                self.store.rules = order.rules or self.store.rules
                try:
                    on_report(upkeep.tend_live(order.processes))
                except (MusterError, OSError) as error:
                    on_report(Report(why_not=upkeep.warning or upkeep.fault or reason(error)))

    @contextlib.contextmanager
    def reading(
        self, at_least: VolumeVersion, source: Source | None
    ) -> Iterator[tuple[Sequence[Path], float]]:
        store = self.store
        with contextlib.ExitStack() as stack:
            with store.edited() as catalog:
                if not (report := store.report(catalog)).exists or report.mark < at_least:
                    raise LocalError(f"its replica of {self.metadata.directory} is not the newest")
                if catalog.has_live and (problem := store.why_incomplete()):
                    raise LocalError(problem)
                snapshot, wall, _ = store.take(catalog, source)
                path = stack.enter_context(store.reading(snapshot))
            yield store.directories(path), wall

    @contextlib.contextmanager
    def replacing(self, state: VolumeState) -> Iterator[Sequence[Path]]:
        store = self.store
        store.image.grow(store.rules.size_bytes)
        subvolumes.delete(store.stage)
        subvolumes.create(store.stage)
        try:
            for directory in store.directories(store.stage):
                directory.mkdir(mode=0o700)
            yield store.directories(store.stage)
            with store.edited() as catalog:
                store.adopt_stage(catalog, state)
        except OSError as error:
            if error.errno != errno.ENOSPC:
                raise
            fix = "free space on that host's disk, delete what is kept aside, or raise --data-size"
            raise LocalError(f"the files do not fit into its image, {store.top}: {fix}") from error
        finally:
            subvolumes.delete(store.stage)

    def with_space(self, parts: Iterable[bytes]) -> Iterator[bytes]:
        with contextlib.closing(Upkeep(self.store, self.begin)) as upkeep:
            upkeep.await_free_space()  # that of a failed import
        make_space = self.store.image.for_second_copy(self.store.rules.size_bytes)
        for part in parts:
            make_space(len(part))
            yield part

    @contextlib.contextmanager
    def scratch(self) -> Iterator[tuple[Path, Sequence[Path]]]:
        # A rename crosses neither mounts nor subvolumes.
        folder = self.store.live / "scratch"
        flags.remove_tree(folder)
        folder.mkdir(mode=0o700)
        try:
            yield folder, self.store.directories(self.store.live)
        finally:
            flags.remove_tree(folder)

    def retire(self, *, is_converted: bool = False) -> None:
        store = self.store
        # The warning about changes that no other host has goes on, with the path of the image.
        walls = [each.stat().st_mtime for each in store.top.glob("aside-*")]
        if not is_converted:
            walls.append(store.report(store.catalog()).wall)
        wall = max(walls, default=0.0)
        mounting.release(store.top)
        suffix = IMAGE_MARK if walls else IMAGE_MARK + CONVERTED_SUFFIX
        aside = store.folder / (store.new_aside().name + suffix)
        if aside.exists():
            aside = aside.with_name(aside.name.replace("-", f"-{new_id()}-", 1))
        aside.mkdir()
        for file in (store.image.file, store.folder / CATALOG):
            file.rename(aside / file.name)
        os.utime(aside, (wall, wall))
        sync_directory(aside)
        sync_directory(store.folder)


def _remove_pid_files(directory: Path) -> None:
    """PostgreSQL does not start if a process of this host has the number in `postmaster.pid`.

    The search skips large folders, so that a start does not take longer with more files.
    """
    pending = collections.deque([directory])
    for _ in range(SEARCHED_FOLDERS_MAX):
        if not pending:
            return
        folder = pending.popleft()
        if (folder / "PG_VERSION").exists():
            (folder / "postmaster.pid").unlink(missing_ok=True)
        elif folder.stat().st_size <= SEARCHED_FOLDER_BYTES_MAX:
            with os.scandir(folder) as entries:
                pending += [Path(each) for each in entries if each.is_dir(follow_symlinks=False)]
