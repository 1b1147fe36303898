"""The subvolumes of one volume on this host. The mounted image has:

    live/         the writable subvolume, with a folder for each directory of the volume
    snapshots/    the read-only ones, as the catalog lists them
    sending-…/    the copy of a snapshot that `btrfs send` reads: see `private_copy`
    stage/        a new volume that is not complete yet
    conversion/   the copy of a volume that still has the default engine
    aside-…/      former volumes, which only an operator deletes

No snapshot is ever made writable: an edited parent gives a wrong replica without any error. A
replica is promoted by a further snapshot.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import shutil
import time
from collections.abc import Callable, Collection, Iterator
from pathlib import Path
from typing import Final

import msgspec
from msgspec.structs import replace

from muster.base.mounts import mounts
from muster.base.process_tree import Source
from muster.volumes.btrfs import catalog_file, mounting, subvolumes
from muster.volumes.btrfs.catalog import PIN_EXPIRY_S, Catalog, Occasion, Snapshot, Stamp
from muster.volumes.btrfs.image import Image
from muster.volumes.btrfs.private_copy import delete_abandoned_copies
from muster.volumes.freeze import frozen
from muster.volumes.messages import Begin, Report, printable
from muster.volumes.metadata import VolumeMetadata, VolumeState
from muster.volumes.progress import with_progress
from muster_protocol.errors import LocalError, StorageCorrupt
from muster_protocol.programs.exchange import SetAside
from muster_protocol.programs.records import NO_MARK

CATALOG: Final = "btrfs.json"

AWAITED_NICE: Final = -10
"""The priority of a process for which a program waits."""


class Store:
    """All methods block. Errors of all: LocalError, OSError. Those that take a catalog need the one
    from `edited`."""

    def __init__(self, metadata: VolumeMetadata, begin: Begin) -> None:
        """`metadata` has to stay `opened`."""
        self.metadata = metadata
        self.rules = begin.rules
        """The newest rules that this process knows."""
        first, *more = (str(each).removeprefix(begin.below) for each in metadata.directories)
        self._names = ["data", *map(mounting.name_of, more)]
        self.folder = Path(f"/proc/{os.getpid()}/fd/{metadata.path.name}")
        """The metadata folder, by a path that child processes can use."""
        self.top = mounting.top_of(first, begin.below)
        self.image = Image(self.folder, self.top)
        self.live = self.top / "live"
        self.stage = self.top / "stage"
        self.snapshots = self.top / "snapshots"

    def open(self) -> None:
        """Mount the image, and create it if there is none."""
        with self.locked():
            if not self.image.file.exists():
                mounting.release(self.top)  # somebody has deleted a mounted image
                self.save(Catalog(new_id(), scrubbed_wall=time.time()))
                self.image.create(self.rules.size_bytes, nocow=self.rules.nocow)
            if self.image.is_other_mounted():  # this catalog would not know its snapshots
                fix = "unmount that disk, or drain this host and restart muster-worker"
                raise LocalError(f"a disk was mounted over {self.metadata.name} in use: {fix}")
            try:
                self.image.mount()
            except LocalError as error:
                name = self.metadata.name
                fix = f"if it is damaged, move {name} away, and this host gets a new replica"
                raise LocalError(f"cannot mount its image ({fix}): {error}") from error
            self.snapshots.mkdir(mode=0o700, exist_ok=True)
            place = f"{os.uname().nodename}:{self.image.file.stat().st_ino}"
            if (catalog := read_catalog(self.metadata)).place != place:
                self.save(replace(catalog, host=new_id(), place=place))

    def delete_if_empty(self) -> None:
        """Delete the image, unless it has a volume, a snapshot, or data that are kept aside."""
        with self.locked():
            if [*self.top.iterdir(), *self.snapshots.iterdir()] == [self.snapshots]:
                mounting.release(self.top)
                self.image.file.unlink()
                (self.folder / CATALOG).unlink()
                catalog_file.spare_of(self.folder / CATALOG).unlink(missing_ok=True)

    def directories(self, subvolume: Path) -> list[Path]:
        """The directories of the volume in a subvolume."""
        return [subvolume / name for name in self._names]

    def declared_path(self, path: bytes) -> str:
        """A path in a subvolume, as users know it."""
        name, _, rest = os.fsdecode(path).partition("/")
        directories = dict(zip(self._names, self.metadata.directories, strict=True))
        return printable(os.fsencode(directories.get(name, Path(name)) / rest))

    def path_of(self, snapshot: Snapshot) -> Path:
        return self.snapshots / snapshot.name

    # --- the catalog --------------------------------------------------------------------------

    def catalog(self) -> Catalog:
        """The catalog, without the subvolumes that somebody has deleted."""
        catalog = read_catalog(self.metadata)
        names = {each.name for each in self.snapshots.iterdir()}
        catalog.snapshots = [each for each in catalog.snapshots if each.name in names]
        if not (self.live.exists() if catalog.has_live else catalog.find(catalog.head)):
            _forget_volume(catalog)
        return catalog

    def save(self, catalog: Catalog) -> None:
        catalog_file.write(self.folder / CATALOG, msgspec.json.encode(catalog))

    @contextlib.contextmanager
    def edited(self) -> Iterator[Catalog]:
        """The catalog, which is saved after this block. One process at a time is in it."""
        with self.locked():
            catalog = self.catalog()
            yield catalog
            self.save(catalog)

    @contextlib.contextmanager
    def locked(self) -> Iterator[None]:
        with (self.folder / "btrfs.lock").open("w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            yield

    def report(self, catalog: Catalog) -> Report:
        """Describe what this host has. This reads no file of the volume."""
        state = catalog.state
        if state is None or (state.more != self.metadata.more and not catalog.has_live):
            return Report(exists=False)
        wall = subvolumes.info(self.live).changed_wall if catalog.has_live else state.wall
        aside = [SetAside(str(each), each.stat().st_mtime) for each in self.top.glob("aside-*")]
        return Report(
            mark=state.mark,
            wall=wall,
            size_bytes=shutil.disk_usage(self.top).used,
            image_bytes=shutil.disk_usage(self.top).total,
            aside=(*self.metadata.aside(), *sorted(aside, key=lambda each: each.path)),
            verified=catalog.verified,
            edits=catalog.edits + (catalog.sealed is not None and catalog.sealed != self.stamp()),
            is_original=catalog.has_live,
        )

    # --- the live subvolume -------------------------------------------------------------------

    def stamp(self) -> Stamp:
        subvolumes.sync(self.top)
        info = subvolumes.info(self.live)
        return info.uuid, info.ctransid

    def promote(self, catalog: Catalog) -> None:
        """Make a live subvolume from the replica, unless there is one."""
        if catalog.has_live:
            return
        head = catalog.find(catalog.head)
        assert head is not None
        subvolumes.delete(self.live)  # a process was killed before it had recorded this one
        subvolumes.snapshot(self.path_of(head), self.live, read_only=False)
        catalog.has_live = True
        catalog.lineage = head.lineage
        catalog.unchanged = self.stamp()
        catalog.sealed = catalog.unchanged
        self.save(catalog)

    def demote(self, catalog: Catalog) -> bool:
        """Turn the volume into a replica. Returns False if that would lose something."""
        if not catalog.has_live:
            return True
        head = catalog.find(catalog.head)
        if head is None or catalog.state is None or self.why_incomplete():
            return False
        mounting.unbind(self.top)
        if catalog.sealed != self.stamp():
            self.bind()
            return False
        catalog.has_live = False
        catalog.sealed = None
        catalog.state = replace(catalog.state, wall=head.wall)
        self.save(catalog)
        subvolumes.delete(self.live)
        return True

    def bind(self) -> None:
        """Show the live subvolume at the directories. Files that this would hide are set aside."""
        device = mounting.device_at(self.top)
        for inner, directory in zip(
            self.directories(self.live), self.metadata.directories, strict=True
        ):
            if inner.exists() and mounting.device_at(directory) != device:
                if directory.exists() and any(directory.iterdir()):
                    VolumeMetadata(directory).retire()
                mounting.bind(inner, directory)

    def why_incomplete(self) -> str:
        """Name a part of the live subvolume that snapshots leave out, with the fix; "" if none."""
        nested = [self.top / os.fsdecode(each) for each in subvolumes.nested(self.live)]
        mounted = [Path(each.path) for each in mounts()]
        for inner, directory in zip(
            self.directories(self.live), self.metadata.directories, strict=True
        ):
            for path in (each for each in nested if inner in each.parents):
                name = printable(os.fsencode(directory / path.relative_to(inner)))
                fix = "copy its files to an ordinary directory, and delete it"
                return f"{name} is a nested subvolume, which snapshots leave out: {fix}"
            for path in (each for each in mounted if directory.resolve() in each.parents):
                return f"{printable(os.fsencode(path))} is another file system: unmount it"
        return ""

    def new_aside(self) -> Path:
        """An unused path for something that is set aside."""
        path = self.top / time.strftime("aside-%Y%m%d-%H%M%S")
        return path.with_suffix(f".{time.time_ns() % 10**9:09}") if path.exists() else path

    def set_aside(self, catalog: Catalog) -> None:
        """Keep the volume for an operator. Afterwards, the image has none."""
        if catalog.state is None:
            return
        wall = self.report(catalog).wall if catalog.state.mark != NO_MARK else 0.0
        self.promote(catalog)
        mounting.unbind(self.top)
        aside = self.live.rename(self.new_aside())  # a snapshot would lack nested subvolumes
        os.utime(aside, (wall, wall))
        subvolumes.sync(self.top)
        _forget_volume(catalog)
        self.save(catalog)

    def adopt_stage(self, catalog: Catalog, state: VolumeState) -> None:
        """Set the volume aside, and make `stage` the live subvolume."""
        self.adopt(self.stage, catalog, state)
        self.bind()

    def adopt(self, subvolume: Path, catalog: Catalog, state: VolumeState) -> None:
        """Make any subvolume the live one, without a change to the directories."""
        self.set_aside(catalog)
        self.save(catalog)
        subvolumes.delete(self.live)  # as in `promote`
        subvolume.rename(self.live)
        subvolumes.sync(self.top)
        catalog.state = replace(state, more=self.metadata.more)
        catalog.has_live = True
        catalog.lineage = new_id()
        catalog.verified = 0.0
        self.save(catalog)

    # --- snapshots ----------------------------------------------------------------------------

    def take(
        self,
        catalog: Catalog,
        source: Source | None,
        on_progress: Callable[[], None] = lambda: None,
    ) -> tuple[Snapshot, float, float]:
        """A snapshot of the volume, which is new if anything has changed. `source`: the program's
        processes, if it runs. Also returns when the volume was like that, and the pause."""
        head = catalog.find(catalog.head)
        if catalog.state is None:
            raise LocalError(f"{self.metadata.directory} has no complete volume")
        if not catalog.has_live:
            assert head is not None
            return head, catalog.state.wall, 0.0
        wall = time.time()
        pause_s = 0.0
        stamp = with_progress(self.stamp, on_progress)  # its sync also keeps the pause short
        if head is None or stamp != catalog.unchanged:
            path = self.snapshots / f"{time.strftime('%Y%m%d-%H%M%S', time.gmtime())}-{new_id()}"
            wall, pause_s = self._snapshot(path, source)
            info = subvolumes.info(path)
            head = Snapshot(path.name, info.uuid, wall, catalog.lineage)
            catalog.snapshots.append(head)
            catalog.head = head.uuid
            catalog.unchanged = stamp[0], info.ctransid
        if catalog.is_retention_due(self.rules.keep, wall):
            head.is_retained = True
            catalog.retained_wall = wall
        return head, wall, pause_s

    def retain(self, catalog: Catalog, source: Source | None, occasion: Occasion) -> Snapshot:
        """Retain the volume as it is now. `source`: the program's processes, if it runs."""
        snapshot, _, _ = self.take(catalog, source)
        snapshot.occasions[occasion] = time.time()
        return snapshot

    def begin_version(self, catalog: Catalog, source: Source | None, task_digest: str) -> None:
        """With `--data-keep`, retain the volume if another version of its program gets it now."""
        if any(self.rules.keep or ()) and task_digest not in ("", catalog.task_digest):
            self.retain(catalog, source, "deployment")
        catalog.task_digest = task_digest

    def _snapshot(self, path: Path, source: Source | None) -> tuple[float, float]:
        """Without a freeze, writes that the program has not synced could be out of order."""
        if source is None:
            subvolumes.snapshot(self.live, path, read_only=True)
            return time.time(), 0.0
        with priority(AWAITED_NICE), frozen(source, self.folder / "freeze") as began:
            wall = time.time()
            subvolumes.snapshot(self.live, path, read_only=True)
            return wall, time.monotonic() - began

    @contextlib.contextmanager
    def reading(self, snapshot: Snapshot) -> Iterator[Path]:
        """Nobody deletes the snapshot during this block. Enter it within `edited`."""
        with subvolumes.opened(self.path_of(snapshot)) as folder:
            fcntl.flock(folder, fcntl.LOCK_SH)
            yield self.path_of(snapshot)

    def is_being_read(self, snapshot: Snapshot) -> bool:
        with subvolumes.opened(self.path_of(snapshot)) as folder:
            try:
                fcntl.flock(folder, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                return True
        return False

    def delete(self, catalog: Catalog, snapshots: Collection[Snapshot]) -> None:
        """Delete those of these snapshots that nobody reads."""
        unused = [each for each in snapshots if not self.is_being_read(each)]
        catalog.snapshots = [each for each in catalog.snapshots if each not in unused]
        self.save(catalog)
        for each in unused:
            _delete_unless_sent(self.path_of(each))

    def expire(self, catalog: Catalog) -> None:
        """Delete the snapshots that no rule keeps. No stream may be arriving."""
        for host in catalog.outdated(PIN_EXPIRY_S):
            del catalog.pins[host]
        kept = catalog.needed() | catalog.retained(self.rules.keep)
        kept |= catalog.occasional(self.rules.keep)
        self.delete(catalog, [each for each in catalog.snapshots if each.uuid not in kept])
        self.discard_unrecorded(catalog)

    def discard_unrecorded(self, catalog: Catalog) -> None:
        delete_abandoned_copies(self.top)
        recorded = {each.name for each in catalog.snapshots}
        for path in sorted(self.snapshots.iterdir()):
            if path.name not in recorded:
                _delete_unless_sent(path)


def read_catalog(metadata: VolumeMetadata) -> Catalog:
    """The catalog as it was written. Errors: StorageCorrupt, OSError."""
    try:
        return msgspec.json.decode(catalog_file.read(metadata.path / CATALOG), type=Catalog)
    except (FileNotFoundError, msgspec.DecodeError) as error:
        fix = f"move {metadata.name} away, and this host gets a new replica"
        raise StorageCorrupt(f"{metadata.name / CATALOG} is missing or damaged: {fix}") from error


def _forget_volume(catalog: Catalog) -> None:
    catalog.state = None
    catalog.head = ""
    catalog.has_live = False
    catalog.sealed = None
    catalog.edits = 0


def _delete_unless_sent(path: Path) -> None:
    """The kernel refuses while somebody runs `btrfs send` on it. `expire` then tries again."""
    with contextlib.suppress(PermissionError):
        subvolumes.delete(path)


def new_id() -> str:
    return os.urandom(6).hex()


@contextlib.contextmanager
def priority(nice: int) -> Iterator[None]:
    """Run this block, and the programs that it starts, with this CPU priority."""
    before = os.getpriority(os.PRIO_PROCESS, 0)
    with contextlib.suppress(PermissionError):  # root in a container may lack the right
        os.setpriority(os.PRIO_PROCESS, 0, nice)
    try:
        yield
    finally:
        os.setpriority(os.PRIO_PROCESS, 0, max(before, os.getpriority(os.PRIO_PROCESS, 0)))
