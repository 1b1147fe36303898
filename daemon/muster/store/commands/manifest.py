"""The files of a backup of a whole cluster. All functions block.

    DIR/2026-05-04T020000Z/       one backup; the name ends with -incomplete if a part is missing
        manifest.json             what it holds and lacks, with the size and SHA-256 of each file
        SHA256SUMS                the same digests and that of the manifest, for `sha256sum -c`
        store                     as `muster store backup` writes it
        shared                    as in a state directory
        volumes/NAME.tar          as `muster data export` writes it
        databases/NAME.tar        a base backup of PostgreSQL, with its WAL
        blobs/DIGEST              an artifact (a tar archive), or large code (a zip file)

A backup is written as `DIR/.partial`, and renamed when all is on the disk. So no file of an earlier
backup is ever opened for writing.
"""

from __future__ import annotations

import contextlib
import datetime
import fcntl
import hashlib
import os
import re
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Annotated, Final

import msgspec

from muster.base.atomic_files import sync_directory
from muster.store.commands.contents import Contents
from muster_protocol.errors import LocalError, StorageCorrupt
from muster_protocol.programs.records import Digest, ProgramName
from muster_protocol.volumes.archives import PIECE_BYTES

SCHEMA: Final = "muster.backup/1"
MANIFEST: Final = "manifest.json"
SUMS: Final = "SHA256SUMS"
STORE: Final = "store"
SHARED: Final = "shared"
VOLUMES: Final = "volumes"
BLOBS: Final = "blobs"
AGENTS: Final = "agents"
"""Stands among the missing parts if damaged pages have cost agents."""
PARTIAL: Final = ".partial"
INCOMPLETE: Final = "-incomplete"

_NAME: Final = re.compile(rf"\d{{4}}-\d\d-\d\dT\d{{6}}Z(\.\d+)?({INCOMPLETE})?")

Moment = Annotated[float, msgspec.Meta(ge=0, lt=2**37)]
"""Seconds since 1970, within the calendar."""


class Part(msgspec.Struct, frozen=True, kw_only=True):
    """One file. `node`: the host that it came from. `wall`: when the data looked like this."""

    bytes: int
    sha256: str
    node: str
    wall: Moment


class VolumePart(Part, frozen=True, kw_only=True):
    """The archive of a volume. `home`: where its program ran last. `predates_trial`: a new version
    was declared, but had not written these data. Backups of release 0.4.0 do not record that."""

    directories: list[str]
    home: str = ""
    predates_trial: bool = False


class BlobPart(Part, frozen=True, kw_only=True):
    """A blob, from any host. `holds`: what it is, in words."""

    holds: str


class Manifest(msgspec.Struct, frozen=True, kw_only=True):
    """A backup. `missing`: why a part is not there, by the path of its file. `lacks`:
    what no backup has, and a restore needs. `hosts`: the members of the cluster."""

    schema: str = SCHEMA
    is_complete: bool
    cluster: str
    label: str
    build: str
    revision: int
    hosts: list[str]
    contents: Contents
    store: Part
    shared: Part | None
    shared_keys: int
    volumes: dict[ProgramName, VolumePart]
    missing: dict[str, str]
    lacks: list[str]
    blobs: dict[Digest, BlobPart] = {}
    databases: dict[ProgramName, Part] = {}

    def parts(self) -> dict[str, Part]:
        """All files with data, by their paths."""
        shared = {SHARED: self.shared} if self.shared is not None else {}
        volumes = {volume_file(name): part for name, part in self.volumes.items()}
        blobs = {blob_file(digest): part for digest, part in self.blobs.items()}
        databases = {database_file(name): part for name, part in self.databases.items()}
        return {STORE: self.store, **shared, **volumes, **databases, **blobs}


def volume_file(name: str) -> str:
    """The path of a program's archive in a backup."""
    return f"{VOLUMES}/{name}.tar"


def database_file(name: str) -> str:
    """The path of a database's archive in a backup."""
    return f"databases/{name}.tar"


def blob_file(digest: str) -> str:
    """The path of a blob in a backup."""
    return f"{BLOBS}/{digest}"


def sums_text(manifest: Manifest, written: bytes) -> bytes:
    """The file `SUMS`. `written`: the file `MANIFEST`."""
    sums = {file: part.sha256 for file, part in manifest.parts().items()}
    sums[MANIFEST] = hashlib.sha256(written).hexdigest()
    return "".join(f"{digest}  {file}\n" for file, digest in sums.items()).encode()


# --- reading --------------------------------------------------------------------------------------


def backups_in(directory: Path) -> list[Path]:
    """The backups in a directory, the oldest first; or itself, if it is one. Errors: OSError."""
    if (directory / MANIFEST).exists():
        return [directory]
    backups = [path for path in directory.iterdir() if _NAME.fullmatch(path.name)]
    return sorted(backups, key=lambda path: path.name.removesuffix(INCOMPLETE))


def newest_in(directory: Path, *, prefers_complete: bool = False, cluster: str = "") -> Path:
    """`cluster`: among equally complete backups, its own come first. Errors: LocalError if there is
    none; OSError."""
    if directory.is_file():
        raise LocalError(f"{directory} is a file: for a backup of the store, see muster store")
    if not (backups := backups_in(directory)):
        raise LocalError(f"{directory} holds no backup: `muster backup {directory}` makes one")
    complete = [path for path in backups if not path.name.endswith(INCOMPLETE)]
    backups = complete if prefers_complete and complete else backups
    ours = [path for path in backups if cluster and is_of(path, cluster)]
    return (ours or backups)[-1]


def is_of(backup: Path, cluster: str) -> bool:
    """Whether a backup may be of this cluster. A damaged one may, so that its reader reports it."""
    try:
        return read_manifest(backup).cluster == cluster
    except (StorageCorrupt, OSError):
        return True


def other_clusters(directory: Path, backup: Path) -> list[str]:
    """A warning if `backup` was chosen from the backups of several clusters. Errors: as
    `read_manifest`."""
    cluster = read_manifest(backup).cluster
    others = [path for path in backups_in(directory) if not is_of(path, cluster)]
    return [
        f"{directory} has backups of several clusters: this takes {backup.name} of cluster "
        f"{cluster[:8]}, and the newest of another one is {other}"
        for other in others[-1:]
    ]


def read_manifest(backup: Path) -> Manifest:
    """Errors: StorageCorrupt, OSError."""
    path = backup / MANIFEST
    written = path.read_bytes()
    try:
        schema = msgspec.json.decode(written, type=dict[str, object]).get("schema")
        if schema != SCHEMA:
            raise StorageCorrupt(f"{path} has the format {schema}, but this release reads {SCHEMA}")
        manifest = msgspec.json.decode(written, type=Manifest)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise StorageCorrupt(f"{path} is damaged: {error}") from error
    if (backup / SUMS).read_bytes() != sums_text(manifest, written):
        raise StorageCorrupt(f"{path} does not match {SUMS}: one of them is damaged")
    return manifest


def verified(path: Path, part: Part) -> Iterator[bytes]:
    """The bytes of a file. Errors: StorageCorrupt in place of their end if they are not those of
    this part; OSError."""
    digest = hashlib.sha256()
    with path.open("rb") as file:
        while data := file.read(PIECE_BYTES):
            digest.update(data)
            yield data
    if digest.hexdigest() != part.sha256:
        raise StorageCorrupt(f"{path} is damaged: its checksum does not match")


# --- writing --------------------------------------------------------------------------------------


@contextlib.contextmanager
def staged(directory: Path) -> Iterator[Path]:
    """An empty directory for the next backup. Unless `publish` has taken it, it is removed after
    the block. Errors: LocalError while another backup goes there; OSError."""
    if (directory / MANIFEST).exists():
        raise LocalError(f"{directory} is a backup itself: name the directory above it")
    if not directory.parent.is_dir():  # creating it could hide a disk that is not mounted
        raise LocalError(f"there is no directory {directory.parent}: create it, or mount its disk")
    directory.mkdir(mode=0o700, exist_ok=True)
    stage = directory / PARTIAL
    lock = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
    with contextlib.ExitStack() as stack:
        stack.callback(os.close, lock)
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError as error:
            raise LocalError(f"another backup is being written to {directory}") from error
        if stage.exists():  # of a backup that was killed
            shutil.rmtree(stage)
        stage.mkdir(mode=0o700)
        stack.callback(shutil.rmtree, stage, ignore_errors=True)
        (stage / VOLUMES).mkdir()
        yield stage


def publish(stage: Path, manifest: Manifest) -> Path:
    """Give a staged backup its name. Errors: OSError."""
    moment = datetime.datetime.fromtimestamp(manifest.store.wall, datetime.UTC)
    name = first = f"{moment:%Y-%m-%dT%H%M%SZ}"
    taken = [each.name.removesuffix(INCOMPLETE) for each in backups_in(stage.parent)]
    while name in taken:
        name = f"{first}.{int(name.partition('.')[2] or 0) + 1}"
    suffix = "" if manifest.is_complete else INCOMPLETE
    backup = stage.rename(stage.with_name(name + suffix))
    sync_directory(backup.parent)
    sync_directory(backup.parent.absolute().parent)
    return backup


def prune(new: Path, keep: int) -> list[Path]:
    """Delete the backups beside this one, except for the newest `keep` with it. Returns them. Those
    of other clusters stay, and an incomplete backup displaces no complete one. Neither does it
    displace the newest copy of a part that it lacks, nor any `before_losses`. Errors: OSError."""
    manifest = read_manifest(new)
    same_kind = []
    deleted = []
    newest_with: dict[str, Path] = {}
    for other, theirs in _beside(new, manifest):
        newest_with |= {file: other for file in theirs.parts() if file in manifest.missing}
        if theirs.is_complete == manifest.is_complete:
            same_kind.append(other)
        elif manifest.is_complete:
            deleted.append(other)
    surplus = same_kind[: max(0, len(same_kind) - keep + 1)]
    spared = {*newest_with.values(), *before_losses(new, manifest)}
    deleted = [other for other in (*deleted, *surplus) if other not in spared]
    for other in deleted:
        shutil.rmtree(other.rename(new.with_name(PARTIAL)))  # no half backup keeps its name
    return deleted


def before_losses(new: Path, manifest: Manifest) -> list[Path]:
    """The last backups with agents that the cluster has since lost without their names. For each
    such loss, these are the newest one with all agents, and the later ones. Errors: OSError."""
    periods: dict[int, list[Path]] = {}
    for other, theirs in sorted(_beside(new, manifest), key=lambda each: each[1].revision):
        if (since := theirs.contents.loss_revision) < manifest.contents.loss_revision:
            earlier = periods.get(since, []) if AGENTS in theirs.missing else []
            periods[since] = [*earlier, other]
    return [other for period in periods.values() for other in period]


def _beside(new: Path, manifest: Manifest) -> Iterator[tuple[Path, Manifest]]:
    """The other backups of the same cluster, the oldest first."""
    for other in backups_in(new.parent):
        try:
            theirs = read_manifest(other)
        except (StorageCorrupt, OSError):
            continue  # nobody knows whose it is, so it stays
        if other != new and theirs.cluster == manifest.cluster:
            yield other, theirs
