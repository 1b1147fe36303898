"""The metadata that muster stores beside a volume.

For `/srv/wiki`, that is `/srv/.wiki.muster/`:

    mark       the volume's version (`VolumeState`)
    part       a snapshot on its way from another host
    journal    a complete one, which is not in the files yet (`replica`)
    seal       what it contained when its program ended (`seal`)
    freeze     held by each process that freezes the program
    clock      its time stamp is the present time of this file system
    stage      the files of an import, or the snapshot of an export, while that holds the lock
    spare      a pre-copy beside an older replica, or that replica after their swap (`precopy`)
    btrfs.*    the image of the btrfs engine, and its catalog
    conversion the copy for another engine, and its stamps (`conversion`)
    aside-…    a complete former directory; its time stamp is that of its contents, or 0 if no
               program of muster has written them. With `-foreign`, only some files (`foreign`)

Each further directory of a volume has such a folder, too, with `clock`, `stage` and `aside-…`.

The folder is locked while snapshots come, and while a start is prepared. It is on the same file
system, so a rename is enough to set a directory aside. Nothing here is ever deleted without an
operator's command, except journals, stages and spares.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import os
import shutil
import stat
import time
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Final

import msgspec
import xxhash
from msgspec.structs import replace

from muster.base.atomic_files import replacing, sync_directory
from muster.base.mounts import mounts
from muster.volumes import snapshot
from muster.volumes.files import VANISHED, space_of, walk
from muster.volumes.folders import IMAGE, folder_of
from muster.volumes.links import outside
from muster.volumes.manifest import stamp_of
from muster.volumes.messages import Begin, Report
from muster.volumes.seal import Seal
from muster_protocol.errors import LocalError
from muster_protocol.programs.exchange import SetAside
from muster_protocol.programs.records import LIVE, NO_MARK, VolumeVersion


class VolumeState(msgspec.Struct, frozen=True, omit_defaults=True):
    """The version of a volume. `wall`: when it had this state; 0 if a program writes it.
    `is_complete`: False while a new replica is being filled. `more`: a digest of the names of the
    further directories for which it holds."""

    mark: VolumeVersion = NO_MARK
    wall: float = 0.0
    is_complete: bool = msgspec.field(default=True, name="is_whole")
    more: str = ""

    @property
    def has_run(self) -> bool:
        """Whether the program runs here, ran here last, or was moved here while it was stopped."""
        return self.mark.number == LIVE and not self.wall


_STATES: Final = msgspec.json.Decoder(VolumeState)
STAGE: Final = "stage"
_FOLDER: Final = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW


class VolumeMetadata:
    """The directories of one program, and the metadata beside them. All methods block. Errors of
    all: OSError."""

    def __init__(self, *directories: Path) -> None:
        """Errors: LocalError if muster cannot move one of them."""
        self.directories = directories
        self.directory = directories[0]
        self.names = list(map(folder_of, directories))
        """The metadata folders, one beside each directory."""
        self.paths = self.names
        """The metadata folders; while they are `opened`, by their descriptors."""
        self.name = self.names[0]
        further = b"\0".join(map(os.fsencode, directories[1:]))
        self.more = xxhash.xxh3_64_hexdigest(further) if further else ""
        mounted = {
            mount.path
            for mount in mounts()
            if not (
                mount.kind == "btrfs" and mount.source.startswith("/dev/loop") and self.has_image()
            )
        }
        for directory in directories:
            if directory.is_symlink():
                raise LocalError(f"{directory} is a link: name the directory to which it leads")
            if directory.exists() and not directory.is_dir():
                raise LocalError(f"{directory} is a file, and no directory")
            if os.path.realpath(directory) in mounted:
                raise LocalError(f"{directory} is a mount point: name a directory below it")

    @classmethod
    def of(cls, directory: Path, begin: Begin) -> VolumeMetadata:
        """The volume for which a process was started."""
        return cls(directory, *map(Path, begin.more))

    def has_image(self) -> bool:
        return (self.path / IMAGE).exists()

    @property
    def path(self) -> Path:
        """The folder beside the first directory."""
        return self.paths[0]

    @contextlib.contextmanager
    def opened(self) -> Iterator[None]:
        """Keep the folders open, because a user who owns the one above could put a link in the
        place of one. Errors: LocalError if somebody else has made one."""
        with contextlib.ExitStack() as stack:
            paths = []
            for name in self.names:
                name.mkdir(mode=0o700, parents=True, exist_ok=True)
                folder = os.open(name, _FOLDER)
                stack.callback(os.close, folder)
                if os.fstat(folder).st_uid != os.geteuid():
                    raise LocalError(f"{name} is not muster's: move it away")
                paths.append(Path(f"/proc/self/fd/{folder}"))
            stack.callback(setattr, self, "paths", self.paths)
            self.paths = paths
            yield

    @contextlib.contextmanager
    def locked(self, *, waits: bool = True) -> Iterator[None]:
        """One process at a time takes snapshots, or prepares a start. Errors: as `opened`;
        BlockingIOError unless it `waits`."""
        with self.opened(), _locked(f"{self.path}/.", waits=waits):
            self._remove_stages()  # of a process that was killed
            yield

    @contextlib.contextmanager
    def stages(self) -> Iterator[list[Path]]:
        """An empty directory beside each one of the volume. The caller holds `locked`."""
        stages = [path / STAGE for path in self.paths]
        try:
            for stage in stages:
                stage.mkdir(mode=0o700)
            yield stages
        finally:
            self._remove_stages()

    def remove_stale_stages(self) -> None:
        """Remove the stages that no process uses. Errors: as `opened`."""
        if any((path / STAGE).exists() for path in self.paths):
            with contextlib.suppress(BlockingIOError), self.locked(waits=False):
                pass

    def _remove_stages(self) -> None:
        for path in self.paths:
            # No program has to wait for this. The next `stages` fails on what is left.
            shutil.rmtree(path / STAGE, ignore_errors=True)

    @contextlib.contextmanager
    def files_locked(self) -> Iterator[None]:
        """No journal is applied meanwhile. Without one, the files are a consistent snapshot."""
        while True:
            with _locked(self.directory) as locked:
                if os.path.samestat(os.fstat(locked), self.directory.lstat()):
                    yield
                    return  # otherwise, a pre-copy has replaced the directory during the wait

    def check_not_hidden(self, at_least: VolumeVersion) -> None:
        """The paths must still lead to the volume that was `opened`, and that a program has got. A
        disk that is mounted late may have an older one. Errors: LocalError."""
        if VolumeMetadata(*self.directories).read().mark < at_least or self.is_hidden():
            reason = f"{self.directory} is no longer the directory in which the program began"
            raise LocalError(f"{reason}: undo the mount, unmount or rename above it")

    def is_hidden(self) -> bool:
        """Whether the paths lead elsewhere since the folders were `opened`."""
        pairs = zip(self.names, self.paths, strict=True)
        return not all(name.exists() and name.samefile(path) for name, path in pairs)

    def applied_ns(self) -> int:
        """When a snapshot last went into these files; 0 unless they are a complete replica."""
        mark = self.path / "mark"
        state = _STATES.decode(mark.read_bytes()) if mark.exists() else VolumeState()
        if state.mark == NO_MARK or state.has_run:
            return 0
        stamp = mark.stat().st_mtime_ns
        return stamp if stamp % 10**9 else stamp + 10**9 - 1  # a further disk may have finer stamps

    def free_bytes(self) -> int:
        """The free space of the volume's file systems."""
        disks = {path.stat().st_dev: shutil.disk_usage(path).free for path in self.paths}
        return sum(disks.values())

    def stored(self) -> VolumeState:
        """The version as it was written. A journal counts: it is safe, and no program starts
        without it."""
        for name in ("journal", "mark"):
            with contextlib.suppress(FileNotFoundError), (self.path / name).open("rb") as file:
                return _STATES.decode(file.readline())
        return VolumeState()

    def read(self) -> VolumeState:
        """The version of these directories, be they there or not. If the program has got another
        directory, only the host where it ran has all of its data."""
        state = self.stored()
        return state if state.more == self.more or state.has_run else VolumeState()

    def write(self, state: VolumeState) -> None:
        """Survives a power cut once this returns, as do all earlier changes of names here."""
        for path in self.paths[1:]:  # of a time when this directory was a volume of its own
            for name in ("journal", "mark"):
                (path / name).unlink(missing_ok=True)
        self._store("mark", "new", replace(state, more=self.more))

    def _store(self, name: str, suffix: str, value: VolumeState | Seal) -> None:
        temporary = self.path / f"{name}.{suffix}"
        with replacing(self.path / name, temporary=temporary) as file:
            file.write(msgspec.json.encode(value))

    def seal(self) -> Seal | None:
        """The seal, if it belongs to the present version."""
        try:
            seal = msgspec.json.decode((self.path / "seal").read_bytes(), type=Seal)
        except FileNotFoundError:
            return None
        return seal if seal.mark == self.read().mark else None

    def write_seal(self, seal: Seal) -> None:
        self._store("seal", str(os.getpid()), seal)  # each sender writes it

    def present(self) -> VolumeState | None:
        """None if the directories are missing, or empty without a version, or an incomplete
        replica. A volume that has lost one of them has no version."""
        state = self.read()
        existing = [each for each in self.directories if each.exists()]
        if not existing or not state.is_complete:
            return None
        needed = self.directories if state.more == self.more else [self.directory]
        if state.mark != NO_MARK and all(each in existing for each in needed):
            return state
        return VolumeState() if any(any(each.iterdir()) for each in existing) else None

    def set_aside(self, suffix: str = "") -> None:
        """Move all directories away; the caller writes the next version. A part of one would be
        worse than nothing: an old SQLite WAL beside a newer database silently replaces newer
        rows."""
        state = self.read()
        wall = 0.0
        if state.mark != NO_MARK:
            wall = state.wall or _newest(self._statuses().values())
        name = time.strftime("aside-%Y%m%d-%H%M%S")
        if any((path / (name + suffix)).exists() for path in self.paths):
            name += f".{time.time_ns() % 10**9:09}"
        for directory, path in zip(self.directories, self.paths, strict=True):
            if directory.exists():
                os.utime(directory, (wall, wall))
                _move_away(directory, path / (name + suffix))
                sync_directory(path)
                sync_directory(directory.parent)

    def retire(self) -> None:
        """Set the directories aside, and forget their version. Errors: as `opened`."""
        with self.opened():
            self.set_aside()
            (self.path / "journal").unlink(missing_ok=True)
            self.write(VolumeState())

    def inspect(
        self, begin: Begin | None = None, on_progress: Callable[[], None] = lambda: None
    ) -> Report:
        """Describe what this host has. A sealed volume with new time stamps is read in full.
        `begin`: also name a link that leads outside. `on_progress` is called for each path."""
        present = self.present()
        paths = self._statuses(on_progress)
        statuses = paths.values()
        links = (path for path, status in paths.items() if stat.S_ISLNK(status.st_mode))
        mark = present.mark if present else self.read().mark
        report = Report(
            mark=mark,
            wall=self.read().wall or _newest(statuses),
            exists=present is not None,
            size_bytes=sum({each.st_ino: space_of(each) for each in statuses}.values()),
            aside=self.aside(),
            outside=outside(self.directories, links, begin) if begin else "",
            is_original=present is not None and present.has_run,
            is_over_limit=len(paths) > snapshot.FILES_MAX,
        )
        if present is None:
            return report
        seal = self.seal()
        if seal is None or seal.mark != mark:
            return report
        report = replace(report, is_original=seal.is_original)
        is_touched = seal.stamps != sum(map(stamp_of, statuses))
        if present.more != self.more or not is_touched or seal.holds(self.directories, on_progress):
            return replace(report, edits=seal.edits, verified=seal.verified)
        if seal.is_original:
            return replace(report, edits=seal.edits + 1, wall=_newest(statuses))
        return replace(report, mark=NO_MARK, is_changed=True)

    def _statuses(
        self, on_progress: Callable[[], None] = lambda: None
    ) -> dict[bytes, os.stat_result]:
        """By path. One that is too long ends the snapshots, but must not prevent a start."""
        statuses = {}
        for top in (os.fsencode(each) for each in self.directories if each.exists()):
            for path, status in walk(top, skipped=(*VANISHED, errno.ENAMETOOLONG)):
                statuses[top + b"/" + path] = status
                on_progress()
        return statuses

    def aside(self) -> tuple[SetAside, ...]:
        """All former directories that nobody has deleted."""
        found = []
        for name, path in zip(self.names, self.paths, strict=True):
            for each in sorted(path.glob("aside-*")):
                with contextlib.suppress(FileNotFoundError):  # an operator has just deleted it
                    found.append(SetAside(str(name / each.name), each.stat().st_mtime))
        return tuple(found)


def _move_away(directory: Path, target: Path) -> None:
    """An overlay file system cannot rename a directory of its image. Errors: OSError."""
    try:
        directory.rename(target)
    except OSError as error:
        if error.errno != errno.EXDEV:
            raise
        advice = "the file system cannot rename this directory, so move it away with mv"
        raise OSError(errno.EXDEV, advice, str(directory)) from error


def _newest(statuses: Iterable[os.stat_result]) -> float:
    """When a file was last written."""
    return max((each.st_mtime for each in statuses if stat.S_ISREG(each.st_mode)), default=0.0)


@contextlib.contextmanager
def _locked(directory: Path | str, *, waits: bool = True) -> Iterator[int]:
    """Wait until no other process has locked it. The lock ends with the process."""
    descriptor = os.open(directory, _FOLDER)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX if waits else fcntl.LOCK_EX | fcntl.LOCK_NB)
        yield descriptor
    finally:
        os.close(descriptor)
