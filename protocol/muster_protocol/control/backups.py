"""The control methods behind `muster backup`, `muster restore`, and `muster data export`,
`import`, `restore` and the verbs for snapshots. See `methods`."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, Final

import msgspec

from muster_protocol.control.bases import (
    ADMIN,
    DEPLOY_ALL,
    DEPLOY_NAME,
    VIEW_NAME,
    DoneResult,
    Method,
    NoParams,
    Params,
    Result,
)
from muster_protocol.control.programs import ProgramParams
from muster_protocol.control.store import BackupItem, SalvageParams
from muster_protocol.programs.records import ProgramName
from muster_protocol.types import UInt

SYNC_S: Final = 300.0
"""How long an export waits for a new snapshot by default."""

RESTORED: Final = "\0restored"
"""The key in which a cluster has the id of the backup that `muster restore` has made it from."""

BackupId = Annotated[str, msgspec.Meta(min_length=1, max_length=64)]


class ExportParams(Params, frozen=True, kw_only=True):
    """`within_s`: how long to wait for a new snapshot of a running program. `stale`: do not wait,
    and take the newest replica in reach, however old it is."""

    name: str
    within_s: Annotated[float, msgspec.Meta(gt=0, le=86_400)] = SYNC_S
    stale: bool = False


class ImportParams(Params, frozen=True, kw_only=True):
    """`node`: the name of the host that gets the files."""

    name: str
    node: str


class PieceParams(Params, frozen=True, kw_only=True):
    """`data`: the bytes of an archive after its first `at`; empty at its end."""

    transfer: str
    at: UInt
    data: bytes

    def __repr__(self) -> str:
        return f"PieceParams(at={self.at})"


class RehomeParams(Params, frozen=True, kw_only=True):
    """`on`, `prefer`, `is_wanted`: as in `Program`. `use`: the host with whose volume it starts
    next; "" to leave that as it is."""

    name: str
    on: list[str]
    prefer: list[str]
    is_wanted: bool
    use: str = ""


class RestoreBeginParams(Params, frozen=True, kw_only=True):
    """`record`: the program as it is stored. `code`: the files that it names by digest. Each of its
    secret files is either in `sealed`, as it is stored, or decrypted in `secrets`."""

    name: ProgramName
    backup: BackupId
    record: bytes
    code: list[bytes]
    sealed: dict[str, bytes]
    secrets: dict[str, bytes]

    def __repr__(self) -> str:
        return f"RestoreBeginParams(name={self.name!r})"


class RestoreStatesParams(Params, frozen=True, kw_only=True):
    """`states`, `entries`: stored values, by their keys without the prefix."""

    name: ProgramName
    backup: BackupId
    states: dict[str, bytes]
    entries: dict[str, bytes]

    def __repr__(self) -> str:
        return f"RestoreStatesParams(name={self.name!r})"


class RestoreFinishParams(Params, frozen=True, kw_only=True):
    """`names`: the programs that were restored together."""

    names: list[ProgramName]
    backup: BackupId


class SnapshotRestoreParams(Params, frozen=True, kw_only=True):
    """`snapshot`: its id. `path`: absolute, or relative to the volume's first directory; "" for the
    whole volume."""

    name: str
    snapshot: Annotated[str, msgspec.Meta(max_length=64)]
    path: Annotated[str, msgspec.Meta(max_length=4096)] = ""


class SnapshotRestoreItem(Result, frozen=True, kw_only=True):
    """Empty items show that the work goes on. In the last one, `aside` is the path on `node` with
    the files that were replaced; "" if there were none."""

    node: str = ""
    aside: str = ""
    is_last: bool = False


class SnapshotRow(Result, frozen=True, kw_only=True):
    """A retained snapshot. `wall`: when it was taken. `reasons`: any of "hourly", "manual" and
    "deployment"."""

    id: str
    wall: float
    reasons: list[str] = []


class SnapshotRetainedResult(Result, frozen=True, kw_only=True):
    """The snapshot that was just retained, and the hosts that have done so. The replicas of a
    running program get it with their next snapshot."""

    schema: str = "muster.data-snapshot/1"
    name: str
    nodes: list[str]
    snapshot: SnapshotRow


class SnapshotPathParams(Params, frozen=True, kw_only=True):
    """`snapshot`: its id. `path`: absolute, or relative to the volume's first directory."""

    name: str
    snapshot: Annotated[str, msgspec.Meta(max_length=64)]
    path: Annotated[str, msgspec.Meta(max_length=4096)]


class SnapshotFileRow(Result, frozen=True, kw_only=True):
    """An entry of a directory. `mode`: its type and permissions, such as "drwxr-x---". `wall`: when
    it was modified. `target`: of a symbolic link."""

    name: str
    mode: str
    bytes: int
    wall: float
    target: str = ""


class SnapshotFilesItem(Result, frozen=True, kw_only=True):
    """The next entries of a directory, which is complete only after an item with `is_last`."""

    files: list[SnapshotFileRow] = []
    is_last: bool = False


class SnapshotsResult(Result, frozen=True, kw_only=True):
    """The retained snapshots of a program's volume on the host `node`, the oldest first."""

    schema: str = "muster.data-snapshots/1"
    name: str
    node: str
    snapshots: list[SnapshotRow]


class StreamItem(Result, frozen=True, kw_only=True):
    """A part of a stream, which is complete only after an item with `is_last`. An export begins
    with `node`, its host, and `wall`, the time of its snapshot. An import begins with the id of its
    `transfer`. Empty items show that the work goes on."""

    data: bytes = b""
    node: str = ""
    wall: float = 0.0
    transfer: str = ""
    is_last: bool = False


class VolumeHostRow(Result, frozen=True, kw_only=True):
    """A member. `why_not`: why it cannot run the program, apart from `on` and `labels`.
    `free_bytes`: on the file system with the number `device`, where the volume would be."""

    node: str
    why_not: str = ""
    free_bytes: int = 0
    device: int = 0
    labels: dict[str, str] = {}


class VolumeHostsResult(Result, frozen=True, kw_only=True):
    """All members that answer."""

    schema: str = "muster.volume-hosts/1"
    hosts: list[VolumeHostRow]


class OriginResult(Result, frozen=True, kw_only=True):
    """`backup`: the id of the backup that this cluster was restored from; "" if there is none."""

    schema: str = "muster.backup-origin/1"
    backup: str


BACKUP_METHODS: Final[Mapping[str, Method]] = {
    "backup.store": Method(
        "items",
        ADMIN,
        SalvageParams,
        BackupItem,
        "Iterate over the parts of a backup of the store. A node without a vote asks a voter.",
        typed="dump_store",
    ),
    "backup.shared": Method(
        "items",
        ADMIN,
        NoParams,
        StreamItem,
        "Iterate over the parts of a file with this host's replica of the shared data.",
        typed="dump_shared",
    ),
    "backup.origin": Method(
        "read",
        ADMIN,
        NoParams,
        OriginResult,
        "Return the id of the backup from which `muster restore` has made this cluster.",
        typed="backup_origin",
    ),
    "volumes.export": Method(
        "items",
        DEPLOY_ALL,
        ExportParams,
        StreamItem,
        "Iterate over the parts of a tar archive of a program's volume, from any host. It is "
        "complete only after an item with `is_last`.",
        typed="export_volume",
    ),
    "volumes.import": Method(
        "items",
        ADMIN,
        ImportParams,
        StreamItem,
        "Replace the volume of a stopped program on one host. The first item names the `transfer` "
        "for `send_piece`. The files are in place after an item with `is_last`.",
        typed="import_volume",
    ),
    "volumes.piece": Method(
        "idempotent",
        ADMIN,
        PieceParams,
        DoneResult,
        "Send up to 256 KiB of the tar archive for `import_volume`, after its first `at` bytes. "
        "Empty `data` ends the archive.",
        typed="send_piece",
    ),
    "volumes.hosts": Method(
        "read",
        DEPLOY_ALL,
        ProgramParams,
        VolumeHostsResult,
        "Ask each member whether it could run a program, and how much space it has for its volume.",
        typed="volume_hosts",
    ),
    "volumes.snapshots": Method(
        "read",
        VIEW_NAME,
        ProgramParams,
        SnapshotsResult,
        "List the retained snapshots of a program's volume.",
        typed="volume_snapshots",
    ),
    "volumes.retain": Method(
        "command",
        DEPLOY_NAME,
        ProgramParams,
        SnapshotRetainedResult,
        "Retain a snapshot of a program's btrfs volume as it is now.",
        typed="retain_snapshot",
    ),
    "volumes.files": Method(
        "items",
        DEPLOY_ALL,
        SnapshotPathParams,
        SnapshotFilesItem,
        "Iterate over the entries of a directory in a retained snapshot. No link is followed.",
        typed="snapshot_files",
    ),
    "volumes.read": Method(
        "items",
        DEPLOY_ALL,
        SnapshotPathParams,
        StreamItem,
        "Iterate over the parts of a regular file in a retained snapshot. It is complete only "
        "after an item with `is_last`. No link is followed.",
        typed="read_snapshot_file",
    ),
    "volumes.restore": Method(
        "items",
        ADMIN,
        SnapshotRestoreParams,
        SnapshotRestoreItem,
        "Restore the volume of a stopped program, or one path of it, from a retained snapshot. "
        "The files are in place after an item with `is_last`.",
        typed="restore_volume",
    ),
    "restore.begin": Method(
        "idempotent",
        ADMIN,
        RestoreBeginParams,
        DoneResult,
        "Declare a program from a backup. It cannot start before `restore_finish`. An existing "
        "name is refused, unless its restore from the same backup is unfinished.",
        typed="restore_begin",
    ),
    "restore.states": Method(
        "idempotent",
        ADMIN,
        RestoreStatesParams,
        DoneResult,
        "Store saved states and entries of a program that is being restored, in one transaction.",
        typed="restore_states",
    ),
    "restore.finish": Method(
        "command",
        ADMIN,
        RestoreFinishParams,
        DoneResult,
        "Finish the restore of these programs. They stay stopped.",
        typed="restore_finish",
    ),
    "programs.rehome": Method(
        "command",
        ADMIN,
        RehomeParams,
        DoneResult,
        "Give a restored program other hosts, and choose the host that has its volume. No job "
        "runs again because of this.",
        typed="rehome",
    ),
}
